//! Keeps the rows of [compaction](crate::wire::compaction), and executes rewrites.
//!
//! A *piece* is a range of a file that is stored in one place, and a *tail* is a small write that stays inline in the
//! metadata. Updates note a file's tails and *wear* (short pieces, and unused bytes in its blobs) in its *candidate*
//! row, by which compactors find their work. A compactor copies ranges of the file into a new blob, and sends a
//! *rewrite*. Writers do not wait for it, so only the ranges that still have the bytes that it read are switched to the
//! new blob.

use multicast::levels::COMPACTION_LEVEL;

use super::content::FileEdit;
use super::folding::moves_tails;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::OpResult;
use crate::rows::compaction::{self, Candidate, is_busy, regions};
use crate::rows::pieces::{Piece, pieces_from};
use crate::rows::{self, BlobRow, keys};
use crate::wire::compaction::{Found, GROUP_TAIL_BYTES_MAX, MovedRange, Rewrite, TAIL_BYTES_MAX, TAIL_ROWS_MAX, Wear};
use crate::wire::outcome::Done;
use crate::wire::types::{BlobRange, InodeId};
use crate::wire::values::{ExtentRow, InodeRow, Source};

/// A range that writers have cut into more pieces than this moves only in part, which bounds the work of an entry.
const PIECES_PER_RANGE_MAX: usize = 8;

/// What one update has done to a file's pieces.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct PieceChanges {
    pub(super) wear: Wear,
    /// The inline rows that it has added, less those that it has removed.
    pub(super) inline_rows: i32,
    pub(super) adds_tail: bool,
    pub(super) removes_any: bool,
}

