//! The exchange of facts between the primaries of different groups.
//!
//! The destinations of a multi-group command need *facts* from each other: each one's proposed timestamp, then its
//! contribution (its verdict, with the data that the others need), or else its refusal. Finally each says that the
//! command is *closed*: it needs nothing more about it, so the others may forget it. Facts name a command by its id and
//! its *binding*, a hash of its content.
//!
//! A primary sends each fact to the other destinations once, when it is committed. After that, a primary that lacks a
//! fact asks for it, with back-off, and gets all of the other group's facts about the command. So no acknowledgements
//! are needed, lost messages only cost time, and a new primary needs nothing but its log.
//!
//! A command is `Preparing` until all timestamps are known, `Ordered` until this group logs its `Commit`, and
//! `Committing` until it has all contributions. A *refusal* is one group's reason never to prepare a command; with that
//! group's name it is a *rejection*, on which the others abort. Normally none arrives after `Preparing`.
//!
//! The exception is a *forced* group, which an operator has continued without its quorum, and which may have *lost*
//! committed facts. Two rules keep the others from waiting for ever (`forced.rs` has the reasons):
//!
//! - A group that cannot supply a fact any more answers with a rejection, which is accepted at any stage.
//! - A forced group may *restamp* a command: prepare it again, with another timestamp. Whoever notices that aborts the
//!   command or, after its own `Commit`, asks the others to abort.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::forced::lost_by;
use super::multi::Stage;
use super::proof::{INDEX_MAX, ProgressReport};
use super::{CallContext, PendingClose, Sequencer, TIMESTAMP_MAX, is_well_formed, len_bytes};
use crate::command::Command;
use crate::ids::{CommandId, GroupId, LogIndex, ReplicaId, Timestamp};
use crate::machine::CONTRIBUTION_BYTES_MAX;
use crate::message::{Facts, Message};
use crate::order::{CommandStatus, OrderState, Verdict};
use crate::output::{Event, Output};
use crate::record::{Contribution, Record, Refusal, Rejection};

/// Most commands for which early timestamps are kept. Evicted timestamps are requested later.
const EARLY_MAX: usize = 4096;

/// Most commands per `Closed` message. While fewer than this many are unfinished, each gets its own message.
const CLOSED_BATCH: usize = 64;

/// Most pending answers in `closing`. Further questions are dropped, and their senders repeat them.
const CLOSING_MAX: usize = 1024;

/// Another primary's proposals are accepted up to this multiple of the load limit for clients, because other groups
/// wait for them.
const FOREIGN_LOAD_FACTOR: usize = 2;

/// A group that has no room for a command is asked again after this long, then after twice as long, and so on.
const BUSY_AFTER_MS: u64 = 20;

/// Other groups' timestamps for a command that has not arrived here yet.
#[derive(Clone, Debug)]
pub(super) struct EarlyTimestamps {
    pub(super) binding: u64,
    pub(super) timestamps: BTreeMap<GroupId, Timestamp>,
}

/// An answer that only a replica may give which has proven that it is still the primary.
#[derive(Clone, Copy, Debug)]
pub(super) enum DeferredAnswer {
    /// This group needs nothing more about the command.
    Closed,
    /// The asker waits for a contribution that this group has lost, so the command is rejected.
    Lost,
}

