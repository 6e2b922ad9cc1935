//! Keeps commands from deleting or overwriting the replicas that a failover or a recovery has left behind.
//!
//! Both force a group to continue without some members. Their *old replicas* may have updates that no other node has,
//! and that only `region return` can save.

use cluster::config::{Cluster, Group, Node, Region};
use cluster::error::{ErrorKind, Failure, Result};
use multicast::ids::ReplicaId;
use partition_replica::status::{GroupStatus, NodeStatus};

use super::{Operator, primary_of};

/// Orders logs: the greater one has every entry committed in the other. A longer log of an earlier ballot may end in
/// abandoned entries.
pub fn log_end(replica: &GroupStatus) -> (u64, Option<u32>, u64) {
    (replica.last_ballot_round, replica.last_ballot_owner, replica.last_index)
}

/// The region's replicas of a group, of the nodes that have answered. The one with the longest log is the first.
pub(crate) fn replicas_in<'a>(
    cluster: &'a Cluster,
    statuses: &[(ReplicaId, NodeStatus)],
    group: &Group,
    region: &Region,
) -> Vec<(&'a Node, GroupStatus)> {
    let mut replicas = Vec::new();
    for node in cluster.nodes.iter().filter(|node| node.region == region.name) {
        let status = statuses.iter().find(|(id, _)| *id == node.id);
        let mut hosted = status.into_iter().flat_map(|(_, status)| &status.groups);
        if let Some(replica) = hosted.find(|replica| replica.group == group.id.0) {
            replicas.push((node, replica.clone()));
        }
    }
    replicas.sort_by_key(|(_, replica)| std::cmp::Reverse((log_end(replica), replica.applied_index)));
    replicas
}

/// The old ones among [`replicas_in`]. None can be told while the group has no primary.
pub(crate) fn old_replicas<'a>(
    cluster: &'a Cluster,
    statuses: &[(ReplicaId, NodeStatus)],
    group: &Group,
    region: &Region,
) -> Vec<(&'a Node, GroupStatus)> {
    let Some(primary) = primary_of(group.id, statuses) else {
        return Vec::new();
    };
    let mut replicas = replicas_in(cluster, statuses, group, region);
    replicas.retain(|(node, replica)| replica.is_old_beside(node.id.0, &primary.status));
    replicas
}

impl Operator<'_> {
    /// Fails if the node has an old replica of the group, and returns true if there is none to protect. Returns false
    /// if the node may have one but does not answer: the caller must then send it no request that would delete or
    /// overwrite the replica.
    pub(crate) async fn check_old_replica(&self, group: &Group, node: ReplicaId) -> Result<bool> {
        let Some(node) = self.cluster.nodes.iter().find(|known| known.id == node) else {
            return Ok(true);
        };
        let is_lost = self
            .cluster
            .region(&node.region)
            .is_ok_and(|region| region.lost.is_some());
        // Without the topology, any region may be a lost one. In others, a node guards its old replica by itself, once it
        // has heard of the force.
        let may_be_lost = is_lost || self.cluster.is_topology_unknown;

        let members = self.members(group).await?;
        // Only a forced group has old replicas, and only on nodes that are no longer its members.
        if !members.follows_force() || members.member(node.id).is_some() {
            return Ok(true);
        }

        let Some(status) = self.node_status(node.id).await else {
            return Ok(!may_be_lost);
        };
        let Some(replica) = status.groups.iter().find(|hosted| hosted.group == group.id.0) else {
            return Ok(true);
        };
        let is_earlier = replica.generation.is_some_and(|number| number < members.times_forced());
        if !(may_be_lost || (is_earlier && replica.applied_index > 0)) {
            return Ok(true);
        }

        let remedy = if self.cluster.is_topology_unknown && !is_lost {
            "repeat the command when group global answers".to_owned()
        } else {
            format!(
                "save or discard them with `globalfs region return {}` first",
                node.region
            )
        };
        let problem = format!(
            "the old replica of group {} on {} may have updates that no other node has: {remedy}",
            group.name, node.name
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    }

    /// Fails if any node has or may have an old replica of a group that is to be deleted. A silent node counts too,
    /// because nodes delete their replicas of a deleted group by themselves, even if they start much later.
    pub(crate) async fn check_old_replicas(&self, group: &Group) -> Result {
        let statuses = self.statuses().await;
        for region in &self.cluster.regions {
            if let Some((node, _)) = old_replicas(self.cluster, &statuses, group, region).first() {
                let problem = format!(
                    "the old replica of group {} on {} may have updates that no other node has: save or discard them \
                     with `globalfs region return {}` first",
                    group.name, node.name, region.name
                );
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
        }

        let was_forced = self.members(group).await?.follows_force();
        for node in &self.cluster.nodes {
            let is_silent = statuses.iter().all(|(id, _)| *id != node.id);
            if self.check_old_replica(group, node.id).await? && !(was_forced && is_silent) {
                continue;
            }

            let remedy = match self.cluster.is_topology_unknown {
                true => "repeat the command when group global answers".to_owned(),
                false => format!(
                    "start it and save them with `globalfs region return {}`, or give them up with `globalfs node remove {} --lost`",
                    node.region, node.name
                ),
            };
            let problem = format!(
                "{} does not answer, and may have updates of group {} that no other node has: {remedy}",
                node.name, group.name
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_of_a_later_ballot_is_ahead_of_a_longer_one() {
        let end = |last_ballot_round, last_index| {
            log_end(&GroupStatus {
                last_ballot_round,
                last_index,
                ..GroupStatus::default()
            })
        };
        assert!(end(3, 90) > end(2, 100));
        assert!(end(3, 91) > end(3, 90));
    }
}
