//! A group as one log: the shipped ordering state and namespace, behind a primary that holds back conflicting commands.
//!
//! A command of one group is a single record. A command of both is prepared in both, then committed in each, which
//! yields that group's *contribution* (its verdict, with the data that the other group needs), and finished in each
//! once the other's contribution exists.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use metadata::read::answer::read;
use metadata::rows::genesis::{Genesis, genesis};
use metadata::wire::codec::{decode_op, decode_outcome};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Outcome;
use metadata::wire::read::ReadOp;
use metadata::wire::types::TimeNs;
use metadata::{MemStore, Namespace, Overlay};
use multicast::command::Command;
use multicast::ids::{CommandId, GroupId, Level, SessionId, Timestamp, VectorClock};
use multicast::levels::JOURNAL_LEVEL;
use multicast::record::Contribution;
use multicast::{Applied, Change, Context, Contributions, LockedKeys, Machine, OrderState, Record};

use super::mount::{mount_of, session_of};
use super::{Checked, Event, JournalBug, MOUNTS, MS, Message, World};

pub struct Group {
    pub order: OrderState,
    pub store: MemStore,
    /// The prepared commands, each with this group's contribution once the command is committed.
    prepared: BTreeMap<CommandId, (Arc<Command>, Option<Contribution>)>,
    /// The contributions of commands that have finished here, for the other group.
    finished: BTreeMap<CommandId, Contribution>,
}

impl Group {
    pub fn new(id: GroupId) -> Checked<Group> {
        let mut store = MemStore::new();
        let mut overlay = Overlay::new(&store).map_err(|error| error.to_string())?;
        let first = Genesis {
            inline_bytes_max: 64,
            uid: 0,
            gid: 0,
            mode: 0o755,
            time: TimeNs(0),
            is_encrypted: false,
        };
        genesis(&mut overlay, id, &first).map_err(|error| error.to_string())?;
        store.apply(overlay.into_writes());
        Ok(Group {
            order: OrderState::without_rows(id),
            store,
            prepared: BTreeMap::new(),
            finished: BTreeMap::new(),
        })
    }

    /// The clock of a client that has seen this state.
    fn seen(&self) -> VectorClock {
        let mut seen = self.order.depends_on().clone();
        seen.advance(self.order.group(), self.order.applied());
        seen
    }

    /// True if the command conflicts with a prepared one, and so must wait.
    fn holds_back(&self, command: &Command) -> bool {
        let keys = |command: &Command| command.footprint(self.order.group()).unwrap_or_default().to_vec();
        let mut locked = self.prepared.values().flat_map(|(prepared, _)| keys(prepared));
        locked.any(|(key, mode)| keys(command).iter().any(|own| own.0 == key && own.1.conflicts(mode)))
    }
}

/// The namespace with the planted bug, if that is one of groups.
struct Planted<'a, 'b> {
    namespace: Namespace<'a>,
    bug: Option<JournalBug>,
    contribution: &'b mut Bytes,
}

impl Planted<'_, '_> {
    fn context<'c>(&self, context: &Context<'c>, command: &Command) -> Context<'c> {
        let is_batch = matches!(decode_op(&command.payload), Ok(FsOp::Batch(_)));
        match self.bug {
            Some(JournalBug::IgnoreLeases) if !is_batch => Context {
                level: Level(JOURNAL_LEVEL.0 - 1),
                ..*context
            },
            Some(JournalBug::GrantBesidePrepared) => Context {
                locked: LockedKeys::default(),
                ..*context
            },
            _ => *context,
        }
    }
}

impl Machine for Planted<'_, '_> {
    fn contribute(&mut self, context: &Context, command: &Command) -> Bytes {
        let context = self.context(context, command);
        *self.contribution = Machine::contribute(&mut self.namespace, &context, command);
        self.contribution.clone()
    }

