//! Accepting writes into a file's buffer, with back-pressure. `flush.rs` commits them.
//!
//! A write that was accepted stays buffered even if its flush fails, so all checks for room come before it is accepted.
//! Afterwards the writer may have to *settle*: to start the uploads of full blobs, and to flush while too much is
//! buffered.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use datastore::Uploader;
use metadata::wire::types::BlobRange;
use metadata::wire::types::{BLOB_BYTES_MAX, FILE_BYTES_MAX};

use super::Writes;
use super::buffer::WriteBuffer;
use crate::errno::Errno;
use crate::fencing::{self, Fence};
use crate::fs::file::{FileState, OpenFile};
use crate::fs::{FsResult, Write, log_errno};

/// Buffered appends are flushed when they reach this length.
const APPEND_BYTES_MAX: usize = 1 << 20;

/// Bound of a file's uncommitted appends, in bytes: they must fit into one blob.
const APPENDS_MAX: usize = BLOB_BYTES_MAX as usize;

/// Beyond this offset, a writer's full blobs stay out of a cache that lacks the room for them.
const CACHED_BYTES_MAX: u64 = 8 << 20;

/// The work that remains before a write may be acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteOutcome {
    /// The write is buffered, and nothing remains.
    Done,
    /// The write is buffered; [`Writes::settle`] must make room.
    Settle,
    /// The write was not accepted: flush, then write again.
    FlushFirst,
}

