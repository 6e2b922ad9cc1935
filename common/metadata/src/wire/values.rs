//! The values of rows that also travel between processes: in answers to reads, and in the *contributions* that the
//! groups of a multi-group update exchange.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::types::{Attr, BlobRange, Dirent, FileKind, TimeNs};

/// An inode, and what only its home needs to know about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InodeRow {
    /// The attributes that clients see.
    pub attr: Attr,
    /// The time of the update that last set the mtime, whatever value it set. Updates that only add to a directory may
    /// execute in another order than that of their times, and the newest must win.
    pub modified: TimeNs,
    /// Of a directory: the last cookie (position in listings) that it gave to an entry. Of a file: zero as long as it
    /// has never had a name.
    pub cookie_last: u64,
    /// How many extent rows a file has.
    pub extents: u64,
    /// How many of its bytes are inline.
    pub inline_bytes: u32,
    /// Bytes of all xattrs' names and values.
    pub xattr_bytes: u32,
}

impl InodeRow {
    /// True for a file that was created without a name and has none yet.
    #[must_use]
    pub fn is_nameless(&self) -> bool {
        self.attr.kind == FileKind::File && self.cookie_last == 0
    }

    /// A row without entries, content or xattrs.
    #[must_use]
    pub fn new(attr: Attr) -> Self {
        let modified = attr.mtime;
        InodeRow {
            attr,
            modified,
            cookie_last: COOKIE_RESERVED_MAX,
            extents: 0,
            inline_bytes: 0,
            xattr_bytes: 0,
        }
    }
}

/// Cookies up to this one stand for the start, `.` and `..`.
pub const COOKIE_RESERVED_MAX: u64 = 2;

/// A directory entry, keyed by name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirentRow {
    /// The name's target.
    pub node: Dirent,
    /// Its place in the listing.
    pub cookie: u64,
}

/// A piece of a file; its end is in its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtentRow {
    /// The length in bytes; never zero.
    pub len: u64,
    /// The location of the bytes.
    pub source: Source,
}

/// The location of an extent's bytes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Source {
    /// Preallocated: zeros that hold space.
    Zero,
    /// In a blob.
    Blob(BlobRange),
    /// In the row itself.
    Inline(Bytes),
}

/// Checksums of the files with blobs that have changed their home: wrapping sums of one hash per move. The sums over
/// all groups are equal when all that have departed have arrived.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moves {
    /// The sum over moves out of this group.
    pub departed: u64,
    /// The sum over moves into this group.
    pub arrived: u64,
}

/// The progress of copying a directory's entries ahead of its move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copied {
    /// The transfer's id.
    pub transfer: u64,
    /// The last cookie copied.
    pub upto: u64,
}

/// The cluster's topology: its regions, nodes and groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// Grows by one with each change.
    pub version: u64,
    /// The document, opaque to the namespace.
    pub document: Bytes,
}
