//! The stages of a multi-group command on this group's primary.
//!
//! All *destinations*, the groups that execute the command, must give it the same place in their order and reach the
//! same verdict. Each of them takes these steps, and sends the others its *facts*, the committed results:
//!
//! 1. It logs `Prepare`, which locks the keys and proposes a timestamp. The largest proposal is the final timestamp.
//! 2. Once no earlier conflicting command is unfinished, it logs `Commit`. That computes its *contribution*: its own
//!    verdict, with the data that the others need.
//! 3. With all contributions it logs `Finish`, which executes the command. The command is then *settled*.
//! 4. It tells the others that it has *closed* the command: it needs nothing more from them. Once they all have closed
//!    it too, it logs `Forget`.
//!
//! A destination that cannot prepare the command logs `Refuse`, and the others log `Abort`.
//!
//! A *forced* group is one that an operator has continued without its quorum, so it may have lost committed entries.

use std::sync::Arc;

use super::conflicts::Conflicts;
use super::spread::{self, Withheld};
use super::{CallContext, Sequencer, len_bytes};
use crate::by_group::ByGroup;
use crate::command::Command;
use crate::config::Stake;
use crate::core::{Unfinished, Wait};
use crate::ids::{CommandId, GroupId, LogIndex, Timestamp};
use crate::levels::YIELD_LEVEL;
use crate::message::Message;
use crate::order::{CommandStatus, OrderState, PreparedCommand, SettledCommand, Verdict};
use crate::output::{Applied, Decline, Output};
#[cfg(feature = "explore")]
use crate::planted::Planted;
use crate::record::{Contribution, Record, Refusal, Rejection};
use crate::time::Time;

/// The number of forgettable ids that triggers a `Forget` record at once.
const FORGET_BATCH: usize = 256;

/// What the primary knows of one multi-group command.
#[derive(Clone, Debug)]
pub(super) struct MultiCommand {
    /// A hash of the command's destinations, footprints and payload, which exposes a reused id.
    pub(super) binding: u64,
    /// `None` once settled.
    pub(super) command: Option<Arc<Command>>,
    pub(super) stage: Stage,
    /// The command is known to execute at its `Commit`, without contributions. False until its `Prepare` is applied,
    /// and if an earlier primary prepared it; conflicting commands then wait a little longer.
    pub(super) needs_order_alone: bool,
    /// The largest timestamp known: a lower bound of the final one.
    pub(super) bound: Timestamp,
    /// The facts received from the other destinations.
    pub(super) others: ByGroup<RemoteFacts>,
    /// A destination whose timestamp exceeds the final one that this group has committed.
    pub(super) restamped_by: Option<GroupId>,
    /// An index at or after the entry that has executed the command; zero if none has.
    pub(super) executed_by: LogIndex,
    /// What a failover of this group could lose of the command, which decides whether its facts wait until a second
    /// region has their entries. The highest stake is assumed until it is known.
    pub(super) stake: Stake,
    /// A forced membership may have lost a contribution on which the others have acted. A new contribution might differ
    /// from the lost one, and give away what no other group has taken. So the command yields.
    may_have_answered: bool,
    /// When this primary learned of the command.
    since: Time,
    /// When the command entered its stage.
    pub(super) stage_since: Time,
    /// When the missing facts are next requested.
    pub(super) resend_due: Time,
    /// The time of the command's entry in [`Sequencer::timers`]; never after `resend_due`.
    timer_at: Option<Time>,
    /// The current back-off between requests for missing facts.
    pub(super) resend_after_ms: u64,
    /// The current back-off after a `Busy` answer.
    pub(super) busy_after_ms: u64,
    /// The bytes that the command adds to the load; zero once settled.
    load_bytes: usize,
}

