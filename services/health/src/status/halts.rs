//! Reports *halted* replicas, which wait before a log entry that they cannot execute.
//!
//! The remedy depends on whether another replica has executed that entry. Skipping the entry is advised only if none of
//! those that answer has.

use partition_replica::status::{GroupStatus, HaltStatus, NodeStatus};
use serde_json::{Value, json};

use super::NodeReport;
use crate::metrics::{Sample, put};

/// The replicas of all nodes that answer.
fn replicas<'a>(nodes: &'a [NodeReport<'_>]) -> impl Iterator<Item = (&'a NodeStatus, &'a GroupStatus)> + Clone {
    let up = nodes.iter().flat_map(|node| &node.answer);
    up.flat_map(|node| node.groups.iter().map(move |replica| (node, replica)))
}

/// True if a replica of the group is halted.
pub(super) fn has_any(nodes: &[NodeReport<'_>], group: u16) -> bool {
    replicas(nodes).any(|(_, replica)| replica.group == group && replica.halt.is_some())
}

/// The problem and the remedy for each halted replica.
pub fn findings(nodes: &[NodeReport<'_>]) -> Vec<(String, String)> {
    let finding = |(node, replica): (&NodeStatus, &GroupStatus)| {
        let halt = replica.halt.as_ref()?;
        let what = format!(
            "the replica of group {} on {} is halted: {halt}",
            replica.name, node.name
        );
        Some((what, action(nodes, replica, halt)))
    };
    replicas(nodes).filter_map(finding).collect()
}

fn action(nodes: &[NodeReport<'_>], halted: &GroupStatus, halt: &HaltStatus) -> String {
    let (group, index) = (&halted.name, halt.index);
    let past = replicas(nodes).filter(|(_, other)| other.group == halted.group && other.has_executed(index));
    if past.clone().any(|(node, other)| other.voters.contains(&node.node)) {
        return "Another voter is past that entry, and transfers its state once it is primary.".into();
    }
    match past.max_by_key(|(_, other)| other.last_index) {
        Some((NodeStatus { name, .. }, _)) => format!(
            "Only learners are past that entry. Start any voter that is down, or else run `globalfs group recover \
             {group} --from {name}`."
        ),
        None => format!(
            "No replica that answers is past that entry. Save `globalfs debug` for a bug report. Then install a \
             version that can execute it, or run `globalfs group skip {group} --entry {index}`."
        ),
    }
}

/// The halted replicas of a group, for `--json`.
pub(super) fn as_json(nodes: &[NodeReport<'_>], group: u16) -> Vec<Value> {
    let halted = replicas(nodes)
        .filter(|(_, replica)| replica.group == group)
        .filter_map(|(node, replica)| {
            let halt = replica.halt.as_ref()?;
            Some(
                json!({ "node": node.name, "index": halt.index, "operation": halt.operation, "problem": halt.problem }),
            )
        });
    halted.collect()
}

pub(super) fn put_metrics(text: &mut String, nodes: &[NodeReport<'_>]) {
    let samples = replicas(nodes).map(|(node, replica)| {
        let (index, operation) = replica
            .halt
            .as_ref()
            .map_or((0, ""), |halt| (halt.index, &halt.operation));
        Sample::new(
            &[("group", &replica.name), ("node", &node.name), ("operation", operation)],
            index as f64,
        )
    });
    put(
        text,
        "replica_halted_index",
        "The log entry that a replica cannot execute; 0 if there is none",
        samples,
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The advice for node 1, which is halted at entry 8, while node 2 has applied the log up to `applied_index`.
    fn advice(voters: &[u32], applied_index: u64) -> String {
        let replica = GroupStatus {
            name: "eu".into(),
            voters: voters.into(),
            ..GroupStatus::default()
        };
        let halt = Some(HaltStatus {
            index: 8,
            ..HaltStatus::default()
        });
        let report = |node, replica| {
            let status = NodeStatus {
                node,
                name: format!("n{node}"),
                groups: vec![replica],
                ..NodeStatus::default()
            };
            NodeReport {
                name: "",
                region: "",
                address: "",
                answer: Ok(status),
            }
        };
        let halted = report(
            1,
            GroupStatus {
                halt,
                applied_index: 7,
                ..replica.clone()
            },
        );
        findings(&[
            halted,
            report(
                2,
                GroupStatus {
                    applied_index,
                    ..replica
                },
            ),
        ])
        .remove(0)
        .1
    }

    #[test]
    fn skipping_is_advised_only_if_no_replica_is_past_the_entry() {
        assert!(advice(&[1, 2], 7).contains("group skip eu --entry 8"));
        assert!(advice(&[1, 2], 8).contains("transfers its state"));
        assert!(advice(&[1], 8).contains("group recover eu --from n2"));
    }
}
