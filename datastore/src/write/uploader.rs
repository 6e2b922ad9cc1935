//! Uploads blobs in the background, within a bounded buffer.
//!
//! A writer submits a blob, and flushes it before it commits a reference to it. A failed upload keeps its data and its
//! room in the buffer until a retry succeeds or the blob is abandoned. A blob that is *diverted* to another region's
//! bucket gets that region as its origin, and so another name than the one under which it was submitted.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::unconstrained;

use super::discard::Discards;
use super::divert::{Handling, Targets};
use crate::budget::Budget;
use crate::checksummed::Checksummed;
use crate::progress::{Progress, timeout};
use crate::{BlobId, BlobRef, BlobStore, Error, FULL_BLOB_BYTES, Fallback, Region, Result, workers};

/// This many released names of diverted blobs stay known, for reads that were under way.
const RELEASED_MAX: usize = 4096;

/// Limits of an [`Uploader`].
#[derive(Clone, Debug)]
pub struct UploaderConfig {
    /// Bytes of blobs that are not uploaded yet; a writer waits when it is full. Short blobs have up to 2 MiB more.
    /// Default 64 MiB.
    pub buffer_bytes_max: usize,
    /// The bytes that writers hold and have not submitted yet, if they share that buffer. Uploads then leave room for
    /// those and one further blob, up to half of it. Default none.
    pub unsubmitted_bytes: Option<Arc<AtomicUsize>>,
    /// Most concurrent uploads. The bucket's limit or, with large blobs, the buffer may allow fewer. Default 64.
    pub parallel_max: usize,
    /// How long a writer waits for room. Default 30 s.
    pub submit_deadline: Duration,
}

impl Default for UploaderConfig {
    fn default() -> UploaderConfig {
        UploaderConfig {
            buffer_bytes_max: 64 << 20,
            unsubmitted_bytes: None,
            parallel_max: 64,
            submit_deadline: Duration::from_secs(30),
        }
    }
}

/// The contents of an uploader's buffer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UploaderStatus {
    /// Blobs waiting or on their way.
    pub pending: usize,
    /// Blobs that failed and wait for [`Uploader::retry`] or [`Uploader::abandon`].
    pub failed: usize,
    /// Bytes of both.
    pub bytes: usize,
}

/// Puts blobs in the background, several at a time, in any order. Keeps each until it is in the bucket or abandoned.
/// Cheap to clone.
#[derive(Clone)]
pub struct Uploader {
    shared: Arc<UploaderInner>,
}

struct UploaderInner {
    store: BlobStore,
    config: UploaderConfig,
    buffer: Budget,
    /// The bytes of the blobs that wait for room in `buffer`.
    waiting_bytes: AtomicUsize,
    /// One permit for each upload that may run at once.
    parallel: Semaphore,
    progress: Progress,
    uploads: Mutex<BTreeMap<BlobId, Upload>>,
    diverted: Mutex<Diverted>,
    discards: Arc<Discards>,
}

impl UploaderInner {
    /// The part of the buffer that an upload must leave to the writers.
    fn writers_bytes(&self) -> usize {
        let Some(unsubmitted) = &self.config.unsubmitted_bytes else {
            return 0;
        };
        let held = unsubmitted.load(Ordering::Relaxed) + self.waiting_bytes.load(Ordering::Relaxed);
        (held + FULL_BLOB_BYTES as usize).min(self.config.buffer_bytes_max / 2)
    }

    /// Deletes what the puts of an ended upload may have left in any bucket but that of `keeper`.
    fn discard_attempts(&self, id: BlobId, targets: &Targets, keeper: Option<Region>) {
        for origin in targets.take().into_iter().filter(|origin| Some(*origin) != keeper) {
            // A request that was given up may still arrive.
            self.discards.add(
                BlobId { origin: origin.0, ..id },
                self.store.shared.limits.stall_timeout,
            );
        }
    }
}

/// Counts a blob's bytes as waiting, until it is dropped.
struct Waiting<'a> {
    total: &'a AtomicUsize,
    bytes: usize,
}

