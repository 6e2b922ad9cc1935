//! Unmounts a mount after its process has committed everything.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_client::{Cause, UNMOUNT_WINDOW};
use fs_fuse::CommitReport;
use fs_fuse::mounts::{self, MountEntry};
use rustix::mount::UnmountFlags;

use super::end::{self, Answer, Wait};

/// How long a process that has given no report may take to commit its journals and end.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a process may take to end if it has nothing left to commit, or is not worth a long wait.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(4);

/// How to treat a mount that is in use or has uncommitted changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Refuses a mount that is in use or has uncommitted changes.
    Orderly,
    /// Detaches the mount, which continues to serve its open files.
    Lazy,
    /// Also makes the calls on it fail.
    Forced,
}

/// Commits and unmounts. Messages call the mount `name`. Fails with [`ErrorKind::Conflict`] if the mount is in use.
pub fn run(entry: &MountEntry, name: &Path, mode: Mode, progress: &Progress) -> Result {
    let shown = name.display();
    let report = match end::ask_commit(
        entry,
        if mode == Mode::Orderly {
            Wait::Fully
        } else {
            Wait::Briefly
        },
        progress,
    ) {
        Answer::Report(report) => Some(report),
        Answer::Silence if mode == Mode::Orderly => {
            let problem = format!(
                "{shown} stays mounted: its process does not answer, and may have uncommitted changes; `globalfs \
                 umount --force` unmounts it anyway"
            );
            return Err(Failure::new(ErrorKind::TimedOut, problem));
        }
        Answer::Silence | Answer::Unable => None,
    };
    let answered = Instant::now();
    if let Some(CommitReport {
        uncommitted: Some(left),
        pid,
        ..
    }) = &report
    {
        let (exit, what) = end::describe(left);
        let problem = if left.cause != Cause::Lost && mode == Mode::Orderly {
            format!("{shown} stays mounted: {what}, then unmount again; `globalfs umount --force` does not wait")
        } else {
            // A loss is reported only once, so no other failure may hide it.
            match (detach(entry, mode), left.cause) {
                (Err(failure), _) => format!("{}. Also, {what}", failure.message()),
                (Ok(()), Cause::Lost) => format!("{shown} is unmounted, but {what}"),
                (Ok(()), _) => {
                    format!("{shown} is unmounted, but {what}. These changes are lost if process {pid} exits first")
                }
            }
        };
        return Err(Failure::new(exit, problem));
    }
    detach(entry, mode)?;
    // The process keeps running while the file system is in use elsewhere.
    if mode == Mode::Lazy || mounts::table()?.iter().any(|other| other.is_same_mount(entry)) {
        return Ok(());
    }

    // For `UNMOUNT_WINDOW` after its commit, the mount acknowledges no change before it has committed that too, even
    // with `durability=fsync`. Within that time the report is thus still true.
    let is_committed = report.is_some() && answered.elapsed() < UNMOUNT_WINDOW;
    let timeout = if is_committed || mode == Mode::Forced {
        CLOSE_TIMEOUT
    } else {
        FINISH_TIMEOUT
    };
    if mounts::wait_finished(&entry.point, timeout) || is_committed {
        return Ok(());
    }
    let problem = format!(
        "{shown} is unmounted, but its process is still running and may have uncommitted changes: keep the \
         machine running until the process exits, and check its log"
    );
    Err(Failure::new(ErrorKind::TimedOut, problem))
}

fn detach(entry: &MountEntry, mode: Mode) -> Result {
    let flags = match mode {
        Mode::Orderly => UnmountFlags::empty(),
        Mode::Lazy => UnmountFlags::DETACH,
        Mode::Forced => return Ok(mounts::detach_all(&entry.point).map(|_| ())?),
    };
    let shown = entry.point.display();
    fs_fuse::unmount(&entry.point, flags).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => Failure::new(
            ErrorKind::Conflict,
            format!("{shown} is in use; `globalfs umount --force` unmounts it anyway"),
        ),
        _ => anyhow::Error::from(error).context(format!("unmount {shown}")).into(),
    })
}
