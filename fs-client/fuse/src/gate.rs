//! The *gate*, which the kernel's requests pass. It counts those under way, and records them for a successor.
//!
//! Before a handover to a new process, the gate is *closed*: the mount stops reading requests, and answers those that
//! it has. fuser cannot pause its threads, which block in read(2). So each thread stops after its next request, and the
//! mount makes requests itself until all threads have stopped. Later requests wait in the kernel.
//!
//! When the mount ends, the gate makes it refuse new changes, so that its last commit misses none.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use fs_client::handover::{Handover, Record, Recorded};
use fuser::RequestId;
use parking_lot::{Condvar, Mutex};

use crate::counts::RequestKind;

/// `FUSE_UNIQUE_RESEND`: this bit of a request's id means that the kernel has sent the request before.
const RESENT: u64 = 1 << 63;
const POLL_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(crate) struct Gate {
    handover: Handover,
    /// The number of threads that read requests.
    threads: usize,
    is_closed: AtomicBool,
    stopped_threads: Mutex<usize>,
    opened: Condvar,
    /// Lock requests may wait for ever, so they are counted apart.
    pending_locks: AtomicUsize,
    pending_others: AtomicUsize,
    /// Unanswered requests whose change may be buffered. Each is counted before it reads `refuses_changes`, so it is
    /// either refused or awaited.
    pending_changes: AtomicUsize,
    refuses_changes: AtomicBool,
}

/// Counts a request as unanswered, until it is dropped.
pub(crate) struct Pending {
    gate: Arc<Gate>,
    kind: RequestKind,
    recorded: Recorded,
}

/// Stops its thread when it is dropped at the end of a callback, if the gate is closed.
pub(crate) struct Passage<'a>(&'a Gate);

/// Keeps the kernel's requests waiting until it is dropped.
#[derive(Debug)]
pub struct Paused(Arc<Gate>);

impl Gate {
    pub fn new(handover: Handover, threads: usize) -> Gate {
        Gate {
            handover,
            threads,
            ..Gate::default()
        }
    }

    /// Call it before the request has any effect. Returns `None` for a FORGET, which has no reply, and must not stop
    /// its thread because more may follow in the same message.
    pub fn admit(self: &Arc<Self>, kind: RequestKind, RequestId(id): RequestId) -> Option<(Pending, Passage<'_>)> {
        if id & RESENT == 0 {
            self.handover.note_request(id);
        }
        if matches!(kind, RequestKind::Forget) {
            return None;
        }
        // A resent request is not repeated once more, unless it is for a lock: a request that was under way in two
        // crashes may be their cause.
        let is_repeatable = kind.is_repeatable() && (id & RESENT == 0 || matches!(kind, RequestKind::Lock));
        self.pending(kind).fetch_add(1, Ordering::AcqRel);
        if kind.may_be_buffered() {
            self.pending_changes.fetch_add(1, Ordering::SeqCst);
        }
        let recorded = self.handover.record(Record::Request { id, is_repeatable });
        Some((
            Pending {
                gate: self.clone(),
                kind,
                recorded,
            },
            Passage(self),
        ))
    }

    fn pending(&self, kind: RequestKind) -> &AtomicUsize {
        if matches!(kind, RequestKind::Lock) {
            &self.pending_locks
        } else {
            &self.pending_others
        }
    }

    /// Stops the threads, and returns once all requests that were taken are answered. If the kernel can resend them,
    /// lock requests may remain. Safe to cancel.
    pub async fn close(self: &Arc<Self>, mountpoint: PathBuf, can_resend: bool) -> Paused {
        let (paused, gate) = (Paused(self.clone()), self.clone());
        self.is_closed.store(true, Ordering::Release);
        tokio::task::spawn_blocking(move || {
            while gate.is_closed.load(Ordering::Acquire) && !gate.has_stopped() {
                // Wakes a thread that blocks in read(2). No kernel cache answers this request, and it needs no group.
                let _ = rustix::fs::getxattr(&mountpoint, fs_client::activity::REPORT_ATTRIBUTE, &mut [0_u8; 0][..]);
                std::thread::sleep(POLL_INTERVAL);
            }
        });
        let is_none = |pending: &AtomicUsize| pending.load(Ordering::Acquire) == 0;
        while !(self.has_stopped() && is_none(&self.pending_others) && (can_resend || is_none(&self.pending_locks))) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        paused
    }

    pub fn refuses_changes(&self) -> bool {
        self.refuses_changes.load(Ordering::SeqCst)
    }

    /// Refuses changes for good, and returns once those that were taken are answered. Safe to cancel.
    pub async fn end_changes(&self) {
        self.refuses_changes.store(true, Ordering::SeqCst);
        while self.pending_changes.load(Ordering::SeqCst) > 0 {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn has_stopped(&self) -> bool {
        *self.stopped_threads.lock() == self.threads
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.recorded = Recorded::default();
        self.gate.pending(self.kind).fetch_sub(1, Ordering::AcqRel);
        if self.kind.may_be_buffered() {
            self.gate.pending_changes.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl Drop for Passage<'_> {
    fn drop(&mut self) {
        let is_closed = || self.0.is_closed.load(Ordering::Acquire);
        if is_closed() {
            let mut stopped = self.0.stopped_threads.lock();
            *stopped += 1;
            self.0.opened.wait_while(&mut stopped, |_| is_closed());
            *stopped -= 1;
        }
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        let _stopped = self.0.stopped_threads.lock();
        self.0.is_closed.store(false, Ordering::Release);
        self.0.opened.notify_all();
    }
}
