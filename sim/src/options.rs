//! The parameters of a run, all drawn from its seed. Each run enables a subset of the faults, some at excessive rates.

use std::collections::{BTreeMap, BTreeSet};

use multicast::ids::{GroupId, LogIndex, ReplicaId};
use multicast::{Level, Limits, Timing};
pub use sim_engine::{MS, US};

use crate::outage::Outage;
use crate::rng::Rnd;

/// No run has this many entries, so with this limit logs are cut only below what all members have.
const LOG_ENTRIES_MAX: u64 = 1 << 24;

/// The mean interval between faults of one kind; zero disables them.
pub type EveryMs = u64;

/// Everything that a run may do, drawn from its seed.
#[derive(Clone, Debug)]
pub struct Options {
    /// One-way delays between regions, in microseconds; the diagonal is the delay inside a region.
    pub delays_us: Vec<Vec<u64>>,
    /// In which region each node is.
    pub nodes: BTreeMap<ReplicaId, usize>,
    /// The voters of each group.
    pub groups: BTreeMap<GroupId, Vec<ReplicaId>>,
    /// The region of each client.
    pub clients: Vec<usize>,
    /// Operations of each client.
    pub operations: u64,
    /// The workload.
    pub mix: Mix,
    /// The fault rates.
    pub faults: Faults,
    /// The rates of operator actions.
    pub operators: Operators,
    /// When faults end.
    pub faults_until_ms: u64,
    /// Timeouts of the cores.
    pub timing: Timing,
    /// The level at which the groups are founded. If it is not the newest, operators raise it while faults last.
    pub founding_level: Level,
    /// Bounds of the cores.
    pub limits: Limits,
    /// How long a session may be silent.
    pub session_lease_ms: u64,
    /// How long a read may be parked.
    pub parked_read_ms: u64,
    /// How often the stores are flushed, at most.
    pub store_flush_ms: u64,
    /// How often blobs are collected; zero: never.
    pub collect_every_ms: u64,
    /// How often clients report their open files; zero: never, like mounts of older releases.
    pub holding_every_ms: u64,
    /// Run only the linearizability check at the end, to test that checker by itself.
    pub only_black_box: bool,
}

/// The clients' workload.
#[derive(Clone, Debug)]
pub struct Mix {
    /// Distinct names per directory.
    pub names: u64,
    /// Operations under way at once per client.
    pub concurrency: usize,
    /// Reads per thousand operations.
    pub reads: u64,
    /// Structural changes (renames, placements, moves) per thousand updates.
    pub structure: u64,
    /// Content changes per thousand updates.
    pub content: u64,
    /// Linearizable reads per thousand reads.
    pub linearizable: u64,
    /// Explicit placements per thousand new directories.
    pub placed: u64,
    /// The longest pause between a client's operations.
    pub think_ms: u64,
    /// Lookups per thousand reads; the rest read inodes, listings and contents.
    pub lookups: u64,
    /// Opens, closes, locks and releases per thousand updates.
    pub open_files: u64,
    /// Of a thousand other updates, this many are drawn evenly from all operations, however rare in practice.
    pub any_kind: u64,
    /// Operations that change or read history, per thousand.
    pub history: u64,
    /// Operations that create subvolumes or change their quotas, per thousand.
    pub subvolumes: u64,
    /// Each operation reaches its directories from the root, instead of remembering them.
    pub walks_paths: bool,
}

/// Operator actions during the fault phase.
#[derive(Clone, Copy, Debug, Default)]
pub struct Operators {
    /// Membership changes and handovers.
    pub change: EveryMs,
    /// Nodes are stopped in order, and started again some time later.
    pub stop: EveryMs,
    /// Primaries replace members by themselves that have lost their disks; else an operator does.
    pub auto_replace: bool,
}

