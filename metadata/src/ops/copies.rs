//! Keeps the rows of [copies](crate::copies) in line with the policy, the references and the replicators' reports.

use crate::copies::{
    self, Backlog, BlobCopies, Claim, CopyReport, CopyTask, Direction, PendingCopy, Policy, Queue, Slot, TASKS_MAX,
};
use crate::error::Error;
use crate::namespace::Namespace;
use crate::outcome::Done;
use crate::rows::{ExtentRow, Source};
use crate::store::StoreMut;
use crate::types::{BlobId, BlobRange, InodeId, TimeNs};
use crate::verdict::OpResult;
use crate::{keys, rows};

/// The pause after a copy's first failure. It doubles with each further one.
const PAUSE_FIRST_MS: u64 = 5000;
const PAUSE_MAX_MS: u64 = 3_600_000;
/// An extent costs about this many rows when the policy has changed.
const ROWS_PER_EXTENT: usize = 8;
/// The queues in the order in which a claim takes from them, each up to this part of the claim.
const SHARES: [(Queue, u64); 6] =
    [(Queue::Claimed, 1), (Queue::Failed, 4), (Queue::Old, 4), (Queue::New, 1), (Queue::Old, 1), (Queue::Failed, 1)];

/// How a group has come by a reference to a blob.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reference {
    Written,
    Arrived,
    /// It is older than the policy.
    Scanned,
}

impl<S: StoreMut> Namespace<S> {
    pub(crate) fn set_data(&mut self, regions: &[u16]) -> OpResult<Done> {
        let before = copies::policy(&self.store)?.unwrap_or_default();
        let unscanned = if before.regions == regions { before.unscanned } else { Some((InodeId(0), 0)) };
        self.put(keys::policy(), rows::encode(&Policy { regions: regions.to_vec(), unscanned }))?;
        Ok(Done::Nothing)
    }

    /// Applies a changed policy to some more extents. Those that are written meanwhile follow it by themselves.
    pub(crate) fn scan_for_copies(&mut self) -> Result<(), Error> {
        let Some(Policy { regions, unscanned: Some((ino, end)) }) = copies::policy(&self.store)? else { return Ok(()) };
        let step = self.step_rows.div_ceil(ROWS_PER_EXTENT);
        let mut page = self.store.scan(&[keys::EXTENT], &keys::extent(ino, end), step + 1)?;
        let mut unscanned = None;
        if let Some((key, _)) = page.split_off(step.min(page.len())).pop() {
            let next = keys::number_at(&key, 1).map(InodeId).zip(keys::end_of_extent(&key));
            unscanned = Some(next.ok_or(Error::CorruptRow { key })?);
        }
        for (key, value) in page {
            if let ExtentRow { source: Source::Blob(range), .. } = rows::decode(&key, &value)? {
                self.align_copies(&range, &regions, Reference::Scanned)?;
            }
        }
        self.put(keys::policy(), rows::encode(&Policy { regions, unscanned }))
    }

    /// Requests the copies of a blob to which an extent refers.
    pub(super) fn want_copies(&mut self, range: &BlobRange, reference: Reference) -> Result<(), Error> {
        match copies::policy(&self.store)? {
            Some(policy) => self.align_copies(range, &policy.regions, reference),
            None => Ok(()),
        }
    }

    /// Forgets the copies of a blob that has lost its last reference here. Its collector deletes it from every bucket.
    pub(super) fn forget_copies(&mut self, blob: BlobId) -> Result<(), Error> {
        self.want_no_copies(blob, |_| true)
    }

    fn want_no_copies(&mut self, blob: BlobId, is_unwanted: impl Fn(u16) -> bool) -> Result<(), Error> {
        if self.store.get(&keys::policy())?.is_none() {
            return Ok(());
        }
        let mut known = self.copies_of(blob)?;
        let unwanted: Vec<_> = known.regions.extract_if(.., |(region, _)| is_unwanted(*region)).collect();
        for &(target, slot) in &unwanted {
            if let Some(slot) = slot {
                self.dequeue(Direction { target, origin: blob.origin }, slot)?;
            }
        }
        if unwanted.is_empty() { Ok(()) } else { self.put_copies(blob, &known) }
    }

