//! Finds nodes whose disks are nearly full. A node that cannot write its log stops.

use cluster::units::ByteSize;

use super::NodeReport;

/// A description and a remedy for each node that reports little room.
pub fn problems(nodes: &[NodeReport<'_>]) -> Vec<(String, &'static str)> {
    let mut problems = Vec::new();
    for status in nodes.iter().flat_map(|node| &node.answer) {
        if let Some(free_bytes) = status.storage.scarce_free_bytes {
            let what = format!(
                "the disk of node {} is nearly full: {} are free",
                status.name,
                ByteSize(free_bytes)
            );
            problems.push((
                what,
                "Make room on the disk of its data directory, or the node will stop.",
            ));
        }
    }
    problems
}