impl Namespace<'_> {
    /// Brings a file's candidate row up to date. `row` is the file after the changes.
    pub(super) fn note_pieces(&mut self, row: &InodeRow, changes: PieceChanges) -> Result<(), Error> {
        let is_worn = changes.wear != Wear::default() || changes.adds_tail;
        if self.level < COMPACTION_LEVEL || !(is_worn || changes.removes_any) {
            return Ok(());
        }
        if changes.inline_rows < 0 && row.inline_bytes == 0 {
            self.forget_logged(row.attr.ino)?;
        }

        let before = self.candidate(row.attr.ino)?;
        let mut candidate = before.unwrap_or(Candidate {
            since: self.now,
            ..Candidate::default()
        });
        if is_worn {
            candidate.changed = self.now;
            candidate.wear.short_pieces = candidate.wear.short_pieces.saturating_add(changes.wear.short_pieces);
            candidate.wear.wasted_bytes = candidate.wear.wasted_bytes.saturating_add(changes.wear.wasted_bytes);
        }
        let has_tails = row.inline_bytes > 0 && (candidate.tails > 0 || changes.adds_tail);
        candidate.tails = if has_tails {
            candidate.tails.saturating_add_signed(changes.inline_rows).max(1)
        } else {
            0
        };
        self.put_candidate(row.attr.ino, before, (row.extents > 0).then_some(candidate))
    }

    /// Has a compactor look at a file whose blobs have unused bytes.
    pub(super) fn note_waste(&mut self, ino: InodeId, bytes: u64) -> Result<(), Error> {
        let before = self.candidate(ino)?;
        let mut candidate = before.unwrap_or(Candidate {
            since: self.now,
            changed: self.now,
            ..Candidate::default()
        });
        candidate.wear.wasted_bytes = candidate.wear.wasted_bytes.saturating_add(bytes);
        self.put_candidate(ino, before, Some(candidate))
    }

    /// Rebuilds the candidate row of a file that has moved here, since that row does not move, and counts its tails.
    pub(super) fn note_arrived_pieces(&mut self, row: &InodeRow, extents: &[(u64, ExtentRow)]) -> Result<(), Error> {
        let inline_rows = extents
            .iter()
            .filter(|(_, extent)| matches!(extent.source, Source::Inline(_)))
            .count();
        let changes = PieceChanges {
            wear: Wear {
                short_pieces: compaction::is_fragmented(row).into(),
                wasted_bytes: 0,
            },
            inline_rows: i32::try_from(inline_rows).unwrap_or(i32::MAX),
            adds_tail: row.inline_bytes > self.volume.inline_bytes_max
                || (inline_rows > 1 && row.attr.size > self.volume.inline_bytes_max.into()),
            removes_any: false,
        };
        if let Some(file) = self.arrived_logged(row.attr.ino) {
            self.note_logged(row.attr.ino, file)?;
        }
        self.count_tail_bytes(0, row.inline_bytes)?;
        self.note_pieces(row, changes)
    }

    /// Drops the compaction rows of a file that has moved away, and takes its tails out of the group's total.
    pub(super) fn note_departed_pieces(&mut self, row: &InodeRow) -> Result<(), Error> {
        self.forget_logged(row.attr.ino)?;
        self.count_tail_bytes(row.inline_bytes, 0)?;
        self.put_candidate(row.attr.ino, self.candidate(row.attr.ino)?, None)
    }

    /// Updates the group's total when a file's inline bytes have changed. Only those beyond the inline limit count.
    pub(super) fn count_tail_bytes(&mut self, before: u32, after: u32) -> Result<(), Error> {
        let [before, after] =
            [before, after].map(|bytes| u64::from(bytes.saturating_sub(self.volume.inline_bytes_max)));
        if before == after {
            return Ok(());
        }
        match (self.group_tail_bytes()? + after).saturating_sub(before) {
            0 => self.remove(&keys::tail_bytes()),
            total => self.put(keys::tail_bytes(), rows::encode(&total)),
        }
    }

    /// False if a file that has just got a tail is beyond its bounds, or its group is.
    pub(super) fn has_room_for_tails(&self, row: &InodeRow) -> Result<bool, Error> {
        Ok(row.inline_bytes <= TAIL_BYTES_MAX
            && self.tails(row.attr.ino)? <= TAIL_ROWS_MAX
            && self.group_tail_bytes()? <= GROUP_TAIL_BYTES_MAX)
    }

    /// See [`Candidate::tails`].
    pub(super) fn tails(&self, ino: InodeId) -> Result<u32, Error> {
        Ok(self.candidate(ino)?.map_or(0, |candidate| candidate.tails))
    }

    fn group_tail_bytes(&self) -> Result<u64, Error> {
        Ok(self.read(&keys::tail_bytes())?.unwrap_or(0))
    }

    fn candidate(&self, ino: InodeId) -> Result<Option<Candidate>, Error> {
        self.read(&keys::of_inode(keys::CANDIDATE, ino))
    }

    /// Replaces the stored row `before` by `after`. A candidate without tails and wear is removed.
    fn put_candidate(
        &mut self,
        ino: InodeId,
        before: Option<Candidate>,
        after: Option<Candidate>,
    ) -> Result<(), Error> {
        let key = keys::of_inode(keys::CANDIDATE, ino);
        match after.filter(|candidate| candidate.tails > 0 || candidate.wear != Wear::default()) {
            after if after == before => Ok(()),
            Some(candidate) => self.put(key, rows::encode(&candidate)),
            None => self.remove(&key),
        }
    }

    /// Subtracts the wear that a compactor has dealt with. Wear that was added since stays noted.
    pub(crate) fn compacted(&mut self, files: &[(InodeId, Wear)]) -> OpResult<Done> {
        for &(ino, seen) in files {
            let before = self.candidate(ino)?;
            let after = before.map(|candidate| {
                let short_pieces = candidate.wear.short_pieces.saturating_sub(seen.short_pieces);
                let wasted_bytes = candidate.wear.wasted_bytes.saturating_sub(seen.wasted_bytes);
                Candidate {
                    since: self.now,
                    wear: Wear {
                        short_pieces,
                        wasted_bytes,
                    },
                    ..candidate
                }
            });
            self.put_candidate(ino, before, after)?;
        }
        Ok(Done::Nothing)
    }

    /// Executes rewrites. They are never refused: each blob must end up either referenced or as garbage. `known_origin`
    /// is the region of the files' writer, if the sender has stated it.
    pub(crate) fn rewrite_all(&mut self, rewrites: &[Rewrite], known_origin: Option<u16>) -> OpResult<Done> {
        let mut bytes = 0;
        for rewrite in rewrites {
            bytes += self.rewrite(rewrite, known_origin)?;
        }
        Ok(Done::Rewritten { bytes })
    }

    /// Returns the bytes that have moved.
    fn rewrite(&mut self, rewrite: &Rewrite, known_origin: Option<u16>) -> Result<u64, Error> {
        let Rewrite {
            node,
            blob,
            places,
            ranges,
        } = rewrite;
        // A rewrite's blob must be new to this group.
        if self.read::<BlobRow>(&keys::blob(blob.id))?.is_some() {
            return Ok(0);
        }

        let mut moved = Vec::new();
        let row = self.inode(node.ino)?.filter(|row| row.extents > 0);
        let wanted = row
            .as_ref()
            .map(|row| regions(self.store, row.attr.ino))
            .transpose()?
            .unwrap_or_default();
        // Nothing moves unless the blob is encrypted as the file is, cannot have been collected, and is in all regions
        // that must have it, and unless the file is free of leases and deferred deletes.
        if row.as_ref().is_some_and(|row| row.attr.label().is_encrypted() == blob.is_encrypted())
            && !self.is_retired(blob.id)?
            && !self.has_missed_new_bucket(blob.id.bucket_generation(), |region| places.contains(&region))?
            // Without a policy, the only copy would be in a bucket that was given up.
            && !rows::copies::suspensions(self.store)?.regions.affect(&[blob.id.origin])
            && !is_busy(self.store, node.ino)?
            && self.respects_origin(rewrite, known_origin)?
            && wanted.iter().chain([&blob.id.origin]).all(|region| places.contains(region))
        {
            let whole = BlobRange::from(blob.clone());
            moved = self.unchanged_parts(node.ino, ranges, &whole)?;
        }
        let Some(row) = row.filter(|_| !moved.is_empty()) else {
            // Adding no reference to a new blob makes it garbage.
            self.add_references(blob.id, 0, false)?;
            return Ok(0);
        };

        // Record the copies that the compactor has made, but only the wanted ones and not all of `places`: nothing
        // watches a copy that the policies have dropped meanwhile, so it must not count.
        for &region in wanted.iter().filter(|region| **region != blob.id.origin) {
            // `None` records the copy as made, and not as pending.
            self.set_slot(blob.id, region, None)?;
        }
        let bytes: u64 = moved.iter().map(|piece| piece.end - piece.start).sum();
        let is_whole = bytes == ranges.iter().map(|range| u64::from(range.len)).sum::<u64>();
        // If the file consists of one tail, `fold` does the whole rewrite, also in history, and returns true.
        if self.fold(&row, &moved)? {
            return Ok(bytes);
        }

        // The file no longer awaits its upload. Tails that are left were appended since, and are like those of any
        // file.
        if is_whole && moves_tails(rewrite) {
            self.forget_logged(node.ino)?;
        }
        let mut edit = FileEdit::new(self, row);
        for piece in moved {
            edit.replace(piece.start, piece.end - piece.start, piece.source)?;
        }
        let row = edit.finish_rewrite()?;
        self.put_inode(&row)?;
        Ok(bytes)
    }

    /// The parts of `ranges` that still have their bytes, as pieces of the new blob. Neighbours are joined.
    fn unchanged_parts(&self, ino: InodeId, ranges: &[MovedRange], blob: &BlobRange) -> Result<Vec<Piece>, Error> {
        let (mut parts, mut start): (Vec<Piece>, u32) = (Vec::new(), 0);
        for range in ranges {
            let end = range.offset + u64::from(range.len);
            let new = Piece {
                start: range.offset,
                end,
                source: Source::Blob(BlobRange { start, ..blob.clone() }),
            };
            start += range.len;
            let present = pieces_from(self.store, ino, range.offset, PIECES_PER_RANGE_MAX)?;
            for old in present.iter().filter(|old| old.start < end && has_bytes_of(old, range)) {
                let part = new.cut(old.start, old.end);
                match parts.last_mut() {
                    // Parts that are adjacent in the file are so in the blob, too.
                    Some(last) if last.end == part.start => last.end = part.end,
                    _ => parts.push(part),
                }
            }
        }
        Ok(parts)
    }
}

/// True if a piece has the bytes that were found in `range`, where the two overlap.
fn has_bytes_of(piece: &Piece, range: &MovedRange) -> bool {
    match (&piece.source, range.from) {
        (Source::Blob(now), Found::Blob { id, start }) => {
            // The same offset in the file must map to the same offset in the blob.
            now.blob.id == id && u64::from(now.start) + range.offset == u64::from(start) + piece.start
        }
        (Source::Inline(bytes), Found::Inline(_)) => {
            piece.start == range.offset
                && bytes.len() == range.len as usize
                && Found::of(&piece.source) == Some(range.from)
        }
        _ => false,
    }
}