    fn align_copies(&mut self, range: &BlobRange, regions: &[u16], reference: Reference) -> Result<(), Error> {
        let BlobRange { blob, blob_len: len, crc32c, .. } = *range;
        // Nothing watches a bucket outside the policy, so its copies must not count if the region is named again.
        self.want_no_copies(blob, |region| !regions.contains(&region))?;
        let known = self.copies_of(blob)?;
        let is_known = |region| region == blob.origin || known.regions.iter().any(|(other, _)| *other == region);
        for target in regions.iter().copied().filter(|region| !is_known(*region)) {
            let direction = Direction { target, origin: blob.origin };
            let number = copies::backlog(&self.store, direction)?.last_number + 1;
            let task = CopyTask { number, blob, len, crc32c, may_exist: reference != Reference::Written };
            let queue = if reference == Reference::Scanned { Queue::Old } else { Queue::New };
            self.enqueue(
                direction,
                (queue, 0),
                &PendingCopy { task, since: self.now, failures: 0, reason: String::new() },
            )?;
        }
        Ok(())
    }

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
        let known = self.copies_of(report.blob)?.regions.into_iter().find(|(region, _)| *region == direction.target);
        let Some(slot) = known.and_then(|(_, slot)| slot).filter(|slot| slot.number == report.number) else {
            return Ok(());
        };
        let copy = self.dequeue(direction, slot)?;
        if let Some(reason) = report.failure.clone() {
            let pause_ms = (PAUSE_FIRST_MS << copy.failures.min(16)).min(PAUSE_MAX_MS);
            let copy = PendingCopy { failures: copy.failures.saturating_add(1), reason, ..copy };
            return self.enqueue(direction, (Queue::Failed, pause_ms), &copy);
        }
        self.set_slot(report.blob, direction.target, None)?;
        self.change_backlog(direction, |backlog| {
            backlog.copied += 1;
            backlog.copied_bytes = backlog.copied_bytes.saturating_add(copy.task.len.into());
        })
    }

    fn claim(&mut self, direction: Direction, claim: Claim) -> Result<Vec<CopyTask>, Error> {
        if self.store.get(&keys::backlog(direction))?.is_none() {
            return Ok(Vec::new());
        }
        let (mut tasks, mut bytes) = (Vec::new(), 0);
        for (queue, part) in SHARES {
            let head = copies::backlog(&self.store, direction)?.queue(queue);
            let limit = (TASKS_MAX / part as usize).min(TASKS_MAX - tasks.len());
            let bytes_max = claim.bytes_max.min((claim.bytes_max / part).saturating_add(bytes));
            for (slot, copy) in copies::queued(&self.store, direction, (queue, head), limit)? {
                let fits = bytes + u64::from(copy.task.len) <= bytes_max || (part == 1 && tasks.is_empty());
                if slot.due > self.now || !fits {
                    break;
                }
                self.dequeue(direction, slot)?;
                self.enqueue(direction, (Queue::Claimed, claim.lasts_ms.into()), &copy)?;
                bytes += u64::from(copy.task.len);
                tasks.push(copy.task);
            }
        }
        let mut backlog = copies::backlog(&self.store, direction)?;
        for (queue, head) in Queue::ALL.into_iter().zip(&mut backlog.queues) {
            if let Some((first, _)) = copies::queued(&self.store, direction, (queue, *head), 1)?.pop() {
                head.due = first.due;
            }
        }
        if claim.is_in_target {
            backlog.claimed_there = self.now;
        }
        self.put(keys::backlog(direction), rows::encode(&backlog))?;
        Ok(tasks)
    }

    fn enqueue(
        &mut self,
        direction: Direction,
        (queue, pause_ms): (Queue, u64),
        copy: &PendingCopy,
    ) -> Result<(), Error> {
        let due = TimeNs(self.now.0.max(0).saturating_add_unsigned(pause_ms * 1_000_000));
        let slot = Slot { queue, due, number: copy.task.number };
        self.put(keys::pending(direction, slot), rows::encode(copy))?;
        self.set_slot(copy.task.blob, direction.target, Some(slot))?;
        self.change_backlog(direction, |backlog| {
            let head = &mut backlog.queues[queue as usize];
            head.due = if head.count == 0 { due } else { head.due.min(due) };
            head.count += 1;
            backlog.bytes += u64::from(copy.task.len);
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
            backlog.bytes = backlog.bytes.saturating_sub(copy.task.len.into());
        })?;
        Ok(copy)
    }

    fn change_backlog(&mut self, direction: Direction, change: impl FnOnce(&mut Backlog)) -> Result<(), Error> {
        let mut backlog = copies::backlog(&self.store, direction)?;
        change(&mut backlog);
        self.put(keys::backlog(direction), rows::encode(&backlog))
    }

    fn copies_of(&self, blob: BlobId) -> Result<BlobCopies, Error> {
        Ok(self.read(&keys::copies(blob))?.unwrap_or_default())
    }

    fn set_slot(&mut self, blob: BlobId, target: u16, slot: Option<Slot>) -> Result<(), Error> {
        let mut known = self.copies_of(blob)?;
        match known.regions.binary_search_by_key(&target, |(region, _)| *region) {
            Ok(at) => known.regions[at].1 = slot,
            Err(at) => known.regions.insert(at, (target, slot)),
        }
        self.put_copies(blob, &known)
    }

    fn put_copies(&mut self, blob: BlobId, known: &BlobCopies) -> Result<(), Error> {
        let key = keys::copies(blob);
        if known.regions.is_empty() { self.remove(&key) } else { self.put(key, rows::encode(known)) }
    }
}
