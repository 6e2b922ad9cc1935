//! `globalfs man`.

use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Command};
use cluster::error::Result;

use crate::exit::Exit;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  globalfs man /usr/local/share/man/man1 && man globalfs-mount")]
pub struct ManArgs {
    /// Directory for the pages; created if missing
    folder: PathBuf,
}

/// Writes one page for each command.
pub fn run(args: &ManArgs, command: Command) -> Result<Exit> {
    let written = std::fs::create_dir_all(&args.folder).and_then(|()| clap_mangen::generate_to(command, &args.folder));
    written.with_context(|| args.folder.display().to_string())?;
    Ok(Exit::Done)
}
