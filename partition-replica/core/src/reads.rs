//! The consistency rules for reads. The namespace computes an answer; this module decides whether it may be sent and
//! cached.
//!
//! Any replica may answer, but the answer must include all that the reader has seen. So a read waits:
//!
//! - until the replica has applied the reader's log index;
//! - while one of its keys is locked by a multi-group command that the reader may have seen executed in another group.
//!   That is so if the command's `Commit` lies within the reader's *effects*, an index of this group's log;
//! - if it reads a past *moment*, a logical time of the history, until nothing that affects it can execute at that
//!   moment any more.
//!
//! An answer may be cached only if it is current when the session is subscribed to its keys: a change before that would
//! never be invalidated.

use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::protocol::{Position, Reply};
use metadata::wire::read::{ReadAnswer, ReadOp, ReadResult};
use multicast::command::{Key, Mode};
use multicast::ids::{Generation, GroupId, LogIndex, ReplicaId, SessionId, VectorClock};
use multicast::order::Contributed;
use multicast::{Level, OrderState, Time};

use crate::locks::Locks;

/// Describes the state that readers currently see.
#[derive(Clone, Debug, Default)]
pub struct StateHeader {
    /// The state reflects the log up to here.
    pub applied: LogIndex,
    /// The state's dependencies on other groups.
    pub dependencies: VectorClock,
    /// Every command prepared up to this index has executed.
    pub settled: LogIndex,
    /// Keys that block readers who may have seen the locking command's effects in another group.
    pub locks: Locks,
    /// The group's level.
    pub level: Level,
    /// The generation to which `applied` belongs.
    pub generation: Generation,
    /// The last known primary.
    pub primary: Option<ReplicaId>,
    /// Reads are refused: the state has diverged, or the replica is not a member.
    pub is_quarantined: bool,
}

/// A read that has not been answered yet.
#[derive(Debug)]
pub struct PendingRead<T> {
    /// The ticket for the reply.
    pub ticket: T,
    /// The session that may cache the answer.
    pub session: SessionId,
    /// The reader has seen the group's log up to here.
    pub index: LogIndex,
    /// The reader may have seen effects, elsewhere, of what this group committed up to here.
    pub effects: LogIndex,
    /// The read operation.
    pub op: ReadOp,
    /// The time from which a waiting read is answered `Behind`.
    pub deadline: Time,
}

/// The decision on an evaluated read.
#[derive(Debug)]
#[expect(
    clippy::large_enum_variant,
    reason = "an answer is sent at once, and nearly every request gets one"
)]
pub enum Verdict {
    /// Retry after the state has advanced.
    Wait,
    /// Send the reply, after subscribing the session to the keys, if any.
    Answer(Reply, Option<Vec<Key>>),
}

impl<T> PendingRead<T> {
    /// Requires the read to reflect the log up to `index`, including all commands committed up to there: they may
    /// already have executed in another group.
    #[must_use]
    pub fn not_before(mut self, index: LogIndex) -> PendingRead<T> {
        self.index = self.index.max(index);
        self.effects = self.effects.max(index);
        self
    }

    /// Decides whether `result` may be sent and cached.
    ///
    /// The read was evaluated at `before`; `now` is the current state, and `is_changed` reports changes in between.
    /// `keys` are those of the read operation. If none of them changed, the answer is current and they are subscribed.
    /// Otherwise it carries the position of `before`, and the client does not cache it, having already received an
    /// event with a later index.
    pub fn conclude(
        &self,
        group: GroupId,
        before: &StateHeader,
        now: &StateHeader,
        is_changed: impl Fn(Key) -> bool,
        mut keys: Vec<Key>,
        mut result: ReadResult,
    ) -> Verdict {
        let is_awaited = |key, effects| before.awaited(&self.op, key, effects).next().is_some();

        // A missing inode may be about to be created here, or to move here, by a command that the reader has seen.
        let missing = matches!(result, Err(OpError::Errno(Errno::StaleHandle)));
        if missing
            && self
                .op
                .keys_if_missing(group)
                .into_iter()
                .any(|key| is_awaited(key, self.effects))
        {
            return Verdict::Wait;
        }

        // This read of the past has no keys to wait for, so it waits until no command at all can execute at its moment.
        if let Some(moment) = self.op.closed_moment() {
            let is_open = moment >= before.dependencies.moment() || before.locks.keeps_open(moment);
            return match is_open && result.is_ok() {
                true => Verdict::Wait,
                false => Verdict::Answer(
                    Reply::Read {
                        result,
                        position: before.position(),
                    },
                    None,
                ),
            };
        }

        if let ReadOp::At { moment, .. } = self.op {
            // Without history the group has no beats, so the moment might never end.
            if moment >= before.dependencies.moment() && result != Err(OpError::Errno(Errno::OutOfRange)) {
                return Verdict::Wait;
            }
            // The answer never changes, so nothing is subscribed.
            result
                .iter_mut()
                .for_each(|answer| answer.detach(|key| is_awaited(key, self.effects)));
            return Verdict::Answer(
                Reply::Read {
                    result,
                    position: before.position(),
                },
                None,
            );
        }

        // `holds_back` has let this read pass a stalled change of the directory's entries. Attributes that lack the
        // change must not confirm a cached listing.
        if let Ok(ReadAnswer::Attr(attr)) = &mut result
            && keys.iter().any(|&key| is_awaited(key, self.effects))
        {
            attr.make_provisional(before.applied);
        }

        let is_current = !keys.iter().any(|&key| is_changed(key));
        if let Ok(answer) = &mut result {
            // Drop the attributes that come attached to names if they are outdated. They must not be older than effects
            // that the rest of the answer may show.
            let effects = self.effects.max(before.dependencies.effects(group));
            answer.detach(|key| is_awaited(key, effects) || (is_current && is_changed(key)));
            keys.extend(answer.attached());
        }

        // `is_noted`: the session is subscribed to the keys, and may cache the answer. An error may depend on more than
        // the operation's keys, so it is cached only if the state has not advanced at all.
        let is_noted = is_current && (result.is_ok() || now.applied == before.applied);
        let position = if is_noted { now.position() } else { before.position() };
        Verdict::Answer(Reply::Read { result, position }, is_noted.then_some(keys))
    }
}

