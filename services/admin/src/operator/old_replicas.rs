//! Keeps commands from deleting or overwriting the replicas that a failover or a recovery has left behind.
//!
//! Both force a group to continue without some members. Their *old replicas* may have updates that no other node has,
//! and that only `region return` can save.

use cluster::config::Group;
use cluster::error::{ErrorKind, Failure, Result};
use multicast::ids::ReplicaId;

use super::Operator;
use crate::region::old_replicas::old_replicas;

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
        // Without the topology, any region may be a lost one.
        if !is_lost && !self.cluster.is_topology_unknown {
            // The node refuses by itself to end or reuse an old replica.
            return Ok(true);
        }

        let members = self.members(group).await?;
        // Only a forced group has old replicas, and only on nodes that are no longer its members.
        if !members.follows_force() || members.member(node.id).is_some() {
            return Ok(true);
        }

        let Some(status) = self.node_status(node.id).await else {
            return Ok(false);
        };
        if status.groups.iter().all(|hosted| hosted.group != group.id.0) {
            return Ok(true);
        }

        let remedy = match is_lost {
            true => format!(
                "save or discard them with `globalfs region return {}` first",
                node.region
            ),
            false => "repeat the command when group global answers".to_owned(),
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

        for node in &self.cluster.nodes {
            if self.check_old_replica(group, node.id).await? {
                continue;
            }

            let remedy = match self.cluster.is_topology_unknown {
                true => "repeat the command when group global answers".to_owned(),
                false => format!(
                    "save them with `globalfs region return {}`, or give them up with `globalfs node remove {} --lost`",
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
