//! Reads a group's policy, the [copies](crate::wire::copies) of its blobs, and the queues of those that are pending.
//!
//! A blob is written to the bucket of one region, its *origin*, and policies ask for copies in others. Each
//! *direction*, an origin with a target, has four queues of pending copies, each ordered by when they are due. A copy
//! waits in `New`, or in `Old` if its blob is older than the policy or was lost. A replicator *claims* a batch, which
//! moves to `Claimed` until it is reported. A copy that has failed waits in `Failed` for another attempt.
//!
//! There may be millions of pending copies, so no function here reads a whole queue. A direction's *backlog* has the
//! totals, and the place at which each queue begins.

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::rows::keys::Slot;
use crate::rows::store::Store;
use crate::rows::{self, keys};
use crate::wire::copies::{
    Backlog, CopyStatus, Debt, Direction, Obligations, PendingCopy, Places, Policy, Queue, QueueHead, REGIONS_MAX,
    TASKS_MAX, Uncovered,
};
use crate::wire::suspension::{GroupSuspensions, Suspensions};
use crate::wire::types::{BlobId, TimeNs};

/// Most pending copies in one answer.
const LISTED_MAX: usize = 100;

/// The copies of one blob that its group refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<RegionCopy>", into = "Vec<RegionCopy>")]
pub struct BlobCopies {
    /// By region. The origin is among them only while it lacks the blob.
    pub regions: Vec<RegionCopy>,
    /// The files that use the blob leave the volume's regions out. The blob has to know that itself, because history keeps
    /// it when those files are gone.
    pub skips_volume: bool,
}

/// The layout of [`BlobCopies`] is older than `skips_volume`, which is stored as this last entry. No region has its number.
const SKIPS_VOLUME_ENTRY: RegionCopy = RegionCopy {
    region: u16::MAX,
    slot: None,
    is_pinned: false,
};

impl From<BlobCopies> for Vec<RegionCopy> {
    fn from(mut copies: BlobCopies) -> Vec<RegionCopy> {
        if copies.skips_volume {
            copies.regions.push(SKIPS_VOLUME_ENTRY);
        }
        copies.regions
    }
}

impl From<Vec<RegionCopy>> for BlobCopies {
    fn from(mut regions: Vec<RegionCopy>) -> BlobCopies {
        let skips_volume = regions.pop_if(|last| *last == SKIPS_VOLUME_ENTRY).is_some();
        BlobCopies { regions, skips_volume }
    }
}

/// A region that has a blob, or is to get it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionCopy {
    /// The region's number.
    pub region: u16,
    /// The place of the pending copy in its queue; `None` if the region has the blob.
    pub slot: Option<Slot>,
    /// A file's own policy has asked for this copy, so it stays whatever the volume's policy says.
    pub is_pinned: bool,
}

impl RegionCopy {
    /// True if a policy asks for this copy of `blob`. `volume` has the volume's regions, if those apply to the blob.
    pub(crate) fn is_wanted(&self, blob: BlobId, volume: &[u16], suspensions: &Suspensions) -> bool {
        self.is_pinned
            || self.region == blob.origin
            || volume.contains(&self.region)
            || suspensions.is_substitute(self.region)
    }
}

impl BlobCopies {
    /// The key of the blob's entry in the index of those that leave the volume's regions out, if it does.
    pub(crate) fn index_key(&self, blob: BlobId) -> Option<Vec<u8>> {
        if !self.skips_volume {
            return None;
        }
        let has_no_copy = self.regions.iter().all(|copy| copy.region == blob.origin);
        Some(keys::confined(blob, has_no_copy))
    }

    /// The volume's regions if they apply to the blob, or else none.
    pub(crate) fn applying<'v>(&self, volume: &'v [u16]) -> &'v [u16] {
        if self.skips_volume { &[] } else { volume }
    }

    pub(crate) fn get(&self, region: u16) -> Option<&RegionCopy> {
        self.regions.iter().find(|copy| copy.region == region)
    }
}

/// Reads a group's policy and totals.
pub fn status(store: &dyn Store) -> Result<CopyStatus, Error> {
    let mut backlogs = Vec::new();
    for (key, value) in store.scan(&[keys::BACKLOG], &[], REGIONS_MAX * REGIONS_MAX)? {
        let backlog = rows::decode(&key, &value)?;
        backlogs.push((keys::direction_of(&key).ok_or(Error::CorruptRow { key })?, backlog));
    }
    Ok(CopyStatus {
        policy: policy(store)?,
        backlogs,
    })
}

/// The regions of a blob that the group refers to.
pub(crate) fn places(store: &dyn Store, blob: BlobId) -> Result<Places, Error> {
    let known: BlobCopies = rows::read(store, &keys::copies(blob))?.unwrap_or_default();
    let mut places = Places::default();
    // An imported blob is only in the bucket that it was imported from, until it is *adopted*: copied to its origin.
    let is_in_origin = known.get(blob.origin).is_none() && rows::sources::unadopted(store, blob)?.is_none();
    places.stored.extend(is_in_origin.then_some(blob.origin));
    for RegionCopy { region, slot, .. } in known.regions {
        match slot {
            Some(slot) => places.pending.push((region, slot.number)),
            None => places.stored.push(region),
        }
    }
    places.stored.sort_unstable();
    Ok(places)
}

