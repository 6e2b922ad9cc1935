//! Keeps the blobs that only an old replica refers to, until `region return` has saved its files.
//!
//! An *old replica* is one that a failover or a recovery has left behind. No living group knows the blobs of its last
//! updates, so the sweep would take them for strays, and a change of bucket would not copy them.
//!
//! The rule: once any group was forced, a node holds those up if it has an old replica, or if it cannot be asked. A
//! group whose primary cannot be asked may have been forced.

use cluster::config::{Cluster, Node};
use fs_client::Client;
use partition_replica::status::{GroupStatus, NodeStatus, ReplicaRole};

use crate::ownership::statuses;

/// Says which node has an old replica, or which of the `suspects` may have one, and what to do. `None` if none does.
pub async fn holder(client: &Client, cluster: &Cluster, suspects: &[&Node]) -> Option<String> {
    holder_among(&statuses(client, cluster).await, cluster, suspects)
}

fn holder_among(statuses: &[NodeStatus], cluster: &Cluster, suspects: &[&Node]) -> Option<String> {
    let replicas = Vec::from_iter(statuses.iter().flat_map(|status| &status.groups));
    // Any replica shows a force, so a primary that is just being elected does not hide it.
    let mut forced_replicas = replicas.clone();
    forced_replicas.retain(|replica| replica.generation > Some(0));

    let mut have_all_answered = true;
    for node in &cluster.nodes {
        let status = statuses.iter().find(|status| status.name == node.name);
        if let Some(status) = status
            && let Some(replica) = old_replica(node, status, &forced_replicas)
        {
            return Some(format!(
                "{} may have files of group {} that a failover or recovery has left behind: run `globalfs region return \
                 {}` first",
                node.name, replica.name, node.region
            ));
        }
        if status.is_some_and(is_complete) {
            continue;
        }

        have_all_answered = false;
        let is_suspect = suspects.iter().any(|suspect| suspect.id == node.id);
        if is_suspect && !forced_replicas.is_empty() {
            return Some(format!(
                "{0} does not answer, and may have files that a failover or recovery has left behind: start it, or \
                 give them up with `globalfs node remove {0} --lost`",
                node.name
            ));
        }
    }
    if have_all_answered {
        return None;
    }

    // The replicas that would show a force may all be among those that have not answered.
    for group in &cluster.groups {
        let mut peers = replicas.iter().filter(|replica| replica.group == group.id.0);
        if !peers.any(|replica| replica.role == ReplicaRole::Primary) {
            return Some(format!(
                "no primary of group {} has said whether a failover or recovery has left files behind: see `globalfs \
                 status`, and try again",
                group.name
            ));
        }
    }
    None
}

fn is_complete(status: &NodeStatus) -> bool {
    status.groups.iter().all(|replica| replica.role != ReplicaRole::Late)
}

fn old_replica<'a>(node: &Node, status: &'a NodeStatus, forced: &[&GroupStatus]) -> Option<&'a GroupStatus> {
    for replica in &status.groups {
        let mut peers = forced.iter().filter(|peer| peer.group == replica.group);
        if replica.keeps_old_state || peers.any(|peer| replica.is_old_beside(node.id.0, peer)) {
            return Some(replica);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use super::*;

    const CONFIG: &str = r#"
        cluster = "test"
        region = [{ name = "us", bucket = { url = "s3://us" } }, { name = "eu", bucket = { url = "s3://eu" } }]
        node = [
            { number = 1, name = "us-1", region = "us", address = "127.0.0.1:4400", data = "us-1" },
            { number = 2, name = "eu-1", region = "eu", address = "127.0.0.1:4401", data = "eu-1" },
        ]
        group = [{ name = "global", voters = ["us-1"] }]
        volume = { created_unix_s = 1, uid = 0, gid = 0, mode = "0755" }
    "#;

    fn status(name: &str, role: ReplicaRole, generation: Option<u64>) -> NodeStatus {
        let replica = GroupStatus {
            name: "global".into(),
            role,
            generation,
            applied_index: 10,
            ..GroupStatus::default()
        };
        NodeStatus {
            name: name.into(),
            groups: vec![replica],
            ..NodeStatus::default()
        }
    }

    fn objection(statuses: &[NodeStatus]) -> Option<String> {
        let cluster = Cluster::parse(Path::new("/cluster.toml"), CONFIG).unwrap();
        holder_among(statuses, &cluster, &Vec::from_iter(&cluster.nodes))
    }

    #[test]
    fn silent_node_holds_nothing_up_in_a_cluster_that_was_never_forced() {
        assert_eq!(objection(&[status("us-1", ReplicaRole::Primary, Some(0))]), None);
    }

    #[test]
    fn force_shows_without_a_primary() {
        let old = status("us-1", ReplicaRole::Follower, Some(0));
        let forced = status("eu-1", ReplicaRole::Candidate, Some(1));
        assert!(objection(&[old, forced]).unwrap().contains("region return us"));
    }

    #[test]
    fn late_statuses_hide_no_force() {
        let old = status("us-1", ReplicaRole::Follower, Some(0));
        let late = status("eu-1", ReplicaRole::Late, None);
        for statuses in [vec![], vec![old.clone()], vec![old, late]] {
            assert!(objection(&statuses).unwrap().contains("no primary of group global"));
        }
    }

    #[test]
    fn late_status_hides_no_old_replica() {
        let late = status("us-1", ReplicaRole::Late, None);
        let forced = status("eu-1", ReplicaRole::Primary, Some(1));
        assert!(objection(&[late, forced]).unwrap().starts_with("us-1 does not answer"));
    }
}
