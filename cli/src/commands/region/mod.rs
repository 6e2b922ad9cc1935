//! `globalfs region`: lists, adds, changes and removes regions.

mod comeback;
mod failover;
mod risk;

use std::path::Path;
use std::time::Duration;

use clap::{Args, Subcommand};
use datastore::BucketConfig;
use metadata::copies::COPIES_LEVEL;
use multicast::Level;
use multicast::ids::GroupId;
use serde_json::json;

use super::client::{self, ClientOptions};
use super::group::operator::Operator;
use super::usage::{self, Location, Usage};
use super::{data, follow, place, service, topology};
use crate::args::Globals;
use crate::config::topology::{RegionEntry, portable};
use crate::config::{Access, Cluster, Region, find};
use crate::exit::{Exit, Failure, OrExit, Result};
use crate::output::{Table, say, say_all, tell};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for the mounts of a closing region to notice, flush and unmount.
const GRACE: Duration = Duration::from_secs(15);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs region list
  globalfs region add sa --bucket s3://my-bucket/sa
  globalfs region follow sa
  globalfs region set sa --access read
  globalfs region risk us
  globalfs region remove sa

Running nodes and mounts pick up changes within seconds. Changes require client.admin.key.")]
pub struct RegionArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show the regions with their buckets and nodes
    #[command(after_help = "Examples:\n  globalfs region list\n  globalfs region list --json | jq '.regions[].bucket'")]
    List {
        /// Print one JSON object
        #[arg(long)]
        json: bool,
    },
    /// Add a region
    #[command(after_help = "Examples:
  globalfs region add sa --bucket s3://my-bucket/sa
  globalfs region add sa --bucket /mnt/shared/sa
  globalfs region add sa --bucket-of us --access read       a mirror without a bucket; see `globalfs cache`
  globalfs region add sa --bucket '{ url = \"s3://sa\", endpoint = \"https://minio.example.com:9000\", \
  credentials_file = \"minio.keys\" }'

Then, on the machine with ca.key, run `globalfs identity issue sa` for the region's mounts, and `globalfs node add` \
for any nodes. If the region follows, the next `globalfs group create` or `globalfs place apply` gives those nodes \
their learners.")]
    Add {
        /// Name of the new region
        region: String,
        /// The region's bucket: a folder shared by all machines, s3://, gs://, az://, or a table as in cluster.toml
        #[arg(long, value_name = "URL|TABLE", required_unless_present = "bucket_of")]
        bucket: Option<String>,
        /// Use this other region's bucket
        #[arg(long, value_name = "REGION", conflicts_with = "bucket")]
        bucket_of: Option<String>,
        /// What the region's mounts may do
        #[arg(long, value_enum, default_value_t)]
        access: Access,
        /// Skip the bucket check, for example if this machine cannot reach the bucket
        #[arg(long)]
        no_check: bool,
        /// The region is to have a replica of every group [default: if another region has `follow = true`]
        #[arg(long, conflicts_with = "no_follow")]
        follow: bool,
        /// Give the region no learners
        #[arg(long)]
        no_follow: bool,
        /// Print the result as one JSON object
        #[arg(long)]
        json: bool,
    },
    /// Give a region a replica of every group, so that its mounts read names, attributes and small files nearby
    #[command(after_help = "Examples:
  globalfs region follow ap
  globalfs region follow ap eu --json       only the groups eu and global

Groups without a member in the region get a learner there. Run the command again after an interruption. Later \
groups get a learner only if the region has `follow = true` in cluster.toml. `globalfs group remove-learner` \
undoes it.")]
    Follow(follow::FollowArgs),
    /// Make a region a read-only mirror, or let it write again
    #[command(after_help = "Examples:
  globalfs region follow ap && globalfs region set ap --access read
  globalfs region set ap --access write

Nodes refuse updates that come with the certificate of a read-only region, and its mounts answer them with EROFS \
within 5 s. Mount them anew after either change: only then do they drop or regain their sessions at the source.")]
    Set {
        /// The region
        region: String,
        /// What its mounts may do
        #[arg(long, value_enum)]
        access: Access,
        /// Print the result as one JSON object
        #[arg(long)]
        json: bool,
    },
    /// List the files that would be lost with a region
    #[command(after_help = "Examples:
  globalfs region risk us
  globalfs region risk us >files       only the paths go to the standard output
  globalfs region risk us --json | jq '.groups'
  while IFS= read -r path; do ls -l \"/mnt/globalfs$(printf %b \"$path\")\"; done <files

