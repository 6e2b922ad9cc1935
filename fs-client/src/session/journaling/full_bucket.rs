//! Entries whose blobs the bucket has refused for lack of room. They stay in their journal, and calls that would have
//! to wait for them get the bucket's error instead.
//!
//! Such an entry is *held*: its uploader keeps trying, and the journal commits nothing from that entry on. A call fails
//! only for an attempt that began after the call did, because room may have been freed since an earlier attempt.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use client_core::journal::{Journals, Position};
use tokio::sync::Notify;

use super::Journaling;
use crate::error::Error;

/// The latest refusal of each held entry.
pub(super) type Refusals = BTreeMap<Position, Refusal>;

pub(super) struct Refusal {
    /// When the refused attempt began.
    tried: Instant,
    error: datastore::Error,
    /// Wakes the uploader, because a caller waits for the result of a new attempt.
    is_awaited: Arc<Notify>,
}

impl Journaling {
    /// Keeps the entry at `position`, whose upload has been refused in an attempt that began at `tried`. The returned
    /// `Notify` fires when a caller waits for another attempt. `None` if the entry is lost already.
    pub fn hold(&self, position: Position, tried: Instant, error: datastore::Error) -> Option<Arc<Notify>> {
        let is_awaited = Arc::new(Notify::new());
        self.with(|journals| {
            let refusal = Refusal {
                tried,
                error,
                is_awaited: is_awaited.clone(),
            };
            journals
                .handle_full_bucket(position)
                .then(|| self.refusals.lock().insert(position, refusal))
        })?;
        self.answered.notify_waiters();
        Some(is_awaited)
    }

    /// The bucket's error, if a journal waits for room and was refused after `since`. There may be room by now, so an
    /// older refusal only prompts another attempt.
    pub(super) fn refusal(&self, journals: &Journals, since: Instant) -> Option<Error> {
        let position = journals.waiting_for_room()?;
        let refusals = self.refusals.lock();
        let refusal = refusals.get(&position)?;
        if refusal.tried < since {
            refusal.is_awaited.notify_one();
            return None;
        }
        Some(refusal.error.clone().into())
    }
}