/// A multi-group command's stage. A record counts as logged once it is appended, committed or not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// `Prepare` is logged; not all timestamps are known.
    Preparing,
    /// The final timestamp is known; conflicting commands come first.
    Ordered,
    /// `Commit` is logged; not all contributions are known.
    Committing,
    /// `Finish` is logged.
    Finishing,
    /// `Abort` is logged.
    Aborting,
    /// `Refuse` is logged.
    Refusing,
    /// Executed or refused, and applied; other destinations may not have finished.
    Settled,
}

/// The facts received from one other destination.
#[derive(Clone, Debug, Default)]
pub(super) struct RemoteFacts {
    pub(super) timestamp: Option<Timestamp>,
    pub(super) contribution: Option<Contribution>,
    /// The destination needs nothing more about the command.
    pub(super) closed: bool,
}

impl MultiCommand {
    fn new(now: Time, binding: u64, stage: Stage, others: impl Iterator<Item = GroupId>) -> Self {
        MultiCommand {
            binding,
            command: None,
            stage,
            needs_order_alone: false,
            bound: Timestamp::default(),
            others: others.map(|group| (group, RemoteFacts::default())).collect(),
            restamped_by: None,
            executed_by: LogIndex::ZERO,
            stake: Stake::Takeover,
            may_have_answered: false,
            since: now,
            stage_since: now,
            resend_due: now,
            timer_at: None,
            resend_after_ms: 0,
            busy_after_ms: 0,
            load_bytes: 0,
        }
    }

    /// True if the current stage needs a fact that `remote` lacks.
    pub(super) fn lacks(&self, remote: &RemoteFacts) -> bool {
        match self.stage {
            Stage::Preparing => remote.timestamp.is_none(),
            Stage::Committing => remote.contribution.is_none() && !self.needs_order_alone,
            Stage::Settled => !remote.closed,
            Stage::Ordered | Stage::Finishing | Stage::Aborting | Stage::Refusing => false,
        }
    }

    fn lacks_nothing(&self) -> bool {
        !self.others.iter().any(|(_, remote)| self.lacks(remote))
    }

    pub(super) fn describe(
        &self,
        id: CommandId,
        own: GroupId,
        conflicts: &Conflicts,
        order: &OrderState,
    ) -> Unfinished {
        let mut groups: Vec<GroupId> = self.others.groups().chain([own]).collect();
        groups.sort_unstable();
        let lacking = |wait: fn(GroupId) -> Wait| {
            let lacking = self.others.iter().filter(|(_, remote)| self.lacks(remote));
            lacking.map(|(group, _)| wait(group)).collect::<Vec<Wait>>()
        };
        let waits_for = match self.stage {
            Stage::Preparing => lacking(Wait::Timestamp),
            Stage::Ordered => conflicts.blocker_of(id).map(Wait::Conflict).into_iter().collect(),
            Stage::Committing if !self.needs_order_alone => lacking(Wait::Contribution),
            Stage::Settled => lacking(Wait::Close),
            Stage::Committing | Stage::Finishing | Stage::Aborting | Stage::Refusing => vec![Wait::OwnLog],
        };
        let locks_keys = order.prepared().contains(id);
        Unfinished {
            id,
            groups,
            since: self.since,
            locks_keys,
            waits_for,
        }
    }
}

impl Sequencer {
    /// Restores all prepared and settled commands from the replicated state, and asks the other groups about them.
    pub(super) fn rebuild(&mut self, cx: &mut CallContext<'_>) {
        for (id, prepared) in cx.order.prepared().sorted() {
            self.rebuild_prepared(cx.now, id, prepared);
            if let Some(multi) = self.multis.get_mut(id) {
                multi.may_have_answered = cx.log.membership().follows_force();
            }
        }
        for (id, settled) in cx.order.settled().sorted() {
            self.rebuild_settled(cx, id, settled);
        }
        self.withhold_inherited(cx);
        for id in self.multis.ids() {
            self.awake.push_back(id);
            self.rearm(id, cx.now, 0);
        }
        self.run(cx);
    }

