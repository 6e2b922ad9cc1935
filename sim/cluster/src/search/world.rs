//! The cluster of a seed, and what the scenario knows about it.
//!
//! Faults show where several steps meet in one place. Each run therefore has a *focus*, one region and one tree, which
//! steps choose more often than the others.

use std::sync::Arc;
use std::thread::{JoinHandle, sleep};
use std::time::Duration;

use fs_client::Durability;
use parking_lot::Mutex;
use sim_engine::rng::Rnd;
use sim_machine::cloud::Contents;
use sim_machine::{kernel, network};

use super::conditions::Condition;
use super::model::{LAG, Model};
use super::work;
use crate::fleet::{Fleet, REGIONS};
use crate::host::Host;
use crate::mount::{Features, Mount};
use crate::report::{Checked, note};

/// How often, in thousandths, a step takes the focus instead of a uniform choice.
const FOCUS_CHANCE: u64 = 700;
/// The time in which connections are made again and groups elect their primaries.
const RECOVERY: Duration = Duration::from_secs(8);

/// The state that all steps of a run share.
pub struct World {
    pub fleet: Fleet,
    /// The numbers of the regions that are not lost.
    pub regions: Vec<usize>,
    pub mounts: Vec<Mount>,
    pub model: Arc<Mutex<Model>>,
    /// The directories that get files. The first is the focus of the run.
    pub trees: Vec<String>,
    /// The region that is the focus of the run.
    pub focus: usize,
    /// The sizes from which new files draw theirs, in bytes.
    pub sizes: &'static [usize],
    /// The threads that wait for calls of mounts.
    pub calls: Vec<JoinHandle<()>>,
    /// The temporary faults since the last `heal`, including those that have ended by themselves.
    pub conditions: Vec<Condition>,
    /// What each region's bucket had at some earlier time. A rollback resets the bucket to this.
    pub earlier_contents: Vec<Contents>,
    /// The recovery file as it was saved before the first step, in a cluster of `setup` that was never restored.
    pub first_recovery: Option<Vec<u8>>,
    /// The run ends early without a failure: a loss that nothing was promised to survive has left no usable cluster.
    pub is_over: bool,
    /// The operator names a substitute at a failover.
    pub names_substitute: bool,
    /// The operator takes lost regions out of the policies, as for a permanent loss.
    pub drops_lost_regions: bool,
}

impl World {
    /// Draws a cluster and starts it, with a mount in each region and the empty trees.
    pub fn found(random: &mut Rnd, features: Features) -> Checked<World> {
        let count = *random.pick(&[2, 2, 2, 3, 3, 3, 3, 3, 4, 5]);
        let focus = random.index(count);
        for (one, other) in (0..count).flat_map(|one| (0..one).map(move |other| (one, other))) {
            let delay = Duration::from_millis(random.range(2, 70));
            network::line(one, other, |line| line.delay = delay);
            network::line(other, one, |line| line.delay = delay);
        }

        let deadline = random.pick(&["10s", "30s"]);
        let collect = random.pick(&["30s", "10m"]);
        let timeouts = format!(
            "election = '1500ms'\ndeadline = '{deadline}'\ncollect = '{collect}'\nlag = '{}s'\n",
            LAG.as_secs()
        );
        // Found the cluster either with `setup`, where `sizes` has the number of servers in each region, or with
        // `init`.
        let mut fleet = if random.chance(if count < 4 { 550 } else { 150 }) {
            let mut sizes = vec![1; count];
            sizes[focus] = *random.pick(&[1, 1, 2, 3, 3, 4]);
            // With two regions, the loss of any one disk is harmless only if each has three servers.
            if count == 2 && random.chance(200) {
                sizes.fill(3);
            }
            Fleet::set_up(&sizes, &timeouts, random.chance(300))?
        } else {
            Fleet::init(count, &timeouts)?
        };

        let mut mounts = Vec::new();
        for (region, name) in REGIONS[..count].iter().enumerate() {
            let host = fleet.add_client(region)?;
            let mount = Mount::start_with(&host, *random.pick(&[Durability::Call, Durability::Fsync]), features)?;
            mount.make_directories(&format!("/{name}"))?;
            mount.catch_up()?;
            mounts.push(mount);
        }

        let home = REGIONS[focus];
        let mut trees = vec![
            format!("/{home}/a"),
            "/top".into(),
            format!("/{home}/b"),
            format!("/{}/c", REGIONS[(focus + 1) % count]),
        ];
        // In a quarter of the runs, the focus is `/top`, which lies in no region's directory.
        trees.swap(0, random.chance(250).into());
        mounts[focus].catch_up()?;
        for path in trees.iter().map(String::as_str).chain(["/scratch"]) {
            mounts[focus].make_directories(path)?;
        }
        mounts[focus].catch_up()?;
        sleep(Duration::from_secs(2));

        let earlier_contents = fleet.buckets.iter().map(|bucket| bucket.contents()).collect();
        let first_recovery = std::fs::read(fleet.operator().path("globalfs/recovery")).ok();
        Ok(World {
            first_recovery,
            fleet,
            regions: (0..count).collect(),
            mounts,
            model: Arc::default(),
            trees,
            focus,
            sizes: work::MIXTURES[random.index(work::MIXTURES.len())],
            calls: Vec::new(),
            conditions: Vec::new(),
            earlier_contents,
            is_over: false,
            names_substitute: random.chance(500),
            drops_lost_regions: random.chance(250),
        })
    }

    /// Draws a living region, with a bias to the focus.
    pub fn region(&self, random: &mut Rnd) -> usize {
        let any = *random.pick(&self.regions);
        if random.chance(FOCUS_CHANCE) && self.regions.contains(&self.focus) {
            self.focus
        } else {
            any
        }
    }

    /// Draws a tree, with a bias to the focus.
    pub fn tree(&self, random: &mut Rnd) -> String {
        let any = random.index(self.trees.len());
        self.trees[if random.chance(FOCUS_CHANCE) { 0 } else { any }].clone()
    }

    /// The machine on which to run a command. Like a real operator, this prefers one that no condition affects.
    pub fn operator(&self) -> Host {
        let is_well = |host: &&Host| self.conditions.iter().all(|condition| !condition.affects(host));
        let servers = self.fleet.servers.iter().rev();
        self.fleet
            .authority
            .iter()
            .chain(servers)
            .find(is_well)
            .unwrap_or(self.fleet.operator())
            .clone()
    }

    /// Whether every condition has ended, and the cluster has had the time to recover.
    pub fn is_calm(&self) -> bool {
        self.conditions
            .iter()
            .all(|condition| condition.until + RECOVERY < kernel::now())
    }

    /// Ends all conditions, and lets the cluster notice that.
    pub fn heal(&mut self) {
        let was_calm = self.is_calm();
        self.conditions.drain(..).for_each(Condition::end);
        if !was_calm {
            note("", "all conditions end");
            sleep(RECOVERY);
        }
    }

    pub fn await_calls(&mut self) {
        // A panic has been reported already.
        self.calls.drain(..).for_each(|call| _ = call.join());
    }

    /// Stops the chosen servers until further notice, and returns them.
    pub fn halt_servers(&mut self, is_chosen: impl Fn(&Host) -> bool) -> Vec<Host> {
        let halted = Vec::from_iter(self.fleet.servers.extract_if(.., |host| is_chosen(host)));
        for host in &halted {
            // End its conditions first, because the end of a power-off would boot the server again.
            self.conditions
                .extract_if(.., |condition| condition.affects(host))
                .for_each(Condition::end);
            host.machine.halt();
        }
        halted
    }
}
