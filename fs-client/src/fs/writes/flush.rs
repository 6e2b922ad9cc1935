//! Flushing: uploads a file's buffered data as blobs, then commits updates that refer to them. This is the I/O around
//! the transitions of [`super::state`].
//!
//! A transient failure (no quorum, no bucket) keeps the data: the caller gets the error, and the next flush tries
//! again. A refusal (no space, file too big, file gone) drops the data: [`crate::fs::losses`] reports that.
//!
//! An update without an answer is *in doubt*: it may have executed, or may yet. The next flush sends it again under the
//! same id, before anything else of the file, and it executes once. So appends are not doubled, and writes are not
//! repeated over newer data of other clients. The outcome stays unknown only if the group has forgotten the session, or
//! has answered so many later updates that it need not remember. Then a write at an offset is sent as a new update (it
//! overwrites other clients' data as if it had come later), and appends count as lost.
//! Data that were written under a lock are dropped once that has [expired](client_core::fence), also if in doubt.
//!
//! Blobs that no update has named, or only refused ones, are deleted when the file no longer needs them.
//!
//! A flush takes the buffered data as its *batch*, and works on a copy of that, its *delivery*. A *draft* is a new file
//! that only this mount knows so far; its first update also creates it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use datastore::{BlobRef, Fallback};
use futures::future::BoxFuture;
use metadata::wire::op::{Change, FsOp, WriteAt};
use metadata::wire::outcome::{OpError, Outcome};
use metadata::wire::types::{BLOB_BYTES_MAX, BlobId, BlobRange};
use tokio::task::JoinHandle;

use super::Writes;
use super::buffer::{Data, LOOSE, Segment, WriteBuffer};
use super::state::{Delivery, Failure};
use crate::errno::Errno;
use crate::error::Error;
use crate::fs::blobs::{Blobs, ROOM_POLL_INTERVAL, abandon};
use crate::fs::encryption::Encoding;
use crate::fs::file::{ErrorRecipient, FileState, OpenFile};
use crate::fs::names::facts::Facts;
use crate::fs::{FsResult, Thread, known_asker, log_errno};
use crate::origin;
use crate::session::volume::Update;
use crate::waiting::note_progress;

/// A segment of at least this length gets a blob of its own; shorter ones are packed together.
const OWN_BLOB_BYTES_MIN: usize = 1 << 20;

/// If a draft's upload takes longer than this, the file is first created empty. That costs one more update, which quick
/// uploads are spared. Shorter than [`crate::fs::attrs::inode::FLUSH_PATIENCE`], the time for which operations wait for
/// the name.
const NAME_FIRST: Duration = Duration::from_millis(500);

const QUEUED_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the end of a client waits for fetched blobs to reach the disk cache.
const CACHING_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of one update of a flush.
enum CommitOutcome {
    Done,
    /// The bytes do not fit inline.
    NotInline,
    /// A blob was garbage-collected before the command arrived, or its bucket was replaced. Both can happen to a command
    /// that is repeated much later.
    BlobGone(BlobId),
}

impl<'a> Writes<'a> {
    /// Commits all written data durably, and reports and clears any earlier loss of data. For a caller that is the
    /// file's only user; others use [`Writes::flush_for`] or [`Writes::write_back`].
    pub async fn flush(self, file: &Arc<OpenFile>) -> FsResult<()> {
        let flushed = self.write_back(file).await;
        self.reported(file, self.fs.losses().report_once(file.ino)).and(flushed)
    }

    /// As [`Writes::flush`], for close(2) of one of several handles. The handle's `fsync` will still report a loss.
    pub async fn flush_for(self, file: &Arc<OpenFile>, recipient: ErrorRecipient) -> FsResult<()> {
        let flushed = self.write_back_for(file, known_asker()).await;
        let is_close = recipient.handle != ErrorRecipient::mount().handle;
        if is_close && flushed.is_err() {
            self.with_state(file, FileState::note_failed_close);
        }

        let check_losses = || match is_close {
            true => self.reported(file, self.fs.losses().check_close(file.ino, recipient.handle)),
            false => Ok(()),
        };
        check_losses().and(flushed)?;

        // With a journal, `close` promises nothing.
        let waits = self.state.journaling.is_none() && file.unsynced.lock().is_any();
        let copied = if waits { self.sync_copies(file).await } else { Ok(()) };
        // This wait, or another handle's, may have found that a failover has discarded an update.
        check_losses().and(copied)
    }