impl Sequencer {
    /// A message from a replica of another group.
    pub(crate) fn handle_message(&mut self, cx: &mut CallContext<'_>, from: (GroupId, ReplicaId), message: Message) {
        match message {
            Message::Propose { command } => {
                self.heard(cx, from);
                self.handle_propose(cx, from, &command);
            }
            Message::Facts(facts) => {
                self.heard(cx, from);
                self.handle_facts(cx, from, facts);
            }
            // The sender is not its group's primary, so it must not become the target of requests.
            Message::Relayed(facts) => self.handle_facts(cx, from, Facts { ask: false, ..facts }),
            Message::Closed { commands } => {
                if commands.len() > CLOSED_BATCH {
                    return ignore(cx, from, "too many closed commands at once");
                }
                self.heard(cx, from);
                for (id, binding) in commands {
                    self.handle_facts(cx, from, closed(id, binding));
                }
            }
            Message::NotPrimary { hint } => {
                let pause_ms = self.timing.heartbeat_ms;
                let Some(peer) = self.peers.get_mut(&from.0) else {
                    return;
                };
                if peer.not_primary(cx.now, from.1, hint, pause_ms) {
                    self.ask_again(cx, from.0);
                }
            }
            Message::Busy { id, binding } => {
                self.heard(cx, from);
                self.handle_busy(cx, id, binding);
            }
            Message::Reached {
                question,
                committed,
                last,
                version,
                incarnation,
            } => {
                let answer = ProgressReport {
                    question,
                    committed,
                    last,
                    version,
                    incarnation,
                };
                self.handle_reached(cx, from, answer);
            }
            Message::DependsOn { index } => Self::pad_log(cx, index),
            _ => ignore(cx, from, "message type that is not valid between groups"),
        }
        self.run(cx);
    }

    /// Notes that `from` has acted as its group's primary, so that requests go there.
    fn heard(&mut self, cx: &mut CallContext<'_>, from: (GroupId, ReplicaId)) {
        self.note_contact(cx);
        let pause_ms = self.timing.heartbeat_ms;
        let Some(peer) = self.peers.get_mut(&from.0) else {
            return;
        };
        if peer.heard(cx.now, from.1, pause_ms) {
            // Requests sent to the old primary may have been lost with it.
            self.ask_again(cx, from.0);
        }
    }

    /// Handles another group's request to prepare a command. A new command is prepared or refused by a log record; for
    /// a known one the sender gets the facts.
    fn handle_propose(&mut self, cx: &mut CallContext<'_>, from: (GroupId, ReplicaId), command: &Arc<Command>) {
        let (id, binding) = (command.id, command.binding());
        let concerns_both = command.footprint(self.group).is_some() && command.footprint(from.0).is_some();
        if !concerns_both || !is_well_formed(command) {
            return ignore(cx, from, "proposal that is malformed or not for this group");
        }

        let unknown_group = command.groups().find(|&group| !self.knows(group));
        if let Some(multi) = self.multis.get(id) {
            if multi.binding == binding {
                return self.answer(cx, from, id, binding);
            }
            // Refuse only from applied state: a command in flight may vanish with this primary, but a refusal is
            // permanent.
            if let CommandStatus::Refused(reason @ Refusal::IdReused) = cx.order.command_status(id, binding) {
                answer_rejected(cx, from, id, binding, Rejection { by: self.group, reason });
            }
            return;
        }
        if self.singles.contains_key(&id) {
            return;
        }

        match cx.order.command_status(id, binding) {
            // Overloaded, or a destination is still unknown. The command holds locks at the sender, so ask for a retry
            // sooner than the regular resend.
            CommandStatus::New if !self.takes_foreign(command) || unknown_group.is_some() => {
                unknown_group
                    .into_iter()
                    .for_each(|group| Self::report_unknown_group(cx, group));
                cx.send(from, Message::Busy { id, binding });
            }
            CommandStatus::New if cx.order.session_is_flooded(command) => {
                // The client acknowledges not even refusals. Close its session: otherwise the other group could wait
                // for ever, or refusals could pile up without bound.
                let timestamp = self.next_timestamp(cx);
                cx.append(Record::SessionClose {
                    sessions: vec![id.session],
                    timestamp,
                });
                self.refuse(cx, command, Refusal::UnknownSession);
            }
            // The client has left too many replies unacknowledged.
            CommandStatus::New if cx.order.session_is_full(command) => {
                self.refuse(cx, command, Refusal::BeyondWindow);
            }
            CommandStatus::New => self.prepare(cx, command),
            CommandStatus::Refused(Refusal::UnknownSession) => self.refuse(cx, command, Refusal::UnknownSession),
            // The remaining refusals hold for every longer log too, so they need no record.
            CommandStatus::Refused(reason) => {
                answer_rejected(cx, from, id, binding, Rejection { by: self.group, reason });
            }
            CommandStatus::Rejected(rejection) => answer_rejected(cx, from, id, binding, rejection),
            // This group has executed the command and forgotten its facts. After a force the sender may need them
            // again, and would wait for ever.
            CommandStatus::Executed(_) if self.may_have_lost(cx, from.0) => self.answer_lost(cx, from, id, binding),
            CommandStatus::Executed(_) => cx.send(from, Message::Facts(closed(id, binding))),
            CommandStatus::Prepared | CommandStatus::Settled => self.answer(cx, from, id, binding),
        }
    }