/// Fault rates during the fault phase.
#[derive(Clone, Debug, Default)]
pub struct Faults {
    /// Messages lost, of a thousand.
    pub loss: u64,
    /// Messages delivered twice, of a thousand.
    pub duplication: u64,
    /// Messages overtake each other.
    pub reordering: bool,
    /// Messages ten times slower, of a thousand.
    pub spikes: u64,
    /// Delays vary by up to this many percent.
    pub jitter_percent: u64,
    /// Nodes crash.
    pub crash: EveryMs,
    /// Nodes crash in the middle of a turn, before this many of a million actions.
    pub crash_in_turn: u64,
    /// Nodes crash just after they have promised, of a thousand promises: that is when most is at stake.
    pub crash_after_promise: u64,
    /// Nodes stay down for at most this long.
    pub down_ms_max: u64,
    /// Nodes are frozen.
    pub pause: EveryMs,
    /// The longest pause.
    pub pause_ms_max: u64,
    /// Links are cut.
    pub cut: EveryMs,
    /// The longest cut.
    pub cut_ms_max: u64,
    /// Links become slow.
    pub slow_link: EveryMs,
    /// Clocks jump forward.
    pub clock_jump: EveryMs,
    /// The largest jump.
    pub clock_jump_ms_max: u64,
    /// Clocks start at most this far apart.
    pub clock_skew_ms: u64,
    /// Clocks drift by at most this many parts per million.
    pub drift_ppm: u64,
    /// After a restart the wall clock may be earlier than before by this much.
    pub clock_back_ms: u64,
    /// Flushes fail, of a million.
    pub flush_failure: u64,
    /// Flushes are slow, of a thousand.
    pub slow_flush: u64,
    /// Disks are lost, and nodes begin anew on empty ones; never more than their groups survive.
    pub wipe: EveryMs,
    /// A bit flips in a log, if the node's groups survive the loss of its disk.
    pub flip_log: EveryMs,
    /// A bit flips in a row of a state, if the node's groups survive the loss of its disk.
    pub flip_row: EveryMs,
    /// A node's disk is cloned, and the clone boots.
    pub clone: EveryMs,
    /// A disk is full for some time: nothing can be written.
    pub full_disk: EveryMs,
    /// A disk is slow for some time.
    pub slow_disk: EveryMs,
    /// Copies of states that do not get there, of a thousand.
    pub lost_copies: u64,
    /// Connections of clients break.
    pub disconnect: EveryMs,
    /// Sessions expire.
    pub expire: EveryMs,
    /// Sessions expire just after a `Prepare` or `Commit` of theirs, of a thousand such records.
    pub expire_in_command: u64,
    /// A voter whose state diverges at this index, in a way that only its digest shows.
    pub rot: Option<(GroupId, ReplicaId, LogIndex)>,
    /// More nodes are lost than their groups survive.
    pub disaster: Option<Disaster>,
    /// Set if `disaster` is the lasting loss of a whole region.
    pub outage: Option<Outage>,
}

/// The loss of several nodes, until the faults end.
#[derive(Clone, Debug)]
pub struct Disaster {
    /// When it happens.
    pub at_ms: u64,
    /// The nodes.
    pub nodes: BTreeSet<ReplicaId>,
    /// They stop; otherwise they are only cut off, and go on among themselves.
    pub is_power_lost: bool,
}

impl Options {
    /// Draws everything.
    #[must_use]
    pub fn draw(seed: u64) -> Options {
        let options = Options::any_cluster(seed);
        if Rnd::new(seed, 20).chance(120) {
            options.with_outage(seed)
        } else {
            options
        }
    }

    /// Draws everything but an outage.
    #[must_use]
    pub fn any_cluster(seed: u64) -> Options {
        let (mut options, rnd) = (Options::basic(seed), &mut Rnd::new(seed, 4));
        options.mix.open_files = *rnd.pick(&[0, 150, 500]);
        options.mix.any_kind = *rnd.pick(&[0, 200, 700]);
        options.mix.history = *rnd.pick(&[0, 30, 150]);
        options.mix.subvolumes = *Rnd::new(seed, 9).pick(&[0, 0, 100]);
        options.faults.clone = *Rnd::new(seed, 21).pick(&[0, 0, 0, 700]);
        options.faults.expire = *rnd.pick(&[0, 0, 300, 2_000]);
        options.faults.expire_in_command = *rnd.pick(&[0, 0, 30, 200]);
        if rnd.chance(200) {
            options.add_disaster(rnd);
        }
        options.holding_every_ms = *rnd.pick(&[0, 200, 200, 1_000]);
        options
    }