impl<'a> Waiting<'a> {
    fn new(total: &'a AtomicUsize, bytes: usize) -> Waiting<'a> {
        total.fetch_add(bytes, Ordering::Relaxed);
        Waiting { total, bytes }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

/// Blobs that went to another region's bucket, by the names under which they were submitted.
#[derive(Default)]
struct Diverted {
    origins: BTreeMap<BlobId, Region>,
    released: VecDeque<BlobId>,
}

/// One blob that is not in the bucket yet.
struct Upload {
    blob: BlobRef,
    data: Checksummed,
    handling: Handling,
    targets: Arc<Targets>,
    /// Watched by [`Uploader::flush`].
    state: watch::Sender<State>,
    /// Its part of the buffer.
    _room: OwnedSemaphorePermit,
}

#[derive(Clone, Debug)]
enum State {
    Pending,
    Done,
    Failed(Error),
    Abandoned,
}

impl Uploader {
    /// An uploader into the local region's bucket of `store`. Must be called inside a runtime.
    #[must_use]
    pub fn new(store: BlobStore, config: UploaderConfig) -> Uploader {
        // One blob must always fit.
        let buffer_bytes_max = config
            .buffer_bytes_max
            .max(store.shared.limits.blob_len_bytes_max as usize)
            .min(u32::MAX as usize);
        let parallel_max = config.parallel_max.clamp(1, u16::MAX.into());
        let config = UploaderConfig {
            buffer_bytes_max,
            parallel_max,
            ..config
        };
        Uploader {
            shared: Arc::new(UploaderInner {
                discards: Discards::new(store.clone()),
                store,
                buffer: Budget::new(buffer_bytes_max),
                waiting_bytes: AtomicUsize::new(0),
                parallel: Semaphore::new(parallel_max),
                progress: Progress::default(),
                config,
                uploads: Mutex::new(BTreeMap::new()),
                diverted: Mutex::default(),
            }),
        }
    }

    /// The progress of all uploads.
    #[must_use]
    pub fn progress(&self) -> &Progress {
        &self.shared.progress
    }

    /// Takes a blob and starts its upload. Returns its reference as soon as there is room in the buffer, long before it
    /// is uploaded: commit the reference only after [`Uploader::flush`]. A name must not be submitted twice.
    ///
    /// If the buffer is full, its failed uploads are retried; a full bucket ends the wait at once.
    pub async fn submit(&self, id: BlobId, data: Bytes) -> Result<BlobRef> {
        self.submit_with(id, data, None).await
    }

    /// As [`Uploader::submit`]. With a `fallback` the blob may get another name: commit [`Uploader::stored_as`].
    pub fn submit_with(&self, id: BlobId, data: Bytes, fallback: Option<Fallback>) -> BoxFuture<'_, Result<BlobRef>> {
        self.enqueue(
            id,
            data,
            Handling {
                fallback,
                is_cached: true,
            },
        )
    }

    /// As [`Uploader::submit_with`], but the cache gets no copy.
    pub fn submit_uncached(
        &self,
        id: BlobId,
        data: Bytes,
        fallback: Option<Fallback>,
    ) -> BoxFuture<'_, Result<BlobRef>> {
        self.enqueue(
            id,
            data,
            Handling {
                fallback,
                is_cached: false,
            },
        )
    }

    fn enqueue(&self, id: BlobId, data: Bytes, handling: Handling) -> BoxFuture<'_, Result<BlobRef>> {
        Box::pin(async move {
            let shared = &self.shared;
            let data = Checksummed::from(data);
            let blob = shared.store.describe_checksummed(id, &data)?;
            let room = shared.progress.follow(self.room(blob.len_bytes));
            let room = timeout(shared.config.submit_deadline, room).await.unwrap_or(Ok(None))?;
            let Some(room) = room else {
                let failed = self.status().failed;
                return Err(Error::BufferFull {
                    bytes_max: shared.config.buffer_bytes_max,
                    failed,
                });
            };
            let (state, _) = watch::channel(State::Pending);
            let targets = Arc::<Targets>::default();
            let upload = Upload {
                blob: blob.clone(),
                data,
                handling,
                targets: targets.clone(),
                state,
                _room: room,
            };
            if shared.uploads.lock().insert(id, upload).is_some() {
                tracing::error!(blob = %id, "a blob id was submitted twice; report this as a bug");
            }
            self.start(blob.clone(), targets);
            Ok(blob)
        })
    }

