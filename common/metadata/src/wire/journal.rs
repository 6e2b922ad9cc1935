//! Journals: a mount that holds leases on inodes executes their updates on its own copy, and commits them in batches.
//!
//! A *journal* is a mount's ordered updates in one group that are answered before they are committed. Only mounts with
//! `durability=fsync` have journals.
//!
//! A **lease** gives one session the sole right to change an inode; for a directory, also its names. The group checks
//! leases when it executes an update, so their safety rests on no clock. Any other update of a leased inode is refused
//! as `Stale`, which every client retries. It also counts as a *recall*, which asks the holder to commit its entries
//! and end the journal. If the holder stays silent, the group *revokes* the leases. All leases of a journal end
//! together.

use std::ops::Range;

use bytes::Bytes;
use multicast::ids::{GroupId, LogIndex};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::wire::moves::names_of;
use crate::wire::op::{FsOp, NewNode, RenameMode, WriteAt};
use crate::wire::outcome::OpError;
use crate::wire::read::ReadOp;
use crate::wire::types::{InodeId, NodeRef, TimeNs};

/// Most entries of one batch. Other clients wait while it executes.
pub const ENTRIES_MAX: usize = 512;
/// Most requests for leases in one batch.
pub const REQUESTS_MAX: usize = 64;
/// Most inodes that one request names: a rename changes four.
pub const REQUESTED_MAX: usize = 4;

/// The next part of a session's journal in one group. A session has at most one batch under way in a group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// The group.
    pub home: GroupId,
    /// The journal's id. A session's later journals have greater ones.
    pub journal: u64,
    /// The batch begins the journal, and ends any earlier one of the session.
    pub begins: bool,
    /// The updates. They execute in order, up to the first refusal, which ends the journal.
    pub entries: Vec<Entry>,
    /// Requests for further leases, decided after the entries.
    pub requests: Vec<LeaseRequest>,
    /// The journal ends after the entries.
    pub ends: bool,
}

/// An update that its mount has already answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The time with which the mount has executed it, so that the times that programs have seen stay.
    pub time: TimeNs,
    /// The encoded [`FsOp`]. Nested operations would let one message exhaust the decoder's stack.
    pub op: Bytes,
}

/// A request for leases, which is granted whole or not at all.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRequest {
    /// The inodes.
    pub inodes: Vec<InodeId>,
    /// If the inodes are granted, also lease as much of the tree below this directory as fits into the outcome.
    pub below: Option<InodeId>,
}

impl LeaseRequest {
    /// A special request that postpones a revocation: the recalls so far do not count against the holder. A holder
    /// sends it while it cannot commit because its bucket is full, since a revocation would lose closed files. Below
    /// [`RENEWAL_LEVEL`](multicast::levels::RENEWAL_LEVEL) this is a request for nothing.
    pub const RENEWAL: LeaseRequest = LeaseRequest {
        inodes: Vec::new(),
        below: None,
    };

    /// A special request that lets the batch's other requests lease inodes in subvolumes (trees with their own quota).
    /// Older mounts do not send it and get no such leases, because they would accept renames across a subvolume's
    /// border. To an older group this is a request for an inode that does not exist.
    pub const SUBVOLUMES: LeaseRequest = LeaseRequest {
        inodes: Vec::new(),
        below: Some(InodeId(0)),
    };
}

/// The outcome of a [`Batch`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchOutcome {
    /// How many of the first entries have executed.
    pub executed: u32,
    /// Why the journal has ended, if it has.
    pub end: Option<JournalEnd>,
    /// Another client waits for one of the leases: the mount must commit its entries and end the journal.
    pub is_recalled: bool,
    /// The batch's place in the group's log.
    pub index: LogIndex,
    /// The group's time.
    pub time: TimeNs,
    /// The numbers that the journal's next new inodes get.
    pub numbers: Numbers,
    /// The newly leased inodes.
    pub granted: Vec<InodeId>,
    /// Their rows, without the content of files; in a journal's first outcome also the volume's row.
    pub rows: Vec<(Bytes, Bytes)>,
}