    fn rebuild_prepared(&mut self, now: Time, id: CommandId, prepared: &PreparedCommand) {
        let command = &prepared.command;
        let (stage, bound) = match &prepared.committed {
            Some(committed) => (Stage::Committing, committed.timestamp),
            None => (Stage::Preparing, prepared.timestamp),
        };
        self.insert_multi(now, id, prepared.binding, stage, command.groups());
        self.attach_command(command, bound);
    }

    fn rebuild_settled(&mut self, cx: &CallContext<'_>, id: CommandId, settled: &SettledCommand) {
        self.insert_multi(
            cx.now,
            id,
            settled.binding,
            Stage::Settled,
            settled.groups.iter().copied(),
        );
        self.note_executed(cx, id);
    }

    fn note_executed(&mut self, cx: &CallContext<'_>, id: CommandId) {
        if let Some(multi) = self.multis.get_mut(id) {
            multi.executed_by = cx.order.applied();
        }
    }

    /// Starts a client's multi-group command.
    pub(super) fn begin_multi(&mut self, cx: &mut CallContext<'_>, command: Arc<Command>) {
        let (now, own) = (cx.now, self.group);
        for group in command.groups().filter(|&group| group != own) {
            let Some(peer) = self.peers.get(&group) else {
                Self::report_unknown_group(cx, group);
                return cx.decline(command.id, Decline::Unavailable { group });
            };
            // No other group knows the command yet, so declining leaves nothing behind.
            if peer.is_silent(now, self.timing.silence_ms) {
                return cx.decline(command.id, Decline::Unavailable { group });
            }
            if peer.unfinished >= self.limits.unfinished_per_group_max {
                return cx.decline(command.id, Decline::Overloaded);
            }
        }

        for group in command.groups().filter(|&group| group != own) {
            self.ask(
                cx,
                group,
                Message::Propose {
                    command: Arc::clone(&command),
                },
            );
        }
        self.prepare(cx, &command);
    }

    /// Logs the `Prepare`, which never waits.
    pub(super) fn prepare(&mut self, cx: &mut CallContext<'_>, command: &Arc<Command>) {
        #[cfg(feature = "explore")]
        if self.waits_before_prepare(command) {
            return;
        }
        let id = command.id;
        let timestamp = self.next_timestamp(cx);
        cx.append(Record::Prepare {
            command: Arc::clone(command),
            timestamp,
        });
        let binding = command.binding();
        self.insert_multi(cx.now, id, binding, Stage::Preparing, command.groups());
        self.attach_command(command, timestamp);

        // Other destinations' timestamps may have arrived before the command itself.
        if let Some(early) = self.early.remove(&id).filter(|early| early.binding == binding) {
            for (group, timestamp) in early.timestamps {
                self.learn_timestamp(id, group, timestamp);
            }
        }
    }

    /// Logs that this group will never prepare the command.
    pub(super) fn refuse(&mut self, cx: &mut CallContext<'_>, command: &Command, reason: Refusal) {
        self.log_refusal(cx, (command.id, command.binding()), command.groups().collect(), reason);
    }

    pub(super) fn log_refusal(
        &mut self,
        cx: &mut CallContext<'_>,
        (id, binding): (CommandId, u64),
        groups: Vec<GroupId>,
        reason: Refusal,
    ) {
        self.early.remove(&id);
        self.insert_multi(cx.now, id, binding, Stage::Refusing, groups.iter().copied());
        cx.append(Record::Refuse {
            id,
            binding,
            groups,
            reason,
        });
    }

    fn insert_multi(
        &mut self,
        now: Time,
        id: CommandId,
        binding: u64,
        stage: Stage,
        groups: impl Iterator<Item = GroupId>,
    ) {
        let own = self.group;
        let multi = MultiCommand::new(now, binding, stage, groups.filter(|&group| group != own));
        for group in multi.others.groups() {
            if let Some(peer) = self.peers.get_mut(&group) {
                peer.unfinished += 1;
            }
        }
        self.multis.insert(id, multi);
        self.rearm(id, now, self.timing.resend_ms);
    }