    /// After a flush at a handle's release has failed with `errno`: if the bucket is full and no close(2) has said so,
    /// as after writes through a mapping, waits until the data are sent. The caller keeps the handle open meanwhile.
    pub async fn await_room(self, file: &Arc<OpenFile>, errno: Errno) -> FsResult<()> {
        let is_owed = || self.with_state(file, |state| state.has_unreported_data());
        let mut flushed = Err(errno);
        while is_lack_of_room(errno) && flushed.is_err() && is_owed() {
            tokio::time::sleep(ROOM_POLL_INTERVAL).await;
            flushed = self.write_back(file).await;
        }
        flushed
    }

    /// Passes on the report of a loss, after which the file takes writes again.
    pub(super) fn reported(self, file: &OpenFile, report: FsResult<()>) -> FsResult<()> {
        report.inspect_err(|_| self.with_state(file, FileState::note_report))
    }

    /// Commits the data written so far. A loss of data stays recorded, for fsync or close to report.
    pub async fn write_back(self, file: &Arc<OpenFile>) -> FsResult<()> {
        self.write_back_for(file, None).await
    }

    /// As [`Writes::write_back`]. The data count as a change by the thread `writer`, so they are dropped if a journal
    /// has lost that thread's earlier changes.
    pub(super) async fn write_back_for(self, file: &Arc<OpenFile>, writer: Option<Thread>) -> FsResult<()> {
        if !file.is_unsaved() {
            return Ok(());
        }
        let is_queued = writer.is_some() && self.with_state(file, |state| state.is_flushing());
        let (fs, file) = (self.fs.clone(), file.clone());
        let flush = origin::written_by(writer, async move { fs.writes().flush_now(&file).await });
        let flush = tokio::spawn(flush);
        let flushed = match is_queued {
            true => Box::pin(self.await_queued(flush)).await,
            false => flush.await.unwrap_or(Err(Errno::EIO)),
        };
        if flushed.is_ok() {
            note_progress();
        }
        flushed
    }

    /// Waits for a flush that is queued behind another, and whose own deadline therefore starts late. Once a deadline
    /// has passed since the caller's arrival, the caller gets the bucket's error if the latest upload has failed.
    async fn await_queued(self, mut flush: JoinHandle<FsResult<()>>) -> FsResult<()> {
        let mut patience = self.fs.deadline;
        loop {
            if let Some(flushed) = self.unless_stalled(patience, &mut flush).await {
                return flushed.unwrap_or(Err(Errno::EIO));
            }
            match self.state.bucket_errno.load(Ordering::Relaxed) {
                0 => patience = QUEUED_POLL_INTERVAL,
                errno => return Err(Errno(errno)),
            }
        }
    }

    /// Flushes in a task of its own: a flush that was cancelled half-way would neither commit nor restore its batch.
    pub(super) fn spawn_flush(self, file: &Arc<OpenFile>) -> JoinHandle<FsResult<()>> {
        let (fs, file) = (self.fs.clone(), file.clone());
        tokio::spawn(async move { fs.writes().flush_now(&file).await })
    }

    /// A flush that no caller waits for. Must not be cancelled.
    pub(in crate::fs) async fn flush_in_background(self, file: &Arc<OpenFile>) {
        if self.flush_now(file).await.is_err() {
            self.with_state(file, |state| state.postpone(Instant::now()));
        }
    }

    /// True if the file has been dirty for `after`, and no flush is running.
    pub(super) fn is_due(self, file: &OpenFile, after: Duration) -> bool {
        self.with_state(file, |state| state.is_due(after, Instant::now()))
    }

