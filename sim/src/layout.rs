//! Simulates the shipped planner, which decides on the members of each group in a cluster of `setup`.
//!
//! A run has two phases. In the first, servers join, flap and die, regions are cut off, deposed planners keep planning,
//! and steps arrive late. No step may reduce a group's fault tolerance, or leave it too few or too many voters.
//! In the second phase no new faults occur, and each group must converge to the intended layout.
//!
//! A group is only its membership here, with the primary's rules for changing it. The clusters of [`run`](crate::run)
//! cover the consensus below that. Time is counted in the planner's rounds.

use std::collections::{BTreeMap, BTreeSet};

use maintenance_core::layout::{Demand, Group, Presence, Readers, Replica, Server, Step, View, Watch, plan};
use multicast::ids::{GroupId, Incarnation, ReplicaId};
use multicast::{MemberChange, Membership};
use sim_engine::EventQueue;

use crate::rng::Rnd;

/// A planner counts a server as lost once it has been silent for this many rounds.
const PATIENCE_ROUNDS: u64 = 30;
/// The length of a round, for `Readers`, which counts in milliseconds.
const ROUND_MS: u64 = 5000;
/// A region's replica is idle after this many rounds without a read.
const IDLE_ROUNDS: u64 = 40;
const FAULTY_ROUNDS: u64 = 400;
const CALM_ROUNDS: u64 = 300;

struct Machine {
    region: u16,
    /// The round from which the server is up. `u64::MAX` if it is dead for good.
    down_until: u64,
    /// An operator has locked the server out.
    is_removed: bool,
}

struct GroupState {
    members: Membership,
    /// The servers that host a replica, each with the round from which the replica has caught up.
    replicas: BTreeMap<ReplicaId, u64>,
    /// The regions of `place set --survive`, over which the voters must be spread. Empty for other groups.
    survives: Vec<u16>,
}

struct World {
    rnd: Rnd,
    now: u64,
    machines: BTreeMap<ReplicaId, Machine>,
    /// For each region, the round until which it is cut off from the others.
    cut_until: Vec<u64>,
    groups: BTreeMap<GroupId, GroupState>,
    /// Each planner's region, and its memory of servers and reads. All but the last were deposed, and do not know it.
    planners: Vec<(u16, Watch, Readers)>,
    /// The regions with `follow = "auto"`. The others follow everything.
    selective: BTreeSet<u16>,
    /// The groups that each region is reading.
    reading: BTreeSet<(GroupId, u16)>,
    /// The steps in transit to the primaries, each with the membership version that it was planned for.
    sent: EventQueue<(GroupId, u64, Step)>,
    checks_versions: bool,
}

/// Plays one seed. Without `checks_versions` the primaries have a planted bug: they accept outdated steps.
///
/// # Errors
/// With the rule that was broken.
pub fn run(seed: u64, checks_versions: bool) -> Result<(), String> {
    let mut rnd = Rnd::new(seed, 0);
    let regions = 1 + rnd.index(6);
    let selective = (0..regions as u16).filter(|_| rnd.chance(800)).collect();
    let mut world = World {
        rnd,
        now: 0,
        machines: BTreeMap::new(),
        cut_until: vec![0; regions],
        groups: BTreeMap::new(),
        planners: vec![planner(0)],
        selective,
        reading: BTreeSet::new(),
        sent: EventQueue::default(),
        checks_versions,
    };
    world.join(0);
    world.found(GroupId::GLOBAL, &[ReplicaId(0)], Vec::new());

    for _ in 0..FAULTY_ROUNDS {
        world.disturb();
        world.round(2 * PATIENCE_ROUNDS)?;
    }

    // Give each region enough new servers to replace its dead ones and to outnumber them.
    for region in 0..regions as u16 {
        let dead = world
            .machines
            .values()
            .filter(|machine| machine.region == region && machine.down_until == u64::MAX);
        (0..3 + dead.count()).for_each(|_| world.join(region));
    }
    (0..CALM_ROUNDS).try_for_each(|_| world.round(0))?;
    world.check_end()
}

fn planner(region: u16) -> (u16, Watch, Readers) {
    (region, Watch::default(), Readers::new(IDLE_ROUNDS * ROUND_MS))
}

impl World {
    /// Adds a server. Founds the region's group if it has none, and a group that spans regions 0 to 2 once it can.
    fn join(&mut self, region: u16) {
        let id = ReplicaId(self.machines.len() as u32);
        self.machines.insert(
            id,
            Machine {
                region,
                down_until: self.now,
                is_removed: false,
            },
        );
        self.found(GroupId(1 + region), &[id], Vec::new());

        let first_in = |region| {
            self.machines
                .keys()
                .copied()
                .find(|id| self.machines[id].region == region && self.is_up(*id))
        };
        if let Some(voters) = (0..3).map(first_in).collect::<Option<Vec<_>>>() {
            self.found(GroupId(9), &voters, vec![0, 1, 2]);
        }
    }