    /// Stores the command's content, counts it as load, and queues it among the conflicting commands at `bound`.
    fn attach_command(&mut self, command: &Arc<Command>, bound: Timestamp) {
        let Some(multi) = self.multis.get_mut(command.id) else {
            return;
        };
        multi.command = Some(Arc::clone(command));
        multi.bound = bound;
        multi.load_bytes = len_bytes(command);
        self.load.add(multi.load_bytes);
        self.conflicts.insert(command, bound);
    }

    /// Records another destination's timestamp, which may move the command to a later place in the conflict queues.
    pub(super) fn learn_timestamp(&mut self, id: CommandId, group: GroupId, timestamp: Timestamp) {
        let Some(multi) = self.multis.get_mut(id) else { return };
        let Some(remote) = multi.others.get_mut(group) else {
            return;
        };
        if multi.stage != Stage::Preparing || remote.timestamp.is_some() {
            return;
        }
        remote.timestamp = Some(timestamp);
        #[cfg(feature = "explore")]
        let timestamp = if self.mistake.planted == Some(Planted::OwnTimestamp) {
            multi.bound
        } else {
            timestamp
        };
        multi.bound = multi.bound.max(timestamp);
        self.conflicts.move_to(id, multi.bound, &mut self.awake);
        self.awake.push_back(id);
    }

    /// Advances a command as far as facts and conflicts allow.
    pub(super) fn advance_multi(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        #[cfg(feature = "explore")]
        let clock = self.clock;
        let Some(multi) = self.multis.get_mut(id) else { return };
        let before = multi.stage;

        // With all timestamps known, `bound` is the final timestamp.
        if multi.stage == Stage::Preparing && multi.lacks_nothing() {
            multi.stage = Stage::Ordered;
            // If another destination has contributed or closed already, it may have answered an earlier `Prepare` of
            // this group, which the force has lost too.
            multi.may_have_answered |= cx.log.membership().follows_force()
                && multi
                    .others
                    .iter()
                    .any(|(_, remote)| remote.closed || remote.contribution.is_some());
            // Commands that arrive from now on are ordered after this one.
            self.clock = self.clock.max(multi.bound);
        }
        #[cfg(feature = "explore")]
        if self.mistake.planted == Some(Planted::ClockStays) {
            self.clock = clock;
        }

        let is_blocked = multi.stage == Stage::Ordered && self.conflicts.blocker_of(id).is_some();
        #[cfg(feature = "explore")]
        let is_blocked = is_blocked && self.mistake.planted != Some(Planted::CommitOvertakes);

        // Avoid holding locks for as long as a dead group or region is away. `Yield` ends the command without effect,
        // and its client retries. `CommitAlone` goes on without the members in other regions.
        if multi.stage == Stage::Ordered && self.conflicts.allows_overtaking && cx.order.level() >= YIELD_LEVEL {
            let stalled = multi
                .command
                .as_ref()
                .and_then(|command| self.stalled.blocker(command, multi.bound));
            let is_behind_stalled = is_blocked && stalled.is_some_and(|stalled| stalled != id);
            // True if the contribution would have to wait for members in other regions, and those are all silent.
            let is_alone = spread::would_stall(cx, multi);
            if is_behind_stalled || multi.may_have_answered || (is_alone && !spread::stays_in_region(cx, multi)) {
                multi.stage = Stage::Committing;
                multi.stake = Stake::Nothing;
                cx.append(Record::Yield {
                    id,
                    timestamp: multi.bound,
                });
                self.conflicts.remove(id, &mut self.awake);
            } else if is_alone && !is_blocked {
                multi.stage = Stage::Committing;
                multi.stake = Stake::Agreement;
                cx.append(Record::CommitAlone {
                    id,
                    timestamp: multi.bound,
                });
            }
        }

        if multi.stage == Stage::Ordered && !is_blocked {
            multi.stage = Stage::Committing;
            cx.append(Record::Commit {
                id,
                timestamp: multi.bound,
            });
            if multi.needs_order_alone {
                self.conflicts.remove(id, &mut self.awake);
            }
        }
        #[cfg(feature = "explore")]
        if multi.stage == Stage::Committing && self.mistake.planted == Some(Planted::FinishEarly) {
            multi
                .others
                .iter_mut()
                .for_each(|(_, remote)| remote.assume_contribution());
        }

        // Conflicting commands may follow as soon as `Finish` is appended, because the log keeps them behind it.
        if multi.stage == Stage::Committing && !multi.needs_order_alone && multi.lacks_nothing() {
            multi.stage = Stage::Finishing;
            let take =
                |(group, remote): (GroupId, &mut RemoteFacts)| remote.contribution.take().map(|taken| (group, taken));
            let contributions = multi.others.iter_mut().filter_map(take).collect();
            cx.append(Record::Finish { id, contributions });
            self.conflicts.remove(id, &mut self.awake);
        }

        if multi.stage != before {
            multi.stage_since = cx.now;
            self.end_stall(id);
            self.rearm(id, cx.now, self.timing.resend_ms);
        }
    }