/// The reason why a journal has ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JournalEnd {
    /// The mount has ended it, or it holds no lease.
    Returned,
    /// It had ended before this batch: it was revoked, or its session had expired.
    Revoked,
    /// The group has refused an entry that the mount's copy had accepted.
    Refused(OpError),
}

/// Inode numbers that are set aside for a session's journals. Mount and group use them in the same order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Numbers {
    /// The ranges are ascending, and none of them is empty.
    ranges: Vec<Range<u64>>,
}

impl Numbers {
    /// The number of the next new inode.
    #[must_use]
    pub fn first(&self) -> Option<InodeId> {
        self.ranges.first().map(|range| InodeId(range.start))
    }

    /// The last number that is set aside.
    #[must_use]
    pub fn last(&self) -> Option<InodeId> {
        self.ranges.last().map(|range| InodeId(range.end.saturating_sub(1)))
    }

    pub(crate) fn count(&self) -> u64 {
        self.ranges
            .iter()
            .map(|range| range.end.saturating_sub(range.start))
            .sum()
    }

    pub(crate) fn push(&mut self, range: Range<u64>) {
        self.ranges.push(range);
    }

    /// Drops the numbers up to `used`, which is included.
    pub(crate) fn use_up_to(&mut self, used: InodeId) {
        self.ranges.retain_mut(|range| {
            range.start = range.start.max(used.0.saturating_add(1));
            !range.is_empty()
        });
    }
}

impl FsOp {
    /// The existing inodes whose leases this update must respect; a name counts as its directory. Locks, access times
    /// and the release of orphans need no lease: the mount's copy executes nothing that depends on them. A rewrite
    /// leaves a leased file alone instead of recalling it.
    #[must_use]
    pub fn guarded_inodes(&self) -> SmallVec<NodeRef, 4> {
        match self {
            FsOp::Create { .. }
            | FsOp::CreateWritten { .. }
            | FsOp::Publish(_)
            | FsOp::Link { .. }
            | FsOp::Unlink { .. }
            | FsOp::Rmdir { .. }
            | FsOp::Rename { .. }
            | FsOp::SetAttr { .. }
            | FsOp::Write { .. }
            | FsOp::WriteAndSet { .. }
            | FsOp::SetXattr { .. }
            | FsOp::RemoveXattr { .. }
            | FsOp::SetPlacement { .. }
            | FsOp::Unprotect { .. }
            | FsOp::SetInodeData { .. }
            | FsOp::Repair(_)
            | FsOp::Import { .. }
            | FsOp::StageMove { .. } => {
                let outline = self.outline();
                outline
                    .names
                    .iter()
                    .map(|name| name.parent)
                    .chain(outline.nodes)
                    .collect()
            }
            FsOp::MoveInode { parent, node, .. } => SmallVec::from([*parent, *node]),
            FsOp::SkipVolume { inode, .. } => inode
                .names
                .iter()
                .map(|(parent, _)| *parent)
                .chain([inode.node])
                .collect(),
            FsOp::MoveInodes { inodes, .. } => names_of(inodes)
                .map(|(parent, _)| *parent)
                .chain(inodes.iter().map(|inode| inode.node))
                .collect(),
            FsOp::Lock { .. }
            | FsOp::ReleaseOrphans { .. }
            | FsOp::Collected { .. }
            | FsOp::CancelMove { .. }
            | FsOp::ReserveNumbers { .. }
            | FsOp::CreateNameless { .. }
            | FsOp::Accessed { .. }
            | FsOp::SetTopology { .. }
            | FsOp::Register(_)
            | FsOp::Access(_)
            | FsOp::SetData { .. }
            | FsOp::Policy { .. }
            | FsOp::Replicate { .. }
            | FsOp::Missing { .. }
            | FsOp::Rewrite(_)
            | FsOp::RewriteMany { .. }
            | FsOp::Compacted { .. }
            | FsOp::Catalog(_)
            | FsOp::Retain { .. }
            | FsOp::Ledger { .. }
            | FsOp::Share { .. }
            | FsOp::Batch(_) => SmallVec::new(),
        }
    }

