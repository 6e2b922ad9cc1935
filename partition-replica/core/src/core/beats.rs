//! When a primary with history logs beats: at each whole second, so that a time names the same state in all groups.
//! A group whose timestamps are far ahead needs them too, for its [file times](metadata::execute::file_time).

use metadata::execute::file_time::LEAD_NS_MAX;
use multicast::Time;
use multicast::levels::HISTORY_LEVEL;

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

    fn has_wrong_time(&self, now: Time) -> bool {
        self.ordering.order().level() >= HISTORY_LEVEL && self.ordering.timestamp_lead_ns(now) > LEAD_NS_MAX
    }

    /// Called ahead of updates too, which would otherwise fall into the last second before an outage.
    pub(super) fn beat_if_due(&mut self, now: Time) {
        self.needs_beats = self.needs_beats || self.has_wrong_time(now);
        if self.beat_at().is_some_and(|due| due <= now) {
            self.ordering.handle_beat(now);
            self.next_beat = now + (SECOND_NS - now.0 % SECOND_NS);
        }
    }
}
