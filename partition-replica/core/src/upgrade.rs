//! Decides when a group raises its level without an operator.
//!
//! Data of every earlier release must open, but clients and services know no level below [`Level::PREVIOUS`]. So a
//! group below that serves nobody, and its primary raises it to [`Level::NEWEST`]. It does so through the log, because
//! stopped replicas stand at different indexes, and each must first execute the old entries at the old level.
//!
//! A raise cannot be undone, and shuts out the nodes that run an older release. An unreachable node may be one of
//! those. So the primary waits until all nodes of the cluster are connected and run this release, also those without a
//! replica of its group. Until then the operator can go back to the old release.
//!
//! Once any group is at the newest level there is no way back, and all others follow without waiting. That completes a
//! raise, or an `upgrade finish`, that was interrupted or that has passed over a missing node.

use multicast::Level;
use multicast::ids::ReplicaId;

/// What a node knows about the cluster's readiness for the newest level.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// The highest level that any replica on the node has applied.
    pub highest_level: Level,
    /// The nodes that are connected, and run the previous release.
    pub older_nodes: Vec<ReplicaId>,
    /// The nodes that are not connected. Releases before the previous one cannot connect.
    pub missing_nodes: Vec<ReplicaId>,
}

impl Readiness {
    /// Whether the primary of a group at `level` must raise it now.
    #[must_use]
    pub fn is_raise_due(&self, level: Level) -> bool {
        if level >= Level::NEWEST {
            return false;
        }
        if self.highest_level >= Level::NEWEST {
            return true;
        }

        // A cluster of the previous release works as it is, and can be rolled back until its operator finishes.
        if level >= Level::PREVIOUS {
            return false;
        }
        self.older_nodes.is_empty() && self.missing_nodes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all_nodes_at(highest_level: Level) -> Readiness {
        Readiness {
            highest_level,
            ..Readiness::default()
        }
    }

    #[test]
    fn only_levels_below_the_previous_release_are_raised_unasked() {
        for level in (Level::FIRST.0..=Level::NEWEST.0).map(Level) {
            assert_eq!(
                all_nodes_at(level).is_raise_due(level),
                level < Level::PREVIOUS,
                "{level}"
            );
        }
    }

    #[test]
    fn old_group_waits_for_a_node_that_is_missing_or_older() {
        let mut with_missing = all_nodes_at(Level::PREVIOUS);
        with_missing.missing_nodes.push(ReplicaId(2));
        assert!(!with_missing.is_raise_due(Level(7)));

        let mut with_older = all_nodes_at(Level::PREVIOUS);
        with_older.older_nodes.push(ReplicaId(2));
        assert!(!with_older.is_raise_due(Level(7)));
    }

    #[test]
    fn groups_follow_one_that_is_at_the_newest_level() {
        let mut readiness = all_nodes_at(Level::NEWEST);
        readiness.missing_nodes.push(ReplicaId(2));

        assert!(readiness.is_raise_due(Level::FIRST));
        assert!(readiness.is_raise_due(Level::PREVIOUS));
        assert!(!readiness.is_raise_due(Level::NEWEST));
    }
}