impl Writes<'_> {
    /// Buffers a write. Never waits.
    pub fn write(self, file: &OpenFile, write: Write<'_>) -> FsResult<WriteOutcome> {
        let end = write.offset.checked_add(write.bytes.len() as u64).ok_or(Errno::EFBIG)?;
        if !write.append && end > FILE_BYTES_MAX || write.append && write.bytes.len() > APPENDS_MAX {
            return Err(Errno::EFBIG);
        }
        if self.may_be_import(file) {
            return Ok(WriteOutcome::FlushFirst);
        }
        // Set if the write is made under a file lock. Once that lock has expired, its writes must not be committed.
        let fence = fencing::current();
        let written = self.with_state(file, |state| {
            if fence.as_ref().is_some_and(Fence::has_expired) {
                return Err(Errno::EIO);
            }
            if state.is_closed() {
                // An interrupted copy_file_range(2) has outlived the last handle: nothing would ever flush its data.
                return Err(Errno::EBADF);
            }
            if state.is_over_quota() {
                // Otherwise a writer that never closes would upload for ever.
                return Err(Errno::EDQUOT);
            }

            let too_long = write.append && state.append_bytes() + write.bytes.len() > APPENDS_MAX;
            // Accepted data stay even if their flush fails, so there must be room first. A file with an empty buffer
            // writes through: it need not wait for another file that cannot be flushed.
            let no_room = state.memory_bytes() > 0 && self.is_full();
            // While the bucket is full, data that need it are not accepted, so that the writer gets the error at once.
            let no_bucket = state.memory_bytes() > self.fs.limits.inline_bytes_max as usize && self.is_bucket_full();
            if too_long || no_room || no_bucket || !state.try_fence(fence) || !state.try_write(write, Instant::now()) {
                return Ok(WriteOutcome::FlushFirst);
            }
            // Copy the write for the mount's next process, in case of a crash. Only files that are open for reading and
            // writing get copies: programs that read what they have written open their files that way.
            if file.kernel_view.may_be_mapped() {
                file.keep(state, write, self.fs.limits.dirty_bytes_max);
            }
            self.fs.traffic.note_written(write.bytes.len());
            let has_full_blob = state.buffered_writes().is_some_and(WriteBuffer::has_full);
            Ok(if has_full_blob || self.is_batch_full(state) {
                WriteOutcome::Settle
            } else {
                WriteOutcome::Done
            })
        })?;
        Ok(if self.is_full() && written == WriteOutcome::Done {
            WriteOutcome::Settle
        } else {
            written
        })
    }

    /// Writes and makes room. Fails only if the write was not accepted, because an application that repeats a failed
    /// write must not write twice. fsync reports accepted data that cannot be flushed.
    pub async fn write_settled(self, file: &Arc<OpenFile>, write: Write<'_>) -> FsResult<()> {
        if self.write_once_possible(file, write).await? == WriteOutcome::Settle {
            self.settle(file).await;
        }
        Ok(())
    }

    /// Waits until the write is accepted. If the future is dropped earlier, nothing was written.
    pub async fn write_once_possible(self, file: &Arc<OpenFile>, write: Write<'_>) -> FsResult<WriteOutcome> {
        loop {
            if self.may_be_import(file) {
                Box::pin(self.claim(file)).await?;
            }
            let taken = self.write(file, write)?;
            if taken != WriteOutcome::FlushFirst {
                return Ok(taken);
            }
            if self.is_full() {
                self.make_room(file).await?;
                if !self.is_full() {
                    continue;
                }
                // No file has anything to flush beyond the flushes that are running.
            }
            let flushed = self.write_back(file).await;
            // Dropped data no longer block this write, and fsync reports them.
            if file.is_dirty() {
                flushed?;
            }
        }
    }

    /// Back-pressure for writers: uploads full blobs, flushes a full batch, and makes room in the mount's buffer.
    /// Errors are left to a later flush.
    pub async fn settle(self, file: &Arc<OpenFile>) {
        let uploaded = self.upload_full(file).await;
        let is_batch_full = self.with_state(file, |state| self.is_batch_full(state));
        if uploaded.is_ok() && is_batch_full && self.write_back(file).await.is_err() {
            return;
        }
        let _ = self.make_room(file).await;
    }

    /// True if the file has buffered enough for one update.
    fn is_batch_full(self, state: &FileState) -> bool {
        state.buffered_appends().len() >= APPEND_BYTES_MAX
            || state
                .buffered_writes()
                .is_some_and(|writes| writes.count() > self.fs.limits.changes_max)
    }

    /// The bytes in memory, over all files.
    pub(in crate::fs) fn buffered_bytes(self) -> usize {
        self.state.dirty_bytes.load(Ordering::Relaxed)
    }

    /// True if the buffers of all files together are so large that writers must flush.
    fn is_full(self) -> bool {
        self.buffered_bytes() > self.fs.limits.dirty_bytes_max / 2
    }

    /// Flushes until the mount's buffer has room, or this file has nothing in it.
    async fn make_room(self, file: &Arc<OpenFile>) -> FsResult<()> {
        while self.is_full() {
            let bytes = |file: &Arc<OpenFile>| self.with_state(file, |state| state.memory_bytes());
            let Some(largest) = self.fs.table.files().into_iter().max_by_key(bytes) else {
                return Ok(());
            };
            if bytes(&largest) == 0 {
                return Ok(());
            }
            // Another file's failure is reported to that file's users.
            let flushed = self.write_back(&largest).await;
            if Arc::ptr_eq(&largest, file) {
                flushed?;
            } else if flushed.is_err() {
                return self.write_back(file).await;
            }
        }
        Ok(())
    }

    /// Hands each buffered segment that fills a blob to the uploader, and replaces its bytes by a reference to the
    /// blob. Commits nothing.
    async fn upload_full(self, file: &OpenFile) -> FsResult<()> {
        let Some(blobs) = &self.fs.blobs else { return Ok(()) };
        let _work = file.work.lock().await;
        if !self.with_state(file, |state| state.buffered_writes().is_some_and(WriteBuffer::has_full)) {
            return Ok(());
        }
        let encoding = self
            .fs
            .encoding(self.fs.node(file.ino))
            .await
            .map_err(|error| log_errno(&error))?;
        loop {
            let Some((chunk, bytes)) = self.with_state(file, |state| state.buffered_writes_mut()?.freeze_full()) else {
                return Ok(());
            };
            let (id, bytes) = blobs.encode(self.fs.session(), &encoding, bytes).await;

            // A long file could push everything else out of the cache, so its blobs bypass it. That does not apply if
            // the writer must wait for copies in other regions, because those are made from the cache.
            let end = self.with_state(file, |state| state.buffered_writes().map_or(0, WriteBuffer::end));
            let is_streamed = end > CACHED_BYTES_MAX
                && !blobs.store.has_room_for_written(end)
                && self.may_wait_for_copies(self.policy_holder(file).ino) == Some(false);
            let submit = if is_streamed {
                Uploader::submit_uncached
            } else {
                Uploader::submit_with
            };
            let submitted = submit(&blobs.uploader, id, bytes.clone(), Some(self.fallback(file))).await;
            if let Ok(blob) = &submitted {
                self.start_copies(file, blob, bytes);
            }

            // Writers went on meanwhile, and may have overwritten the whole chunk. Its blob is then deleted.
            let unused = self.with_state(file, |state| {
                let blob = submitted.as_ref().map(|blob| BlobRange::from(blob.clone()));
                if let Ok(blob) = &blob {
                    state.note_upload(blob.blob.id);
                }
                let is_wanted = match (blob, state.buffered_writes_mut()) {
                    (Ok(blob), Some(writes)) => writes.become_blob(chunk, blob),
                    (Err(_), Some(writes)) => {
                        writes.thaw(chunk);
                        true
                    }
                    // The file was closed meanwhile.
                    (_, None) => false,
                };
                if is_wanted {
                    Vec::new()
                } else {
                    state.take_unused_blobs()
                }
            });
            self.abandon(unused);
            // Success only means that the blob is queued, not that the bucket works.
            if submitted.is_err() {
                self.note_bucket(submitted)?;
            }
        }
    }
}