/// The group's copy of the volume's policy; `None` if it has never had one.
pub fn policy(store: &dyn Store) -> Result<Option<Policy>, Error> {
    rows::read(store, &keys::policy())
}

/// For each region that has got another bucket, the [generation](crate::wire::types::BlobId::bucket_generation) that
/// its last change has begun.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketGenerations(pub std::collections::BTreeMap<u16, u8>);

pub(crate) fn bucket_generations(store: &dyn Store) -> Result<BucketGenerations, Error> {
    Ok(rows::read(store, &keys::bucket_generations())?.unwrap_or_default())
}

pub(crate) fn suspensions(store: &dyn Store) -> Result<GroupSuspensions, Error> {
    Ok(rows::read(store, &keys::suspensions())?.unwrap_or_default())
}

pub(crate) fn backlog(store: &dyn Store, direction: Direction) -> Result<Backlog, Error> {
    Ok(rows::read(store, &keys::backlog(direction))?.unwrap_or_default())
}

/// The first pending copies of a queue, for operators.
pub(crate) fn first_pending(store: &dyn Store, direction: Direction, queue: Queue) -> Result<Vec<PendingCopy>, Error> {
    let listed = queued(
        store,
        direction,
        queue,
        backlog(store, direction)?.queue(queue),
        LISTED_MAX,
    )?;
    Ok(listed.into_iter().map(|(_, copy)| copy).collect())
}

/// The first `limit` pending copies of a queue.
pub fn queued(
    store: &dyn Store,
    direction: Direction,
    queue: Queue,
    head: QueueHead,
    limit: usize,
) -> Result<Vec<(Slot, PendingCopy)>, Error> {
    let limit = limit.min(usize::try_from(head.count).unwrap_or(usize::MAX));
    if limit == 0 {
        return Ok(Vec::new());
    }
    let start = keys::pending(
        direction,
        Slot {
            queue,
            due: head.due,
            number: 0,
        },
    );
    let mut found = Vec::new();
    for (key, value) in store.scan(&keys::queue(direction, queue), &start, limit)? {
        let copy = rows::decode(&key, &value)?;
        found.push((keys::slot_of(&key).ok_or(Error::CorruptRow { key })?, copy));
    }
    Ok(found)
}

/// What the group still has to do before its policies are met. A *debt* describes the copies that one region lacks.
///
/// The debts are estimated from the head of each queue, where the copies are that have been due for longest.
pub fn obligations(store: &dyn Store) -> Result<Obligations, Error> {
    let CopyStatus { policy, backlogs } = status(store)?;
    let Policy { regions, unscanned } = policy.unwrap_or_default();

    let mut debts = Vec::new();
    for (direction, backlog) in backlogs.into_iter().filter(|(_, backlog)| backlog.pending() > 0) {
        let mut debt = Debt {
            target: direction.target,
            since: TimeNs(i64::MAX),
            ..Debt::default()
        };
        for queue in Queue::ALL {
            // Claimed copies are ordered by when their claims expire, and not by age, so a few whole claims are read.
            let limit = if queue == Queue::Claimed { 4 * TASKS_MAX } else { 1 };
            for (_, copy) in queued(store, direction, queue, backlog.queue(queue), limit)? {
                debt.since = debt.since.min(copy.since);
                debt.has_failed |= copy.failures > 0;
                // A copy keeps a `reason` when it leaves `Old`, and gets one when it fails.
                debt.is_backfill |= queue == Queue::Old || !copy.reason.is_empty();
            }
        }
        debts.push(debt);
    }

    // A small file may still be only in the log. Its blob does not exist yet, so no queue has its copies.
    let uploads = rows::compaction::upload_debts(store)?;
    debts.extend(uploads.into_iter().map(|(target, since)| Debt {
        target,
        since,
        ..Debt::default()
    }));

    let has_uncovered = !uncovered(store, 1)?.is_empty();
    Ok(Obligations {
        policy: regions,
        // A new policy is still being applied to the older files.
        is_scanning: unscanned.is_some(),
        debts,
        has_uncovered,
        has_blobs_without_copy: !store.scan(&keys::CONFINED_TO_ORIGIN, &[], 1)?.is_empty(),
        suspensions: suspensions(store)?,
    })
}

/// The first of the inodes that were moved or linked into a directory, and lack the policy that its new files inherit.
pub(crate) fn uncovered(store: &dyn Store, limit: usize) -> Result<Vec<Uncovered>, Error> {
    store
        .scan(&[keys::UNCOVERED], &[], limit)?
        .iter()
        .map(|(key, value)| rows::decode(key, value))
        .collect()
}
