//! The planner: chooses the members of groups as servers join, fail and leave.
//!
//! The goal is three voters for each group where there are enough servers, voters in three regions for `global`, and a
//! learner (a replica without a vote) in each region that follows a group. In each round the caller gathers a `View` of
//! the cluster, and `plan` returns at most one `Step` towards that goal for each group.
//!
//! The planner stores no plan, so any planner can continue where another has stopped. It derives everything from the
//! membership: a group belongs in the regions of its voters, and an even number of voters means that a change is half
//! done. A step is valid only for the membership that it was planned for.
//!
//! If a group would survive the loss of a certain server or region before a step, it also does afterwards. The one
//! exception is the moment with two voters on the way from one to three.

mod demand;
mod following;
mod presence;
mod rates;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use multicast::ids::{GroupId, Incarnation, ReplicaId};
use multicast::{MemberChange, MemberRole, Membership};

pub use demand::{Demand, Readers};
pub use following::awaited_regions;
pub use presence::{Presence, Watch};
pub use rates::Rates;

/// The fewest voters, and the fewest regions, that keep a quorum when one of them is lost.
const REDUNDANT: usize = 3;
/// A replica that is at most this many log entries behind has caught up.
const LAG_MAX: u64 = 1000;
/// Log entries per second that are added to a group's measured rate, so that an idle group also counts as work.
const EXPECTED_RATE: u64 = 100;

/// A node, as the planner sees it.
#[derive(Clone, Copy, Debug)]
pub struct Server {
    /// The number of its region.
    pub region: u16,
    /// Whether the server answers, and has done so reliably.
    pub presence: Presence,
    /// The server may get new replicas.
    pub may_host: bool,
    /// The server's replicas may also become voters.
    pub may_vote: bool,
}

/// What a server has reported about its replica of a group.
#[derive(Clone, Copy, Debug)]
pub struct Replica {
    /// The last log index that the replica has applied.
    pub applied: u64,
    /// The version of the membership that the server knows.
    pub version: u64,
}

/// A group that the planner may change.
#[derive(Clone, Debug)]
pub struct Group {
    /// The newest committed membership that was reported.
    pub members: Membership,
    /// The readable replicas on the servers that answer.
    pub replicas: BTreeMap<ReplicaId, Replica>,
    /// The regions of `place set --survive`, the leading one first.
    pub survives: Vec<u16>,
}

/// The cluster as one round of the planner has observed it.
#[derive(Clone, Debug, Default)]
pub struct View {
    /// All servers, including removed ones.
    pub servers: BTreeMap<ReplicaId, Server>,
    /// The regions that are to have a replica of every group.
    pub following: BTreeSet<u16>,
    /// The regions with `follow = "auto"`. They get only the replicas that they read, or that a group needs to be in
    /// three regions.
    pub selective: BTreeSet<u16>,
    /// The selective regions' use of each group, where it is known. A promise counts as steady use.
    pub demand: BTreeMap<(GroupId, u16), Demand>,
    /// Each group's log entries per second, where they are known.
    pub rates: BTreeMap<GroupId, u64>,
    /// The groups whose members an operator has chosen. They only gain learners, and only in selective regions.
    pub pinned: BTreeSet<GroupId>,
    /// The groups to plan for.
    pub groups: BTreeMap<GroupId, Group>,
}

/// What to do next in one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Start a replica on this server, and make it a learner unless it is one.
    Host(ReplicaId),
    /// Wait until this learner has caught up.
    Await(ReplicaId),
    /// Have the primary make this change.
    Change(MemberChange),
    /// Delete this server's replica, which is no member.
    Unhost(ReplicaId),
}

