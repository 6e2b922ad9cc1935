//! `globalfs sync`: a barrier between consecutive jobs on different machines.

use std::path::PathBuf;

use clap::Args;
use cluster::error::Result;

use crate::exit::Exit;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs sync /mnt/globalfs && start-next-job       the job sees earlier changes from other mounts
  make -C /mnt/globalfs/project && globalfs sync /mnt/globalfs

On return, all writes through this mount are committed, and the mount shows everything that was acknowledged on any \
mount before the command began (file content is acknowledged by close or fsync). The command sends one request to \
every group. If a group has no quorum or is unreachable, the command fails at the mount's deadline.")]
pub struct SyncArgs {
    /// Any path in the mount
    path: PathBuf,
}

/// Returns when the mount has committed its writes and caught up.
pub fn run(args: &SyncArgs) -> Result<Exit> {
    daemons::mount::sync::run(&args.path)?;
    Ok(Exit::Done)
}
