//! When a primary with history logs beats: at each whole second, so that a time names the same state in all groups.

use multicast::Time;

use super::ReplicaCore;
use crate::client::Ticket;

const SECOND_NS: u64 = 1_000_000_000;

impl<T: Ticket> ReplicaCore<T> {
    /// Logs no beat before this time. For a simulator, which must see all logs end.
    pub fn set_next_beat(&mut self, time: Time) {
        self.next_beat = time;
    }

    /// When the next beat is due. For a new primary that is at once.
    pub(super) fn beat_at(&self) -> Option<Time> {
        (self.needs_beats && self.ordering.is_ready()).then_some(self.next_beat)
    }

    /// Called ahead of updates too, which would otherwise fall into the last second before an outage.
    pub(super) fn beat_if_due(&mut self, now: Time) {
        if self.beat_at().is_some_and(|due| due <= now) {
            self.ordering.handle_beat(now);
            self.next_beat = now + (SECOND_NS - now.0 % SECOND_NS);
        }
    }
}
