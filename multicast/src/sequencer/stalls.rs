//! Keeps queues from forming behind a command that waits for a dead group.
//!
//! A command has *stalled* when it has waited for another group for `stall_ms`. A command that conflicts with a stalled
//! one has to wait too, but it must not block further commands that conflict only with itself. So it leaves the
//! conflict queues:
//!
//! - A single-group command is *held*, and not logged yet. It is set aside, and gets a new timestamp when the stall
//!   ends.
//! - A multi-group command holds locks in the other groups, so it [yields](crate::Record::Yield): it ends without
//!   effect, and its client retries.

use super::multi::Stage;
use super::{CallContext, Sequencer};
use crate::ids::{CommandId, Timestamp};

impl Sequencer {
    /// Marks a command as stalled if it has waited too long for another group. True if this call has marked it.
    pub(super) fn mark_if_stalled(&mut self, cx: &CallContext<'_>, id: CommandId) -> bool {
        let Some(multi) = self.multis.get(id) else { return false };
        let is_stalled = matches!(multi.stage, Stage::Preparing | Stage::Committing)
            && cx.now.ms_since(multi.stage_since) >= self.timing.stall_ms();
        let is_new = is_stalled && self.conflicts.contains(id) && !self.stalled.contains(id);

        if let Some(command) = multi.command.as_ref().filter(|_| is_new) {
            self.stalled.insert(command, multi.bound);
        }
        is_new
    }

    /// Wakes all commands that wait for a conflicting one.
    pub(super) fn wake_blocked(&mut self) {
        let ordered = self
            .multis
            .sorted()
            .into_iter()
            .filter(|(_, multi)| multi.stage == Stage::Ordered);
        self.awake
            .extend(self.held.keys().copied().chain(ordered.map(|(id, _)| id)));
    }

    /// Called when a command has advanced or ended. If it was stalled, this wakes the held commands in the order of
    /// their timestamps, so that those which were set aside keep their order of arrival.
    pub(super) fn end_stall(&mut self, id: CommandId) {
        if !self.stalled.contains(id) {
            return;
        }
        self.stalled.remove(id, &mut self.awake);
        // The command itself may now be blocked by another stalled command.
        self.awake.push_back(id);

        let mut held: Vec<_> = self.held.iter().map(|(&id, held)| (held.timestamp, id)).collect();
        held.sort_unstable();
        self.awake.extend(held.into_iter().map(|(_, id)| id));
    }

    /// Takes a held command out of the queues if a stalled command blocks it, and queues it again with a new timestamp
    /// once none does. True while the command is set aside.
    pub(super) fn set_aside_or_requeue(&mut self, cx: &CallContext<'_>, id: CommandId) -> bool {
        let Some(held) = self.held.get(&id) else { return false };
        let is_queued = self.conflicts.contains(id);
        // A command that is set aside would get a new timestamp, so every stalled command precedes it.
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
