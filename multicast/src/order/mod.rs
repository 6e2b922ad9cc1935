//! The replicated state of ordering: what every replica of a group knows after the same prefix of its log.
//!
//! A command of one group executes when its `Single` record is applied. A command of several groups takes four records
//! in each of its destinations:
//!
//! 1. `Prepare` locks its keys and fixes this group's proposed timestamp. The command is now *prepared*.
//! 2. `Commit` fixes the final timestamp, and computes the *contribution*: this group's verdict, with the data that the
//!    other destinations need.
//! 3. `Finish` brings the others' contributions, unlocks the keys and executes the command. It is now *settled*.
//! 4. `Forget` drops the timestamp and contribution, once no other destination can ask for them.
//!
//! A destination that will never prepare the command logs `Refuse`, and the others log `Abort`.
//!
//! The primary appends records before earlier ones are applied, and clients retry. So each record is checked against
//! this state when it is applied, and has no effect if it does not fit. A command is recognised by its id and its
//! *binding*, a hash of its content.
//!
//! A *moment* is a logical time that names one consistent state of all groups. A session's *floor* is the sequence
//! number below which its commands are refused.

#[cfg(feature = "explore")]
mod explore;
pub(crate) mod locks;
mod reply_rows;
pub mod rows;
mod sessions;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::by_command::ByCommand;
use crate::by_group::ByGroup;
use crate::command::{Command, Key, Mode};
use crate::ids::{Ballot, CommandId, Generation, GroupId, Level, LogIndex, SessionId, Timestamp, VectorClock};
use crate::levels::GENERATION_LEVEL;
use crate::machine::{CONTRIBUTION_BYTES_MAX, Context, Contributions, LockedKeys, Machine};
use crate::membership::Membership;
use crate::moment::Moment;
use crate::output::{Applied, Change, Elsewhere, Reply};
use crate::record::{Contribution, Entry, Record, Refusal, Rejection};
use crate::time::Time;
use crate::transfer::{InstallRefused, TransferHeader};
use locks::Locks;
use reply_rows::ReplyRows;
use rows::{DirtyRows, RowKey};
use sessions::{EndedSession, Session};

/// How many replies a group keeps for a session until its client acknowledges them. A primary takes no more commands of
/// a session beyond that; those already accepted still execute.
pub const SESSION_WINDOW: usize = 4096;

/// Sessions, prepared commands with their locks, contributions owed to other groups, clock and dependencies. A function
/// of the log's prefix; survives as rows of a key-value store.
#[derive(Clone, Debug)]
pub struct OrderState {
    group: GroupId,
    applied: LogIndex,
    clock: Timestamp,
    /// What a reader of this state must also see of other groups, and the group's moment. The `Arc` is shared with the
    /// contributions made since it last changed.
    depends_on: Arc<VectorClock>,
    sessions: BTreeMap<SessionId, Session>,
    /// The tombstones of sessions that are not open.
    ended: BTreeMap<SessionId, EndedSession>,
    prepared: ByCommand<PreparedCommand>,
    settled: ByCommand<SettledCommand>,
    locks: Locks,
    /// `None` while the founding membership holds.
    membership: Option<Arc<Membership>>,
    level: Level,
    /// The entries that were applied without the machine; see [`Record::Skip`].
    skipped: BTreeSet<LogIndex>,
    /// The entry of the last forced membership, from [`GENERATION_LEVEL`] on.
    forced_at: Option<LogIndex>,
    /// The header of the state transfer from which this state was installed, if any.
    copied: Option<Arc<TransferHeader>>,
    /// The rows changed since the last drain.
    dirty: DirtyRows,
    /// The assignment of stored replies to rows.
    reply_rows: ReplyRows,
}

/// A command of several groups between its `Prepare` and its `Finish` or `Abort`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PreparedCommand {
    #[serde(deserialize_with = "crate::record::deserialize_shared")]
    pub(crate) command: Arc<Command>,
    /// Caches `command.binding()`, which is needed often.
    #[serde(skip)]
    pub(crate) binding: u64,
    /// This group's proposal.
    pub(crate) timestamp: Timestamp,
    /// The index of the `Prepare`.
    pub(crate) index: LogIndex,
    pub(crate) committed: Option<CommitState>,
}

