//! Switches that turn off single safety checks, to test the simulator itself.
//!
//! A search for faults that finds nothing proves little, unless it is known to find real ones. A simulated cluster can
//! therefore switch off one *safeguard*, and the search must then report a failure. The list is in this crate because
//! all other crates use it.
//!
//! Without the feature `explore`, every safeguard is on at compile time.

use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

/// The safeguard that is off, if any. Set before a simulation begins, for all of its processes.
static DISABLED: OnceLock<Safeguard> = OnceLock::new();

/// A check without which a promise (the protection that a user has asked for) can be broken. A *policy* names the
/// regions that keep copies of blobs; with `sync`, writers wait for those copies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Safeguard {
    /// A wait for an update fails if a forced membership change has discarded the update.
    Generations,
    /// A node refuses updates once a restore or a failover has continued without it.
    Successors,
    /// A restore checks whether the old nodes still answer, and distrusts its own clock.
    Predecessors,
    /// A failover waits for a silent node that may have promised updates.
    SilentMembers,
    /// An upload gets the policy that its directory has when the upload ends.
    LatePolicies,
    /// A group records the inodes that enter a directory without its policy.
    Uncovered,
    /// A node's removal checks the quorums in the topology that it changes.
    RemovalQuorums,
    /// A change of a group's policy fails unless it names the policy that it replaces.
    PolicyCondition,
    /// A new promise of `sync` waits until the groups' logs have reached enough regions.
    SpreadLogs,
    /// A sample of blobs is drawn from all of a writer's blobs, not from one page of rows.
    WideSamples,
    /// The command that is suggested for a broken promise removes all lost regions at once.
    WholeRemedies,
    /// A region's return skips the files whose contents the cluster already has.
    KnownUpdates,
    /// A file that went to the log first is uploaded to its writer's region.
    LoggedOrigins,
    /// A failover or a recovery is refused if a rival has claimed an epoch that gives up its side.
    Claims,
    /// A replica stops when a bucket shows that its group was forced to continue without it.
    ForceMarks,
    /// A replica keeps the entries that a force has dropped, until a return has saved or discarded them.
    OldReplicas,
    /// A survivor loads the backup before it is forced, if that is further ahead.
    BackupAsReplica,
    /// A group refuses blobs and copies that went to a bucket which has been replaced.
    BucketGenerations,
    /// A revocation waits for every region.
    Revocations,
    /// Under `sync`, a blob that was diverted from a failing bucket needs as many copies as any other.
    DivertedCopies,
    /// A group records the inodes that enter a tree while the registry cannot learn of their groups.
    Unregistered,
    /// A survivor hears of its group's earlier forces before it is forced, and so takes a higher number.
    ForceNumbers,
    /// A restore asks before it takes a backup that may have been continued in other buckets.
    OldBackups,
    /// No stray is deleted while an old replica may need it.
    OldReplicaBlobs,
    /// Nodes repeat the revocations of tenants that a failover has dropped.
    TenantRevocations,
    /// A survivor looks for the backup in the buckets that it has not heard of, by the records in those that it knows.
    BucketRecords,
}

impl Safeguard {
    /// False only in a simulation that has switched this safeguard off.
    #[inline]
    #[must_use]
    pub fn is_on(self) -> bool {
        !cfg!(feature = "explore") || DISABLED.get() != Some(&self)
    }

    /// Switches this safeguard off for the rest of the process. False if this build cannot, or a safeguard is off
    /// already.
    #[must_use]
    pub fn disable(self) -> bool {
        cfg!(feature = "explore") && DISABLED.set(self).is_ok()
    }
}
