//! The byte ranges locked through this mount, by owner and request, so that a close can release them.
//!
//! The kernel derives an owner's id from an address; for flock(2), that of the open file. A close does not wait for the
//! release, so the next opened file may get the same id meanwhile, and the metadata cannot tell the two apart.
//! Therefore the requests of one owner and inode are serialized, and a closed handle releases only ranges that no later
//! handle has taken over.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use metadata::wire::op::LockRange;
use metadata::wire::types::InodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::fencing::Fence;
use crate::handover::{Handover, Record, Recorded};

/// The whole of a file.
pub const WHOLE: LockRange = LockRange {
    start: 0,
    end: i64::MAX as u64,
};

/// Owners that hold something through this mount, or are about to.
#[derive(Debug, Default)]
pub struct LockOwners {
    owners: Mutex<BTreeMap<(InodeId, u64), Owner>>,
    /// The number of lock requests so far, which is also the latest request's number.
    asked: AtomicU64,
    /// A lock of this mount was given back: waiters need not finish their pause.
    pub released: Notify,
}

#[derive(Debug, Default)]
struct Owner {
    /// The ranges that the owner holds or may hold; sorted and disjoint.
    parts: Vec<Part>,
    /// Serializes the owner's requests.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Number of live [`Call`]s.
    calls: usize,
    /// The latest close of a descriptor whose handle holds some of the owner's locks.
    closed_at: Option<Instant>,
    /// Tells whether the owner's locks have expired with the session. Set from a grant until the owner holds nothing,
    /// or the expiry is noted.
    fence: Option<Fence>,
    /// The record from which the mount's next process learns of this owner.
    recorded: Recorded,
}

/// A range that was locked by one request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Part {
    range: LockRange,
    /// The handle by which it was asked for.
    handle: u64,
    /// The request's number.
    number: u64,
    /// The grant has not been reported to the owner.
    is_unreported: bool,
}

/// Selects which of an owner's locks to release.
#[derive(Clone, Copy, Debug)]
pub enum LockSelector {
    /// Ranges last requested through this handle, which is being released.
    OfHandle(u64),
    /// Ranges last requested up to this request number: the process closes a descriptor.
    UpTo(u64),
    /// Ranges of this request whose grant was never reported.
    Unreported(u64),
}

/// A running operation of one owner on one inode.
pub struct Call<'a> {
    owners_of: &'a LockOwners,
    key: (InodeId, u64),
    /// Held from before an update is sent until its result is recorded.
    pub turn: Arc<tokio::sync::Mutex<()>>,
}

impl LockOwners {
    /// While the call lives, the owner counts as possibly holding locks.
    pub fn begin(&self, key: (InodeId, u64)) -> Call<'_> {
        let mut owners = self.owners.lock();
        let owner = owners.entry(key).or_default();
        owner.calls += 1;
        Call {
            owners_of: self,
            key,
            turn: owner.turn.clone(),
        }
    }

    /// A number for another request.
    pub fn next(&self) -> u64 {
        self.asked.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The latest request's number.
    pub fn last(&self) -> u64 {
        self.asked.load(Ordering::Relaxed)
    }

    /// True if the owner holds something, or is about to.
    pub fn contains(&self, key: (InodeId, u64)) -> bool {
        self.owners.lock().contains_key(&key)
    }

    /// The owners that hold locks through that handle, or may be about to.
    pub fn owners(&self, ino: InodeId, handle: u64) -> Vec<u64> {
        let owners = self.owners.lock();
        let is_by = |owner: &Owner| owner.calls > 0 || owner.parts.iter().any(|part| part.handle == handle);
        owners
            .range(keys_of(ino))
            .filter(|(_, owner)| is_by(owner))
            .map(|((_, owner), _)| *owner)
            .collect()
    }

    /// The fence of the locks on a file.
    pub fn fence(&self, ino: InodeId) -> Option<Fence> {
        self.owners
            .lock()
            .range(keys_of(ino))
            .find_map(|(_, owner)| owner.fence.clone())
    }

    /// Passes the handles of expired locks to `note`, once, and returns their files. The ranges are still released as
    /// usual: a deposed primary may deny a session that lives.
    pub fn take_expired(&self, note: impl Fn(InodeId, u64)) -> BTreeSet<InodeId> {
        let mut inodes = BTreeSet::new();
        for (&(ino, _), owner) in self.owners.lock().iter_mut() {
            if owner.fence.take_if(|fence| fence.has_expired()).is_some() {
                owner.parts.iter().for_each(|part| note(ino, part.handle));
                inodes.insert(ino);
            }
        }
        inodes
    }

    /// Records that a descriptor of this handle was closed.
    pub fn note_close(&self, ino: InodeId, handle: u64) {
        for (_, owner) in self.owners.lock().range_mut(keys_of(ino)) {
            if owner.parts.iter().any(|part| part.handle == handle) {
                owner.closed_at = Some(Instant::now());
            }
        }
    }

    /// The latest [`LockOwners::note_close`] among the other owners that hold some of the range.
    pub fn last_close(&self, ino: InodeId, asker: u64, range: LockRange) -> Option<Instant> {
        let owners = self.owners.lock();
        let others = owners
            .range(keys_of(ino))
            .filter(|((_, id), owner)| *id != asker && overlap(&owner.parts, range));
        others.filter_map(|(_, owner)| owner.closed_at).max()
    }
}