    /// Runs `change` on the locked write state. Blobs that it overwrites completely are abandoned, which frees their
    /// room in the uploader.
    pub(in crate::fs) fn with_state<T>(self, file: &OpenFile, change: impl FnOnce(&mut FileState) -> T) -> T {
        let (result, unused) = file.with(&self.state.dirty_bytes, |state| {
            let result = change(state);
            let overwritten = state
                .buffered_writes_mut()
                .map(WriteBuffer::take_overwritten)
                .unwrap_or_default();
            (
                result,
                if overwritten.is_empty() {
                    overwritten
                } else {
                    state.take_unused_blobs()
                },
            )
        });
        self.abandon(unused);
        result
    }

    /// The last handle of a file is closed: discards the data that could not be flushed, and frees their room.
    pub(in crate::fs) fn close_file(self, file: &OpenFile) {
        let blobs = self.with_state(file, FileState::close);
        self.abandon(blobs);
    }

    /// Takes the buffered data as a batch. The caller holds `file.work` from [`Writes::resolve_in_doubt`], which comes
    /// first, until it has finished or cancelled the flush.
    pub(in crate::fs) fn begin_flush(self, file: &OpenFile) -> Option<Delivery> {
        self.with_state(file, FileState::begin_flush)
    }

    /// Ends a flush that has sent nothing: discards its batch, or buffers it again.
    pub(in crate::fs) fn cancel_flush(self, file: &OpenFile, delivery: Delivery, discard: bool) {
        let result = if discard {
            Ok(())
        } else {
            Err(Failure::Retry(Errno::EIO))
        };
        let _ = self.finish_flush(file, delivery, result);
    }

    /// Deletes blobs that the write state has found unused.
    pub(in crate::fs) fn abandon(self, unused: Vec<BlobId>) {
        if let Some(blobs) = &self.fs.blobs {
            abandon(&blobs.uploader, &unused);
        }
    }

    /// Completes the deletions and the writes to the cache that would otherwise end with the process.
    pub(in crate::fs) async fn finish_blob_work(self) {
        if let Some(blobs) = &self.fs.blobs {
            let caching = tokio::time::timeout(CACHING_TIMEOUT, blobs.store.settle());
            let _ = tokio::join!(blobs.uploader.delete_abandoned(), caching);
        }
    }

