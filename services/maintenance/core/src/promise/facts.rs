//! The observations of a cluster against which promises are judged, and what the loss of members would do to a group.

use std::collections::{BTreeMap, BTreeSet};

use metadata::wire::copies::Obligations;
use metadata::wire::suspension::{GroupSuspensions, Suspensions};
use metadata::wire::types::TimeNs;
use multicast::ids::{GroupId, ReplicaId};

use super::BucketHealth;

/// A cluster at one time.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The time of the observation.
    pub now: TimeNs,
    /// New contents may wait this long for their copies while their promise still counts as kept.
    pub lag_max_ns: i64,
    /// The regions that are in use, by their numbers.
    pub regions: BTreeMap<u16, RegionFacts>,
    /// All groups.
    pub groups: BTreeMap<GroupId, GroupFacts>,
    /// The regions in which no node answers.
    pub silent_regions: BTreeSet<u16>,
    /// The regions that failovers have *suspended*, according to the topology: they stay in the data policies, but no
    /// writer waits for them. Each may have a *substitute*, a region that gets its copies meanwhile.
    pub suspensions: Suspensions,
}

/// What was observed of a region.
#[derive(Clone, Copy, Debug)]
pub struct RegionFacts {
    /// The region in which this region's bucket stands. Regions with the same host share a bucket.
    pub bucket_host: u16,
    /// The state of that bucket.
    pub bucket: BucketHealth,
}

/// What was observed of a group.
#[derive(Clone, Debug, Default)]
pub struct GroupFacts {
    /// The voters and learners; empty if no replica answers.
    pub members: Vec<Member>,
    /// The group's data policy and its pending copies; `None` unless its primary has reported them.
    pub obligations: Option<Obligations>,
    /// The regions whose replicas answer, but all lack entries that are older than the allowed lag.
    pub trailing: BTreeSet<u16>,
}

/// A voter or a learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node that hosts the member.
    pub node: ReplicaId,
    /// That node's region.
    pub region: u16,
    /// The member is a voter, not a learner.
    pub is_voter: bool,
    /// The member answers, and has the group's state.
    pub is_up: bool,
}

/// What becomes of a group that loses some members for good, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// The group keeps a quorum.
    Continues,
    /// The group needs an operator, but has all that was committed.
    Stops,
    /// The group needs an operator, and may lack its newest updates.
    LosesNewest,
    /// No replica is left.
    Lost,
}

impl GroupFacts {
    /// The group's fate without the members that `is_lost` selects, and without those that are down.
    pub fn fate(&self, is_lost: impl Fn(&Member) -> bool) -> Fate {
        let left = Vec::from_iter(self.members.iter().filter(|member| member.is_up && !is_lost(member)));
        let voters = self.members.iter().filter(|member| member.is_voter).count();
        let voters_left = left.iter().filter(|member| member.is_voter).count();
        match (2 * voters_left).cmp(&voters) {
            _ if left.is_empty() => Fate::Lost,
            std::cmp::Ordering::Greater => Fate::Continues,
            // Half of the voters are left. Every majority includes one of them, so no committed entry is lost.
            std::cmp::Ordering::Equal => Fate::Stops,
            std::cmp::Ordering::Less => Fate::LosesNewest,
        }
    }

    /// A region without which the voters have no quorum, even if all others run.
    #[must_use]
    pub fn vital_region(&self) -> Option<u16> {
        let regions = Vec::from_iter(
            self.members
                .iter()
                .filter(|member| member.is_voter)
                .map(|member| member.region),
        );
        multicast::membership::vital(&regions).copied()
    }
}

impl Facts {
    /// The groups whose stored suspensions differ from the topology's, each with what it has stored.
    pub fn outdated_suspensions(&self) -> impl Iterator<Item = (GroupId, &GroupSuspensions)> {
        let reported = self
            .groups
            .iter()
            .filter_map(|(id, group)| Some((*id, &group.obligations.as_ref()?.suspensions)));
        reported.filter(|(_, own)| own.regions != self.suspensions)
    }

    /// The groups in which an inode has entered a directory without having that directory's policy.
    pub fn groups_with_uncovered(&self) -> impl Iterator<Item = GroupId> {
        let has_any = |group: &GroupFacts| group.obligations.as_ref().is_some_and(|owed| owed.has_uncovered);
        self.groups
            .iter()
            .filter(move |(_, group)| has_any(group))
            .map(|(id, _)| *id)
    }

    /// The groups that lack a region of the volume's policy, which is that of `global`.
    #[must_use]
    pub fn groups_short_of_volume(&self) -> Vec<GroupId> {
        let global = self.groups.get(&GroupId::GLOBAL);
        let Some(volume) = global.and_then(|global| global.obligations.as_ref()) else {
            return Vec::new();
        };
        let mut short = Vec::new();
        for (id, group) in &self.groups {
            if let Some(owed) = &group.obligations
                && volume.policy.iter().any(|region| !owed.policy.contains(region))
            {
                short.push(*id);
            }
        }
        short
    }

    /// Whether copies in these regions are left when the bucket in `host` is lost.
    #[must_use]
    pub fn outlives_bucket(&self, regions: &[u16], host: u16) -> bool {
        let mut known = regions.iter().filter_map(|number| self.regions.get(number));
        known.any(|region| region.bucket_host != host && region.bucket == BucketHealth::Sound)
    }
}