/// The state that `Commit` adds to a prepared command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CommitState {
    /// The final timestamp.
    pub(crate) timestamp: Timestamp,
    pub(crate) contribution: Contribution,
}

/// A command between its `Commit` and its `Finish`. Only such a command can have executed in another group, not here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contributed {
    /// The index of its `Commit`.
    pub index: LogIndex,
    /// The earliest moment at which it may execute.
    pub earliest: Moment,
}

/// What the destinations of a command have told each other, and what follows from it for the execution.
struct Agreed {
    contributions: Contributions,
    moment: Moment,
    elsewhere: Vec<Elsewhere>,
}

/// A command that this group has finished, but which another destination may still ask about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SettledCommand {
    pub(crate) binding: u64,
    /// All destinations.
    #[serde(deserialize_with = "crate::record::deserialize_few")]
    pub(crate) groups: SmallVec<GroupId, 4>,
    pub(crate) verdict: Verdict,
}

/// How a command was settled.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Verdict {
    /// Executed, with this group's proposal and contribution.
    Executed {
        timestamp: Timestamp,
        contribution: Contribution,
    },
    /// This group refused it.
    Refused(Refusal),
}

/// The status of a command id and binding in the replicated state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CommandStatus {
    /// The command is new and may be executed here.
    New,
    /// The command is prepared, and its keys are locked.
    Prepared,
    /// Executed or refused, and other destinations may still ask.
    Settled,
    /// Executed with this outcome, and no other destination needs anything more about it.
    Executed(Bytes),
    /// Refused or aborted for good, as the session's stored reply says.
    Rejected(Rejection),
    /// The command must not be executed here.
    Refused(Refusal),
}

impl OrderState {
    /// The state before the first entry.
    #[must_use]
    pub fn new(group: GroupId) -> Self {
        OrderState {
            group,
            applied: LogIndex::ZERO,
            clock: Timestamp::default(),
            depends_on: Arc::default(),
            sessions: BTreeMap::new(),
            ended: BTreeMap::new(),
            prepared: ByCommand::new(),
            settled: ByCommand::new(),
            locks: Locks::default(),
            membership: None,
            level: Level::FIRST,
            skipped: BTreeSet::new(),
            forced_at: None,
            copied: None,
            dirty: DirtyRows::default(),
            reply_rows: ReplyRows::default(),
        }
    }

    /// The first state of a group whose machine begins with rows from elsewhere, as after a restore. The state looks
    /// like the result of a state transfer, and the log has no first entry. A member without those rows thus cannot
    /// catch up from the log, and gets a state transfer too.
    #[must_use]
    pub fn restored(group: GroupId, level: Level, moment: Moment) -> Self {
        let entry = Entry {
            index: LogIndex(2),
            ballot: Ballot::default(),
            record: Record::Noop.encode(),
        };
        let mut order = OrderState {
            applied: entry.index,
            ..OrderState::new(group)
        };
        order.copied = Some(Arc::new(TransferHeader {
            ballot: entry.ballot,
            entry,
        }));
        order.apply_level(level);
        order.raise_moment(moment);
        order.dirty.insert(RowKey::Meta);
        order.dirty.insert(RowKey::Copied);
        order
    }

    /// Like [`OrderState::new`], for a replica that keeps no rows: [`OrderState::drain_changes`] never returns any.
    #[must_use]
    pub fn without_rows(group: GroupId) -> Self {
        OrderState {
            dirty: DirtyRows::off(),
            ..OrderState::new(group)
        }
    }

