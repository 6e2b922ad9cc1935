//! Reads byte-range locks, and finds their conflicts.

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, LockRow, keys};
use crate::wire::op::{LockKind, LockRange};

/// The locks in the row `key`, which has either the `fcntl` locks or the `flock` locks of one inode. A closed session's
/// locks are deleted in steps, and those that still remain are left out.
pub(crate) fn open_locks(store: &dyn Store, key: &[u8]) -> Result<Vec<LockRow>, Error> {
    let mut held: Vec<LockRow> = rows::read(store, key)?.unwrap_or_default();
    // The `unfinished` row exists only while some deletion is under way. Without it, no session needs to be checked.
    if !held.is_empty() && store.get(&keys::unfinished())?.is_some() {
        let mut open = Vec::with_capacity(held.len());
        for lock in held {
            if store.get(&keys::closing(lock.session))?.is_none() {
                open.push(lock);
            }
        }
        held = open;
    }
    Ok(held)
}

/// The first lock of another owner that is in the way.
pub(crate) fn conflict(held: &[LockRow], wanted: &LockRow) -> Option<LockRow> {
    let in_the_way = |lock: &&LockRow| {
        (lock.session, lock.owner) != (wanted.session, wanted.owner)
            && overlaps(lock.range, wanted.range)
            && (lock.kind == LockKind::Write || wanted.kind == LockKind::Write)
    };
    held.iter()
        .filter(in_the_way)
        .min_by_key(|lock| (lock.range.start, lock.session, lock.owner))
        .copied()
}

pub(crate) fn overlaps(a: LockRange, b: LockRange) -> bool {
    a.start <= b.end && b.start <= a.end
}
