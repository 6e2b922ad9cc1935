//! Simulated replicators, scrubs and a mirror's replicas. A replicator *claims* pending copies from a group for a
//! limited time, makes them, and reports the results. A scrub reports the objects that a bucket has lost.
//!
//! `held` lists the blobs that a group refers to, and `objects` is what the buckets really have. `within` schedules an
//! event after a random delay of at most the given time. `is_busy` holds in the first part of a run, while new updates
//! and faults begin. `has` tests for a planted bug, a deliberate defect that the checks must find. The argument of
//! `chance` is in thousandths.

use metadata::wire::copies::{Claim, CopyReport};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRef};
use multicast::ids::GroupId;

use super::groups::held;
use super::workload::BLOB_BYTES;
use super::{BucketBug, Checked, Event, GROUPS, MS, Mirror, REGIONS, SECOND, Work, World};

const CLAIM_MS: u32 = 5000;

impl World {
    /// Lets the mirror catch up unless it is cut off, and gives each group's services one turn. The *mirror* is a
    /// lagging copy of all groups. It may still refer to old blobs, so its lag extends the collector's grace period.
    pub(super) fn round(&mut self) -> Checked {
        self.within(if self.is_busy() { 2 * SECOND } else { 8 * SECOND }, Event::Round);
        self.step_history()?;
        if self.now >= self.mirror_cut_until && !self.failover.is_cut {
            self.mirror = Mirror {
                stores: self.groups.stores.clone(),
                files: self.files.clone(),
                as_of: self.now,
            };
        }
        let lag = if self.has(BucketBug::CollectBehindMirror) {
            0
        } else {
            self.now - self.mirror.as_of
        };
        for home in GROUPS {
            self.groups.on(home, |namespace| namespace.tick())?;
            self.claim(home)?;
            self.compact(home)?;
            self.collect(home, lag, &self.collector_view())?;
        }
        Ok(())
    }

    fn claim(&mut self, home: GroupId) -> Checked {
        for (direction, _) in self
            .groups
            .status(home)?
            .backlogs
            .into_iter()
            .filter(|(_, backlog)| backlog.pending() > 0)
        {
            let bytes_max = self.rnd.range(1, 8) * u64::from(BLOB_BYTES);
            let claim = Some(Claim {
                bytes_max,
                lasts_ms: CLAIM_MS,
                is_in_target: true,
            });
            let outcome = self.groups.submit(&FsOp::Replicate {
                home,
                direction,
                reports: Vec::new(),
                claim,
            })?;
            let Ok(Done::Claimed(tasks)) = outcome else {
                return Err(format!("unexpected reply to a claim: {outcome:?}"));
            };
            for task in tasks {
                if self.has(BucketBug::ReportBeforePut) {
                    self.report((home, direction, task.clone()), true)?;
                }
                self.soon_or_late(Event::Copy((home, direction, task)));
            }
        }
        Ok(())
    }

    /// A replicator may hang for longer than its claim lasts.
    pub(super) fn soon_or_late(&mut self, event: Event) {
        let most = if self.is_busy() && self.rnd.chance(200) {
            40 * SECOND
        } else {
            500 * MS
        };
        self.within(most, event);
    }

    /// True if the region's bucket is reachable.
    pub(super) fn is_there(&self, region: u16) -> bool {
        self.now >= self.away_until[usize::from(region)]
    }

    pub(super) fn copy(&mut self, work: Work) -> Checked {
        let (_, direction, task) = &work;
        let (target, blob) = (direction.target, task.blob.id);
        let has_source = REGIONS
            .iter()
            .any(|region| self.is_there(*region) && self.objects.contains(&(*region, blob)));
        let is_copied = has_source && self.is_there(target);
        if is_copied {
            self.objects.insert((target, blob));
            self.unnoticed
                .retain(|(_, region, lost)| (*region, *lost) != (target, blob));
        }
        *(if is_copied {
            &mut self.coverage.copied
        } else {
            &mut self.coverage.failed
        }) += 1;
        // Sometimes the replicator dies before it reports.
        if self.is_busy() && self.rnd.chance(100) {
            self.coverage.unreported += u64::from(is_copied);
        } else {
            self.soon_or_late(Event::Report(work, is_copied || self.has(BucketBug::HideFailure)));
        }
        Ok(())
    }

    pub(super) fn report(&mut self, (home, direction, task): Work, is_copied: bool) -> Checked {
        let mut number = task.number;
        if self.has(BucketBug::LateReportCounts) {
            let all = held(self.groups.store(home))?
                .into_iter()
                .filter(|(_, blob, _)| *blob == task.blob);
            let mut pending = all.flat_map(|(_, _, places)| places.pending);
            number = pending
                .find(|(region, _)| *region == direction.target)
                .map_or(number, |(_, newest)| newest);
        }
        let failure = (!is_copied).then(|| "no bucket is reachable".to_owned());
        let reports = vec![CopyReport {
            blob: task.blob.id,
            number,
            failure,
        }];
        self.groups
            .submit(&FsOp::Replicate {
                home,
                direction,
                reports,
                claim: None,
            })
            .map(drop)
    }

    /// Looks for lost objects in a region's bucket. The report arrives later, when the files may have changed.
    pub(super) fn scrub(&mut self, region: u16) -> Checked {
        self.within(
            if self.is_busy() { 20 * SECOND } else { 100 * SECOND },
            Event::Scrub(region),
        );
        if !self.is_there(region) {
            return Ok(());
        }
        for group in GROUPS {
            let expected = held(self.groups.store(group))?
                .into_iter()
                .filter(|(_, _, places)| places.stored.contains(&region));
            let mut lost: Vec<BlobRef> = expected.map(|(_, blob, _)| blob).collect();
            lost.retain(|blob| !self.objects.contains(&(region, blob.id)));
            lost.retain(|blob| !self.has(BucketBug::SkipOriginals) || blob.id.origin != region);
            if !lost.is_empty() {
                self.within(2 * SECOND, Event::Missing(group, region, lost));
            }
        }
        Ok(())
    }

    pub(super) fn report_missing(&mut self, home: GroupId, region: u16, blobs: Vec<BlobRef>) -> Checked {
        self.coverage.repairs += blobs.len() as u64;
        // A lost original stays `unnoticed`: the group's record of that loss does not follow a file into another group,
        // where only the next scrub finds the loss again.
        for blob in blobs.iter().filter(|blob| blob.id.origin != region) {
            self.unnoticed.remove(&(home, region, blob.id));
        }
        let outcome = self.groups.submit(&FsOp::Missing { home, region, blobs })?;
        outcome
            .map(drop)
            .map_err(|error| format!("a scrub's report was refused: {error:?}"))
    }

    /// The blobs that a group refers to, and those that are its garbage.
    pub(super) fn usage(&self, group: GroupId) -> Checked<(Vec<BlobId>, Vec<BlobId>)> {
        let blobs = (1..=self.blobs_written).flat_map(|sequence| {
            REGIONS.map(|origin| BlobId {
                origin,
                writer: 1,
                sequence,
            })
        });
        match self
            .groups
            .read(group, &ReadOp::BlobsInUse { blobs: blobs.collect() })?
        {
            ReadAnswer::BlobsInUse { used, garbage, .. } => Ok((used, garbage)),
            other => Err(format!("unexpected reply to BlobsInUse: {other:?}")),
        }
    }

    pub(super) fn is_stored(&self, blob: BlobId) -> bool {
        REGIONS.iter().any(|region| self.objects.contains(&(*region, blob)))
    }
}