    /// Aborts a command that another destination has refused: it will never execute anywhere. Only after a forced
    /// membership (`is_lost`) can that happen to a command whose timestamps are all known.
    pub(super) fn abort(&mut self, cx: &mut CallContext<'_>, id: CommandId, rejection: Rejection, is_lost: bool) {
        let Some(multi) = self.multis.get_mut(id) else { return };
        if multi.stage == Stage::Preparing || (is_lost && multi.stage == Stage::Ordered) {
            multi.stage = Stage::Aborting;
            cx.append(Record::Abort { id, rejection });
            self.conflicts.remove(id, &mut self.awake);
            self.end_stall(id);
        }
    }

    /// Marks a command as needing no contributions: conflicting commands may proceed once its `Commit` is logged.
    pub(crate) fn needs_order_alone(&mut self, id: CommandId) {
        let Some(multi) = self.multis.get_mut(id) else { return };
        multi.needs_order_alone = true;
        if multi.stage == Stage::Committing {
            self.conflicts.remove(id, &mut self.awake);
        }
    }

    /// Sends this group's timestamp, now that the `Prepare` is applied.
    pub(super) fn multi_locked(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        self.broadcast_facts(cx, id);
    }

    /// Sends this group's contribution, once the applied `Commit` is safe from a failover; see `spread.rs`.
    pub(super) fn multi_committed(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        self.send_when_spread(cx, id, Withheld::Contribution);
    }

    pub(super) fn multi_executed(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        self.conflicts.remove(id, &mut self.awake);
        self.settle(cx, id);
        self.note_executed(cx, id);
        self.send_when_spread(cx, id, Withheld::Closed);
    }

    pub(super) fn multi_refused(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        self.conflicts.remove(id, &mut self.awake);
        self.settle(cx, id);
        self.broadcast_facts(cx, id);
        self.forget_if_closed(cx, id);
    }

    fn settle(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        self.end_stall(id);
        self.release_load(id);
        let Some(multi) = self.multis.get_mut(id) else { return };
        multi.stage = Stage::Settled;
        multi.command = None;
        // The other destinations may delay their `Closed` to batch it.
        self.rearm(id, cx.now, self.timing.resend_ms + self.timing.forget_ms);
    }

    pub(super) fn multi_aborted(&mut self, cx: &mut CallContext<'_>, id: CommandId, applied: &Applied) {
        if let Some(Err(rejection)) = applied.reply.as_ref().map(|reply| &reply.result) {
            self.broadcast_rejection(cx, id, *rejection);
        }
        self.remove_multi(id);
    }

    /// Handles a record that had no effect: drops the command unless the replicated state has it.
    pub(super) fn multi_skipped(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        if !cx.order.prepared().contains(id) && !cx.order.settled().contains(id) {
            self.conflicts.remove(id, &mut self.awake);
            self.remove_multi(id);
        }
    }