    /// Applies the next entry. Deterministic; on every replica, also on those that only follow.
    ///
    /// # Panics
    /// If `index` does not directly follow [`OrderState::applied`]: executing a log with a hole would be silent
    /// corruption.
    pub fn apply(&mut self, index: LogIndex, record: &Record, machine: &mut dyn Machine) -> Applied {
        assert_eq!(
            index,
            self.applied.next(),
            "entries of {} are applied in order, each once",
            self.group
        );
        self.applied = index;
        self.dirty.insert(RowKey::Meta);
        let (change, reply) = match record {
            Record::Noop | Record::Skip { .. } => (Change::Nothing, None),
            Record::Single { command, timestamp } => self.apply_single(command, *timestamp, machine),
            Record::Prepare { command, timestamp } => self.apply_prepare(command, *timestamp),
            Record::Commit { id, timestamp }
            | Record::Yield { id, timestamp }
            | Record::CommitAlone { id, timestamp } => self.apply_commit(*id, *timestamp, record, machine),
            Record::Finish { id, contributions } => self.apply_finish(*id, contributions, machine),
            Record::Refuse {
                id,
                binding,
                groups,
                reason,
            } => (self.apply_refuse(*id, *binding, groups, *reason), None),
            Record::Abort { id, rejection } => self.apply_abort(*id, *rejection),
            Record::Forget { ids } => (self.apply_forget(ids), None),
            Record::SessionOpen { session, timestamp } => (self.apply_open(*session, *timestamp, machine), None),
            Record::OwnedSessionOpen {
                session,
                timestamp,
                owner,
            } => {
                let change = self.apply_open(*session, *timestamp, machine);
                machine.session_owned(*session, owner);
                (change, None)
            }
            Record::SessionClose { sessions, timestamp } => (self.apply_close(sessions, *timestamp, machine), None),
            Record::Tick { timestamp } => {
                self.raise_clock(*timestamp);
                machine.tick(&self.context(*timestamp));
                (Change::Nothing, None)
            }
            Record::Instruction { instruction } => {
                machine.instruct(&self.context(self.clock), instruction);
                (Change::Nothing, None)
            }
            Record::Beat { time_ns } => {
                // Every beat begins a new moment, even if the primary's time has stood still or gone back.
                self.raise_moment(Moment::of_second(Time(*time_ns)).max(self.moment().next()));
                machine.beat(&Context {
                    time_ns: *time_ns,
                    ..self.context(self.clock)
                });
                (Change::Nothing, None)
            }
            Record::Config { membership } => {
                if membership.times_forced() > self.membership.as_ref().map_or(0, |before| before.times_forced()) {
                    machine.forced(&self.context(self.clock));
                    if self.level >= GENERATION_LEVEL {
                        self.forced_at = Some(index);
                        self.dirty.insert(RowKey::Forced);
                    }
                }
                self.membership = Some(Arc::clone(membership));
                self.dirty.insert(RowKey::Members);
                (Change::Members(Arc::clone(membership)), None)
            }
            Record::Level { level } => (self.apply_level(*level), None),
        };
        Applied { index, change, reply }
    }

    fn apply_single(
        &mut self,
        command: &Arc<Command>,
        timestamp: Timestamp,
        machine: &mut dyn Machine,
    ) -> (Change, Option<Reply>) {
        self.raise_clock(timestamp);
        let binding = command.binding();
        let reply = match self.command_status(command.id, binding) {
            CommandStatus::New => {
                self.carry_moment(command);
                let outcome = machine.execute(&self.context_of(timestamp, command), command, &Contributions::new());
                self.merge_dependencies(&command.clock);
                self.store_reply(command.id, binding, Ok(outcome.clone()), command.acknowledged_below);
                let reply = Reply {
                    id: command.id,
                    index: self.applied,
                    result: Ok(outcome),
                    elsewhere: Vec::new(),
                };
                return (Change::Executed(Arc::clone(command)), Some(reply));
            }
            CommandStatus::Prepared | CommandStatus::Settled => return (Change::Skipped(command.id), None),
            CommandStatus::Executed(_) | CommandStatus::Rejected(_) => self.stored_reply(command.id, binding),
            CommandStatus::Refused(reason) => {
                let result = Err(Rejection { by: self.group, reason });
                Some(Reply {
                    id: command.id,
                    index: self.applied,
                    result,
                    elsewhere: Vec::new(),
                })
            }
        };
        (Change::Skipped(command.id), reply)
    }

