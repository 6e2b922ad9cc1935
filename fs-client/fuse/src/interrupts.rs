//! FUSE INTERRUPT requests. They do not say which signal the caller has, so they are used only for callers that are
//! invisible from here, outside the mount's container. For all others [`crate::signals`] knows more.
//!
//! The kernel gives an invisible caller the thread id 0.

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
        Some(InterruptWatch { interrupts: self.clone(), request, signalled })
    }

    /// Returns once a visible thread has a signal that asks it to end.
    pub(super) async fn interrupted(&self, thread: u32) {
        crate::signals::interrupted(thread).await;
        self.note_cleanup(thread);
    }

    /// The thread is likely to close further files next.
    pub(super) fn note_cleanup(&self, thread: u32) {
        let mut recent = self.recent.lock();
        recent.retain(|_, at| at.elapsed() < CLEANUP_WINDOW);
        recent.insert(thread, Instant::now());
    }

    /// True if a signal has just ended a wait of this thread, so that it is probably closing its files.
    pub(super) fn is_cleaning_up(&self, thread: u32) -> bool {
        self.recent.lock().get(&thread).is_some_and(|at| at.elapsed() < CLEANUP_WINDOW)
    }

    /// The request's caller has a signal.
    pub(super) fn signal(&self, request: RequestId) {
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
pub(super) async fn signalled(caller: Option<&InterruptWatch>) {
    match caller {
        Some(caller) => caller.signalled.notified().await,
        None => std::future::pending().await,
    }
}
