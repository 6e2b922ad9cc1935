//! Builds the simulated cluster: machines, nodes, groups, mounts, and the directories in which applications work.
//!
//! The setup itself runs in virtual time. The groups elect their primaries and add their learners, and client 0 creates
//! the directories one by one. Then the applications start, and the measurement begins after the warm-up.
//!
//! The `Point` has the settings of the run. A *member* is a replica, and a *client* is an application that uses a
//! mount. *Far readers* are applications in the last region that read the first region's subtree.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use client_core::route;
use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::types::NodeRef;
use multicast::ids::{GroupId, Incarnation, ReplicaId};
use multicast::{ChangeRefused, Config, Level, MemberChange, Timing};
use sim_engine::{EventQueue, FifoLinks};

use super::cpu::Machines;
use super::layout::{Layout, group_of};
use super::limits::apply_node_defaults;
use super::member::Member;
use super::mount::{Client, Mount, Operation, root};
use super::{EPOCH_NS, Event, HOUSEKEEP_NS, MS, MemberThread, Node, TICK_NS, World};
use crate::costs::Calibration;
use crate::distances::Distances;
use crate::error::{Error, Result};
use crate::rng::Rnd;
use crate::spec::{Fault, Op, Ordering, Point};
use crate::stats::Recorder;

/// The pause between attempts to add a learner.
const LEARN_NS: u64 = 100 * MS;
/// Threads of a mount that serve the kernel.
const FUSE_THREADS: usize = 2;

/// The directories to create, one after the other, before the applications begin.
#[derive(Default)]
pub struct Script {
    /// The remaining directories, each as: the region whose applications work in it, the region whose subtree holds it
    /// (unused for the global group), and its group. The first is `None` for the root of a region's subtree.
    left: VecDeque<(Option<usize>, usize, GroupId)>,
    /// The root of each region's subtree.
    subtrees: Vec<NodeRef>,
    /// The entry of `left` that is being created.
    now: Option<(Option<usize>, usize, GroupId)>,
}

/// The incarnation of a learner, which joins its group after the founding. An incarnation distinguishes a replica from
/// earlier ones on the same node.
const ADDED: Incarnation = Incarnation(1);

impl<'a> World<'a> {
    pub(super) fn new(point: &'a Point, costs: &'a Calibration, seed: u64) -> Result<World<'a>> {
        if point.ordering == Ordering::DeterministicMerge {
            return Err(Error::Invalid("the deterministic merge uses a separate model".into()));
        }
        let with_timeline = point.fault != Fault::None;
        let layout = Layout::of(point)?;
        let mut world = World {
            point,
            costs,
            distances: Distances::load(&point.rtt, point.regions)?,
            now: 0,
            queue: EventQueue::default(),
            random: Rnd::new(seed, 1),
            machines: Machines::default(),
            nodes: Vec::new(),
            disks: Vec::new(),
            node_of: BTreeMap::new(),
            members: Vec::new(),
            member_at: Vec::new(),
            member_of: BTreeMap::new(),
            threads: Vec::new(),
            groups: layout.voters.clone(),
            left_to_add: layout.learners.clone(),
            applied_before: Vec::new(),
            emulation: None,
            mounts: Vec::new(),
            clients: Vec::new(),
            applications: Vec::new(),
            locks: BTreeMap::new(),
            dirs: BTreeMap::new(),
            script: Script::default(),
            sent_until: BTreeMap::new(),
            runs: BTreeMap::new(),
            links: FifoLinks::default(),
            cut: None,
            stopped: vec![false; point.regions],
            down_since: 0,
            recorder: Recorder::new(point.regions, with_timeline).with_routes(point.one_machine),
            failure: None,
            tokens: VecDeque::new(),
            token: 0,
            finished: false,
        };