    /// True if the load leaves room for a command that another group proposes.
    fn takes_foreign(&self, command: &Command) -> bool {
        self.load.commands < self.limits.in_flight_max * FOREIGN_LOAD_FACTOR
            && self.load.bytes + len_bytes(command) <= self.limits.in_flight_bytes_max * FOREIGN_LOAD_FACTOR
    }

    /// Handles `Busy`: the other group is alive but has no room, so the proposal is repeated with a short back-off.
    fn handle_busy(&mut self, cx: &mut CallContext<'_>, id: CommandId, binding: u64) {
        let resend_ms = self.timing.resend_ms;
        let Some(multi) = self.multis.get_mut(id) else { return };
        if multi.binding != binding || multi.stage != Stage::Preparing {
            return;
        }
        multi.busy_after_ms = (multi.busy_after_ms * 2).max(BUSY_AFTER_MS).min(resend_ms);
        let after_ms = multi.busy_after_ms;
        self.rearm(id, cx.now, after_ms);
    }

    /// Records another destination's facts, wakes or aborts the command accordingly, and answers if asked.
    fn handle_facts(&mut self, cx: &mut CallContext<'_>, from: (GroupId, ReplicaId), facts: Facts) {
        let (id, binding) = (facts.id, facts.binding);
        if facts.timestamp.is_some_and(|timestamp| timestamp > TIMESTAMP_MAX) {
            return ignore(cx, from, "timestamp is out of range");
        }
        if facts
            .contribution
            .as_ref()
            .is_some_and(|contribution| !is_reasonable(contribution))
        {
            return ignore(cx, from, "contribution that is too large, or has an index out of range");
        }

        let is_either_forced = self.may_have_lost(cx, from.0);
        // A rejection that may be due to a force can arrive even after all timestamps were known.
        let reports_loss = facts
            .refused
            .is_some_and(|rejection| is_either_forced || self.may_have_lost(cx, rejection.by));
        let Some(multi) = self.multis.get_mut(id).filter(|multi| multi.binding == binding) else {
            return self.handle_facts_of_unknown(cx, from, &facts);
        };
        let Some(remote) = multi.others.get_mut(from.0) else {
            // A command that this group has lost is settled here without its content, so only the first group that
            // asked about it counts as a destination. The real other ones are not at fault, and will ask again.
            let is_lost_here = multi.command.is_none() && is_either_forced;
            if !is_lost_here {
                ignore(cx, from, "facts from a group that is not a destination");
            }
            return;
        };

        remote.closed |= facts.closed;
        let has_new_timestamp = remote
            .timestamp
            .zip(facts.timestamp)
            .is_some_and(|(known, told)| known != told);
        let is_restamped = is_either_forced && has_new_timestamp;
        // After its `Commit`, this group may know only the final timestamp, `bound`. A greater one must be a restamp,
        // which `ask_about` reports to the others.
        if multi.stage == Stage::Committing && facts.timestamp > Some(multi.bound) {
            multi.restamped_by = Some(from.0);
        }

        let wants_contribution = matches!(multi.stage, Stage::Preparing | Stage::Ordered | Stage::Committing);
        if facts.contribution.is_some() && remote.contribution.is_none() && wants_contribution {
            remote.contribution = facts.contribution;
            self.awake.push_back(id);
        }
        if reports_loss && multi.stage == Stage::Committing && remote.contribution.is_none() {
            // It is too late to abort, but the state machine treats an empty contribution as a refusal.
            let nothing = Contribution {
                value: Bytes::new(),
                index: LogIndex::ZERO,
                depends_on: Arc::default(),
            };
            remote.contribution = Some(nothing);
            self.awake.push_back(id);
        }

        if let Some(timestamp) = facts.timestamp {
            self.learn_timestamp(id, from.0, timestamp);
        }
        if let Some(rejection) = facts.refused.or(is_restamped.then(|| lost_by(from.0))) {
            self.abort(cx, id, rejection, reports_loss || is_restamped);
        }
        if facts.ask {
            self.answer(cx, from, id, binding);
        }
        self.forget_if_closed(cx, id);
    }

