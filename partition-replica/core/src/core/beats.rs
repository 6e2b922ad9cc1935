//! Decides when a primary logs a *beat*: the record that begins a new moment, which is a state that history can show.
//!
//! While history is on, a beat is logged at each whole second, so that a time names the same state in all groups. A
//! group whose timestamps have run far ahead, after a wrong clock, needs beats too: its [file
//! times](metadata::execute::file_time) then come from them.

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

    /// Logs a beat if one is due. This is also called before an update is logged. Otherwise, the first updates after an
    /// outage would count as part of the last second before it.
    pub(super) fn beat_if_due(&mut self, now: Time) {
        // A wrong time only switches beats on. The flag is otherwise computed from the group's state, which shows a
        // correction of file times only after a first beat has begun it.
        self.needs_beats = self.needs_beats || self.has_wrong_time(now);
        if self.beat_at().is_some_and(|due| due <= now) {
            self.ordering.handle_beat(now);
            self.next_beat = now + (SECOND_NS - now.0 % SECOND_NS);
        }
    }
}
