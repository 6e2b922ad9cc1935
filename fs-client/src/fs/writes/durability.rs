//! fsync(2) and syncfs(2): commit the changes that were answered before they were committed, and report lost ones.
//!
//! Those changes are buffered data, *drafts* (new files that only this mount knows so far) and, with
//! `durability=fsync`, the entries of *journals*. Under a data policy with `sync`, fsync also waits for the copies in
//! other regions. In a file that was imported, it waits until the cluster has [the imported bytes](super::detached).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::BoxFuture;
use metadata::wire::types::InodeId;

use super::Writes;
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::file::{ErrorRecipient, OpenFile};
use crate::fs::{FsResult, known_asker, log_errno};

impl<'a> Writes<'a> {
    /// Commits all files and journals, and returns the first error. Open handles still get their own reports of lost
    /// data.
    pub fn flush_all(self) -> BoxFuture<'a, FsResult<()>> {
        Box::pin(async move { self.finish_flush_all(self.flush_files().await).await })
    }

    /// The first half of [`Writes::flush_all`]. It uses up no report of a loss, so its caller may be interrupted.
    pub(crate) async fn flush_files(self) -> FsResult<()> {
        let mut result = Ok(());
        let mut flushing = tokio::task::JoinSet::new();
        for file in self.fs.table.files() {
            if file.needs_flush() {
                let fs = self.fs.clone();
                flushing.spawn(async move { fs.writes().flush_for(&file, ErrorRecipient::mount()).await });
            }
        }
        while let Some(flushed) = flushing.join_next().await {
            result = result.and(flushed.unwrap_or(Err(Errno::EIO)));
        }
        result
    }

    /// The second half of `flush_all`; `flushed` is the result of the first. It uses up the reports of losses, so the
    /// caller must not wait for anything afterwards: an interruption would drop the report.
    pub(in crate::fs) async fn finish_flush_all(self, flushed: FsResult<()>) -> FsResult<()> {
        let result = flushed.and(self.sync_journals(None).await);
        self.fs
            .losses()
            .name_unnoticed()
            .first()
            .map_or(result, |(_, errno)| Err(*errno))
    }

    /// Fails once after any file has lost data, as syncfs(2) does. That includes losses that a failed `close` has
    /// reported, because shells ignore its result.
    pub fn report_losses(self) -> FsResult<()> {
        if self.fs.losses().name_all().is_empty() {
            Ok(())
        } else {
            Err(Errno::EIO)
        }
    }

    /// As [`Writes::flush_all`], within the configured time.
    pub async fn flush_bounded(self) -> Result<()> {
        match self.unless_stalled(self.fs.timeouts.close, self.flush_all()).await {
            Some(result) => result.map_err(Error::Posix),
            None => Err(Error::Posix(Errno::ETIMEDOUT)),
        }
    }

    /// Awaits `work` for up to `limit`, not counting the time in which uploads move.
    pub async fn unless_stalled<T>(self, limit: std::time::Duration, work: impl Future<Output = T>) -> Option<T> {
        let uploads = self
            .fs
            .blobs
            .as_ref()
            .map(|blobs| blobs.uploader.progress().clone())
            .unwrap_or_default();
        datastore::progress::timeout(limit, uploads.follow(work)).await.ok()
    }

    /// False if fsync(2) of the file has nothing to commit or to report.
    pub fn needs_sync(self, file: &OpenFile) -> bool {
        self.state.journaling.is_some()
            || file.needs_flush()
            || self.waits_for_copies(file)
            || self.may_lack_own_bytes(file)
    }

    /// False if fsync(2) of a directory has nothing to commit or to report.
    pub fn needs_dir_sync(self, dir: InodeId) -> bool {
        self.state.journaling.is_some()
            || self.has_drafts()
            || self.fs.losses().has(dir)
            || self.may_wait_for_copies(dir) != Some(false)
    }

    /// Commits a file's data and attributes. In a journal that includes its name and all earlier changes in its group.
    pub async fn sync_file(self, file: &Arc<OpenFile>, recipient: ErrorRecipient) -> FsResult<()> {
        file.tails.is_synced.store(true, Ordering::Relaxed);
        let flushed = self.write_back_for(file, known_asker()).await;
        let committed = self.sync_journals(Some(file.ino)).await;
        self.reported(file, self.fs.losses().report(file.ino, recipient.handle))
            .and(flushed)
            .and(committed)?;
        Box::pin(self.sync_own_bytes(file)).await?;

        let waits = file.unsynced.lock().is_any() || self.waits_for_copies(file);
        let copied = if waits {
            self.sync_all_copies(file, &recipient).await
        } else {
            Ok(())
        };
        // This wait, or another handle's, may have found that a failover has discarded an update.
        self.reported(file, self.fs.losses().report(file.ino, recipient.handle))
            .and(copied)
    }

    /// Commits the changes of a directory's names and attributes.
    pub async fn sync_dir(self, dir: InodeId) -> FsResult<()> {
        self.sync_dir_for(dir, self.fs.losses().new_handle()).await
    }

    /// As [`Writes::sync_dir`], for one of several handles.
    pub async fn sync_dir_for(self, dir: InodeId, handle: u64) -> FsResult<()> {
        let committed = self.sync_drafts_in(dir).await.and(self.sync_journals(Some(dir)).await);
        self.fs.losses().report(dir, handle).and(committed)?;
        if self.may_wait_for_copies(dir) == Some(false) {
            return Ok(());
        }

        let copied = self.await_copies(self.fs.table.directory(dir), &BTreeMap::new()).await;
        self.fs.losses().report(dir, handle).and(copied)
    }

    /// See [`crate::session::journaling::Journaling::sync`].
    pub(super) async fn sync_journals(self, ino: Option<InodeId>) -> FsResult<()> {
        let Some(journaling) = &self.state.journaling else {
            return Ok(());
        };
        // The journal reports a loss once, but every open handle must hear of it.
        journaling
            .sync(ino, |lost| self.fs.losses().note_journaled(lost))
            .await
            .map_err(|error| log_errno(&error))
    }
}

#[cfg(test)]
mod tests;