    /// The group in whose journal this update can be an entry, if its outcome depends on nothing but its
    /// [`FsOp::guarded_inodes`]. A directory that gets another parent depends on all ancestors.
    #[must_use]
    pub fn journal_home(&self) -> Option<GroupId> {
        let home = match self {
            // Whether it fits depends on the other files of the group.
            _ if self.has_tail() => return None,
            // It may leave an unchanged import, whose next change depends on extents that a mount's copy lacks.
            FsOp::Write {
                at: WriteAt::Filling | WriteAt::Claiming,
                ..
            } => return None,
            FsOp::Create {
                node: NewNode::Subvolume { .. } | NewNode::Resharded { .. },
                ..
            } => return None,
            FsOp::Create { home, .. } => *home,
            FsOp::Rename {
                mode: RenameMode::Whiteout { .. },
                ..
            } => return None,
            FsOp::Rename {
                from_parent, to_parent, ..
            } => {
                let reparents = from_parent.ino != to_parent.ino && !self.outline().moved_directories.is_empty();
                (!reparents).then_some(from_parent.home)?
            }
            FsOp::Link { node, .. }
            | FsOp::Unlink { target: node, .. }
            | FsOp::Rmdir { target: node, .. }
            | FsOp::SetAttr { node, .. }
            | FsOp::Write { node, .. }
            | FsOp::SetXattr { node, .. }
            | FsOp::RemoveXattr { node, .. } => node.home,
            _ => return None,
        };
        self.guarded_inodes()
            .iter()
            .all(|node| node.home == home)
            .then_some(home)
    }
}

impl ReadOp {
    /// The inode that the read is about; for a name, its directory.
    #[must_use]
    pub fn subject(&self) -> Option<InodeId> {
        match self {
            ReadOp::Lookup { parent: ino, .. }
            | ReadOp::GetAttr { ino }
            | ReadOp::ReadDir { dir: ino, .. }
            | ReadOp::Sorted { dir: ino, .. }
            | ReadOp::ReadLink { ino }
            | ReadOp::Content { ino, .. }
            | ReadOp::Layout { ino, .. }
            | ReadOp::Logged { ino }
            | ReadOp::RecordedNames { dir: ino, .. }
            | ReadOp::GetXattr { ino, .. }
            | ReadOp::ListXattr { ino }
            | ReadOp::Ancestors { dir: ino }
            | ReadOp::TestLock { ino, .. } => Some(*ino),
            ReadOp::Usage
            | ReadOp::Garbage { .. }
            | ReadOp::BlobsInUse { .. }
            | ReadOp::Topology { .. }
            | ReadOp::Access { .. }
            | ReadOp::At { .. }
            | ReadOp::History
            | ReadOp::Snapshots
            | ReadOp::Subvolume(_)
            | ReadOp::Accounts { .. }
            | ReadOp::Backup
            | ReadOp::Activity
            | ReadOp::Registry { .. }
            | ReadOp::TypedRegistry { .. }
            | ReadOp::BlobSample { .. }
            | ReadOp::Touched { .. }
            | ReadOp::Names { .. }
            | ReadOp::Resolve(_)
            | ReadOp::Copies
            | ReadOp::Places { .. }
            | ReadOp::Uncovered
            | ReadOp::Suspensions
            | ReadOp::Sources
            | ReadOp::ImportRecords { .. }
            | ReadOp::Unreadable
            | ReadOp::Slices { .. }
            | ReadOp::PendingCopies { .. } => None,
        }
    }
}