    /// Handles facts about a command that is not yet, or no longer, in flight here.
    fn handle_facts_of_unknown(&mut self, cx: &mut CallContext<'_>, from: (GroupId, ReplicaId), facts: &Facts) {
        let (id, binding) = (facts.id, facts.binding);
        if facts.closed || facts.refused.is_some() {
            // If the command is resubmitted, the others take part with new timestamps or not at all.
            self.early.remove(&id);
        }
        if facts.closed {
            if facts.ask {
                self.close_unknown(cx, from, id, binding);
            }
            return;
        }

        let command_status = cx.order.command_status(id, binding);
        match command_status {
            CommandStatus::Rejected(rejection) if facts.ask => answer_rejected(cx, from, id, binding, rejection),
            CommandStatus::Refused(reason @ (Refusal::StaleSequence | Refusal::IdReused)) if facts.ask => {
                answer_rejected(cx, from, id, binding, Rejection { by: self.group, reason });
            }
            CommandStatus::Settled if facts.ask => self.answer(cx, from, id, binding),
            // The asker has committed, so this group had prepared the command, and a force has undone that.
            _ if facts.ask && facts.contribution.is_some() && self.cause_of_loss(cx, from.0).is_some() => {
                self.answer_when_confirmed(cx, from, (id, binding), DeferredAnswer::Lost);
            }
            CommandStatus::New => self.keep_early(from.0, facts),
            _ => {}
        }
    }

    /// Answers a group that has finished a command which is not in flight here. That group may forget the command once
    /// this one needs nothing more about it.
    fn close_unknown(&mut self, cx: &mut CallContext<'_>, from: (GroupId, ReplicaId), id: CommandId, binding: u64) {
        let is_passed = match cx.order.command_status(id, binding) {
            CommandStatus::Executed(_) | CommandStatus::Rejected(_) => true,
            // These refusals hold for every longer log too.
            CommandStatus::Refused(Refusal::StaleSequence | Refusal::IdReused) => true,
            _ => false,
        };
        if is_passed {
            return cx.send(from, Message::Facts(closed(id, binding)));
        }
        // Either the command is long forgotten, or a newer primary, unknown to this one, has prepared it and needs the
        // facts that the other group would forget. Committing an entry in this ballot rules out the latter.
        self.answer_when_confirmed(cx, from, (id, binding), DeferredAnswer::Closed);
    }

    /// Appends a `Tick`, and defers an answer until that entry is applied; see `close_confirmed`.
    fn answer_when_confirmed(
        &mut self,
        cx: &mut CallContext<'_>,
        to: (GroupId, ReplicaId),
        (id, binding): (CommandId, u64),
        answer: DeferredAnswer,
    ) {
        if self.closing.len() < CLOSING_MAX {
            self.handle_tick(cx);
            self.closing.push_back(PendingClose {
                after: cx.log.last().index,
                to,
                id,
                binding,
                answer,
            });
        }
    }

    /// Answers the questions that preceded an entry which is now applied: it proves that this replica was primary then.
    pub(super) fn close_confirmed(&mut self, cx: &mut CallContext<'_>) {
        while let Some(closing) = self.closing.front() {
            if closing.after > cx.order.applied() {
                break;
            }
            if let Some(PendingClose {
                to,
                id,
                binding,
                answer,
                ..
            }) = self.closing.pop_front()
                && !self.multis.contains(id)
            {
                match answer {
                    DeferredAnswer::Lost => self.log_and_answer_lost(cx, to, id, binding),
                    DeferredAnswer::Closed => cx.send(to, Message::Facts(closed(id, binding))),
                }
            }
        }
    }

