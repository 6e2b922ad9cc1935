//! `globalfs data`: shows and changes *data policies*, and checks that the buckets obey them.
//!
//! A blob is stored in the bucket of the region that wrote it. The volume's policy, and that of its file, name the
//! further regions that keep a copy.

mod log_first;
mod scrub;
mod set;
mod status;

use admin::data::{self, DirectoryPolicy, GroupPolicy, Policies};
use admin::operator::Operator;
use clap::{Args, Subcommand};
use cluster::config::Cluster;
use cluster::error::Result;
use cluster::process;
use cluster::units::TimeSpan;
use fs_client::connect::ClientOptions;
use fs_client::{Client, Consistency};
use serde_json::json;

use crate::args::Globals;
use crate::exit::Exit;
use crate::find;
use crate::output::{Table, say, say_all};
use crate::progress::on_terminal;
use crate::target::Target;
use crate::tool::with_client;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs data set /mnt/globalfs --regions us,eu       everything is kept in both buckets
  globalfs data set /mnt/globalfs/eu --regions ap       this tree is kept in a third one too
  globalfs data set /mnt/globalfs/hr --only eu          and this one is not copied to us
  globalfs data set /mnt/globalfs/eu/orders --regions eu,us --sync 1
  globalfs data list
  globalfs data status --wait
  globalfs data scrub")]
pub struct DataArgs {
    #[command(subcommand)]
    action: Action,
    /// How long to wait for nodes
    #[arg(long, global = true, value_name = "TIME", default_value = "10s")]
    deadline: TimeSpan,
    /// Print one JSON object
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Keep copies of file contents, present and future, in these regions' buckets
    #[command(after_help = "Examples:
  globalfs --config cluster.toml data set / --regions ap              the volume's policy
  globalfs data set /mnt/globalfs/eu/models --regions ap              a directory or a file, besides the volume's regions
  globalfs data set /mnt/globalfs/eu/hr --only eu                     instead of the volume's regions
  globalfs data set /mnt/globalfs/scratch --only                      only where each file is written
  globalfs data set /mnt/globalfs/eu/orders --regions eu,us --sync 1  close and fsync wait for a second region
  globalfs data set /mnt/globalfs --add ap --remove eu                the other regions stay
  globalfs data set /mnt/globalfs/eu --none

A file is kept where it was written, in the volume's regions, and in those of the nearest directory with a policy. \
The root stands for the volume. Elsewhere, and with --tree or --sync, the command walks the tree and sets each file and \
directory, except in trees of --only below it; repeat it after an interruption. Files that are created or moved there \
take the policy's regions, and keep them. The command names the regions that it drops from a policy; \
their copies stay until `globalfs data trim`.")]
    Set(set::SetArgs),
    /// Show the policies of the volume and of directories, and the regions in effect
    #[command(
        after_help = "Examples:\n  globalfs data list --depth 4\n  globalfs data list --json | jq '.volume, .directories[].in_effect'"
    )]
    List {
        /// How many levels below the root to look for directories with a policy of their own
        #[arg(long, default_value_t = 2, value_name = "N")]
        depth: usize,
    },
    /// Compare buckets with the metadata, and request new copies of lost and damaged blobs
    #[command(after_help = "Examples:
  globalfs data scrub
  globalfs data scrub ap --content      also compare checksums, which reads the whole bucket
  globalfs data scrub --json | jq '.buckets[].found.named'

Nodes do the same, without --content, every `timeouts.scrub`. Exit code 5 if blobs were lost, damaged or unknown; 6 if \
a bucket could not be compared to its end.")]
    Scrub(scrub::ScrubArgs),
    /// Scrub, and delete the copies that no policy requires any more
    #[command(after_help = "Examples:
  globalfs data set /mnt/globalfs --regions us,eu && globalfs data status --wait
  globalfs data trim ap --dry-run                    how many copies and bytes would go
  globalfs data trim ap
  globalfs data trim ap --path /mnt/globalfs/models  only the files there

A copy is deleted only after a node has read the blob in a region that is meant to have it, so no contents travel \
between regions. Originals always stay. Do not trim a bucket that is being preloaded for a policy that is not set yet.")]
    Trim(scrub::TrimArgs),
    /// Show or choose where new files of up to 64 KiB may rest in the nodes' logs before their upload
    #[command(after_help = "Examples:
  globalfs data log-first
  globalfs data log-first anywhere        faster small files, also if replicas are in regions that no policy names
  globalfs data log-first within-policy   the default

