//! Connects a node with the [marks](maintenance::succession) in the buckets, on a thread: it stops what others have
//! continued without it, and marks the forced groups that it leads.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use cluster::config::Cluster;
use cluster::error::Result;
use maintenance::succession::Succession;
use multicast::ids::{Ballot, GroupId};
use partition_replica::status::ReplicaRole;
use partition_replica::{Node, NodeStatus};
use tokio::sync::watch;
use tokio::time::timeout;

use super::tasks::{Setup, Task};

/// How often a node that misses a peer or a bucket looks for marks.
const INTERVAL: Duration = Duration::from_secs(15);

/// Starts the thread, and returns the task that passes its findings to the node.
pub fn watch(setup: &Setup<'_>, node: &Node, succession: Succession) -> Result<Task> {
    let (sender, mut findings) = watch::channel(succession.clone());
    let watcher = Watcher {
        succession,
        region: setup.me.region.clone(),
        present: setup.present.subscribe(),
        findings: sender,
    };
    let own_status = node.reporter();
    let handle = setup.runtime.handle().clone();
    std::thread::Builder::new()
        .name("successor".into())
        .spawn(move || handle.block_on(watcher.run(own_status)))
        .context("watching for a successor")?;

    let present = setup.present.subscribe();
    Ok(Box::new(move |node| {
        let succession = findings.borrow_and_update();
        if succession.has_changed() {
            node.hear_forces(succession.forces());
        }
        node.set_superseded(succession.refusal(&present.borrow()));
        Ok(())
    }))
}

struct Watcher {
    succession: Succession,
    /// The name of the node's region.
    region: String,
    present: watch::Receiver<Cluster>,
    findings: watch::Sender<Succession>,
}

impl Watcher {
    async fn run(mut self, own_status: impl Fn() -> Option<NodeStatus>) {
        let mut was_failed_over = false;
        loop {
            // An old primary may have no peer left to depose it, so the news of a failover ends the pause.
            let news = self
                .present
                .wait_for(|cluster| is_failed_over(cluster, &self.region) != was_failed_over);
            let _after_the_interval_or_the_news = timeout(INTERVAL, news).await.map(drop);

            let Some(status) = own_status() else { return };
            let cluster = self.present.borrow().clone();
            was_failed_over = is_failed_over(&cluster, &self.region);
            let has_failing_bucket = status
                .observations
                .buckets
                .iter()
                .any(|report| report.problem.is_some());
            if was_failed_over || has_failing_bucket || status.peers.values().any(|link| !link.connected) {
                self.succession.check_own_and_random(&cluster).await;
                self.findings.send_replace(self.succession.clone());
            }
            self.succession.complete_marks(&cluster, &led_forces(&status)).await;
        }
    }
}

/// Whether a failover has given the region up, and has continued its groups elsewhere.
fn is_failed_over(cluster: &Cluster, region: &str) -> bool {
    let lost = cluster.region(region).ok().and_then(|region| region.lost.as_ref());
    lost.is_some_and(|lost| lost.are_groups_forced)
}

/// The number of the last force of each group that the node leads, and that was ever forced.
fn led_forces(status: &NodeStatus) -> BTreeMap<GroupId, u64> {
    let mut forces = BTreeMap::new();
    for replica in &status.groups {
        let number = Ballot::forces_before(replica.last_ballot_round);
        if replica.role == ReplicaRole::Primary && number > 0 {
            forces.insert(GroupId(replica.group), number);
        }
    }
    forces
}
