//! New content: write(2), fallocate(2), copy_file_range(2).
//!
//! A write is a list of changes, each of which replaces a range of the file's *pieces*: extents in blobs, preallocated
//! zeros, or bytes that are stored *inline* in the metadata. A *tail* is an inline piece that may exceed the volume's
//! inline limit until it is moved into a blob. A write whose inline bytes do not fit is refused as `Stale` with the
//! file's attributes, and its client then sends them as a blob.
//!
//! A *log-first* write is the whole content of a small new file. It is stored as a tail, so that its writer waits for
//! no upload. Its *origin* is the writer's region, whose bucket gets the blob soon afterwards.

use multicast::levels::ACCESS_LEVEL;

use super::content::FileEdit;
use super::imports::refuse_displaced;
use super::setattr::{kill_privileges, require_file};
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::pieces::pieces_from;
use crate::rows::{BlobRow, keys};
use crate::wire::compaction::LoggedFile;
use crate::wire::contribution::Rank;
use crate::wire::op::{Change, FsOp, SetAttr, WriteAt};
use crate::wire::outcome::{Done, Errno, Fact};
use crate::wire::subvolume::{Amount, growth_by};
use crate::wire::types::{Attr, BlobRef, FILE_BYTES_MAX, NodeRef, TimeNs};
use crate::wire::values::{InodeRow, Source};

/// Most pieces that one write may replace, in multiples of `step_rows`.
const WRITE_STEPS: usize = 8;

