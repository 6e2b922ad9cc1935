//! Keeps the blobs that only an old replica refers to, until `region return` has saved its files.
//!
//! An *old replica* is one that a failover or a recovery has left behind. No living group knows the blobs of its last
//! updates, so the sweep would take them for strays, and a change of bucket would not copy them.
//!
//! The rule: once any group was forced, a node holds those up if it has an old replica, or if it cannot be asked.

use cluster::config::{Cluster, Node};
use fs_client::Client;
use partition_replica::status::{GroupStatus, NodeStatus, ReplicaRole};

use crate::ownership::statuses;

/// Says which node has an old replica, or which of the `suspects` may have one, and what to do. `None` if none does.
pub async fn holder(client: &Client, cluster: &Cluster, suspects: &[&Node]) -> Option<String> {
    let statuses = statuses(client, cluster).await;
    let mut forced_primaries = Vec::from_iter(statuses.iter().flat_map(|status| &status.groups));
    forced_primaries.retain(|replica| replica.role == ReplicaRole::Primary && replica.generation > Some(0));
    if forced_primaries.is_empty() {
        return None;
    }

    for node in &cluster.nodes {
        let status = statuses.iter().find(|status| status.name == node.name);
        let Some(status) = status else {
            if suspects.iter().any(|suspect| suspect.id == node.id) {
                return Some(format!(
                    "{0} does not answer, and may have files that a failover or recovery has left behind: start it, or \
                     give them up with `globalfs node remove {0} --lost`",
                    node.name
                ));
            }
            continue;
        };
        if let Some(replica) = old_replica(node, status, &forced_primaries) {
            return Some(format!(
                "{} may have files of group {} that a failover or recovery has left behind: run `globalfs region return \
                 {}` first",
                node.name, replica.name, node.region
            ));
        }
    }
    None
}

fn old_replica<'a>(node: &Node, status: &'a NodeStatus, primaries: &[&GroupStatus]) -> Option<&'a GroupStatus> {
    for replica in &status.groups {
        let mut own_primaries = primaries.iter().filter(|primary| primary.group == replica.group);
        if own_primaries.any(|primary| replica.is_old_beside(node.id.0, primary)) {
            return Some(replica);
        }
    }
    None
}
