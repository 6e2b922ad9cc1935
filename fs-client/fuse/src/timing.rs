//! Times each request from its arrival to its reply, for [`fs_client::activity`].
//!
//! A request's [`Timing`] is in a thread-local while code runs for it, so that replies can add their result without
//! every function passing it on. It is recorded when it is dropped.

use std::cell::RefCell;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use bytes::Bytes;
use fs_client::Errno;
use fs_client::activity::{ACCESSES_ATTRIBUTE, Access, AccessLog, MountReport, REPORT_ATTRIBUTE};
use fs_client::fs::Fs;
use fuser::{ReplyXattr, Request};
use metadata::wire::types::InodeId;
use net::latency::Meter;
use strum::{EnumCount, VariantNames};

use crate::FuseFilesystem;
use crate::answers::reply_xattr;
use crate::counts::RequestKind;
use crate::gate::Pending;
use crate::signals::is_owner_or_root;

thread_local! {
    static CURRENT: RefCell<Option<Timing>> = const { RefCell::new(None) };
}

/// The requests of one mount.
#[derive(Debug, Default)]
pub struct Requests {
    meters: [Meter; RequestKind::COUNT],
    /// The latest ones.
    pub log: AccessLog,
}

impl Requests {
    /// All totals of the mount.
    pub fn report(&self, fs: &Arc<Fs>) -> MountReport {
        let readings = RequestKind::VARIANTS
            .iter()
            .zip(&self.meters)
            .map(|(name, meter)| ((*name).to_owned(), meter.read()));
        MountReport {
            pid: std::process::id(),
            operations: readings.collect(),
            restarts: fs.handover().generation(),
            ..fs.report()
        }
    }
}

/// One request under way.
pub struct Timing {
    /// Where the request is recorded when it ends; `None` if it is not to be recorded.
    requests: Option<Arc<Requests>>,
    kind: RequestKind,
    began: Instant,
    bytes: u64,
    /// The entry for the access log, made only while somebody watches that log.
    access: Option<Box<Access>>,
    /// Counts the request as unanswered, so that a handover waits for it.
    _pending: Option<Pending>,
}

impl Drop for Timing {
    fn drop(&mut self) {
        let (Some(requests), took) = (&self.requests, self.began.elapsed()) else {
            return;
        };
        requests.meters[self.kind as usize].record(took, self.bytes);
        if let Some(access) = self.access.take() {
            requests.log.push(Access {
                seconds: took.as_secs_f64(),
                bytes: self.bytes,
                ..*access
            });
        }
    }
}

/// When dropped, ends the timing of the thread's request, unless a task has taken the request over.
pub struct Current(());

impl Drop for Current {
    fn drop(&mut self) {
        drop(take());
    }
}

/// Makes a request the thread's own.
pub fn resume(timing: Option<Timing>) -> Current {
    CURRENT.set(timing);
    Current(())
}

/// Takes the thread's request, for a task that will answer it.
pub fn take() -> Option<Timing> {
    CURRENT.take()
}

fn with(change: impl FnOnce(&mut Timing)) {
    CURRENT.with_borrow_mut(|current| current.as_mut().map(change));
}

pub fn note_bytes(bytes: usize) {
    with(|timing| timing.bytes += bytes as u64);
}

pub fn note_errno(errno: Errno) {
    with(|timing| {
        if let Some(access) = &mut timing.access {
            access.errno = errno.0;
        }
    });
}

/// The request is about this name in its directory.
pub fn note_name(name: &std::ffi::OsStr) {
    with(|timing| {
        if let Some(Access { path, .. }) = timing.access.as_deref_mut() {
            *path = format!("{}/{}", path.trim_end_matches('/'), name.to_string_lossy());
        }
    });
}

impl FuseFilesystem {
    pub(super) fn time(
        &self,
        kind: RequestKind,
        request: &Request,
        _pending: Option<Pending>,
        ino: impl FnOnce() -> InodeId,
    ) -> Current {
        let access = self.requests.log.is_watched().then(|| {
            let (pid, time) = (
                request.pid(),
                SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64(),
            );
            let process = std::fs::read(format!("/proc/{pid}/comm")).unwrap_or_default();
            let process = String::from_utf8_lossy(process.trim_ascii_end()).into_owned();
            Box::new(Access {
                time,
                op: kind.name().into(),
                path: self.fs.table().path(ino()),
                pid,
                process,
                ..Access::default()
            })
        });
        resume(Some(Timing {
            requests: Some(self.requests.clone()),
            kind,
            began: Instant::now(),
            bytes: 0,
            access,
            _pending,
        }))
    }

    /// Answers the attributes of [`fs_client::activity`], and gives the reply back for all others.
    pub(super) fn tell_activity(
        &self,
        request: &Request,
        name: &std::ffi::OsStr,
        size: u32,
        reply: ReplyXattr,
    ) -> Option<ReplyXattr> {
        let value = if name.as_bytes() == REPORT_ATTRIBUTE.as_bytes() {
            serde_json::to_vec(&self.requests.report(&self.fs)).map_err(|_| Errno::EIO)
        } else if let Some(after) = name.as_bytes().strip_prefix(ACCESSES_ATTRIBUTE.as_bytes()) {
            self.accesses(request, after)
        } else {
            return Some(reply);
        };
        // Watching must not show as work.
        with(|timing| timing.requests = None);
        reply_xattr(value.map(Bytes::from), size, reply);
        None
    }

    /// The accesses after the number `after`. They follow a line with the number to pass in the next call.
    fn accesses(&self, request: &Request, after: &[u8]) -> Result<Vec<u8>, Errno> {
        if !is_owner_or_root(request.pid()) {
            return Err(Errno::EACCES);
        }
        let (lines, last) = self
            .requests
            .log
            .read(std::str::from_utf8(after).ok().and_then(|after| after.parse().ok()));
        Ok([format!("{last}\n").into_bytes(), lines].concat())
    }
}
