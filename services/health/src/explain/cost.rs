//! The cost of reads and updates, in round trips between regions.
//!
//! An update of one group takes a round trip to the primary, and one from there to the nearest quorum. An update of
//! several groups goes to one of their primaries. The primaries then exchange timestamps, which takes one round trip,
//! and each group commits three log entries on its quorum. Groups work in parallel, so the slowest counts.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::Cluster;
use fs_client::connect::members::Members;
use maintenance_core::promise::Fate;
use multicast::ids::{GroupId, ReplicaId};
use net::wan::Matrix;

use crate::status::NodeReport;

/// Log entries of a multi-group command in each group.
const ENTRIES: f64 = 3.0;

/// A lower bound on the cost of an action.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Cost {
    /// Sequential round trips between regions.
    pub round_trips: u32,
    /// Their total duration in milliseconds.
    pub ms: f64,
}

/// The replicas' locations and the latencies between them.
pub struct Distances<'a> {
    /// The current members of all groups.
    pub members: Members<'a>,
    /// The delay between each pair of regions, and which links are cut.
    matrix: Option<Matrix>,
}

/// For each pair of regions, in alphabetical order, the shortest round trip that their nodes have measured, in
/// microseconds.
fn shortest_round_trips<'a>(nodes: &[NodeReport<'a>]) -> BTreeMap<(&'a str, &'a str), u64> {
    let mut shortest = BTreeMap::new();
    for one in nodes {
        let Ok(status) = &one.answer else { continue };
        for other in nodes {
            let Some(us) = status.peers.get(other.name).and_then(|peer| peer.rtt_us) else {
                continue;
            };
            let pair = (one.region.min(other.region), one.region.max(other.region));
            let known = shortest.entry(pair).or_insert(us);
            *known = us.min(*known);
        }
    }
    shortest
}

