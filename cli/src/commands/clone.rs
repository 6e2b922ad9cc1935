//! `globalfs clone` and `globalfs restore`. Both copy a tree's metadata and share its blobs: a restore is a clone of a
//! past state onto the same path.

use std::path::{Path, PathBuf};

use admin::history::clone::{self, Existing, Plan, Report};
use clap::Args;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::counted;
use fs_client::bookmark::parse_time;
use fs_client::connect::refuse_tenant;
use indicatif::HumanBytes;
use metadata::wire::history::Bookmark;
use serde_json::json;

use super::history::Common;
use super::subvolume::run_on;
use crate::args::Globals;
use crate::exit::Exit;
use crate::progress::Consent;
use crate::target::Target;

/// Command-line arguments of `clone`.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs clone /mnt/globalfs/eu/app /mnt/globalfs/eu/test
  globalfs clone /mnt/globalfs/eu/app /mnt/globalfs/eu/app-v1 --from v1
  globalfs clone /mnt/globalfs/eu/team /mnt/globalfs/eu/team --subvolume --replace      convert a directory

The copy shares its contents with the source, and appears when it is complete. It is made from a snapshot, so the \
command switches history on. What it replaces stays in a snapshot for a day. After an interruption, run it again.")]
pub struct CloneArgs {
    /// A file or directory in a mount, or an absolute path in the volume
    source: PathBuf,
    /// The path of the copy
    target: PathBuf,
    /// Make the copy a subvolume
    #[arg(long)]
    subvolume: bool,
    #[command(flatten)]
    options: Options,
}

/// Command-line arguments of `restore`.
#[derive(Debug, Args)]
#[command(group(clap::ArgGroup::new("state").required(true).args(["at", "from"])), after_help = "Examples:
  globalfs restore /mnt/globalfs/eu/app --at 2027-01-05T11:59:00Z      undo a removal
  globalfs restore /mnt/globalfs/eu/app/src --from v1 --replace

The path gets a copy of what it had then, with new inode numbers. What it replaces stays in a snapshot for a day. \
Subvolumes keep their encryption, quotas, tenants and mounts, and data policies stay. After an interruption, run the \
command again. Exit code 9 if the path exists and --replace is not given.

To replace a lost cluster, see `globalfs backup restore`.")]
pub struct RestoreArgs {
    /// A file or directory in a mount, or an absolute path in the volume
    path: PathBuf,
    #[command(flatten)]
    options: Options,
}

#[derive(Debug, Args)]
struct Options {
    // In Unix seconds.
    /// Copy the state of this time in the history window
    #[arg(long, value_name = "TIME", value_parser = parse_time, conflicts_with = "from")]
    at: Option<u32>,
    /// Copy the state of this snapshot
    #[arg(long, value_name = "NAME")]
    from: Option<String>,
    /// Replace what is at the copy's path
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    common: Common,
}

/// Clones a tree, and prints the totals.
pub fn run(globals: &Globals, args: &CloneArgs) -> Result<Exit> {
    copy(
        globals,
        &args.source,
        &args.target,
        &args.options,
        args.subvolume,
        "cloned",
    )
}

/// Restores a tree, and prints the totals.
pub fn restore(globals: &Globals, args: &RestoreArgs) -> Result<Exit> {
    copy(globals, &args.path, &args.path, &args.options, false, "restored")
}

// `verb` begins the summary: "cloned" or "restored".
fn copy(
    globals: &Globals,
    source: &Path,
    target: &Path,
    options: &Options,
    as_subvolume: bool,
    verb: &str,
) -> Result<Exit> {
    // A `Target` is a resolved argument: its cluster, and in `as_meant` its exact path in the volume.
    let (from, to) = (Target::find_any(globals, source)?, Target::find_any(globals, target)?);
    if from.cluster.file != to.cluster.file {
        let problem = format!(
            "{} and {} are in different clusters: use cp",
            source.display(),
            target.display()
        );
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }

    let state = options
        .at
        .map(Bookmark::Second)
        .or(options.from.clone().map(Bookmark::Snapshot));
    let existing = if options.replace {
        Existing::Replace
    } else {
        Existing::Refuse
    };
    let plan = Plan {
        source: &from.as_meant,
        state,
        target: &to.as_meant,
        existing,
        as_subvolume,
    };
    // `run_on` connects, and prints either the JSON or the text that the closure returns.
    run_on(&options.common, &to, async |client, cluster, _| {
        refuse_tenant(cluster)?;
        let progress = options.consent.progress(!options.common.json);
        let report = clone::run(client, cluster, &plan, &progress).await?;
        let mut document = json!(report);
        document["ended_promises"] = json!(progress.ended_promises());
        let Report {
            files,
            directories,
            bytes,
            ..
        } = report;
        let files = counted(files, "file");
        let directories = counted(directories, "directory");
        Ok((
            document,
            format!("{verb} {files} in {directories}, {}\n", HumanBytes(bytes)),
        ))
    })
}