    fn apply_prepare(&mut self, command: &Arc<Command>, timestamp: Timestamp) -> (Change, Option<Reply>) {
        self.raise_clock(timestamp);
        let (id, binding) = (command.id, command.binding());
        match self.command_status(id, binding) {
            CommandStatus::New => {
                self.carry_moment(command);
                let footprint = command.footprint(self.group).unwrap_or(&[]);
                self.locks.lock(id, self.applied, footprint);
                let prepared = PreparedCommand {
                    command: Arc::clone(command),
                    binding,
                    timestamp,
                    index: self.applied,
                    committed: None,
                };
                self.prepared.insert(id, prepared);
                self.dirty.insert(RowKey::Prepared(id));
                (Change::Locked(Arc::clone(command)), None)
            }
            // The session changed after the primary checked it, so the command is refused now.
            CommandStatus::Refused(reason @ (Refusal::UnknownSession | Refusal::StaleSequence)) => {
                let groups: Vec<GroupId> = command.groups().collect();
                let change = self.apply_refuse(id, binding, &groups, reason);
                let result = Err(Rejection { by: self.group, reason });
                (
                    change,
                    Some(Reply {
                        id,
                        index: self.applied,
                        result,
                        elsewhere: Vec::new(),
                    }),
                )
            }
            CommandStatus::Refused(Refusal::IdReused | Refusal::BeyondWindow)
            | CommandStatus::Prepared
            | CommandStatus::Settled
            | CommandStatus::Executed(_)
            | CommandStatus::Rejected(_) => (Change::Skipped(id), None),
        }
    }

    /// Applies a `Commit`, a `Yield` or a `CommitAlone`; `record` says which.
    fn apply_commit(
        &mut self,
        id: CommandId,
        timestamp: Timestamp,
        record: &Record,
        machine: &mut dyn Machine,
    ) -> (Change, Option<Reply>) {
        let fits = |prepared: &&PreparedCommand| prepared.committed.is_none() && timestamp >= prepared.timestamp;
        let Some(prepared) = self.prepared.get(id).filter(fits) else {
            return (Change::Skipped(id), None);
        };
        let needs_contributions = machine.needs_contributions(&prepared.command);
        self.raise_clock(timestamp);
        if needs_contributions {
            return (self.contribute(id, timestamp, record, machine), None);
        }

        // A command that needs no contributions executes now, and has no `Finish`.
        let Some(prepared) = self.remove_prepared(id) else {
            return (Change::Skipped(id), None);
        };
        self.merge_dependencies(&prepared.command.clock);
        let nothing = Contribution {
            value: Bytes::new(),
            index: self.applied,
            depends_on: Arc::clone(&self.depends_on),
        };
        let committed = CommitState {
            timestamp,
            contribution: nothing,
        };
        let agreed = Agreed {
            contributions: Contributions::new(),
            moment: self.moment(),
            elsewhere: Vec::new(),
        };
        self.execute_prepared(id, prepared, committed, agreed, machine)
    }

    /// Computes and stores this group's contribution to a prepared command, which keeps its locks.
    fn contribute(
        &mut self,
        id: CommandId,
        timestamp: Timestamp,
        record: &Record,
        machine: &mut dyn Machine,
    ) -> Change {
        let depends_on = Arc::clone(&self.depends_on);
        let is_contended = self.prepared.get(id).is_some_and(|prepared| {
            let footprint = prepared.command.footprint(self.group).unwrap_or(&[]);
            footprint
                .iter()
                .any(|(key, mode)| mode.changes() && self.locks.is_changing_beside(*key, id))
        });
        let context = Context {
            is_contended,
            ..self.context(timestamp)
        };
        let Some(prepared) = self.prepared.get(id) else {
            return Change::Skipped(id);
        };

        let mut value = match record {
            Record::CommitAlone { .. } => machine.contribute_alone(&context, &prepared.command),
            Record::Yield { .. } => machine.veto(&context, &prepared.command),
            _ => machine.contribute(&context, &prepared.command),
        };
        if value.len() > CONTRIBUTION_BYTES_MAX {
            value = Bytes::new();
        }

        let contribution = Contribution {
            value,
            index: context.index,
            depends_on,
        };
        if let Some(prepared) = self.prepared.get_mut(id) {
            prepared.committed = Some(CommitState {
                timestamp,
                contribution,
            });
        }
        self.dirty.insert(RowKey::Prepared(id));
        Change::Committed(id)
    }

