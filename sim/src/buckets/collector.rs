//! Drives the shipped collector: its schedule and its decision. A planted bug falsifies their inputs.
//!
//! The *collector* deletes the blobs that a group lists as garbage. Its schedule makes a blob due after a *grace
//! period*, in which readers may still fetch it. Its decision then asks all groups whether the blob is unused. This
//! file answers those requests from the simulated groups, and fails the run if a blob is freed within the grace period.
//!
//! A failover writes a new *epoch* into the buckets. That *fences* a collector which knows only an earlier epoch: it
//! deletes nothing.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use maintenance_core::{Answer, ClusterView, Decision, Request, Step, Verdict};
use metadata::read::answer::{garbage_last, numbered_garbage};
use metadata::wire::op::FsOp;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::BlobId;
use multicast::ids::GroupId;
use replica::garbage::{BATCH_BLOBS_MAX, CollectorTimes, Deleted, GarbageSchedule, PageRequest};

use super::groups::held;
use super::{BucketBug, Checked, GROUPS, REGIONS, World};

const GRACE: Duration = Duration::from_secs(10);

/// The collector's memory, which a new primary does not inherit.
pub struct Collector {
    schedules: [GarbageSchedule; GROUPS.len()],
    /// For the check of the grace period: the last round in which a file referred to each blob.
    last_used: BTreeMap<BlobId, Duration>,
}

impl Default for Collector {
    fn default() -> Collector {
        let times = CollectorTimes {
            grace: GRACE,
            ..CollectorTimes::default()
        };
        Collector {
            schedules: GROUPS.map(|_| GarbageSchedule::new(times)),
            last_used: BTreeMap::new(),
        }
    }
}

impl World {
    /// One round of the collector in the group `home`, with no other event in between. `lag_ns` is how far its replicas
    /// lag, which lengthens the grace period.
    pub(super) fn collect(&mut self, home: GroupId, lag_ns: u64, view: &ClusterView) -> Checked {
        let (now, number) = (Duration::from_nanos(self.now), usize::from(home.0));
        self.collector.last_used.extend(
            held(self.groups.store(home))?
                .into_iter()
                .map(|(_, blob, _)| (blob.id, now)),
        );
        let (schedule, store) = (&mut self.collector.schedules[number], self.groups.store(home));
        let mut listing = schedule.begin_listing(garbage_last(store).map_err(|error| error.to_string())?, now);
        while let Some(PageRequest { doubtful, after, limit }) = listing.next_page() {
            let page = numbered_garbage(store, doubtful, after, limit).map_err(|error| error.to_string())?;
            schedule.add_page(&mut listing, page, now);
        }
        for batch in schedule
            .due(listing, now, Duration::from_nanos(lag_ns))
            .blobs
            .chunks(BATCH_BLOBS_MAX)
        {
            let deleted = self.delete_free(home, batch, view)?;
            self.collector.schedules[number].attempted(batch, &deleted, now);
            if !deleted.gone.is_empty() {
                self.log_collected(home, deleted.gone.clone())?;
                self.collector.schedules[number].collected(&deleted.gone);
            }
        }
        Ok(())
    }

    fn delete_free(&mut self, home: GroupId, blobs: &[BlobId], view: &ClusterView) -> Checked<Deleted> {
        // `imbalance` is the permanent difference between the files that have left groups and those that have arrived.
        // It is zero: no group is deleted here, and a failover loses both halves of a move or neither.
        let imbalance = AtomicU64::new(0);
        // No decision is made while a region is lost, so the blobs are tried again later.
        let Some(mut decision) = Decision::new(view.clone(), Some(home), blobs, &imbalance) else {
            return Ok(Deleted {
                again: true,
                ..Deleted::default()
            });
        };
        loop {
            match decision.step() {
                Step::Ask(request) => decision.answer(self.serve(home, request)?),
                Step::Done(Verdict::Delete {
                    free,
                    handed_over,
                    epoch,
                }) => {
                    self.check_grace(&free)?;
                    let mut deleted = self.delete_fenced(free, epoch);
                    // Another group lists these as garbage too and will delete them, so this group only drops them.
                    deleted.gone.extend(handed_over);
                    return Ok(deleted);
                }
                Step::Done(other) => return Err(format!("the collector decided {other:?}, although nothing moved")),
            }
        }
    }

    /// Readers may use a blob for the grace period after its last reference, in whichever group that was.
    fn check_grace(&self, free: &[BlobId]) -> Checked {
        let now = Duration::from_nanos(self.now);
        match free.iter().find(|blob| {
            self.collector
                .last_used
                .get(blob)
                .is_some_and(|used| now - *used < GRACE)
        }) {
            Some(blob) => Err(format!(
                "{blob} is freed within the grace period after its last reference"
            )),
            None => Ok(()),
        }
    }

    fn serve(&mut self, home: GroupId, request: Request) -> Checked<Answer> {
        match request {
            Request::Groups => Ok(Answer::Groups(GROUPS.into())),
            Request::Usage { group, blobs } => match self.groups.read(group, &ReadOp::BlobsInUse { blobs })? {
                ReadAnswer::BlobsInUse {
                    mut used,
                    mut garbage,
                    moves,
                } => {
                    if group != home && self.has(BucketBug::CollectAlone) {
                        used.clear();
                    }
                    if group != home && self.has(BucketBug::IgnoreOtherGrace) {
                        garbage.clear();
                    }
                    Ok(Answer::Usage { used, garbage, moves })
                }
                other => Err(format!("unexpected reply to BlobsInUse: {other:?}")),
            },
            Request::Log { group, blobs } => self.log_collected(group, blobs).map(|()| Answer::Logged),
            Request::Clock => Ok(Answer::Clock(GROUPS.into())),
            Request::Quiet => Ok(Answer::Quiet(GROUPS.into())),
        }
    }

    fn log_collected(&mut self, home: GroupId, blobs: Vec<BlobId>) -> Checked {
        let outcome = self.groups.submit(&FsOp::Collected { home, blobs })?;
        outcome
            .map(drop)
            .map_err(|error| format!("group {home} rejected the collector's update: {error:?}"))
    }

    /// The buckets' part: they delete only while all are reachable, and none has a later epoch.
    fn delete_fenced(&mut self, free: Vec<BlobId>, epoch: u64) -> Deleted {
        let failed = |problem: &str| Deleted {
            gone: Vec::new(),
            problem: Some(problem.into()),
            again: true,
        };
        if free.is_empty() {
            return Deleted::default();
        }
        if !REGIONS.iter().all(|region| self.is_there(*region)) {
            return failed("a bucket is unreachable");
        }
        if self.is_fenced(epoch) {
            self.coverage.fenced += 1;
            return failed("a bucket has a later epoch");
        }
        self.objects.retain(|(_, blob)| !free.contains(blob));
        self.coverage.collected += free.len() as u64;
        Deleted {
            gone: free,
            problem: None,
            again: false,
        }
    }
}
