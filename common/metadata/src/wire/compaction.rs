//! Small writes that stay in the metadata, and the rewriting of files whose storage has become wasteful or fragmented.
//!
//! A *tail* is a small write of any file that is kept as an inline row of its own, so that it needs no upload. A
//! [`Rewrite`] moves ranges of a file into one new blob, and changes nothing that a program can see. Each range moves
//! only if it still has the bytes that the compactor has read, so writers neither wait for a compactor nor starve it.
//!
//! Writes note in a [`Candidate`](crate::rows::compaction::Candidate) row that their file may need this. Those rows are
//! only hints to the compactor, but writes rely on their count of tails to keep to [`TAIL_ROWS_MAX`].
//!
//! The *compactor* is the background task that does the rewriting. A *piece* is a range of a file that is stored in one
//! place, and *inline* bytes are stored in the metadata. A blob's *origin* is the region whose bucket gets it first. A
//! *policy* names the regions that must keep a copy of the blobs of a group or a file.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::wire::op::{Change, FsOp};
use crate::wire::types::{BlobId, BlobRef, InodeId, NodeRef, TimeNs};
use crate::wire::values::Source;

/// Most inline bytes of a file with tails. A volume's inline limit may be as high, so inode moves and the mounts of
/// older releases already handle this much.
pub const TAIL_BYTES_MAX: u32 = 64 << 10;
/// Most inline rows of a file with tails.
pub const TAIL_ROWS_MAX: u32 = 256;
/// Most inline bytes beyond the volume's limit, over all files of a group.
pub const GROUP_TAIL_BYTES_MAX: u64 = 256 << 20;
/// Most ranges of one [`Rewrite`].
pub const RANGES_MAX: usize = 1024;
/// Most files of one [`RewriteMany`](crate::wire::op::FsOp::RewriteMany).
pub const REWRITES_MAX: usize = 128;
/// A piece below this length is *short*: the latency of a request for it far exceeds the time to transfer its bytes.
pub const SHORT_BYTES: u64 = 1 << 20;

/// Changes that make a file slower to read or larger to store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wear {
    /// Short pieces that were added.
    pub short_pieces: u64,
    /// Bytes that were removed from the file, and whose blobs stay.
    pub wasted_bytes: u64,
}

/// A file whose content went to the log first, and is in no blob yet. The record moves with the file, and history
/// keeps it for as long as the tail.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoggedFile {
    /// Its writer's region. The blob must go to that region's bucket, and to those of the file's policies.
    pub origin: u16,
    /// The time of its commit, from which its copies are owed.
    pub since: TimeNs,
}

/// Moves ranges of a file into a new blob. If none moves, the blob becomes garbage, so no compactor deletes anything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewrite {
    /// The file.
    pub node: NodeRef,
    /// The bytes of `ranges`, back to back.
    pub blob: BlobRef,
    /// The regions that have the blob, ascending. Nothing moves unless they include the blob's origin and the regions
    /// of the file's policies.
    pub places: Vec<u16>,
    /// Ascending and not overlapping. None at all only discards the blob.
    pub ranges: Vec<MovedRange>,
}

/// A range of a file in a [`Rewrite`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedRange {
    /// The offset in the file, in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub len: u32,
    /// Where the compactor has found the bytes.
    pub from: Found,
}

/// Identifies the bytes of a range.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Found {
    /// In a blob. Blobs never change, so any part of the range that still refers to them has the same bytes.
    Blob {
        /// The blob.
        id: BlobId,
        /// The offset in it.
        start: u32,
    },
    /// In one inline row with this hash.
    Inline(u64),
}

impl Found {
    /// `None` for zeros, which have no storage.
    #[must_use]
    pub fn of(source: &Source) -> Option<Found> {
        match source {
            Source::Zero => None,
            Source::Blob(range) => Some(Found::Blob {
                id: range.blob.id,
                start: range.start,
            }),
            Source::Inline(bytes) => Some(Found::Inline(xxh3_64(bytes))),
        }
    }
}

/// Consecutive pieces of a file as they are stored, with all that a compactor needs to know.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Layout {
    /// By offset.
    pub pieces: Vec<StoredPiece>,
    /// Further pieces may follow.
    pub more: bool,
    /// The regions of the group's and the file's policies, ascending.
    pub regions: Vec<u16>,
    /// The file's inline rows are to be moved into a blob.
    pub has_tails: bool,
    /// A journal holds the file, or its truncation is not finished: a [`Rewrite`] would move nothing now.
    pub is_busy: bool,
}

/// One piece of a [`Layout`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredPiece {
    /// The offset in the file, in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub len: u64,
    /// Where the bytes are.
    pub source: Source,
    /// The pieces of all of the group's files that refer to the same blob, without past ones; zero without a blob.
    pub references: u64,
}

/// An update that commits a file to the [log first](Change::LogFirst).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoggedWrite {
    /// The inode whose policy applies: the file, or the directory in which the update creates it.
    pub policy_holder: InodeId,
    /// The writer's region.
    pub origin: u16,
}

impl FsOp {
    /// `None` unless this update commits a file to the log first.
    #[must_use]
    pub fn logged_write(&self) -> Option<LoggedWrite> {
        let (FsOp::Write { node: holder, .. }
        | FsOp::WriteAndSet { node: holder, .. }
        | FsOp::CreateWritten { parent: holder, .. }) = self
        else {
            return None;
        };
        let [Change::LogFirst { origin, .. }] = self.changes() else {
            return None;
        };
        Some(LoggedWrite {
            policy_holder: holder.ino,
            origin: *origin,
        })
    }

    /// Turns a [`LoggedWrite`] into an update with the same footprint and none of the file's bytes. At every level its
    /// outcome is that of a file that the group does not admit to the log, because it has a second change.
    #[must_use]
    pub fn without_logged_bytes(mut self) -> FsOp {
        if let FsOp::Write { changes, .. } | FsOp::WriteAndSet { changes, .. } | FsOp::CreateWritten { changes, .. } =
            &mut self
            && let [Change::LogFirst { bytes, .. }] = &mut changes[..]
        {
            *bytes = Bytes::from_static(&[0]);
            changes.push(Change::Tail {
                offset: 1,
                bytes: Bytes::from_static(&[0]),
            });
        }
        self
    }
}
