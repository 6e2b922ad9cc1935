//! `globalfs sync`: a barrier between consecutive jobs on different machines.

use std::path::PathBuf;

use clap::Args;
use cluster::error::{ErrorKind, Failure, Result};
use fs_fuse::mounts;
use rustix::io::Errno;

use crate::exit::Exit;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs sync /mnt/globalfs && start-next-job       the job sees earlier changes from other mounts
  make -C /mnt/globalfs/project && globalfs sync /mnt/globalfs

On return, all writes through this mount are committed, and the mount shows everything that was acknowledged on any \
mount before the command began (file content is acknowledged by close or fsync). It sends one request to every \
group. If a group has no quorum or is unreachable, it fails at the mount's deadline.")]
pub struct SyncArgs {
    /// Any path in the mount
    path: PathBuf,
}

/// Triggers the sync in the mount's process by reading a special extended attribute.
pub fn run(args: &SyncArgs) -> Result<Exit> {
    let shown = args.path.display();
    if mounts::holding(&args.path)?.is_none() {
        return Err(Failure::new(ErrorKind::Other, format!("{shown} is in no mount of GlobalFS")));
    }
    match rustix::fs::getxattr(&args.path, fs_fuse::SYNC_ATTRIBUTE, &mut [0_u8; 1][..]) {
        Ok(_) => Ok(Exit::Done),
        Err(Errno::NODATA) => {
            let problem = format!("the program that serves {shown} is older than this one: unmount and mount again");
            Err(Failure::new(ErrorKind::Other, problem))
        }
        Err(Errno::TIMEDOUT | Errno::HOSTUNREACH) => {
            let problem = "not every group has answered, so what was done there may not be seen yet; `globalfs \
                           status` tells which have no quorum";
            Err(Failure::new(ErrorKind::Unavailable, problem))
        }
        Err(error) => Err(anyhow::Error::from(error).context(format!("sync {shown}")).into()),
    }
}
