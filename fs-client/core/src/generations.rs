//! A forced group continues from a replica that may lack its last entries, and gives their indexes to new ones. A
//! replica that has reached an update's index then need not have that update.
//!
//! Nodes announce a [`Generation`] before any reply from it. When the session hears of a new one:
//!
//! 1. Its own updates from the fork on count as discarded, and the next wait for each of their inodes fails.
//! 2. Its clock goes back to the fork, so that reads do not wait for entries that will never come.
//! 3. It accepts no further reply from beyond the fork in an older generation.

use std::collections::BTreeMap;

use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::types::{Attr, InodeId};
use multicast::ids::{Generation, GroupId, LogIndex, ReplicaId};
use parking_lot::Mutex;

/// An update is remembered until at least this many later ones have changed inodes with `sync`.
const REMEMBERED_UPDATES: u64 = 1 << 15;

/// What the nodes have announced.
#[derive(Debug, Default)]
pub(crate) struct Generations {
    newest: BTreeMap<GroupId, Generation>,
    /// The number of each replica's generation. Nodes of older releases announce none.
    of_replicas: BTreeMap<(ReplicaId, GroupId), u64>,
    /// The number of the generation whose members the session knows.
    of_members: BTreeMap<GroupId, u64>,
}

impl Generations {
    pub(crate) fn note_members(&mut self, group: GroupId, number: u64) {
        let known = self.of_members.entry(group).or_default();
        *known = number.max(*known);
    }

    pub(crate) fn knows_current_members(&self, group: GroupId) -> bool {
        self.newest.get(&group).is_none_or(|newest| newest.number <= self.of_members.get(&group).copied().unwrap_or(0))
    }

    /// Returns the first index that is no longer valid, if this is a new generation.
    pub(crate) fn learn(&mut self, node: ReplicaId, group: GroupId, generation: Generation) -> Option<LogIndex> {
        self.of_replicas.insert((node, group), generation.number);
        let newest = self.newest.entry(group).or_insert(generation);
        let fork = generation.fork_from(newest.number)?;
        *newest = generation;
        Some(fork)
    }

    /// Whether this position of the node's replica is known to lie beyond a fork.
    pub(crate) fn is_discarded(&self, node: ReplicaId, group: GroupId, index: LogIndex) -> bool {
        let fork = || self.newest.get(&group)?.fork_from(*self.of_replicas.get(&(node, group))?);
        fork().is_some_and(|fork| index >= fork)
    }
}

/// The positions of the session's last updates of inodes whose policy has `sync`.
#[derive(Debug, Default)]
pub struct UpdatePositions(Mutex<Positions>);

#[derive(Debug, Default)]
struct Positions {
    last_updates: BTreeMap<(InodeId, GroupId), LastUpdate>,
    /// The index of each group's last batch of journal entries.
    last_batches: BTreeMap<GroupId, LogIndex>,
    /// The inodes that have lost an update, each with the time of its first report.
    discarded: BTreeMap<InodeId, Option<u64>>,
    /// A logical time, which advances with each update and report.
    now: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct LastUpdate {
    at: u64,
    index: LogIndex,
    /// A batch's outcome names no inodes, so any batch may have had an update of this one.
    is_journaled: bool,
}

/// The start of a wait for other regions.
#[derive(Clone, Copy, Debug)]
pub struct WaitStart(u64);

impl UpdatePositions {
    /// Records an update that has executed at this position.
    pub(crate) fn note_executed(&self, op: &FsOp, done: &Done, group: GroupId, index: LogIndex) {
        if matches!(done, Done::Batch(batch) if batch.executed > 0) {
            self.0.lock().last_batches.insert(group, index);
        }
        self.note(op, done, group, |last| last.index = last.index.max(index));
    }

    /// Records an update that a journal has answered, and will commit later.
    pub fn note_journaled(&self, op: &FsOp, done: &Done, group: GroupId) {
        self.note(op, done, group, |last| last.is_journaled = true);
    }

