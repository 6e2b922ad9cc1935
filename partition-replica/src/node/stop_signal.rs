//! The signal that stops a node's threads, on request or after a failure.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::error::NodeFailure;

/// Signals that the node is stopping, and records the failure if there was one.
#[derive(Clone, Default)]
pub(crate) struct StopSignal {
    state: Arc<(Mutex<StopState>, Condvar)>,
}

#[derive(Default)]
struct StopState {
    failure: Option<NodeFailure>,
    stopping: bool,
}

impl StopSignal {
    pub(crate) fn fail(&self, reason: NodeFailure) {
        tracing::error!(%reason, "the node is stopping after a failure; fix the cause and restart it");
        let (state, changed) = &*self.state;
        state.lock().failure.get_or_insert(reason);
        changed.notify_all();
    }

    pub(super) fn stop(&self) {
        let (state, changed) = &*self.state;
        state.lock().stopping = true;
        changed.notify_all();
    }

    /// The first failure reported, if any.
    pub(super) fn failure(&self) -> Option<NodeFailure> {
        self.state.0.lock().failure.clone()
    }

    /// True if the node is stopping.
    pub(crate) fn is_set(&self) -> bool {
        let state = self.state.0.lock();
        state.stopping || state.failure.is_some()
    }

    /// Waits up to `timeout`; true if the node is stopping.
    pub(super) fn wait(&self, timeout: Duration) -> bool {
        let (state, changed) = &*self.state;
        let mut state = state.lock();
        let is_set = |state: &mut StopState| state.stopping || state.failure.is_some();
        if !is_set(&mut state) {
            changed.wait_while_for(&mut state, |state| !is_set(state), timeout);
        }
        is_set(&mut state)
    }
}