    /// Takes room in the buffer. If there is none, retries the failed uploads and waits. Fails if a bucket is full.
    async fn room(&self, len_bytes: u32) -> Result<Option<OwnedSemaphorePermit>> {
        let mut room = Box::pin(
            self.shared
                .buffer
                .acquire_leaving(len_bytes, self.shared.writers_bytes()),
        );
        // Unconstrained, or a task that has used up its turn would take the buffer for full.
        if let Some(room) = unconstrained(&mut room).now_or_never() {
            return Ok(room.ok());
        }
        let _waiting = Waiting::new(&self.shared.waiting_bytes, len_bytes as usize);
        let ids: Vec<BlobId> = self.shared.uploads.lock().keys().copied().collect();
        self.retry(&ids);
        let full = async {
            match self.flush(&ids).await {
                Err(error @ Error::Full { .. }) => error,
                // Other failures take a while to appear, and room may become free meanwhile.
                Ok(()) | Err(_) => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            room = room => Ok(room.ok()),
            error = full => Err(error),
        }
    }

    /// Waits until the blobs are in the bucket. Reports the first failure (in the order of `ids`) after all of them
    /// have ended. Blobs that are not known are those uploaded already.
    pub fn flush<'a>(&'a self, ids: &'a [BlobId]) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let watching: Vec<(BlobId, watch::Receiver<State>)> = {
                let uploads = self.shared.uploads.lock();
                ids.iter()
                    .filter_map(|id| Some((*id, uploads.get(id)?.state.subscribe())))
                    .collect()
            };
            let mut first = Ok(());
            for (id, mut state) in watching {
                let ended = match state.wait_for(|state| !matches!(state, State::Pending)).await {
                    Ok(state) => state.clone(),
                    // The sender is dropped with the upload, after its last state was seen.
                    Err(_) => State::Abandoned,
                };
                let result = match ended {
                    State::Pending | State::Done => Ok(()),
                    State::Failed(error) => Err(error),
                    State::Abandoned => Err(Error::Abandoned { id }),
                };
                first = first.and(result);
            }
            first
        })
    }

    /// Starts the failed ones among these blobs again.
    pub fn retry(&self, ids: &[BlobId]) {
        for id in ids {
            let again = {
                let uploads = self.shared.uploads.lock();
                uploads
                    .get(id)
                    .filter(|upload| matches!(*upload.state.borrow(), State::Failed(_)))
                    .map(|upload| {
                        upload.state.send_replace(State::Pending);
                        (upload.blob.clone(), upload.targets.clone())
                    })
            };
            if let Some((blob, targets)) = again {
                self.start(blob, targets);
            }
        }
    }

    /// Abandons these blobs, which no update may name: their buffer space is freed at once, waiters get
    /// [`Error::Abandoned`], and whatever has reached a bucket is deleted in the background.
    pub fn abandon(&self, ids: &[BlobId]) {
        for &id in ids {
            let upload = self.shared.uploads.lock().remove(&id);
            match upload.map(|upload| (upload.state.send_replace(State::Abandoned), upload.targets)) {
                // Its task deletes it when the put has ended.
                Some((State::Pending, _)) => {}
                Some((_, targets)) => self.shared.discard_attempts(id, &targets, None),
                // The upload has finished already.
                None => self.shared.discards.add(self.stored_as(id), Duration::ZERO),
            }
        }
        self.release(ids);
    }

    /// Waits for the running puts, and then tries once to delete all abandoned blobs. For the end of a process.
    pub async fn delete_abandoned(&self) {
        drop(
            self.shared
                .parallel
                .acquire_many(self.shared.config.parallel_max as u32)
                .await,
        );
        self.shared.discards.delete(None).await;
    }

    /// The name of an uploaded blob in its bucket.
    #[must_use]
    pub fn stored_as(&self, id: BlobId) -> BlobId {
        self.shared
            .diverted
            .lock()
            .origins
            .get(&id)
            .map_or(id, |&origin| BlobId { origin: origin.0, ..id })
    }

    /// Nothing will be committed under these submitted names, so [`Uploader::stored_as`] may forget them.
    pub fn release(&self, ids: &[BlobId]) {
        let Diverted { origins, released } = &mut *self.shared.diverted.lock();
        released.extend(ids.iter().filter(|id| origins.contains_key(id)));
        released
            .drain(..released.len().saturating_sub(RELEASED_MAX))
            .for_each(|id| _ = origins.remove(&id));
    }

    /// The data of a blob that is not uploaded yet: writers read what they wrote.
    #[must_use]
    pub fn pending(&self, id: BlobId) -> Option<Bytes> {
        self.shared.uploads.lock().get(&id).map(|upload| upload.data.bytes())
    }

    /// As [`UploaderStatus::bytes`], without a look at each blob. It is too high while a writer waits for room.
    #[must_use]
    pub fn buffered_bytes(&self) -> usize {
        self.shared.buffer.used_bytes()
    }

    /// Counts the blobs and bytes in the buffer.
    #[must_use]
    pub fn status(&self) -> UploaderStatus {
        let uploads = self.shared.uploads.lock();
        let mut status = UploaderStatus::default();
        for upload in uploads.values() {
            status.bytes += upload.data.len();
            match *upload.state.borrow() {
                State::Failed(_) => status.failed += 1,
                State::Pending | State::Done | State::Abandoned => status.pending += 1,
            }
        }
        status
    }

    fn start(&self, blob: BlobRef, targets: Arc<Targets>) {
        let shared = Arc::clone(&self.shared);
        workers::spawn(blob.len_bytes as usize, async move {
            // Declared first, so that it is returned only after the completion.
            let _turn;
            let mut completion = CompletionGuard {
                shared: &shared,
                id: blob.id,
                targets: &targets,
                result: None,
            };
            // A queued task holds no reference to the data, so abandoning the blob frees its memory at once.
            _turn = shared.parallel.acquire().await;
            if let Some((data, handling)) = completion.wanted() {
                let put = shared.store.put_or_divert(&blob, data, handling, &targets);
                completion.result = Some(shared.progress.record(put).await);
            }
        });
    }
}

