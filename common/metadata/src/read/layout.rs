//! A file's pieces as a compactor sees them.
//!
//! A *piece* is a range of a file that is stored in one place: in a blob, inline in the metadata, or as preallocated
//! zeros. The *compactor* rewrites pieces into new blobs, to save space and requests. That includes *tails*: small
//! writes that stay inline only until then.

use std::collections::BTreeMap;

use crate::error::Error;
use crate::read::answer::EXTENTS_MAX;
use crate::rows::compaction::{Candidate, is_busy, regions};
use crate::rows::pieces::{Piece, pieces_from};
use crate::rows::store::Store;
use crate::rows::{self, history, keys};
use crate::wire::compaction::{Layout, StoredPiece};
use crate::wire::values::{InodeRow, Source};

/// A file's first pieces that end after `offset`.
pub(crate) fn layout(store: &dyn Store, row: &InodeRow, offset: u64) -> Result<Layout, Error> {
    let ino = row.attr.ino;
    let page = if row.extents == 0 {
        Vec::new()
    } else {
        pieces_from(store, ino, offset, EXTENTS_MAX)?
    };
    let more = page.len() == EXTENTS_MAX;
    // `known` caches each blob's reference count, because many pieces may share a blob.
    let (mut pieces, mut known) = (Vec::new(), BTreeMap::new());
    for Piece { start, end, source } in page {
        let mut references = 0;
        if let Source::Blob(range) = &source {
            references = match known.get(&range.blob.id) {
                Some(references) => *references,
                None => history::references::live(store, range.blob.id)?,
            };
            known.insert(range.blob.id, references);
        }
        pieces.push(StoredPiece {
            offset: start,
            len: end - start,
            source,
            references,
        });
    }
    let candidate: Option<Candidate> = rows::read(store, &keys::of_inode(keys::CANDIDATE, ino))?;
    // The file has tails if its writes have noted any in the `Candidate` row, if it has more inline bytes than a file
    // may keep, or if its first content went into the log instead of a blob.
    let has_tails = candidate.is_some_and(|candidate| candidate.tails > 0)
        || row.inline_bytes > crate::rows::volume(store)?.inline_bytes_max
        || rows::compaction::logged_file(store, ino)?.is_some();
    Ok(Layout {
        pieces,
        more,
        regions: regions(store, ino)?,
        has_tails,
        is_busy: is_busy(store, ino)?,
    })
}
