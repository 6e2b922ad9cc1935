//! The [`Level`] of each feature. A *level* is a group's feature version. Replicas of different releases must compute the
//! same state from one log, so a group uses a feature only once an upgrade has raised it to the feature's level.
//!
//! The table is in this crate, the lowest that needs it, although most entries concern the crates above. Their terms
//! are defined in `docs/glossary.md` and `docs/internals/terms.md`. A *forced* group is one whose membership an
//! operator has replaced without a quorum, which may lose log entries.
//!
//! Levels 1 to 8 are released and frozen: a change to what one of them does would make replicas diverge. All that is
//! new until the next release shares level 9. The first entry of a level also raises [`Level::NEWEST`] and
//! [`Level::PREVIOUS`], and with them the *dialects* (the protocol versions of connections) and the newest format of
//! node data.
//!
//! Nodes serve no group below [`Level::PREVIOUS`], so only the code that writes, executes or migrates a log checks the
//! levels up to that one.

use crate::ids::Level;

impl Level {
    /// The level of the first release, commit 9ab002d.
    pub const FIRST: Level = Level(1);
    /// The level of the previous release, the only one beside which this program runs. Nodes raise a group that is
    /// below it before they serve the group to anybody.
    pub const PREVIOUS: Level = Level(8);
    /// The highest level that this program knows.
    pub const NEWEST: Level = Level(9);
}

// Level 2, released by commit 6f1e936.

/// The global group stores the topology.
pub const TOPOLOGY_LEVEL: Level = Level(2);
/// Groups keep ACLs and modes consistent.
pub const ACL_LEVEL: Level = Level(2);
/// Files can be created without a name (`O_TMPFILE`).
pub const NAMELESS_LEVEL: Level = Level(2);
/// A rename can leave a whiteout.
pub const WHITEOUT_LEVEL: Level = Level(2);
/// Mounts report access times.
pub const ATIME_LEVEL: Level = Level(2);
/// File times can lie in the next era, 2^64 ns later.
pub const NEXT_ERA_LEVEL: Level = Level(2);
/// A rename within one parent no longer writes a directory's `parent`, which could undo a later move.
pub const REPARENT_LEVEL: Level = Level(2);

// Level 3, released by commit 6f1e936.

/// Journals and their leases.
pub const JOURNAL_LEVEL: Level = Level(3);
/// One update writes a file's data and sets its attributes.
pub const WRITE_AND_SET_LEVEL: Level = Level(3);

// Level 4, released by commit 6f1e936.

/// Data policies and copies of blobs, and with them scrubs, mirrors, cache nodes and failover.
pub const COPIES_LEVEL: Level = Level(4);

// Level 5, released by commit 6f4ab90.

/// A log may hold [`Record::Skip`](crate::Record::Skip).
pub const SKIP_LEVEL: Level = Level(5);
/// The primary decides who holds a removed inode, and work without a footprint leaves the inodes of prepared commands
/// alone.
pub const HOLDERS_LEVEL: Level = Level(5);
/// A journal keeps its leases while a full bucket prevents it from committing.
pub const RENEWAL_LEVEL: Level = Level(5);
/// A group checks that it does not have an arriving inode.
pub const ABSENCE_LEVEL: Level = Level(5);
/// Tails (small writes to large files that stay in the metadata at first), candidates for compaction, and rewrites.
pub const COMPACTION_LEVEL: Level = Level(5);
/// Beats (a log record each second), and with them history, snapshots, diffs, the backup and file times that recover
/// from a wrong clock.
pub const HISTORY_LEVEL: Level = Level(5);
/// Subvolumes and quotas.
pub const SUBVOLUME_LEVEL: Level = Level(5);
/// One update can create or replace a whole file under a condition, and listings can be in the order of their names.
pub const PUBLISH_LEVEL: Level = Level(5);
/// Tenants, encrypted subvolumes and the owners of sessions.
pub const ACCESS_LEVEL: Level = Level(5);

// Level 6, released by commit 9d3daff1.

/// History drops the rows that no snapshot shows, and counts past references to blobs apart from live ones.
pub const PAST_REFERENCES_LEVEL: Level = Level(6);
/// A forced group skips the inode numbers that its lost entries may have issued.
pub const LOST_NUMBERS_LEVEL: Level = Level(6);
/// The calendar, which has the time of each beat, is dropped after history was switched off.
pub const OLD_CALENDAR_LEVEL: Level = Level(6);
/// Groups report since when they are idle, so that the backup can rest.
pub const QUIET_LEVEL: Level = Level(6);
/// Inodes move in batches, and voters can be demoted and reordered.
pub const MOVES_LEVEL: Level = Level(6);

// Level 7, released by commit 9f7c643c.

/// A log may hold [`Record::Yield`](crate::Record::Yield), and a new directory may choose the counter of its number.
pub const YIELD_LEVEL: Level = Level(7);
/// Files of any size move between groups.
pub const FILE_TRANSFER_LEVEL: Level = Level(7);
/// A running cluster can repair the commands that a forced membership has left half done.
pub const REPAIR_LEVEL: Level = Level(7);
/// The global group has the registry of promises, buckets and unfinished commands, and groups sample their blobs.
pub const REGISTRY_LEVEL: Level = Level(7);

// Level 8, released by commit bb2cc854.

/// The record of an unfinished command states its kind.
pub const COMMAND_KIND_LEVEL: Level = Level(8);
/// A forced group records the index at which its new [`Generation`](crate::ids::Generation) begins.
pub const GENERATION_LEVEL: Level = Level(8);
/// Groups record the inodes that enter a directory without its policy, a pending copy keeps its age through a move, and
/// a change of a group's policy names the one that it replaces.
pub const ENFORCEMENT_LEVEL: Level = Level(8);
/// An empty file takes a tail beyond the inline limit, with its writer's region. One update rewrites many files, and
/// history keeps no tail that was a file's only piece.
pub const LOG_FIRST_LEVEL: Level = Level(8);
/// Extents may refer to slices of imported objects, and groups record which of those their origins lack.
pub const IMPORT_LEVEL: Level = Level(8);

// Level 9, not released yet.

/// Every cluster has a roster, which may admit all machines that its authority has certified.
pub const PLANNER_LEVEL: Level = Level(9);
/// Directories have records of what was imported into them, a changed import gets bytes of its own, and groups know
/// which imported objects are gone.
pub const IMPORT_RECORDS_LEVEL: Level = Level(9);
/// A blob's name and a copy's report have the generation of the buckets, and groups refuse those of a replaced bucket.
pub const BUCKET_GENERATION_LEVEL: Level = Level(9);
/// A client can have a group record an arriving inode whose groups it could not enter into the registry.
pub const UNREGISTERED_LEVEL: Level = Level(9);
/// Every group has the volume's data policy, and an inode's policy can leave the volume's regions out.
pub const VOLUME_POLICY_LEVEL: Level = Level(9);
/// A file whose contents are only in its group's log does not move to another group.
pub const LOGGED_STAYS_LEVEL: Level = Level(9);