/// Whether nodes have measured the round trip between every two regions.
pub(super) fn are_all_measured(cluster: &Cluster, nodes: &[NodeReport<'_>]) -> bool {
    let measured = shortest_round_trips(nodes);
    let between_regions = measured.keys().filter(|(one, other)| one != other).count();
    let regions = cluster.region_names().len();
    2 * between_regions >= regions * regions.saturating_sub(1)
}

impl<'a> Distances<'a> {
    /// Without a matrix, every link is up and has no latency.
    pub fn new(members: Members<'a>, matrix: Option<Matrix>) -> Self {
        Distances { members, matrix }
    }

    /// Uses the shortest round trip that nodes have measured between each pair of regions. For the other pairs, the
    /// delays of the emulated network count, if there is one.
    pub fn measured(cluster: &Cluster, members: Members<'a>, nodes: &[NodeReport<'_>]) -> Self {
        let regions = cluster.region_names();
        let emulated = cluster.wan.as_deref().and_then(|file| net::wan::read_file(file).ok());
        let mut matrix = emulated.or_else(|| Matrix::flat(&regions).ok());

        if let Some(matrix) = &mut matrix {
            // An absurd time, or a region that the file lacks, is left as it is.
            let _ = matrix.include(&regions);
            for ((one, other), us) in shortest_round_trips(nodes) {
                let _ = matrix.set_rtt(one, other, Duration::from_micros(us));
            }
        }
        Distances { members, matrix }
    }

    /// A read that asks these groups one after the other, each at the nearest replica. `None` if one is cut off.
    pub fn read(&self, groups: &[GroupId], from: &str) -> Option<Cost> {
        let mut cost = Cost {
            round_trips: 0,
            ms: 0.0,
        };
        for group in groups {
            let replicas = self.members.readable(*group);
            let round_trip = replicas
                .iter()
                .filter_map(|replica| self.round_trip(from, &replica.region))
                .min_by(shorter)?;
            cost = cost.and(round_trip);
        }
        Some(cost)
    }

    /// Fetching the parts of a file's contents in parallel, each from the nearest region that has it. `None` if a part
    /// cannot be reached.
    pub fn fetch(&self, parts: &[Vec<&str>], from: &str) -> Option<Cost> {
        parts.iter().try_fold(
            Cost {
                round_trips: 0,
                ms: 0.0,
            },
            |most, regions| {
                Some(
                    most.worse(
                        regions
                            .iter()
                            .filter_map(|region| self.round_trip(from, region))
                            .min_by(shorter)?,
                    ),
                )
            },
        )
    }

    /// An update of these groups by a client in region `from`. Each preferred primary is assumed to lead its group.
    /// `None` if a primary or a quorum cannot be reached.
    pub fn update(&self, groups: &[GroupId], from: &str) -> Option<Cost> {
        let primary = |group: &GroupId| self.members.voters(*group).first().map(|node| node.region.clone());
        // The client prefers a primary in its own region.
        let mut asked = None;
        for group in groups {
            let region = primary(group)?;
            if asked.is_none() || region == from {
                asked = Some(region);
            }
        }
        let asked = asked?;
        let to_primary = self.round_trip(from, &asked)?;

        // The slowest commit in any group, and the longest round trip from the asked primary to another.
        let mut quorum = Cost {
            round_trips: 0,
            ms: 0.0,
        };
        let mut across = Cost {
            round_trips: 0,
            ms: 0.0,
        };
        for group in groups {
            let region = primary(group)?;
            quorum = quorum.worse(self.quorum(*group, &region)?);
            across = across.worse(self.round_trip(&asked, &region)?);
        }

        if groups.len() < 2 {
            return Some(to_primary.and(quorum));
        }
        let entries = Cost {
            round_trips: quorum.round_trips * ENTRIES as u32,
            ms: quorum.ms * ENTRIES,
        };
        Some(to_primary.and(across).and(entries))
    }

    /// What becomes of a group without a region.
    pub fn fate(&self, group: GroupId, lost: &str) -> Fate {
        crate::promises::fate_without(&self.members, group, lost)
    }

    /// The cost of committing one log entry: the round trip from the region `primary` to the farthest voter of the
    /// nearest quorum.
    fn quorum(&self, group: GroupId, primary: &str) -> Option<Cost> {
        let voters = self.members.voters(group);
        let mut ways: Vec<Cost> = voters
            .iter()
            .skip(1)
            .filter_map(|voter| self.round_trip(primary, &voter.region))
            .collect();
        ways.sort_by(shorter);
        // The primary has one vote itself, so it waits for the nearest `quorum - 1` of the other voters.
        match self.quorum_size(group) {
            0 | 1 => Some(Cost {
                round_trips: 0,
                ms: 0.0,
            }),
            quorum => ways.get(quorum - 2).copied(),
        }
    }

    /// Uses the ordering core's quorum rule.
    fn quorum_size(&self, group: GroupId) -> usize {
        let voters: Vec<ReplicaId> = self.members.voters(group).iter().map(|node| node.id).collect();
        multicast::Membership::genesis(&voters).quorum_size()
    }

    /// One round trip between two regions; `None` if the link is cut. One within a region adds
    /// to `ms`, but not to `round_trips`.
    fn round_trip(&self, from: &str, to: &str) -> Option<Cost> {
        let ms = match &self.matrix {
            Some(matrix) => (matrix.one_way(from, to)? + matrix.one_way(to, from)?).as_secs_f64() * 1e3,
            None => 0.0,
        };
        Some(Cost {
            round_trips: u32::from(from != to),
            ms,
        })
    }
}

impl Cost {
    /// The cost of two steps in sequence.
    pub fn and(self, then: Cost) -> Cost {
        Cost {
            round_trips: self.round_trips + then.round_trips,
            ms: self.ms + then.ms,
        }
    }

    /// The cost of two steps in parallel.
    fn worse(self, other: Cost) -> Cost {
        Cost {
            round_trips: self.round_trips.max(other.round_trips),
            ms: self.ms.max(other.ms),
        }
    }
}