A series of small files is written faster if it is committed to the nodes first. Their contents then reach every \
replica of their directory, and its backup. By default that happens only if all of those are in the writer's region \
or in regions of the file's policy.")]
    LogFirst(log_first::LogFirstArgs),
    /// Show which copies are still missing, since when, and why
    #[command(after_help = "Examples:
  globalfs data status
  globalfs data status --wait      with a progress bar, until nothing is missing
  globalfs data status --json | jq '.failures[] | [.files, .reason]'

Exit code 5 if copies have failed, 4 if a group does not answer. Failed copies are tried again after 5 s, then at \
doubling intervals of up to an hour.")]
    Status(status::StatusArgs),
}

/// Runs the subcommand.
pub fn run(globals: &Globals, args: &DataArgs) -> Result<Exit> {
    let runtime = process::runtime()?;
    // Reads are linearizable, because a replica that lags could report missing copies as complete.
    let at_primaries = |mut options: ClientOptions| {
        options.settings.consistency = Consistency::Linearizable;
        options
    };

    // `set` finds the cluster through its path, so it connects separately.
    if let Action::Set(set_args) = &args.action {
        let target = Target::find(globals, &set_args.path)?;
        let options = at_primaries(ClientOptions::tool(
            &target.cluster,
            target.region.as_deref(),
            args.deadline.0,
        )?);
        let work = async |client: &Client| set::run(client, &target, set_args, args.json).await;
        return runtime.block_on(with_client(&target.cluster, &options, work));
    }

    let mut trimmed_path = None;
    let (cluster, region) = match &args.action {
        Action::Trim(scrub::TrimArgs { path: Some(path), .. }) => {
            let target = Target::find(globals, path)?;
            trimmed_path = Some(target.path);
            (target.cluster, target.region)
        }
        _ => find::current(globals)?,
    };
    let options = match args.action {
        Action::Scrub(_) | Action::Trim(_) | Action::LogFirst(_) => {
            ClientOptions::tool(&cluster, region.as_deref(), args.deadline.0)?
        }
        Action::Set(_) | Action::List { .. } | Action::Status(_) => {
            ClientOptions::read_only(&cluster, region.as_deref(), args.deadline.0)?
        }
    };
    let (cluster, client_options, json) = (&cluster, &at_primaries(options), args.json);
    runtime.block_on(with_client(cluster, client_options, async |client| {
        let operator = &Operator {
            cluster,
            client,
            timeout: client_options.deadline,
            progress: &on_terminal(!json),
        };
        match &args.action {
            Action::Status(status_args) => status::run(operator, client_options, status_args, json).await,
            Action::Scrub(scrub_args) => scrub::scrub(operator, client_options, scrub_args, json).await,
            Action::Trim(trim_args) => {
                scrub::trim(operator, client_options, trim_args, trimmed_path.as_deref(), json).await
            }
            Action::LogFirst(log_first_args) => log_first::run(client, cluster, log_first_args, json).await,
            Action::List { depth } => list(client, cluster, *depth, json).await,
            Action::Set(_) => unreachable!("`data set` has its own client"),
        }
    }))
}

async fn list(client: &Client, cluster: &Cluster, depth: usize, json: bool) -> Result<Exit> {
    let Policies {
        volume,
        groups,
        directories,
    } = data::policies(client, cluster, depth).await?;
    if json {
        say!(
            "{}",
            json!({ "schema": 1, "volume": volume, "groups": groups, "directories": directories })
        );
        return Ok(Exit::Done);
    }

    let mut table = Table::new(["policy of", "contents are kept in", "close waits for"]);
    table.row(vec!["the volume".to_owned(), kept_in(&volume), "0".to_owned()]);
    for DirectoryPolicy {
        path, sync, in_effect, ..
    } in directories
    {
        table.row(vec![
            cluster::text::plain(&path),
            in_effect.to_string(),
            sync.to_string(),
        ]);
    }
    say_all(&table.render());

    for GroupPolicy { group, regions } in groups {
        if regions != volume {
            say!(
                "group {group} keeps contents in {} until an upgrade or a `data set` has finished; see `globalfs doctor`",
                kept_in(&regions)
            );
        }
    }
    Ok(Exit::Done)
}

fn kept_in(regions: &[String]) -> String {
    let mut places = vec!["the writer's region"];
    places.extend(regions.iter().map(String::as_str));
    places.join(", ")
}
