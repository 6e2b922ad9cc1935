//! Which replicas the nodes of a simulated cluster have: the voters of the file that `globalfs init` writes, and the
//! learners (non-voting replicas) that a real cluster would add.
//!
//! The `Point`, which has the settings of the run, decides on the learners. With `Follow::All` each region gets a
//! replica of every group. With `Follow::Auto` the *planner* chooses them, as in a real cluster.

use std::collections::BTreeMap;
use std::path::Path;

use cluster::config::template::{self, Plan};
use cluster::config::{Cluster, Follow, Limits, Volume};
use maintenance_core::layout::{Demand, Group, Presence, Server, View, settle};
use multicast::Membership;
use multicast::ids::{GroupId, ReplicaId};

use crate::error::{Error, Result};
use crate::spec::{Point, Scope};

/// The nodes of each group.
pub type Members = BTreeMap<GroupId, Vec<ReplicaId>>;

/// A cluster's nodes and groups.
pub struct Layout {
    /// Each node with its region.
    pub nodes: Vec<(ReplicaId, usize)>,
    /// The voters of each group; the first is the preferred primary.
    pub voters: Members,
    pub learners: Members,
}

/// The group of a region's subtree.
pub fn group_of(region: usize) -> GroupId {
    GroupId(region as u16 + 1)
}

impl Layout {
    /// Derives the layout from the `cluster.toml` that `globalfs init` would write for this point.
    pub fn of(point: &Point) -> Result<Layout> {
        // The addresses only fill the file; nothing connects to them.
        let address = |region, at| format!("127.0.0.1:{}", 4400 + region * point.voters + at);
        let region = |region| {
            (
                format!("region{region}"),
                (0..point.voters).map(|at| address(region, at)).collect(),
            )
        };
        let plan = Plan {
            cluster: "lab".into(),
            regions: (0..point.regions).map(region).collect(),
            buckets: Vec::new(),
            follow: Follow::from(point.follow == Follow::All),
            wan_file: None,
            limits: Limits::default(),
            volume: Volume::default(),
        };
        let cluster = Cluster::parse(Path::new("/lab/cluster.toml"), &template::render(&plan));
        let cluster = cluster.map_err(|problem| Error::Invalid(format!("{problem:?}")))?;

        let voters = cluster
            .groups
            .iter()
            .map(|group| (group.id, cluster.voters(group).map(|node| node.id).collect()));
        let nodes = cluster
            .nodes
            .iter()
            .map(|node| (node.id, usize::from(cluster.region_number(&node.region))));
        let mut layout = Layout {
            nodes: nodes.collect(),
            voters: voters.collect(),
            learners: Members::new(),
        };

        if point.follow == Follow::Auto {
            layout.plan_learners(point);
        }
        // A region that follows gets a replica of every group. *Far readers* are applications in the last region that
        // read the first region's subtree, so they need a replica of its group.
        for (number, region) in cluster.regions.iter().enumerate() {
            let has_far_readers = point.far_readers > 0 && number + 1 == point.regions;
            for group in cluster
                .groups
                .iter()
                .filter(|group| region.follows() || (has_far_readers && group.id == group_of(0)))
            {
                layout.follow(number, group.id);
            }
        }
        Ok(layout)
    }

    /// The groups of which a node has a replica.
    pub fn hosted(&self, node: ReplicaId) -> impl Iterator<Item = GroupId> {
        let has = move |members: &Members, group| members.get(&group).is_some_and(|all| all.contains(&node));
        self.voters
            .keys()
            .copied()
            .filter(move |&group| has(&self.voters, group) || has(&self.learners, group))
    }

    /// Adds the learners that the shipped planner ends up with under this workload.
    fn plan_learners(&mut self, point: &Point) {
        let server = |region: usize| Server {
            region: region as u16,
            presence: Presence::Steady,
            may_host: true,
            may_vote: true,
        };
        let group = |voters: &[ReplicaId]| Group {
            members: Membership::genesis(voters),
            replicas: BTreeMap::new(),
            survives: Vec::new(),
        };
        // The planner chooses the learners of `selective` regions, and leaves the voters of `pinned` groups alone.
        let mut view = View {
            servers: self.nodes.iter().map(|(id, region)| (*id, server(*region))).collect(),
            groups: self.voters.iter().map(|(id, voters)| (*id, group(voters))).collect(),
            selective: (0..point.regions as u16).collect(),
            pinned: self.voters.keys().copied().collect(),
            ..View::default()
        };

        // If applications work in other regions' subtrees, every region counts as a steady user of every group.
        if point.multi_group > 0.0 || (point.locality < 1.0 && point.elsewhere != Scope::Global) {
            let pairs = self
                .voters
                .keys()
                .flat_map(|id| view.selective.iter().map(|region| (*id, *region)));
            view.demand = pairs.map(|pair| (pair, Demand::Steady)).collect();
        }

        // Applies the planner's steps to `view` until it proposes no more.
        settle(&mut view);
        for (id, group) in view.groups {
            let members = group.members.members.iter().map(|member| member.replica);
            self.learners
                .insert(id, members.filter(|node| !self.voters[&id].contains(node)).collect());
        }
    }

    /// Gives a region a learner of a group, unless it has a replica. As in `admin::follow`, the node with the least
    /// work gets it.
    fn follow(&mut self, region: usize, group: GroupId) {
        let nodes = || self.nodes.iter().filter(|(_, of)| *of == region).map(|(id, _)| *id);
        if nodes().all(|node| self.hosted(node).all(|hosted| hosted != group)) {
            // Each replica of a regional group counts 1, or 2 if it is the preferred primary.
            let work = |node: ReplicaId| -> usize {
                let regional = self.hosted(node).filter(|hosted| *hosted != GroupId::GLOBAL);
                regional
                    .map(|hosted| 1 + usize::from(self.voters[&hosted][0] == node))
                    .sum()
            };
            let emptiest = nodes().min_by_key(|node| (work(*node), self.hosted(*node).count()));
            self.learners.entry(group).or_default().extend(emptiest);
        }
    }
}