    /// Creates a group, unless it exists.
    fn found(&mut self, id: GroupId, voters: &[ReplicaId], survives: Vec<u16>) {
        let replicas = voters.iter().map(|voter| (*voter, 0)).collect();
        self.groups.entry(id).or_insert(GroupState {
            members: Membership::genesis(voters),
            replicas,
            survives,
        });
    }

    /// Draws at most one event: a join, a fault, a change of planners, or a change of what a region reads.
    fn disturb(&mut self) {
        let region = self.rnd.index(self.cut_until.len());
        let victim = ReplicaId(self.rnd.index(self.machines.len()) as u32);
        let until = self.now
            + if self.rnd.chance(700) {
                self.rnd.range(1, 4)
            } else {
                self.rnd.below(3 * PATIENCE_ROUNDS)
            };

        // A server dies for good only if every group keeps a quorum, without which no planner could repair it.
        let is_left = |id: ReplicaId| id != victim && self.machines[&id].down_until < u64::MAX;
        let may_die = self.groups.values().all(|group| has_quorum(&group.members, is_left));

        let Some(machine) = self.machines.get_mut(&victim) else {
            return;
        };
        match self.rnd.below(100) {
            0..3 => self.join(region as u16),
            3..13 => machine.down_until = machine.down_until.max(until),
            13 => self.cut_until[region] = until,
            14 if may_die => {
                *machine = Machine {
                    down_until: u64::MAX,
                    is_removed: machine.is_removed || self.rnd.chance(500),
                    ..*machine
                }
            }
            15..17 => self.planners.push(planner(region as u16)),
            17..19 if self.planners.len() > 1 => drop(self.planners.remove(0)),
            19..25 => _ = self.reading.insert((GroupId(1 + machine.region), region as u16)),
            25..28 => self.reading.retain(|(_, reader)| usize::from(*reader) != region),
            _ => {}
        }
    }

    fn is_up(&self, id: ReplicaId) -> bool {
        self.machines[&id].down_until <= self.now
    }

    fn reaches(&self, from: u16, id: ReplicaId) -> bool {
        let to = self.machines[&id].region;
        self.is_up(id)
            && (from == to
                || [from, to]
                    .iter()
                    .all(|region| self.cut_until[usize::from(*region)] <= self.now))
    }

    /// Lets each planner plan, and executes the steps that arrive. A step is delayed by up to `delay_max` rounds.
    fn round(&mut self, delay_max: u64) -> Result<(), String> {
        self.now += 1;
        for planner in 0..self.planners.len() {
            let view = self.observe(planner);
            for (id, step) in plan(&view) {
                check_step(&view, id, step).map_err(|why| format!("round {}, group {id}: {step:?} {why}", self.now))?;
                let delay = if self.rnd.chance(200) {
                    self.rnd.below(delay_max + 1)
                } else {
                    0
                };
                self.sent
                    .push(self.now + delay, (id, view.groups[&id].members.version, step));
            }
        }

        while let Some((_, (id, version, step))) = self.sent.pop_until(self.now) {
            let before = self.groups[&id].members.voters().count();
            self.execute(id, version, step);
            let after = self.groups[&id].members.voters().count();
            // A group has four voters while one is being replaced, and never more.
            if after < before.min(2) || after > 4 {
                return Err(format!(
                    "round {}: {step:?} leaves group {id} with {after} voters",
                    self.now
                ));
            }
        }
        Ok(())
    }

    /// What one planner sees from its region in this round. Also updates its memory.
    fn observe(&mut self, planner: usize) -> View {
        let from = self.planners[planner].0;
        let following = (0..self.cut_until.len() as u16)
            .filter(|region| !self.selective.contains(region))
            .collect();
        let mut view = View {
            following,
            selective: self.selective.clone(),
            ..View::default()
        };
        for (id, machine) in &self.machines {
            let answers = self.reaches(from, *id);
            let seen = self.planners[planner]
                .1
                .observe(*id, answers, self.now, PATIENCE_ROUNDS);
            let presence = if machine.is_removed { Presence::Removed } else { seen };
            view.servers.insert(
                *id,
                Server {
                    region: machine.region,
                    presence,
                    may_host: true,
                    may_vote: true,
                },
            );
        }

        for (
            id,
            GroupState {
                members,
                replicas,
                survives,
            },
        ) in &self.groups
        {
            let report = |ready: u64| Replica {
                applied: if ready <= self.now { 9000 } else { 1 },
                version: members.version,
            };
            let replicas = replicas
                .iter()
                .filter(|(id, _)| self.reaches(from, **id))
                .map(|(id, ready)| (*id, report(*ready)));
            view.groups.insert(
                *id,
                Group {
                    members: members.clone(),
                    replicas: replicas.collect(),
                    survives: survives.clone(),
                },
            );
        }

        for (&id, group) in &view.groups {
            for &region in &self.selective {
                let has_replica = group
                    .replicas
                    .keys()
                    .any(|server| self.machines[server].region == region);
                let reads = self.reading.contains(&(id, region)).into();
                let demand = self.planners[planner]
                    .2
                    .observe(id, region, reads, has_replica, self.now * ROUND_MS);
                view.demand.insert((id, region), demand);
            }
        }
        view
    }

