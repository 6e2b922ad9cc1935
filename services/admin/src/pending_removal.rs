//! Prevents a race between removing a node from the cluster and making it a voter.
//!
//! A node is removed in the topology, but becomes a voter in a group's own log, and nothing orders the two. The node
//! could thus become a voter between the checks of `node remove` and the removal, and the group could lose its quorum.
//!
//! A removal is therefore announced in the topology before its checks, and commits only if that announcement still
//! stands. Code that adds a voter first starts the replica, and then cancels any announcement. So either the checks see
//! the replica, or the removal fails, or the new voter is refused. An interrupted removal blocks nothing.
//!
//! The founding voter of a new group is named in the topology itself. That update cancels the announcement, and a
//! removal fails if its checks have not seen the group.
//!
//! This does not cover `node remove --lost` without a drain, where the node's replicas do not block the
//! removal.

use std::time::Duration;

use cluster::config::topology::Topology;
use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::{client_failure, topology};
use fs_client::{Client, GroupId};
use tokio::time::timeout;

/// After this long without an answer from `global`, `cancel_removal` gives up, because members must be changeable while
/// `global` has no quorum. The check is thus also skipped if `global` is only slow.
const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(4);

/// An announced removal.
pub(crate) struct PendingRemoval {
    node: String,
    /// The version of the topology before the announcement. It distinguishes this announcement from a later one.
    since: u64,
}

impl PendingRemoval {
    /// Announces the node's removal.
    pub(crate) async fn announce(client: &Client, file: &Cluster, node: &Node) -> Result<PendingRemoval> {
        let mut announced = topology::change(client, file, |next, _| {
            PendingRemoval::enter(next, &node.name);
            Ok(())
        })
        .await?;
        Ok(PendingRemoval::enter(&mut announced, &node.name))
    }

    /// Adds the announcement to the topology, or adopts an existing one for the same node.
    fn enter(topology: &mut Topology, node: &str) -> PendingRemoval {
        let since = *topology.pending_removals.entry(node.into()).or_insert(topology.version);
        PendingRemoval {
            node: node.into(),
            since,
        }
    }

    /// Marks the node as removed, unless the removal was cancelled. `checked` is the cluster as the checks saw it.
    pub(crate) fn commit(&self, topology: &mut Topology, checked: &Cluster) -> Result {
        let name = &self.node;
        let is_cancelled = topology.pending_removals.remove(name) != Some(self.since);
        let mut unchecked = topology
            .groups
            .iter()
            .filter(|group| !group.removed && checked.group(&group.name).is_err());
        let is_new_founder = unchecked.any(|group| group.voters.contains(name));
        if (is_cancelled || is_new_founder) && !is_removed(topology, name) {
            let problem = format!(
                "{name} was not removed, because it is just getting a replica: see `globalfs group list`, and repeat the command"
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }

        topology
            .nodes
            .iter_mut()
            .filter(|node| node.name == *name)
            .for_each(|node| node.removed = true);
        Ok(())
    }
}

/// Cancels an announced removal or a drain of the node, and fails if the node was removed already. Call this after the node's
/// replica has started, and before the node becomes a voter or the successor of a departing node.
pub async fn cancel_removal(client: &Client, cluster: &Cluster, node: &str) -> Result {
    let read_newest = async {
        client.catch_up_with(GroupId::GLOBAL).await.map_err(client_failure)?;
        topology::fetch(client).await
    };
    let Ok(Ok(newest)) = timeout(TOPOLOGY_TIMEOUT, read_newest).await else {
        tracing::warn!("group global does not answer, so a `node remove {node}` that runs now would go unnoticed");
        return Ok(());
    };
    let is_drained = newest
        .roster
        .as_ref()
        .is_some_and(|roster| roster.drained.contains(node));
    if is_drained || newest.pending_removals.contains_key(node) || is_removed(&newest, node) {
        topology::change(client, &Cluster::load(&cluster.file)?, |next, _| cancel(next, node)).await?;
    }
    Ok(())
}

/// As [`cancel_removal`], within another update of the topology.
pub(crate) fn cancel(topology: &mut Topology, node: &str) -> Result {
    if is_removed(topology, node) {
        let problem =
            format!("{node} has just been removed from the cluster, and cannot get a replica: choose another node");
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }

    topology.pending_removals.remove(node);
    // Two drains at once may hand over to each other's node. The planner must be able to use the one that stays.
    if let Some(roster) = &mut topology.roster {
        roster.drained.remove(node);
    }
    Ok(())
}

fn is_removed(topology: &Topology, name: &str) -> bool {
    topology.nodes.iter().any(|node| node.removed && node.name == name)
}

#[cfg(test)]
mod tests {
    use cluster::config::topology::GroupEntry;
    use multicast::Level;

    use super::*;
    use crate::init;

    #[test]
    fn drained_node_that_gets_a_vote_is_in_use_again() -> Result {
        let roster = cluster::config::roster::Roster {
            drained: ["eu-1".into(), "eu-2".into()].into(),
            ..Default::default()
        };
        let mut topology = Topology {
            roster: Some(roster),
            ..Topology::default()
        };
        cancel(&mut topology, "eu-2")?;
        assert_eq!(
            topology.roster.map(|roster| roster.drained),
            Some(["eu-1".into()].into())
        );
        Ok(())
    }

    #[test]
    fn node_is_either_removed_or_gets_a_vote() -> Result {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let plan = init::plan_of_one_machine(&["eu".into()], 2)?;
        let cluster = init::create(folder.path(), &plan, true)?;
        let topology = &mut Topology::default()
            .with_file(&cluster, Level::NEWEST)
            .expect("a valid file");
        let first = PendingRemoval::enter(topology, "eu-2");
        cancel(topology, "eu-2")?;
        assert!(first.commit(&mut topology.clone(), &cluster).is_err());

        topology.version += 2;
        let second = PendingRemoval::enter(topology, "eu-2");
        assert!(first.commit(&mut topology.clone(), &cluster).is_err());

        second.commit(topology, &cluster)?;
        assert!(cancel(topology, "eu-2").is_err());
        Ok(())
    }

    #[test]
    fn founder_of_a_group_that_the_checks_have_not_seen_is_not_removed() -> Result {
        let folder = tempfile::tempdir().expect("a temporary directory");
        let plan = init::plan_of_one_machine(&["eu".into()], 3)?;
        let cluster = init::create(folder.path(), &plan, true)?;
        let topology = &mut Topology::default()
            .with_file(&cluster, Level::NEWEST)
            .expect("a valid file");
        topology.groups.push(GroupEntry {
            name: "new".into(),
            voters: vec!["eu-2".into()],
            ..GroupEntry::default()
        });

        assert!(
            PendingRemoval::enter(topology, "eu-2")
                .commit(topology, &cluster)
                .is_err()
        );
        PendingRemoval::enter(topology, "eu-3").commit(topology, &cluster)
    }
}
