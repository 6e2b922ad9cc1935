//! Small writes that stay in the metadata, and the rewriting of files whose storage has become wasteful or fragmented.
//!
//! A *tail* is a small write of any file that is kept as an inline row of its own, so that it needs no upload. A
//! [`Rewrite`] moves ranges of a file into one new blob, and changes nothing that a program can see. Each range moves
//! only if it still has the bytes that the compactor has read, so writers neither wait for a compactor nor starve it.
//!
//! Writes note in a [`Candidate`] row that their file may need this. Those rows are hints, except for the count of tails.

use multicast::ids::Level;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, InodeRow, Source, keys};
use crate::wire::copies::StoredBlob;
use crate::wire::types::{BlobId, InodeId, NodeRef, TimeNs};

/// Groups know tails, candidates and rewrites from this level on.
pub const COMPACTION_LEVEL: Level = Level(5);
/// Most inline bytes of a file with tails. No volume's inline limit is higher, so moves and released mounts cope.
pub const TAIL_BYTES_MAX: u32 = 64 << 10;
/// Most inline rows of a file with tails.
pub const TAIL_ROWS_MAX: u32 = 256;
/// Most inline bytes beyond the volume's limit, over all files of a group.
pub const GROUP_TAIL_BYTES_MAX: u64 = 256 << 20;
/// Most ranges of one [`Rewrite`].
pub const RANGES_MAX: usize = 1024;
/// A piece below this length is short: a request for it takes much longer than its bytes do.
pub const SHORT_BYTES: u64 = 1 << 20;
/// Rows that one [`Page`] looks at.
const PAGE_ROWS: usize = 1024;

/// What has happened to a file since a compactor last looked at it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The time of that look, or of the first change.
    pub since: TimeNs,
    /// The time of the latest change.
    pub changed: TimeNs,
    /// The counts that a look resets.
    pub wear: Wear,
    /// About the file's inline rows, if one of them is a tail; otherwise zero.
    pub tails: u32,
}

/// Changes that make a file slower to read or larger to store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Wear {
    /// Short pieces that were added.
    pub short_pieces: u64,
    /// Bytes that were removed from the file, and whose blobs stay.
    pub wasted_bytes: u64,
}

/// Moves ranges of a file into a new blob. If none moves, the blob becomes garbage, so no compactor deletes anything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewrite {
    /// The file.
    pub node: NodeRef,
    /// The bytes of `ranges`, back to back.
    pub blob: StoredBlob,
    /// The regions that have the blob, ascending. Nothing moves unless they include its origin and the file's policies.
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
            Source::Blob(range) => Some(Found::Blob { id: range.blob, start: range.start }),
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
    /// The pieces of all of the group's files that refer to the same blob; zero without a blob.
    pub references: u64,
}

/// A file that a compactor should look at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The file.
    pub ino: InodeId,
    /// The default for a file that [`fragmented`] has found.
    pub candidate: Candidate,
    /// The file's number of pieces; zero if it is deleted.
    pub pieces: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// One step through a group's files.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// By number.
    pub files: Vec<Listed>,
    /// Where the next step begins, unless this is the last.
    pub next: Option<InodeId>,
}

/// The files with a [`Candidate`] row, from an inode number on.
pub fn candidates<S: Store + ?Sized>(store: &S, from: InodeId) -> Result<Page, Error> {
    page(store, keys::CANDIDATE, from, |ino, key, value| {
        let row: Option<InodeRow> = rows::read(store, &keys::inode(ino))?;
        let (pieces, bytes) = row.map_or((0, 0), |row| (row.extents, row.attr.allocated));
        Ok(Some(Listed { ino, candidate: rows::decode(key, value)?, pieces, bytes }))
    })
}

/// The files of many short pieces, from an inode number on. Finds those that were written below [`COMPACTION_LEVEL`].
pub fn fragmented<S: Store + ?Sized>(store: &S, from: InodeId) -> Result<Page, Error> {
    page(store, keys::INODE, from, |ino, key, value| {
        let row: InodeRow = rows::decode(key, value)?;
        let listed = Listed { ino, candidate: Candidate::default(), pieces: row.extents, bytes: row.attr.allocated };
        Ok(is_fragmented(&row).then_some(listed))
    })
}

/// True if a file has more pieces than one that was written in sequence.
pub(crate) fn is_fragmented(row: &InodeRow) -> bool {
    row.extents > 2 + row.attr.allocated / (2 * SHORT_BYTES)
}

fn page<S: Store + ?Sized>(
    store: &S,
    kind: u8,
    from: InodeId,
    list: impl Fn(InodeId, &[u8], &[u8]) -> Result<Option<Listed>, Error>,
) -> Result<Page, Error> {
    let mut page = Page::default();
    for (at, (key, value)) in store.scan(&[kind], &keys::of_inode(kind, from), PAGE_ROWS + 1)?.iter().enumerate() {
        let ino = keys::number_at(key, 1).map(InodeId).ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
        match at {
            PAGE_ROWS => page.next = Some(ino),
            _ => page.files.extend(list(ino, key, value)?),
        }
    }
    Ok(page)
}