    /// Executes a committed command, provided that `foreign` has the contributions of all other destinations.
    fn apply_finish(
        &mut self,
        id: CommandId,
        foreign: &ByGroup<Contribution>,
        machine: &mut dyn Machine,
    ) -> (Change, Option<Reply>) {
        let own = self.group;
        let complete = self.prepared.get(id).is_some_and(|prepared| {
            prepared.committed.is_some()
                && prepared
                    .command
                    .groups()
                    .all(|group| group == own || foreign.get(group).is_some())
        });
        let Some(mut prepared) = complete.then(|| self.remove_prepared(id)).flatten() else {
            return (Change::Skipped(id), None);
        };
        let Some(committed) = prepared.committed.take() else {
            return (Change::Skipped(id), None);
        };

        let mut values = Contributions::with_room(foreign.len() + 1);
        values.insert(own, committed.contribution.value.clone());
        self.merge_dependencies(&prepared.command.clock);
        let others = || foreign.iter().filter(|(group, _)| *group != own);
        // All destinations must compute the same moment, so it comes from the contributions. The command's clock may
        // differ between the destinations.
        let mut moment = committed.contribution.depends_on.moment();
        for (group, theirs) in others() {
            moment = moment.max(theirs.depends_on.moment());
            values.insert(group, theirs.value.clone());
            self.merge_dependencies(&theirs.depends_on);
        }

        // A reader of this state sees the command's effect. In the other destinations it must therefore wait for the
        // command, which it does if its clock's effects cover their `Commit`s.
        let mut elsewhere = Vec::with_capacity(foreign.len());
        let depends_on = Arc::make_mut(&mut self.depends_on);
        for (group, theirs) in others() {
            elsewhere.push(Elsewhere {
                group,
                index: theirs.index,
            });
            depends_on.advance_effects(group, theirs.index, id.session);
        }

        self.raise_moment(moment);
        self.execute_prepared(
            id,
            prepared,
            committed,
            Agreed {
                contributions: values,
                moment,
                elsewhere,
            },
            machine,
        )
    }

    /// Executes a command of several groups that holds no locks any more.
    fn execute_prepared(
        &mut self,
        id: CommandId,
        prepared: PreparedCommand,
        committed: CommitState,
        Agreed {
            contributions,
            moment,
            elsewhere,
        }: Agreed,
        machine: &mut dyn Machine,
    ) -> (Change, Option<Reply>) {
        let PreparedCommand {
            command,
            binding,
            timestamp: proposal,
            ..
        } = prepared;
        let context = Context {
            moment,
            ..self.context_of(committed.timestamp, &command)
        };
        let outcome = machine.execute(&context, &command, &contributions);
        self.store_reply(id, binding, Ok(outcome.clone()), command.acknowledged_below);

        // Destinations that have not finished may still ask for this group's timestamp and contribution.
        let verdict = Verdict::Executed {
            timestamp: proposal,
            contribution: committed.contribution,
        };
        self.settled.insert(
            id,
            SettledCommand {
                binding,
                groups: command.groups().collect(),
                verdict,
            },
        );
        self.dirty.insert(RowKey::Settled(id));
        let reply = Reply {
            id,
            index: self.applied,
            result: Ok(outcome),
            elsewhere,
        };
        (Change::Executed(command), Some(reply))
    }

    fn apply_refuse(&mut self, id: CommandId, binding: u64, groups: &[GroupId], reason: Refusal) -> Change {
        let settled_before = self.prepared.contains(id)
            || self.settled.contains(id)
            || self
                .sessions
                .get(&id.session)
                .is_some_and(|session| session.replies.contains_key(&id.sequence));
        if settled_before {
            return Change::Skipped(id);
        }

        // The other destinations abort because this group has sent no timestamp, so it must never send one. The stored
        // reply or the raised floor keeps the command from being prepared, even after its `Forget`.
        if self.sessions.contains_key(&id.session) {
            // A `Refuse` record acknowledges no replies, hence the zero.
            self.store_reply(id, binding, Err(Rejection { by: self.group, reason }), 0);
        } else {
            self.raise_ended_floor(id);
        }
        self.settled.insert(
            id,
            SettledCommand {
                binding,
                groups: groups.into(),
                verdict: Verdict::Refused(reason),
            },
        );
        self.dirty.insert(RowKey::Settled(id));
        Change::Refused(id)
    }

