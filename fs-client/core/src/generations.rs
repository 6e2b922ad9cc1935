//! Detects the updates of this session that a group has lost in a forced membership change.
//!
//! A group without a quorum can be *forced* to continue from one replica. That replica may lack the last log entries,
//! whose indexes then go to new entries. So a replica that has reached an update's index need not have that update.
//! Each force begins a new *generation* of the log. The *fork* is the first index at which two generations may differ.
//!
//! Nodes announce a [`Generation`] before any reply from it. When the session hears of a new generation:
//!
//! 1. The session's own updates from the fork on count as discarded. For each of their inodes, the next *wait* fails:
//!    that is the wait for other regions, which `close` and `fsync` make under a data policy with `sync`.
//! 2. The session's clock goes back to the fork, so that reads do not wait for entries that will never come.
//! 3. The session accepts no further reply from beyond the fork in an older generation.
//!
//! To bound the memory, old updates are merged into one summary per group. If a summary reaches the fork, every inode
//! in its range counts as having lost an update, so a wait may fail needlessly.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::types::{Attr, InodeId};
use multicast::ids::{Generation, GroupId, LogIndex, ReplicaId};
use parking_lot::Mutex;

/// An update is remembered individually until at least this many later ones have changed inodes with `sync`.
const REMEMBERED_UPDATES: u64 = 1 << 15;

/// The generations that the nodes have announced.
#[derive(Debug, Default)]
pub(crate) struct Generations {
    /// The newest known generation of each group.
    newest: BTreeMap<GroupId, Generation>,
    /// The number of each replica's generation.
    of_replicas: BTreeMap<(ReplicaId, GroupId), u64>,
    /// The number of the generation whose members the session knows.
    of_members: BTreeMap<GroupId, u64>,
}

impl Generations {
    pub(crate) fn note_members(&mut self, group: GroupId, number: u64) {
        let known = self.of_members.entry(group).or_default();
        *known = number.max(*known);
    }

    /// False while the session knows only the group's members from before its latest force.
    pub(crate) fn knows_current_members(&self, group: GroupId) -> bool {
        self.newest
            .get(&group)
            .is_none_or(|newest| newest.number <= self.of_members.get(&group).copied().unwrap_or(0))
    }

    pub(crate) fn newest(&self) -> impl Iterator<Item = (GroupId, Generation)> {
        self.newest.iter().map(|(group, generation)| (*group, *generation))
    }

    /// Takes over a generation from the mount's previous process. Of two such generations the older counts, because
    /// the inherited clock may still belong to the older.
    pub(crate) fn inherit(&mut self, group: GroupId, generation: Generation) {
        let known = self.newest.entry(group).or_insert(generation);
        if generation.number < known.number {
            *known = generation;
        }
    }

    /// Records a node's announcement. If the generation is new, returns the fork: the first index that is now invalid.
    pub(crate) fn learn(&mut self, node: ReplicaId, group: GroupId, generation: Generation) -> Option<LogIndex> {
        self.of_replicas.insert((node, group), generation.number);
        let newest = self.newest.entry(group).or_insert(generation);
        let fork = generation.fork_from(newest.number)?;
        *newest = generation;
        Some(fork)
    }

    /// Whether this position of the node's replica is known to lie beyond a fork.
    pub(crate) fn is_discarded(&self, node: ReplicaId, group: GroupId, index: LogIndex) -> bool {
        let fork = || {
            self.newest
                .get(&group)?
                .fork_from(*self.of_replicas.get(&(node, group))?)
        };
        fork().is_some_and(|fork| index >= fork)
    }
}

/// The positions of the session's last updates of inodes whose policy has `sync`.
#[derive(Debug, Default)]
pub struct UpdatePositions(Mutex<Positions>);

