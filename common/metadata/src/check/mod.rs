//! Checks the invariants that hold over all groups' rows when no update is under way: the tree is a tree, counts are
//! exact, nothing dangles.
//!
//! Each group's rows are scanned once, a window of inodes at a time, which yields facts ([`check_group`]); facts of all
//! groups are then joined a part at a time ([`CrossCheck`]). So a large namespace need not fit into memory: only its
//! directories do, and the facts may be spilled to disk ([`SpillStore`]).

mod copies;
mod cross;
pub mod damage;
mod group;
mod partitions;
pub mod reconcile;
pub mod survey;
mod window;

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use multicast::Moment;
use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

pub use cross::{CrossCheck, Orphan, blob_number};
pub use partitions::{Keyed, MemHeap, Partitions, SeeBytes, SpillStore};

use crate::error::Error;
use crate::rows::store::Store;
use crate::wire::copies::Places;
use crate::wire::subvolume::Label;
use crate::wire::types::{Attr, BlobId, BlobRef, Dirent, FileKind, InodeId};
use crate::wire::values::{Source, Topology};

/// Rows of one kind that are read together.
const ROWS_AT_ONCE: usize = 2048;

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Violation {
    /// The group in whose rows it was found.
    pub group: GroupId,
    /// The affected object.
    pub about: Subject,
    /// A description for the operator.
    pub what: String,
}

/// The object that a [`Violation`] concerns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// The group as a whole.
    Group,
    /// An inode, or rows that belong to one.
    Inode(InodeId),
    /// A blob.
    Blob(BlobId),
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.group, self.what)
    }
}

/// A fact produced by scanning a group's rows or a bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ScanFact {
    /// Progress: this many more rows were read.
    Rows(u64),
    /// The group's own rows contradict each other.
    Wrong {
        /// The affected object.
        about: Subject,
        /// A description for the operator.
        what: String,
    },
    /// An inode that lives in the scanned group.
    Inode {
        /// The inode number.
        ino: InodeId,
        /// Its kind.
        kind: FileKind,
        /// Its recorded link count.
        nlink: u32,
        /// A directory's recorded parent.
        parent: Option<InodeId>,
    },
    /// A name in a directory of the scanned group.
    Name {
        /// The directory.
        dir: InodeId,
        /// The name.
        name: Bytes,
        /// The inode that the name refers to.
        node: Dirent,
    },
    /// A piece of a file is in a blob.
    Reference {
        /// The file.
        ino: InodeId,
        /// The blob.
        blob: BlobId,
        /// The blob's length.
        len: u32,
    },
    /// A blob's reference count in this group.
    Blob {
        /// The blob's id.
        blob: BlobId,
        /// The recorded number of extents that reference it.
        references: u64,
        /// If the row marks the blob as garbage, the same pair as `number` in `Garbage` below.
        garbage: Option<(u64, bool)>,
    },
    /// A blob in the group's list of garbage, or in its doubtful list: garbage that other groups may refer to.
    Garbage {
        /// The blob's id.
        blob: BlobId,
        /// Its *garbage number*, the serial number that the group gave it when it became garbage; and `true` if it is
        /// in the doubtful list.
        number: (u64, bool),
    },
    /// A blob found in a bucket.
    Stored {
        /// The blob's id.
        blob: BlobId,
        /// Its length there.
        len: u64,
        /// The blob is so recent that its writer may be about to reference it.
        is_new: bool,
    },
    /// From a [`survey`]: a piece of a file is in this blob.
    Held {
        /// The file.
        ino: InodeId,
        /// The blob.
        blob: BlobRef,
        /// Its regions.
        places: Places,
    },
    /// From a survey: this inode has changed since the time that was asked for.
    Changed(Box<Attr>),
    /// From a survey: a piece of the file that was last reported as changed.
    Piece {
        /// The file.
        ino: InodeId,
        /// The offset in the file, in bytes.
        offset: u64,
        /// The length in bytes.
        len: u64,
        /// The location of the bytes.
        source: Source,
    },
    /// From a survey: this inode has a data policy of its own.
    Policy {
        /// The file or directory.
        ino: InodeId,
        /// The regions that it names.
        regions: Vec<u16>,
    },
    /// An inode at home here lies below a subvolume's root.
    Labelled {
        /// The inode.
        ino: InodeId,
        /// Its label: the number of its subvolume.
        label: Label,
    },
    /// A directory of a subvolume has a name for an inode.
    LabelledName {
        /// The inode.
        ino: InodeId,
        /// The directory's label.
        label: Label,
    },
    /// From a survey: the next [`ScanFact::Held`] is of a past version of its file.
    Past {
        /// The first moment of that version.
        since: Moment,
        /// The first moment after it.
        until: Moment,
    },
    /// The blob stands for a range of an imported object, and is not known to be copied into the cluster yet. So the
    /// bucket of its origin, the region in its id, does not need to have it.
    Unadopted(BlobId),
    /// From a survey of changes in `global`: the cluster's topology.
    Topology(Topology),
    /// From a survey: the policy that was last reported has `sync`.
    Synced(InodeId),
}

/// Scans one group's rows and passes each fact to `see`.
///
/// # Errors
/// If the rows cannot be read, or `see` fails.
pub fn check_group(
    group: GroupId,
    store: &dyn Store,
    see: &mut dyn FnMut(ScanFact) -> Result<(), Error>,
) -> Result<(), Error> {
    group::check(group, store, ROWS_AT_ONCE, see)?;
    copies::check(store, see)
}

/// Checks all groups in memory, and returns the violations found.
pub fn check<S: Store>(stores: &BTreeMap<GroupId, S>) -> Result<Vec<Violation>, Error> {
    let mut found = Vec::new();
    let mut cross = CrossCheck::<MemHeap>::default();
    for (&group, store) in stores {
        check_group(group, store, &mut |seen| {
            if let ScanFact::Wrong { about, what } = seen {
                found.push(Violation { group, about, what });
                return Ok(());
            }
            cross.add(group, seen)
        })?;
    }
    cross.finish(&mut |violation| found.push(violation))?;
    Ok(found)
}
