//! Limits the rate of appends to a learner, a replica that follows the log without voting.
//!
//! An append costs a learner a packet, a turn of its thread and a disk flush, however few entries it has, and no commit
//! waits for it. So the primary applies a token bucket: a learner gets a short burst of appends at once, and after that
//! one per interval of `pace_ms`.
//!
//! A reader may wait for those entries, though: a program that writes, and reads back from its learner. That learner
//! sends [`Message::ReaderWaits`], and is not paced for `eager_ms`.

use super::{Replicator, Role};
use crate::config::Timing;
use crate::ids::ReplicaId;
use crate::message::Message;
use crate::time::Time;

/// After a pause, a learner gets this many appends without a delay: enough for the updates of a short command.
const BURST_APPENDS: u64 = 16;

/// A primary's record of the appends to one learner.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    /// When the appends so far would have ended at one per interval. Each append moves this time on, and appends are
    /// delayed while it is more than a burst ahead of the present.
    paid_until: Time,
    /// The learner has waiting readers, and is not paced before this time.
    exempt_until: Time,
}

impl Pace {
    /// Counts an append with entries.
    pub(super) fn note_append(&mut self, now: Time, timing: &Timing) {
        let next = self.paid_until.max(now).after_ms(timing.pace_ms);
        // The cap ensures that appends which could not be delayed postpone the next one by at most one interval.
        self.paid_until = next.min(now.after_ms((BURST_APPENDS + 1) * timing.pace_ms));
    }

    /// The earliest time for the learner's next entries; `None` if the burst is not used up, or the learner is exempt.
    pub(super) fn next_append(&self, now: Time, timing: &Timing) -> Option<Time> {
        let burst_end = now.after_ms(BURST_APPENDS * timing.pace_ms);
        let delay_ns = self.paid_until.0.checked_sub(burst_end.0)?;
        (now >= self.exempt_until).then(|| now + delay_ns)
    }
}

impl Replicator {
    /// Called when a read on this replica waits for entries. A learner reports that to its primary, often enough to
    /// stay exempt from pacing.
    pub(crate) fn report_waiting_reader(&mut self) {
        let is_learner = !self.membership().is_voter(self.me, self.incarnation);
        // A primary that has logged its own demotion is no voter, but leads until it has handed over.
        let Some(primary) = self
            .primary(self.now)
            .filter(|primary| is_learner && *primary != self.me)
        else {
            return;
        };

        let renewal_ms = self.timing.eager_ms / 2;
        let is_recent = |(reported_to, at): (_, Time)| reported_to == primary && self.now.ms_since(at) < renewal_ms;
        if !self.reader_reported.is_some_and(is_recent) {
            self.reader_reported = Some((primary, self.now));
            self.send(primary, Message::ReaderWaits);
        }
    }

    /// On the primary: exempts the sender from pacing for `eager_ms`.
    pub(super) fn handle_reader_waits(&mut self, from: ReplicaId) {
        let Role::Primary(primary) = &mut self.role else { return };
        if let Some(follower) = primary
            .followers
            .iter_mut()
            .find(|follower| follower.member.replica == from)
        {
            follower.pace.exempt_until = self.now.after_ms(self.timing.eager_ms);
        }
    }
}
