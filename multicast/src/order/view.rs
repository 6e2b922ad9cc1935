//! What readers and the primary ask of the [`OrderState`]. Nothing here changes it.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;

use super::{OrderState, PreparedCommand, SettledCommand};
use crate::by_command::ByCommand;
use crate::command::{Command, Key, Mode};
use crate::ids::{CommandId, Generation, GroupId, Level, LogIndex, SessionId, Timestamp, VectorClock};
use crate::membership::Membership;
use crate::moment::Moment;
use crate::output::Reply;
use crate::record::{Contribution, Refusal, Rejection};
use crate::transfer::TransferHeader;

/// A command between its `Commit` and its `Finish`. Only such a command can have executed in another group, not here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Contributed {
    /// The index of its `Commit`.
    pub index: LogIndex,
    /// The earliest moment at which it may execute.
    pub earliest: Moment,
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
