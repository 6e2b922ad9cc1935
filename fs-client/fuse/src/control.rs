//! What the commands that unmount and remount ask of a mount's process, by reading extended attributes.

use std::time::Duration;

use bytes::Bytes;
use fs_client::Errno;
use fs_client::fs::Uncommitted;
use fuser::{ReplyXattr, Request};
use serde::{Deserialize, Serialize};

use crate::FuseFilesystem;
use crate::answers::reply_xattr;
use crate::signals::{is_owner_or_root, user_of};

const COMMIT: &str = "system.globalfs.commit.";
const READ_ONLY: &str = "system.globalfs.remounted.ro";
const WRITABLE: &str = "system.globalfs.remounted.rw";
const TOP: &str = "system.globalfs.top";

/// A request to a mount's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Control {
    /// Commits everything for an unmount. The attribute's value is a [`CommitReport`] in JSON.
    Commit {
        /// The answer comes after this time at the latest.
        wait: Duration,
    },
    /// Reports a remount, which the kernel does not. Fails with `EROFS` if the mount cannot become writable.
    Remounted {
        /// The mount's new state.
        is_read_only: bool,
    },
    /// The path in the volume of the directory that is mounted. Fails with `ESTALE` if that was moved.
    Top,
}

/// The answer to [`Control::Commit`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitReport {
    /// The mount's process.
    pub pid: u32,
    /// The longest wait that is worthwhile.
    pub patience: Duration,
    /// `None` if everything is committed.
    pub uncommitted: Option<Uncommitted>,
}

impl Control {
    /// The name of the attribute to read.
    #[must_use]
    pub fn attribute(self) -> String {
        match self {
            Control::Top => TOP.into(),
            Control::Commit { wait } => format!("{COMMIT}{}", wait.as_millis()),
            Control::Remounted { is_read_only } => if is_read_only { READ_ONLY } else { WRITABLE }.into(),
        }
    }

    pub(super) fn parse(attribute: &std::ffi::OsStr) -> Option<Control> {
        match attribute.to_str()? {
            TOP => Some(Control::Top),
            READ_ONLY => Some(Control::Remounted { is_read_only: true }),
            WRITABLE => Some(Control::Remounted { is_read_only: false }),
            name => Some(Control::Commit { wait: Duration::from_millis(name.strip_prefix(COMMIT)?.parse().ok()?) }),
        }
    }
}

impl FuseFilesystem {
    pub(super) fn control(&self, req: &Request, control: Control, size: u32, reply: ReplyXattr) {
        let (fs, is_trusted) = (self.fs.clone(), is_owner_or_root(req.pid()));
        // Unlike a caller that is only invisible from here, such a one cannot unmount.
        let is_stranger = !is_trusted && user_of(req.pid()).is_some();
        let work = async move {
            match control {
                Control::Top => fs.top_path().await.map(Bytes::from),
                // The commit pauses the journals, and reports a loss only once.
                Control::Commit { .. } if is_stranger => Err(Errno::EPERM),
                Control::Commit { wait } => {
                    let patience = fs.writes().commit_patience();
                    let mut uncommitted = fs.writes().commit_for_unmount(wait.min(patience)).await;
                    // Other users may have no right to see these names.
                    if let Some(uncommitted) = uncommitted.as_mut().filter(|_| !is_trusted) {
                        uncommitted.paths.clear();
                    }
                    let report = CommitReport { pid: std::process::id(), patience, uncommitted };
                    serde_json::to_vec(&report).map(Bytes::from).map_err(|_| Errno::EIO)
                }
                Control::Remounted { is_read_only: false } if fs.is_read_only() => Err(Errno::EROFS),
                Control::Remounted { .. } if !is_trusted => Err(Errno::EPERM),
                Control::Remounted { is_read_only } => {
                    fs.attrs().suspend_access_times(is_read_only);
                    Ok(Bytes::new())
                }
            }
        };
        self.answer_to(req, work, move |value| reply_xattr(value, size, reply));
    }
}