    /// Takes a majority of some group's voters away, or the region of its first one.
    fn add_disaster(&mut self, rnd: &mut Rnd) {
        let Some(voters) = rnd.choose(self.groups.values().filter(|voters| voters.len() > 1)) else {
            return;
        };
        let mut nodes = voters.clone();
        rnd.shuffle(&mut nodes);
        nodes.truncate(voters.len() / 2 + 1);
        if self.delays_us.len() > 1 && rnd.chance(300) {
            nodes = self
                .nodes
                .keys()
                .copied()
                .filter(|id| self.nodes[id] == self.nodes[&voters[0]])
                .collect();
        }
        let (at_ms, faults) = (rnd.range(1_500, self.faults_until_ms), &mut self.faults);
        faults.disaster = Some(Disaster {
            at_ms,
            nodes: nodes.into_iter().collect(),
            is_power_lost: rnd.chance(500),
        });
        // A survivor may have the only copy.
        (faults.wipe, faults.flip_log, faults.flip_row, faults.rot) = (0, 0, 0, None);
        self.faults_until_ms = self.faults_until_ms.max(at_ms + rnd.range(2_000, 6_000));
    }

    /// Draws a run with only the everyday operations, in which sessions end only by their leases. Tests of single seeds
    /// use these, so that an addition to [`Options::draw`] leaves their runs as they are.
    #[must_use]
    pub fn basic(seed: u64) -> Options {
        let rnd = &mut Rnd::new(seed, 1);
        let regions = *rnd.pick(&[1, 1, 2, 2, 3, 3, 4, 5, 7, 9]);
        let delays_us = draw_delays(rnd, regions);
        let (nodes, groups) = draw_groups(rnd, regions);
        let clients = (0..rnd.range(2, 5)).map(|_| rnd.index(regions)).collect();
        let widest_ms = delays_us.iter().flatten().max().copied().unwrap_or(0) / 1000 + 1;
        let mut faults = if rnd.chance(900) {
            Faults::draw(rnd)
        } else {
            Faults {
                jitter_percent: 20,
                ..Faults::default()
            }
        };
        faults.rot = draw_rot(&mut Rnd::new(seed, 3), &groups);
        let mut log_entries_max = *rnd.pick(&[LOG_ENTRIES_MAX, LOG_ENTRIES_MAX, 40, 8]);
        if faults.rot.is_some() {
            // Losing another disk would exceed the group's tolerance, and a copy could spread the diverged state.
            (faults.wipe, faults.flip_log, faults.flip_row) = (0, 0, 0);
            log_entries_max = LOG_ENTRIES_MAX;
        }
        Options {
            delays_us,
            nodes,
            groups,
            clients,
            operations: rnd.range(20, 90),
            mix: Mix::draw(rnd),
            operators: Operators::draw(rnd, &faults),
            faults,
            faults_until_ms: rnd.range(3_000, 15_000),
            timing: draw_timing(rnd, widest_ms),
            founding_level: Level::NEWEST,
            limits: Limits {
                log_tail_bytes: *rnd.pick(&[1, 4_000, 1 << 20]),
                append_batch_bytes: *rnd.pick(&[200, 4_000, 1 << 20]),
                append_window_bytes: *rnd.pick(&[1_000, 1 << 20]),
                log_entries_max,
                ..Limits::default()
            },
            session_lease_ms: *rnd.pick(&[4_000, 10_000, 60_000, 60_000]),
            parked_read_ms: *rnd.pick(&[50, 500, 2_000]),
            store_flush_ms: *rnd.pick(&[200, 1_000, 5_000]),
            collect_every_ms: *rnd.pick(&[0, 500, 2_000]),
            holding_every_ms: 0,
            only_black_box: false,
        }
    }