    fn note(&self, op: &FsOp, done: &Done, group: GroupId, change: impl Fn(&mut LastUpdate)) {
        if !done.inodes().chain(done.directories()).any(Attr::waits_for_copies) {
            return;
        }
        let Positions { last_updates, now, .. } = &mut *self.0.lock();
        *now += 1;
        if now.is_multiple_of(REMEMBERED_UPDATES) {
            last_updates.retain(|_, last| *now - last.at <= REMEMBERED_UPDATES);
        }

        let directories = op.outline().names.into_iter().map(|name| name.parent.ino);
        for ino in done.inodes().map(|attr| attr.ino).chain(directories) {
            let last = last_updates.entry((ino, group)).or_default();
            last.at = *now;
            change(last);
        }
    }

    /// The group has lost its entries from `fork` on.
    pub(crate) fn discard_from(&self, group: GroupId, fork: LogIndex) {
        let Positions { last_updates, last_batches, discarded, .. } = &mut *self.0.lock();
        let has_lost_batch = last_batches.remove(&group).is_some_and(|index| index >= fork);
        let lost = last_updates.extract_if(.., |(_, home), last| {
            *home == group && (last.index >= fork || (last.is_journaled && has_lost_batch))
        });
        discarded.extend(lost.map(|((ino, _), _)| (ino, None)));
    }

    /// Call this before a wait, and [`UpdatePositions::report_loss`] after it.
    pub fn start_wait(&self) -> WaitStart {
        WaitStart(self.0.lock().now)
    }

    /// Whether the wait must fail. As with a failed write-back, each loss is reported to the first wait that ends
    /// after it, and to all that were under way by then.
    pub fn report_loss(&self, ino: InodeId, start: WaitStart) -> bool {
        let Positions { discarded, now, .. } = &mut *self.0.lock();
        let Some(reported) = discarded.get_mut(&ino) else { return false };
        let first_report = *reported.get_or_insert(*now + 1);
        *now = first_report.max(*now);
        start.0 < first_report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUP: GroupId = GroupId(1);

    #[test]
    fn older_generation_is_valid_only_below_the_fork() {
        let mut known = Generations::default();
        let second = Generation { number: 2, first: LogIndex(50) };
        assert_eq!(known.learn(ReplicaId(1), GROUP, Generation { number: 1, first: LogIndex(9) }), None);
        assert_eq!(known.learn(ReplicaId(2), GROUP, second), Some(LogIndex(50)));
        assert_eq!(known.learn(ReplicaId(2), GROUP, second), None);
        assert_eq!(known.learn(ReplicaId(3), GROUP, Generation::default()), None);

        let discarded = |index| [1, 2, 3, 4].map(|node| known.is_discarded(ReplicaId(node), GROUP, LogIndex(index)));
        assert_eq!(discarded(49), [false, false, true, false]);
        assert_eq!(discarded(50), [true, false, true, false]);
    }

    #[test]
    fn loss_fails_the_waits_that_are_under_way_and_no_later_one() {
        let positions = UpdatePositions::default();
        for (ino, index, is_journaled) in [(1, 49, false), (2, 50, false), (3, 0, true)] {
            let last = LastUpdate { at: 0, index: LogIndex(index), is_journaled };
            positions.0.lock().last_updates.insert((InodeId(ino), GROUP), last);
        }
        positions.0.lock().last_batches.insert(GROUP, LogIndex(51));
        let fails = |start| [1, 2, 3].map(|ino| positions.report_loss(InodeId(ino), start));

        let early = positions.start_wait();
        positions.discard_from(GroupId(2), LogIndex(1));
        assert_eq!(fails(early), [false; 3]);

        positions.discard_from(GROUP, LogIndex(50));
        assert_eq!(fails(positions.start_wait()), [false, true, true]);
        assert_eq!(fails(early), [false, true, true]);
        assert_eq!(fails(positions.start_wait()), [false; 3]);
    }
}
