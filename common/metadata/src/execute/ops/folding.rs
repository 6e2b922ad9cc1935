//! Folding: moves the content of a small new file from the metadata into a blob.
//!
//! To save the wait for an upload, such a file may be committed as one [tail](crate::wire::compaction), that is, as
//! inline bytes in the log. It is uploaded moments later, and must then be stored as if its writer had uploaded it.
//!
//! The uploader may be in another region, and below level 9 the file may be in another group by then. So a [`LoggedFile`] names the writer's
//! region until the upload, and only a rewrite that has taken this region into account may move the tail.
//!
//! History saves each replaced row as a *past row*, and *stamps* rows with the moment of their last change. If it saved
//! the tail too, every replica would keep the bytes of all such files for the whole history window, and for as long as
//! any snapshot of that time exists. A fold changes no byte of the file, so it is applied to the past as well: the rows
//! keep their stamps, and no past row is saved.

use multicast::Moment;
use multicast::levels::LOG_FIRST_LEVEL;

use super::content::FileEdit;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::compaction::logged_file;
use crate::rows::history::PastRow;
use crate::rows::history::past::{self, Version};
use crate::rows::pieces::Piece;
use crate::rows::{self, keys};
use crate::wire::compaction::{Found, LoggedFile, Rewrite};
use crate::wire::types::InodeId;
use crate::wire::values::InodeRow;

/// Most past rows of an inode that one fold corrects, which bounds the work of an entry. A file that has changed more
/// often since its tail was written is rewritten in the ordinary way.
const PAST_ROWS_MAX: usize = 16;

impl Namespace<'_> {
    /// Whether the file may get its content as one tail, beyond the volume's inline limit.
    ///
    /// Nodes must not hold the plain text of encrypted files, a tenant cannot fold its tails, and a policy with `sync`
    /// promises copies in buckets. An inline limit of zero keeps all contents off the nodes.
    pub(super) fn admits_to_log(&self, row: &InodeRow) -> bool {
        row.extents == 0
            && self.volume.inline_bytes_max > 0
            && !row.attr.label().is_encrypted()
            && !row.attr.waits_for_copies()
            && self.command.scope.is_none()
    }

    /// Records that the file's content is in the log, and still to be uploaded.
    pub(super) fn note_logged(&mut self, ino: InodeId, file: LoggedFile) -> Result<(), Error> {
        self.put(keys::of_inode(keys::LOGGED, ino), rows::encode(&file))
    }

    /// Removes the record of a file that has been uploaded, has lost its tail, or has left the group.
    pub(super) fn forget_logged(&mut self, ino: InodeId) -> Result<(), Error> {
        if self.level < LOG_FIRST_LEVEL || logged_file(self.store, ino)?.is_none() {
            return Ok(());
        }
        self.remove(&keys::of_inode(keys::LOGGED, ino))
    }

    /// For a file that the current command moves here: the record that the file had in its old group.
    pub(super) fn arrived_logged(&self, ino: InodeId) -> Option<LoggedFile> {
        let reported = self.command.protection.logged.iter().find(|(logged, _)| *logged == ino);
        reported
            .map(|(_, file)| *file)
            .filter(|_| self.level >= LOG_FIRST_LEVEL)
    }

    /// False if a rewrite would upload a logged file elsewhere than to its writer's region, and was planned without
    /// knowing that region. `known_origin` is the writer's region according to the rewrite's sender.
    pub(super) fn respects_origin(&self, rewrite: &Rewrite, known_origin: Option<u16>) -> Result<bool, Error> {
        let Some(file) = logged_file(self.store, rewrite.node.ino)? else {
            return Ok(true);
        };
        Ok(!moves_tails(rewrite) || rewrite.blob.id.origin == file.origin || known_origin == Some(file.origin))
    }

    /// Replaces a file's only piece, if that is a tail, in the present and in history. `moved` has the same bytes in a
    /// blob. Returns false, and changes nothing, for any other file.
    pub(super) fn fold(&mut self, row: &InodeRow, moved: &[Piece]) -> Result<bool, Error> {
        let [piece] = moved else { return Ok(false) };
        let len = piece.end - piece.start;
        if self.level < LOG_FIRST_LEVEL || row.extents != 1 || u64::from(row.inline_bytes) != len {
            return Ok(false);
        }

        let extent_key = keys::extent(row.attr.ino, piece.end);
        let inode_key = keys::inode(row.attr.ino);
        let written_at = self.stamp(&extent_key)?;
        let changed_at = self.stamp(&inode_key)?;

        // The inode's past rows from after the write of the tail count its bytes, and must be corrected.
        let from = past::key(&inode_key, written_at.next());
        let past_rows = self.store.scan(&past::versions(&inode_key), &from, PAST_ROWS_MAX + 1)?;
        if past_rows.len() > PAST_ROWS_MAX {
            return Ok(false);
        }

        // History is switched off for the replacement, so that it saves no past row.
        let was_recording = std::mem::replace(&mut self.is_recording, false);
        let replaced = self.replace_tail(row.clone(), piece);
        self.is_recording = was_recording;
        replaced?;

        if self.is_recording {
            self.restore_stamp(extent_key, written_at)?;
            self.restore_stamp(inode_key, changed_at)?;
            for (key, value) in past_rows {
                self.uncount_tail(key, &value, row.inline_bytes)?;
            }
        }
        Ok(true)
    }

    fn replace_tail(&mut self, row: InodeRow, piece: &Piece) -> Result<(), Error> {
        let mut edit = FileEdit::new(self, row);
        edit.replace(piece.start, piece.end - piece.start, piece.source.clone())?;
        let row = edit.finish_fold()?;
        self.put_inode(&row)
    }

    /// The moment from which the row has its present value; zero if the row is absent.
    fn stamp(&self, key: &[u8]) -> Result<Moment, Error> {
        Ok(self
            .store
            .get(key)?
            .map_or(Moment::ZERO, |value| past::since(key, &value)))
    }

    fn restore_stamp(&mut self, key: Vec<u8>, moment: Moment) -> Result<(), Error> {
        let value = self
            .store
            .get(&key)?
            .ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
        let stamped = past::stamped(&key, value, moment);
        self.store.put(key, stamped)
    }

    /// Subtracts the tail from the inline bytes of a past row of the inode. Otherwise a restore of that moment would
    /// bring back a count that includes the tail.
    fn uncount_tail(&mut self, key: Vec<u8>, old: &[u8], tail_bytes: u32) -> Result<(), Error> {
        let version = Version::decode(&key, old)?;
        let Some(value) = &version.row.value else { return Ok(()) };
        let mut inode: InodeRow = rows::decode(&version.key, value)?;
        inode.inline_bytes = inode.inline_bytes.saturating_sub(tail_bytes);
        let new = rows::encode(&PastRow {
            since: version.row.since,
            value: Some(rows::encode(&inode).into()),
        });

        let mut recorder = self.recorder()?;
        recorder.row_bytes = (recorder.row_bytes + new.len() as u64).saturating_sub(old.len() as u64);
        self.put_recorder(&recorder)?;
        self.put(key, new)
    }
}

/// True if the rewrite moves any inline bytes into its blob.
pub(super) fn moves_tails(rewrite: &Rewrite) -> bool {
    rewrite
        .ranges
        .iter()
        .any(|range| matches!(range.from, Found::Inline(_)))
}