#[derive(Debug, Default)]
struct Positions {
    /// The last update of each inode in each group, until it is merged into `summaries`.
    last_updates: BTreeMap<(InodeId, GroupId), LastUpdate>,
    /// The index of each group's last batch of journal entries.
    last_batches: BTreeMap<GroupId, LogIndex>,
    /// The inodes that have lost an update, each with the logical time of the first report; `None` until then.
    discarded: BTreeMap<InodeId, Option<u64>>,
    /// The summary of each group's older updates: the range of their inodes, and their highest index.
    summaries: BTreeMap<GroupId, (RangeInclusive<InodeId>, LogIndex)>,
    /// Any inode in these ranges may have lost an update.
    doubtful: Vec<RangeInclusive<InodeId>>,
    /// A logical time, which advances with each update and report.
    now: u64,
}

impl Positions {
    fn summarise_old_updates(&mut self) {
        let Positions {
            last_updates,
            last_batches,
            summaries,
            now,
            ..
        } = self;
        for ((ino, group), last) in last_updates.extract_if(.., |_, last| *now - last.at > REMEMBERED_UPDATES) {
            // A journal holds far fewer entries than `REMEMBERED_UPDATES`, so this update is in a batch by now.
            let batch = last_batches
                .get(&group)
                .filter(|_| last.is_journaled)
                .copied()
                .unwrap_or_default();
            let (inodes, index) = summaries.entry(group).or_insert((ino..=ino, LogIndex::ZERO));
            *inodes = ino.min(*inodes.start())..=ino.max(*inodes.end());
            *index = last.index.max(batch).max(*index);
        }
    }

