//! When a primary with history logs beats: at each whole second, so that a time names the same state in all groups.

use metadata::{Error, Store};
use multicast::Time;

use super::ReplicaCore;
use crate::client::Ticket;

const SECOND_NS: u64 = 1_000_000_000;

fn next_second(now: Time) -> Time {
    now + (SECOND_NS - now.0 % SECOND_NS)
}

impl<T: Ticket> ReplicaCore<T> {
    /// Called when entries have been applied, so a group without a quorum piles up no beats.
    pub(super) fn plan_beat(&mut self, now: Time, store: &impl Store) -> Result<(), Error> {
        if self.beat_at.is_none() && self.ordering.is_ready() && metadata::history::needs_beats(store)? {
            // A new primary begins at once: the group may have been down for long.
            self.beat_at = Some(if self.ready_since.is_none() { now } else { next_second(now) });
        }
        Ok(())
    }

    /// Called ahead of updates too, which would otherwise fall into the last second before an outage.
    pub(super) fn beat_if_due(&mut self, now: Time) {
        if self.beat_at.take_if(|due| *due <= now).is_some() && !self.ordering.handle_beat(now) {
            self.beat_at = self.ordering.is_ready().then(|| next_second(now));
        }
    }
}