fn keys_of(ino: InodeId) -> RangeInclusive<(InodeId, u64)> {
    (ino, 0)..=(ino, u64::MAX)
}

fn overlap(parts: &[Part], range: LockRange) -> bool {
    parts
        .iter()
        .any(|part| part.range.start <= range.end && range.start <= part.range.end)
}

impl Call<'_> {
    /// True if some of the range may be held.
    pub fn holds(&self, range: LockRange) -> bool {
        self.with(|parts| overlap(parts, range))
    }

    /// The ranges to release: the whole file if all of the owner's locks are selected.
    pub fn ranges(&self, which: LockSelector) -> Vec<LockRange> {
        let is_selected = |part: &Part| match which {
            LockSelector::OfHandle(handle) => part.handle == handle,
            LockSelector::UpTo(last) => part.number <= last,
            LockSelector::Unreported(number) => part.number == number && part.is_unreported,
        };
        self.with(|parts| match parts.iter().filter(|part| is_selected(part)).count() {
            0 => Vec::new(),
            all if all == parts.len() => vec![WHOLE],
            _ => parts
                .iter()
                .filter(|part| is_selected(part))
                .map(|part| part.range)
                .collect(),
        })
    }

    /// Tells a successor of this process that the owner may hold locks. Call it before one is requested.
    pub fn record(&self, handover: Handover, handle: u64) {
        let (ino, owner) = self.key;
        self.owners_of.owners.lock().entry(self.key).or_default().recorded =
            handover.record(Record::Lock { ino, owner, handle });
    }

    /// Records that the range is locked, or may be. The caller holds `turn`.
    pub fn note_locked(&self, range: LockRange, handle: u64, number: u64) {
        self.with(|parts| {
            lock(
                parts,
                Part {
                    range,
                    handle,
                    number,
                    is_unreported: true,
                },
            )
        });
    }

    /// Records the fence under which a lock was granted.
    pub fn note_fence(&self, fence: Option<Fence>) {
        self.owners_of.owners.lock().entry(self.key).or_default().fence = fence;
    }

    /// Records that this request's grant is reported to the owner.
    pub fn note_reported(&self, number: u64) {
        self.with(|parts| {
            for part in parts.iter_mut().filter(|part| part.number == number) {
                part.is_unreported = false;
            }
        });
    }

    /// Records that the range is free. The caller holds `turn`.
    pub fn note_unlocked(&self, range: LockRange) {
        self.with(|parts| drop(cut(parts, range)));
        if self.with(|parts| parts.is_empty()) {
            self.note_fence(None);
        }
        self.owners_of.released.notify_waiters();
    }

    fn with<T>(&self, look: impl FnOnce(&mut Vec<Part>) -> T) -> T {
        // The entry stays as long as a call does.
        look(&mut self.owners_of.owners.lock().entry(self.key).or_default().parts)
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        let mut owners = self.owners_of.owners.lock();
        if let Some(owner) = owners.get_mut(&self.key) {
            owner.calls -= 1;
            if owner.calls == 0 && owner.parts.is_empty() {
                owners.remove(&self.key);
            }
        }
    }
}

/// Removes the range from `parts`, splitting those that cross its ends. Returns the removed pieces in order.
fn cut(parts: &mut Vec<Part>, range: LockRange) -> Vec<Part> {
    let (mut inside, mut outside) = (Vec::new(), Vec::with_capacity(parts.len() + 1));
    for part in std::mem::take(parts) {
        let LockRange { start, end } = part.range;
        let (from, to) = (start.max(range.start), end.min(range.end));
        if from > to {
            outside.push(part);
            continue;
        }
        inside.push(Part {
            range: LockRange { start: from, end: to },
            ..part
        });
        if start < from {
            outside.push(Part {
                range: LockRange { start, end: from - 1 },
                ..part
            });
        }
        if end > to {
            outside.push(Part {
                range: LockRange { start: to + 1, end },
                ..part
            });
        }
    }
    *parts = outside;
    inside
}