The command reads every group where it would survive, and lists the other regions' buckets. It also works when the \
region is gone already. Exit code 5 if anything is only there. In paths, also in JSON, a backslash is doubled, and \
control characters and bytes that are not UTF-8 are written as \\xHH.")]
    Risk {
        /// The region
        region: String,
        /// Print one JSON object
        #[arg(long)]
        json: bool,
    },
    /// Go on without a region that is lost
    #[command(after_help = "Examples:
  globalfs region failover us          shows what would be lost
  globalfs region failover us --yes

Groups with a quorum elsewhere are left alone. Each other group goes on from its most advanced replica elsewhere, \
and loses the updates that did not reach it. Run the command again after an interruption. Exit code 6 if files or \
groups were only in that region.")]
    Failover(failover::FailoverArgs),
    /// Save the updates that only a region which was given up has, and let it return
    #[command(after_help = "Examples:
  globalfs region return us                       lists them
  globalfs region return us --save saved --yes

Start the region's nodes on their old disks first; the others make them stand by. Contents are saved as plain files, \
to be copied back by hand. A directory is listed if its names or attributes have changed.")]
    Return(comeback::ReturnArgs),
    /// Remove a region without nodes; if files still need its bucket, list them instead
    #[command(after_help = "Examples:
  globalfs region remove sa
  globalfs region remove sa >files          saves the names of files that still need its bucket

The region's mounts flush their writes and unmount. After an interruption, run the command again. The bucket is left \
in place; delete it when you no longer need it.")]
    Remove {
        /// The region
        region: String,
        /// Print the result as one JSON object
        #[arg(long)]
        json: bool,
    },
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &RegionArgs) -> Result<Exit> {
    let file = find::cluster(globals.config.as_deref(), None)?;
    if let Action::List { json } = args.action {
        return Ok(list(&topology::current(file), json));
    }
    let cluster = topology::required(&file)?;
    let options =
        if matches!(args.action, Action::Risk { .. }) { ClientOptions::read_only } else { ClientOptions::tool };
    let mut client_options = ClientOptions { emulated: false, ..options(&cluster, None, ANSWER_TIMEOUT)? };
    if matches!(args.action, Action::Return(_)) {
        // An old replica that has not heard of its removal would answer with the very updates that the others lack.
        client_options.consistency = fs_client::Consistency::Linearizable;
    }
    let work = async |client: &fs_client::Client| match &args.action {
        Action::List { .. } => Ok(Exit::Done),
        Action::Add { region, bucket, bucket_of: other, access, no_check, follow, no_follow, json } => {
            let follow = *follow || (!no_follow && cluster.regions.iter().any(Region::follows));
            let bucket = match other {
                Some(other) => cluster.region(other)?.bucket.clone(),
                None => crate::config::bucket_option(bucket.as_deref().unwrap_or_default())?,
            };
            add(client, (&file, &cluster), (region, bucket, follow, *access), !no_check, *json).await
        }
        Action::Set { region, access, json } => set(client, &file, cluster.region(region)?, *access, *json).await,
        Action::Risk { region, json } => {
            let region = cluster.region(region)?;
            let risk = risk::assess(&operator(&cluster, client, *json), &client_options, region).await?;
            if *json {
                say!("{}", risk.as_json(region))
            } else {
                risk.show(region)
            }
            Ok(if risk.is_any() { Exit::Problems } else { Exit::Done })
        }
        Action::Failover(args) => {
            failover::run(&operator(&cluster, client, args.json), &file, &client_options, args).await
        }
        Action::Return(args) => {
            comeback::run(&operator(&cluster, client, args.json), &file, &client_options, args).await
        }
        Action::Follow(args) => {
            let operator = Operator { cluster: &cluster, client, timeout: args.timeout.0, shows_progress: !args.json };
            follow::run(&operator, args).await
        }
        Action::Remove { region, json } => {
            remove(&operator(&cluster, client, *json), &file, &client_options, region, *json).await
        }
    };
    service::runtime()?.block_on(place::with_client(&cluster, &client_options, work))
}

fn operator<'a>(cluster: &'a Cluster, client: &'a fs_client::Client, json: bool) -> Operator<'a> {
    Operator { cluster, client, timeout: ANSWER_TIMEOUT, shows_progress: !json }
}

