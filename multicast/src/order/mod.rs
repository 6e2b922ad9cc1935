//! The replicated state of ordering: what every replica of a group knows after the same prefix of its log.
//!
//! This file has the state, and applies each record. A command of one group executes when its `Single` record is
//! applied. `multi_group` has the records of a command of several groups, and `sessions` those of sessions. `view`
//! answers what readers and the primary ask of the state.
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
mod multi_group;
mod reply_rows;
pub mod rows;
mod sessions;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::by_command::ByCommand;
use crate::command::Command;
use crate::ids::{Ballot, GroupId, Level, LogIndex, SessionId, Timestamp, VectorClock};
use crate::levels::GENERATION_LEVEL;
use crate::machine::{Context, Contributions, LockedKeys, Machine};
use crate::membership::Membership;
use crate::moment::Moment;
use crate::output::{Applied, Change, Reply};
use crate::record::{Entry, Record, Rejection};
use crate::time::Time;
use crate::transfer::{InstallRefused, TransferHeader};
use locks::Locks;
use reply_rows::ReplyRows;
use rows::{DirtyRows, RowKey};
use sessions::{EndedSession, Session};

pub(crate) use multi_group::{PreparedCommand, SettledCommand, Verdict};
pub(crate) use view::CommandStatus;
pub use view::Contributed;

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

    fn apply_level(&mut self, level: Level) -> Change {
        if level <= self.level {
            return Change::Nothing;
        }
        self.level = level;
        self.dirty.insert(RowKey::Level);
        Change::Level(level)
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

    pub(crate) fn note_skipped(&mut self, index: LogIndex) {
        self.skipped.insert(index);
        self.dirty.insert(RowKey::Skipped);
    }
}
