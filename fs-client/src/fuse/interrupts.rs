//! The kernel's word that a caller has a signal. It says neither which nor whether the caller wants an end, so it is heeded only for callers
//! that cannot be seen from here: when the mount's process is in a container and they are not. Of others [`crate::signals`] knows more.

use std::collections::HashMap;
use std::sync::Arc;

use fuser::{Request, RequestId};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Requests of unseen callers that are under way.
#[derive(Debug, Default)]
pub(super) struct Interrupts(Mutex<HashMap<RequestId, Arc<Notify>>>);

/// One of them.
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

    /// Its caller has a signal.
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