    /// Keeps a timestamp that has arrived before its command, for use when the command is prepared.
    fn keep_early(&mut self, from: GroupId, facts: &Facts) {
        let Some(timestamp) = facts.timestamp else { return };
        let fresh = || EarlyTimestamps {
            binding: facts.binding,
            timestamps: BTreeMap::new(),
        };
        let early = self.early.entry(facts.id).or_insert_with(fresh);
        if early.binding == facts.binding && self.peers.contains_key(&from) {
            early.timestamps.insert(from, timestamp);
        }
        if self.early.len() > EARLY_MAX {
            self.early.pop_first();
        }
    }

    /// Requests all facts that a command lacks, and schedules the next attempt.
    pub(super) fn resend(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        let Some(multi) = self.multis.get(id) else { return };
        let after_ms = multi.resend_after_ms;
        let lacking: Vec<GroupId> = multi
            .others
            .iter()
            .filter(|(_, remote)| multi.lacks(remote))
            .map(|(group, _)| group)
            .collect();
        for group in lacking {
            self.ask_about(cx, id, group);
        }
        let next_ms = after_ms.saturating_mul(2).min(self.timing.resend_ms_max);
        self.rearm(id, cx.now, after_ms);
        if let Some(multi) = self.multis.get_mut(id) {
            multi.resend_after_ms = next_ms;
        }
    }

    /// Repeats the requests for all facts that are missing from `group`.
    pub(super) fn ask_again(&mut self, cx: &mut CallContext<'_>, group: GroupId) {
        let lacks = |multi: &super::MultiCommand| multi.others.get(group).is_some_and(|remote| multi.lacks(remote));
        let mut ids: Vec<CommandId> = self
            .multis
            .unsorted()
            .filter(|(_, multi)| lacks(multi))
            .map(|(id, _)| id)
            .collect();
        ids.sort_unstable();
        for id in ids {
            self.ask_about(cx, id, group);
        }
    }

    /// Asks `group` for its facts about a command, and sends this group's facts along.
    fn ask_about(&mut self, cx: &mut CallContext<'_>, id: CommandId, group: GroupId) {
        let Some(multi) = self.multis.get(id) else { return };
        let mut facts = self.released_facts(cx, id, multi.binding);
        // This group has committed and cannot abort. If the command was restamped, it asks the others to abort.
        if facts.contribution.is_some() && multi.stage == Stage::Committing {
            facts.refused = multi
                .restamped_by
                .filter(|&group| self.may_have_lost(cx, group))
                .map(lost_by);
        }

        // The request for a timestamp is the proposal itself, because the other group may never have received the
        // command.
        let propose = multi.stage == Stage::Preparing;
        let command = multi.command.clone();
        if let Some(command) = command.filter(|_| propose) {
            self.ask(cx, group, Message::Propose { command });
        }
        if !propose || facts.timestamp.is_some() {
            facts.ask = true;
            self.ask(cx, group, Message::Facts(facts));
        }
    }

    /// Sends a request to the group's presumed primary.
    pub(super) fn ask(&mut self, cx: &mut CallContext<'_>, group: GroupId, message: Message) {
        let patience_ms = self.timing.resend_ms;
        match self.peers.get_mut(&group) {
            Some(peer) => {
                let target = peer.ask(cx.now, patience_ms);
                cx.send((group, target), message);
            }
            None => Self::report_unknown_group(cx, group),
        }
    }

    /// Sends this group's facts about a command to the other destinations.
    pub(super) fn broadcast_facts(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        let Some(multi) = self.multis.get(id) else { return };
        let facts = self.released_facts(cx, id, multi.binding);
        for group in multi.others.groups() {
            if let Some(peer) = self.peers.get(&group) {
                cx.send((group, peer.target()), Message::Facts(facts.clone()));
            }
        }
    }

