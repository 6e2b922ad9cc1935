//! Copies of nodes' disks that have tried to run, and nodes that were founded a second time.

use std::collections::BTreeMap;

use cluster::config::Cluster;
use maintenance::ownership;

use super::NodeReport;
use super::alarms::Alarm;

/// A clone that its service manager keeps restarting is refused more often than this.
const PROBLEM_MS: u64 = 30_000;
const WARNING_MS: u64 = 3_600_000;

/// One alarm for each node of which a clone was refused lately, and one if the nodes belong to two clusters.
pub fn alarms(cluster: &Cluster, nodes: &[NodeReport<'_>]) -> Vec<Alarm> {
    let statuses = || nodes.iter().flat_map(|node| &node.answer);

    let mut latest = BTreeMap::new();
    for clone in statuses().flat_map(|status| &status.refused_clones).filter(|clone| clone.elapsed_ms < WARNING_MS) {
        let known = latest.entry(&clone.node).or_insert(clone);
        *known = std::cmp::min_by_key(*known, clone, |clone| clone.elapsed_ms);
    }
    let clones = latest.into_values().map(|clone| {
        let place = clone.address.as_ref().map(|address| format!(" at {address}")).unwrap_or_default();
        Alarm {
            is_problem: clone.elapsed_ms < PROBLEM_MS,
            what: format!("a clone of node {}{place} was refused {} s ago", clone.node, clone.elapsed_ms / 1000),
            action: "Switch it off. If it is to replace a lost node, start it on an empty disk with --initialise."
                .into(),
        }
    });

    let split = ownership::split(cluster, statuses()).map(|what| Alarm {
        is_problem: true,
        what,
        action:
            "Stop the node that was founded again, and start it on an empty disk with --initialise and the current \
                 cluster.toml."
                .into(),
    });
    clones.chain(split).collect()
}
