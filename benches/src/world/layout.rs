//! Which replicas the lab's nodes have: the voters of the file that `globalfs init` writes, and the learners that its
//! first start adds.

use std::collections::BTreeMap;
use std::path::Path;

use cluster::config::template::{self, Plan};
use cluster::config::{Cluster, Limits, Volume};
use multicast::ids::{GroupId, ReplicaId};

use crate::error::{Error, Result};
use crate::spec::Point;

/// The nodes of each group.
pub type Members = BTreeMap<GroupId, Vec<ReplicaId>>;

/// A cluster's nodes and groups.
pub struct Layout {
    /// Each node with its region.
    pub nodes: Vec<(ReplicaId, usize)>,
    pub voters: Members,
    pub learners: Members,
}

/// The group of a region's subtree.
pub fn group_of(region: usize) -> GroupId {
    GroupId(region as u16 + 1)
}

impl Layout {
    pub fn of(point: &Point) -> Result<Layout> {
        let address = |region, at| format!("127.0.0.1:{}", 4400 + region * point.voters + at);
        let region = |region| (format!("region{region}"), (0..point.voters).map(|at| address(region, at)).collect());
        let plan = Plan {
            cluster: "lab".into(),
            regions: (0..point.regions).map(region).collect(),
            buckets: Vec::new(),
            follow: point.follow,
            wan_file: None,
            limits: Limits::default(),
            volume: Volume::default(),
        };
        let cluster = Cluster::parse(Path::new("/lab/cluster.toml"), &template::render(&plan));
        let cluster = cluster.map_err(|problem| Error::Invalid(format!("{problem:?}")))?;
        let voters = cluster.groups.iter().map(|group| (group.id, cluster.voters(group).map(|node| node.id).collect()));
        let nodes = cluster.nodes.iter().map(|node| (node.id, usize::from(cluster.region_number(&node.region))));
        let mut layout = Layout { nodes: nodes.collect(), voters: voters.collect(), learners: Members::new() };
        for (number, region) in cluster.regions.iter().enumerate() {
            let has_far_readers = point.far_readers > 0 && number + 1 == point.regions;
            for group in
                cluster.groups.iter().filter(|group| region.follows() || (has_far_readers && group.id == group_of(0)))
            {
                layout.follow(number, group.id);
            }
        }
        Ok(layout)
    }

    /// The groups of which a node has a replica.
    pub fn hosted(&self, node: ReplicaId) -> impl Iterator<Item = GroupId> {
        let has = move |members: &Members, group| members.get(&group).is_some_and(|all| all.contains(&node));
        self.voters.keys().copied().filter(move |&group| has(&self.voters, group) || has(&self.learners, group))
    }

    /// As `admin::follow` does: unless the region has a replica, its node with the fewest gets a learner.
    fn follow(&mut self, region: usize, group: GroupId) {
        let nodes = || self.nodes.iter().filter(|(_, of)| *of == region).map(|(id, _)| *id);
        if nodes().all(|node| self.hosted(node).all(|hosted| hosted != group)) {
            let emptiest = nodes().min_by_key(|node| self.hosted(*node).count());
            self.learners.entry(group).or_default().extend(emptiest);
        }
    }
}
