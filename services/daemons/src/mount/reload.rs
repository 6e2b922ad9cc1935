//! A *reload* makes a running mount continue with the installed program, as after an upgrade, without unmounting.
//!
//! The mount's parent process, its *keeper*, replaces the *worker* process that serves the kernel. The new worker
//! inherits the mount's state as *records* in shared memory, whose layout has a version number, the *format*.

use std::time::Duration;

use anyhow::Context;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use fs_client::ClockToken;
use fs_client::handover::{FORMAT, OLDEST_FORMAT};
use fs_fuse::mounts::{self, MountEntry};
use fs_fuse::{CLOCK_ATTRIBUTE, Control, ProcessReport};
use rustix::io::Errno;

use super::Plan;

/// Longer than a keeper tries to start a worker, and then the previous one.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(150);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) const OTHER_CLUSTER: &str = "the mount began with another cluster than its configuration now names, as after a \
    restore, and its open files would be other files there: unmount it and mount it again";

/// One entry for each mount that this user has made.
pub fn own_mounts() -> Result<Vec<MountEntry>> {
    let (user, mut found) = (rustix::process::getuid().as_raw(), Vec::<MountEntry>::new());
    for entry in mounts::table()? {
        let is_own = entry.fs_type == mounts::FS_TYPE && entry.owner.is_some_and(|(owner, _)| owner == user);
        if is_own && entry.root.as_os_str() == "/" && !found.iter().any(|known| known.is_same_mount(&entry)) {
            found.push(entry);
        }
    }
    Ok(found)
}

/// The process that serves a mount, if it says so soon.
pub fn process(entry: &MountEntry) -> Option<ProcessReport> {
    serde_json::from_slice(&entry.ask(Control::Process, REPORT_TIMEOUT).ok()?).ok()
}

/// Reloads a mount, and returns its new process.
pub fn run(entry: &MountEntry) -> Result<ProcessReport> {
    let refuse = |kind, why: &str| {
        Failure::new(
            kind,
            format!("{} was not reloaded: {}", entry.point.display(), plain(why)),
        )
    };
    let ask = |control| -> Result<ProcessReport> {
        let answer = entry.ask(control, ANSWER_TIMEOUT).map_err(|errno| match errno {
            Errno::NODATA | Errno::OPNOTSUPP => refuse(
                ErrorKind::Conflict,
                "its release cannot do that; unmount and mount it instead",
            ),
            Errno::PERM | Errno::ACCESS => refuse(
                ErrorKind::NotPermitted,
                "only root and its owner may do that, at its mount point",
            ),
            Errno::TIMEDOUT => refuse(ErrorKind::TimedOut, "its process does not answer; see its log"),
            errno => refuse(
                ErrorKind::Other,
                &format!("{errno}; see its log, and mount it again if it has ended"),
            ),
        })?;
        Ok(serde_json::from_slice(&answer).context("reading the mount's answer")?)
    };
    // Sends a request, and polls until the process is neither starting nor reloading.
    let settled = |control| -> Result<ProcessReport> {
        let mut report = ask(control)?;
        while !report.is_settled {
            std::thread::sleep(POLL_INTERVAL);
            report = ask(Control::Process)?;
        }
        Ok(report)
    };
    // A start or reload that is under way may have chosen its program before the upgrade.
    settled(Control::Process)?;
    let report = settled(Control::Reload)?;
    match &report.problem {
        Some(problem) => Err(refuse(ErrorKind::Other, problem)),
        None => Ok(report),
    }
}

/// Fails if this program could not continue a mount whose records have this format.
pub fn check(plan: &Plan, format: u32) -> Result {
    if format > FORMAT {
        return Err(Failure::new(
            ErrorKind::Conflict,
            "it is an older release; unmount and mount again instead",
        ));
    }
    if format < OLDEST_FORMAT {
        return Err(Failure::new(
            ErrorKind::Conflict,
            "the mount runs a release that is too old to be reloaded into it; unmount and mount again instead",
        ));
    }
    // This process does not have the records, which name the cluster. So it asks the running worker, which refuses a
    // clock token of another cluster with `EINVAL`.
    let attribute = format!("{CLOCK_ATTRIBUTE}.{}", ClockToken::of_cluster(plan.fingerprint()?));
    match rustix::fs::getxattr(&plan.point, attribute, &mut [0_u8; 0][..]) {
        Err(Errno::INVAL) => Err(Failure::new(ErrorKind::Conflict, OTHER_CLUSTER)),
        _ => Ok(()),
    }
}