    fn apply_abort(&mut self, id: CommandId, rejection: Rejection) -> (Change, Option<Reply>) {
        // After its `Commit` all destinations have prepared it, so none can have refused it.
        let may_abort = self
            .prepared
            .get(id)
            .is_some_and(|prepared| prepared.committed.is_none());
        let Some(prepared) = may_abort.then(|| self.remove_prepared(id)).flatten() else {
            return (Change::Skipped(id), None);
        };
        let command = prepared.command;
        self.store_reply(id, prepared.binding, Err(rejection), command.acknowledged_below);
        let reply = Reply {
            id,
            index: self.applied,
            result: Err(rejection),
            elsewhere: Vec::new(),
        };
        (Change::Aborted(command), Some(reply))
    }

    fn apply_forget(&mut self, ids: &[CommandId]) -> Change {
        for &id in ids {
            if self.settled.remove(id).is_some() {
                self.dirty.insert(RowKey::Settled(id));
            }
        }
        Change::Nothing
    }

    fn apply_open(&mut self, session: SessionId, timestamp: Timestamp, machine: &mut dyn Machine) -> Change {
        self.raise_clock(timestamp);
        if !self.sessions.contains_key(&session) {
            let floor = self.first_floor(session);
            self.sessions.insert(
                session,
                Session {
                    opened: self.applied,
                    floor,
                    replies: BTreeMap::new(),
                },
            );
            self.dirty.insert(RowKey::Session(session));
            machine.session_opened(&self.context(timestamp), session);
        }
        Change::SessionOpened(session)
    }

    fn apply_close(&mut self, sessions: &[SessionId], timestamp: Timestamp, machine: &mut dyn Machine) -> Change {
        self.raise_clock(timestamp);
        let mut closed = Vec::new();
        for &id in sessions {
            let Some(session) = self.sessions.remove(&id) else {
                continue;
            };
            self.dirty.insert(RowKey::Session(id));
            for stored in session.replies.values() {
                self.reply_rows.drop_reply(stored.row, &mut self.dirty);
            }
            self.remember_ended(id, &session);
            machine.session_closed(&self.context(timestamp), id);
            closed.push(id);
        }
        Change::SessionsClosed(closed)
    }

    fn apply_level(&mut self, level: Level) -> Change {
        if level <= self.level {
            return Change::Nothing;
        }
        self.level = level;
        self.dirty.insert(RowKey::Level);
        Change::Level(level)
    }

    /// Looks up a command's status. Prepared and settled commands keep theirs regardless of what became of their
    /// session.
    pub(crate) fn command_status(&self, id: CommandId, binding: u64) -> CommandStatus {
        let bound = |found: u64, command_status: CommandStatus| {
            if found == binding {
                command_status
            } else {
                CommandStatus::Refused(Refusal::IdReused)
            }
        };
        if let Some(prepared) = self.prepared.get(id) {
            return bound(prepared.binding, CommandStatus::Prepared);
        }
        if let Some(settled) = self.settled.get(id) {
            return bound(settled.binding, CommandStatus::Settled);
        }
        let Some(session) = self.sessions.get(&id.session) else {
            return CommandStatus::Refused(Refusal::UnknownSession);
        };
        if let Some(stored) = session.replies.get(&id.sequence) {
            let command_status = match &stored.result {
                Ok(outcome) => CommandStatus::Executed(outcome.clone()),
                Err(rejection) => CommandStatus::Rejected(*rejection),
            };
            return bound(stored.binding, command_status);
        }
        if id.sequence < session.floor {
            CommandStatus::Refused(Refusal::StaleSequence)
        } else {
            CommandStatus::New
        }
    }

