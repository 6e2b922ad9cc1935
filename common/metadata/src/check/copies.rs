//! Checks that a group's rows about copies agree with each other, with its policy and with its references.
//!
//! A *copy* is a blob in the bucket of a region other than its *origin*, where it was written. The group's *policy*
//! names the regions that need copies. A copy that is still to be made is *pending*: it has a row in a queue, and the
//! blob's row records its *slot* in that queue.
//!
//! A *slice* is a blob that stands for a range of an object in a *source*, an outside bucket that was imported. It is
//! *unadopted* until it has been copied into its origin's bucket.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use super::{ROWS_AT_ONCE, ScanFact, Subject};
use crate::error::Error;
use crate::rows::copies::{self, BlobCopies, RegionCopy};
use crate::rows::sources::Standing;
use crate::rows::store::Store;
use crate::rows::{self, BlobRow, history, keys};
use crate::wire::copies::{Direction, PendingCopy, Policy};

/// Passes each row of a kind to `look`, whose `Option` is ignored. Unreadable rows are skipped: the scan of the group
/// reports them.
fn each<T: DeserializeOwned>(
    store: &dyn Store,
    kind: u8,
    mut look: impl FnMut(&[u8], T) -> Result<Option<()>, Error>,
) -> Result<(), Error> {
    let mut start = Vec::new();
    loop {
        let page = store.scan(&[kind], &start, ROWS_AT_ONCE)?;
        for (key, value) in &page {
            match rows::decode(key, value).and_then(|row| look(key, row)) {
                Ok(_) | Err(Error::CorruptRow { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let Some((last, _)) = page.last() else { return Ok(()) };
        start = [last, &[0][..]].concat();
    }
}

/// Passes each contradiction to `see`. Checks nothing if a group-wide row is unreadable: the scan reports that.
pub(super) fn check(store: &dyn Store, see: &mut dyn FnMut(ScanFact) -> Result<(), Error>) -> Result<(), Error> {
    let (status, recorder) = match copies::status(store).and_then(|status| Ok((status, history::recorder(store)?))) {
        Err(Error::CorruptRow { .. }) => return Ok(()),
        found => found?,
    };
    let mut wrong = |about, what: String| see(ScanFact::Wrong { about, what }).map(Some);
    let copies_of = |blob| rows::read::<BlobCopies>(store, &keys::copies(blob)).map(Option::unwrap_or_default);

    let suspensions = match copies::suspensions(store) {
        Err(Error::CorruptRow { .. }) => return Ok(()),
        found => found?.regions,
    };

    // Each referenced blob must have exactly the copies that are wanted. That holds only once a new policy has reached
    // the files, by one scan, and their past versions, by another.
    if let Some(Policy {
        regions,
        unscanned: None,
    }) = &status.policy
        && !recorder.is_some_and(|recorder| recorder.applies_policy)
    {
        each(store, keys::BLOB, |key, row: BlobRow| {
            let Some(blob) = keys::blob_of(key).filter(|_| row.references > 0) else {
                return Ok(None);
            };
            let known = copies_of(blob)?;
            let regions = known.applying(regions);
            let standing = rows::sources::unadopted(store, blob)?.map(|slice| slice.standing);
            if matches!(standing, Some(Standing::Exempt | Standing::Gone)) {
                return Ok(None);
            }
            // An unadopted slice also keeps copies that no policy wants, because they may be its last.
            let is_allowed = standing.is_some()
                || known
                    .regions
                    .iter()
                    .all(|copy| copy.is_wanted(blob, regions, &suspensions));
            let is_known = |region: &u16| *region == blob.origin || known.get(*region).is_some();
            if is_allowed && regions.iter().all(is_known) {
                return Ok(None);
            }
            wrong(
                Subject::Blob(blob),
                format!("the copies of blob {blob} do not match the data policy"),
            )
        })?;
    }
    // A blob with copies must be referenced, and each of its slots must have a pending copy.
    each(store, keys::COPIES, |key, row: BlobCopies| {
        let Some(blob) = keys::blob_of(key) else {
            return Ok(None);
        };
        let mut is_right = rows::read(store, &keys::blob(blob))?.is_some_and(|row: BlobRow| row.references > 0);
        if let Some(index_key) = row.index_key(blob) {
            is_right &= store.get(&index_key)?.is_some();
        }
        for RegionCopy {
            region: target, slot, ..
        } in row.regions
        {
            let key = slot.map(|slot| {
                keys::pending(
                    Direction {
                        target,
                        origin: blob.origin,
                    },
                    slot,
                )
            });
            is_right &= key.map_or(Ok(true), |key| store.get(&key).map(|row| row.is_some()))?;
        }
        if is_right {
            return Ok(None);
        }
        wrong(
            Subject::Blob(blob),
            format!("blob {blob} has copies but no reference, or is missing a pending copy"),
        )
    })?;

    // Each pending copy must be in the slot that its blob records, and the totals of each direction must be exact.
    // A direction is a pair of origin and target region. `counted` has its copies in each queue, and their bytes.
    let backlogs: BTreeMap<_, _> = status.backlogs.into_iter().collect();
    let mut counted: BTreeMap<Direction, ([u64; 4], u64)> = backlogs.keys().map(|key| (*key, ([0; 4], 0))).collect();
    each(store, keys::PENDING, |key, PendingCopy { task, .. }| {
        let Some((direction, slot)) = keys::direction_of(key).zip(keys::slot_of(key)) else {
            return Ok(None);
        };
        let (counts, bytes) = counted.entry(direction).or_default();
        counts[slot.queue as usize] += 1;
        *bytes += u64::from(task.blob.len_bytes);
        // Scans of a queue begin at its recorded head, so they would miss an earlier copy.
        let is_reached = backlogs
            .get(&direction)
            .is_some_and(|backlog| backlog.queue(slot.queue).due <= slot.due);
        let blob = task.blob.id;
        if is_reached
            && copies_of(blob)?
                .get(direction.target)
                .is_some_and(|copy| copy.slot == Some(slot))
        {
            return Ok(None);
        }
        wrong(
            Subject::Blob(blob),
            format!("a pending copy of blob {blob} is missing from its queue"),
        )
    })?;
    for (direction, counted) in counted {
        if backlogs
            .get(&direction)
            .map(|backlog| (backlog.queues.map(|head| head.count), backlog.bytes))
            != Some(counted)
        {
            wrong(
                Subject::Group,
                format!("the count of pending copies for {direction:?} is wrong"),
            )?;
        }
    }
    Ok(())
}