/// The next step of each group that needs one and can take it now.
#[must_use]
pub fn plan(view: &View) -> BTreeMap<GroupId, Step> {
    let mut steps = BTreeMap::new();
    let mut future = view.clone();
    for (&id, group) in &view.groups {
        let Some(step) = Planner::new(&future, id, group).and_then(|planner| planner.next()) else {
            continue;
        };
        // Later groups must see this new replica, or all of them would choose the same idle server.
        if matches!(step, Step::Host(_)) {
            future.assume(id, step);
        }
        steps.insert(id, step);
    }
    steps
}

/// Changes the view into the layout at which the planner would come to rest, as if each step succeeded at once.
pub fn settle(view: &mut View) {
    let mut has_changed = true;
    while std::mem::take(&mut has_changed) {
        for group in view.groups.values_mut() {
            let current = Replica {
                applied: 1,
                version: group.members.version,
            };
            let live = view
                .servers
                .iter()
                .filter(|(id, server)| server.presence.is_up() && group.members.member(**id).is_some());
            group.replicas = live.map(|(id, _)| (*id, current)).collect();
        }

        for (id, step) in plan(view) {
            has_changed |= view.assume(id, step).is_some();
        }
    }
}

impl View {
    /// Changes a group's members as the step would. `None` if it changes none.
    fn assume(&mut self, id: GroupId, step: Step) -> Option<()> {
        let change = match step {
            Step::Host(replica) => MemberChange::AddLearner {
                replica,
                incarnation: Incarnation(1),
            },
            Step::Change(change) => change,
            Step::Await(_) | Step::Unhost(_) => return None,
        };
        let members = &mut self.groups.get_mut(&id)?.members;
        *members = members.changed(change).ok()?;
        Some(())
    }

    /// A server's work, in log entries per second. A primary, which is taken to be the first voter, does twice as much
    /// as another replica. The global group is expected to stay idle.
    fn work(&self, server: ReplicaId) -> u64 {
        let work_for = |(id, group): (&GroupId, &Group)| {
            let expected = if *id == GroupId::GLOBAL { 0 } else { EXPECTED_RATE };
            let rate = self.rates.get(id).copied().unwrap_or(0).saturating_add(expected);

            let hosts = group.members.member(server).is_some();
            let leads = group
                .members
                .voters()
                .next()
                .is_some_and(|first| first.replica == server);
            rate.saturating_mul(u64::from(hosts) + u64::from(leads))
        };
        self.groups.iter().map(work_for).fold(0, u64::saturating_add)
    }

    /// The number of groups of which the server is a member.
    fn load(&self, server: ReplicaId) -> usize {
        self.groups
            .values()
            .filter(|group| group.members.member(server).is_some())
            .count()
    }

    /// Whether at least half of a region's servers are down, so that they are more likely cut off than dead. Removed
    /// servers do not count, nor do silent ones whose replicas have all been replaced.
    fn is_half_down(&self, region: u16) -> bool {
        let here = || {
            self.servers
                .iter()
                .filter(|(_, server)| server.region == region && server.presence != Presence::Removed)
        };
        let up = here().filter(|(_, server)| server.presence.is_up()).count();
        here()
            .filter(|(id, server)| !server.presence.is_up() && self.load(**id) > 0)
            .count()
            >= up
    }
}

/// Chooses the next step of one group.
struct Planner<'a> {
    view: &'a View,
    id: GroupId,
    group: &'a Group,
    /// The present voters, in their order of preference as primary.
    voters: Vec<ReplicaId>,
    /// The regions in which the group's voters may be.
    regions: Vec<u16>,
    /// The voters are to be in different regions: this is the global group, and at least three regions can have one.
    spreads: bool,
}

impl<'a> Planner<'a> {
    /// `None` if the group has a member whose server the view does not know yet.
    fn new(view: &'a View, id: GroupId, group: &'a Group) -> Option<Planner<'a>> {
        group
            .members
            .members
            .iter()
            .try_for_each(|member| view.servers.get(&member.replica).map(drop))?;
        let voters = Vec::from_iter(group.members.voters().map(|voter| voter.replica));