    /// The stored reply for a client that retries. It carries the index at which the command was settled, so that the
    /// result is not mistaken for the newest state.
    pub(crate) fn stored_reply(&self, id: CommandId, binding: u64) -> Option<Reply> {
        let stored = self.sessions.get(&id.session)?.replies.get(&id.sequence)?;
        let reused = Rejection {
            by: self.group,
            reason: Refusal::IdReused,
        };
        let result = if stored.binding == binding {
            stored.result.clone()
        } else {
            Err(reused)
        };
        Some(Reply {
            id,
            index: stored.index,
            result,
            elsewhere: Vec::new(),
        })
    }

    fn remove_prepared(&mut self, id: CommandId) -> Option<PreparedCommand> {
        let prepared = self.prepared.remove(id)?;
        self.locks
            .unlock(prepared.index, prepared.command.footprint(self.group).unwrap_or(&[]));
        self.dirty.insert(RowKey::Prepared(id));
        Some(prepared)
    }

    fn context(&self, timestamp: Timestamp) -> Context<'_> {
        Context {
            group: self.group,
            index: self.applied,
            timestamp,
            time_ns: timestamp.0,
            moment: self.moment(),
            group_moment: self.moment(),
            level: self.level,
            is_contended: false,
            locked: LockedKeys(Some(&self.locks)),
        }
    }

    /// The context for a command that executes and holds no locks (any more).
    fn context_of(&self, timestamp: Timestamp, command: &Command) -> Context<'_> {
        let footprint = command.footprint(self.group).unwrap_or(&[]);
        let is_contended = footprint
            .iter()
            .any(|(key, mode)| mode.changes() && self.locks.is_changing(*key));
        Context {
            is_contended,
            ..self.context(timestamp)
        }
    }

    fn raise_clock(&mut self, timestamp: Timestamp) {
        self.clock = self.clock.max(timestamp);
    }

    fn raise_moment(&mut self, moment: Moment) {
        if moment > self.moment() {
            Arc::make_mut(&mut self.depends_on).advance_moment(moment);
        }
    }

    /// Raises the group's moment to that in the command's clock, so that a command's moment is at least that of its
    /// causes.
    fn carry_moment(&mut self, command: &Command) {
        self.raise_moment(command.clock.moment().carried_to(self.moment()));
    }

    /// Adds what a command's client or another destination has seen to the dependencies of this state.
    fn merge_dependencies(&mut self, seen: &VectorClock) {
        if seen.claims().next().is_none() {
            return;
        }
        let depends_on = Arc::make_mut(&mut self.depends_on);
        for (group, index) in seen.iter() {
            // A group's own index is reported separately from its dependencies.
            if group != self.group {
                depends_on.advance(group, index);
            }
        }
        // The effects of this group are merged too: only they record that a command which is still locked here was seen
        // executed elsewhere.
        for (group, _) in seen.iter_effects() {
            depends_on.merge_effects(seen, group);
        }
    }

    /// Prepares a state copied from another replica for installation: records, in the state and its rows, where its log
    /// begins. See [`crate::transfer`].
    ///
    /// # Errors
    /// [`InstallRefused::Unfit`] if the header is not this state's.
    pub fn begin_at(&mut self, transfer: TransferHeader) -> Result<(), InstallRefused> {
        if transfer.entry.index != self.applied || !transfer.is_plausible() {
            return Err(InstallRefused::Unfit);
        }
        self.copied = Some(Arc::new(transfer));
        self.dirty.insert(RowKey::Copied);
        Ok(())
    }

    pub(crate) fn copied(&self) -> Option<&Arc<TransferHeader>> {
        self.copied.as_ref()
    }

    /// The group's members as of this state; none if they are those of the founding.
    #[must_use]
    pub fn membership(&self) -> Option<&Arc<Membership>> {
        self.membership.as_ref()
    }

    /// The group's feature level.
    #[must_use]
    pub fn level(&self) -> Level {
        self.level
    }

    /// The generation of the last applied entry.
    #[must_use]
    pub fn generation(&self) -> Generation {
        let number = self
            .membership
            .as_ref()
            .map_or(0, |membership| membership.times_forced());
        Generation {
            number,
            first: self.forced_at.unwrap_or_default(),
        }
    }

    /// The entries that were skipped at an operator's request.
    #[must_use]
    pub fn skipped(&self) -> &BTreeSet<LogIndex> {
        &self.skipped
    }

    pub(crate) fn note_skipped(&mut self, index: LogIndex) {
        self.skipped.insert(index);
        self.dirty.insert(RowKey::Skipped);
    }

    /// The group.
    #[must_use]
    pub fn group(&self) -> GroupId {
        self.group
    }

    /// The log prefix that this state was made from.
    #[must_use]
    pub fn applied(&self) -> LogIndex {
        self.applied
    }

    /// The largest timestamp of the prefix; also the replicated time in nanoseconds.
    #[must_use]
    pub fn clock(&self) -> Timestamp {
        self.clock
    }

    /// The positions in other groups' logs that a client depends on once it has seen this state.
    #[must_use]
    pub fn depends_on(&self) -> &VectorClock {
        &self.depends_on
    }

    /// The group's moment. Only the commands of [`OrderState::contributed`] can still execute at an earlier one.
    #[must_use]
    pub fn moment(&self) -> Moment {
        self.depends_on.moment()
    }

    /// The unfinished commands to which this group has contributed, in any order, each by the index of its `Prepare`.
    pub fn contributed(&self) -> impl Iterator<Item = (LogIndex, Contributed)> + '_ {
        self.prepared.unsorted().filter_map(|(_, prepared)| {
            let Contribution { index, depends_on, .. } = &prepared.committed.as_ref()?.contribution;
            Some((
                prepared.index,
                Contributed {
                    index: *index,
                    earliest: depends_on.moment(),
                },
            ))
        })
    }

    /// The latest moment at which nothing can execute here any more.
    #[must_use]
    pub fn closed_moment(&self) -> Moment {
        self.contributed()
            .map(|(_, command)| command.earliest)
            .fold(self.moment(), Moment::min)
            .previous()
    }

    /// Every command that was prepared here up to this index has executed in this state, or never will.
    #[must_use]
    pub fn executed_through(&self) -> LogIndex {
        let first = self.prepared.unsorted().map(|(_, prepared)| prepared.index).min();
        first.map_or(self.applied, |first| LogIndex(first.0.saturating_sub(1)))
    }

    /// The command, if it is prepared here and has not ended.
    #[must_use]
    pub fn unfinished(&self, id: CommandId) -> Option<&Arc<Command>> {
        self.prepared.get(id).map(|prepared| &prepared.command)
    }

    /// All prepared commands that have not finished, in any order.
    pub fn all_unfinished(&self) -> impl Iterator<Item = &Arc<Command>> {
        self.prepared.unsorted().map(|(_, prepared)| &prepared.command)
    }

    /// The unfinished command that a client must wait for before it reads `key`. `effects` is its clock's
    /// [`VectorClock::effects`] for this group.
    #[must_use]
    pub fn blocked(&self, key: Key, effects: LogIndex) -> Option<CommandId> {
        self.locks.blocking(key, effects)
    }

    /// The locks that block readers: key, index of the `Prepare`, command. By key.
    pub fn changing_locks(&self) -> impl Iterator<Item = (Key, LogIndex, CommandId)> + '_ {
        self.locks.changing().map(|(key, index, id, _)| (key, index, id))
    }

    /// The locks that block readers: key, index of the `Prepare`, mode. By key.
    pub fn lock_modes(&self) -> impl Iterator<Item = (Key, LogIndex, Mode)> + '_ {
        self.locks.changing().map(|(key, index, _, mode)| (key, index, mode))
    }

    /// True if the session is open.
    #[must_use]
    pub fn knows_session(&self, session: SessionId) -> bool {
        self.sessions.contains_key(&session)
    }

    /// The open sessions.
    pub fn sessions(&self) -> impl Iterator<Item = SessionId> + '_ {
        self.sessions.keys().copied()
    }

    pub(crate) fn session_count(&self) -> usize {
        self.sessions.len()
    }

    pub(crate) fn prepared(&self) -> &ByCommand<PreparedCommand> {
        &self.prepared
    }

    pub(crate) fn settled(&self) -> &ByCommand<SettledCommand> {
        &self.settled
    }
}
