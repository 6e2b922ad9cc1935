//! Gets an imported file bytes of its own once it is more than a view of its object.
//!
//! An imported file consists of *slices*, blobs that only an outside bucket may have. That is acceptable while the file
//! merely shows its object. But what a user has edited, copied, renamed or linked must outlive the object. So that very
//! update *detaches* the file: it sets a flag, and queues the copy of each slice into its origin's bucket. The flag
//! travels with the file, and covers all slices that it gets later.
//!
//! One update queues a bounded number of copies. The rest of a large file is *unprotected* until *ticks*, the log
//! entries that continue long work, have reached its end.

use multicast::levels::IMPORT_RECORDS_LEVEL;

use super::copies::{ROWS_PER_EXTENT, Reference};
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::pieces::pieces_from;
use crate::rows::{self, keys};
use crate::wire::op::Change;
use crate::wire::types::{Attr, BLOB_BYTES_MAX, FileKind, InodeId};
use crate::wire::values::{ExtentRow, InodeRow, Source};

impl Namespace<'_> {
    /// True for a file that shows an imported object, and is not detached. Its first extent tells.
    pub(super) fn is_unchanged_import(&self, row: &InodeRow) -> Result<bool, Error> {
        let is_candidate = self.level >= IMPORT_RECORDS_LEVEL
            && row.attr.kind == FileKind::File
            && !row.attr.is_detached()
            && row.extents > 0
            && row.inline_bytes == 0;
        if !is_candidate {
            return Ok(false);
        }
        let first_end = row.attr.size.min(BLOB_BYTES_MAX.into());
        let first: Option<ExtentRow> = self.read(&keys::extent(row.attr.ino, first_end))?;
        Ok(first.is_some_and(|extent| matches!(extent.source, Source::Blob(range) if range.blob.slice().is_some())))
    }

    /// Detaches a file that is about to get these changes, if it is an import or they copy from one. The caller must
    /// write the row.
    pub(super) fn detach_for_write(&mut self, row: &mut InodeRow, changes: &[Change]) -> Result<(), Error> {
        if self.is_unchanged_import(row)? {
            return self.detach(&mut row.attr);
        }
        let shares_slice = changes
            .iter()
            .any(|change| matches!(change, Change::Blob { source, fresh: false, .. } if source.blob.slice().is_some()));
        if shares_slice && self.level >= IMPORT_RECORDS_LEVEL {
            row.attr.mark_detached();
        }
        Ok(())
    }

    /// The attributes that a rename or a link contributes. Any of its groups may answer first, and the sender's next
    /// `fsync` waits only if that answer has the flag. So the flag is a fact that all of them get.
    pub(super) fn attr_for_new_name(&self, row: &InodeRow) -> Result<Attr, Error> {
        let mut attr = row.attr.clone();
        if self.is_unchanged_import(row)? {
            attr.mark_detached();
        }
        Ok(attr)
    }

    /// Detaches an import that is renamed or linked.
    pub(super) fn detach_renamed(&mut self, ino: InodeId) -> Result<(), Error> {
        let Some(mut row) = self.inode(ino)? else { return Ok(()) };
        if !self.is_unchanged_import(&row)? {
            return Ok(());
        }
        self.detach(&mut row.attr)?;
        self.put_inode(&row)
    }

    /// Sets the flag, and queues the copies. The caller must write the inode.
    pub(super) fn detach(&mut self, file: &mut Attr) -> Result<(), Error> {
        file.mark_detached();
        self.protect_slices(file, 0)
    }

    /// Queues the copies that a file's slices need from an offset on, by its data policy and its flag. Leaves to ticks
    /// what exceeds one step.
    pub(super) fn protect_slices(&mut self, file: &Attr, from: u64) -> Result<(), Error> {
        let step = self.step_rows.div_ceil(ROWS_PER_EXTENT);
        let policy = self.inode_policy(file)?;
        let mut pieces = pieces_from(self.store, file.ino, from, step)?;
        // Pieces beyond the end are only waiting to be deleted.
        pieces.retain(|piece| piece.start < file.size);

        for piece in &pieces {
            match &piece.source {
                Source::Blob(range) if range.blob.slice().is_some() && file.is_detached() => {
                    self.want_adoption(&range.blob, &policy)?;
                }
                Source::Blob(range) if range.blob.slice().is_some() => {
                    self.want_copies(&range.blob, &policy, Reference::Scanned)?;
                }
                Source::Blob(_) | Source::Zero | Source::Inline(_) => {}
            }
        }

        match pieces.last() {
            Some(last) if pieces.len() == step => {
                self.put(keys::HAS_UNPROTECTED.to_vec(), Vec::new())?;
                self.put(keys::unprotected(file.ino), rows::encode(&last.end))
            }
            _ => Ok(()),
        }
    }

    /// Does one step for the first unprotected file. One that has left is its new group's concern.
    pub(crate) fn step_protection(&mut self) -> Result<(), Error> {
        if self.store.get(&keys::HAS_UNPROTECTED)?.is_none() {
            return Ok(());
        }
        let Some((key, value)) = self.store.scan(&keys::UNPROTECTED, &[], 1)?.pop() else {
            return self.remove(&keys::HAS_UNPROTECTED);
        };
        self.remove(&key)?;
        match self.inode(keys::inode_of(&key[1..])?)? {
            Some(row) => self.protect_slices(&row.attr, rows::decode(&key, &value)?),
            None => Ok(()),
        }
    }
}