/// Gives the whole range of `new` to that request. Bytes whose earlier grant was reported stay reported, so that the
/// release of an unreported grant does not take them from their owner.
fn lock(parts: &mut Vec<Part>, new: Part) {
    // The first byte of the range that no new part covers yet.
    let mut next = Some(new.range.start);
    for old in cut(parts, new.range) {
        let LockRange { start, end } = old.range;
        if let Some(free) = next.filter(|free| *free < start) {
            parts.push(Part {
                range: LockRange {
                    start: free,
                    end: start - 1,
                },
                ..new
            });
        }
        parts.push(Part {
            range: old.range,
            is_unreported: old.is_unreported,
            ..new
        });
        next = end.checked_add(1);
    }
    if let Some(free) = next.filter(|free| *free <= new.range.end) {
        parts.push(Part {
            range: LockRange {
                start: free,
                end: new.range.end,
            },
            ..new
        });
    }
    parts.sort_unstable_by_key(|part| part.range.start);
    // Merge neighbours, so that there are never many more parts than locks.
    parts.dedup_by(|next, last| {
        let is_one = Part {
            range: last.range,
            ..*next
        } == *last
            && last.range.end.checked_add(1) == Some(next.range.start);
        if is_one {
            last.range.end = next.range.end;
        }
        is_one
    });
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: (InodeId, u64) = (InodeId(5), 7);

    fn range(start: u64, end: u64) -> LockRange {
        LockRange { start, end }
    }

    #[test]
    fn each_request_is_given_back_without_those_around_it() {
        let held = LockOwners::default();
        let call = held.begin(KEY);
        call.note_locked(range(0, 9), 1, 1);
        call.note_reported(1);
        call.note_locked(range(5, 19), 2, 2);
        assert_eq!(call.ranges(LockSelector::OfHandle(1)), [range(0, 4)]);
        assert_eq!(call.ranges(LockSelector::OfHandle(2)), [range(5, 9), range(10, 19)]);
        assert_eq!(call.ranges(LockSelector::UpTo(1)), [range(0, 4)]);
        assert_eq!(
            call.ranges(LockSelector::Unreported(2)),
            [range(10, 19)],
            "the rest was its owner's before"
        );
        assert_eq!(call.ranges(LockSelector::UpTo(2)), [WHOLE]);
        call.note_unlocked(range(0, 9));
        assert!(!call.holds(range(0, 9)) && call.holds(range(0, 10)));
        assert_eq!(call.ranges(LockSelector::Unreported(2)), [WHOLE], "all that is left");
        // A second unreported grant does not make the first one reported.
        call.note_locked(range(10, 19), 2, 3);
        assert_eq!(
            (
                call.ranges(LockSelector::Unreported(2)),
                call.ranges(LockSelector::Unreported(3))
            ),
            (vec![], vec![WHOLE])
        );
        call.note_reported(3);
        assert!(call.ranges(LockSelector::Unreported(3)).is_empty());
        call.note_unlocked(WHOLE);
        drop(call);
        assert!(!held.contains(KEY) && held.owners(KEY.0, 2).is_empty());
    }

    #[test]
    fn repeated_locks_of_one_range_are_one_part() {
        let held = LockOwners::default();
        let call = held.begin(KEY);
        for number in 1..100 {
            call.note_locked(range(number % 3, 100), 1, number);
        }
        assert!(call.with(|parts| parts.len()) <= 4);
    }

    proptest! {
        #[test]
        fn parts_agree_with_a_list_of_bytes(steps in proptest::collection::vec((any::<bool>(), any::<bool>(), 0..20_u64, 0..20_u64), 1..40)) {
            let mut parts = Vec::new();
            let mut bytes = [None::<(u64, bool)>; 20];
            for (number, (locks, is_told, a, b)) in (1..).zip(steps) {
                let range = range(a.min(b), a.max(b));
                let touched = &mut bytes[range.start as usize..=range.end as usize];
                if locks {
                    lock(&mut parts, Part { range, handle: 1, number, is_unreported: true });
                    let is_unreported = |byte: &Option<(u64, bool)>| !is_told && byte.is_none_or(|(_, untold)| untold);
                    touched.iter_mut().for_each(|byte| *byte = Some((number, is_unreported(byte))));
                    if is_told {
                        parts.iter_mut().filter(|part| part.number == number).for_each(|part| part.is_unreported = false);
                    }
                } else {
                    cut(&mut parts, range);
                    touched.fill(None);
                }
                let mut seen = [None; 20];
                for part in &parts {
                    for at in part.range.start..=part.range.end {
                        prop_assert!(seen[at as usize].replace((part.number, part.is_unreported)).is_none(), "they overlap");
                    }
                }
                prop_assert_eq!(seen, bytes);
            }
        }
    }
}
