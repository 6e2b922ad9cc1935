//! What each destination of a multi-group command tells the others: its refusals, and the facts that they need.
//!
//! Each destination sees only its own rows. All of them compute the same verdict from all contributions, so the command
//! executes everywhere or nowhere. A *guess* is what the client expected to find, such as the inode behind a name.
//!
//! A large directory or file is *copied ahead* to its new group in steps, before its inode moves. A *cookie* is an
//! entry's position in its directory's listing. A *slice* is a blob that stands for a range of an imported object.

use std::collections::BTreeMap;

use bytes::Bytes;
use multicast::ids::{GroupId, Level};
use serde::{Deserialize, Serialize};

use crate::wire::compaction::LoggedFile;
use crate::wire::copies::InodePolicy;
use crate::wire::outcome::OpError;
use crate::wire::subvolume::Label;
use crate::wire::types::{Attr, BlobId, Dirent, InodeId, NodeRef, TimeNs};
use crate::wire::values::{Copied, DirentRow, ExtentRow, InodeRow};

/// The precedence of refusals: the first in this list wins, whichever group raised it. Refusals that hold whatever the
/// client guessed come first, then outdated guesses, then refusals that follow from the guesses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Rank {
    /// The request makes no sense.
    Malformed,
    /// A name that must be there is not.
    NameMissing,
    /// A name that must be free is not.
    NameTaken,
    /// An inode lives elsewhere.
    Moved,
    /// A guess is out of date.
    Stale,
    /// A directory would come to lie inside itself.
    Loop,
    /// A directory where none may be, or the reverse.
    Kind,
    /// A limit would be exceeded.
    Limit,
    /// A directory has entries.
    NotEmpty,
    /// An inode is gone.
    Gone,
}

/// A group's reason for refusing an update.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Refusal {
    pub(crate) rank: Rank,
    pub(crate) error: OpError,
}

/// One group's part in a verdict.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contribution {
    /// The group's level. Encoded separately, see `codec`.
    #[serde(skip)]
    pub(crate) level: Level,
    /// The xattrs that a new inode inherits from its directory. Encoded separately.
    #[serde(skip)]
    pub(crate) inherited: Inherited,
    /// The group's [corrected time](crate::execute::file_time). Encoded separately.
    #[serde(skip)]
    pub(crate) time: Option<TimeNs>,
    /// The data policies and pending copies of the inodes involved. Encoded separately.
    #[serde(skip)]
    pub(crate) protection: Protection,
    pub(crate) refusals: Vec<Refusal>,
    pub(crate) facts: Facts,
}

/// How the inodes that get a name or a home in another group are protected. From level 8 on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Protection {
    /// The inodes that have any copies, each with its policies.
    pub(crate) inodes: Vec<(InodeId, Coverage)>,
    /// When the oldest pending copy of a blob that may move was requested.
    pub(crate) pending_since: Option<TimeNs>,
    /// One of these copies is of a blob that is older than its policy, or has failed.
    pub(crate) is_overdue: bool,
    /// The files that may move, and are still to be uploaded.
    pub(crate) logged: Vec<(InodeId, LoggedFile)>,
    /// The slices that may move and are in any bucket, each with the regions that have it.
    pub(crate) slices: BTreeMap<BlobId, Vec<u16>>,
}

/// The policies that apply to an inode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Coverage {
    pub(crate) own: InodePolicy,
    /// The regions of its group.
    pub(crate) of_group: Vec<u16>,
}

impl Protection {
    pub(crate) fn note_debt(&mut self, since: Option<TimeNs>, is_overdue: bool) {
        self.pending_since = self.pending_since.into_iter().chain(since).min();
        self.is_overdue |= is_overdue;
    }

    /// Combines the protection that all destinations have contributed.
    pub(crate) fn merged(parts: &[Contribution]) -> Protection {
        let mut all = Protection::default();
        for Contribution { protection, .. } in parts {
            all.inodes.extend_from_slice(&protection.inodes);
            all.logged.extend_from_slice(&protection.logged);
            for (slice, regions) in &protection.slices {
                all.slices.entry(*slice).or_default().extend(regions);
            }
            all.note_debt(protection.pending_since, protection.is_overdue);
        }
        all
    }
}

