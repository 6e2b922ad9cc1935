//! Applies log entries to a namespace and records them in the ledger. Holds the planted bugs of execution.
//!
//! The *ledger* is the checkers' record of the run. Every replica reports each entry that it applies, so that replicas
//! which disagree are found.

use ::replica::Apply;
use bytes::Bytes;
use metadata::Namespace;
use metadata::wire::codec;
use metadata::wire::op::{FsOp, LockKind};
use metadata::wire::subvolume::Quota;
use multicast::command::Command;
use multicast::ids::{CommandId, GroupId, SessionId};
use multicast::{Applied, Context, Contributions, Core, LockedKeys, Machine, Moment, Time};
use xxhash_rust::xxh3::xxh3_64;

use crate::checks::ledger::{Entry, Ledger};
use crate::disk::Disk;
use crate::planted::Bug;

/// The digest of the ordering state costs a walk over all of it.
const ORDER_DIGEST_INTERVAL: u64 = 8;
/// Rows deleted per entry: few, so that deferred deletes often need ticks.
const STEP_ROWS: usize = 3;

/// Applies entries as a real replica does, and records each in the ledger.
pub struct RecordingApplier<'a> {
    /// Its group.
    pub group: GroupId,
    /// Its log.
    pub disk: &'a Disk,
    /// The run's ledger.
    pub ledger: &'a mut Ledger,
    /// The planted bug.
    pub bug: Option<Bug>,
    /// The planted bug: this replica executes differently, unseen by the ledger.
    pub odd: bool,
    /// The injected fault: this replica's digests differ from its group's.
    pub has_diverged: bool,
}

impl Apply for RecordingApplier<'_> {
    fn apply_next(&mut self, core: &mut Core, now: Time, namespace: &mut Namespace<'_>) -> Option<Applied> {
        namespace.set_step_rows(STEP_ROWS);
        let sessions = core
            .order()
            .sessions()
            .filter(|_| self.bug == Some(Bug::ReleaseForAll))
            .collect();
        let mut executor = Executor {
            namespace,
            own_time: now,
            bug: self.bug,
            odd: self.odd,
            sessions,
            moment: Moment::ZERO,
            vetoed: None,
        };
        let closed = |core: &Core| match self.bug {
            Some(Bug::CloseUnfinished) => core.order().moment().previous(),
            _ => core.order().closed_moment(),
        };
        let closed_before = closed(core);
        let applied = core.apply_next(now, &mut executor)?;
        let moment = executor.moment;
        self.ledger.vetoed.extend(executor.vetoed);
        // The result of reading a corrupted row is neither stored nor sent.
        if self.odd || namespace.failure().is_some() {
            return Some(applied);
        }
        let (group, index) = (self.group, applied.index);
        // A forced group has continued without this entry, so the entry is no part of the history that is checked.
        if self.ledger.is_abandoned(group, index, self.disk.ballot(group, index)) {
            self.ledger.has_lost_entries = true;
            return Some(applied);
        }
        // A *moment* is a logical time of all groups, and is *closed* once nothing can execute at it. Backups and feeds
        // rely on that, so no entry may execute at a closed moment or open it again.
        let stays_closed = closed(core) >= closed_before && (moment == Moment::ZERO || moment > closed_before);
        self.ledger.expect(stays_closed, || {
            format!("entry {index} of {group} reopens the moment {closed_before}")
        });
        let entry = Entry {
            group,
            index,
            record: self.disk.record(group, index).map(|record| xxh3_64(&record)),
            digest: (!self.has_diverged).then(|| namespace.store().digest()),
            order_digest: index
                .0
                .is_multiple_of(ORDER_DIGEST_INTERVAL)
                .then(|| core.order().digest()),
            applied: &applied,
            moment,
        };
        if self.ledger.applied(&entry, namespace.store()) {
            self.ledger.check_held(core.order(), namespace.store());
        }
        Some(applied)
    }
}

/// The state machine of one replica: its namespace, wrapped so that planted bugs can alter the inputs.
struct Executor<'a, 's> {
    namespace: &'a mut Namespace<'s>,
    own_time: Time,
    bug: Option<Bug>,
    odd: bool,
    /// The planted bug: the sessions for which every release counts.
    sessions: Vec<SessionId>,
    /// The moment of the command that has executed.
    moment: Moment,
    /// The command that this group has refused because it would have had to wait for a silent group or region.
    vetoed: Option<CommandId>,
}

impl Executor<'_, '_> {
    /// Restores the keys that a planted bug stripped from a command, because the namespace checks them.
    fn restored(&self, command: &Command) -> Command {
        let mut command = command.clone();
        let strips = matches!(self.bug, Some(Bug::IgnoreReadKeys | Bug::IgnoreConflicts));
        if strips && let Ok(op) = codec::decode_op(&command.payload) {
            command.destinations = op.destinations();
        }
        command
    }

    /// Plants the bugs of locks, releases and shares.
    fn misapply(&mut self, context: &Context, command: &mut Command) {
        let Ok(mut op) = codec::decode_op(&command.payload) else {
            return;
        };
        match &mut op {
            FsOp::Lock { kind: Some(kind), .. } if self.bug == Some(Bug::ShareLocks) => {
                *kind = LockKind::Read;
                command.payload = codec::encode_op(&op);
            }
            FsOp::Share { change, .. } => {
                match self.bug {
                    Some(Bug::TakeUnissuedShare) => change.totals.issued.inodes += 1,
                    Some(Bug::IgnoreQuota) => change.terms.quota = Quota::default(),
                    _ => {}
                }
                command.payload = codec::encode_op(&op);
            }
            FsOp::ReleaseOrphans { .. } => {
                for &session in &self.sessions {
                    let other = Command {
                        id: CommandId { session, ..command.id },
                        ..command.clone()
                    };
                    Machine::execute(self.namespace, context, &other, &Contributions::new());
                }
            }
            _ => {}
        }
    }

