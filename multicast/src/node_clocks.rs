//! A node's clock compared with those of all other nodes. The voters of a group check each other, but a group with one
//! voter has nobody to check it, and would pass a wrong time on to every group that shares a command with it.
//!
//! So a node whose clock is more than `SKEW_MS_MAX` from the median of all clocks uses the median instead.

use std::collections::BTreeMap;

use crate::ids::ReplicaId;
use crate::time::Time;

/// Clocks that differ by at most this much agree.
pub const SKEW_MS_MAX: u64 = 10_000;
/// How long a starting node waits for other clocks before it relies on its own: it may be cut off for long.
const PATIENCE_MS: u64 = 3_000;

/// The known offsets of the other nodes' clocks from the local one.
#[derive(Clone, Debug)]
pub struct NodeClocks {
    started: Time,
    /// Each clock's lead in nanoseconds, underestimated by the message delay. It stays valid while its node is away.
    ahead: BTreeMap<ReplicaId, i64>,
}

impl NodeClocks {
    /// Knows no other clock yet.
    #[must_use]
    pub fn new(started: Time) -> NodeClocks {
        NodeClocks {
            started,
            ahead: BTreeMap::new(),
        }
    }

    /// Records another node's time.
    pub fn learn(&mut self, node: ReplicaId, now: Time, theirs: Time) {
        self.ahead.insert(node, theirs.ns_ahead_of(now));
    }

    /// Forgets a node that has left the cluster.
    pub fn forget(&mut self, node: ReplicaId) {
        self.ahead.remove(&node);
    }

    /// By how many nanoseconds the median of all clocks is ahead of the local one. Of two middle clocks the earlier
    /// counts, because a group's time can catch up but never go back.
    #[must_use]
    pub fn median_ahead_ns(&self) -> i64 {
        let mut ahead: Vec<i64> = self.ahead.values().copied().chain([0]).collect();
        ahead.sort_unstable();
        ahead[(ahead.len() - 1) / 2]
    }

    /// The nanoseconds to add to the local time, for [`crate::Core::correct_clock`]: zero unless the median contradicts
    /// it. `None` while too few of the cluster's `other_nodes` have answered to expose one wrong clock.
    #[must_use]
    pub fn correction_ns(&self, now: Time, other_nodes: usize) -> Option<i64> {
        let agrees = |ahead: &i64| ahead.unsigned_abs() <= SKEW_MS_MAX * 1_000_000;
        // Two other clocks can outvote a wrong one, and a single clock that agrees confirms the local one.
        let is_checked = self.ahead.len() >= other_nodes.min(2) || self.ahead.values().any(agrees);
        let correction = Some(self.median_ahead_ns())
            .filter(|median| !agrees(median))
            .unwrap_or(0);
        (is_checked || now.ms_since(self.started) >= PATIENCE_MS).then_some(correction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400_000_000_000;
    const NOW: Time = Time(20_000 * DAY as u64);

    fn knowing(ahead: &[i64]) -> NodeClocks {
        let mut clocks = NodeClocks::new(NOW);
        for (node, &ahead) in (2..).zip(ahead) {
            clocks.learn(ReplicaId(node), NOW, Time(NOW.0.saturating_add_signed(ahead)));
        }
        clocks
    }

    #[test]
    fn one_wrong_clock_is_corrected_and_moves_no_other() {
        for wrong in [30 * DAY, -30 * DAY] {
            assert_eq!(knowing(&[-wrong, -wrong]).correction_ns(NOW, 2), Some(-wrong));
            assert_eq!(knowing(&[wrong, 5]).correction_ns(NOW, 2), Some(0));
            assert_eq!(knowing(&[wrong, -5, 5]).correction_ns(NOW, 8), Some(0));
        }
    }

    #[test]
    fn of_two_clocks_that_disagree_the_earlier_counts() {
        assert_eq!(knowing(&[-DAY]).correction_ns(NOW, 1), Some(-DAY));
        assert_eq!(knowing(&[DAY]).correction_ns(NOW, 1), Some(0));
    }

    #[test]
    fn unchecked_clock_is_used_only_after_a_wait_or_on_the_only_node() {
        assert_eq!(knowing(&[]).correction_ns(NOW, 0), Some(0));
        assert_eq!(knowing(&[]).correction_ns(NOW, 2), None);
        assert_eq!(knowing(&[DAY]).correction_ns(NOW, 2), None);
        assert_eq!(knowing(&[5]).correction_ns(NOW, 2), Some(0));
        assert_eq!(knowing(&[]).correction_ns(NOW.after_ms(PATIENCE_MS), 2), Some(0));
    }

    #[test]
    fn absurd_clock_and_removed_node_do_not_count() {
        let mut clocks = knowing(&[-DAY]);
        clocks.learn(ReplicaId(9), NOW, Time(u64::MAX));
        assert_eq!(clocks.correction_ns(NOW, 2), Some(0));
        clocks.forget(ReplicaId(2));
        clocks.forget(ReplicaId(9));
        assert_eq!(clocks.median_ahead_ns(), 0);
    }
}