fn list(cluster: &Cluster, json: bool) -> Exit {
    let nodes = |region: &Region| {
        let nodes = cluster.nodes.iter().filter(|node| node.region == region.name);
        nodes.map(|node| node.name.clone()).collect::<Vec<_>>()
    };
    if json {
        let region = |region: &Region| {
            let (name, number, closing) = (&region.name, region.number, region.is_closing);
            json!({
                "name": name, "number": number, "bucket": region.bucket, "nodes": nodes(region),
                "closing": closing, "follow": region.follows(), "access": region.access.unwrap_or_default(),
                "lost": region.lost.is_some(),
            })
        };
        say!("{}", json!({ "schema": 1, "regions": cluster.regions.iter().map(region).collect::<Vec<_>>() }));
        return Exit::Done;
    }
    let mut table = Table::new(["region", "bucket", "nodes", "follows"]);
    for region in &cluster.regions {
        let state = match region {
            Region { is_closing: true, .. } => " (being removed)",
            Region { lost: Some(_), .. } => " (given up)",
            _ if region.is_read_only() => " (read-only)",
            _ => "",
        };
        let follows = if region.follows() { "yes" } else { "no" };
        table.row(vec![
            format!("{}{state}", region.name),
            region.bucket.url.clone(),
            nodes(region).join(", "),
            follows.into(),
        ]);
    }
    say_all(&table.render());
    Exit::Done
}

async fn add(
    client: &fs_client::Client,
    (file, cluster): (&Cluster, &Cluster),
    (name, bucket, follow, access): (&str, BucketConfig, bool, Access),
    is_checked: bool,
    json: bool,
) -> Result<Exit> {
    net::pki::check_name(name).or_exit(Exit::Usage)?;
    let known = cluster.regions.iter().chain(&cluster.removed_regions);
    let number = known.clone().map(|region| region.number + 1).max().unwrap_or(0);
    if known.clone().any(|region| region.name == name) {
        return Err(Failure::new(
            Exit::Exists,
            format!("there is a region {name:?} already, or was: choose another name"),
        ));
    }
    let base = file.file.parent().unwrap_or(Path::new("/"));
    let located = crate::config::located(base, bucket);
    let bucket = located.map_err(|problem| Failure::new(Exit::Usage, format!("--bucket: {problem}")))?;
    let region = Region {
        name: name.to_owned(),
        number,
        bucket,
        follow: Some(follow),
        access: Some(access),
        is_closing: false,
        lost: None,
    };
    if is_checked {
        client::open_bucket(cluster, &region).await?;
    }
    let bucket = portable(base, &region.bucket);
    let entry =
        RegionEntry { name: name.to_owned(), bucket, follow, access, lost: None, closing: false, removed: false };
    let add = |next: &mut crate::config::topology::Topology, level| {
        check_access(access, level)?;
        // The bucket is already marked with this region number.
        if next.regions.len() != usize::from(number) {
            return Err(Failure::new(Exit::Exists, "other regions were added meanwhile: try again"));
        }
        next.regions.push(entry.clone());
        Ok(())
    };
    topology::change(client, file, add).await?;
    if let Some(emulated) = cluster.wan.as_deref().filter(|emulated| emulated.exists()) {
        net::wan::update_file(emulated, |matrix| matrix.include(&[name.to_owned()])).or_exit(Exit::Partly)?;
    }
    match json {
        true => say!(
            "{}",
            json!({ "schema": 1, "region": name, "number": number, "bucket": region.bucket, "follow": follow })
        ),
        false => {
            say!("{name} is a region of the cluster; its bucket is {}", region.bucket.url);
            let (certificate, _) = cluster.identity_files(net::Role::Client, name);
            if !certificate.exists() {
                say!("next: globalfs identity issue {name}, and copy that to its machines: their mounts show it");
            }
            if follow {
                say!("once it has a running node, `globalfs group create` or `globalfs place apply` adds its learners");
            }
        }
    }
    Ok(Exit::Done)
}

/// Older nodes would let a mirror write.
fn check_access(access: Access, level: Level) -> Result {
    if access == Access::Read && level < COPIES_LEVEL {
        return Err(Failure::new(
            Exit::Exists,
            format!("mirrors need level {COPIES_LEVEL}: run `globalfs upgrade finish` first"),
        ));
    }
    Ok(())
}

