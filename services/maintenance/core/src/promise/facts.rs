//! What was observed of a cluster, and what a loss would make of it.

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
    /// New contents may wait so long for their copies.
    pub lag_max_ns: i64,
    /// The regions that are in use, by their numbers.
    pub regions: BTreeMap<u16, RegionFacts>,
    /// All groups.
    pub groups: BTreeMap<GroupId, GroupFacts>,
    /// A connected client is too old to copy before it commits.
    pub has_older_writers: bool,
    /// According to the topology.
    pub suspensions: Suspensions,
}

/// A region.
#[derive(Clone, Copy, Debug)]
pub struct RegionFacts {
    /// The region in which its bucket stands.
    pub bucket_host: u16,
    /// The state of that bucket.
    pub bucket: BucketHealth,
}

/// A group.
#[derive(Clone, Debug, Default)]
pub struct GroupFacts {
    /// None if no replica answers.
    pub members: Vec<Member>,
    /// `None` unless its primary has reported them.
    pub obligations: Option<Obligations>,
    /// The regions whose replicas answer, but all lack entries that are older than the allowed lag.
    pub trailing: BTreeSet<u16>,
}

/// A voter or a learner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its node.
    pub node: ReplicaId,
    /// That node's region.
    pub region: u16,
    /// It votes.
    pub is_voter: bool,
    /// It answers, and has the group's state.
    pub is_up: bool,
}

/// What becomes of a group that loses some members for good, the best first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fate {
    /// It keeps a quorum.
    Continues,
    /// It needs an operator, and has all that was committed.
    Stops,
    /// It needs an operator, and may lack its newest updates.
    LosesNewest,
    /// No replica is left.
    Lost,
}

impl GroupFacts {
    /// The group's fate without these members, and without those that are down.
    pub fn fate(&self, is_lost: impl Fn(&Member) -> bool) -> Fate {
        let left = Vec::from_iter(self.members.iter().filter(|member| member.is_up && !is_lost(member)));
        let voters = self.members.iter().filter(|member| member.is_voter).count();
        let voters_left = left.iter().filter(|member| member.is_voter).count();
        match (2 * voters_left).cmp(&voters) {
            _ if left.is_empty() => Fate::Lost,
            std::cmp::Ordering::Greater => Fate::Continues,
            // Every majority includes one of them.
            std::cmp::Ordering::Equal => Fate::Stops,
            std::cmp::Ordering::Less => Fate::LosesNewest,
        }
    }

    /// A region without which the voters have no quorum, even if all others run.
    #[must_use]
    pub fn vital_region(&self) -> Option<u16> {
        let regions = Vec::from_iter(self.members.iter().filter(|member| member.is_voter).map(|member| member.region));
        multicast::membership::vital(&regions).copied()
    }
}

impl Facts {
    /// The groups whose suspensions are not those of the topology, each with its own.
    pub fn outdated_suspensions(&self) -> impl Iterator<Item = (GroupId, &GroupSuspensions)> {
        let reported =
            self.groups.iter().filter_map(|(id, group)| Some((*id, &group.obligations.as_ref()?.suspensions)));
        reported.filter(|(_, own)| own.regions != self.suspensions)
    }

    /// The groups into whose directories inodes have come without their policies.
    pub fn groups_with_uncovered(&self) -> impl Iterator<Item = GroupId> {
        let has_any = |group: &GroupFacts| group.obligations.as_ref().is_some_and(|owed| owed.has_uncovered);
        self.groups.iter().filter(move |(_, group)| has_any(group)).map(|(id, _)| *id)
    }

    /// Whether copies in these regions are left when the bucket in `host` is lost.
    #[must_use]
    pub fn outlives_bucket(&self, regions: &[u16], host: u16) -> bool {
        let mut known = regions.iter().filter_map(|number| self.regions.get(number));
        known.any(|region| region.bucket_host != host && region.bucket == BucketHealth::Sound)
    }
}
