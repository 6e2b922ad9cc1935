//! Finds nodes whose clocks are wrong, and groups whose logs hold a wrong time.
//!
//! A node reads its machine's wall clock only at startup, so the two can differ later. Each node reports its offset
//! from that clock, and from the median of all nodes' clocks.

use std::time::Duration;

use cluster::units::TimeSpan;
use multicast::node_clocks::SKEW_MS_MAX;

use super::{GroupView, NodeReport};
use crate::metrics::{Sample, put};

/// Each node may be ahead by the tolerated skew, so a group's time is wrong only well beyond that.
const GROUP_AHEAD_MS_MAX: u64 = 3 * SKEW_MS_MAX;

/// A description and a remedy for each node whose clock is too far from the median of all nodes' clocks.
pub fn problems(nodes: &[NodeReport<'_>]) -> Vec<(String, &'static str)> {
    let wrong = nodes.iter().flat_map(|node| &node.answer).filter_map(|node| {
        let what = format!(
            "the clock of node {} is {} the other nodes'",
            node.name,
            skew(node.clock.ahead_of_cluster_ms)?
        );
        Some((what, "Correct the machine's clock, then restart the node."))
    });
    wrong.collect()
}

/// The same for each node whose clock is too far from its machine's, and for each group whose time is well ahead of the
/// nodes' clocks.
pub fn warnings(nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) -> Vec<(String, &'static str)> {
    let set = nodes.iter().flat_map(|node| &node.answer).filter_map(|node| {
        let what = format!(
            "the clock of node {} is {} its machine's",
            node.name,
            skew(node.clock.ahead_of_machine_ms)?
        );
        Some((
            what,
            "A node reads the clock only at startup. Restart the node if the machine's clock is right; otherwise \
             correct that clock.",
        ))
    });
    let ahead = groups.iter().filter_map(|view| {
        let ahead_ms = view
            .best
            .map(|best| best.time_ahead_ms)
            .filter(|&ms| ms > GROUP_AHEAD_MS_MAX)?;
        let what = format!(
            "the time of group {} is {} ahead of the nodes' clocks",
            view.group.name,
            span(ahead_ms)
        );
        Some((what, "Check the nodes' clocks."))
    });
    set.chain(ahead).collect()
}

/// An offset in words, such as "2m behind"; `None` if it is within the tolerance.
fn skew(ahead_ms: i64) -> Option<String> {
    let (ms, side) = (
        ahead_ms.unsigned_abs(),
        if ahead_ms > 0 { "ahead of" } else { "behind" },
    );
    (ms > SKEW_MS_MAX).then(|| format!("{} {side}", span(ms)))
}

fn span(ms: u64) -> TimeSpan {
    TimeSpan(Duration::from_secs(ms / 1000))
}

pub(super) fn put_metrics(text: &mut String, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) {
    let up = nodes.iter().flat_map(|node| &node.answer);
    let skews = up.map(|node| Sample::new(&[("node", &node.name)], node.clock.ahead_of_cluster_ms as f64 / 1000.0));
    put(
        text,
        "node_clock_skew_seconds",
        "How far a node's clock is ahead of the median of all nodes",
        skews,
    );
    let ahead = groups.iter().filter_map(|view| {
        Some(Sample::new(
            &[("group", &view.group.name)],
            view.best?.time_ahead_ms as f64 / 1000.0,
        ))
    });
    put(
        text,
        "group_time_ahead_seconds",
        "How far the time in a group's log is ahead of the nodes' clocks",
        ahead,
    );
}

#[cfg(test)]
mod tests {
    use partition_replica::status::{ClockStatus, NodeStatus};

    use super::*;

    #[test]
    fn only_a_clock_beyond_the_tolerance_is_reported() {
        let node = |ahead_of_cluster_ms, ahead_of_machine_ms| {
            let clock = ClockStatus {
                ahead_of_cluster_ms,
                ahead_of_machine_ms,
            };
            let status = NodeStatus {
                name: "eu-1".into(),
                clock,
                ..NodeStatus::default()
            };
            [NodeReport {
                name: "eu-1",
                region: "eu",
                address: "",
                answer: Ok(status),
            }]
        };
        assert!(problems(&node(9_000, 60_000)).is_empty() && warnings(&node(60_000, -9_000), &[]).is_empty());
        assert_eq!(
            problems(&node(-120_000, 0))[0].0,
            "the clock of node eu-1 is 2m behind the other nodes'"
        );
        assert_eq!(
            warnings(&node(0, 120_000), &[])[0].0,
            "the clock of node eu-1 is 2m ahead of its machine's"
        );
    }
}