    /// Applies a step by the primary's rules. `version` is the membership that the step was planned for. Returns `None`
    /// if the step is refused, or if no region reaches a quorum.
    fn execute(&mut self, id: GroupId, version: u64, step: Step) -> Option<()> {
        let members = self.groups[&id].members.clone();
        let can_lead = |region: &u16| has_quorum(&members, |voter| self.reaches(*region, voter));
        let primary = members
            .voters()
            .map(|voter| self.machines[&voter.replica].region)
            .find(can_lead)?;
        let heard = BTreeSet::from_iter(
            self.machines
                .keys()
                .copied()
                .filter(|server| self.reaches(primary, *server)),
        );

        let group = self.groups.get_mut(&id)?;
        let change = match step {
            Step::Await(_) => return None,
            // Only a voter is sure to know that it is a member.
            Step::Unhost(server) if members.voters().any(|voter| voter.replica == server) => return None,
            Step::Unhost(server) => return group.replicas.remove(&server).map(drop),
            Step::Host(replica) => {
                group.replicas.entry(replica).or_insert(self.now + self.rnd.below(10));
                MemberChange::AddLearner {
                    replica,
                    incarnation: Incarnation(1),
                }
            }
            Step::Change(MemberChange::Promote { replica })
                if !heard.contains(&replica) || *group.replicas.get(&replica)? > self.now =>
            {
                return None;
            }
            Step::Change(change) => change,
        };

        let next = members
            .changed(change)
            .ok()
            .filter(|_| version == members.version || !self.checks_versions);
        group.members = next.filter(|next| has_quorum(next, |voter| heard.contains(&voter)))?;
        Some(())
    }

    /// Checks that the layout has converged. Each group has three voters: in three regions if it must survive the loss
    /// of one, and otherwise in one. It has members in the regions that need it, and in further regions only to reach
    /// three. All members are up, and the planner has no step left.
    fn check_end(&mut self) -> Result<(), String> {
        let steps_left = plan(&self.observe(0));
        let regions = self.cut_until.len();
        for (id, GroupState { members, survives, .. }) in &self.groups {
            let voter_regions = BTreeSet::from_iter(members.voters().map(|voter| self.machines[&voter.replica].region));
            let member_regions = BTreeSet::from_iter(
                members
                    .members
                    .iter()
                    .map(|member| self.machines[&member.replica].region),
            );
            let is_spread = !survives.is_empty() || (*id == GroupId::GLOBAL && regions >= 3);

            let is_needed = |region: &u16| {
                *id == GroupId::GLOBAL
                    || voter_regions.contains(region)
                    || !self.selective.contains(region)
                    || self.reading.contains(&(*id, *region))
            };
            let needed = BTreeSet::from_iter((0..regions as u16).filter(is_needed));
            let found = (
                members.voters().count(),
                voter_regions.len(),
                member_regions.len(),
                steps_left.get(id),
            );
            if found != (3, if is_spread { 3 } else { 1 }, needed.len().max(regions.min(3)), None)
                || !needed.is_subset(&member_regions)
                || !members.members.iter().all(|member| self.is_up(member.replica))
            {
                return Err(format!("group {id} ends with {found:?} and {members:?}"));
            }
        }
        Ok(())
    }
}

fn has_quorum(members: &Membership, is_there: impl Fn(ReplicaId) -> bool) -> bool {
    members.voters().filter(|voter| is_there(voter.replica)).count() >= members.quorum_size()
}

/// Checks a step against the planner's own view. The step must not give up on a server early. And if the group could
/// survive the loss of a server or of a region before the step, it must still survive that loss afterwards.
fn check_step(view: &View, id: GroupId, step: Step) -> Result<(), String> {
    let group = &view.groups[&id];
    let Step::Change(change) = step else { return Ok(()) };
    let next = group.members.changed(change).map_err(|refused| refused.to_string())?;
    let voters = group.members.voters().count();

    // A server that is not lost may be removed only while there are four voters, or if it is spare: an idle
    // learner without which the group still has live members in three regions.
    let live = next
        .members
        .iter()
        .filter(|member| group.replicas.contains_key(&member.replica));
    let is_spare = view.demand.get(&(id, view.servers[&change.replica()].region)) == Some(&Demand::Idle)
        && next.voters().count() == voters
        && BTreeSet::from_iter(live.map(|member| view.servers[&member.replica].region)).len() >= 3;
    if matches!(change, MemberChange::Remove { replica } if view.servers[&replica].presence < Presence::Lost)
        && voters != 4
        && !is_spare
    {
        return Err("removes a server that is neither lost nor spare".into());
    }

    for (lost, server) in view.servers.iter().filter(|_| voters > 1) {
        for takes_region in [false, true] {
            let is_left = |id: ReplicaId| {
                id != *lost
                    && view.servers[&id].presence.is_up()
                    && !(takes_region && view.servers[&id].region == server.region)
            };
            if has_quorum(&group.members, is_left) && !has_quorum(&next, is_left) {
                return Err(format!("makes the group depend on {lost} or its region"));
            }
        }
    }
    Ok(())
}
