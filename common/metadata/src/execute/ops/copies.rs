//! Keeps the rows of [copies](crate::wire::copies) in line with the policy, the references and the replicators'
//! reports.
//!
//! A blob is written to the bucket of one region, its *origin*. The policies of the volume and of its file name further
//! regions that need a *copy*. The update that refers to the blob also queues the missing copies as *pending*, so that
//! no crash can lose the request. Each *direction* (origin and target) has its own queues, and a *slot* is a place in
//! one. A replicator *claims* pending copies for a while, makes them, and reports the results.
//!
//! A copy is *pinned* if a file's own policy has asked for it; it then stays whatever the volume's policy says. A region
//! that was given up is *suspended*, and its *substitute*, if it has one, gets its copies too.
//!
//! A file can leave the volume's regions out. Its blobs are marked so, unless another file or a past version uses them too.
//!
//! A *slice* is a blob that stands for a range of an object in a *source*, an outside bucket that was imported. It is
//! *unadopted* until it has been copied into its origin's bucket. A *tick* is a log entry that continues long work.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use multicast::levels::{
    BUCKET_GENERATION_LEVEL, ENFORCEMENT_LEVEL, IMPORT_RECORDS_LEVEL, REGISTRY_LEVEL, VOLUME_POLICY_LEVEL,
};

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::copies::{self, BlobCopies, RegionCopy};
use crate::rows::history::references;
use crate::rows::keys::{self, Slot};
use crate::rows::pieces::pieces_from;
use crate::rows::sources::Standing;
use crate::rows::{self, BlobRow};
use crate::wire::contribution::Rank;
use crate::wire::copies::{
    BACKFILL, Backlog, Claim, CopyReport, CopyTask, Direction, InodePolicy, POLICY_XATTR, PendingCopy, Policy, Queue,
    TASKS_MAX,
};
use crate::wire::op::XattrCondition;
use crate::wire::outcome::{Done, Errno};
use crate::wire::sources::SourceState;
use crate::wire::suspension::{GroupSuspensions, Suspensions};
use crate::wire::types::{Attr, BlobId, BlobRef, InodeId, NodeRef, TimeNs};
use crate::wire::values::{ExtentRow, Source};

/// A writer that waits for copies makes them itself. Replicators leave them to the writer for this long.
const WRITER_FIRST_MS: u64 = 5000;
/// The pause after a copy's first failure. It doubles with each further one.
const PAUSE_FIRST_MS: u64 = 5000;
const PAUSE_MAX_MS: u64 = 3_600_000;
/// An extent costs about this many rows when the policy has changed.
pub(super) const ROWS_PER_EXTENT: usize = 8;
/// The queues in the order in which a claim takes from them, each with the divisor of the claim's limits. Failed and
/// old copies first get up to a quarter each, so that new ones cannot starve them, and at the end whatever is left.
const SHARES: [(Queue, u64); 6] = [
    (Queue::Claimed, 1),
    (Queue::Failed, 4),
    (Queue::Old, 4),
    (Queue::New, 1),
    (Queue::Old, 1),
    (Queue::Failed, 1),
];

/// How a group has come by a reference to a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reference {
    /// An update has written the extent here.
    Written,
    /// The file has moved here from another group.
    Arrived,
    /// The extent is older than the policy, which is now applied to it.
    Scanned,
}

