//! Changes a file's [pieces](crate::rows::pieces), and counts their references to blobs.
//!
//! A *piece* is a range of a file that is stored in one place: in a blob, inline in its row, or nowhere if it is
//! preallocated zeros. Pieces never overlap, so a write first cuts its range out of the existing ones.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};

use super::compaction::PieceChanges;
use super::copies::Reference;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::pieces::{Piece, pieces_from, pieces_of};
use crate::rows::{self, BlobRow, keys};
use crate::wire::compaction::{SHORT_BYTES, Wear};
use crate::wire::subvolume::Amount;
use crate::wire::types::{BlobId, BlobRef};
use crate::wire::values::{ExtentRow, InodeRow, Source};

/// Pieces that are read together.
const PAGE: usize = 256;

/// Changes a file's pieces and keeps count of them; [`FileEdit::finish`] settles the blobs' reference counts and the
/// group's totals, and gives the inode back for its caller to write.
pub(crate) struct FileEdit<'n, 's> {
    namespace: &'n mut Namespace<'s>,
    row: InodeRow,
    allocated_before: u64,
    inline_bytes_before: u32,
    /// Nothing has happened to the file since it was made: it has no piece yet, nor any that is still to be removed. So
    /// the keys of new pieces cannot exist.
    is_untouched: bool,
    /// The net change of each blob's reference count.
    references: BTreeMap<BlobId, i64>,
    /// The blobs of new pieces, whose copies `finish` requests. Even the remainder of a cut piece counts: its new key
    /// may lie in the part that the scan for a changed policy has passed.
    added: BTreeMap<BlobId, BlobRef>,
    /// The slices of imported objects of which the file has lost a piece.
    cut_slices: Vec<BlobId>,
    /// The bytes of each blob that the file has lost, less those that it has gained.
    lost_bytes: BTreeMap<BlobId, i64>,
    changes: PieceChanges,
    /// The end offsets of the pieces that were added or removed, if the file is large enough to be moving to another
    /// group in steps. That group's copies of them are stale.
    changed_ends: Option<Vec<u64>>,
}

impl<'n, 's> FileEdit<'n, 's> {
    pub(crate) fn new(namespace: &'n mut Namespace<'s>, row: InodeRow) -> Self {
        let allocated_before = row.attr.allocated;
        let is_untouched = row.extents == 0 && row.attr.ctime == row.attr.btime;
        let inline_bytes_before = row.inline_bytes;
        let (references, added, lost_bytes, changes) = Default::default();
        FileEdit {
            changed_ends: namespace.is_large(&row).then(Vec::new),
            namespace,
            row,
            allocated_before,
            inline_bytes_before,
            is_untouched,
            references,
            added,
            cut_slices: Vec::new(),
            lost_bytes,
            changes,
        }
    }

    /// Makes a range a hole.
    pub(crate) fn clear(&mut self, start: u64, end: u64) -> Result<(), Error> {
        self.clear_some(start, end, usize::MAX).map(drop)
    }

    /// Like [`FileEdit::clear`], but removes at most the first `limit` pieces. Returns their number; fewer than `limit`
    /// means that the range is clear.
    pub(crate) fn clear_some(&mut self, start: u64, end: u64, limit: usize) -> Result<usize, Error> {
        let mut from = start;
        let mut taken = 0;
        while self.row.extents > 0 && taken < limit {
            let wanted = PAGE.min(limit - taken);
            let page = pieces_of(self.namespace.store, &self.row, from, wanted)?;
            let is_last = page.len() < wanted;
            for piece in page {
                if piece.start >= end {
                    return Ok(taken);
                }
                from = piece.end;
                self.take(&piece)?;
                taken += 1;
                // Put back the parts outside the range.
                if piece.start < start {
                    self.add(piece.cut(piece.start, start))?;
                }
                if piece.end > end {
                    self.add(piece.cut(end, piece.end))?;
                    return Ok(taken);
                }
            }
            if is_last {
                break;
            }
        }
        Ok(taken)
    }

    /// Replaces a range with one piece.
    pub(crate) fn replace(&mut self, start: u64, len: u64, source: Source) -> Result<(), Error> {
        // Short pieces count as *wear*, by which compactors find their work, except in a file that was empty: a small
        // file that is written at once needs no compaction.
        let is_short = matches!(source, Source::Blob(_)) && len < SHORT_BYTES && self.allocated_before > 0;
        self.changes.wear.short_pieces += u64::from(is_short);
        self.clear(start, start + len)?;
        self.add(Piece {
            start,
            end: start + len,
            source,
        })
    }

    /// Writes inline bytes as a row of their own, so that an append does not rewrite the earlier ones.
    pub(crate) fn write_tail(&mut self, start: u64, bytes: &Bytes) -> Result<(), Error> {
        self.changes.adds_tail = true;
        self.replace(start, bytes.len() as u64, Source::Inline(bytes.clone()))
    }