    /// All groups are spread as by `place set --survive`, with the shipped timeouts, and one region dies.
    #[must_use]
    pub fn surviving(seed: u64) -> Options {
        let (mut options, rnd) = (Options::any_cluster(seed), &mut Rnd::new(seed, 10));
        let counts = *rnd.pick(&[[2, 2, 1], [1, 1, 1]]);
        let id = |region: usize, at: usize| ReplicaId((region * 10 + at + 1) as u32);
        options.delays_us = vec![
            vec![100, 35_000, 70_000],
            vec![35_000, 100, 40_000],
            vec![70_000, 40_000, 100],
        ];
        options.nodes = (0..3)
            .flat_map(|region| (0..counts[0]).map(move |at| (id(region, at), region)))
            .collect();
        for voters in options.groups.values_mut() {
            let mut regions = [0, 1, 2];
            rnd.shuffle(&mut regions);
            let spread = regions.into_iter().zip(counts);
            *voters = spread
                .flat_map(|(region, count)| (0..count).map(move |at| id(region, at)))
                .collect();
        }
        options.clients.iter_mut().for_each(|region| *region = rnd.index(3));
        let (at_ms, dead) = (rnd.range(3_000, 6_000), rnd.index(3));
        let nodes = options
            .nodes
            .keys()
            .copied()
            .filter(|node| options.nodes[node] == dead)
            .collect();
        let disaster = Some(Disaster {
            at_ms,
            nodes,
            is_power_lost: true,
        });
        options.faults = Faults {
            jitter_percent: 10,
            disaster,
            ..Faults::default()
        };
        options.mix = Mix {
            reads: 150,
            structure: 400,
            content: 500,
            think_ms: 50,
            ..options.mix
        };
        Options {
            operations: 60,
            operators: Operators::default(),
            faults_until_ms: at_ms + 6_000,
            timing: Timing::default(),
            limits: Limits::default(),
            ..options
        }
    }

    /// Nothing goes wrong, in a small cluster.
    #[must_use]
    pub fn calm(seed: u64) -> Options {
        let mut options = Options::basic(seed);
        options.faults = Faults {
            jitter_percent: 10,
            ..Faults::default()
        };
        options.operators = Operators::default();
        options
    }

    /// True if logs are trimmed even when a member still needs the entries.
    #[must_use]
    pub fn cuts_logs(&self) -> bool {
        self.limits.log_entries_max < LOG_ENTRIES_MAX
    }
}

fn draw_delays(rnd: &mut Rnd, regions: usize) -> Vec<Vec<u64>> {
    let wide_us = *rnd.pick(&[2_000, 15_000, 40_000, 100_000]);
    let near_us = *rnd.pick(&[100, 500, 2_000]);
    let mut delays = vec![vec![near_us; regions]; regions];
    let pairs = (0..regions).flat_map(|a| (0..a).map(move |b| (a, b)));
    for (a, b) in pairs {
        let delay = rnd.range(wide_us / 3, wide_us * 2);
        delays[a][b] = delay;
        // Delays differ a little by direction.
        delays[b][a] = delay * rnd.range(90, 110) / 100;
    }
    delays
}

type Topology = (BTreeMap<ReplicaId, usize>, BTreeMap<GroupId, Vec<ReplicaId>>);

fn draw_groups(rnd: &mut Rnd, regions: usize) -> Topology {
    let count = *rnd.pick(&[1, 2, 2, 3, 3, 4, 5]);
    let spare = rnd.range(0, 2) as usize;
    let largest = if regions > 3 {
        5
    } else {
        3 + 2 * usize::from(rnd.chance(250))
    };
    let per_region = largest.div_ceil(regions) + usize::from(spare == 2);
    let mut nodes = BTreeMap::new();
    for region in 0..regions {
        for at in 0..per_region {
            nodes.insert(ReplicaId((region * 10 + at + 1) as u32), region);
        }
    }
    let mut groups = BTreeMap::new();
    for group in 0..count {
        let mut all: Vec<ReplicaId> = nodes.keys().copied().collect();
        rnd.shuffle(&mut all);
        if rnd.chance(600) {
            // At home in one region, as far as it has nodes.
            let home = rnd.index(regions);
            all.sort_by_key(|id| nodes[id] != home);
        }
        let voters = *rnd.pick(&[1, 3, 3, 3, 5]);
        all.truncate(if voters <= all.len() {
            voters
        } else {
            3.min(all.len() - 1 + all.len() % 2)
        });
        groups.insert(GroupId(group), all);
    }
    (nodes, groups)
}