impl Namespace<'_> {
    pub(crate) fn write(&mut self, now: TimeNs, op: &FsOp) -> OpResult<Done> {
        let FsOp::Write {
            node,
            at,
            changes,
            size_min,
            mtime,
            kill_privileges: kill,
        } = op
        else {
            return Err(EarlyExit::errno(Rank::Malformed, Errno::Malformed));
        };
        let mut row = self.subject(*node)?;
        require_file(&row)?;
        let base = match at {
            WriteAt::Offsets | WriteAt::Filling | WriteAt::Claiming => 0,
            WriteAt::End => row.attr.size,
        };
        let changes_content = !changes.is_empty() || base.saturating_add(*size_min) > row.attr.size;
        if *at == WriteAt::Claiming || (changes_content && *at != WriteAt::Filling) {
            refuse_displaced(&row.attr)?;
            self.detach_for_write(&mut row, changes)?;
        }
        row.attr.data_version += u64::from(*at == WriteAt::Claiming);
        let mut row = self.put_content(now, row, base, changes, *size_min)?;
        if let Some(mtime) = *mtime {
            row.attr.set_modified(mtime, false);
            row.modified = now;
            self.touch(now).changed(&mut row.attr);
        }
        if *kill {
            kill_privileges(&mut row.attr);
            self.touch(now).changed(&mut row.attr);
        }
        self.put_inode(&row)?;
        let appended_at = (*at == WriteAt::End).then_some(base);
        Ok(Done::Node {
            attr: Box::new(row.attr),
            appended_at,
            directories: Vec::new(),
        })
    }

    pub(crate) fn write_and_set(
        &mut self,
        now: TimeNs,
        node: NodeRef,
        at: WriteAt,
        changes: &[Change],
        set: &SetAttr,
    ) -> OpResult<Done> {
        let changes = changes.to_vec();
        self.write(
            now,
            &FsOp::Write {
                node,
                at,
                changes,
                size_min: 0,
                mtime: None,
                kill_privileges: false,
            },
        )?;
        self.set_attr(now, node, set)
    }

    /// Applies `changes` and `size_min`, both relative to `base`. The caller must write the returned row.
    pub(super) fn put_content(
        &mut self,
        now: TimeNs,
        row: InodeRow,
        base: u64,
        changes: &[Change],
        size_min: u64,
    ) -> OpResult<InodeRow> {
        let size_before = row.attr.size;
        let mut size = size_before.max(end_of(base, size_min)?);
        for change in changes {
            size = size.max(self.check_change(&row.attr, base, change)?);
        }
        // Check early: inline changes are merged with their neighbours, so many small ones would take quadratic time.
        let inline: u64 = changes
            .iter()
            .filter(|change| is_inline(change))
            .map(|change| change.range().1)
            .sum();
        let origin = changes.iter().find_map(log_first_origin);
        let is_admitted = match origin {
            Some(_) => changes.len() == 1 && self.admits_to_log(&row),
            None => inline <= u64::from(self.volume.inline_bytes_max),
        };
        if !is_admitted {
            return Err(EarlyExit::stale(Fact::Attr(Box::new(row.attr))));
        }

        // The write must wait if it reaches truncated content that is not deleted yet.
        let reach = changes
            .iter()
            .map(|change| change.range())
            .map(|(offset, len)| base.saturating_add(offset + len));
        self.check_cut(&row, reach.max().unwrap_or(0).max(size))?;
        let (account, before) = (self.account_of(row.attr.label())?, Amount::of(&row.attr));
        let cleared = self.clear_replaced_pieces(row, base, changes);
        if matches!(cleared, Err(EarlyExit::Unfinished)) {
            // The old bytes must not go if a quota may refuse the new ones.
            self.check_room(account, growth_by(changes))?;
        }
        let row = cleared?;
        for change in changes {
            if let Change::Blob {
                source, fresh: true, ..
            } = change
            {
                // If the blob stands for a range of an imported object, the group now needs that object's bucket.
                self.note_slice(&source.blob)?;
            }
        }

        let mut edit = FileEdit::new(self, row);
        for change in changes {
            apply_change(&mut edit, base, change)?;
        }
        let mut row = edit.finish()?;
        // Tails may have taken the file beyond the volume's limit, so that limit applies only to `Change::Inline`.
        let has_plain_inline = changes.iter().any(|change| matches!(change, Change::Inline { .. }));
        if (has_plain_inline && row.inline_bytes > self.volume.inline_bytes_max)
            || (changes.iter().any(Change::is_tail) && !self.has_room_for_tails(&row)?)
        {
            // Truncated bytes count until their deferred delete is done.
            if self.deferred(row.attr.ino)?.is_some() {
                return Err(EarlyExit::again());
            }
            return Err(EarlyExit::stale(Fact::Attr(Box::new(row.attr))));
        }
        self.check_room(account, Amount::of(&row.attr) - before)?;
        if let Some(origin) = origin {
            self.note_logged(
                row.attr.ino,
                LoggedFile {
                    origin,
                    since: self.now,
                },
            )?;
        }
        if !changes.is_empty() || size != size_before {
            row.attr.size = size;
            row.attr.data_version += 1;
            self.touch(now).modified(&mut row);
            self.drop_capabilities(&mut row)?;
        }
        Ok(row)
    }

    /// In a file with many pieces, clears the ranges to be replaced first. If that exceeds the limit, clears a part and
    /// has the client retry.
    ///
    /// Clears nothing if the write has inline bytes: whether they fit is known only at the end, and a refused write
    /// must change nothing. Inline changes replace at most one piece per byte; the other changes of such a write must
    /// replace few.
    fn clear_replaced_pieces(&mut self, mut row: InodeRow, base: u64, changes: &[Change]) -> OpResult<InodeRow> {
        let limit = self.step_rows.saturating_mul(WRITE_STEPS);
        if row.extents < limit as u64 {
            return Ok(row);
        }
        let has_inline = changes.iter().any(is_inline);
        let mut left = limit;
        for change in changes {
            let (offset, len) = change.range();
            let (start, end) = (base + offset, base + offset + len);
            match change {
                Change::Inline { .. } | Change::Tail { .. } | Change::LogFirst { .. } => continue,
                Change::Blob { .. } | Change::Hole { .. } | Change::Zero { .. } if !has_inline => {}
                // An allocation, or a change in a write with inline bytes: only check that it spans few pieces.
                _ => {
                    let pieces = pieces_from(self.store, row.attr.ino, start, limit)?;
                    if pieces.len() == limit && pieces.last().is_some_and(|piece| piece.end < end) {
                        return Err(EarlyExit::errno(Rank::Limit, Errno::NotSupported));
                    }
                    continue;
                }
            }
            let mut edit = FileEdit::new(self, row);
            left -= edit.clear_some(start, end, left)?;
            row = edit.finish()?;
            if left == 0 {
                row.attr.data_version += 1;
                self.put_inode(&row)?;
                return Err(EarlyExit::Unfinished);
            }
        }
        Ok(row)
    }

    /// Validates a change, and returns the file size that it requires.
    fn check_change(&self, file: &Attr, base: u64, change: &Change) -> OpResult<u64> {
        let (offset, len) = change.range();
        let end = end_of(base, offset.saturating_add(len))?;
        match change {
            Change::Inline { bytes, .. } | Change::Tail { bytes, .. } | Change::LogFirst { bytes, .. } => {
                Ok(if bytes.is_empty() { 0 } else { end })
            }
            Change::Blob { source, fresh, .. }
                if self.level >= ACCESS_LEVEL && source.blob.is_encrypted() != file.label().is_encrypted() =>
            {
                match fresh {
                    // The client's release cannot encrypt.
                    true => Err(EarlyExit::errno(Rank::Kind, Errno::AccessDenied)),
                    false => Err(EarlyExit::stale(Fact::BlobGone(source.blob.id))),
                }
            }
            Change::Blob { source, fresh, .. } => {
                self.check_reference(&source.blob, file, *fresh)?;
                // For imported objects: refuses an import from a closed bucket, and a reference that nobody could read.
                self.check_slice(&source.blob, *fresh)?;
                Ok(end)
            }
            Change::Hole { .. } | Change::Zero { .. } | Change::Allocate { .. } => Ok(0),
        }
    }

    /// Refuses a reference to a blob that the collector may delete at any moment: one that has lost its last reference
    /// here, or is retired. A blob that this group does not know must be `fresh`, that is, uploaded for this update, and
    /// to the present buckets.
    fn check_reference(&self, blob: &BlobRef, file: &Attr, fresh: bool) -> OpResult<()> {
        let usable = match self.read::<BlobRow>(&keys::blob(blob.id))? {
            None => fresh && !self.is_retired(blob.id)? && !self.may_be_in_former_bucket(blob, file)?,
            Some(row) => row.references > 0,
        };
        if usable {
            Ok(())
        } else {
            Err(EarlyExit::stale(Fact::BlobGone(blob.id)))
        }
    }
}