impl StateHeader {
    /// The header of a recovered replica.
    #[must_use]
    pub fn of(order: &OrderState) -> StateHeader {
        let (dependencies, settled) = (order.depends_on().clone(), order.executed_through());
        let (applied, level) = (order.applied(), order.level());
        let locks = Locks::of(order);
        let generation = order.generation();
        StateHeader {
            applied,
            dependencies,
            settled,
            locks,
            level,
            generation,
            primary: None,
            is_quarantined: false,
        }
    }

    /// The reply to every read while the state is closed to readers.
    #[must_use]
    pub fn refusal(&self, group: GroupId) -> Option<Reply> {
        self.is_quarantined.then_some(Reply::UnknownGroup { group })
    }

    /// The state as a position.
    #[must_use]
    pub fn position(&self) -> Position {
        Position {
            index: self.applied,
            dependencies: self.dependencies.clone(),
            settled: self.settled,
        }
    }

    /// The position at an index that has already been applied.
    #[must_use]
    pub fn position_at(&self, index: LogIndex) -> Position {
        let settled = if index == self.applied {
            self.settled
        } else {
            LogIndex::ZERO
        };
        Position {
            index,
            dependencies: self.dependencies.clone(),
            settled,
        }
    }

    /// True if a read of `keys` must wait for the state to advance.
    ///
    /// Every path through a directory needs its permissions, which no change of its entries (`Mode::Add`) affects. So
    /// reads of attributes and extended attributes do not wait for such a change once it has stalled.
    #[must_use]
    pub fn holds_back<T>(&self, read: &PendingRead<T>, keys: &[Key]) -> bool {
        let is_for_walk = matches!(
            read.op,
            ReadOp::GetAttr { .. } | ReadOp::GetXattr { .. } | ReadOp::ListXattr { .. }
        );
        let may_pass = |(command, mode): (Contributed, Mode)| {
            is_for_walk && mode == Mode::Add && command.index <= self.locks.stalled_through
        };
        self.applied < read.index
            || !keys
                .iter()
                .all(|&key| self.awaited(&read.op, key, read.effects).all(may_pass))
    }

