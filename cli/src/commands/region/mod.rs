//! `globalfs region`: lists, adds, changes and removes regions.

mod comeback;
mod failover;
mod follow;
mod risk;
mod set;

use std::time::Duration;

use admin::operator::Operator;
use admin::region::add::{self, NewRegion};
use admin::region::remove::{self, Removed};
use admin::region::{chosen_bucket, shown};
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use clap::{Args, Subcommand};
use cluster::config::{Access, Cluster, Follow, Region};
use cluster::error::Result;
use cluster::process;
use fs_client::connect::{ClientOptions, topology};
use serde_json::json;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::output::{Table, say, say_all, tell};
use crate::progress::on_terminal;
use crate::{find, tool};

// Limit for one request to a node.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs region list
  globalfs region add sa --bucket s3://my-bucket/sa
  globalfs region follow sa
  globalfs region set sa --access read
  globalfs region set sa --bucket s3://my-bucket/south-america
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
        #[command(flatten)]
        output: OutputArgs,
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
        /// The region's bucket: a directory shared by all machines, s3://, gs://, az://, or a table as in cluster.toml
        #[arg(long, value_name = "URL|TABLE", required_unless_present = "bucket_of")]
        bucket: Option<String>,
        /// Use this other region's bucket
        #[arg(long, value_name = "REGION", conflicts_with = "bucket")]
        bucket_of: Option<String>,
        /// The access that the region's mounts have
        #[arg(long, value_parser = access_parser(), default_value = "write")]
        access: Access,
        /// Skip the bucket check, for example if this machine cannot reach the bucket
        #[arg(long)]
        no_check: bool,
        /// Give the region a replica of every group [default: of the groups that it reads, or of none if no other
        /// region follows]
        #[arg(long, conflicts_with = "no_follow")]
        follow: bool,
        /// Give the region no learners
        #[arg(long)]
        no_follow: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Give a region a replica of every group, so that its mounts read names, attributes and small files nearby
    #[command(after_help = "Examples:
  globalfs region follow ap
  globalfs region follow ap eu --json       only the groups eu and global

Groups without a member in the region get a learner there. Run the command again after an interruption. Later \
groups get a learner only if the region has `follow = true` in cluster.toml. `globalfs group remove-learner` \
undoes it.")]
    Follow(follow::FollowArgs),
    /// Change a region's access, bucket, keys or cloud, or the groups that it follows
    #[command(after_help = "Examples:
  globalfs region follow ap && globalfs region set ap --access read
  globalfs region set ap --access write
  globalfs region set ap --bucket s3://my-bucket/ap
  globalfs region set sa --bucket-of eu
  globalfs region set ap --follow true      read everything nearby, also while cut off
  globalfs region set ap --cloud aws

Nodes refuse updates that come with the certificate of a read-only region, and its mounts answer them with EROFS \
within 5 s. Remount them after either change: only then do they drop or regain their sessions at the source.

A new bucket gets the contents that only the old one has from this command, and the others from replicators. Running \
nodes and mounts switch by themselves; regions that use the region's bucket move with it. Run the command again \
after an interruption. Nothing is deleted in the old bucket.")]
    Set(set::SetArgs),
    /// List the files that would be lost with a region
    #[command(after_help = "Examples:
  globalfs region risk us
  globalfs region risk us >files       only the paths go to the standard output
  globalfs region risk us --json | jq '.groups'
  while IFS= read -r path; do ls -l \"/mnt/globalfs$(printf %b \"$path\")\"; done <files

