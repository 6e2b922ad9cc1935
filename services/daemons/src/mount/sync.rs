//! A barrier between consecutive jobs on different machines.

use std::path::Path;

use cluster::error::{ErrorKind, Failure, Result};
use fs_fuse::mounts;
use rustix::io::Errno;

/// Triggers a sync in the process of the mount that contains `path`, by reading a special extended attribute.
pub fn run(path: &Path) -> Result {
    let shown = path.display();
    if mounts::holding(path)?.is_none() {
        return Err(Failure::new(ErrorKind::Other, format!("{shown} is in no mount of GlobalFS")));
    }
    match rustix::fs::getxattr(path, fs_fuse::SYNC_ATTRIBUTE, &mut [0_u8; 1][..]) {
        Ok(_) => Ok(()),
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
