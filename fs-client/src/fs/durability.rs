//! fsync(2): commits what was answered before it was committed, which is buffered data, drafts and journal entries.

use std::sync::Arc;

use metadata::types::InodeId;

use super::file::{ErrorRecipient, OpenFile};
use super::{Fs, FsResult, known_asker, log_errno};
use crate::errno::Errno;

impl Fs {
    /// False if fsync(2) of the file has nothing to commit or to report.
    pub fn needs_sync(&self, file: &OpenFile) -> bool {
        self.journaling.is_some() || file.needs_flush() || self.waits_for_copies(file)
    }

    /// False if fsync(2) of a directory has nothing to commit or to report.
    pub fn needs_dir_sync(&self, dir: InodeId) -> bool {
        self.journaling.is_some() || self.has_drafts() || self.may_wait_for_copies(dir) != Some(false)
    }

    /// Commits a file's data and attributes. In a journal that includes its name and all earlier changes in its group.
    pub async fn sync_file(self: &Arc<Self>, file: &Arc<OpenFile>, recipient: ErrorRecipient) -> FsResult<()> {
        let flushed = self.write_back_for(file, known_asker()).await;
        let committed = self.sync_journals(Some(file.ino)).await;
        if committed == Err(Errno::EIO) {
            // The journal reports a loss once, but every open handle must hear of it.
            self.with_state(file, |state| state.note_loss(Errno::EIO));
        }
        self.report_loss(file, &recipient).and(flushed).and(committed)?;
        let waits = file.unsynced.lock().is_any() || self.waits_for_copies(file);
        if waits { self.sync_all_copies(file, &recipient).await } else { Ok(()) }
    }

    /// Commits the changes of a directory's names and attributes.
    pub async fn sync_dir(self: &Arc<Self>, dir: InodeId) -> FsResult<()> {
        self.sync_drafts_in(dir).await.and(self.sync_journals(Some(dir)).await)?;
        if self.may_wait_for_copies(dir) == Some(false) {
            Ok(())
        } else {
            self.await_copies(self.table.directory(dir), &[]).await
        }
    }

    /// See [`crate::journaling::Journaling::sync`].
    pub(super) async fn sync_journals(&self, ino: Option<InodeId>) -> FsResult<()> {
        let Some(journaling) = &self.journaling else { return Ok(()) };
        journaling.sync(ino).await.map_err(|error| log_errno(&error))
    }
}

#[cfg(test)]
mod tests;
