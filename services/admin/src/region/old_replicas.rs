//! Finds what the logs of the replicas that a force has left behind have beyond the group's.
//!
//! A failover or a recovery *forces* a group: it continues from one replica, the *survivor*, whose last entry is the
//! *fork*. An *old replica* was not part of that, and may have entries beyond the fork. Its node keeps it until it is
//! discarded. Often those entries are only the cluster's housekeeping, and the nodes then discard it without asking.

use std::collections::BTreeSet;

use cluster::config::topology::Lost;
use cluster::config::{Cluster, Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::client_failure;
use metadata::wire::operate::{Dropped, Operated, Operation};
use metadata::wire::protocol::Reply;
use multicast::ids::{LogIndex, ReplicaId};
use partition_replica::status::{GroupStatus, NodeStatus, ReplicaRole};

use crate::claim::{self, Fork};
use crate::operator::Operator;
use crate::operator::old_replicas::old_replicas;
use crate::roster;

/// Whether a replica may still acknowledge updates, so that its log may grow after it was examined.
pub(super) fn may_accept_updates(replica: &GroupStatus) -> bool {
    matches!(
        replica.role,
        ReplicaRole::Primary | ReplicaRole::Recovering | ReplicaRole::Late
    )
}

/// The fork that has ended a replica's generation. Of several claims only one may have been carried out, so the earliest
/// fork counts, after which the replica has the most.
fn fork_of(forks: &[Fork], replica: &GroupStatus) -> Option<Fork> {
    let mut fitting = forks.to_vec();
    fitting.retain(|fork| fork.group == replica.group && Some(fork.generation) == replica.generation);
    fitting
        .into_iter()
        .min_by_key(|fork| (fork.log.committed, fork.log.end))
}

/// Adds the fork of a group's old replicas to `lost`, in the form in which a failover records it in the topology.
pub(super) fn note_fork(lost: &mut Lost, forks: &[Fork], group: &Group, replicas: &[(&Node, GroupStatus)]) {
    let oldest = replicas
        .iter()
        .map(|(_, replica)| replica)
        .min_by_key(|replica| replica.generation);
    if let Some(fork) = oldest.and_then(|replica| fork_of(forks, replica)) {
        lost.known_logs.insert(group.name.clone(), fork.log);
        lost.known_until_ns.insert(group.name.clone(), fork.time_ns);
    }
}

/// What a node's log of the group has after an entry.
pub(super) async fn dropped(operator: &Operator<'_>, group: &Group, node: &Node, after: u64) -> Result<Dropped> {
    let request = Operation::Dropped {
        group: group.id,
        after: LogIndex(after),
    };
    let why = match operator
        .client
        .operate(node.id, request)
        .await
        .map_err(client_failure)?
    {
        Reply::Operated(Operated::Dropped(dropped)) => return Ok(*dropped),
        Reply::Operated(Operated::Refused(refusal)) => refusal.to_string(),
        other => format!("unexpected reply: {other:?}"),
    };
    let problem = format!(
        "{} cannot read its log of group {}: {why}; try again",
        node.name, group.name
    );
    Err(Failure::new(ErrorKind::Unavailable, problem))
}

/// To be called before an old replica of a region in use is discarded. If that region has led the group, and another
/// does now, the group is to move back. The recovery could not record that if `global` was on the other side of a cut.
pub(super) async fn reclaim(operator: &Operator<'_>, group: &Group, node: &Node, replica: &GroupStatus) -> Result {
    let cluster = operator.cluster;
    if roster::home_region(cluster, group, replica) != Some(&node.region) {
        return Ok(());
    }
    let members = operator.members(group).await?;
    let voters = operator.voters_of(&members);
    if voters.iter().any(|voter| voter.region == node.region) {
        return Ok(());
    }
    roster::request_move_back(operator.client, cluster, group, &node.region).await
}

/// Discards the old replicas that have nothing to save. Those of a region that was given up wait for its return.
#[derive(Default)]
pub struct Discarder {
    /// The replicas that an operator must decide on: their nodes, groups and incarnations, and the ends of their logs.
    kept: BTreeSet<(ReplicaId, u16, String, u64)>,
}

impl Discarder {
    /// Whether these statuses show an old replica that has not been examined.
    pub fn has_work(&self, cluster: &Cluster, statuses: &[(ReplicaId, NodeStatus)]) -> bool {
        !self.unexamined(cluster, statuses).is_empty()
    }

    /// Examines those replicas.
    pub async fn run(&mut self, operator: &Operator<'_>) -> Result {
        let statuses = operator.statuses().await;
        let forks = claim::forks(operator.cluster).await;
        for (group, node, replica) in self.unexamined(operator.cluster, &statuses) {
            // The claim's bucket may be down. Without its fork, any entry may be one that the group lacks.
            let Some(fork) = fork_of(&forks, &replica) else {
                continue;
            };
            if dropped(operator, group, node, fork.log.committed)
                .await?
                .is_housekeeping()
            {
                reclaim(operator, group, node, &replica).await?;
                operator.discard(group, node.id, operator.members(group).await?).await?;
                tracing::info!(
                    group = group.name,
                    node = node.name,
                    "discarded an old replica that had nothing to save"
                );
            } else {
                self.kept
                    .insert((node.id, replica.group, replica.incarnation, replica.last_index));
            }
        }
        Ok(())
    }

    fn unexamined<'a>(
        &self,
        cluster: &'a Cluster,
        statuses: &[(ReplicaId, NodeStatus)],
    ) -> Vec<(&'a Group, &'a Node, GroupStatus)> {
        let mut unexamined = Vec::new();
        for region in cluster.regions.iter().filter(|region| region.is_in_use()) {
            for group in &cluster.groups {
                for (node, replica) in old_replicas(cluster, statuses, group, region) {
                    let name = (node.id, replica.group, replica.incarnation.clone(), replica.last_index);
                    if !self.kept.contains(&name) && !may_accept_updates(&replica) {
                        unexamined.push((group, node, replica));
                    }
                }
            }
        }
        unexamined
    }
}