        let present = BTreeSet::from_iter(voters.iter().map(|voter| view.servers[voter].region));
        let able = view
            .servers
            .values()
            .filter(|server| server.may_vote && server.presence < Presence::Lost);
        let possible = &present | &able.map(|server| server.region).collect();
        let spreads = id == GroupId::GLOBAL && possible.len() >= REDUNDANT;
        let regions = match (spreads, group.survives.is_empty()) {
            (true, _) => Vec::from_iter(possible),
            (false, true) => Vec::from_iter(present),
            (false, false) => group.survives.clone(),
        };
        Some(Planner {
            view,
            id,
            group,
            voters,
            regions,
            spreads,
        })
    }

    /// The most urgent step: voters come first, then missing learners, then the removal of replicas.
    fn next(&self) -> Option<Step> {
        // A group without a quorum cannot commit a change, and the planner never forces one.
        if !self.has_quorum(&self.voters, |_| false) {
            return None;
        }

        if self.view.pinned.contains(&self.id) {
            return self.add_selective_learner();
        }

        // The primary promotes a joining member by itself.
        let is_joining = self
            .group
            .members
            .members
            .iter()
            .any(|member| member.role == MemberRole::Joining);
        let of_voters = if is_joining { None } else { self.for_voters() };
        of_voters
            .or_else(|| self.add_learner())
            .or_else(|| self.clean_up())
            .or_else(|| self.drop_idle_learner())
    }

    /// The next change of the voters, if they need one.
    fn for_voters(&self) -> Option<Step> {
        let regions = BTreeSet::from_iter(self.voters.iter().map(|voter| self.region(*voter))).len();
        // Voters that are to be spread share a region. They move one at a time: a fourth voter is added in a new
        // region, and then one is removed from the shared region.
        let is_crowded = self.spreads && regions < self.voters.len();
        let are_all_live = self.voters.iter().all(|voter| self.is_live(*voter));

        // A sole voter grows to three. An even number means that a change is half done, and the next step completes it.
        let step = match self.voters.len() {
            1 => self.grow(REDUNDANT - 1),
            REDUNDANT if is_crowded && are_all_live => self.grow(REDUNDANT - regions),
            // With two regions left, the third may have gone since the group got its fourth voter.
            4 if is_crowded || (regions == 2 && self.group.survives.is_empty()) => self.thin_out(),
            count if count.is_multiple_of(2) => self.grow(1),
            _ => None,
        };
        self.drop_abandoned()
            .or(step)
            .or_else(|| self.replace())
            .or_else(|| self.restore_leader())
    }

    /// The next step towards `count` more voters, each in a region with the fewest. The first is promoted only when all
    /// of them have caught up.
    fn grow(&self, count: usize) -> Option<Step> {
        let mut future = self.voters.clone();
        for _ in 0..count {
            let fewest = self
                .regions
                .iter()
                .map(|region| self.count_in(&future, *region))
                .min()?;
            let open = self
                .regions
                .iter()
                .filter(|region| self.count_in(&future, **region) == fewest);
            let candidates = open.filter_map(|region| self.candidate(*region, &future, true));
            future.push(candidates.min_by_key(|server| !self.is_member(*server))?);
        }

        let new = &future[self.voters.len()..];
        // Replicas are started before any is waited for, so that they catch up in parallel.
        let preparation = new
            .iter()
            .filter_map(|server| self.prepare(*server))
            .min_by_key(|step| matches!(step, Step::Await(_)));
        // The way from one voter to three must lead through two, although both are then needed for a quorum.
        let is_safe = self.voters.len() == 1 || self.is_no_weaker(&future[..=self.voters.len()]);
        is_safe.then(|| preparation.unwrap_or(Step::Change(MemberChange::Promote { replica: new[0] })))
    }

    /// Removes a voter from a region that has several, the least preferred first.
    fn thin_out(&self) -> Option<Step> {
        let crowded = self
            .voters
            .iter()
            .copied()
            .filter(|voter| self.count_in(&self.voters, self.region(*voter)) > 1);
        crowded.rev().find_map(|voter| self.remove_voter(voter))
    }

    /// Removes a lost voter once its replacement has caught up as a learner. `grow` then promotes the replacement. In
    /// the other order, the quorum would grow while one voter is dead.
    fn replace(&self) -> Option<Step> {
        let mut lost = self
            .voters
            .iter()
            .filter(|voter| self.presence(**voter) >= Presence::Lost && self.voters.len() % 2 == 1);
        lost.find_map(|old| {
            self.prepare(self.candidate(self.region(*old), &self.voters, true)?)
                .or_else(|| self.remove_voter(*old))
        })
    }

    /// Removes a voter whose region has only removed servers. It can get no replacement there, and only makes the
    /// quorum larger.
    fn drop_abandoned(&self) -> Option<Step> {
        let is_empty = |region| {
            self.view
                .servers
                .values()
                .all(|server| server.region != region || server.presence == Presence::Removed)
        };
        self.voters
            .iter()
            .filter(|voter| is_empty(self.region(**voter)))
            .find_map(|voter| self.remove_voter(*voter))
    }

    /// The step that removes a voter, unless that would weaken the group.
    fn remove_voter(&self, replica: ReplicaId) -> Option<Step> {
        let rest = Vec::from_iter(self.voters.iter().copied().filter(|voter| *voter != replica));
        self.is_no_weaker(&rest)
            .then_some(Step::Change(MemberChange::Remove { replica }))
    }

    /// Makes a voter in the leading region of `survives` the preferred primary again. A replacement there needs this,
    /// because a new voter comes last in the order of preference.
    fn restore_leader(&self) -> Option<Step> {
        let leading = *self.group.survives.first()?;
        let replica = self
            .voters
            .iter()
            .copied()
            .find(|voter| self.region(*voter) == leading)?;
        (replica != self.voters[0]).then_some(Step::Change(MemberChange::Prefer { replica }))
    }

    /// Gives a sole voter a standby in its own region, and one replica to each region that follows.
    fn add_learner(&self) -> Option<Step> {
        let standby = (self.voters.len() == 1).then(|| (self.region(self.voters[0]), 2));
        let mut wanted = standby
            .into_iter()
            .chain(self.view.following.iter().map(|region| (*region, 1)));
        let needed = wanted.find_map(|(region, count)| self.further_host(region, count));
        needed.map(Step::Host).or_else(|| self.add_selective_learner())
    }

    /// A server for a new replica in the region, if fewer than `count` members are left there.
    fn further_host(&self, region: u16, count: usize) -> Option<ReplicaId> {
        let is_lacking = self.count_in(&self.kept_members(), region) < count;
        is_lacking.then(|| self.candidate(region, &self.members(), false))?
    }

    fn members(&self) -> Vec<ReplicaId> {
        self.group.members.members.iter().map(|member| member.replica).collect()
    }

    /// The members whose servers are neither lost nor removed.
    fn kept_members(&self) -> Vec<ReplicaId> {
        self.members()
            .into_iter()
            .filter(|member| self.presence(*member) < Presence::Lost)
            .collect()
    }

    /// Removes learners on removed servers, and lost learners that have a replacement. Also repairs what interrupted
    /// steps have left: a learner without a replica, or a replica that is no member.
    fn clean_up(&self) -> Option<Step> {
        let members = &self.group.members.members;
        let has_successor = |region| {
            !self.view.is_half_down(region)
                && members
                    .iter()
                    .any(|other| self.region(other.replica) == region && self.has_caught_up(other.replica))
        };
        let of_learner = |replica| match self.presence(replica) {
            Presence::Lost if !has_successor(self.region(replica)) => None,
            Presence::Lost | Presence::Removed => Some(Step::Change(MemberChange::Remove { replica })),
            Presence::Steady if !self.is_live(replica) => Some(Step::Host(replica)),
            _ => None,
        };

        // After a forced membership change, a former member's replica may have entries that the group has lost.
        let stray = self
            .group
            .replicas
            .keys()
            .copied()
            .find(|server| !self.is_member(*server) && !self.group.members.follows_force());
        members
            .iter()
            .filter(|member| !member.is_voter())
            .find_map(|member| of_learner(member.replica))
            .or(stray.map(Step::Unhost))
    }

    /// The best server of a region that is not in `taken`: one that is a member already, or else the one with the least
    /// work. With `must_vote`, only servers that may vote qualify. `None` while half of the region is down.
    fn candidate(&self, region: u16, taken: &[ReplicaId], must_vote: bool) -> Option<ReplicaId> {
        let is_fit = |server: &Server| {
            server.region == region
                && server.presence == Presence::Steady
                && if must_vote { server.may_vote } else { server.may_host }
        };
        let free = self
            .view
            .servers
            .iter()
            .filter(|(id, server)| is_fit(server) && !taken.contains(id));
        let best = free
            .map(|(id, _)| *id)
            .min_by_key(|id| (!self.is_member(*id), self.view.work(*id), self.view.load(*id)));
        best.filter(|_| !self.view.is_half_down(region))
    }

    /// The step that a server still needs before it can vote; `None` if it is ready.
    fn prepare(&self, server: ReplicaId) -> Option<Step> {
        if !self.is_member(server) || !self.is_live(server) {
            return Some(Step::Host(server));
        }
        (!self.has_caught_up(server)).then_some(Step::Await(server))
    }

    /// Whether the voters `next` have a quorum now, and keep it after each loss of one server or one region that the
    /// present voters would survive.
    fn is_no_weaker(&self, next: &[ReplicaId]) -> bool {
        let holds = |is_lost: &dyn Fn(ReplicaId) -> bool| {
            self.has_quorum(next, is_lost) || !self.has_quorum(&self.voters, is_lost)
        };
        let holds_without = |lost: &ReplicaId| {
            holds(&|voter| voter == *lost) && holds(&|voter| self.region(voter) == self.region(*lost))
        };
        self.has_quorum(next, |_| false) && self.voters.iter().chain(next).all(holds_without)
    }

    /// Whether a majority of `voters` is live, not counting those that `is_lost` selects.
    fn has_quorum(&self, voters: &[ReplicaId], is_lost: impl Fn(ReplicaId) -> bool) -> bool {
        2 * voters
            .iter()
            .filter(|voter| self.is_live(**voter) && !is_lost(**voter))
            .count()
            > voters.len()
    }

    /// Whether the server's replica knows the newest membership, and is close to the most advanced voter.
    fn has_caught_up(&self, server: ReplicaId) -> bool {
        let end = self
            .voters
            .iter()
            .filter_map(|voter| Some(self.group.replicas.get(voter)?.applied))
            .max()
            .unwrap_or(0);
        let is_current = |own: &Replica| {
            own.applied > 0 && own.applied + LAG_MAX >= end && own.version == self.group.members.version
        };
        self.group.replicas.get(&server).is_some_and(is_current)
    }

    fn count_in(&self, servers: &[ReplicaId], region: u16) -> usize {
        servers.iter().filter(|server| self.region(**server) == region).count()
    }

    /// Whether the server answers and has a readable replica of this group.
    fn is_live(&self, server: ReplicaId) -> bool {
        self.group.replicas.contains_key(&server)
    }

    fn is_member(&self, server: ReplicaId) -> bool {
        self.group.members.member(server).is_some()
    }

    fn region(&self, server: ReplicaId) -> u16 {
        self.view.servers[&server].region
    }

    fn presence(&self, server: ReplicaId) -> Presence {
        self.view.servers[&server].presence
    }
}