/// Publishes an upload's result to its waiters on drop, even if the runtime drops the task.
struct CompletionGuard<'a> {
    shared: &'a UploaderInner,
    id: BlobId,
    targets: &'a Targets,
    /// The region that has the blob.
    result: Option<Result<Region>>,
}

impl CompletionGuard<'_> {
    /// The data, unless the blob was abandoned while it was queued.
    fn wanted(&self) -> Option<(Checksummed, Handling)> {
        self.shared
            .uploads
            .lock()
            .get(&self.id)
            .map(|upload| (upload.data.clone(), upload.handling.clone()))
    }
}

impl Drop for CompletionGuard<'_> {
    fn drop(&mut self) {
        let result = self.result.take().unwrap_or(Err(Error::ShuttingDown { id: self.id }));
        let mut uploads = self.shared.uploads.lock();
        let keeper = match (uploads.get(&self.id), result) {
            // The blob was abandoned, so no bucket is to keep it.
            (None, _) => None,
            // Nothing is deleted yet: a retry uses the same names.
            (Some(upload), Err(error)) => return drop(upload.state.send_replace(State::Failed(error))),
            (Some(upload), Ok(region)) => {
                if region != Region(self.id.origin) {
                    self.shared.diverted.lock().origins.insert(self.id, region);
                }
                upload.state.send_replace(State::Done);
                uploads.remove(&self.id);
                Some(region)
            }
        };
        drop(uploads);
        self.shared.discard_attempts(self.id, self.targets, keeper);
    }
}

impl fmt::Debug for Uploader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Uploader")
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
