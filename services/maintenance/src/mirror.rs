//! A node of a read-only region holds removed files for the region's mounts, which have no sessions.
//!
//! An *orphan* is a file without a name that may still be open. Its group waits only for sessions before it deletes the
//! file, so the node stands in for these mounts.

use std::time::Duration;

use cluster::config::{Cluster, Node};
use fs_client::OrphanHolder;
use fs_client::connect::{self, ClientOptions};
use metadata::wire::types::InodeId;
use multicast::ids::GroupId;
use net::Endpoint;
use tokio::sync::watch;

const INTERVAL: Duration = Duration::from_millis(250);

/// Holds the orphans of the `hosted` groups for as long as the node's region is read-only.
pub async fn hold_orphans(
    node: Node,
    endpoint: Endpoint,
    cluster: watch::Receiver<Cluster>,
    hosted: watch::Receiver<Vec<GroupId>>,
    is_open: impl Fn(InodeId) -> bool,
) {
    let mut holder: Option<OrphanHolder> = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let is_mirror = cluster
            .borrow()
            .region(&node.region)
            .is_ok_and(|region| region.is_read_only());
        if let Some(holder) = holder.take_if(|_| !is_mirror) {
            holder.close().await;
        }
        if is_mirror && holder.is_none() {
            let cluster = cluster.borrow();
            let config = connect::client_config(
                &cluster,
                &ClientOptions::of_node(&node, "open files", cluster.timeouts.deadline),
            );
            holder = OrphanHolder::new(config, &endpoint).ok();
        }
        if let Some(holder) = &mut holder {
            let groups = hosted.borrow().clone();
            holder.step(&groups, &is_open).await;
        }
    }
}