    /// Notifies the other destinations that this group has finished a command. This is not urgent, so it is batched
    /// under load.
    pub(super) fn queue_closed(&mut self, cx: &mut CallContext<'_>, id: CommandId) {
        let Some(multi) = self.multis.get(id) else { return };
        let batch = if self.multis.len() < CLOSED_BATCH {
            1
        } else {
            CLOSED_BATCH
        };
        for group in multi.others.groups() {
            let Some(peer) = self.peers.get(&group) else { continue };
            let commands = self.closed.entry(group).or_default();
            commands.push((id, multi.binding));
            if commands.len() >= batch {
                cx.send(
                    (group, peer.target()),
                    Message::Closed {
                        commands: std::mem::take(commands),
                    },
                );
            } else {
                self.forget_due.get_or_insert(cx.now.after_ms(self.timing.forget_ms));
            }
        }
    }

    pub(super) fn flush_closed(&mut self, cx: &mut CallContext<'_>) {
        for (&group, commands) in &mut self.closed {
            if let Some(peer) = self.peers.get(&group)
                && !commands.is_empty()
            {
                cx.send(
                    (group, peer.target()),
                    Message::Closed {
                        commands: std::mem::take(commands),
                    },
                );
            }
        }
    }

    pub(super) fn broadcast_rejection(&mut self, cx: &mut CallContext<'_>, id: CommandId, rejection: Rejection) {
        let Some(multi) = self.multis.get(id) else { return };
        for group in multi.others.groups() {
            if let Some(peer) = self.peers.get(&group) {
                answer_rejected(cx, (group, peer.target()), id, multi.binding, rejection);
            }
        }
    }

    /// Sends this group's facts, except for those that are withheld until a second region has them.
    fn answer(&mut self, cx: &mut CallContext<'_>, to: (GroupId, ReplicaId), id: CommandId, binding: u64) {
        cx.send(to, Message::Facts(self.released_facts(cx, id, binding)));
    }
}

fn is_reasonable(contribution: &Contribution) -> bool {
    contribution.value.len() <= CONTRIBUTION_BYTES_MAX
        && contribution.index <= INDEX_MAX
        && contribution.depends_on.claims().all(|(_, index)| index <= INDEX_MAX)
}

/// Everything that the applied log says about a command.
pub(super) fn own_facts(order: &OrderState, id: CommandId, binding: u64) -> Facts {
    let nothing = Facts {
        id,
        binding,
        timestamp: None,
        contribution: None,
        refused: None,
        closed: false,
        ask: false,
    };
    if let Some(prepared) = order.prepared().get(id) {
        let contribution = prepared
            .committed
            .as_ref()
            .map(|committed| committed.contribution.clone());
        return Facts {
            timestamp: Some(prepared.timestamp),
            contribution,
            ..nothing
        };
    }
    match order.settled().get(id).map(|settled| &settled.verdict) {
        Some(Verdict::Executed {
            timestamp,
            contribution,
        }) => {
            let contribution = Some(contribution.clone());
            Facts {
                timestamp: Some(*timestamp),
                contribution,
                closed: true,
                ..nothing
            }
        }
        Some(Verdict::Refused(reason)) => {
            let refused = Some(Rejection {
                by: order.group(),
                reason: *reason,
            });
            Facts {
                refused,
                closed: true,
                ..nothing
            }
        }
        None => nothing,
    }
}

/// Facts that only say that this group needs nothing more about the command.
fn closed(id: CommandId, binding: u64) -> Facts {
    Facts {
        id,
        binding,
        timestamp: None,
        contribution: None,
        refused: None,
        closed: true,
        ask: false,
    }
}

pub(super) fn answer_rejected(
    cx: &mut CallContext<'_>,
    to: (GroupId, ReplicaId),
    id: CommandId,
    binding: u64,
    rejection: Rejection,
) {
    cx.send(
        to,
        Message::Facts(Facts {
            refused: Some(rejection),
            ..closed(id, binding)
        }),
    );
}

fn ignore(cx: &mut CallContext<'_>, from: (GroupId, ReplicaId), reason: &'static str) {
    cx.outputs
        .push_back(Output::Event(Event::IgnoredMessage { from, reason }));
}
