//! Keeps a failover from undoing a revocation, or any other change that takes rights away.
//!
//! Those are part of the topology, which a quorum of `global` commits. That quorum may lie in one region, and a
//! failover continues from a replica elsewhere. A revocation is therefore safe only once every region with a replica
//! of `global` has it. If it was lost all the same, the region's return takes it from the old replicas.

use std::time::Duration;

use cluster::config::topology::Topology;
use cluster::config::{Cluster, Node, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::connect::{client_failure, topology};
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use multicast::safeguard::Safeguard;
use tokio::time::{sleep, timeout};

use crate::operator::Operator;

/// How long a region may take to show the revocation.
const PATIENCE: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Waits until every region has the topology of `cluster`. Returns the names of those that do not show it in time.
pub async fn uninformed_regions(client: &Client, cluster: &Cluster) -> Vec<String> {
    if !Safeguard::Revocations.is_on() {
        return Vec::new();
    }
    let mut waits = Vec::new();
    for region in cluster.regions.iter().filter(|region| region.is_in_use()) {
        waits.push((&region.name, await_region(client, cluster, region)));
    }
    late_ones(waits).await
}

/// The same for single nodes with a replica of `global`, from any of which a recovery may continue.
pub(crate) async fn uninformed_nodes(client: &Client, cluster: &Cluster) -> Vec<String> {
    let mut nodes = Vec::from_iter(&cluster.nodes);
    nodes.retain(|node| cluster.region(&node.region).is_ok_and(Region::is_in_use));
    let mut waits = Vec::new();
    for node in nodes {
        waits.push((&node.name, await_node(client, cluster, node)));
    }
    late_ones(waits).await
}

/// Runs the named waits side by side, and returns the names of those that do not end in time.
async fn late_ones(waits: Vec<(&String, impl Future)>) -> Vec<String> {
    let mut names = Vec::new();
    let mut limited_waits = Vec::new();
    for (name, wait) in waits {
        names.push(name);
        limited_waits.push(timeout(PATIENCE, wait));
    }

    let mut late_names = Vec::new();
    for (name, waited) in names.into_iter().zip(join_all(limited_waits).await) {
        if waited.is_err() {
            late_names.push(name.clone());
        }
    }
    late_names
}

/// As [`uninformed_regions`], for the topology that this client has just changed.
pub async fn await_regions(client: &Client, file: &Cluster) -> Result<Vec<String>> {
    // A client reads its own updates, so this is no older than the change.
    let stored = client.topology(0).await.map_err(client_failure)?;
    let changed = stored.as_ref().map(Topology::parse).transpose();
    let changed = changed.map_err(|problem| Failure::new(ErrorKind::Config, problem))?;
    Ok(uninformed_regions(client, &file.clone().with_topology(&changed.unwrap_or_default())).await)
}

/// Says what it means that these regions lack a revocation.
pub fn warning(uninformed: &[String]) -> String {
    format!(
        "the change has not reached {}: it applies there only once the nodes answer, and a failover before that would \
         undo it. Repeat the command after a failover, with the printed serial number or id if there is one",
        uninformed.join(", ")
    )
}

/// Returns once a node of the region has the topology, or all of them have said that they have no replica of `global`.
async fn await_region(client: &Client, cluster: &Cluster, region: &Region) {
    let nodes = cluster.nodes.iter().filter(|node| node.region == region.name);
    let mut waits = FuturesUnordered::from_iter(nodes.map(|node| await_node(client, cluster, node)));
    while let Some(has_replica) = waits.next().await {
        if has_replica {
            return;
        }
    }
}

/// Waits until the node's replica has the topology. False if the node has no replica.
async fn await_node(client: &Client, cluster: &Cluster, node: &Node) -> bool {
    loop {
        match topology::topology_at(client, node.id).await {
            None => return false,
            Some(Ok(stored)) if stored.rank() >= (cluster.epoch, cluster.topology_version) => return true,
            Some(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Adds the revocations of a returning region's `old` topology to the cluster's.
pub(crate) async fn adopt(operator: &Operator<'_>, file: &Cluster, old: &Topology) -> Result {
    let mut has_room = true;
    topology::change(operator.client, file, |next, _| {
        has_room = next.adopt_revocations(old);
        Ok(())
    })
    .await?;

    if !has_room {
        operator.progress.warn(
            "the cluster's list of revoked certificates is full, and lacks some that the region had revoked: check \
             `globalfs token list`",
        );
    }
    Ok(())
}
