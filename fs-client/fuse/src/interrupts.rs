//! FUSE INTERRUPT requests. They do not say which signal the caller has, so they are used only for callers that are
//! invisible from here, outside the mount's container. For all others [`crate::signals`] knows more.

use std::collections::HashMap;
use std::sync::Arc;

use fuser::{Request, RequestId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The pending requests of invisible callers.
#[derive(Debug, Default)]
pub(super) struct Interrupts(Mutex<HashMap<RequestId, Arc<Notify>>>);

/// Watches one request for an interrupt, until it is dropped.
#[derive(Debug)]
pub(super) struct InterruptWatch {
    interrupts: Arc<Interrupts>,
    request: RequestId,
    signalled: Arc<Notify>,
}

impl Interrupts {
    /// None if the caller can be seen. To be called before the request's handler returns.
    pub(super) fn watch(self: &Arc<Self>, request: &Request) -> Option<InterruptWatch> {
        if request.pid() != 0 {
            return None;
        }
        let (request, signalled) = (request.request_id(), Arc::new(Notify::new()));
        self.0.lock().insert(request, signalled.clone());
        Some(InterruptWatch { interrupts: self.clone(), request, signalled })
    }

    /// The request's caller has a signal.
    pub(super) fn signal(&self, request: RequestId) {
        if let Some(signalled) = self.0.lock().get(&request) {
            signalled.notify_one();
        }
    }
}

impl Drop for InterruptWatch {
    fn drop(&mut self) {
        self.interrupts.0.lock().remove(&self.request);
    }
}

/// Returns once an unseen caller has a signal, and never for one that can be seen.
pub(super) async fn signalled(caller: Option<&InterruptWatch>) {
    match caller {
        Some(caller) => caller.signalled.notified().await,
        None => std::future::pending().await,
    }
}