    /// Makes the next wait of each of these inodes fail, even if an earlier loss of the inode has been reported.
    fn mark_discarded(&mut self, inodes: RangeInclusive<InodeId>) {
        if inodes.start() == inodes.end() {
            self.discarded.insert(*inodes.start(), None);
        } else {
            self.discarded.retain(|ino, _| !inodes.contains(ino));
            self.doubtful.push(inodes);
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
struct LastUpdate {
    /// The logical time (`Positions::now`) of the update.
    at: u64,
    /// The highest log index at which an update of the inode is known to have executed.
    index: LogIndex,
    /// Whether a journal has updated the inode. A batch's outcome names no inodes, so any batch may hold that update.
    is_journaled: bool,
}

/// The logical time at which a wait for other regions has started.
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
        let mut positions = self.0.lock();
        positions.now += 1;
        if positions.now.is_multiple_of(REMEMBERED_UPDATES) {
            positions.summarise_old_updates();
        }

        let Positions { last_updates, now, .. } = &mut *positions;
        let directories = op.outline().names.into_iter().map(|name| name.parent.ino);
        for ino in done.inodes().map(|attr| attr.ino).chain(directories) {
            let last = last_updates.entry((ino, group)).or_default();
            last.at = *now;
            change(last);
        }
    }

    /// Marks the inodes whose updates may be lost, because the group has lost its entries from `fork` on.
    pub(crate) fn discard_from(&self, group: GroupId, fork: LogIndex) {
        let mut positions = self.0.lock();
        if let Some((inodes, index)) = positions.summaries.get(&group).cloned()
            && index >= fork
        {
            positions.summaries.remove(&group);
            positions.mark_discarded(inodes);
        }

        let Positions {
            last_updates,
            last_batches,
            discarded,
            ..
        } = &mut *positions;
        let has_lost_batch = last_batches.remove(&group).is_some_and(|index| index >= fork);
        let lost = last_updates.extract_if(.., |(_, home), last| {
            *home == group && (last.index >= fork || (last.is_journaled && has_lost_batch))
        });
        discarded.extend(lost.map(|((ino, _), _)| (ino, None)));
    }

    /// Records that the mount's previous process may have updated this inode, at this index or before.
    pub fn inherit_update(&self, ino: InodeId, group: GroupId, index: LogIndex) {
        self.0.lock().last_updates.insert(
            (ino, group),
            LastUpdate {
                index,
                ..LastUpdate::default()
            },
        );
    }

    /// Takes over one of the previous process's [`UpdatePositions::unreported`].
    pub fn inherit_loss(&self, inodes: RangeInclusive<InodeId>) {
        self.0.lock().mark_discarded(inodes);
    }

    /// The inodes whose next wait may have to fail.
    pub fn unreported(&self) -> Vec<RangeInclusive<InodeId>> {
        let positions = self.0.lock();
        let single = positions.discarded.iter().filter(|(_, reported)| reported.is_none());
        single
            .map(|(ino, _)| *ino..=*ino)
            .chain(positions.doubtful.iter().cloned())
            .collect()
    }

    /// Whether the inode's next wait would fail.
    pub fn has_unreported_loss(&self, ino: InodeId) -> bool {
        let positions = self.0.lock();
        match positions.discarded.get(&ino) {
            Some(reported) => reported.is_none(),
            None => positions.doubtful.iter().any(|inodes| inodes.contains(&ino)),
        }
    }

    /// Call this before a wait, and [`UpdatePositions::report_loss`] after it.
    pub fn start_wait(&self) -> WaitStart {
        WaitStart(self.0.lock().now)
    }

    /// Whether the wait must fail. As with a failed write-back, each loss is reported to the first wait that ends
    /// after it, and to all waits that were under way by then. `on_first` runs at the first report of a loss, before
    /// any later wait can start.
    pub fn report_loss(&self, ino: InodeId, start: WaitStart, on_first: impl FnOnce()) -> bool {
        let Positions {
            discarded,
            doubtful,
            now,
            ..
        } = &mut *self.0.lock();
        if doubtful.iter().any(|inodes| inodes.contains(&ino)) {
            discarded.entry(ino).or_default();
        }

        let Some(reported) = discarded.get_mut(&ino) else {
            return false;
        };
        if reported.is_none() {
            on_first();
        }

        // The first report advances the time, so that exactly the waits that have started before it fail.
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
        let second = Generation {
            number: 2,
            first: LogIndex(50),
        };
        assert_eq!(
            known.learn(
                ReplicaId(1),
                GROUP,
                Generation {
                    number: 1,
                    first: LogIndex(9)
                }
            ),
            None
        );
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
            let last = LastUpdate {
                at: 0,
                index: LogIndex(index),
                is_journaled,
            };
            positions.0.lock().last_updates.insert((InodeId(ino), GROUP), last);
        }
        positions.0.lock().last_batches.insert(GROUP, LogIndex(51));
        let fails = |start| [1, 2, 3].map(|ino| positions.report_loss(InodeId(ino), start, || ()));

        let early = positions.start_wait();
        positions.discard_from(GroupId(2), LogIndex(1));
        assert_eq!(fails(early), [false; 3]);

        positions.discard_from(GROUP, LogIndex(50));
        assert_eq!(fails(positions.start_wait()), [false, true, true]);
        assert_eq!(fails(early), [false, true, true]);
        assert_eq!(fails(positions.start_wait()), [false; 3]);
    }

    #[test]
    fn loss_of_an_update_that_is_only_summarised_is_reported() {
        let positions = UpdatePositions::default();
        positions.inherit_update(InodeId(2), GROUP, LogIndex(50));
        positions.inherit_update(InodeId(3), GROUP, LogIndex(51));
        positions.0.lock().now = 2 * REMEMBERED_UPDATES;
        positions.0.lock().summarise_old_updates();
        assert!(positions.0.lock().last_updates.is_empty());
        let fails = || [1, 2, 3, 4].map(|ino| positions.report_loss(InodeId(ino), positions.start_wait(), || ()));

        positions.discard_from(GROUP, LogIndex(52));
        assert_eq!(fails(), [false; 4]);

        positions.discard_from(GROUP, LogIndex(50));
        assert_eq!(fails(), [false, true, true, false]);
        assert_eq!(fails(), [false; 4]);
    }
}