    /// Handles a client's retry of a command that is in flight or settled.
    pub(super) fn submitted_again(&mut self, cx: &mut CallContext<'_>, id: CommandId, binding: u64) {
        let Some(multi) = self.multis.get(id) else { return };
        if multi.binding != binding {
            // A command in flight may vanish with this primary, which frees its id.
            if let CommandStatus::Refused(reason @ Refusal::IdReused) = cx.order.command_status(id, binding) {
                cx.outputs.push_back(Output::Declined {
                    id,
                    reason: Decline::Refused(reason),
                });
            }
            return;
        }
        if multi.stage == Stage::Settled {
            let reason = match cx.order.settled().get(id).map(|settled| &settled.verdict) {
                Some(Verdict::Refused(reason)) => *reason,
                Some(Verdict::Executed { .. }) | None => Refusal::UnknownSession,
            };
            cx.decline(id, Decline::Refused(reason));
        }
    }

    /// Queues a settled command for the next `Forget` record, if all other destinations have closed it.
    pub(super) fn forget_if_closed(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        // A group that has forgotten a command answers that it has closed it. So this group may not forget the command
        // while its own `Closed` is still withheld.
        let closed = self.multis.get(id).is_some_and(|multi| {
            multi.stage == Stage::Settled && multi.lacks_nothing() && self.spread.has_released(multi, multi.executed_by)
        });
        if !closed {
            return;
        }
        self.remove_multi(id);
        self.forgettable.push(id);
        if self.forgettable.len() >= FORGET_BATCH {
            self.forget(cx);
        } else {
            self.forget_due.get_or_insert(cx.now.after_ms(self.timing.forget_ms));
        }
    }

    pub(super) fn forget(&mut self, cx: &mut CallContext<'_>) {
        let ids = std::mem::take(&mut self.forgettable);
        if !ids.is_empty() {
            cx.append(Record::Forget { ids });
        }
    }

    fn release_load(&mut self, id: CommandId) {
        if let Some(multi) = self.multis.get_mut(id) {
            let bytes = std::mem::take(&mut multi.load_bytes);
            if bytes > 0 {
                self.load.remove(bytes);
            }
        }
    }

    fn remove_multi(&mut self, id: CommandId) {
        self.end_stall(id);
        self.release_load(id);
        let Some(multi) = self.multis.remove(id) else { return };
        if let Some(at) = multi.timer_at {
            self.timers.remove(&(at, id));
        }
        for group in multi.others.groups() {
            if let Some(peer) = self.peers.get_mut(&group) {
                peer.release();
            }
        }
    }

    /// Schedules the next request for missing facts.
    pub(super) fn rearm(&mut self, id: CommandId, now: Time, after_ms: u64) {
        let Some(multi) = self.multis.get_mut(id) else { return };
        multi.resend_after_ms = after_ms.max(self.timing.resend_ms);
        multi.resend_due = now.after_ms(after_ms);
        self.schedule_timer(id);
    }

    /// Ensures that a timer fires by `resend_due`. Every stage postpones that deadline, so an earlier timer is left in
    /// place.
    fn schedule_timer(&mut self, id: CommandId) {
        let Some(multi) = self.multis.get_mut(id) else { return };
        let due = multi.resend_due;
        match multi.timer_at {
            Some(at) if at <= due => return,
            Some(at) => _ = self.timers.remove(&(at, id)),
            None => {}
        }
        multi.timer_at = Some(due);
        self.timers.insert((due, id));
    }

    /// Handles a command's timer. True if a resend is due; otherwise schedules the timer again.
    pub(super) fn is_due(&mut self, id: CommandId, now: Time) -> bool {
        let Some(multi) = self.multis.get_mut(id) else {
            return false;
        };
        multi.timer_at = None;
        let is_due = multi.resend_due <= now;
        if !is_due {
            self.schedule_timer(id);
        }
        is_due
    }
}