    fn execute(&mut self, context: &Context, command: &Command, contributions: &Contributions) -> Bytes {
        let context = self.context(context, command);
        Machine::execute(&mut self.namespace, &context, command, contributions)
    }

    fn session_opened(&mut self, context: &Context, session: SessionId) {
        Machine::session_opened(&mut self.namespace, context, session);
    }

    fn session_closed(&mut self, context: &Context, session: SessionId) {
        Machine::session_closed(&mut self.namespace, context, session);
    }
}

impl World {
    pub(super) fn group(&self, id: GroupId) -> &Group {
        &self.groups[usize::from(id.0)]
    }

    fn group_mut(&mut self, id: GroupId) -> &mut Group {
        &mut self.groups[usize::from(id.0)]
    }

    /// Later than all before it, in every group.
    fn timestamp(&self) -> Timestamp {
        Timestamp(
            self.groups
                .iter()
                .map(|group| group.order.clock().0 + 1)
                .fold(self.now, u64::max),
        )
    }

    /// Applies the group's next log entry, checks it, and tells the streams. Also returns its contribution, if any.
    fn apply(&mut self, id: GroupId, record: &Record) -> Checked<(Applied, Bytes)> {
        let (bug, group) = (self.bug, &mut self.groups[usize::from(id.0)]);
        let mut contribution = Bytes::new();
        let mut overlay = Overlay::new(&group.store).map_err(|error| error.to_string())?;
        let namespace = Namespace::open(id, &mut overlay).map_err(|error| error.to_string())?;
        let mut machine = Planted {
            namespace,
            bug,
            contribution: &mut contribution,
        };
        let applied = group.order.apply(group.order.applied().next(), record, &mut machine);
        if let Some(error) = machine.namespace.failure() {
            return Err(format!("group {id} has stopped: {error}"));
        }
        let revoked = machine.namespace.take_changes().revoked;
        let writes = overlay.into_writes();
        if let (Change::Executed(command), Some(outcome)) = (&applied.change, outcome_of(&applied)) {
            self.checks
                .executed((id, applied.index), &group.store, command, &outcome)?;
        }
        group.store.apply(writes);
        for session in revoked.iter() {
            self.checks.revoked(id, mount_of(*session));
        }
        for mount in 0..MOUNTS {
            self.tell(
                mount,
                id,
                revoked.contains(&session_of(mount)) && !self.has(JournalBug::HideRevocation),
            );
        }
        Ok((applied, contribution))
    }

    /// Sends the group's index down a mount's stream.
    pub(super) fn tell(&mut self, mount: usize, group: GroupId, invalidates_all: bool) {
        let index = self.group(group).order.applied();
        self.send_by_replica(mount, group, Message::Progress { index, invalidates_all });
    }

    /// Raises a new group to the newest level, and opens the sessions of all mounts.
    pub(super) fn found(&mut self, group: GroupId) -> Checked {
        self.apply(group, &Record::Level { level: Level::NEWEST })?;
        for session in (0..MOUNTS).map(session_of) {
            self.apply(
                group,
                &Record::SessionOpen {
                    session,
                    timestamp: self.timestamp(),
                },
            )?;
        }
        Ok(())
    }

    /// The group closes a mount's session, and the mount registers again.
    pub(super) fn expire(&mut self, mount: usize, group: GroupId) -> Checked {
        let session = session_of(mount);
        self.apply(
            group,
            &Record::SessionClose {
                sessions: vec![session],
                timestamp: self.timestamp(),
            },
        )?;
        self.apply(
            group,
            &Record::SessionOpen {
                session,
                timestamp: self.timestamp(),
            },
        )?;
        self.mounts[mount].note_expiry(group);
        Ok(())
    }