/// The xattrs of a directory from which a new inode gets its own.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Inherited {
    /// From level 2 on.
    pub(crate) default_acl: Option<Bytes>,
    /// From level 4 on.
    pub(crate) policy: Option<Bytes>,
}

/// The state that other destinations need from a group. Each fact comes from one group only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Facts {
    /// The number of the inode to be created.
    pub(crate) fresh: Option<InodeId>,
    /// The attributes that new entries inherit from their directory.
    pub(crate) parents: Vec<ParentFacts>,
    /// The directories whose entries change, as they are before the command, so that every group can compute their new
    /// attributes. Omitted if another unfinished command is about to change them; others may still do so before this
    /// one executes.
    pub(crate) directories: Vec<InodeRow>,
    /// The inodes that the command is about, as they are before it.
    pub(crate) nodes: Vec<Attr>,
    /// All rows of the inodes that may move.
    pub(crate) bundle: Vec<InodeBundle>,
    /// Entries of a directory that are copied ahead of it; for a large file, only how far its bundle reaches.
    pub(crate) chunk: Option<Chunk>,
    /// How far a directory's entries, or a large file's extents, have arrived ahead of it.
    pub(crate) ahead: Option<Copied>,
}

/// Entries in the order of their cookies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Chunk {
    pub(crate) entries: Vec<(Bytes, DirentRow)>,
    /// The last cookie.
    pub(crate) upto: u64,
    /// No further entries follow.
    pub(crate) end: bool,
}

/// The attributes that new entries inherit from their directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ParentFacts {
    pub(crate) ino: InodeId,
    pub(crate) mode: u16,
    pub(crate) gid: u32,
    pub(crate) placement: GroupId,
    /// Encoded separately, see `codec`.
    #[serde(skip)]
    pub(crate) label: Label,
}

impl ParentFacts {
    pub(crate) fn of(dir: &Attr) -> ParentFacts {
        ParentFacts {
            ino: dir.ino,
            mode: dir.mode,
            gid: dir.gid,
            placement: dir.placement,
            label: dir.label(),
        }
    }
}

/// All rows of an inode that may move to another group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InodeBundle {
    pub(crate) row: InodeRow,
    /// The extents with their end offsets.
    pub(crate) extents: Vec<(u64, ExtentRow)>,
    pub(crate) target: Option<Bytes>,
    pub(crate) xattrs: Vec<(Bytes, Bytes)>,
    /// A directory's entries, except those that were copied ahead.
    pub(crate) entries: Vec<(Bytes, DirentRow)>,
    /// The progress of copying entries ahead.
    pub(crate) copied: Option<Copied>,
    /// The current values of copied entries that have changed, by cookie; `None` if removed. For a large file, the
    /// ends of the copied extents that are to be removed first.
    pub(crate) corrected: Vec<(u64, Option<(Bytes, Dirent)>)>,
}

impl Facts {
    pub(crate) fn node(&self, ino: InodeId) -> Option<&Attr> {
        self.nodes.iter().find(|attr| attr.ino == ino)
    }

    pub(crate) fn parent(&self, ino: InodeId) -> Option<&ParentFacts> {
        self.parents.iter().find(|parent| parent.ino == ino)
    }

    /// The label of a directory whose entries change.
    pub(crate) fn label_in(&self, dir: NodeRef) -> Label {
        self.parent(dir.ino).map_or(Label::NONE, |parent| parent.label)
    }

    pub(crate) fn bundle(&self, ino: InodeId) -> Option<&InodeBundle> {
        self.bundle.iter().find(|bundle| bundle.row.attr.ino == ino)
    }

    pub(crate) fn extend(&mut self, other: Facts) {
        self.fresh = self.fresh.or(other.fresh);
        self.parents.extend(other.parents);
        self.directories.extend(other.directories);
        self.nodes.extend(other.nodes);
        self.bundle.extend(other.bundle);
        self.chunk = self.chunk.take().or(other.chunk);
        self.ahead = self.ahead.or(other.ahead);
    }
}