    /// The context for work that has no footprint.
    fn background<'c>(&self, context: &Context<'c>) -> Context<'c> {
        let locked = if self.bug == Some(Bug::ExpireUnderLock) {
            LockedKeys::default()
        } else {
            context.locked
        };
        Context { locked, ..*context }
    }
}

impl Machine for Executor<'_, '_> {
    fn contribute(&mut self, context: &Context, command: &Command) -> Bytes {
        Machine::contribute(self.namespace, context, &self.restored(command))
    }

    fn contribute_alone(&mut self, context: &Context, command: &Command) -> Bytes {
        let is_rename = matches!(
            metadata::wire::codec::decode_op(&command.payload),
            Ok(FsOp::Rename { .. })
        );
        // This is called while no member in another region answers. The namespace then refuses all but renames.
        self.vetoed = (!is_rename).then_some(command.id);
        self.namespace.contribute_alone(context, &self.restored(command))
    }

    fn veto(&mut self, context: &Context, command: &Command) -> Bytes {
        self.vetoed = Some(command.id);
        self.namespace.veto(context, command)
    }

    fn execute(&mut self, context: &Context, command: &Command, contributions: &Contributions) -> Bytes {
        let command = &mut self.restored(command);
        if matches!(
            self.bug,
            Some(Bug::ShareLocks | Bug::ReleaseForAll | Bug::TakeUnissuedShare | Bug::IgnoreQuota)
        ) {
            self.misapply(context, command);
        }
        let mut context = *context;
        self.moment = context.moment;
        if self.bug == Some(Bug::OwnMoment) {
            context.moment = context.group_moment;
        }
        if self.bug == Some(Bug::OwnTime) {
            context.time_ns = self.own_time.0;
        }
        context.time_ns += u64::from(self.odd && command.id.sequence % 10 == 7);
        if self.bug == Some(Bug::ExecuteTwice) && command.id.sequence % 40 == 7 {
            Machine::execute(self.namespace, &context, command, contributions);
        }
        Machine::execute(self.namespace, &context, command, contributions)
    }

    fn session_opened(&mut self, context: &Context, session: SessionId) {
        Machine::session_opened(self.namespace, context, session);
    }

    fn session_owned(&mut self, session: SessionId, owner: &Bytes) {
        self.namespace.session_owned(session, owner);
    }

    fn session_closed(&mut self, context: &Context, session: SessionId) {
        if self.bug != Some(Bug::OutliveSession) {
            Machine::session_closed(self.namespace, &self.background(context), session);
        }
    }

    fn instruct(&mut self, context: &Context, instruction: &Bytes) {
        Machine::instruct(self.namespace, &self.background(context), instruction);
    }

    fn beat(&mut self, context: &Context) {
        Machine::beat(self.namespace, context);
    }

    fn forced(&mut self, context: &Context) {
        self.namespace.forced(context);
    }

    fn tick(&mut self, context: &Context) {
        Machine::tick(self.namespace, &self.background(context));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use metadata::rows::genesis::{Genesis, genesis};
    use metadata::wire::op::NewNode;
    use metadata::wire::types::TimeNs;
    use metadata::{MemStore, Overlay};
    use multicast::ids::{Level, LogIndex, Timestamp, VectorClock};

    use super::*;
    use crate::workload::ROOT;

    /// Otherwise clients cache predicted attributes of a directory that other commands are about to change.
    #[test]
    fn namespace_hears_whether_others_are_about_to_change_the_same() {
        let group = GroupId::GLOBAL;
        let mut store = MemStore::new();
        let mut first = Overlay::new(&store).unwrap();
        genesis(
            &mut first,
            group,
            &Genesis {
                inline_bytes_max: 64,
                uid: 0,
                gid: 0,
                mode: 0o755,
                time: TimeNs(1),
                is_encrypted: false,
            },
        )
        .unwrap();
        let rows = first.into_writes();
        store.apply(rows);
        let (node, home) = (
            NewNode::Directory {
                placement: Some(GroupId(1)),
            },
            GroupId(1),
        );
        let op = FsOp::Create {
            parent: ROOT,
            name: "d".into(),
            node,
            mode: 0o755,
            uid: 0,
            gid: 0,
            home,
        };
        let command = Command {
            id: CommandId {
                session: SessionId(1),
                sequence: 1,
            },
            acknowledged_below: 0,
            clock: VectorClock::new(),
            destinations: op.destinations(),
            payload: codec::encode_op(&op),
        };
        let contribute = |is_contended| {
            let mut overlay = Overlay::new(&store).unwrap();
            let mut namespace = Namespace::open(group, &mut overlay).unwrap();
            let (index, timestamp, level) = (LogIndex(1), Timestamp(1), Level::NEWEST);
            let context = Context {
                group,
                index,
                timestamp,
                time_ns: 1,
                moment: Moment::ZERO,
                group_moment: Moment::ZERO,
                level,
                is_contended,
                locked: Default::default(),
            };
            let mut executor = Executor {
                namespace: &mut namespace,
                own_time: Time(1),
                bug: None,
                odd: false,
                sessions: Vec::new(),
                vetoed: None,
                moment: Moment::ZERO,
            };
            executor.contribute(&context, &command)
        };
        assert!(
            contribute(true).len() < contribute(false).len(),
            "the contribution omits the directory"
        );
    }
}
