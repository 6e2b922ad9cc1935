//! Reads a file's pieces: extents in blobs, preallocated zeros and bytes held inline, which never overlap.
//!
//! Each piece is one row, whose key has the offset at which the piece *ends*. A forward scan from an offset therefore
//! begins with the piece that contains that offset, if there is one.

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, keys};
use crate::wire::types::{Attr, InodeId};
use crate::wire::values::{ExtentRow, InodeRow, Source};

/// An extent with its byte range in the file; `end` is exclusive.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Piece {
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) source: Source,
}

impl Piece {
    /// The part of this piece inside a range, which must overlap it.
    pub(crate) fn cut(&self, start: u64, end: u64) -> Piece {
        let start = start.max(self.start);
        let end = end.min(self.end);
        let skipped = start - self.start;
        let source = match &self.source {
            Source::Zero => Source::Zero,
            Source::Blob(range) => {
                let mut range = range.clone();
                range.start = range.start.saturating_add(u32::try_from(skipped).unwrap_or(u32::MAX));
                Source::Blob(range)
            }
            Source::Inline(bytes) => {
                let from = usize::try_from(skipped).unwrap_or(usize::MAX).min(bytes.len());
                let to = usize::try_from(end - self.start).unwrap_or(usize::MAX).min(bytes.len());
                Source::Inline(bytes.slice(from..to))
            }
        };
        Piece { start, end, source }
    }
}

/// The pieces that end after `offset`, in order, at most `limit`.
pub(crate) fn pieces_from(store: &dyn Store, ino: InodeId, offset: u64, limit: usize) -> Result<Vec<Piece>, Error> {
    let prefix = keys::of_inode(keys::EXTENT, ino);
    let rows = store.scan(&prefix, &keys::extent(ino, offset.saturating_add(1)), limit)?;
    rows.into_iter().map(|(key, value)| piece_of(key, &value)).collect()
}

/// Like [`pieces_from`], given the inode row. Most files have one piece that ends at the file's size, and a point
/// lookup is much cheaper than a scan. `row.extents` includes truncated pieces that await deletion, so a piece found
/// this way is the only one.
pub(crate) fn pieces_of(store: &dyn Store, row: &InodeRow, offset: u64, limit: usize) -> Result<Vec<Piece>, Error> {
    let Attr {
        ino, size, allocated, ..
    } = row.attr;
    // `allocated` counts the bytes in pieces, so it equals `size` if one piece covers the file without a hole.
    if row.extents == 1 && allocated == size {
        let key = keys::extent(ino, size);
        if let Some(value) = store.get(&key)? {
            let is_wanted = offset < size && limit > 0;
            return Ok(is_wanted
                .then(|| piece_of(key, &value))
                .transpose()?
                .into_iter()
                .collect());
        }
    }
    pieces_from(store, ino, offset, limit)
}

fn piece_of(key: Vec<u8>, value: &[u8]) -> Result<Piece, Error> {
    let row: ExtentRow = rows::decode(&key, value)?;
    match keys::end_of_extent(&key).and_then(|end| Some((end, end.checked_sub(row.len)?))) {
        Some((end, start)) => Ok(Piece {
            start,
            end,
            source: row.source,
        }),
        None => Err(Error::CorruptRow { key }),
    }
}
