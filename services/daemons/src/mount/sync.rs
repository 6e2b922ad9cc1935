//! Barriers between consecutive jobs on different machines. Each reads a special extended attribute of a path in a mount.
//!
//! A mount may answer from a cache or a replica that lags, so a job may not see what the job before it wrote elsewhere.
//! Either the later job catches up with all groups, or the earlier one hands it a *token*: the vector clock of its
//! mount, which says how far that has seen each group's log.

use std::path::Path;

use cluster::error::{ErrorKind, Failure, OrKind, Result};
use fs_client::ClockToken;
use fs_fuse::{CLOCK_ATTRIBUTE, SYNC_ATTRIBUTE, mounts};
use metadata::wire::validate::XATTR_VALUE_BYTES_MAX;
use rustix::io::Errno;

const GROUPS_SILENT: &str = "some groups did not answer, so their latest changes may not be visible yet; \
    `globalfs status` shows which groups have no quorum";

/// Commits the mount's writes, and catches up with all groups.
pub fn run(path: &Path) -> Result {
    ask(path, SYNC_ATTRIBUTE, GROUPS_SILENT).map(drop)
}

/// Commits the mount's writes, and returns a token for all that it has seen.
pub fn clock_token(path: &Path) -> Result<ClockToken> {
    let silent = "the mount cannot commit its writes; `globalfs status` shows which groups have no quorum";
    String::from_utf8_lossy(&ask(path, CLOCK_ATTRIBUTE, silent)?)
        .parse()
        .or_kind(ErrorKind::Other)
}

/// Waits until the mount shows all changes that the token covers.
pub fn await_token(path: &Path, token: &ClockToken) -> Result {
    let silent = "the changes in the token have not reached this mount in time; `globalfs status` shows which groups lag or are unreachable";
    // The token travels in the attribute's name, whose length is limited, so it is sent in one part per group.
    token
        .parts()
        .iter()
        .try_for_each(|part| ask(path, &format!("{CLOCK_ATTRIBUTE}.{part}"), silent).map(drop))
}

/// Reads `attribute` of `path`, and explains the errors. `silent` is the message for groups that do not answer.
fn ask(path: &Path, attribute: &str, silent: &str) -> Result<Vec<u8>> {
    let shown = path.display();
    if mounts::holding(path)?.is_none() {
        return Err(Failure::new(
            ErrorKind::Other,
            format!("{shown} is not inside a GlobalFS mount"),
        ));
    }
    let mut value = vec![0; XATTR_VALUE_BYTES_MAX];
    match rustix::fs::getxattr(path, attribute, &mut value[..]) {
        Ok(len) => Ok(value[..len].to_vec()),
        Err(Errno::NODATA) => {
            let problem =
                format!("the mount of {shown} runs an older version of globalfs: unmount it and mount it again");
            Err(Failure::new(ErrorKind::Other, problem))
        }
        Err(Errno::INVAL) if attribute.starts_with(CLOCK_ATTRIBUTE) => {
            let problem = format!("the token is from another cluster than the mount of {shown}: check the path");
            Err(Failure::new(ErrorKind::InvalidInput, problem))
        }
        Err(Errno::IO) => {
            let problem = format!(
                "the mount of {shown} has lost changes, or cannot store them (Input/output error): its log names the \
                 inodes; check those files, and repeat the work that wrote them"
            );
            Err(Failure::new(ErrorKind::Other, problem))
        }
        Err(Errno::TIMEDOUT | Errno::HOSTUNREACH) => Err(Failure::new(ErrorKind::Unavailable, silent)),
        Err(error) => Err(anyhow::Error::from(error).context(format!("sync {shown}")).into()),
    }
}
