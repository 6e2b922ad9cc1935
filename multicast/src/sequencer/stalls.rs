//! Keeps queues from forming behind a command that waits for a dead group.
//!
//! A command that conflicts with such a *stalled* one has to wait, but it must not pass that on to commands that conflict
//! only with itself. So it leaves the queues. One of a single group is not logged yet, and is set aside until it can
//! take a new place. One of several groups holds locks in the others, so it [yields](crate::Record::Yield).

use super::multi::Stage;
use super::{CallContext, Sequencer};
use crate::ids::{CommandId, Timestamp};

impl Sequencer {
    /// Marks a command that has waited for too long for another group. True if that is news.
    pub(super) fn mark_if_stalled(&mut self, cx: &CallContext<'_>, id: CommandId) -> bool {
        let Some(multi) = self.multis.get(id) else { return false };
        let is_stalled = matches!(multi.stage, Stage::Preparing | Stage::Committing)
            && cx.now.ms_since(multi.stage_since) >= self.timing.stall_ms();
        let is_news = is_stalled && self.conflicts.contains(id) && !self.stalled.contains(id);

        if let Some(command) = multi.command.as_ref().filter(|_| is_news) {
            self.stalled.insert(command, multi.bound);
        }
        is_news
    }

    /// Wakes all commands that wait for a conflicting one.
    pub(super) fn wake_blocked(&mut self) {
        let ordered = self.multis.sorted().into_iter().filter(|(_, multi)| multi.stage == Stage::Ordered);
        self.awake.extend(self.held.keys().copied().chain(ordered.map(|(id, _)| id)));
    }

    /// A command has advanced or ended. Those that were set aside for it are woken in the order of their arrival.
    pub(super) fn end_stall(&mut self, id: CommandId) {
        if !self.stalled.contains(id) {
            return;
        }
        self.stalled.remove(id, &mut self.awake);
        // It may now be blocked by another stalled command.
        self.awake.push_back(id);

        let mut held: Vec<_> = self.held.iter().map(|(&id, held)| (held.timestamp, id)).collect();
        held.sort_unstable();
        self.awake.extend(held.into_iter().map(|(_, id)| id));
    }

    /// Sets a held command aside, or gives it a new place, as the stalled commands require. True while it is aside.
    pub(super) fn steps_aside(&mut self, cx: &CallContext<'_>, id: CommandId) -> bool {
        let Some(held) = self.held.get(&id) else { return false };
        let is_queued = self.conflicts.contains(id);
        let place = if is_queued { held.timestamp } else { Timestamp(u64::MAX) };
        if self.stalled.blocker(&held.command, place).is_some() {
            self.conflicts.remove(id, &mut self.awake);
            return true;
        }

        if !is_queued {
            let timestamp = self.next_timestamp(cx);
            if let Some(held) = self.held.get_mut(&id) {
                held.timestamp = timestamp;
                self.conflicts.insert(&held.command, timestamp);
            }
        }
        false
    }
}