#[allow(
    clippy::needless_update,
    reason = "options that are not drawn keep their defaults, including future ones"
)]
fn draw_timing(rnd: &mut Rnd, widest_ms: u64) -> Timing {
    let election_timeout_ms = rnd.range(600, 1_500).max(widest_ms * 5);
    let resend_ms = rnd.range(300, 800).max(widest_ms * 3);
    Timing {
        heartbeat_ms: 100,
        election_timeout_ms,
        resend_ms,
        resend_ms_max: 5_000,
        silence_ms: *rnd.pick(&[2_000, 5_000]),
        return_ms: *rnd.pick(&[0, 2_000, 10_000]),
        forget_ms: *rnd.pick(&[50, 200, 1_000]),
        ..Timing::default()
    }
}

/// Picks a voter to diverge, in up to one run of ten.
fn draw_rot(rnd: &mut Rnd, groups: &BTreeMap<GroupId, Vec<ReplicaId>>) -> Option<(GroupId, ReplicaId, LogIndex)> {
    let (&group, voters) = rnd.choose(groups.iter())?;
    // Detecting divergence takes a quorum of other voters.
    let has_quorum = voters.len() > 2 && rnd.chance(100);
    has_quorum.then(|| (group, *rnd.pick(voters), LogIndex(rnd.range(5, 60))))
}

impl Operators {
    fn draw(rnd: &mut Rnd, faults: &Faults) -> Operators {
        let mut some = |rates: &[u64]| if rnd.chance(400) { *rnd.pick(rates) } else { 0 };
        let (change, stop) = (some(&[200, 700, 2_000]), some(&[1_500, 4_000]));
        // A diverged replica uses up the group's fault tolerance once it is detected.
        let change = if faults.rot.is_some() { 0 } else { change };
        Operators {
            change,
            stop,
            auto_replace: rnd.chance(800),
        }
    }
}

impl Mix {
    fn draw(rnd: &mut Rnd) -> Mix {
        Mix {
            names: *rnd.pick(&[2, 3, 5]),
            concurrency: *rnd.pick(&[1, 1, 2, 4]),
            reads: *rnd.pick(&[150, 400, 700]),
            structure: *rnd.pick(&[100, 300, 700]),
            content: *rnd.pick(&[100, 300, 600]),
            linearizable: *rnd.pick(&[0, 0, 200]),
            placed: *rnd.pick(&[200, 500, 900]),
            think_ms: *rnd.pick(&[5, 50, 300]),
            lookups: *rnd.pick(&[200, 500]),
            open_files: 0,
            any_kind: 0,
            history: 0,
            subvolumes: 0,
            walks_paths: false,
        }
    }
}

impl Faults {
    fn draw(rnd: &mut Rnd) -> Faults {
        // Each kind is in about half of the runs: too many at once hide each other.
        let mut some = |rates: &[u64]| if rnd.chance(500) { *rnd.pick(rates) } else { 0 };
        Faults {
            loss: some(&[5, 30, 150]),
            duplication: some(&[20, 200]),
            reordering: some(&[1]) == 1,
            spikes: some(&[10, 50]),
            jitter_percent: 10 + some(&[30, 90]),
            crash: some(&[500, 1_500, 4_000]),
            crash_in_turn: some(&[200, 2_000]),
            crash_after_promise: some(&[100, 400]),
            down_ms_max: 200 + some(&[1_000, 5_000]),
            pause: some(&[1_000, 4_000]),
            pause_ms_max: 500 + some(&[3_000, 8_000]),
            cut: some(&[500, 2_000]),
            cut_ms_max: 300 + some(&[2_000, 7_000]),
            slow_link: some(&[1_000]),
            clock_jump: some(&[2_000]),
            clock_jump_ms_max: 50 + some(&[20_000]),
            clock_skew_ms: 1 + some(&[50, 5_000, 100_000]),
            drift_ppm: some(&[100, 20_000]),
            clock_back_ms: some(&[1_000, 30_000]),
            flush_failure: some(&[300, 3_000]),
            slow_flush: some(&[20, 100]),
            wipe: some(&[1_000, 3_000]),
            flip_log: some(&[3_000]),
            flip_row: some(&[3_000]),
            full_disk: some(&[3_000]),
            slow_disk: some(&[2_000]),
            lost_copies: 10 + some(&[300]),
            disconnect: some(&[500, 3_000]),
            clone: 0,
            expire: 0,
            expire_in_command: 0,
            rot: None,
            disaster: None,
            outage: None,
        }
    }
}