    /// The unfinished changes of `key` that a reader with these effects may have seen in another group. A past state
    /// must never change, so a reader of a moment instead awaits all changes that may execute at that moment.
    fn awaited(&self, op: &ReadOp, key: Key, effects: LogIndex) -> impl Iterator<Item = (Contributed, Mode)> {
        self.locks.contributed_on(key).filter(move |(command, _)| match op {
            ReadOp::At { moment, .. } => command.earliest <= *moment,
            _ => command.index <= effects,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use metadata::wire::footprint::key_inode;
    use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
    use multicast::Moment;

    use super::*;

    /// A command that changes the root was prepared at index 3, and committed at index 6 and moment 5.
    fn locks(mode: Mode) -> Locks {
        Locks {
            keys: [(key_inode(InodeId::ROOT), LogIndex(3), mode)].into(),
            contributed: Arc::new(
                [(
                    LogIndex(3),
                    Contributed {
                        index: LogIndex(6),
                        earliest: Moment(5),
                    },
                )]
                .into(),
            ),
            stalled_through: LogIndex::ZERO,
        }
    }

    fn read(op: ReadOp, effects: u64) -> PendingRead<()> {
        let effects = LogIndex(effects);
        PendingRead {
            ticket: (),
            session: SessionId(1),
            index: LogIndex::ZERO,
            effects,
            op,
            deadline: Time(0),
        }
    }

    fn holds_back(locks: &Locks, op: &ReadOp, effects: u64) -> bool {
        let header = StateHeader {
            locks: locks.clone(),
            ..StateHeader::default()
        };
        header.holds_back(&read(op.clone(), effects), &op.keys())
    }

    const STAT: ReadOp = ReadOp::GetAttr { ino: InodeId::ROOT };

    #[test]
    fn command_blocks_only_readers_whose_effects_reach_its_commit() {
        let committed = locks(Mode::Write);
        assert_eq!(
            [5, 6].map(|effects| holds_back(&committed, &STAT, effects)),
            [false, true]
        );

        let prepared = Locks {
            contributed: Arc::default(),
            ..committed
        };
        assert!(!holds_back(&prepared, &STAT, 99));
    }

    #[test]
    fn stalled_change_of_entries_blocks_the_listing_but_not_the_way_through() {
        let stalled = |mode| Locks {
            stalled_through: LogIndex(6),
            ..locks(mode)
        };
        let acl = ReadOp::GetXattr {
            ino: InodeId::ROOT,
            name: "system.posix_acl_access".into(),
        };
        for op in [STAT, acl] {
            assert!(holds_back(&locks(Mode::Add), &op, 9));
            assert!(!holds_back(&stalled(Mode::Add), &op, 9));
            assert!(holds_back(&stalled(Mode::Write), &op, 9));
        }

        let listing = ReadOp::ReadDir {
            dir: InodeId::ROOT,
            after: 0,
            limit: 9,
            plus: false,
        };
        assert!(holds_back(&stalled(Mode::Add), &listing, 9));
        assert!(holds_back(&stalled(Mode::Add), &STAT.at(Moment(5)), 0));
    }

    /// Otherwise a mount would take the stalled command's name for absent.
    #[test]
    fn attributes_that_pass_a_stalled_command_confirm_no_cached_listing() {
        let root = Attr::blank(NodeRef {
            ino: InodeId::ROOT,
            kind: FileKind::Directory,
            home: GroupId::GLOBAL,
        });
        let version = |applied, effects| {
            let header = StateHeader {
                applied: LogIndex(applied),
                locks: locks(Mode::Add),
                ..StateHeader::default()
            };
            let result = Ok(ReadAnswer::Attr(Box::new(root.clone())));
            match read(STAT, effects).conclude(GroupId::GLOBAL, &header, &header, |_| false, STAT.keys(), result) {
                Verdict::Answer(
                    Reply::Read {
                        result: Ok(ReadAnswer::Attr(attr)),
                        ..
                    },
                    _,
                ) => attr.data_version,
                other => panic!("{other:?}"),
            }
        };

        assert_eq!(version(9, 5), root.data_version);
        assert_ne!(version(9, 6), root.data_version);
        assert_ne!(version(9, 6), version(10, 6));
    }

    /// Whether a reader that has seen nothing must wait for the root's attributes at a moment.
    fn waits(header: &StateHeader, moment: u64, errno: Errno) -> bool {
        let (op, zero) = (
            ReadOp::GetAttr { ino: InodeId::ROOT }.at(Moment(moment)),
            LogIndex::ZERO,
        );
        let keys = op.keys();
        let read = PendingRead {
            ticket: (),
            session: SessionId(1),
            index: zero,
            effects: zero,
            op,
            deadline: Time(0),
        };
        let result = Err(OpError::Errno(errno));
        header.holds_back(&read, &keys)
            || matches!(
                read.conclude(GroupId::GLOBAL, header, header, |_| false, keys, result),
                Verdict::Wait
            )
    }

    #[test]
    fn names_of_a_moment_wait_for_every_command_that_may_execute_at_it() {
        let mut header = StateHeader {
            locks: locks(Mode::Add),
            ..StateHeader::default()
        };
        header.dependencies.advance_moment(Moment(9));
        let waits = |header: &StateHeader, moment| {
            let (op, zero) = (
                ReadOp::Names {
                    ino: InodeId::ROOT,
                    moment: Moment(moment),
                },
                LogIndex::ZERO,
            );
            let read = PendingRead {
                ticket: (),
                session: SessionId(1),
                index: zero,
                effects: zero,
                op,
                deadline: Time(0),
            };
            let result = Ok(metadata::wire::read::ReadAnswer::Names(Vec::new()));
            matches!(
                read.conclude(GroupId::GLOBAL, header, header, |_| false, Vec::new(), result),
                Verdict::Wait
            )
        };
        assert_eq!([4, 5].map(|moment| waits(&header, moment)), [false, true]);
        header.locks = Locks::default();
        assert_eq!([8, 9].map(|moment| waits(&header, moment)), [false, true]);
    }

    #[test]
    fn past_read_waits_until_nothing_can_execute_at_its_moment() {
        let mut header = StateHeader::default();
        header.dependencies.advance_moment(Moment(9));
        assert_eq!(
            [8, 9].map(|moment| waits(&header, moment, Errno::StaleHandle)),
            [false, true]
        );
        assert!(
            !waits(&header, 9, Errno::OutOfRange),
            "without history the moment may never end"
        );
        header.locks.keys = locks(Mode::Add).keys;
        assert!(
            !waits(&header, 8, Errno::StaleHandle),
            "the command will contribute at a later moment"
        );
        header.locks = locks(Mode::Add);
        assert_eq!(
            [4, 5, 8].map(|moment| waits(&header, moment, Errno::StaleHandle)),
            [false, true, true]
        );
    }
}
