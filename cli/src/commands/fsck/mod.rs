//! `globalfs fsck`: checks a cluster's metadata and blobs and reports inconsistencies.

mod buckets;
mod offline;
mod online;
mod rebuild;
mod report;
mod scan;

use clap::Args;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::units::TimeSpan;

use crate::args::Globals;
use crate::exit::Exit;
use crate::find;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs fsck --online                                  a running cluster, while in use
  globalfs fsck --online --json | jq '.problems[]'
  globalfs --config /etc/globalfs/cluster.toml fsck       the folders of stopped nodes on this machine
  globalfs fsck --node us-1                               one node's folder only
  globalfs fsck --online --repair                         shows what --repair --yes would do
  globalfs fsck --online --repair --yes

Checks:
  - names, inodes and link counts across all groups
  - extents, and that their blobs exist with the right length (reading a file verifies its bytes)
  - each replica's rows against its digest, and the digests of a group's replicas against each other
  - unfinished commands
  - on stopped nodes, the checksums of logs and tables

Nothing is changed without --repair --yes. The check needs 100 MiB of memory plus about 40 bytes per directory. The \
rest spills to temporary files: about 50 bytes per name, inode and extent.

Exit code 0 if all is well, 5 if problems were found, 6 if none were found but the check is incomplete.")]
pub struct FsckArgs {
    /// Check a running cluster instead of the data folders of stopped nodes
    #[arg(long)]
    online: bool,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    /// Only this node's folder; may be given several times [default: every node whose folder is on this machine]
    #[arg(long, value_name = "NAME", conflicts_with = "online")]
    node: Vec<String>,
    /// Plan repairs: delete unreferenced blobs and rebuild inconsistent replicas from their groups
    #[arg(long, requires = "online")]
    repair: bool,
    /// Carry out the repairs instead of only listing them
    #[arg(long, requires = "repair")]
    yes: bool,
    /// Report commands that have been unfinished for this long
    #[arg(long, value_name = "TIME", default_value = "60s")]
    patience: TimeSpan,
    /// How long to wait for a node, or for a part of an answer
    #[arg(long, value_name = "TIME", default_value = "30s")]
    timeout: TimeSpan,
}

/// Runs the check and prints its report.
pub fn run(globals: &Globals, args: &FsckArgs) -> Result<Exit> {
    let (cluster, region) = find::current(globals)?;
    let report = if args.online {
        online::run(&cluster, region.as_deref(), args)?
    } else {
        for name in &args.node {
            cluster.node(name)?;
        }
        offline::run(&cluster, &args.node)?
    };
    report.say(args.json);
    Ok(report.verdict())
}

fn failed(error: impl std::fmt::Display) -> Failure {
    Failure::new(ErrorKind::Other, error)
}
