//! A search that finds nothing proves little, unless it is known to find faults. Simulated clusters can therefore switch
//! off one safeguard, and must then fail. The list is in this crate because all others use it.
//!
//! Without the feature `explore`, every safeguard is on at compile time.

use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

/// Set before a simulation begins, for all of its processes.
static DISABLED: OnceLock<Safeguard> = OnceLock::new();

/// A check without which a promise was once broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Safeguard {
    /// A wait fails for an update that a force has discarded.
    Generations,
    /// A node with a successor refuses updates.
    Successors,
    /// A restore dials the old nodes, and distrusts its own clock.
    Predecessors,
    /// A failover waits for a silent node with promised updates.
    SilentMembers,
    /// A mount copies another region's blob into its own bucket.
    ForeignBlobs,
    /// An upload gets the policy that its directory has at its end.
    LatePolicies,
    /// A group records the inodes that enter without their policy.
    Uncovered,
    /// A node's removal checks the quorums in the topology that it changes.
    RemovalQuorums,
    /// A change of a group's policy names the one that it replaces.
    PolicyCondition,
    /// A new promise waits for the logs.
    SpreadLogs,
    /// A sample covers all of a writer's blobs.
    WideSamples,
    /// A remedy removes all lost regions at once.
    WholeRemedies,
    /// A region's return passes over files whose contents the cluster has.
    KnownUpdates,
    /// A file that went to the log first is uploaded to its writer's region.
    LoggedOrigins,
}

impl Safeguard {
    /// False only in a simulation that has switched it off.
    #[inline]
    #[must_use]
    pub fn is_on(self) -> bool {
        !cfg!(feature = "explore") || DISABLED.get() != Some(&self)
    }

    /// Switches it off for good. False if this build cannot, or another is off already.
    #[must_use]
    pub fn disable(self) -> bool {
        cfg!(feature = "explore") && DISABLED.set(self).is_ok()
    }
}
