//! `globalfs fsck`: checks a cluster's metadata and blobs.

use admin::fsck::{self, Plan, Problem, Repair, Report};
use clap::Args;
use cluster::error::Result;
use cluster::text::{counted, plain};
use cluster::units::{ByteSize, TimeSpan};
use daemons::node;

use crate::args::{Globals, OutputArgs};
use crate::exit::Exit;
use crate::find;
use crate::output::{bold, green, red, say, yellow};
use crate::progress::on_terminal;

/// Problems shown on a terminal; JSON has all.
const SHOWN_MAX: usize = 100;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs fsck --online                                  a running cluster, while in use
  globalfs fsck --online --json | jq '.problems[]'
  globalfs --config /etc/globalfs/cluster.toml fsck       the data directories of stopped nodes on this machine
  globalfs fsck --node us-1                               one node's data directory only
  globalfs fsck --online --repair                         shows what --repair --yes would do
  globalfs fsck --online --repair --yes

Checks:
  - names, inodes and link counts across all groups
  - extents, and that their blobs exist with the right length (reading a file verifies its bytes)
  - each replica's rows against its digest, and the digests of a group's replicas against each other
  - unfinished commands
  - on stopped nodes, the checksums of logs and tables

Nothing is changed without --repair --yes. The check needs up to 200 MiB of memory plus about 40 bytes per directory. \
The rest spills to temporary files: about 50 bytes per name, inode and extent.

Exit code 0 if all is well, 5 if problems were found, 6 if none were found but the check is incomplete.")]
pub struct FsckArgs {
    /// Check a running cluster instead of the data directories of stopped nodes
    #[arg(long)]
    online: bool,
    #[command(flatten)]
    output: OutputArgs,
    /// Only this node's data directory; may be repeated [default: all that are on this machine]
    #[arg(long, value_name = "NAME", conflicts_with = "online")]
    node: Vec<String>,
    /// Plan repairs: delete stray blobs, rebuild inconsistent replicas, and mend what a failover left half done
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
    let progress = &on_terminal(true);
    let report = if args.online {
        let repair = match (args.repair, args.yes) {
            (false, _) => Repair::No,
            (true, false) => Repair::DryRun,
            (true, true) => Repair::Yes,
        };
        let plan = Plan {
            repair,
            unfinished_max: args.patience.0,
            timeout: args.timeout.0,
        };
        fsck::check_online(&cluster, region.as_deref(), plan, progress)?
    } else {
        fsck::check_offline(
            &cluster,
            &args.node,
            |stopped| node::config_of(&cluster, stopped),
            progress,
        )?
    };
    show(&report, args.output.json);
    Ok(verdict(&report))
}

/// The exit code.
fn verdict(report: &Report) -> Exit {
    match (
        report.problems.is_empty(),
        report.missing.is_empty() && report.uncertain.is_empty(),
    ) {
        (false, _) => Exit::Problems,
        (true, false) => Exit::Partly,
        (true, true) => Exit::Done,
    }
}

/// Prints the report on stdout.
fn show(report: &Report, as_json: bool) {
    if as_json {
        return say!("{}", report.json());
    }

    // Each group's rows were read from one node, as of one log index.
    for (group, node, index, rows) in &report.groups {
        say!("group {group}: {rows} rows of {node} at index {index}");
    }
    for bucket in &report.buckets {
        let blobs = counted(bucket.blobs, "blob");
        say!(
            "bucket of {}: {blobs}, {}, without copies from other regions",
            bucket.region,
            ByteSize(bucket.bytes)
        );
    }
    for note in &report.notes {
        say!("{note}");
    }
    for missing in &report.missing {
        say!("{}", yellow(&format!("not checked: {missing}")));
    }

    say_some(
        &yellow("Possible errors (unfinished updates can cause these):"),
        &report.uncertain,
    );
    say_some(&red(&format!("Errors ({}):", report.problems.len())), &report.problems);
    for repair in &report.repairs {
        say!("{repair}");
    }
    if report.problems.is_empty() {
        say!("{}", green("no errors were found"));
    }
}

// Prints the heading and the first `SHOWN_MAX` problems, or nothing if there are none.
fn say_some(heading: &str, problems: &[Problem]) {
    if problems.is_empty() {
        return;
    }
    say!("{heading}");
    for problem in problems.iter().take(SHOWN_MAX) {
        say!("{}", line(problem));
    }
    if problems.len() > SHOWN_MAX {
        say!("  … and {} more: see --json", problems.len() - SHOWN_MAX);
    }
}

fn line(problem: &Problem) -> String {
    let group = problem
        .group
        .as_ref()
        .map(|group| format!("group {group}: "))
        .unwrap_or_default();
    let path = problem
        .path
        .as_ref()
        .map(|path| format!(": {}", bold(&plain(path))))
        .unwrap_or_default();
    format!("  {group}{}{path}", plain(&problem.what))
}