fn is_inline(change: &Change) -> bool {
    matches!(change, Change::Inline { .. }) || change.is_tail()
}

fn log_first_origin(change: &Change) -> Option<u16> {
    if let Change::LogFirst { origin, .. } = change {
        Some(*origin)
    } else {
        None
    }
}

fn end_of(base: u64, end: u64) -> OpResult<u64> {
    match base.checked_add(end) {
        Some(end) if end <= FILE_BYTES_MAX => Ok(end),
        _ => Err(EarlyExit::errno(Rank::Limit, Errno::FileTooBig)),
    }
}

fn apply_change(edit: &mut FileEdit<'_, '_>, base: u64, change: &Change) -> OpResult<()> {
    let (offset, len) = change.range();
    let start = base + offset;
    match change {
        Change::Inline { bytes, .. } => edit.write_inline(start, bytes)?,
        Change::Tail { bytes, .. } | Change::LogFirst { bytes, .. } => edit.write_tail(start, bytes)?,
        Change::Blob { source, .. } => edit.replace(start, len, Source::Blob(source.clone()))?,
        Change::Hole { .. } => edit.clear(start, start + len)?,
        Change::Zero { .. } => edit.replace(start, len, Source::Zero)?,
        Change::Allocate { .. } => edit.allocate(start, start + len)?,
    }
    Ok(())
}
