//! The consistency rules for reads. The namespace computes an answer; this module decides whether it may be sent and
//! cached.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::protocol::{Position, Reply};
use metadata::wire::read::{ReadOp, ReadResult};
use multicast::command::Key;
use multicast::ids::{GroupId, LogIndex, ReplicaId, SessionId, VectorClock};
use multicast::{Level, Moment, OrderState, Time};

/// Keys that unfinished commands will change: key → the first log index at which one was prepared.
pub type LockedKeys = BTreeMap<Key, LogIndex>;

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
    pub locked: Arc<LockedKeys>,
    /// See [`OrderState::contributed`].
    pub contributed: Arc<[(Moment, LogIndex)]>,
    /// The group's level.
    pub level: Level,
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
    /// The reader may have seen effects, elsewhere, of what this group prepared up to here.
    pub effects: LogIndex,
    /// The read operation.
    pub op: ReadOp,
    /// The time from which a waiting read is answered `Behind`.
    pub deadline: Time,
}

/// The decision on an evaluated read.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "an answer is sent at once, and nearly every request gets one")]
pub enum Verdict {
    /// Retry after the state has advanced.
    Wait,
    /// Send the reply, after subscribing the session to the keys, if any.
    Answer(Reply, Option<Vec<Key>>),
}

impl<T> PendingRead<T> {
    /// Requires the read to reflect the log up to `index`, including all commands prepared up to there: they may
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
        let (missing, effects) = (matches!(result, Err(OpError::Errno(Errno::StaleHandle))), before.effects_for(self));
        if missing && before.blocks(&self.op.keys_if_missing(group), effects) {
            return Verdict::Wait;
        }
        if let Some(moment) = self.op.closed_moment() {
            let is_open = moment >= before.dependencies.moment()
                || before.contributed.iter().any(|(earliest, _)| *earliest <= moment);
            return match is_open && result.is_ok() {
                true => Verdict::Wait,
                false => Verdict::Answer(Reply::Read { result, position: before.position() }, None),
            };
        }
        if let ReadOp::At { moment, .. } = self.op {
            // Without history the group has no beats, so the moment might never end.
            if moment >= before.dependencies.moment() && result != Err(OpError::Errno(Errno::OutOfRange)) {
                return Verdict::Wait;
            }
            // The answer never changes, so nothing is subscribed.
            result.iter_mut().for_each(|answer| answer.detach(|key| before.blocks(&[key], effects)));
            return Verdict::Answer(Reply::Read { result, position: before.position() }, None);
        }
        let is_current = !keys.iter().any(|&key| is_changed(key));
        if let Ok(answer) = &mut result {
            // Attached attributes must not be older than effects that the rest of the answer may show.
            let effects = effects.max(before.dependencies.effects(group));
            answer.detach(|key| before.blocks(&[key], effects) || (is_current && is_changed(key)));
            keys.extend(answer.attached());
        }
        // An error may depend on more than the operation's keys.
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
        let locked = Arc::new(locked_keys(order));
        let (applied, level) = (order.applied(), order.level());
        let contributed = order.contributed().collect();
        StateHeader { applied, dependencies, settled, locked, contributed, level, primary: None, is_quarantined: false }
    }

    /// The reply to every read while the state is closed to readers.
    #[must_use]
    pub fn refusal(&self, group: GroupId) -> Option<Reply> {
        self.is_quarantined.then_some(Reply::UnknownGroup { group })
    }

    /// The state as a position.
    #[must_use]
    pub fn position(&self) -> Position {
        Position { index: self.applied, dependencies: self.dependencies.clone(), settled: self.settled }
    }

    /// The position at an index that has already been applied.
    #[must_use]
    pub fn position_at(&self, index: LogIndex) -> Position {
        let settled = if index == self.applied { self.settled } else { LogIndex::ZERO };
        Position { index, dependencies: self.dependencies.clone(), settled }
    }

    /// True if a read of `keys` must wait for the state to advance.
    #[must_use]
    pub fn holds_back<T>(&self, read: &PendingRead<T>, keys: &[Key]) -> bool {
        self.applied < read.index || self.blocks(keys, self.effects_for(read))
    }

    /// The index up to which prepared commands block a read. A past state must never change, so its reader waits for all
    /// commands that may execute at that moment, even those of which it has seen nothing.
    fn effects_for<T>(&self, read: &PendingRead<T>) -> LogIndex {
        let ReadOp::At { moment, .. } = read.op else { return read.effects };
        let late = self.contributed.iter().filter(|(earliest, _)| *earliest <= moment);
        late.map(|(_, index)| *index).max().unwrap_or_default()
    }

    /// True if one of `keys` is locked by a command prepared at or before `effects`.
    #[must_use]
    pub fn blocks(&self, keys: &[Key], effects: LogIndex) -> bool {
        !self.locked.is_empty() && keys.iter().any(|key| self.locked.get(key).is_some_and(|&at| at <= effects))
    }
}

