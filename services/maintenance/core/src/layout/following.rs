//! Decides which regions get a *learner* of a group: a replica that receives the log and answers reads, but has no
//! vote.
//!
//! A learner lets a region read the group's metadata locally, but every update must then be sent to that region and
//! executed there. In a cluster of many regions, a learner of every group in every region is wasteful. So a region with
//! `follow = "auto"`, called *selective*, gets only some groups. This file adds and removes its learners by three
//! rules:
//!
//! - For local reads: a region that reads a group steadily gets a learner of it. `demand.rs` classifies the reads.
//! - For redundancy: a group that has replicas in fewer than three regions gets a learner in a further one, even if
//!   nobody reads it there.
//! - A learner that has not been read for long is removed, but only if three other regions have replicas that are up to
//!   date.
//!
//! The regions that have a replica of every group (`View::following`) get their learners from `add_learner` in
//! `mod.rs`.

use std::collections::BTreeSet;

use metadata::wire::registry::Registry;
use multicast::MemberChange;
use multicast::ids::{GroupId, ReplicaId};

use super::{Demand, Planner, REDUNDANT, Step, View};

/// The numbers of the regions in the data policies with `sync`, under which a writer waits for other regions.
///
/// Such a region needs a replica of every group, whether or not it reads them: a writer waits for it to have the log
/// entries that the writer has seen in any group, and files may be renamed into any group. The caller therefore records
/// the region's demand for all groups as steady.
#[must_use]
pub fn awaited_regions(registry: &Registry) -> BTreeSet<u16> {
    // An *intent* is the stored form of the protection that was asked for a tree.
    let waiting = registry.intents().filter(|intent| intent.policy.sync > 0);
    waiting
        .flat_map(|intent| intent.policy.regions.iter().copied())
        .collect()
}

impl View {
    /// The number of groups, other than `global`, that have a member in the region.
    fn groups_in(&self, region: u16) -> usize {
        let is_here = |server| self.servers.get(&server).is_some_and(|known| known.region == region);
        let busy = self.groups.iter().filter(|(id, _)| **id != GroupId::GLOBAL);
        busy.filter(|(_, group)| group.members.members.iter().any(|member| is_here(member.replica)))
            .count()
    }
}

impl Planner<'_> {
    /// How much the region reads this group. Without an observation the result is `Occasional`, which neither adds nor
    /// removes a learner. Every path lookup begins in the global group, so the demand for that is always steady.
    fn demand(&self, region: u16) -> Demand {
        let observed = self
            .view
            .demand
            .get(&(self.id, region))
            .copied()
            .unwrap_or(Demand::Occasional);
        if self.id == GroupId::GLOBAL {
            Demand::Steady
        } else {
            observed
        }
    }

    /// The step that adds one learner in a selective region, if the group needs one. Learners for local reads come
    /// before those for redundancy.
    pub(super) fn add_selective_learner(&self) -> Option<Step> {
        let members = self.members();
        // A region that has a member already also counts as reading. If that member is lost, it is thus replaced even
        // without reads, and the replacement stays until it is idle.
        let is_reading = |region: &u16| self.demand(*region) == Demand::Steady || self.count_in(&members, *region) > 0;
        let mut reading = self.view.selective.iter().copied().filter(is_reading);

        // `further_host` skips the regions that still have a member which is not lost.
        let needed = reading.find_map(|region| self.further_host(region, 1));
        needed.or_else(|| self.spare_learner(&members)).map(Step::Host)
    }

    /// The regions of these members that count towards the three. A member counts only if its server may vote, so that
    /// it could take over the group. That excludes, for example, read-only mirrors and regions that a failover has
    /// given up.
    fn regions_that_count(&self, members: impl Iterator<Item = ReplicaId>) -> BTreeSet<u16> {
        members
            .filter(|member| self.view.servers[member].may_vote)
            .map(|member| self.region(member))
            .collect()
    }

    /// The server for a learner that is added for redundancy. `None` if the members that are not lost are in three
    /// regions already, or if no further selective region has a suitable server.
    fn spare_learner(&self, members: &[ReplicaId]) -> Option<ReplicaId> {
        let present = self.regions_that_count(self.kept_members().into_iter());
        if present.len() >= REDUNDANT {
            return None;
        }

        // The region that hosts the fewest groups is preferred. Ties go to the region whose number comes next,
        // cyclically, after `home`, the region of the preferred primary. If all groups broke ties in the same order,
        // the last group to choose could find that the only region with less load is its own.
        let home = self.region(self.voters[0]);
        let mut others = Vec::from_iter(self.view.selective.difference(&present).copied());
        others.sort_by_cached_key(|region| (self.view.groups_in(*region), region.wrapping_sub(home)));
        others
            .into_iter()
            .find_map(|region| self.candidate(region, members, true))
    }

    /// The step that removes one idle learner from a selective region, if three other regions have replicas that are up
    /// to date.
    pub(super) fn drop_idle_learner(&self) -> Option<Step> {
        let members = || self.members().into_iter();
        let current = self.regions_that_count(members().filter(|member| self.has_caught_up(*member)));

        // A region that has a voter, or is meant to have one (`self.regions`), keeps its learners too.
        let is_spare = |region: u16| {
            self.view.selective.contains(&region)
                && self.demand(region) == Demand::Idle
                && !self.regions.contains(&region)
                && self.count_in(&self.voters, region) == 0
                && current.iter().filter(|other| **other != region).count() >= REDUNDANT
        };

        // Of several such regions, the one that hosts the most groups loses its learner first.
        let spare = members().filter(|member| is_spare(self.region(*member)));
        let replica = spare.max_by_key(|member| self.view.groups_in(self.region(*member)))?;
        Some(Step::Change(MemberChange::Remove { replica }))
    }
}
