//! Lets a signal end a call that waits for the cluster. There are two kinds of caller.
//!
//! - An *invisible* caller runs outside the mount's container, and has the thread id 0. Only a FUSE INTERRUPT request
//!   shows that it has a signal, though not which one.
//! - For a *visible* thread, [`crate::signals`] reads the pending signals, so INTERRUPT is ignored. A thread that was
//!   just interrupted is remembered, so that the `close` calls with which it cleans up do not block it again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{Request, RequestId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A program that cleans up after a signal closes its files within this time.
const CLEANUP_WINDOW: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct Interrupts {
    /// The pending requests of invisible callers.
    watched: Mutex<HashMap<RequestId, Arc<Notify>>>,
    /// When visible threads were last interrupted. Once a handler has run, nothing else shows their signals.
    recent: Mutex<HashMap<u32, Instant>>,
}

/// Watches one request for an interrupt, until it is dropped.
#[derive(Debug)]
pub(super) struct InterruptWatch {
    interrupts: Arc<Interrupts>,
    request: RequestId,
    signalled: Arc<Notify>,
}

impl Interrupts {
    /// Starts watching a request; `None` if its caller is visible. Call it before the request's callback returns.
    pub(super) fn watch(self: &Arc<Self>, request: &Request) -> Option<InterruptWatch> {
        if request.pid() != 0 {
            return None;
        }
        let (request, signalled) = (request.request_id(), Arc::new(Notify::new()));
        self.watched.lock().insert(request, signalled.clone());
        Some(InterruptWatch {
            interrupts: self.clone(),
            request,
            signalled,
        })
    }

    /// Returns once a visible thread has a signal that asks it to end.
    pub(super) async fn wait_for_signal(&self, thread: u32) {
        crate::signals::interrupted(thread).await;
        self.note_cleanup(thread);
    }

    /// Records that the thread is likely to close further files next.
    pub(super) fn note_cleanup(&self, thread: u32) {
        let mut recent = self.recent.lock();
        recent.retain(|_, at| at.elapsed() < CLEANUP_WINDOW);
        recent.insert(thread, Instant::now());
    }

    /// True if a signal has just ended a wait of this thread, so that it is probably closing its files.
    pub(super) fn is_cleaning_up(&self, thread: u32) -> bool {
        self.recent
            .lock()
            .get(&thread)
            .is_some_and(|at| at.elapsed() < CLEANUP_WINDOW)
    }

    /// Wakes the request that an INTERRUPT names, if it is watched.
    pub(super) fn deliver(&self, request: RequestId) {
        if let Some(signalled) = self.watched.lock().get(&request) {
            signalled.notify_one();
        }
    }
}

impl Drop for InterruptWatch {
    fn drop(&mut self) {
        self.interrupts.watched.lock().remove(&self.request);
    }
}

/// Returns once an invisible caller has a signal. Never returns for `None`, a visible caller.
pub(super) async fn wait_for_interrupt(caller: Option<&InterruptWatch>) {
    match caller {
        Some(caller) => caller.signalled.notified().await,
        None => std::future::pending().await,
    }
}
