//! Simulates the copies of blobs in virtual time. The production namespaces, collector and compactor run with a bucket
//! per region. Meanwhile policies change, files move, replicators die or come late, buckets are unreachable or lose
//! objects, a mirror lags and is failed over to, and snapshots and backups hold blobs.
//!
//! A *mirror* is a region that follows the groups, with some lag. A *failover* continues from the mirror's states
//! without the region that led the groups. That region is then *given up*, but its nodes may keep running. So the
//! failover *fences* the buckets: it raises their *epoch*, a number stored in each, and a collector that knows only an
//! earlier epoch deletes nothing.
//!
//! A group is one state here, without a log: [`crate::run`] tests logs. That leaves the time for replicators' claims,
//! pauses and grace periods, which take minutes to show. Each seed also plays overwrites of a file with `sync`.

mod checks;
mod collector;
mod compactor;
mod failover;
mod groups;
mod history;
mod overwrites;
mod services;
mod workload;

use std::collections::{BTreeMap, BTreeSet};

use clap::ValueEnum;
use metadata::MemStore;
use metadata::wire::compaction::Rewrite;
use metadata::wire::copies::{CopyTask, Direction};
use metadata::wire::types::{BlobId, BlobRef, NodeRef};
use multicast::ids::GroupId;
use sim_engine::{EventQueue, MS};

pub use self::overwrites::run_surviving;
use crate::rng::Rnd;
use collector::Collector;
use failover::{Failover, Step};
use groups::Groups;
use history::History;

const GROUPS: [GroupId; 2] = [GroupId(0), GroupId(1)];
const REGIONS: [u16; 3] = [0, 1, 2];
const SECOND: u64 = 1000 * MS;
/// New updates and faults begin for this long.
const BUSY_NS: u64 = 120 * SECOND;
/// The end of a run. By then every copy must be made, and all garbage collected.
const QUIET_NS: u64 = 600 * SECOND;

/// A bug that is planted in the drivers, so that the checks can be seen to fail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum BucketBug {
    /// A replicator reports a copy before it makes it.
    ReportBeforePut,
    /// A copy that has failed is reported as made.
    HideFailure,
    /// A late report completes the blob's current request.
    LateReportCounts,
    /// The collector does not wait for the mirror.
    CollectBehindMirror,
    /// The collector ignores the other group's references.
    CollectAlone,
    /// The collector deletes blobs that have just become garbage in the other group.
    IgnoreOtherGrace,
    /// A scrub does not check originals.
    SkipOriginals,
    /// The list of files at risk counts pending copies as made.
    RiskCountsPending,
    /// A failover forces the groups before it fences the buckets.
    ForceBeforeFence,
    /// A second failover writes the epoch of the first.
    ReuseEpoch,
    /// The collector reads the epoch of one bucket only.
    ReadOneEpoch,
    /// The collector does not pause while a region is lost.
    CollectWhileLost,
    /// A compactor names regions to which its upload has failed.
    RewriteBeforeCopies,
    /// A compactor claims to have read the bytes that a range has when its update is sent.
    RewriteNewerBytes,
    /// A group prunes by its own clock instead of the horizon that it has heard.
    PrunePastHorizon,
    /// A past extent does not keep its blob.
    IgnoreSavedExtents,
    /// History is freed as if a stalled backup were up to date.
    IgnoreBackupAge,
    /// A writer with `sync` commits a blob, and then copies it.
    CommitBeforeCopies,
    /// A writer with `sync` waits for the log of a third region that is dead.
    AwaitDeadGroups,
    /// A writer with `sync` counts a group's own region as a further copy of that group's log.
    CountHomeRegion,
    /// A writer with `sync` folds its tails into a blob in the only region of the policy.
    FoldIgnoresSync,
}

/// What runs have covered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Coverage {
    /// Copies that were made.
    pub copied: u64,
    /// Attempts that have failed.
    pub failed: u64,
    /// Tasks whose replicator died after the put.
    pub unreported: u64,
    /// Lost objects that a scrub has reported.
    pub repairs: u64,
    /// Blobs that were collected.
    pub collected: u64,
    /// Files that have moved to the other group.
    pub moves: u64,
    /// Failovers.
    pub failovers: u64,
    /// Deletions that an epoch has prevented.
    pub fenced: u64,
    /// Rewrites that have moved bytes.
    pub rewrites: u64,
    /// Rewrites that have only made garbage.
    pub discarded: u64,
    /// States that were restored from a backup.
    pub restores: u64,
    /// Regions that have died amid overwrites.
    pub regions_lost: u64,
    /// Flushes that have committed nothing, because too few buckets answered.
    pub flushes_held: u64,
    /// Calls of `fsync` that have succeeded while a region was dead.
    pub synced_after_loss: u64,
}

impl std::ops::AddAssign for Coverage {
    fn add_assign(&mut self, other: Coverage) {
        self.copied += other.copied;
        self.failed += other.failed;
        self.unreported += other.unreported;
        self.repairs += other.repairs;
        self.collected += other.collected;
        self.moves += other.moves;
        self.failovers += other.failovers;
        self.fenced += other.fenced;
        self.rewrites += other.rewrites;
        self.discarded += other.discarded;
        self.restores += other.restores;
        self.regions_lost += other.regions_lost;
        self.flushes_held += other.flushes_held;
        self.synced_after_loss += other.synced_after_loss;
    }
}