impl Namespace<'_> {
    /// Sets the group's copy of the volume's policy. If its regions change, ticks scan all extents from the beginning.
    pub(crate) fn set_data(&mut self, regions: &[u16]) -> OpResult<Done> {
        let before = copies::policy(self.store)?.unwrap_or_default();
        let unscanned = if before.regions == regions {
            before.unscanned
        } else {
            Some((InodeId(0), 0))
        };
        self.put(
            keys::policy(),
            rows::encode(&Policy {
                regions: regions.to_vec(),
                unscanned,
            }),
        )?;
        if before.regions != regions {
            self.apply_policy_to_history()?;
        }
        Ok(Done::Nothing)
    }

    /// Replaces the suspended regions `before` by `regions`. A substitute that comes or goes changes where blobs are
    /// wanted, as a new policy does.
    pub(super) fn suspend(&mut self, before: &Suspensions, regions: &Suspensions) -> OpResult<Done> {
        self.put(
            keys::suspensions(),
            rows::encode(&GroupSuspensions {
                regions: regions.clone(),
                since: self.now,
            }),
        )?;

        // A new group must stay without a policy row, or it would not inherit the root's policy.
        let has_blobs = !self.store.scan(&[keys::BLOB], &[keys::BLOB], 1)?.is_empty();
        if has_blobs && before.0.values().chain(regions.0.values()).any(Option::is_some) {
            self.rescan_for_copies()?;
        }
        Ok(Done::Nothing)
    }

    /// Has ticks go through all present and past extents again, although the policy is the same.
    pub(super) fn rescan_for_copies(&mut self) -> Result<(), Error> {
        let policy = copies::policy(self.store)?.unwrap_or_default();
        self.put(
            keys::policy(),
            rows::encode(&Policy {
                unscanned: Some((InodeId(0), 0)),
                ..policy
            }),
        )?;
        self.apply_policy_to_history()
    }

    /// Applies a changed policy to some more extents. Those that are written meanwhile follow it by themselves.
    pub(crate) fn scan_for_copies(&mut self) -> Result<(), Error> {
        let Some(Policy {
            regions,
            unscanned: Some((ino, end)),
        }) = copies::policy(self.store)?
        else {
            return Ok(());
        };
        let step = self.step_rows.div_ceil(ROWS_PER_EXTENT);
        // One extent more than the step takes, which tells where the next step begins.
        let mut page = self.store.scan(&[keys::EXTENT], &keys::extent(ino, end), step + 1)?;
        let mut unscanned = None;
        if let Some((key, _)) = page.split_off(step.min(page.len())).pop() {
            let next = keys::number_at(&key, 1).map(InodeId).zip(keys::end_of_extent(&key));
            unscanned = Some(next.ok_or(Error::CorruptRow { key })?);
        }

        let has_substitutes = copies::suspensions(self.store)?.regions.0.values().any(Option::is_some);
        for (key, value) in page {
            if let ExtentRow {
                source: Source::Blob(range),
                ..
            } = rows::decode(&key, &value)?
            {
                // A substitute also stands in where a file's own policy names the lost region. And a slice may have
                // been exempt from that policy so far.
                let may_be_exempt = self.level >= IMPORT_RECORDS_LEVEL && range.blob.slice().is_some();
                // A blob may have been marked while no copy showed that this file uses it too.
                let is_marked = self.level >= VOLUME_POLICY_LEVEL && self.copies_of(range.blob.id)?.skips_volume;
                let mut own = InodePolicy::default();
                if (has_substitutes || may_be_exempt || is_marked)
                    && let Some(ino) = keys::number_at(&key, 1)
                    && let Some(file) = self.inode(InodeId(ino))?
                {
                    own = self.inode_policy(&file.attr)?;
                    if !own.skips_volume {
                        self.mark(range.blob.id, false)?;
                    }
                }
                self.want_copies(&range.blob, &own, Reference::Scanned)?;
            }
        }
        self.put(keys::policy(), rows::encode(&Policy { regions, unscanned }))
    }

    /// Sets an inode's policy, and applies it to some of a file's pieces from an offset on.
    pub(crate) fn set_inode_data(&mut self, node: NodeRef, policy: &InodePolicy, from: u64) -> OpResult<Done> {
        let row = self.subject(node)?;
        let present = self.inode_policy(&row.attr)?;
        // The sender may have read the policy before a rename gave the inode the volume's regions back.
        let policy = &InodePolicy {
            skips_volume: policy.skips_volume && present.skips_volume,
            ..policy.clone()
        };
        if present != *policy {
            self.put_inode_policy(node, policy)?;
        }

        let step = self.step_rows.div_ceil(ROWS_PER_EXTENT);
        let page = if row.extents == 0 {
            Vec::new()
        } else {
            pieces_from(self.store, node.ino, from, step)?
        };
        let mut counts: BTreeMap<&BlobRef, u64> = BTreeMap::new();
        for piece in &page {
            if let Source::Blob(range) = &piece.source {
                *counts.entry(&range.blob).or_default() += 1;
            }
        }
        for (blob, count) in counts {
            // Unpin the copies only if no other extent uses the blob: another file's policy may have pinned them.
            let is_sole_user = references::live(self.store, blob.id)? == count;
            if is_sole_user {
                self.pin(blob.id, |_| false)?;
            }
            // A past version may be that of a file which follows the volume's policy.
            let may_leave_volume = is_sole_user && references::past(self.store, blob.id)? == 0;
            if may_leave_volume || !policy.skips_volume {
                self.mark(blob.id, policy.skips_volume)?;
            }
            self.want_copies(blob, policy, Reference::Scanned)?;
        }
        Ok(Done::Staged {
            upto: page.last().map_or(from, |piece| piece.end),
            end: page.len() < step,
        })
    }

    /// Replaces an inode's policy, without applying it to any piece.
    pub(super) fn put_inode_policy(&mut self, node: NodeRef, policy: &InodePolicy) -> OpResult<Done> {
        let mut row = self.subject(node)?;
        row.attr.set_waits_for_copies(policy.sync > 0);
        self.put_inode(&row)?;
        let name = Bytes::from_static(POLICY_XATTR);
        if policy.is_empty() {
            self.remove_xattr(self.now, node, &name)
        } else {
            self.set_xattr(self.now, node, &name, &rows::encode(policy).into(), XattrCondition::Any)
        }
    }

    /// Gives up the pinned copies of a blob that the only file which uses it does not ask for.
    pub(super) fn unpin_unwanted(&mut self, blob: &BlobRef, file: &Attr) -> Result<(), Error> {
        let own = self.inode_policy(file)?;
        if self
            .copies_of(blob.id)?
            .regions
            .iter()
            .all(|copy| !copy.is_pinned || own.regions.contains(&copy.region))
        {
            return Ok(());
        }
        self.pin(blob.id, |_| false)?;
        self.want_copies(blob, &own, Reference::Scanned)
    }

    /// An inode's own policy.
    pub(super) fn inode_policy(&self, attr: &Attr) -> Result<InodePolicy, Error> {
        let value = self.policy_xattr(attr)?;
        Ok(value
            .map(|value| InodePolicy::decode(&value))
            .transpose()?
            .unwrap_or_default())
    }

    /// An inode's own policy in its encoded form, as it is stored and inherited.
    pub(super) fn policy_xattr(&self, attr: &Attr) -> Result<Option<Bytes>, Error> {
        if attr.xattrs == 0 {
            return Ok(None);
        }
        Ok(self.store.get(&keys::xattr(attr.ino, POLICY_XATTR))?.map(Bytes::from))
    }

    /// Requests the missing copies of a blob to which an extent of a file with the policy `own` refers. Also pins those
    /// that `own` names, and forgets those that no policy wants.
    pub(super) fn want_copies(&mut self, blob: &BlobRef, own: &InodePolicy, how: Reference) -> Result<(), Error> {
        if how != Reference::Scanned && own.skips_volume {
            self.mark_unless_volume_wants(blob.id)?;
        }
        if !self.subject_to_policies(blob, own, how)? {
            return Ok(());
        }
        let source_state = self.state_if_unadopted(blob)?;
        let is_adopting = source_state.is_some_and(|state| state != SourceState::Open);

        let volume = copies::policy(self.store)?;
        if volume.is_none() && own.regions.is_empty() && how != Reference::Scanned && !is_adopting {
            return Ok(());
        }

        let volume = volume.unwrap_or_default().regions;
        let origin = blob.id.origin;
        let mut known = self.copies_of(blob.id)?;
        if known.skips_volume && how != Reference::Scanned && !own.skips_volume {
            known.skips_volume = false;
            self.mark(blob.id, false)?;
        }
        let suspensions = copies::suspensions(self.store)?.regions;
        let named = known.applying(&volume).iter().chain(&own.regions).copied();
        // For an extent that only history keeps, `own` is empty. Its pinned copies and its origin then show where the
        // file's policy has wanted it.
        let pinned = known
            .regions
            .iter()
            .filter(|copy| copy.is_pinned && own.regions.is_empty());
        let kept_in = named.clone().chain(pinned.flat_map(|copy| [copy.region, origin]));
        let mut wanted = BTreeSet::from_iter(named.chain(kept_in.filter_map(|region| suspensions.stand_in(region))));

        // The origin has every blob but an unadopted slice. Such a slice is copied there if its source is being
        // adopted, or if the file's policy has `sync`: that counts on the origin having the blob, and a source cannot
        // stand in for it, because the cluster does not control the source.
        if source_state.is_none() {
            wanted.remove(&origin);
        } else if is_adopting || own.sync > 0 {
            wanted.insert(origin);
        }

        for target in wanted.into_iter().filter(|region| known.get(*region).is_none()) {
            if how == Reference::Arrived && self.level >= ENFORCEMENT_LEVEL {
                self.take_over_debt(blob, target)?;
                continue;
            }
            // The queue with the milliseconds until the copy is due, and whether the target may have the blob already.
            let (queue, may_exist) = match how {
                // Imports may be vast, so new blobs must not wait for them, and no promise may count them as new.
                Reference::Written if source_state.is_some() => ((Queue::Old, 0), false),
                // The writer makes these copies itself, unless it is a tenant: tenants cannot copy blobs.
                Reference::Written if own.sync > 0 && self.command.scope.is_none() => {
                    ((Queue::New, WRITER_FIRST_MS), true)
                }
                Reference::Written => ((Queue::New, 0), false),
                Reference::Arrived => ((Queue::New, 0), true),
                Reference::Scanned => ((Queue::Old, 0), true),
            };
            self.request(blob, target, queue, may_exist)?;
        }

        self.pin(blob.id, |copy| copy.is_pinned || own.regions.contains(&copy.region))?;
        self.forget_unwanted(blob, &volume, &suspensions)
    }

    /// Sets whether a blob leaves the volume's regions out. The caller must then bring its copies in line.
    fn mark(&mut self, blob: BlobId, skips_volume: bool) -> Result<(), Error> {
        let mut known = self.copies_of(blob)?;
        if known.skips_volume == skips_volume {
            return Ok(());
        }
        known.skips_volume = skips_volume;
        if !skips_volume {
            self.update_index(blob, &known)?;
        }
        self.put_copies(blob, &known)
    }

    /// Marks a blob that a file has gained, unless history has it too, or it has a copy that only the volume's policy asks
    /// for. Such a copy shows that another file uses the blob.
    fn mark_unless_volume_wants(&mut self, blob: BlobId) -> Result<(), Error> {
        if references::past(self.store, blob)? > 0 {
            return Ok(());
        }
        let volume = copies::policy(self.store)?.unwrap_or_default().regions;
        let known = self.copies_of(blob)?;
        let mut unpinned = known
            .regions
            .iter()
            .filter(|copy| !copy.is_pinned && copy.region != blob.origin);
        if unpinned.any(|copy| volume.contains(&copy.region)) {
            return Ok(());
        }
        self.mark(blob, true)
    }

    /// Executes [`PolicyChange::Pin`](crate::wire::copies::PolicyChange::Pin) for one page of blobs.
    pub(super) fn pin_page(&mut self, expected: &[u16], skips_volume: bool, from: Option<BlobId>) -> OpResult<Done> {
        let policy = copies::policy(self.store)?.unwrap_or_default();
        if policy.regions != expected || policy.unscanned.is_some() || self.recorder()?.applies_policy {
            return Err(EarlyExit::errno(Rank::NameTaken, Errno::Exists));
        }

        let step = self.step_rows.div_ceil(2);
        let start = from.map(keys::blob).unwrap_or_default();
        // One blob more than the step takes, which tells where the next step begins.
        let page = self.store.scan(&[keys::BLOB], &start, step + 1)?;
        for (at, (key, value)) in page.into_iter().enumerate() {
            let row: BlobRow = rows::decode(&key, &value)?;
            let blob = keys::blob_of(&key).ok_or(Error::CorruptRow { key })?;
            if at == step {
                return Ok(Done::NextBlob(Some(blob)));
            }
            if row.references == 0 {
                continue;
            }
            // A blob that is marked already has not got its copies from this policy.
            if !self.copies_of(blob)?.skips_volume {
                self.pin(blob, |copy| copy.is_pinned || expected.contains(&copy.region))?;
                self.mark(blob, skips_volume)?;
            }
        }
        Ok(Done::NextBlob(None))
    }

    /// As `want_copies`, for a slice of a detached file, which its origin's bucket must get too.
    pub(super) fn want_adoption(&mut self, slice: &BlobRef, own: &InodePolicy) -> Result<(), Error> {
        self.end_exemption(slice.id)?;
        let origin = slice.id.origin;
        // The bytes are a user's now, so they do not wait behind the copies of whole imports.
        if self.state_if_unadopted(slice)?.is_some() && self.copies_of(slice.id)?.get(origin).is_none() {
            self.request(slice, origin, (Queue::New, 0), false)?;
        }
        self.want_copies(slice, own, Reference::Written)
    }

    /// Forgets the copies that neither the regions of the `volume` nor any file's policy ask for. Nothing
    /// watches such a copy, so it must not count if its region is named again.
    fn forget_unwanted(&mut self, blob: &BlobRef, volume: &[u16], suspensions: &Suspensions) -> Result<(), Error> {
        let known = self.copies_of(blob.id)?;
        let is_wanted = |copy: &RegionCopy| copy.is_wanted(blob.id, known.applying(volume), suspensions);

        // The copies of an unadopted slice may be all that is left of its object, so they stay until a wanted one
        // exists.
        let is_replacement =
            |copy: &RegionCopy| copy.slot.is_none() && is_wanted(copy) && !suspensions.affect(&[copy.region]);
        let keeps_made = self.state_if_unadopted(blob)?.is_some() && !known.regions.iter().any(is_replacement);
        let stays = |copy: &RegionCopy| is_wanted(copy) || (keeps_made && copy.slot.is_none());

        self.want_no_copies(blob.id, |copy| !stays(copy))
    }

    /// Records a copy that another group knows of. One that is pending here stays so.
    pub(super) fn note_copy(&mut self, blob: BlobId, region: u16) -> Result<(), Error> {
        match self.copies_of(blob)?.get(region) {
            Some(_) => Ok(()),
            None => self.set_slot(blob, region, None),
        }
    }

    /// Forgets the copies of a blob that has lost its last reference here. Its collector deletes it from every bucket.
    pub(super) fn forget_copies(&mut self, blob: BlobId) -> Result<(), Error> {
        self.want_no_copies(blob, |_| true)?;
        self.mark(blob, false)
    }

    /// Requests the copies again that the region `target` has lost.
    pub(crate) fn note_missing(&mut self, target: u16, blobs: &[BlobRef]) -> Result<Done, Error> {
        for blob in blobs {
            let is_referenced = self
                .read(&keys::blob(blob.id))?
                .is_some_and(|row: BlobRow| row.references > 0);
            let known = self.copies_of(blob.id)?.get(target).copied();
            if !is_referenced || (known.is_none() && target != blob.id.origin) {
                continue;
            }
            // A pending copy gets a new task number: a report that is on its way may be about the object that is lost.
            if let Some(slot) = known.and_then(|copy| copy.slot) {
                self.dequeue(
                    Direction {
                        target,
                        origin: blob.id.origin,
                    },
                    slot,
                )?;
            }
            self.request(blob, target, (Queue::Old, 0), true)?;
        }
        Ok(Done::Nothing)
    }

    /// Requests the copies again that replicators have claimed for `target`, so that their reports do not count.
    pub(super) fn void_claims(&mut self, target: u16) -> Result<Done, Error> {
        let mut claimed = Vec::new();
        for (direction, backlog) in copies::status(self.store)?.backlogs {
            if direction.target == target {
                let queue = backlog.queue(Queue::Claimed);
                claimed.extend(copies::queued(
                    self.store,
                    direction,
                    Queue::Claimed,
                    queue,
                    usize::MAX,
                )?);
            }
        }
        self.note_missing(
            target,
            &Vec::from_iter(claimed.into_iter().map(|(_, copy)| copy.task.blob)),
        )
    }

    /// Queues a new pending copy. `queue` also has the milliseconds until it is due. `may_exist`: the replicator should
    /// look in the target's bucket first.
    fn request(&mut self, blob: &BlobRef, target: u16, queue: (Queue, u64), may_exist: bool) -> Result<(), Error> {
        let direction = Direction {
            target,
            origin: blob.id.origin,
        };
        let task = CopyTask {
            number: copies::backlog(self.store, direction)?.last_number + 1,
            blob: blob.clone(),
            may_exist,
        };
        let (queue, pause_ms) = queue;
        let reason = if queue == Queue::Old && self.level >= REGISTRY_LEVEL {
            BACKFILL
        } else {
            ""
        };
        self.enqueue(
            direction,
            queue,
            pause_ms,
            &PendingCopy {
                task,
                since: self.now,
                failures: 0,
                reason: reason.into(),
            },
        )
    }

    /// Requests the copy of a blob that has moved here. It counts as no younger than what its old group owed, or each
    /// move would give it the grace period of a new blob.
    fn take_over_debt(&mut self, blob: &BlobRef, target: u16) -> Result<(), Error> {
        let direction = Direction {
            target,
            origin: blob.id.origin,
        };
        let task = CopyTask {
            number: copies::backlog(self.store, direction)?.last_number + 1,
            blob: blob.clone(),
            may_exist: true,
        };
        let since = self
            .command
            .protection
            .pending_since
            .map_or(self.now, |since| since.min(self.now));
        let (queue, reason) = if self.command.protection.is_overdue {
            (Queue::Old, BACKFILL)
        } else {
            (Queue::New, "")
        };
        // The judge of promises reads only the head of each queue, so the copy must be sorted by its age.
        let due = TimeNs(since.0.max(0));
        self.enqueue_at(
            direction,
            queue,
            due,
            &PendingCopy {
                task,
                since,
                failures: 0,
                reason: reason.into(),
            },
        )
    }

    /// Pins exactly those of a blob's copies for which `is_pinned` is true.
    fn pin(&mut self, blob: BlobId, is_pinned: impl Fn(&RegionCopy) -> bool) -> Result<(), Error> {
        let mut known = self.copies_of(blob)?;
        if known.regions.iter().all(|copy| copy.is_pinned == is_pinned(copy)) {
            return Ok(());
        }
        for copy in &mut known.regions {
            copy.is_pinned = is_pinned(copy);
        }
        self.put_copies(blob, &known)
    }

    /// Forgets the copies for which `is_unwanted` is true, and takes them out of their queues.
    fn want_no_copies(&mut self, blob: BlobId, is_unwanted: impl Fn(&RegionCopy) -> bool) -> Result<(), Error> {
        let mut known = self.copies_of(blob)?;
        let unwanted: Vec<_> = known.regions.extract_if(.., |copy| is_unwanted(copy)).collect();
        for copy in &unwanted {
            if let Some(slot) = copy.slot {
                self.dequeue(
                    Direction {
                        target: copy.region,
                        origin: blob.origin,
                    },
                    slot,
                )?;
            }
        }
        if unwanted.is_empty() {
            Ok(())
        } else {
            self.put_copies(blob, &known)
        }
    }

    /// Executes a replicator's update: records its reports, and gives it new tasks if it asks for some.
    pub(crate) fn replicate(
        &mut self,
        direction: Direction,
        reports: &[CopyReport],
        claim: Option<Claim>,
    ) -> OpResult<Done> {
        for report in reports.iter().filter(|report| report.blob.origin == direction.origin) {
            self.note_report(direction, report)?;
        }
        let tasks = match claim {
            Some(claim) => self.claim(direction, claim)?,
            None => Vec::new(),
        };
        Ok(Done::Claimed(tasks))
    }

    fn note_report(&mut self, direction: Direction, report: &CopyReport) -> Result<(), Error> {
        let known = self.copies_of(report.blob)?.get(direction.target).copied();
        let number = if self.level >= BUCKET_GENERATION_LEVEL {
            report.task_number()
        } else {
            report.number
        };
        // Ignore a report on a task that is done, or has been dropped or replaced since.
        let Some(slot) = known.and_then(|copy| copy.slot).filter(|slot| slot.number == number) else {
            return Ok(());
        };
        let copy = self.dequeue(direction, slot)?;

        let mut failure = report.failure.clone();
        if self.has_missed_new_bucket(report.bucket_generation(), |region| region == direction.target)? {
            failure.get_or_insert_with(|| "the copy went to the region's former bucket".into());
        }
        if let Some(reason) = failure {
            let pause_ms = (PAUSE_FIRST_MS << copy.failures.min(16)).min(PAUSE_MAX_MS);
            let copy = PendingCopy {
                failures: copy.failures.saturating_add(1),
                reason,
                ..copy
            };
            return self.enqueue(direction, Queue::Failed, pause_ms, &copy);
        }
        self.set_slot(report.blob, direction.target, None)?;
        if copy.task.blob.slice().is_some() {
            self.note_readable(report.blob)?;
        }
        if direction.target == direction.origin
            && let Some(adopted) = self.forget_slice(report.blob)?
            && matches!(adopted.standing, Standing::Exempt | Standing::Gone)
        {
            // It is an ordinary blob from now on, and lacks the copies that it was spared.
            self.want_copies(&copy.task.blob, &InodePolicy::default(), Reference::Scanned)?;
        }
        // Copies of the slice may have been kept only until there was this one.
        if copy.task.blob.slice().is_some() {
            let volume = copies::policy(self.store)?.unwrap_or_default().regions;
            self.forget_unwanted(&copy.task.blob, &volume, &copies::suspensions(self.store)?.regions)?;
        }
        self.change_backlog(direction, |backlog| {
            backlog.copied += 1;
            backlog.copied_bytes = backlog.copied_bytes.saturating_add(copy.task.blob.len_bytes.into());
        })
    }

    /// Moves due copies to the queue of claimed ones, where they are due again when the claim expires.
    fn claim(&mut self, direction: Direction, claim: Claim) -> Result<Vec<CopyTask>, Error> {
        if self.store.get(&keys::backlog(direction))?.is_none() {
            return Ok(Vec::new());
        }
        let (mut tasks, mut bytes) = (Vec::new(), 0);
        for (queue, part) in SHARES {
            let head = copies::backlog(self.store, direction)?.queue(queue);
            let limit = (TASKS_MAX / part as usize).min(TASKS_MAX - tasks.len());
            let bytes_max = claim.bytes_max.min((claim.bytes_max / part).saturating_add(bytes));
            for (slot, copy) in copies::queued(self.store, direction, queue, head, limit)? {
                // A blob that exceeds the whole claim is taken alone, or it would never be copied.
                let fits = bytes + u64::from(copy.task.blob.len_bytes) <= bytes_max || (part == 1 && tasks.is_empty());
                // No pause is longer than the maximum, so a copy that is due much later was queued under a wrong clock.
                let queued_after = TimeNs(slot.due.0.saturating_sub_unsigned(PAUSE_MAX_MS * 1_000_000));
                if (slot.due > self.now && !self.is_wrong_time(queued_after)) || !fits {
                    break;
                }
                self.dequeue(direction, slot)?;
                self.enqueue(direction, Queue::Claimed, claim.lasts_ms.into(), &copy)?;
                bytes += u64::from(copy.task.blob.len_bytes);
                tasks.push(copy.task);
            }
        }

        // Advance each queue's head, so that later scans skip the deleted rows.
        let mut backlog = copies::backlog(self.store, direction)?;
        for (queue, head) in Queue::ALL.into_iter().zip(&mut backlog.queues) {
            if let Some((first, _)) = copies::queued(self.store, direction, queue, *head, 1)?.pop() {
                head.due = first.due;
            }
        }
        if claim.is_in_target {
            backlog.claimed_there = self.now;
        }
        self.put(keys::backlog(direction), rows::encode(&backlog))?;
        Ok(tasks)
    }

    fn enqueue(&mut self, direction: Direction, queue: Queue, pause_ms: u64, copy: &PendingCopy) -> Result<(), Error> {
        let due = TimeNs(self.now.0.max(0).saturating_add_unsigned(pause_ms * 1_000_000));
        self.enqueue_at(direction, queue, due, copy)
    }

    /// Puts a pending copy into a queue, and records its slot in the blob's row and its size in the direction's totals.
    fn enqueue_at(&mut self, direction: Direction, queue: Queue, due: TimeNs, copy: &PendingCopy) -> Result<(), Error> {
        let slot = Slot {
            queue,
            due,
            number: copy.task.number,
        };
        self.put(keys::pending(direction, slot), rows::encode(copy))?;
        self.set_slot(copy.task.blob.id, direction.target, Some(slot))?;
        self.change_backlog(direction, |backlog| {
            let head = &mut backlog.queues[queue as usize];
            head.due = if head.count == 0 { due } else { head.due.min(due) };
            head.count += 1;
            backlog.bytes += u64::from(copy.task.blob.len_bytes);
            backlog.last_number = backlog.last_number.max(slot.number);
        })
    }

    /// Removes a pending copy. The caller must replace its slot in the blob's row.
    fn dequeue(&mut self, direction: Direction, slot: Slot) -> Result<PendingCopy, Error> {
        let key = keys::pending(direction, slot);
        let copy: PendingCopy = self.read(&key)?.ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
        self.remove(&key)?;
        self.change_backlog(direction, |backlog| {
            let head = &mut backlog.queues[slot.queue as usize];
            head.count = head.count.saturating_sub(1);
            backlog.bytes = backlog.bytes.saturating_sub(copy.task.blob.len_bytes.into());
        })?;
        Ok(copy)
    }

    fn change_backlog(&mut self, direction: Direction, change: impl FnOnce(&mut Backlog)) -> Result<(), Error> {
        let mut backlog = copies::backlog(self.store, direction)?;
        change(&mut backlog);
        self.put(keys::backlog(direction), rows::encode(&backlog))
    }

    pub(super) fn copies_of(&self, blob: BlobId) -> Result<BlobCopies, Error> {
        Ok(self.read(&keys::copies(blob))?.unwrap_or_default())
    }

    /// Records a copy as pending in `slot`, or as made if that is `None`. The origin is listed only while it lacks the
    /// blob.
    pub(super) fn set_slot(&mut self, blob: BlobId, target: u16, slot: Option<Slot>) -> Result<(), Error> {
        let mut known = self.copies_of(blob)?;
        match known.regions.binary_search_by_key(&target, |copy| copy.region) {
            Ok(at) if slot.is_none() && target == blob.origin => _ = known.regions.remove(at),
            Ok(at) => known.regions[at].slot = slot,
            Err(at) => known.regions.insert(
                at,
                RegionCopy {
                    region: target,
                    slot,
                    is_pinned: false,
                },
            ),
        }
        self.put_copies(blob, &known)
    }

    fn put_copies(&mut self, blob: BlobId, known: &BlobCopies) -> Result<(), Error> {
        // Only `mark` takes a blob out of the index, so that all other blobs need no further read.
        if known.skips_volume {
            self.update_index(blob, known)?;
        }
        let key = keys::copies(blob);
        if known.regions.is_empty() && !known.skips_volume {
            self.remove(&key)
        } else {
            self.put(key, rows::encode(known))
        }
    }

    /// Keeps the index of the blobs that leave the volume's regions out in line with the row that is about to be written.
    fn update_index(&mut self, blob: BlobId, known: &BlobCopies) -> Result<(), Error> {
        let old_key = self.copies_of(blob)?.index_key(blob);
        let new_key = known.index_key(blob);
        if old_key == new_key {
            return Ok(());
        }
        if let Some(key) = old_key {
            self.remove(&key)?;
        }
        if let Some(key) = new_key {
            self.put(key, Vec::new())?;
        }
        Ok(())
    }
}
