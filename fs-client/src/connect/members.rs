//! Finds the groups' current members by asking the nodes. The configuration lists only the *founding* voters, those
//! with which each group first started, so it is used only for groups of which no node has reported.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::{Cluster, Node};
use multicast::ids::GroupId;
use multicast::{MemberRole, Membership};

use crate::Client;

/// A slower node is skipped: other nodes have the same information.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The newest known membership of each group.
#[derive(Clone)]
pub struct Members<'a> {
    cluster: &'a Cluster,
    /// The memberships that nodes have reported, which override the configuration.
    changed: BTreeMap<GroupId, Membership>,
}

impl<'a> Members<'a> {
    /// The founding voters of the configuration.
    pub fn founding(cluster: &'a Cluster) -> Self {
        Members {
            cluster,
            changed: BTreeMap::new(),
        }
    }

    /// Asks all nodes and keeps the newest memberships.
    pub async fn ask(client: &Client, cluster: &'a Cluster) -> Self {
        let ask = |node: &Node| {
            let (client, id) = (client.clone(), node.id);
            tokio::spawn(async move { tokio::time::timeout(ANSWER_TIMEOUT, client.node_directory(id)).await })
        };
        let asked: Vec<_> = cluster.nodes.iter().map(ask).collect();
        let mut members = Members::founding(cluster);
        for asked in asked {
            // The task has finished, in time, and with the node's *directory*: the groups' members as it knows them.
            if let Ok(Ok(Ok(directory))) = asked.await {
                members = directory
                    .groups
                    .into_iter()
                    .fold(members, |known, reported| known.with(reported.group, reported.members));
            }
        }
        members
    }

    /// Adopts a reported membership if it is newer than the known one.
    #[must_use]
    pub fn with(mut self, group: GroupId, reported: Membership) -> Self {
        if self
            .changed
            .get(&group)
            .is_none_or(|known| known.version < reported.version)
        {
            self.changed.insert(group, reported);
        }
        self
    }

    /// Nodes that vote, the preferred primary first.
    pub fn voters(&self, group: GroupId) -> Vec<&'a Node> {
        self.of(group, |role| role == MemberRole::Voter)
    }

    /// The number of voters, including removed nodes that have no successor yet.
    pub fn seats(&self, group: GroupId) -> usize {
        self.changed
            .get(&group)
            .map_or_else(|| self.voters(group).len(), |known| known.voters().count())
    }

    /// Nodes that can answer reads: voters and learners.
    pub fn readable(&self, group: GroupId) -> Vec<&'a Node> {
        self.of(group, |_| true)
    }

    /// True if a voter or a learner of the group is in the region.
    pub fn has_replica_in(&self, group: GroupId, region: &str) -> bool {
        self.readable(group).iter().any(|node| node.region == region)
    }

    /// The regions of the voters, each once.
    pub fn regions(&self, group: GroupId) -> Vec<String> {
        let mut regions: Vec<String> = Vec::new();
        for voter in self.voters(group) {
            if !regions.contains(&voter.region) {
                regions.push(voter.region.clone());
            }
        }
        regions
    }

    fn of(&self, group: GroupId, wanted: impl Fn(MemberRole) -> bool) -> Vec<&'a Node> {
        let Some(known) = self.changed.get(&group) else {
            let founded = self.cluster.groups.iter().find(|founded| founded.id == group);
            return founded
                .map(|group| self.cluster.voters(group).collect())
                .unwrap_or_default();
        };
        let members = known.members.iter().filter(|member| wanted(member.role));
        members
            .filter_map(|member| self.cluster.nodes.iter().find(|node| node.id == member.replica))
            .collect()
    }
}