The command reads every group where it would survive, and lists the other regions' buckets. It also works when the \
region is already lost. Exit code 5 if anything exists only in that region, also for a snapshot, or if its groups \
may have updates that the others have not heard of. In paths, also in JSON, a backslash is \
doubled, and control characters and bytes that are not UTF-8 are written as \\xHH.")]
    Risk {
        /// The region
        region: String,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Continue without a region that is lost
    #[command(after_help = "Examples:
  globalfs region failover us          shows what would be lost
  globalfs region failover us --yes
  globalfs region failover us --yes --substitute ap    ap gets its copies meanwhile
  globalfs region failover us --yes --give-up sa-1     if that node is lost too

Groups with a quorum elsewhere are left alone. Every other group continues from its most advanced replica elsewhere, \
and loses the updates that did not reach it. Run the command again after an interruption. Exit code 6 if files or \
groups are known to have been only in that region. Exit code 0 does not rule out a loss: while the region does not \
answer, the command can only say how old each surviving replica is.")]
    Failover(failover::FailoverArgs),
    /// Let a region return after a failover, and save the updates that only it has
    #[command(after_help = "Examples:
  globalfs region return us                       lists them
  globalfs region return us --save saved --yes

First start the region's nodes on their old disks; the other nodes keep them inactive. Contents are saved as plain \
files, with owner and mode, to be copied back by hand. A file that the cluster has changed too gets the suffix \
.conflict-REGION. A directory is listed if its names or attributes have changed.")]
    Return(comeback::ReturnArgs),
    /// Remove a region without nodes; if files still need its bucket, list them instead
    #[command(after_help = "Examples:
  globalfs region remove sa
  globalfs region remove sa >files          saves the names of files that still need its bucket

The region's mounts flush their writes and unmount. After an interruption, run the command again. The bucket is left \
in place, and the command says whether other regions still use it.")]
    Remove {
        /// The region
        region: String,
        /// Give up the past versions of files that only its bucket has; reading them in a snapshot then gives EIO
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        output: OutputArgs,
    },
}

impl Action {
    fn is_json(&self) -> bool {
        match self {
            Action::List { output }
            | Action::Add { output, .. }
            | Action::Risk { output, .. }
            | Action::Remove { output, .. } => output.json,
            Action::Follow(args) => args.output.json,
            Action::Set(args) => args.output.json,
            Action::Failover(args) => args.output.json,
            Action::Return(args) => args.output.json,
        }
    }
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &RegionArgs) -> Result<Exit> {
    let file = find::cluster(globals.config.as_deref(), None)?;
    if let Action::List { output } = args.action {
        return Ok(list(&topology::current(file), output.json));
    }

    let cluster = topology::required(&file)?;
    let options = if matches!(args.action, Action::Risk { .. }) {
        ClientOptions::read_only
    } else {
        ClientOptions::tool
    };
    let mut client_options = ClientOptions {
        emulated: false,
        ..options(&cluster, None, ANSWER_TIMEOUT)?
    };
    if matches!(args.action, Action::Return(_) | Action::Set(_)) {
        // `return` compares the old replicas with the cluster's state. A causal read could reach an old replica that
        // has not heard of its removal, and show the very updates that the others lack. The scrub in `set` needs the
        // newest state too.
        client_options.settings.consistency = fs_client::Consistency::Linearizable;
    }

    let progress = on_terminal(!args.action.is_json());
    let work = async |client: &fs_client::Client| {
        let operator = Operator {
            cluster: &cluster,
            client,
            timeout: ANSWER_TIMEOUT,
            progress: &progress,
        };
        match &args.action {
            // Handled above, without a client.
            Action::List { .. } => Ok(Exit::Done),
            Action::Add {
                region,
                bucket,
                bucket_of: other,
                access,
                no_check,
                follow,
                no_follow,
                output,
            } => {
                // `None` if neither flag is given.
                let follow = (*follow || *no_follow).then(|| (*follow).into());
                let bucket = chosen_bucket(&cluster, bucket.as_deref(), other.as_deref())?;
                let new = NewRegion {
                    name: region,
                    bucket,
                    follow,
                    access: *access,
                    is_checked: !no_check,
                };
                Ok(show_added(
                    &cluster,
                    &add::run(client, &file, &cluster, new).await?,
                    output.json,
                ))
            }
            Action::Set(args) => set::run(&operator, &file, &client_options, args).await,
            Action::Risk { region, output } => {
                let region = cluster.region(region)?;
                let risk = admin::region::risk::assess(&operator, &client_options, region)
                    .await?
                    .with_promises(&operator)
                    .await;
                if output.json {
                    say!("{}", risk.as_json(region))
                } else {
                    risk::show(&risk, region)
                }
                Ok(if risk.is_any() || risk.may_be_ahead(region) {
                    Exit::Problems
                } else {
                    Exit::Done
                })
            }
            Action::Failover(args) => failover::run(&operator, &file, &client_options, args).await,
            Action::Return(args) => comeback::run(&operator, &file, &client_options, args).await,
            Action::Follow(args) => {
                let operator = Operator {
                    timeout: args.timeout.0,
                    ..operator
                };
                follow::run(&operator, args).await
            }
            Action::Remove { region, force, output } => {
                remove(&operator, &file, &client_options, region, *force, output.json).await
            }
        }
    };
    process::runtime()?.block_on(tool::with_client(&cluster, &client_options, work))
}

