//! Alarms about duplicates of a node or of the cluster.
//!
//! A *clone* is a process that runs on a copy of a node's disk; the other nodes refuse it. A *founding* is the first
//! start of a cluster, so a node that is founded a second time forms a separate cluster under the same name.

use std::collections::BTreeMap;

use cluster::config::Cluster;
use maintenance::ownership;

use super::NodeReport;
use super::alarms::Alarm;

/// A refusal is a problem for this long. A clone that its service manager keeps restarting is refused more often, and
/// so stays a problem.
const PROBLEM_MS: u64 = 30_000;
/// A refusal is reported, at least as a warning, for this long.
const WARNING_MS: u64 = 3_600_000;

/// One alarm for each node of which a clone was refused lately, and one if the nodes belong to two clusters.
pub fn alarms(cluster: &Cluster, nodes: &[NodeReport<'_>]) -> Vec<Alarm> {
    let statuses = || nodes.iter().flat_map(|node| &node.answer);

    // Several nodes may have refused the same clone. Only the most recent refusal is reported.
    let mut latest = BTreeMap::new();
    for clone in statuses()
        .flat_map(|status| &status.refused_clones)
        .filter(|clone| clone.elapsed_ms < WARNING_MS)
    {
        let known = latest.entry(&clone.node).or_insert(clone);
        *known = std::cmp::min_by_key(*known, clone, |clone| clone.elapsed_ms);
    }
    let clones = latest.into_values().map(|clone| {
        let place = clone
            .address
            .as_ref()
            .map(|address| format!(" at {address}"))
            .unwrap_or_default();
        Alarm {
            is_problem: clone.elapsed_ms < PROBLEM_MS,
            what: format!(
                "a clone of node {}{place} was refused {} s ago",
                clone.node,
                clone.elapsed_ms / 1000
            ),
            action: "Switch it off. If it is to replace a lost node, start it on an empty disk with --initialise."
                .into(),
        }
    });

    let split = ownership::describe_split(cluster, statuses()).map(|what| Alarm {
        is_problem: true,
        what,
        action:
            "Stop the node that was founded again, and start it on an empty disk with --initialise and the current \
                 cluster.toml."
                .into(),
    });
    clones.chain(split).collect()
}