fn shorter(a: &Cost, b: &Cost) -> std::cmp::Ordering {
    (a.round_trips, a.ms)
        .partial_cmp(&(b.round_trips, b.ms))
        .unwrap_or(std::cmp::Ordering::Equal)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use cluster::config::template::{Plan, render};
    use cluster::config::{Limits, Volume};
    use multicast::{Member, MemberRole, Membership};

    fn cluster() -> Cluster {
        let regions = ["us", "eu", "ap"].iter().enumerate();
        let regions = regions
            .map(|(at, name)| ((*name).to_owned(), vec![format!("127.0.0.1:{}", 4400 + at)]))
            .collect();
        let plan = Plan {
            cluster: "demo".into(),
            regions,
            buckets: Vec::new(),
            follow: cluster::config::Follow::All,
            wan_file: None,
            limits: Limits::default(),
            volume: Volume::default(),
        };
        Cluster::parse(std::path::Path::new("/c/cluster.toml"), &render(&plan)).unwrap()
    }

    fn geo3(cluster: &Cluster) -> Distances<'_> {
        Distances::new(
            Members::founding(cluster),
            Some(Matrix::preset("geo3", &cluster.region_names()).unwrap()),
        )
    }

    const GLOBAL: GroupId = GroupId(0);
    const US: GroupId = GroupId(1);
    const EU: GroupId = GroupId(2);

    #[test]
    fn reads_of_the_global_group_are_local_everywhere() {
        let cluster = cluster();
        let distances = geo3(&cluster);
        for region in ["us", "eu", "ap"] {
            assert_eq!(distances.read(&[GLOBAL], region).unwrap().round_trips, 0);
        }
        let far = distances.read(&[GLOBAL, EU], "us").unwrap();
        assert_eq!(far.round_trips, 1);
        assert!((far.ms - 70.2).abs() < 0.01, "{far:?}");
    }

    #[test]
    fn updates_cost_the_way_to_the_primary_and_its_quorum() {
        let cluster = cluster();
        let distances = geo3(&cluster);
        // The only voter is beside the client.
        assert_eq!(distances.update(&[EU], "eu").unwrap().round_trips, 0);
        // The global primary is in us; eu is its nearest voter. Ways inside a region count 0.2 ms.
        let near =
            |cost: Cost, round_trips: u32, ms: f64| cost.round_trips == round_trips && (cost.ms - ms).abs() < 1.0;
        assert!(near(distances.update(&[GLOBAL], "us").unwrap(), 1, 70.0));
        assert!(near(distances.update(&[GLOBAL], "ap").unwrap(), 2, 210.0));
        // Between us and eu, asked for in us: one crossing.
        assert_eq!(distances.update(&[US, EU], "us").unwrap().round_trips, 1);
        assert_eq!(distances.update(&[US, EU], "eu").unwrap().round_trips, 1);
    }

    #[test]
    fn lost_region_stops_only_its_own_groups() {
        let cluster = cluster();
        let distances = geo3(&cluster);
        assert!(distances.fate(GLOBAL, "us") == Fate::Continues && distances.fate(GLOBAL, "us") != Fate::Lost);
        assert!(distances.fate(EU, "eu") != Fate::Continues && distances.fate(EU, "eu") == Fate::Lost);
        assert!(distances.fate(EU, "us") == Fate::Continues);
    }

    #[test]
    fn costs_follow_the_current_membership() {
        let cluster = cluster();
        let moved = Membership::genesis(&[cluster.node("ap-1").unwrap().id]);
        let learner = Member {
            role: MemberRole::Learner,
            ..moved.members[0]
        };
        let us = Member {
            replica: cluster.node("us-1").unwrap().id,
            ..learner
        };
        let moved = Membership {
            members: [moved.members, vec![us]].concat(),
            ..moved
        };
        let members = Members::founding(&cluster).with(EU, moved);
        assert_eq!(members.regions(EU), ["ap"]);
        let distances = Distances::new(members, Some(Matrix::preset("geo3", &cluster.region_names()).unwrap()));
        assert_eq!(distances.update(&[EU], "ap").unwrap().round_trips, 0);
        assert_eq!(distances.update(&[EU], "eu").unwrap().round_trips, 1);
        // A learner answers reads, and counts for no quorum.
        assert_eq!(distances.read(&[EU], "us").unwrap().round_trips, 0);
        assert!(distances.fate(EU, "ap") != Fate::Lost && distances.fate(EU, "ap") != Fate::Continues);
    }

    #[test]
    fn read_across_a_cut_link_is_impossible() {
        let cluster = cluster();
        let mut matrix = Matrix::preset("geo3", &cluster.region_names()).unwrap();
        matrix.cut("us", "eu").unwrap();
        let distances = Distances::new(Members::founding(&cluster), Some(matrix));
        assert_eq!(distances.read(&[EU], "us"), None);
        assert!((distances.update(&[GLOBAL], "us").unwrap().ms - 140.2).abs() < 0.01);
    }
}