/// An error describes the violated invariant.
type Checked<T = ()> = Result<T, String>;

/// A claimed task, with its group and direction.
type Work = (GroupId, Direction, CopyTask);

#[derive(Debug)]
enum Event {
    Update,
    Fault,
    /// Groups tick, replicators claim, the mirror follows, and compactor and collector look.
    Round,
    Copy(Work),
    /// A replicator reports on a task; true if it says that the copy was made.
    Report(Work, bool),
    Rewrite(Rewrite),
    Scrub(u16),
    Missing(GroupId, u16, Vec<BlobRef>),
    Failover(Step),
    /// The region that was given up takes a turn.
    GivenUp,
}

/// The groups and their files as a mirror has them.
#[derive(Default)]
struct Mirror {
    stores: Vec<MemStore>,
    files: Vec<File>,
    /// The time at which the mirror last caught up.
    as_of: u64,
}

#[derive(Clone)]
struct File {
    node: NodeRef,
    /// The regions of its own policy.
    regions: Vec<u16>,
}

struct World {
    now: u64,
    queue: EventQueue<Event>,
    rnd: Rnd,
    bug: Option<BucketBug>,
    groups: Groups,
    files: Vec<File>,
    blobs_written: u64,
    /// The contents of the blobs that compactors have written.
    rewritten: BTreeMap<BlobId, Vec<compactor::Byte>>,
    /// Each region with the blobs in its bucket.
    objects: BTreeSet<(u16, BlobId)>,
    /// The time until which each region's bucket is unreachable.
    away_until: [u64; REGIONS.len()],
    /// Objects that a bucket has lost, with each group that cannot know it yet.
    unnoticed: BTreeSet<(GroupId, u16, BlobId)>,
    mirror: Mirror,
    mirror_cut_until: u64,
    collector: Collector,
    failover: Failover,
    history: Option<History>,
    coverage: Coverage,
}

/// Plays one seed.
pub fn run(seed: u64, bug: Option<BucketBug>) -> Result<Coverage, String> {
    let coverage = overwrites::run(seed, bug)?;
    let mut rnd = Rnd::new(seed, 0);
    // The rows that a group handles in one step of long work. With few, such work is spread over many steps.
    let step_rows = *rnd.pick(&[8, 64, 1024]);
    let groups = Groups::new(step_rows)?;
    let mut world = World {
        now: 0,
        queue: EventQueue::default(),
        rnd,
        bug,
        groups,
        files: Vec::new(),
        blobs_written: 0,
        rewritten: BTreeMap::new(),
        objects: BTreeSet::new(),
        away_until: Default::default(),
        unnoticed: BTreeSet::new(),
        mirror: Mirror::default(),
        failover: Failover::default(),
        history: None,
        mirror_cut_until: 0,
        collector: Collector::default(),
        coverage,
    };
    world.create_files()?;
    world.start_services();
    // A second generator chooses between a failover, history, and neither. Chances are in thousandths.
    let scenario_rnd = &mut Rnd::new(seed, 1);
    if scenario_rnd.chance(300) {
        world
            .queue
            .push(scenario_rnd.range(10, 60) * SECOND, Event::Failover(Step::Cut));
    } else if scenario_rnd.chance(500) {
        world.start_history()?;
    }
    while let Some((at, event)) = world.queue.pop_until(QUIET_NS) {
        world.now = at;
        // Each command advances the groups' clock by a nanosecond, so that clock may be ahead. It must not go back.
        world.groups.now = at.max(world.groups.now);
        world
            .handle(event)
            .map_err(|what| format!("at {} ms: {what}", at / MS))?;
    }
    world.check_end()?;
    Ok(world.coverage)
}

impl World {
    fn has(&self, bug: BucketBug) -> bool {
        self.bug == Some(bug)
    }

    fn is_busy(&self) -> bool {
        self.now < BUSY_NS
    }

    /// Schedules an event after a random delay of at most `most` nanoseconds.
    fn within(&mut self, most: u64, event: Event) {
        let delay = self.rnd.range(MS, most);
        self.queue.push(self.now + delay, event);
    }

    fn start_services(&mut self) {
        for event in [Event::Update, Event::Fault, Event::Round]
            .into_iter()
            .chain(REGIONS.map(Event::Scrub))
        {
            self.within(5 * SECOND, event);
        }
    }

    fn handle(&mut self, event: Event) -> Checked {
        match event {
            Event::Update | Event::Fault if !self.is_busy() => return Ok(()),
            Event::Update => {
                self.within(2 * SECOND, Event::Update);
                self.update()?;
            }
            Event::Fault => self.fault()?,
            Event::Round => self.round()?,
            Event::Copy(work) => self.copy(work)?,
            Event::Report(work, is_copied) => self.report(work, is_copied)?,
            Event::Rewrite(rewrite) => self.rewrite(rewrite)?,
            Event::Scrub(region) => self.scrub(region)?,
            Event::Missing(group, region, blobs) => self.report_missing(group, region, blobs)?,
            Event::Failover(step) => self.fail_over(step)?,
            Event::GivenUp => self.run_given_up()?,
        }
        self.check()
    }
}
