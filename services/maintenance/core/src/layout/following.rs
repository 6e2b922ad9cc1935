//! Chooses a group's learners (replicas without a vote) among the *selective* regions, those with `follow = "auto"`.
//!
//! Such a region gets a learner if it reads the group steadily, or if the group would otherwise be in fewer than three
//! regions. It loses an idle learner only while three other regions have replicas that are up to date.

use std::collections::BTreeSet;

use metadata::wire::registry::Registry;
use multicast::MemberChange;
use multicast::ids::{GroupId, ReplicaId};

use super::{Demand, Planner, REDUNDANT, Step, View};

/// The regions that writers wait for under a policy with `sync`. They follow every group, because a writer waits for
/// all the logs that it has seen, and may rename its files into any group.
#[must_use]
pub fn awaited_regions(registry: &Registry) -> BTreeSet<u16> {
    let waiting = registry.intents().filter(|intent| intent.policy.sync > 0);
    waiting.flat_map(|intent| intent.policy.regions.iter().copied()).collect()
}

impl View {
    /// The number of groups, other than `global`, that have a member in the region.
    fn groups_in(&self, region: u16) -> usize {
        let is_here = |server| self.servers.get(&server).is_some_and(|known| known.region == region);
        let busy = self.groups.iter().filter(|(id, _)| **id != GroupId::GLOBAL);
        busy.filter(|(_, group)| group.members.members.iter().any(|member| is_here(member.replica))).count()
    }
}

impl Planner<'_> {
    /// The region's use of this group. Every path lookup begins in the global group, so its use always counts as
    /// steady.
    fn demand(&self, region: u16) -> Demand {
        let observed = self.view.demand.get(&(self.id, region)).copied().unwrap_or(Demand::Occasional);
        if self.id == GroupId::GLOBAL { Demand::Steady } else { observed }
    }

    /// Gives one replica to a region that reads the group steadily, or else spreads the group to a further region. A
    /// lost learner is replaced even without reads, and its replacement stays until it is idle.
    pub(super) fn add_selective_learner(&self) -> Option<Step> {
        let members = self.members();
        let is_reading = |region: &u16| self.demand(*region) == Demand::Steady || self.count_in(&members, *region) > 0;
        let mut reading = self.view.selective.iter().copied().filter(is_reading);

        let needed = reading.find_map(|region| self.further_host(region, 1));
        needed.or_else(|| self.spare_learner(&members)).map(Step::Host)
    }

    /// The regions in which these members could continue the group. Mirrors and regions that were given up do not
    /// count, because their servers may not vote.
    fn regions_that_count(&self, members: impl Iterator<Item = ReplicaId>) -> BTreeSet<u16> {
        members.filter(|member| self.view.servers[member].may_vote).map(|member| self.region(member)).collect()
    }

    /// A server in a further region, if the members that are not lost are in fewer than three regions.
    fn spare_learner(&self, members: &[ReplicaId]) -> Option<ReplicaId> {
        let present = self.regions_that_count(self.kept_members().into_iter());
        if present.len() >= REDUNDANT {
            return None;
        }

        // The region with the fewest groups is preferred. Among equals, the next by number after the group's own is
        // taken, so that the last group to choose is not left with only its own region.
        let home = self.region(self.voters[0]);
        let mut others = Vec::from_iter(self.view.selective.difference(&present).copied());
        others.sort_by_cached_key(|region| (self.view.groups_in(*region), region.wrapping_sub(home)));
        others.into_iter().find_map(|region| self.candidate(region, members, true))
    }

    /// Removes a learner that nobody reads, if enough other regions have replicas that are up to date.
    pub(super) fn drop_idle_learner(&self) -> Option<Step> {
        let members = || self.members().into_iter();
        let current = self.regions_that_count(members().filter(|member| self.has_caught_up(*member)));

        let is_spare = |region: u16| {
            self.view.selective.contains(&region)
                && self.demand(region) == Demand::Idle
                && !self.regions.contains(&region)
                && self.count_in(&self.voters, region) == 0
                && current.iter().filter(|other| **other != region).count() >= REDUNDANT
        };
        let spare = members().filter(|member| is_spare(self.region(*member)));
        let replica = spare.max_by_key(|member| self.view.groups_in(self.region(*member)))?;
        Some(Step::Change(MemberChange::Remove { replica }))
    }
}