    /// Makes the holes in a range zeros that hold space.
    pub(crate) fn allocate(&mut self, start: u64, end: u64) -> Result<(), Error> {
        let mut from = start;
        while from < end {
            let page = pieces_from(self.namespace.store, self.row.attr.ino, from, PAGE)?;
            let Some(last) = page.last().map(|piece| piece.end).filter(|_| page.len() == PAGE) else {
                return self.fill_between(from, end, page);
            };
            self.fill_between(from, last.min(end), page)?;
            from = last;
        }
        Ok(())
    }

    /// Fills the gaps between `pieces`, which must be all pieces in the range.
    fn fill_between(&mut self, start: u64, end: u64, pieces: Vec<Piece>) -> Result<(), Error> {
        let mut from = start;
        for piece in pieces {
            if piece.start.min(end) > from {
                self.add(Piece {
                    start: from,
                    end: piece.start.min(end),
                    source: Source::Zero,
                })?;
            }
            from = from.max(piece.end);
        }
        if from < end {
            self.add(Piece {
                start: from,
                end,
                source: Source::Zero,
            })?;
        }
        Ok(())
    }

    /// Writes inline bytes, merged with inline neighbours.
    pub(crate) fn write_inline(&mut self, start: u64, bytes: &Bytes) -> Result<(), Error> {
        if bytes.is_empty() {
            return Ok(());
        }
        let end = start + bytes.len() as u64;
        let mut joined = Piece {
            start,
            end,
            source: Source::Inline(bytes.clone()),
        };
        let touching = if self.row.inline_bytes == 0 {
            Vec::new()
        } else {
            self.inline_around(start, end)?
        };
        let mut whole = BytesMut::new();
        if let Some((first, bytes)) = touching.first().filter(|(piece, _)| piece.start < start) {
            joined.start = first.start;
            let keep = usize::try_from(start - first.start)
                .unwrap_or(usize::MAX)
                .min(bytes.len());
            whole.extend_from_slice(&bytes[..keep]);
        }
        whole.extend_from_slice(bytes);
        if let Some((last, bytes)) = touching.last().filter(|(piece, _)| piece.end > end) {
            joined.end = last.end;
            let skip = usize::try_from(end - last.start).unwrap_or(usize::MAX).min(bytes.len());
            whole.extend_from_slice(&bytes[skip..]);
        }
        joined.source = Source::Inline(whole.freeze());
        self.clear(joined.start, joined.end)?;
        self.add(joined)
    }

    /// The inline pieces that overlap a range or touch its ends.
    fn inline_around(&self, start: u64, end: u64) -> Result<Vec<(Piece, Bytes)>, Error> {
        let mut found = Vec::new();
        let mut from = start.saturating_sub(1);
        loop {
            let page = pieces_of(self.namespace.store, &self.row, from, PAGE)?;
            let full = page.len() == PAGE;
            for piece in page {
                if piece.start > end {
                    return Ok(found);
                }
                from = piece.end;
                if let Source::Inline(bytes) = &piece.source {
                    let bytes = bytes.clone();
                    found.push((piece, bytes));
                }
            }
            if !full {
                return Ok(found);
            }
        }
    }

    /// As [`FileEdit::finish`], for a compactor's edit. It adds no wear, which would bring the compactor back, unless
    /// it has turned tails (inline writes) into a short piece.
    pub(crate) fn finish_rewrite(mut self) -> Result<InodeRow, Error> {
        self.lost_bytes.clear();
        let short_pieces = self
            .changes
            .wear
            .short_pieces
            .min((self.changes.inline_rows < 0).into());
        self.changes.wear = Wear {
            short_pieces,
            wasted_bytes: 0,
        };
        self.finish()
    }

    /// As [`FileEdit::finish`], for a file whose only piece has moved from inline bytes into a blob. Adds no wear.
    pub(crate) fn finish_fold(mut self) -> Result<InodeRow, Error> {
        self.changes.wear = Wear::default();
        self.finish()
    }

