//! Simulates `globalfs region failover` and `region return`. A region that leads all groups is cut off and given up.
//! The other regions continue from the mirror's states, which may lag. The old region's nodes keep running and reach
//! all buckets, so their collector could delete blobs that the other side still refers to.
//!
//! To prevent that, a failover first *fences* the buckets by raising their epoch: a collector that knows only an
//! earlier epoch deletes nothing. The new side's collector pauses until the region returns.
//!
//! The *mirror* is a lagging copy of all groups in another region. An *epoch* is a number, stored in each bucket and in
//! the topology, that counts failovers. `has` tests for a planted bug, a deliberate defect that the checks must find.

use std::mem::swap;

use maintenance_core::ClusterView;
use sim_engine::EventQueue;

use super::collector::Collector;
use super::groups::{Groups, held};
use super::{BucketBug, Checked, Event, File, GROUPS, REGIONS, SECOND, World};

/// The longest lag for which a collector waits (`timeouts.stray`).
const LAG_MAX_NS: u64 = 20 * SECOND;
/// No further failover begins after this time, so that all is repaired before the run ends.
const LAST_BEGIN_NS: u64 = 200 * SECOND;

/// The steps of a failover, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// The mirror stops following the groups.
    Cut,
    /// The reachable buckets get the new epoch.
    Fence,
    /// The groups continue from the mirror's states.
    Force,
    /// The topology gets the new epoch, and says that the region is lost.
    Mark,
    /// The region returns, and its own states are discarded.
    Return,
}

/// The state of the region that was given up.
pub struct GivenUp {
    groups: Groups,
    files: Vec<File>,
    collector: Collector,
    /// The topology before the failover.
    view: ClusterView,
}

/// What a failover changes.
#[derive(Default)]
pub struct Failover {
    /// The epoch in each bucket.
    bucket_epochs: [u64; REGIONS.len()],
    /// The epoch in the topology.
    epoch: u64,
    /// The topology says that a region is lost.
    is_marked: bool,
    /// The mirror hears nothing until the groups are forced.
    pub is_cut: bool,
    given_up: Option<GivenUp>,
}

impl World {
    pub(super) fn fail_over(&mut self, step: Step) -> Checked {
        let epoch = if self.has(BucketBug::ReuseEpoch) {
            1
        } else {
            self.failover.epoch + 1
        };
        match step {
            // The mirror has nothing before the first round.
            Step::Cut if self.mirror.stores.is_empty() => return self.repeat(step),
            Step::Cut => self.failover.is_cut = true,
            Step::Fence if !REGIONS.iter().any(|region| self.is_there(*region)) => return self.repeat(step),
            Step::Fence => {
                for region in REGIONS
                    .into_iter()
                    .filter(|region| self.is_there(*region))
                    .collect::<Vec<_>>()
                {
                    self.failover.bucket_epochs[usize::from(region)] = epoch;
                }
            }
            Step::Force => self.force()?,
            Step::Mark => (self.failover.epoch, self.failover.is_marked) = (epoch, true),
            Step::Return => (self.failover.given_up, self.failover.is_marked) = (None, false),
        }
        self.schedule_after(step);
        Ok(())
    }

    fn repeat(&mut self, step: Step) -> Checked {
        self.within(5 * SECOND, Event::Failover(step));
        Ok(())
    }

    fn schedule_after(&mut self, step: Step) {
        let mut steps = [Step::Cut, Step::Fence, Step::Force, Step::Mark, Step::Return, Step::Cut];
        if self.has(BucketBug::ForceBeforeFence) {
            steps.swap(1, 2);
        }
        let Some(next) = steps.into_iter().skip_while(|other| *other != step).nth(1) else {
            return;
        };
        let delay = match next {
            Step::Cut if self.now > LAST_BEGIN_NS => return,
            Step::Return => self.rnd.range(50, 90),
            // The command may be interrupted, and repeated much later.
            _ if !matches!(step, Step::Cut | Step::Return) && self.rnd.chance(300) => self.rnd.range(30, 60),
            _ => self.rnd.range(1, 10),
        };
        self.queue.push(self.now + delay * SECOND, Event::Failover(next));
    }

    /// The groups go on from the mirror's states.
    fn force(&mut self) -> Checked {
        let (groups, collector) = (self.groups.clone(), std::mem::take(&mut self.collector));
        let view = ClusterView {
            has_lost_region: false,
            ..self.collector_view()
        };
        let files = std::mem::replace(&mut self.files, self.mirror.files.clone());
        self.failover.given_up = Some(GivenUp {
            groups,
            files,
            collector,
            view,
        });
        self.failover.is_cut = false;
        self.groups.stores.clone_from(&self.mirror.stores);
        // The lost updates may have recorded that a bucket lacks an object. The mirror's states do not know of that, so
        // the checks must count such losses as unnoticed again.
        for group in GROUPS {
            for (_, blob, places) in held(self.groups.store(group))? {
                let lacking = places
                    .stored
                    .iter()
                    .filter(|region| !self.objects.contains(&(**region, blob.id)));
                self.unnoticed
                    .extend(lacking.flat_map(|&region| GROUPS.map(|any| (any, region, blob.id))));
            }
        }
        // Reports that are under way go to the old primaries.
        self.queue = EventQueue::default();
        self.start_services();
        self.within(SECOND, Event::GivenUp);
        self.coverage.failovers += 1;
        Ok(())
    }

    /// The users and the collector of the region that was given up go on.
    pub(super) fn run_given_up(&mut self) -> Checked {
        let Some(mut region) = self.failover.given_up.take() else {
            return Ok(());
        };
        self.within(2 * SECOND, Event::GivenUp);
        region.groups.now = self.now.max(region.groups.now);
        self.swap_sides(&mut region);
        self.update()?;
        for home in GROUPS {
            self.groups.on(home, |namespace| namespace.tick())?;
            self.collect(home, LAG_MAX_NS, &region.view)?;
        }
        self.swap_sides(&mut region);
        self.failover.given_up = Some(region);
        Ok(())
    }

    /// Exchanges the cluster's state with the given-up region's, so that the same drivers can run on either.
    fn swap_sides(&mut self, region: &mut GivenUp) {
        swap(&mut self.groups, &mut region.groups);
        swap(&mut self.files, &mut region.files);
        swap(&mut self.collector, &mut region.collector);
    }

    /// The topology as the cluster's own collector sees it.
    pub(super) fn collector_view(&self) -> ClusterView {
        ClusterView {
            groups: GROUPS.into(),
            epoch: self.failover.epoch,
            has_lost_region: self.failover.is_marked && !self.has(BucketBug::CollectWhileLost),
            ..ClusterView::default()
        }
    }

    /// True if a bucket has a later epoch than `known`.
    pub(super) fn is_fenced(&self, known: u64) -> bool {
        let asked = if self.has(BucketBug::ReadOneEpoch) {
            1
        } else {
            REGIONS.len()
        };
        self.failover.bucket_epochs[..asked].iter().any(|epoch| *epoch > known)
    }

    /// Until it returns, the region's own files can be saved.
    pub(super) fn check_given_up(&self) -> Checked {
        for store in self.failover.given_up.iter().flat_map(|region| &region.groups.stores) {
            self.check_stored(store, "the lost region")?;
        }
        Ok(())
    }
}
