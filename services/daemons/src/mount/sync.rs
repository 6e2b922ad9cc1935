//! A barrier between consecutive jobs on different machines.

use std::path::Path;

use cluster::error::{ErrorKind, Failure, Result};
use fs_fuse::mounts;
use rustix::io::Errno;

/// Triggers a sync in the process of the mount that contains `path`, by reading a special extended attribute.
pub fn run(path: &Path) -> Result {
    let shown = path.display();
    if mounts::holding(path)?.is_none() {
        return Err(Failure::new(ErrorKind::Other, format!("{shown} is not inside a GlobalFS mount")));
    }
    match rustix::fs::getxattr(path, fs_fuse::SYNC_ATTRIBUTE, &mut [0_u8; 1][..]) {
        Ok(_) => Ok(()),
        Err(Errno::NODATA) => {
            let problem =
                format!("the mount of {shown} runs an older version of globalfs: unmount it and mount it again");
            Err(Failure::new(ErrorKind::Other, problem))
        }
        Err(Errno::TIMEDOUT | Errno::HOSTUNREACH) => {
            let problem = "some groups did not answer, so their latest changes may not be visible yet; \
                `globalfs status` shows which groups have no quorum";
            Err(Failure::new(ErrorKind::Unavailable, problem))
        }
        Err(error) => Err(anyhow::Error::from(error).context(format!("sync {shown}")).into()),
    }
}