    /// Updates the blobs' reference counts and wanted copies, the file's candidate row (its hints for compactors), and
    /// the group's totals. Returns the inode, which the caller must write.
    pub(crate) fn finish(mut self) -> Result<InodeRow, Error> {
        let policy = if self.added.is_empty() {
            Default::default()
        } else {
            self.namespace.inode_policy(&self.row.attr)?
        };
        for (blob, change) in &self.references {
            let is_referenced = self.namespace.add_references(*blob, *change, false)? > 0;
            if let Some(added) = self.added.get(blob).filter(|_| is_referenced) {
                if self.row.attr.is_detached() && added.slice().is_some() {
                    self.namespace.want_adoption(added, &policy)?;
                } else {
                    self.namespace.want_copies(added, &policy, Reference::Written)?;
                }
            }
            // Lost bytes are wasted only in a blob that stays.
            if let Some(lost) = self.lost_bytes.get(blob).filter(|_| is_referenced) {
                self.changes.wear.wasted_bytes += u64::try_from(*lost).unwrap_or(0);
            }
        }
        for slice in &self.cut_slices {
            self.namespace.give_up_if_only_past(*slice)?;
        }
        if let Some(ends) = &self.changed_ends {
            self.namespace.note_stale_extents(&self.row, ends)?;
        }
        self.namespace
            .count_tail_bytes(self.inline_bytes_before, self.row.inline_bytes)?;
        self.namespace.note_pieces(&self.row, self.changes)?;
        let growth = i128::from(self.row.attr.allocated) - i128::from(self.allocated_before);
        self.namespace.account(&self.row.attr, Amount::new(growth, 0))?;
        Ok(self.row)
    }

    fn add(&mut self, piece: Piece) -> Result<(), Error> {
        let len = piece.end - piece.start;
        self.changed_ends.iter_mut().for_each(|ends| ends.push(piece.end));
        self.row.extents += 1;
        self.row.attr.allocated = self.row.attr.allocated.saturating_add(len);
        match &piece.source {
            Source::Zero => {}
            Source::Blob(range) => {
                *self.references.entry(range.blob.id).or_default() += 1;
                self.added.insert(range.blob.id, range.blob.clone());
                // A piece is no longer than its blob, so the cast is exact.
                self.lost_bytes
                    .entry(range.blob.id)
                    .and_modify(|lost| *lost -= len as i64);
            }
            Source::Inline(bytes) => {
                self.row.inline_bytes = self.row.inline_bytes.saturating_add(bytes.len() as u32);
                self.changes.inline_rows += 1;
            }
        }
        let row = ExtentRow {
            len,
            source: piece.source,
        };
        let (key, row) = (keys::extent(self.row.attr.ino, piece.end), rows::encode(&row));
        if self.is_untouched {
            self.namespace.put_new(key, row)
        } else {
            self.namespace.put(key, row)
        }
    }

    /// Removes a whole piece.
    fn take(&mut self, piece: &Piece) -> Result<(), Error> {
        self.row.extents = self.row.extents.saturating_sub(1);
        self.row.attr.allocated = self.row.attr.allocated.saturating_sub(piece.end - piece.start);
        match &piece.source {
            Source::Zero => {}
            Source::Blob(range) => {
                *self.references.entry(range.blob.id).or_default() -= 1;
                if range.blob.slice().is_some() {
                    self.cut_slices.push(range.blob.id);
                }
                *self.lost_bytes.entry(range.blob.id).or_default() += (piece.end - piece.start) as i64;
            }
            Source::Inline(bytes) => {
                self.row.inline_bytes = self.row.inline_bytes.saturating_sub(bytes.len() as u32);
                self.changes.inline_rows -= 1;
            }
        }
        self.changes.removes_any = true;
        self.changed_ends.iter_mut().for_each(|ends| ends.push(piece.end));
        self.namespace.remove(&keys::extent(self.row.attr.ino, piece.end))
    }
}

impl Namespace<'_> {
    /// Changes how often a blob is referred to here, and returns the new count. A blob without references becomes
    /// garbage. `beyond` says that another group may refer to it; its garbage then goes to the doubtful list.
    pub(super) fn add_references(&mut self, blob: BlobId, change: i64, beyond: bool) -> Result<u64, Error> {
        let key = keys::blob(blob);
        let found: Option<BlobRow> = self.read(&key)?;
        // A blob that was added and removed within one update has no row yet, but is garbage all the same.
        if let Some(row) = found.filter(|_| change == 0) {
            return Ok(row.references);
        }
        let mut row = found.unwrap_or_default();
        row.references = row.references.saturating_add_signed(change);
        let kind = if row.beyond { keys::DOUBTFUL } else { keys::GARBAGE };
        match row.garbage {
            Some(number) if row.references > 0 => {
                self.remove(&keys::numbered(kind, number))?;
                row.garbage = None;
            }
            None if row.references == 0 => {
                let mut counters = self.counters()?;
                counters.garbage_last += 1;
                row.garbage = Some(counters.garbage_last);
                self.put_counters(&counters)?;
                self.put(keys::numbered(kind, counters.garbage_last), rows::encode(&blob))?;
                self.forget_copies(blob)?;
                // If the blob stands for an imported object, this group may no longer need that object's bucket.
                self.release_slice(blob, row.beyond || beyond)?;
            }
            Some(_) | None => {}
        }
        row.beyond |= beyond;
        self.put(key, rows::encode(&row))?;
        Ok(row.references)
    }
}
