//! `globalfs reload`: switches running mounts to the installed program, without unmounting them.

use std::path::PathBuf;

use clap::Args;
use cluster::error::Result;
use daemons::mount::reload;
use fs_fuse::mounts;
use serde_json::json;

use crate::args::OutputArgs;
use crate::exit::Exit;
use crate::output::{say, tell};
use crate::progress::on_terminal;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs reload                     all mounts that you have made on this machine
  globalfs reload /mnt/globalfs

Each mount commits its changes, and starts the program that is now installed where its own was. Open files and locks \
stay, and calls wait for about a second. A mount that cannot do that goes on as before. Exit code 6 if only some were \
reloaded.")]
pub struct ReloadArgs {
    /// The mount points [default: all of yours]
    mountpoints: Vec<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

/// Reloads the mounts one after the other.
pub fn run(args: &ReloadArgs) -> Result<Exit> {
    let named = args
        .mountpoints
        .iter()
        .map(|point| mounts::ours_at(point))
        .collect::<anyhow::Result<Vec<_>>>()?;
    let entries = if named.is_empty() { reload::own_mounts()? } else { named };

    let (counter, mut outcomes) = (on_terminal(!args.output.json).count("mounts"), Vec::new());
    counter.set_total(entries.len() as u64);
    for entry in &entries {
        outcomes.push((entry.point.display().to_string(), reload::run(entry)));
        counter.advance(1);
    }
    // Removes the progress bar before the results are printed.
    drop(counter);

    let mut rows = Vec::new();
    for (point, outcome) in &outcomes {
        match outcome {
            Ok(process) if args.output.json => {
                rows.push(json!({ "point": point, "version": process.version, "pid": process.pid }))
            }
            Err(failure) if args.output.json => rows.push(json!({ "point": point, "problem": failure.message() })),
            Ok(process) => say!(
                "{point} is served by version {}, process {}",
                process.version,
                process.pid
            ),
            Err(failure) => tell!("globalfs: {}", failure.message()),
        }
    }
    if args.output.json {
        say!("{}", json!({ "schema": 1, "mounts": rows }));
    } else if entries.is_empty() {
        say!("you have no GlobalFS mount on this machine");
    }

    Ok(match outcomes.iter().find_map(|(_, outcome)| outcome.as_ref().err()) {
        None => Exit::Done,
        Some(_) if outcomes.iter().any(|(_, outcome)| outcome.is_ok()) => Exit::Partly,
        Some(failure) => failure.kind.into(),
    })
}
