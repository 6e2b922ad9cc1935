//! Keeps the blobs that only an old replica refers to, until `region return` has saved its files.
//!
//! An *old replica* is one that a failover or a recovery has left behind. No living group knows the blobs of its last
//! updates, so the sweep would take them for strays, and a change of bucket would not copy them.
//!
//! The rule: once any group was forced, a node holds those up if it has an old replica, or if it cannot be asked.

use cluster::config::{Cluster, Node};
use fs_client::Client;
use partition_replica::status::{GroupStatus, NodeStatus};

use crate::ownership::statuses;

/// Says which node has an old replica, or which of the `suspects` may have one, and what to do. `None` if none does.
pub async fn holder(client: &Client, cluster: &Cluster, suspects: &[&Node]) -> Option<String> {
    let statuses = statuses(client, cluster).await;
    // Any replica shows a force, so a primary that is slow to answer, or just being elected, does not hide it.
    let mut forced_replicas = Vec::from_iter(statuses.iter().flat_map(|status| &status.groups));
    forced_replicas.retain(|replica| replica.generation > Some(0));
    if forced_replicas.is_empty() {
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
        if let Some(replica) = old_replica(node, status, &forced_replicas) {
            return Some(format!(
                "{} may have files of group {} that a failover or recovery has left behind: run `globalfs region return \
                 {}` first",
                node.name, replica.name, node.region
            ));
        }
    }
    None
}

fn old_replica<'a>(node: &Node, status: &'a NodeStatus, forced: &[&GroupStatus]) -> Option<&'a GroupStatus> {
    for replica in &status.groups {
        let mut peers = forced.iter().filter(|peer| peer.group == replica.group);
        if peers.any(|peer| replica.is_old_beside(node.id.0, peer)) {
            return Some(replica);
        }
    }
    None
}