    /// A command reaches its primary, perhaps not for the first time.
    pub(super) fn arrive(&mut self, command: &Arc<Command>) -> Checked {
        let (id, groups): (_, Vec<GroupId>) = (command.id, command.groups().collect());
        if groups.iter().any(|group| self.group(*group).prepared.contains_key(&id)) {
            return Ok(());
        }
        if groups
            .iter()
            .any(|group| self.mounts[mount_of(id.session)].has_expired(*group, id))
        {
            self.reply(groups[0], id, None);
        } else if groups.iter().any(|group| self.group(*group).holds_back(command)) {
            self.after(5 * MS, Event::Arrive(command.clone()));
        } else if let [group] = groups[..] {
            let (applied, _) = self.apply(
                group,
                &Record::Single {
                    command: command.clone(),
                    timestamp: self.timestamp(),
                },
            )?;
            self.reply(group, id, outcome_of(&applied));
        } else if self.group(groups[0]).finished.contains_key(&id) {
            // Its reply is lost for good.
            self.reply(groups[0], id, None);
        } else {
            let timestamp = self.timestamp();
            for group in groups {
                self.apply(
                    group,
                    &Record::Prepare {
                        command: command.clone(),
                        timestamp,
                    },
                )?;
                self.group_mut(group).prepared.insert(id, (command.clone(), None));
                let delay = self.rnd.range(1, 150) * MS;
                self.after(delay, Event::Commit { group, id });
            }
        }
        Ok(())
    }

    pub(super) fn commit(&mut self, group: GroupId, id: CommandId) -> Checked {
        let (applied, value) = self.apply(
            group,
            &Record::Commit {
                id,
                timestamp: self.timestamp(),
            },
        )?;
        let depends_on = Arc::new(self.group(group).order.depends_on().clone());
        if let Some((_, contribution)) = self.group_mut(group).prepared.get_mut(&id) {
            *contribution = Some(Contribution {
                value,
                index: applied.index,
                depends_on,
            });
        }
        let delay = self.rnd.range(1, 300) * MS;
        self.after(delay, Event::Finish { group, id });
        Ok(())
    }

    /// Executes a command of both groups in one of them, or tries again later if the other's contribution is missing.
    /// The group that finishes last replies.
    pub(super) fn finish(&mut self, group: GroupId, id: CommandId) -> Checked {
        let other = GroupId(1 - group.0);
        let finished = self.group(other).finished.get(&id);
        let is_last = finished.is_some();
        let theirs = finished
            .or_else(|| self.group(other).prepared.get(&id)?.1.as_ref())
            .cloned();
        let Some(theirs) = theirs else {
            self.after(10 * MS, Event::Finish { group, id });
            return Ok(());
        };
        let (applied, _) = self.apply(
            group,
            &Record::Finish {
                id,
                contributions: [(other, theirs)].into_iter().collect(),
            },
        )?;
        let own = self.group_mut(group).prepared.remove(&id).and_then(|(_, own)| own);
        self.group_mut(group).finished.extend(own.map(|own| (id, own)));
        if is_last {
            self.reply(group, id, outcome_of(&applied));
        }
        Ok(())
    }

    fn reply(&mut self, group: GroupId, id: CommandId, outcome: Option<Outcome>) {
        let mount = mount_of(id.session);
        if let Some(delay) = self.delay_to_primary(mount, group) {
            let message = Message::Updated {
                id,
                outcome,
                seen: self.group(group).seen(),
            };
            self.after(delay, Event::Deliver { mount, group, message });
        }
    }

    pub(super) fn serve_read(&mut self, mount: usize, thread: usize, id: GroupId, op: &ReadOp) -> Checked {
        let group = self.group(id);
        let result = read(&group.store, id, op).map_err(|error| error.to_string())?;
        self.send_by_replica(
            mount,
            id,
            Message::Read {
                thread,
                result,
                seen: group.seen(),
            },
        );
        Ok(())
    }
}

fn outcome_of(applied: &Applied) -> Option<Outcome> {
    decode_outcome(applied.reply.as_ref()?.result.as_ref().ok()?).ok()
}
