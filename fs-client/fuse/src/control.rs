//! Requests from commands and the CSI driver to a mount's process. A request is the read of a reserved extended
//! attribute: the name holds the request and its arguments, and the value is the answer.

use std::time::Duration;

use bytes::Bytes;
use fs_client::Errno;
use fs_client::fs::Uncommitted;
use fuser::{ReplyXattr, Request};
use metadata::wire::types::InodeId;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::FuseFilesystem;
use crate::answers::reply_xattr;
use crate::signals::{is_owner_or_root, user_of};

const COMMIT: &str = "system.globalfs.commit.";
const READ_ONLY: &str = "system.globalfs.remounted.ro";
const WRITABLE: &str = "system.globalfs.remounted.rw";
const TOP: &str = "system.globalfs.top";
const PROCESS: &str = "system.globalfs.process";
const RELOAD: &str = "system.globalfs.reload";
const CATCH_UP: &str = "system.globalfs.catch_up";
const FLUSH: &str = "system.globalfs.flush";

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
    /// The path in the volume of the mount's *top*, the directory that is mounted. Fails with `ESTALE` if that was
    /// moved.
    Top,
    /// The attribute's value is a [`ProcessReport`] in JSON.
    Process,
    /// As [`Control::Process`], and the process then hands the mount over to the installed program. Only for the
    /// mount's top.
    Reload,
    /// Makes later reads include all that the asked directory's group, and the group of its new entries, have
    /// acknowledged. Needs no other group.
    CatchUp,
    /// Commits the changes of programs that have ended. Reports of lost data are left for other callers.
    Flush,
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

/// The process that serves a mount.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessReport {
    /// Its id.
    pub pid: u32,
    /// Its release.
    pub version: String,
    /// The number of processes that were started for the mount before it.
    pub generation: u64,
    /// False while the process starts, or works on a reload.
    pub is_settled: bool,
    /// Why the latest reload has failed.
    pub problem: Option<String>,
    /// The mount shows a past state.
    #[serde(default)]
    pub is_snapshot: bool,
}

/// Passes [`Control::Reload`] on to the owner of a mount, and its failure back.
#[derive(Debug, Default)]
pub struct Reloads {
    requested: Notify,
    /// The result of the latest reload. `None` while the process starts, or works on a reload.
    outcome: Mutex<Option<Result<(), String>>>,
}

impl Reloads {
    /// Waits for a request.
    pub async fn requested(&self) {
        self.requested.notified().await;
    }

    /// Reports that this process serves the mount from now on, and why a reload has failed, if one has.
    pub fn conclude(&self, problem: Option<String>) {
        let problem = problem.inspect(|problem| tracing::warn!(problem, "the mount was not reloaded"));
        *self.outcome.lock() = Some(problem.map_or(Ok(()), Err));
    }
}

impl Control {
    /// The name of the attribute to read.
    #[must_use]
    pub fn attribute(self) -> String {
        match self {
            Control::Top => TOP.into(),
            Control::Process => PROCESS.into(),
            Control::Reload => RELOAD.into(),
            Control::CatchUp => CATCH_UP.into(),
            Control::Flush => FLUSH.into(),
            Control::Commit { wait } => format!("{COMMIT}{}", wait.as_millis()),
            Control::Remounted { is_read_only } => if is_read_only { READ_ONLY } else { WRITABLE }.into(),
        }
    }

    pub(super) fn parse(attribute: &std::ffi::OsStr) -> Option<Control> {
        match attribute.to_str()? {
            TOP => Some(Control::Top),
            PROCESS => Some(Control::Process),
            RELOAD => Some(Control::Reload),
            CATCH_UP => Some(Control::CatchUp),
            FLUSH => Some(Control::Flush),
            READ_ONLY => Some(Control::Remounted { is_read_only: true }),
            WRITABLE => Some(Control::Remounted { is_read_only: false }),
            name => Some(Control::Commit {
                wait: Duration::from_millis(name.strip_prefix(COMMIT)?.parse().ok()?),
            }),
        }
    }
}

impl FuseFilesystem {
    pub(super) fn control(&self, req: &Request, ino: InodeId, control: Control, size: u32, reply: ReplyXattr) {
        let (fs, is_trusted) = (self.fs.clone(), is_owner_or_root(req.pid()));
        // A stranger is known to be another user, who cannot unmount. A caller that is merely invisible from here,
        // because it is outside the mount's container, may be able to.
        let is_stranger = !is_trusted && user_of(req.pid()).is_some();
        let reloads = self.reloads.clone();
        let work = async move {
            match control {
                Control::Top => fs.top_path().await.map(Bytes::from),
                Control::CatchUp => fs.names().catch_up_in(ino).await.map(|()| Bytes::new()),
                Control::Flush => fs.writes().commit_closed().await.map(|()| Bytes::new()),
                // Root in a container reaches only the directory that is bound there.
                Control::Reload if !is_trusted || ino != fs.table().top() => Err(Errno::EPERM),
                Control::Reload | Control::Process => {
                    let mut outcome = reloads.outcome.lock();
                    // Requests that overlap share one reload.
                    if control == Control::Reload && outcome.take().is_some() {
                        reloads.requested.notify_one();
                    }
                    let (pid, version, problem) = (
                        std::process::id(),
                        env!("CARGO_PKG_VERSION").into(),
                        outcome.clone().and_then(Result::err),
                    );
                    let report = ProcessReport {
                        pid,
                        version,
                        generation: fs.handover().generation(),
                        is_settled: outcome.is_some(),
                        problem,
                        is_snapshot: fs.is_snapshot(),
                    };
                    serde_json::to_vec(&report).map(Bytes::from).map_err(|_| Errno::EIO)
                }
                // The commit pauses the journals, and reports a loss only once.
                Control::Commit { .. } if is_stranger => Err(Errno::EPERM),
                Control::Commit { wait } => {
                    let patience = fs.writes().commit_patience();
                    let mut uncommitted = fs.writes().commit_for_unmount(wait.min(patience)).await;
                    // Other users may have no right to see these names.
                    if let Some(uncommitted) = uncommitted.as_mut().filter(|_| !is_trusted) {
                        uncommitted.paths.clear();
                    }
                    let report = CommitReport {
                        pid: std::process::id(),
                        patience,
                        uncommitted,
                    };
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
