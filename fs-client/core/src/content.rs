//! A file's content as the metadata describe it: sorted *pieces*, each a range that is stored in one place. What no
//! piece covers is a hole.

use bytes::Bytes;
use metadata::wire::types::{Attr, BlobRange, Content, Extent};

/// Where a piece's bytes are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// In a blob, from `BlobRange::start` on.
    Blob(BlobRange),
    /// Inline in the metadata.
    Inline(Bytes),
    /// Allocated space that reads as zeros.
    Zeros,
}

/// A range of a file that is not a hole.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Piece {
    /// Offset in the file, in bytes.
    pub offset: u64,
    /// Length in bytes.
    pub len: u64,
    /// Where the data are stored.
    pub source: Source,
}

impl Piece {
    /// The exclusive end offset.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.offset + self.len
    }

    /// The part of the piece within `from..to`, which must overlap it.
    #[must_use]
    pub fn slice(&self, from: u64, to: u64) -> Piece {
        let (from, to) = (from.max(self.offset), to.min(self.end()));
        let skipped = from - self.offset;
        let source = match &self.source {
            // A piece of a blob is never longer than a blob.
            Source::Blob(range) => Source::Blob(BlobRange {
                start: range.start + skipped as u32,
                ..range.clone()
            }),
            Source::Inline(bytes) => Source::Inline(bytes.slice(skipped as usize..(to - self.offset) as usize)),
            Source::Zeros => Source::Zeros,
        };
        Piece {
            offset: from,
            len: to - from,
            source,
        }
    }
}

/// The layout of a byte range of one file, in one state of that file.
#[derive(Clone, Debug)]
pub struct FileMap {
    /// The inode in that state.
    pub attr: Attr,
    /// The map describes the file's bytes in `from..to`.
    from: u64,
    to: u64,
    /// Sorted, never overlapping, all within `from..to`.
    pieces: Vec<Piece>,
}

impl FileMap {
    /// Builds the map from the reply to a read of `offset..offset + len`. `None` if the reply is malformed: pieces
    /// overlap, exceed their blob or overflow the file offset.
    #[must_use]
    pub fn new(attr: Attr, content: Content, offset: u64, len: u64) -> Option<FileMap> {
        let asked = offset.saturating_add(len);
        let (mut pieces, more) = match content {
            Content::Inline(bytes) => {
                let piece = Piece {
                    offset: 0,
                    len: bytes.len() as u64,
                    source: Source::Inline(bytes),
                };
                let pieces = if piece.len == 0 { Vec::new() } else { vec![piece] };
                // All bytes are there, whatever was asked for.
                return Some(FileMap {
                    attr,
                    from: 0,
                    to: u64::MAX,
                    pieces,
                });
            }
            Content::Extents { extents, more } => (from_extents(&extents), more),
            Content::Mixed { extents, inline, more } => {
                let mut pieces = from_extents(&extents);
                pieces.extend(inline.into_iter().map(|(offset, bytes)| Piece {
                    offset,
                    len: bytes.len() as u64,
                    source: Source::Inline(bytes),
                }));
                (pieces, more)
            }
        };

        pieces.retain(|piece| piece.len > 0);
        pieces.sort_by_key(|piece| piece.offset);
        let sane = |piece: &Piece| {
            let fits = match &piece.source {
                Source::Blob(range) => {
                    u64::from(range.start).saturating_add(piece.len) <= u64::from(range.blob.content_len())
                }
                Source::Inline(_) | Source::Zeros => true,
            };
            fits && piece.offset.checked_add(piece.len).is_some()
        };
        let disjoint = || pieces.windows(2).all(|pair| pair[0].end() <= pair[1].offset);
        if !pieces.iter().all(sane) || !disjoint() {
            return None;
        }

        // A reply that was cut at its limit describes the file only up to its last piece.
        let to = if more {
            pieces.last().map_or(offset, Piece::end).min(asked)
        } else {
            asked
        };
        // A reply that reaches the end of the file also shows that nothing follows.
        let to = if !more && to >= attr.size { u64::MAX } else { to };
        Some(FileMap {
            attr,
            from: offset,
            to,
            pieces,
        })
    }

    /// The exclusive end of the mapped range; `u64::MAX` if the map covers the rest of the file.
    #[must_use]
    pub fn known_to(&self) -> u64 {
        self.to
    }

    /// True if every byte of `offset..end` is known to be either in a piece or in a hole.
    #[must_use]
    pub fn covers(&self, offset: u64, end: u64) -> bool {
        self.from <= offset && end <= self.to
    }

    /// The pieces clipped to `from..to`, in order; none if the range is empty.
    pub fn pieces(&self, from: u64, to: u64) -> impl Iterator<Item = Piece> + '_ {
        let to = if from < to { to } else { 0 };
        let first = self.pieces.partition_point(|piece| piece.end() <= from);
        self.pieces[first..]
            .iter()
            .take_while(move |piece| piece.offset < to)
            .map(move |piece| piece.slice(from, to))
    }

    /// The whole pieces that begin at or after `from`.
    pub fn pieces_behind(&self, from: u64) -> impl Iterator<Item = &Piece> + '_ {
        let first = self.pieces.partition_point(|piece| piece.offset < from);
        self.pieces[first..].iter()
    }

    /// Approximate memory use in bytes.
    #[must_use]
    pub fn weight(&self) -> usize {
        let inline = self.pieces.iter().map(|piece| match &piece.source {
            Source::Inline(bytes) => bytes.len(),
            Source::Blob(_) | Source::Zeros => 0,
        });
        self.pieces.len() * size_of::<Piece>() + inline.sum::<usize>() + size_of::<Self>()
    }
}

fn from_extents(extents: &[Extent]) -> Vec<Piece> {
    extents
        .iter()
        .map(|extent| Piece {
            offset: extent.offset,
            len: extent.len,
            source: extent.source.clone().map_or(Source::Zeros, Source::Blob),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use metadata::wire::types::{BlobId, BlobRef, Extent, FileKind, InodeId, NodeRef};
    use multicast::ids::GroupId;

    use super::*;

    #[test]
    fn extents_that_overflow_are_refused() {
        let attr = Attr::blank(NodeRef {
            ino: InodeId(7),
            kind: FileKind::File,
            home: GroupId::GLOBAL,
        });
        let map = |extents| FileMap::new(attr.clone(), Content::Extents { extents, more: false }, 0, 1);
        assert!(
            map(vec![
                Extent {
                    offset: u64::MAX - 1,
                    len: 5,
                    source: None
                };
                2
            ])
            .is_none()
        );
        let blob = BlobId {
            origin: 0,
            writer: 1,
            sequence: 1,
        };
        let source = Some(BlobRange {
            blob: BlobRef::new(blob, 9, 0),
            start: 1,
        });
        assert!(
            map(vec![Extent {
                offset: 0,
                len: u64::MAX,
                source: source.clone()
            }])
            .is_none()
        );
        assert!(
            map(vec![Extent {
                offset: 0,
                len: 8,
                source
            }])
            .is_some()
        );
    }
}