        let shared = point
            .one_machine
            .then(|| world.machines.add_machine(costs.machine.cpus));
        world.emulation = shared.map(|machine| world.machines.add_thread(machine));
        world.add_nodes(&layout, shared, seed)?;
        world.add_mounts(shared, seed);
        world.begin_script();
        Ok(world)
    }

    /// The machine for a new process: the shared one if there is one, or else a new one.
    fn machine(&mut self, shared: Option<usize>) -> usize {
        shared.unwrap_or_else(|| self.machines.add_machine(self.costs.machine.cpus))
    }

    fn add_nodes(&mut self, layout: &Layout, shared: Option<usize>, seed: u64) -> Result<()> {
        for &(id, region) in &layout.nodes {
            let machine = self.machine(shared);
            let (net, log) = (self.machines.add_thread(machine), self.machines.add_thread(machine));
            let number = self.nodes.len();
            let disk = if shared.is_some() { 0 } else { number };
            self.disks.resize(disk + 1, 0);

            let mut members = Vec::new();
            for group in layout.hosted(id) {
                let (member, voters) = (self.members.len(), &layout.voters[&group]);
                let mut config = Config::new(group, id, layout.voters.clone());
                if !voters.contains(&id) {
                    config.incarnation = ADDED;
                }
                config.seed = Rnd::new(seed, 1_000 + member as u64).next();
                config.classic = self.point.ordering == Ordering::Classic;
                config.founding_level = Level::NEWEST;
                config.regions = layout
                    .nodes
                    .iter()
                    .map(|(id, region)| (*id, region.to_string()))
                    .collect();
                // The flag says whether all voters of the group are in this node's region.
                apply_node_defaults(
                    &mut config,
                    voters.iter().all(|voter| layout.nodes.contains(&(*voter, region))),
                );
                // The preferred primary takes over quickly, so that results do not depend on the first election.
                config.timing.return_ms = 500;

                self.members.push(Member::new(multicast::Time(EPOCH_NS), config)?);
                let thread = self.machines.add_thread(machine);
                self.member_at.push((number, thread));
                self.member_of.insert((group, id), member);
                self.threads.push(MemberThread::default());
                members.push(member);
            }

            self.node_of.insert(id, number);
            self.nodes.push(Node {
                id,
                region,
                up: true,
                net,
                log,
                backup: self.machines.add_thread(machine),
                members,
                unflushed: Vec::new(),
                flushing: Vec::new(),
                is_logging: false,
                disk,
                flushed: 0,
                burst: BTreeSet::new(),
            });
        }

        for member in self
            .nodes
            .iter()
            .flat_map(|node| node.members.clone())
            .collect::<Vec<_>>()
        {
            self.schedule_wake(member);
        }
        Ok(())
    }

    /// Adds the mounts and their applications. Mount 0 has only client 0, which does the setup. Each region's mounts
    /// follow, and last comes one for the far readers, if there are any.
    fn add_mounts(&mut self, shared: Option<usize>, seed: u64) {
        let total = self.point.regions * self.point.mounts + usize::from(self.point.far_readers > 0);
        let mut in_region = vec![0; self.point.regions];
        for number in 0..=total {
            let machine = self.machine(shared);
            let net = self.machines.add_thread(machine);
            let far = number > self.point.regions * self.point.mounts;
            let region = match number {
                0 => 0,
                _ if far => self.point.regions - 1,
                _ => (number - 1) / self.point.mounts,
            };

            let member = |&id: &ReplicaId| route::Member {
                id,
                local: self.nodes[self.node_of[&id]].region == region,
            };
            let groups = self
                .groups
                .iter()
                .map(|(&group, voters)| (group, voters.iter().map(member).collect()));
            self.mounts.push(Mount::new(number, region, net, groups.collect()));
            let fuse: Vec<_> = (0..FUSE_THREADS).map(|_| self.machines.add_thread(machine)).collect();

            let count = match number {
                0 => 1,
                _ if far => self.point.far_readers,
                _ => {
                    // A region's applications are divided evenly; its first mounts take the remainder.
                    let at = (number - 1) % self.point.mounts;
                    (self.point.clients + self.point.mounts - 1 - at) / self.point.mounts
                }
            };
            self.applications.push(count);
            for at in 0..count {
                let client = self.clients.len();
                let random = Rnd::new(seed, 1_000_000 + client as u64);
                let mut client = Client::new(client, number, fuse[at % FUSE_THREADS], random);
                client.far_reader = far;
                if number > 0 {
                    client.in_region = in_region[region];
                    in_region[region] += 1;
                }
                client.in_one_folder = self.point.one_folder;
                self.clients.push(client);
            }
        }
    }

    /// Lists the directories to create, and schedules the start of the setup.
    fn begin_script(&mut self) {
        let Point {
            regions,
            locality,
            multi_group,
            far_readers,
            one_machine,
            ..
        } = *self.point;
        // A purely local workload needs no directories in other regions' subtrees. A point on one machine gets them
        // anyway, because a real run creates all directories, whatever its workload.
        let is_local = locality >= 1.0 && multi_group == 0.0 && far_readers == 0 && !one_machine;
        self.script
            .left
            .extend((0..regions).map(|region| (None, region, group_of(region))));
        for asks in 0..regions {
            let used = (0..regions).filter(|region| *region == asks || !is_local);
            self.script
                .left
                .extend(used.map(|region| (Some(asks), region, group_of(region))));
            self.script.left.push_back((Some(asks), 0, GroupId::GLOBAL));
        }
        // Groups need their primaries first.
        self.after(2_000 * MS, Event::Begin(0));
    }

    /// Tries to add the next learner of each group; false once none is left.
    fn add_learners(&mut self) -> Result<bool> {
        self.left_to_add.retain(|_, left| !left.is_empty());
        let time = self.time();
        for at in 0..self.members.len() {
            let member = &mut self.members[at];
            let Some(left) = self.left_to_add.get_mut(&member.group) else {
                continue;
            };
            let Some(&replica) = left.last().filter(|_| member.ordering().is_ready()) else {
                continue;
            };

            match member.core.change_membership(
                time,
                MemberChange::AddLearner {
                    replica,
                    incarnation: ADDED,
                },
            ) {
                Ok(_) => drop(left.pop()),
                // The caller retries.
                Err(ChangeRefused::NotReady | ChangeRefused::UnderWay) => {}
                Err(refused) => return Err(Error::Broken(refused.to_string())),
            }
            self.wake(at);
        }
        Ok(!self.left_to_add.is_empty())
    }

    /// Creates the next directory, or starts the applications after the last. All learners are added first.
    pub(super) fn next_dir(&mut self) {
        match self.add_learners() {
            Ok(false) => {}
            Ok(true) => return self.after(LEARN_NS, Event::Begin(0)),
            Err(error) => return self.fail(error),
        }

        let Some(next) = self.script.left.pop_front() else {
            return self.begin_all();
        };
        self.script.now = Some(next);
        let (asks, region, group) = next;
        let (parent, placement, name) = match asks {
            None => (root(), Some(group), format!("region-{region}")),
            Some(asks) if group == GroupId::GLOBAL => (root(), None, format!("shared-{asks}")),
            Some(asks) => (self.script.subtrees[region], None, format!("of-{asks}")),
        };
        let name = Bytes::from(name);
        let node = NewNode::Directory { placement };
        let op = FsOp::Create {
            parent,
            name,
            node,
            mode: 0o755,
            uid: 0,
            gid: 0,
            home: group,
        };
        // Each region's first mount creates the region's directories, as under `--real`. It thus has a session in their
        // groups. A single region uses an extra mount, as did the cluster on which the cost table was measured.
        let mount = if self.point.regions > 1 {
            1 + asks.unwrap_or(region) * self.point.mounts
        } else {
            0
        };
        // This mount must see the directories that the previous one created.
        let before = std::mem::replace(&mut self.clients[0].mount, mount);
        self.mounts[mount]
            .session
            .depend(&self.mounts[before].session.progress().clock());
        self.learn_members(mount);
        self.clients[0].operation = Some(Operation::auxiliary(Op::Mkdir, [op], self.now));
        self.next_step(0);
    }

    /// Records a created directory and continues the setup.
    pub(super) fn made_dir(&mut self, made: Option<NodeRef>) {
        let Some((asks, _, group)) = self.script.now.take() else {
            return;
        };
        let Some(node) = made else {
            return self.fail(Error::Broken("cannot create a directory".into()));
        };
        match asks {
            None => self.script.subtrees.push(node),
            Some(asks) => drop(self.dirs.insert((asks, group), node)),
        }
        self.next_dir();
    }

    /// Schedules the periodic events, the applications' first operations and the start of the measurement.
    fn begin_all(&mut self) {
        // Trim logs only from now on: a new learner needs them from the start.
        self.after(HOUSEKEEP_NS, Event::Housekeep);
        // Wait until the preferred primaries are back and the progress reports caused by the setup have stopped.
        let quiet = 1_000 * MS + Timing::default().subscription_ms * MS;
        let spread = 20 * MS;
        for mount in 0..self.mounts.len() {
            let delay = self.random.below(TICK_NS);
            self.after(delay, Event::Tick(mount));
        }
        self.after(TICK_NS, Event::Decide);
        // Client 0 did the setup.
        for client in 1..self.clients.len() {
            let delay = quiet + self.random.below(spread);
            self.after(delay, Event::Begin(client));
        }
        self.after(quiet + spread + self.point.warmup_ms * MS, Event::Measure);
    }
}