async fn set(client: &fs_client::Client, file: &Cluster, region: &Region, access: Access, json: bool) -> Result<Exit> {
    let name = &region.name;
    if file.region(name).is_ok_and(|own| own.access.is_some_and(|own| own != access)) {
        let problem =
            format!("{} sets `access` of {name}: change it there, and run `globalfs place apply`", file.file.display());
        return Err(Failure::new(Exit::Config, problem));
    }
    let set = |next: &mut crate::config::topology::Topology, level| {
        next.regions.iter_mut().filter(|known| known.name == *name).for_each(|known| known.access = access);
        check_access(access, level)
    };
    topology::change(client, file, set).await?;
    match (json, access) {
        (true, _) => say!("{}", json!({ "schema": 1, "region": name, "access": access })),
        (false, Access::Read) => {
            say!("{name} is a read-only mirror; mount it anew, so that its mounts need no sessions")
        }
        (false, Access::Write) => say!("{name} may write; mounts that began read-only must be mounted anew"),
    }
    Ok(Exit::Done)
}

async fn remove(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    name: &str,
    json: bool,
) -> Result<Exit> {
    let region = operator.cluster.region(name)?;
    let nodes: Vec<&str> =
        operator.cluster.nodes.iter().filter(|node| node.region == name).map(|node| &*node.name).collect();
    if !nodes.is_empty() {
        let problem = format!("region {name} has the nodes {}: drain and remove them first", nodes.join(", "));
        return Err(Failure::new(Exit::Exists, problem));
    }
    if operator.cluster.regions.len() == 1 {
        return Err(Failure::new(Exit::Exists, format!("{name} is the cluster's last region")));
    }
    let is_needed = async || {
        let groups = data::groups_kept_in(operator.client, operator.cluster, region).await?.join(", ");
        if !groups.is_empty() {
            let problem =
                format!("region {name} keeps copies for the groups {groups}: leave it out with `globalfs data set`");
            return Err(Failure::new(Exit::Exists, problem));
        }
        let mut usage = usage::scan(operator, client_options, Location::Bucket(region.number)).await?;
        // With copies, other regions may have its blobs, and it may have the last copy of theirs.
        let has_copies = operator.client.level(GroupId::GLOBAL).await.map_err(client::client_failure)? >= COPIES_LEVEL;
        if has_copies {
            let risk = risk::assess_with(operator, client_options, region, true).await?;
            if !risk.policies.is_empty() {
                let named = Usage { count: risk.policies.len() as u64, paths: risk.policies, ..Usage::default() };
                let what = format!("region {name} is in the data policy of");
                return Err(named.refuse(&what, "leave it out with `globalfs data set`"));
            }
            if operator.cluster.sharing_bucket(region).len() == 1 {
                let count = risk.paths.len().max(usize::from(!risk.blobs.is_empty())) as u64;
                usage = Usage { count, paths: risk.paths, ..usage };
            }
        }
        let remedy = match region.lost {
            Some(_) => "delete them, or copy their blobs from a backup into another region's bucket",
            None => {
                "`globalfs data set` copies them to another region, and so does \
                 `cp -a --reflink=never FILE NEW && mv NEW FILE` on a mount there"
            }
        };
        let what = format!("the bucket of region {name} has the only copy of");
        if usage.count > 0 { Err(usage.refuse(&what, remedy)) } else { Ok(()) }
    };
    let mark = async |closing: bool, removed: bool| {
        let mark = |next: &mut crate::config::topology::Topology, _| {
            let mine = next.regions.iter_mut().filter(|known| known.name == name);
            mine.for_each(|known| (known.closing, known.removed) = (closing, removed));
            next.caches.retain(|cache| !removed || cache.region != name);
            Ok(())
        };
        topology::change(operator.client, file, mark).await
    };
    let emptied = async || {
        is_needed().await?;
        mark(true, false).await?;
        if operator.shows_progress {
            tell!("its mounts are given {} s to write what they have, and to end", GRACE.as_secs());
        }
        tokio::time::sleep(GRACE).await;
        is_needed().await
    };
    if let Err(failure) = emptied().await {
        mark(false, false).await?;
        return Err(failure);
    }
    mark(false, true).await?;
    match json {
        true => say!("{}", json!({ "schema": 1, "region": name, "bucket": region.bucket })),
        false => say!("{name} is no region of the cluster any more; nothing needs its bucket, {}", region.bucket.url),
    }
    Ok(Exit::Done)
}