fn list(cluster: &Cluster, json: bool) -> Exit {
    if cluster.is_topology_unknown {
        tell!(
            "globalfs: no node with a replica of group global answers: {}",
            topology::unknown(cluster)
        );
    }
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
                "lost": region.lost.is_some(), "follow_auto": region.follow == Some(Follow::Auto), "cloud": region.cloud,
            })
        };
        let regions: Vec<_> = cluster.regions.iter().map(region).collect();
        say!(
            "{}",
            json!({ "schema": 1, "regions": regions, "topology_unknown": cluster.is_topology_unknown })
        );
        return Exit::Done;
    }

    let mut table = Table::new(["region", "bucket", "nodes", "follows", "cloud"]);
    for region in &cluster.regions {
        let state = match region {
            Region { is_closing: true, .. } => " (being removed)",
            Region { lost: Some(_), .. } => " (given up)",
            _ if region.is_read_only() => " (read-only)",
            _ => "",
        };
        let follows = match region.follow {
            Some(Follow::Auto) => "auto",
            _ if region.follows() => "yes",
            _ => "no",
        };
        table.row(vec![
            format!("{}{state}", region.name),
            shown(&region.bucket),
            nodes(region).join(", "),
            follows.into(),
            region.cloud.clone().unwrap_or_default(),
        ]);
    }
    say_all(&table.render());
    Exit::Done
}

fn access_parser() -> impl TypedValueParser<Value = Access> {
    let read = PossibleValue::new("read").help("Only read: the region is a read-only mirror");
    PossibleValuesParser::new([read, PossibleValue::new("write").help("Read and write")])
        .map(|word| if word == "read" { Access::Read } else { Access::Write })
}

fn show_added(cluster: &Cluster, region: &Region, json: bool) -> Exit {
    let name = &region.name;
    let number = region.number;
    let follow = region.gets_learners();

    match json {
        true => say!(
            "{}",
            json!({ "schema": 1, "region": name, "number": number, "bucket": region.bucket, "follow": follow })
        ),
        false => {
            say!(
                "{name} is a region of the cluster; its bucket is {}",
                shown(&region.bucket)
            );
            let (certificate, _) = cluster.identity_files(net::Role::Client, name);
            if !certificate.exists() {
                say!(
                    "next: globalfs identity issue {name}, and copy the certificate and key to the region's machines \
                     for their mounts"
                );
            }
            if follow {
                say!(
                    "once the region has a running node, `globalfs group create` or `globalfs place apply` adds its \
                     learners"
                );
            }
        }
    }
    Exit::Done
}

async fn remove(
    operator: &Operator<'_>,
    file: &Cluster,
    client_options: &ClientOptions,
    name: &str,
    force: bool,
    json: bool,
) -> Result<Exit> {
    let region = operator.cluster.region(name)?;
    let Removed { fate, users } = remove::run(operator, file, client_options, region, force).await?;
    if json {
        say!(
            "{}",
            json!({ "schema": 1, "region": name, "bucket": region.bucket, "bucket_used_by": users })
        );
        return Ok(Exit::Done);
    }
    say!("region {name} was removed from the cluster; {fate}");
    for user in users.iter().filter(|_| region.lost.is_some()) {
        say!("if that bucket is lost, give {user} another: `globalfs region set {user} --bucket-of REGION`");
    }
    Ok(Exit::Done)
}