/// The earliest lock on each key that an unfinished command will change.
pub(crate) fn locked_keys(order: &OrderState) -> LockedKeys {
    let mut locked = LockedKeys::new();
    for (key, index, _) in order.changing_locks() {
        let first = locked.entry(key).or_insert(index);
        *first = index.min(*first);
    }
    locked
}

#[cfg(test)]
mod tests {
    use metadata::wire::types::InodeId;

    use super::*;

    /// Whether a reader that has seen nothing must wait for the root's attributes at a moment.
    fn waits(header: &StateHeader, moment: u64, errno: Errno) -> bool {
        let (op, zero) = (ReadOp::GetAttr { ino: InodeId::ROOT }.at(Moment(moment)), LogIndex::ZERO);
        let keys = op.keys();
        let read = PendingRead { ticket: (), session: SessionId(1), index: zero, effects: zero, op, deadline: Time(0) };
        let result = Err(OpError::Errno(errno));
        header.holds_back(&read, &keys)
            || matches!(read.conclude(GroupId::GLOBAL, header, header, |_| false, keys, result), Verdict::Wait)
    }

    #[test]
    fn names_of_a_moment_wait_for_every_command_that_may_execute_at_it() {
        let mut header = StateHeader { contributed: [(Moment(5), LogIndex(3))].into(), ..StateHeader::default() };
        header.dependencies.advance_moment(Moment(9));
        let waits = |header: &StateHeader, moment| {
            let (op, zero) = (ReadOp::Names { ino: InodeId::ROOT, moment: Moment(moment) }, LogIndex::ZERO);
            let read =
                PendingRead { ticket: (), session: SessionId(1), index: zero, effects: zero, op, deadline: Time(0) };
            let result = Ok(metadata::wire::read::ReadAnswer::Names(Vec::new()));
            matches!(read.conclude(GroupId::GLOBAL, header, header, |_| false, Vec::new(), result), Verdict::Wait)
        };
        assert_eq!([4, 5].map(|moment| waits(&header, moment)), [false, true]);
        header.contributed = [].into();
        assert_eq!([8, 9].map(|moment| waits(&header, moment)), [false, true]);
    }

    #[test]
    fn past_read_waits_until_nothing_can_execute_at_its_moment() {
        let mut header = StateHeader::default();
        header.dependencies.advance_moment(Moment(9));
        assert_eq!([8, 9].map(|moment| waits(&header, moment, Errno::StaleHandle)), [false, true]);
        assert!(!waits(&header, 9, Errno::OutOfRange), "without history the moment may never end");
        header.locked = Arc::new([(metadata::wire::footprint::key_inode(InodeId::ROOT), LogIndex(3))].into());
        assert!(!waits(&header, 8, Errno::StaleHandle), "the command will contribute at a later moment");
        header.contributed = [(Moment(5), LogIndex(3))].into();
        assert_eq!([4, 5, 8].map(|moment| waits(&header, moment, Errno::StaleHandle)), [false, true, true]);
    }
}
