//! Applies the records of a command that has several groups as its destinations, so that all execute it or none.
//!
//! Such a command takes four records in each of its destinations:
//!
//! 1. `Prepare` locks its keys and fixes this group's proposed timestamp. The command is now *prepared*.
//! 2. `Commit` fixes the final timestamp, and computes the *contribution*: this group's verdict, with the data that the
//!    other destinations need.
//! 3. `Finish` brings the others' contributions, unlocks the keys and executes the command. It is now *settled*.
//! 4. `Forget` drops the timestamp and contribution, once no other destination can ask for them.
//!
//! A destination that will never prepare the command logs `Refuse`, and the others log `Abort`.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use super::rows::RowKey;
use super::{CommandStatus, OrderState};
use crate::by_group::ByGroup;
use crate::command::Command;
use crate::ids::{CommandId, GroupId, LogIndex, Timestamp};
use crate::machine::{CONTRIBUTION_BYTES_MAX, Context, Contributions, Machine};
use crate::moment::Moment;
use crate::output::{Change, Elsewhere, Reply};
use crate::record::{Contribution, Record, Refusal, Rejection};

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

impl OrderState {
    pub(super) fn apply_prepare(&mut self, command: &Arc<Command>, timestamp: Timestamp) -> (Change, Option<Reply>) {
        self.raise_clock(timestamp);
        let id = command.id;
        let binding = command.binding();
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
    pub(super) fn apply_commit(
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
    pub(super) fn apply_finish(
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

    pub(super) fn apply_refuse(&mut self, id: CommandId, binding: u64, groups: &[GroupId], reason: Refusal) -> Change {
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

    pub(super) fn apply_abort(&mut self, id: CommandId, rejection: Rejection) -> (Change, Option<Reply>) {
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

    pub(super) fn apply_forget(&mut self, ids: &[CommandId]) -> Change {
        for &id in ids {
            if self.settled.remove(id).is_some() {
                self.dirty.insert(RowKey::Settled(id));
            }
        }
        Change::Nothing
    }

    fn remove_prepared(&mut self, id: CommandId) -> Option<PreparedCommand> {
        let prepared = self.prepared.remove(id)?;
        self.locks
            .unlock(prepared.index, prepared.command.footprint(self.group).unwrap_or(&[]));
        self.dirty.insert(RowKey::Prepared(id));
        Some(prepared)
    }
}