    /// Flushes only the data that are buffered at the start: otherwise a busy writer would keep the flush running
    /// forever.
    fn flush_now(self, file: &'a Arc<OpenFile>) -> BoxFuture<'a, FsResult<()>> {
        Box::pin(async move {
            self.publish_causes(file).await;
            let _work = file.work.lock().await;
            self.resolve_in_doubt(file).await?;
            let mut delivery = match self.begin_flush(file) {
                Some(delivery) => delivery,
                None if file.draft().is_some() => Delivery::empty(),
                None => return Ok(()),
            };
            let result = self.deliver(file, &mut delivery).await;
            file.is_new.store(false, Ordering::Relaxed);
            self.finish_flush(file, delivery, result)
        })
    }

    /// Creates a draft's file in the metadata, without its data. After a transient failure it stays a draft.
    pub(super) async fn publish(self, file: &OpenFile) {
        let _work = file.work.lock().await;
        if self.resolve_in_doubt(file).await.is_ok() && file.draft().is_some() {
            let mut delivery = Delivery::empty();
            let result = self.deliver(file, &mut delivery).await;
            let _ = self.finish_flush(file, delivery, result);
        }
        // The draft became another file: its data must precede later writes to that file.
        if self.fs.table.stands_for(file.ino).is_some()
            && let Some(file) = self.fs.table.file(file.ino)
        {
            self.spawn_flush(&file);
        }
    }

    /// Sends the update in doubt again, if there is one. Called under `file.work`, before any other update of the file.
    /// Fails if the fate of earlier data stays unknown.
    pub(in crate::fs) async fn resolve_in_doubt(self, file: &OpenFile) -> FsResult<()> {
        if self.with_state(file, |state| state.is_flushing()) {
            // An earlier flush has panicked. Its batch may not be committed, so no later fsync may succeed.
            return Err(Errno::EIO);
        }
        let Some((update, mut delivery)) = self.with_state(file, |state| state.in_doubt()) else {
            return Ok(());
        };
        let settled = self.fs.volume.settle(&update).await;
        if matches!(settled, Ok(Err(_))) {
            self.with_state(file, |state| state.mark_rejected(&mut delivery));
        }
        let result = match settled {
            Ok(Ok(done)) => {
                file.unsynced.lock().note(&update.op, &done);
                self.end_draft(file);
                Ok(())
            }
            // The next flush sends the draft again and handles the refusal.
            Ok(Err(_)) if file.draft().is_some() => Err(Failure::Retry(Errno::EIO)),
            Ok(Err(error @ (OpError::Stale(_) | OpError::Moved { .. }))) => {
                // The update had no effect: its data go out again with the rest.
                let learned = Facts::new(self.fs.timeouts.deadline).learn(&self.fs.table, error).await;
                Err(Failure::Retry(learned.err().unwrap_or(Errno::EIO)))
            }
            Ok(Err(error)) => Err(Failure::Dropped(Errno::from(&error))),
            Err(error) => Err(failure(&error, &update, delivery.at)),
        };
        let unanswered = match &result {
            Err(Failure::InDoubt(errno, _)) => Err(*errno),
            Ok(()) | Err(Failure::Retry(_) | Failure::Dropped(_)) => Ok(()),
        };
        let _ = self.finish_flush(file, delivery, result);
        unanswered
    }

    /// Applies a flush's result to the write state, and returns it as the caller's result.
    fn finish_flush(self, file: &OpenFile, delivery: Delivery, result: Result<(), Failure>) -> FsResult<()> {
        let errno = result.as_ref().err().map(Failure::errno);
        let unused = self.with_state(file, |state| state.finish_flush(delivery, result, Instant::now()));
        self.abandon(unused);
        errno.map_or(Ok(()), Err)
    }

    /// Uploads and commits. `delivery` records the progress, so that a failure does not undo it.
    ///
    /// Small data first try the ways that need no upload: inline in a small file, as tails (`tails.rs`), or in the log
    /// first (`log_first.rs`). If none applies or the group refuses, the data become blobs.
    async fn deliver(self, file: &OpenFile, delivery: &mut Delivery) -> Result<(), Failure> {
        if self
            .with_state(file, |state| state.fence())
            .is_some_and(|fence| fence.has_expired())
        {
            return Err(Failure::Dropped(Errno::EIO));
        }

        let mut facts = Facts::new(self.fs.timeouts.deadline);
        if self.may_be_inline(file, delivery)
            && let Some(changes) = inline_changes(&delivery.segments, |offset, bytes| Change::Inline { offset, bytes })
        {
            delivery.sent = delivery.segments.len();
            if let CommitOutcome::Done = self.commit(file, changes, delivery, &mut facts).await? {
                return Ok(());
            }
        }
        if self.may_be_tail(file, delivery) {
            let has_fitted = self.commit_tails(file, delivery, &mut facts).await?;
            self.note_tails(file, delivery, has_fitted);
            if has_fitted {
                return Ok(());
            }
        }
        if let Some(change) = self.admit_to_log(file, delivery) {
            let (_, bytes) = change.range();
            delivery.sent = delivery.segments.len();
            let committed = self.commit(file, vec![change], delivery, &mut facts).await;
            self.upload_later(
                file,
                bytes,
                committed.as_ref().is_ok_and(|end| !matches!(end, CommitOutcome::Done)),
            );
            if let CommitOutcome::Done = committed? {
                return Ok(());
            }
        }

        match &self.fs.blobs {
            Some(blobs) if self.may_close_early(blobs, file, delivery) => {
                // The journal entry names its blobs before they are stored, so they get no fallback to another region's
                // bucket.
                let submitted = self
                    .pack(blobs, &self.encoding(file).await?, file, &mut delivery.segments, None)
                    .await;
                submitted.map_err(|error| Failure::Retry(log_errno(&Error::Data(error))))?;
            }
            _ => self.upload_new(file, delivery).await?,
        }

        // One update carries at most `changes_max` segments.
        while !delivery.segments.is_empty() {
            delivery.sent = delivery.segments.len().min(self.fs.limits.changes_max.max(1));
            let changes = delivery.segments[..delivery.sent]
                .iter()
                .filter_map(blob_change)
                .collect();
            match self.commit(file, changes, delivery, &mut facts).await? {
                CommitOutcome::Done => {}
                CommitOutcome::NotInline => return Err(Failure::Retry(Errno::EIO)),
                CommitOutcome::BlobGone(gone) => {
                    self.reload_collected(delivery, gone).await?;
                    self.upload(file, delivery).await?;
                    continue;
                }
            }
            delivery.segments.drain(..delivery.sent);
            delivery.kill_privileges = false;
        }
        Ok(())
    }

    /// Sends all segments as tails. False if they must become blobs.
    async fn commit_tails(self, file: &OpenFile, delivery: &mut Delivery, facts: &mut Facts) -> Result<bool, Failure> {
        let tail = |offset, bytes| Change::Tail { offset, bytes };
        let Some(changes) = inline_changes(&delivery.segments, tail) else {
            return Ok(false);
        };
        delivery.sent = delivery.segments.len();
        Ok(matches!(
            self.commit(file, changes, delivery, facts).await?,
            CommitOutcome::Done
        ))
    }

    /// As [`Writes::upload`]. If that takes long, a draft's file is created meanwhile, so that other clients find its name.
    async fn upload_new(self, file: &OpenFile, delivery: &mut Delivery) -> Result<(), Failure> {
        let Some(draft) = file.draft() else {
            return self.upload(file, delivery).await;
        };
        let (uploaded, unanswered) = {
            let mut uploading = std::pin::pin!(self.upload(file, delivery));
            if let Ok(uploaded) = tokio::time::timeout(NAME_FIRST, &mut uploading).await {
                return uploaded;
            }
            let making = async {
                let update = Arc::new(Update::new(draft.op(Vec::new())));
                match self.fs.volume.settle(&update).await {
                    Ok(Ok(_)) => self.end_draft(file),
                    Err(error) if update.is_uncertain() => return Some((log_errno(&error), update)),
                    // The commit after the upload handles the obstacle.
                    Ok(Err(_)) | Err(_) => {}
                }
                None
            };
            tokio::join!(uploading, making)
        };
        match unanswered {
            Some((errno, update)) => {
                // The update in doubt only creates the file, and carries no segment.
                delivery.sent = 0;
                Err(Failure::InDoubt(errno, update))
            }
            None => uploaded,
        }
    }

    /// Uploads all segments and waits until they are in all buckets that must have them.
    async fn upload(self, file: &OpenFile, delivery: &mut Delivery) -> Result<(), Failure> {
        let Some(blobs) = &self.fs.blobs else {
            return Err(Failure::Dropped(Errno::EIO));
        };
        let encoding = self.encoding(file).await?;
        let uploaded = async {
            self.pack(
                blobs,
                &encoding,
                file,
                &mut delivery.segments,
                Some(self.fallback(file)),
            )
            .await?;
            let ids = delivery.blobs();
            blobs.uploader.retry(&ids);
            blobs.uploader.flush(&ids).await?;
            // A blob that was diverted to another region's bucket has that region as its origin.
            for segment in &mut delivery.segments {
                if let Data::Blob(range) = &mut segment.data {
                    range.blob.id.origin = blobs.uploader.stored_as(range.blob.id).origin;
                }
            }
            blobs.uploader.release(&ids);
            Ok(())
        };
        self.note_bucket(uploaded.await)
            .map_err(|errno| match self.fs.is_locked_out() {
                true => Failure::Dropped(Errno::EACCES),
                false => Failure::Retry(errno),
            })?;
        self.copy_delivery(file, delivery).await
    }

    /// Makes the copies in other regions that must precede the commit. Forgets the copies of all other blobs, because a
    /// delivery has all uncommitted blobs of its file.
    async fn copy_delivery(self, file: &OpenFile, delivery: &Delivery) -> Result<(), Failure> {
        let changes: Vec<Change> = delivery.segments.iter().filter_map(blob_change).collect();
        file.unsynced.lock().early.retain(&changes);
        self.copy_before_commit(file, &changes)
            .await
            .map_err(|error| Failure::Retry(log_errno(&error)))
    }

    async fn encoding(self, file: &OpenFile) -> Result<Encoding, Failure> {
        self.fs
            .encoding(self.fs.node(file.ino))
            .await
            .map_err(|error| match log_errno(&error) {
                errno @ (Errno::ESTALE | Errno::EACCES) => Failure::Dropped(errno),
                errno => Failure::Retry(errno),
            })
    }

    /// Remembers whether the bucket takes blobs.
    pub(super) fn note_bucket<T>(self, result: datastore::Result<T>) -> FsResult<T> {
        let result = result.map_err(|error| log_errno(&Error::Data(error)));
        self.state
            .bucket_errno
            .store(result.as_ref().err().map_or(0, |errno| errno.0), Ordering::Relaxed);
        result
    }

    /// True if the latest upload failed.
    pub(in crate::fs) fn is_bucket_failing(self) -> bool {
        self.state.bucket_errno.load(Ordering::Relaxed) != 0
    }

    /// True if the latest upload failed for lack of space.
    pub(super) fn is_bucket_full(self) -> bool {
        is_lack_of_room(Errno(self.state.bucket_errno.load(Ordering::Relaxed)))
    }

    /// Reads segments back from blobs that were garbage-collected, to upload them under new ids. The bytes are in the
    /// cache, or in the bucket until they are deleted there; otherwise they are lost.
    async fn reload_collected(self, delivery: &mut Delivery, gone: BlobId) -> Result<(), Failure> {
        for at in 0..delivery.segments.len() {
            let segment = &delivery.segments[at];
            let Data::Blob(range) = segment.data.clone() else {
                continue;
            };
            let store = self.fs.blobs.as_ref().map(|blobs| &blobs.store);
            let newer_store = store.filter(|store| range.blob.id.bucket_generation() < store.bucket_generation());
            if range.blob.id.writer != gone.writer || (range.blob.id.sequence > gone.sequence && newer_store.is_none())
            {
                continue;
            }
            // A cache may have the blob if this fails, and the read reports it otherwise.
            if let Some(store) = newer_store
                && let Err(error) = store.carry_over(&range.blob).await
            {
                tracing::warn!(blob = %range.blob.id, %error, "cannot fetch a new blob from its region's former bucket");
            }
            let bytes = match self.fs.reads().blob_bytes(&range, segment.len).await {
                Ok(bytes) => bytes,
                Err(Error::Data(error)) if error.class() == datastore::ErrorClass::Retry => {
                    return Err(Failure::Retry(log_errno(&Error::Data(error))));
                }
                Err(error) => return Err(Failure::Dropped(log_errno(&error))),
            };
            delivery.segments[at].data = Data::Frozen {
                chunk: LOOSE,
                start: 0,
                bytes,
            };
        }
        Ok(())
    }

    /// True if the file stays within the inline limit with these data, going by its cached size.
    fn may_be_inline(self, file: &OpenFile, delivery: &Delivery) -> bool {
        let max = u64::from(self.fs.limits.inline_bytes_max);
        let last = delivery
            .segments
            .last()
            .map_or(0, |segment| segment.offset + segment.len);
        let known = self
            .fs
            .volume
            .cache()
            .attr_hint(self.fs.table.home(file.ino), file.ino)
            .map_or(0, |attr| attr.size);
        match delivery.at {
            WriteAt::Offsets | WriteAt::Filling | WriteAt::Claiming => last.max(known) <= max,
            WriteAt::End => last + known <= max,
        }
    }

    /// Commits `changes` in one update, following the file if it has moved.
    async fn commit(
        self,
        file: &OpenFile,
        changes: Vec<Change>,
        delivery: &mut Delivery,
        facts: &mut Facts,
    ) -> Result<CommitOutcome, Failure> {
        loop {
            if let Some(errno) = self.with_state(file, |state| state.refusal()) {
                return Err(Failure::Dropped(errno));
            }
            let draft = file.draft();
            let op = match &draft {
                // A new file is empty, so appends start at offset zero, too.
                Some(draft) => draft.op(changes.clone()),
                None => {
                    let node = facts.at_home(self.fs.node(file.ino));
                    self.write_op(file, node, changes.clone(), delivery)
                }
            };
            let update = Arc::new(Update::fenced(op, self.with_state(file, |state| state.fence())));

            self.with_state(file, |state| state.mark_sent(delivery));
            let settled = self.settle_write(&update, delivery).await;
            if has_no_effect(&settled, &update) {
                self.with_state(file, |state| state.mark_rejected(delivery));
            }
            match settled {
                Ok(Ok(done)) => {
                    file.unsynced.lock().note(&update.op, &done);
                    if draft.is_some() {
                        self.end_draft(file);
                    }
                    return Ok(CommitOutcome::Done);
                }
                // The refusal may be one that another attempt can overcome.
                Ok(Err(error)) if draft.is_some() || matches!(error, OpError::Stale(_) | OpError::Moved { .. }) => {
                    match &draft {
                        Some(draft) => {
                            self.place_draft(file, draft, error, facts).await?;
                            // The draft may have become a file with another data policy.
                            self.copy_delivery(file, delivery).await?;
                        }
                        None => facts.learn(&self.fs.table, error).await.map_err(Failure::Retry)?,
                    }
                    if std::mem::take(&mut facts.attr_refused)
                        && (update.op.has_tail()
                            || changes.iter().any(|change| matches!(change, Change::Inline { .. })))
                    {
                        return Ok(CommitOutcome::NotInline);
                    }
                    if let Some(gone) = facts.blob_gone.take() {
                        return Ok(CommitOutcome::BlobGone(gone));
                    }
                }
                Ok(Err(error)) => return Err(Failure::Dropped(Errno::from(&error))),
                Err(error) => return Err(failure(&error, &update, delivery.at)),
            }
        }
    }

    /// Hands everything that is in memory to the uploader: long segments as they are, short ones together.
    async fn pack(
        self,
        blobs: &Blobs,
        encoding: &Encoding,
        file: &OpenFile,
        segments: &mut [Segment],
        fallback: Option<Fallback>,
    ) -> datastore::Result<()> {
        let submit = |content| {
            let fallback = fallback.clone();
            async move {
                let (id, bytes) = blobs.encode(self.fs.session(), encoding, content).await;
                blobs
                    .uploader
                    .submit_with(id, bytes.clone(), fallback)
                    .await
                    .inspect(|blob| {
                        self.with_state(file, |state| state.note_upload(blob.id));
                        self.start_copies(file, blob, bytes);
                    })
            }
        };
        // `pack` collects the bytes of the next shared blob, and `packed` the indexes of the segments in it.
        let mut packed: Vec<usize> = Vec::new();
        let mut pack: Vec<u8> = Vec::new();
        for at in 0..segments.len() {
            let Data::Frozen { bytes, .. } = &segments[at].data else {
                continue;
            };
            let bytes = bytes.clone();
            if bytes.len() >= OWN_BLOB_BYTES_MIN {
                let blob = submit(bytes).await?;
                segments[at].data = Data::Blob(BlobRange::from(blob));
                continue;
            }
            if pack.len() + bytes.len() > BLOB_BYTES_MAX as usize {
                submit_pack(&submit, segments, &mut packed, &mut pack).await?;
            }
            packed.push(at);
            pack.extend_from_slice(&bytes);
        }
        submit_pack(&submit, segments, &mut packed, &mut pack).await
    }

    /// Commits changes other than writes: holes, zeros, preallocation, shared blobs. Flushes earlier writes first.
    /// The file grows to at least `size_min`. If the result has `blob_gone`, a shared blob was refused and nothing
    /// changed.
    pub(in crate::fs) async fn change(
        self,
        file: &Arc<OpenFile>,
        changes: Vec<Change>,
        size_min: u64,
        kill_privileges: bool,
    ) -> FsResult<Facts> {
        self.write_back(file).await?;
        let _work = file.work.lock().await;
        self.copy_before_commit(file, &changes)
            .await
            .map_err(|error| log_errno(&error))?;
        let mut facts = Facts::new(self.fs.timeouts.deadline);
        loop {
            let op = FsOp::Write {
                node: facts.at_home(self.fs.node(file.ino)),
                at: WriteAt::Offsets,
                changes: changes.clone(),
                size_min,
                mtime: None,
                kill_privileges,
            };
            let done = self.fs.update(op.clone(), &mut facts).await?;
            if let Some(done) = &done {
                file.unsynced.lock().note(&op, done);
            }
            if done.is_some() || facts.blob_gone.is_some() {
                return Ok(facts);
            }
        }
    }
}

fn is_lack_of_room(errno: Errno) -> bool {
    matches!(errno, Errno::ENOSPC | Errno::EDQUOT)
}

/// True if the update was refused, or is known not to have reached any log.
fn has_no_effect(settled: &Result<Outcome, Error>, update: &Update) -> bool {
    match settled {
        Ok(outcome) => outcome.is_err(),
        Err(
            Error::Timeout { .. } | Error::Unreachable { .. } | Error::AfterLoss | Error::Data(_) | Error::Posix(_),
        ) => !update.is_uncertain(),
        Err(_) => false,
    }
}

/// Decides what becomes of the data of an update that got no answer.
fn failure(error: &Error, update: &Arc<Update>, at: WriteAt) -> Failure {
    let errno = log_errno(error);
    match error {
        Error::Denied(_) => Failure::Dropped(errno),
        _ if update.is_fenced_off() => Failure::Dropped(Errno::EIO),
        _ if update.is_uncertain() => Failure::InDoubt(errno, update.clone()),
        // The outcome will never be known, and a repeated append might appear twice.
        Error::SessionLost { .. } | Error::Overtaken { .. } if at == WriteAt::End => Failure::Dropped(errno),
        Error::AfterLoss => Failure::Dropped(errno),
        _ => Failure::Retry(errno),
    }
}

/// Submits `pack` as one blob, and points the segments with the indexes `packed` at their parts of it. Empties both.
async fn submit_pack<F: Future<Output = datastore::Result<BlobRef>>>(
    submit: impl Fn(Bytes) -> F,
    segments: &mut [Segment],
    packed: &mut Vec<usize>,
    pack: &mut Vec<u8>,
) -> datastore::Result<()> {
    if pack.is_empty() {
        return Ok(());
    }
    let blob = submit(Bytes::from(std::mem::take(pack))).await?;
    let mut start = 0;
    for at in packed.drain(..) {
        let segment = &mut segments[at];
        segment.data = Data::Blob(BlobRange {
            blob: blob.clone(),
            start,
        });
        // Packs are never longer than a blob.
        start += segment.len as u32;
    }
    Ok(())
}

/// The segments as inline changes, if all of them are in memory.
fn inline_changes(segments: &[Segment], change: impl Fn(u64, Bytes) -> Change) -> Option<Vec<Change>> {
    segments
        .iter()
        .map(|segment| match &segment.data {
            Data::Frozen { bytes, .. } => Some(change(segment.offset, bytes.clone())),
            Data::Memory(_) | Data::Blob(_) => None,
        })
        .collect()
}

fn blob_change(segment: &Segment) -> Option<Change> {
    match &segment.data {
        Data::Blob(range) => Some(Change::Blob {
            offset: segment.offset,
            len: segment.len,
            source: range.clone(),
            fresh: true,
        }),
        Data::Memory(_) | Data::Frozen { .. } => None,
    }
}

#[cfg(test)]
mod tests;
