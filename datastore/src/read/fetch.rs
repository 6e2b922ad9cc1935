//! Fetches of whole blobs. All concurrent readers of a blob share one fetch, its *flight* (singleflight).
//!
//! A fetch first takes the blob's length from the *fetch budget*, which bounds the memory of all fetches. A
//! process without keys for the buckets then asks its *relay*, which reads them on its behalf. Any other asks the cache
//! that is shared between machines, and then the blob's *holders*. The readers get the verified bytes before the blob
//! is written to the disk cache.
//!
//! The holders are the regions' buckets. A *slice*, a blob that stands for a range of an imported object, has one more:
//! its *source*, the outside bucket with that object. A holder's circuit *breaker* pauses requests after failures.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use backoff::Backoff;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared as SharedFuture};
use object_store::path::Path;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, sleep_until};

use super::sources::{Holder, KnownSource};
use crate::bucket::backend::Backend;
use crate::bucket::breaker::Admission;
use crate::bucket::failure::{Failure, FailureKind};
use crate::cache::Purpose;
use crate::checksummed::Checksummed;
use crate::progress::{Progress, timeout_at};
use crate::store::{CORRUPT_ATTEMPTS_MAX, StoreInner};
use crate::{BlobRef, BucketAttempt, BucketStatus, Error, ErrorClass, Region, Result, SharedData, workers};

/// How long a read waits for this process to learn of a new region or source.
pub(super) const NEW_REGION_TIMEOUT: Duration = Duration::from_secs(15);
pub(super) const NEW_REGION_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A fetch under way, or one whose blob is still being written to the disk cache.
#[derive(Clone)]
pub(crate) struct Flight {
    /// Resolves when the blob has arrived, or the fetch has failed.
    landed: SharedFuture<BoxFuture<'static, Result<Bytes>>>,
    /// Resolves when the fetch's task has ended, which is after the write to the disk cache.
    stored: SharedFuture<oneshot::Receiver<()>>,
    progress: Progress,
    /// The blob leaves memory as soon as it is on the disk.
    is_passing: bool,
}

impl Flight {
    pub(crate) async fn wait_until_stored(self) {
        let _ = self.progress.follow(self.stored).await;
    }

    pub(crate) async fn wait(self) -> Result<Bytes> {
        // Following needs a timer, which a runtime that has shut down lacks.
        if let Some(landed) = self.landed.clone().now_or_never() {
            return landed;
        }
        self.progress.follow(self.landed).await
    }
}

/// The fetches in flight, one per awaited blob. The fetch budget bounds their data.
pub(crate) type Flights = Mutex<HashMap<BlobRef, Flight>>;

impl StoreInner {
    /// True if the blob is being fetched.
    pub(crate) fn is_fetching(&self, blob: &BlobRef) -> bool {
        self.flights.lock().contains_key(blob)
    }

    /// False if prefetching this many bytes would evict an unread blob from memory.
    pub(crate) fn has_room(&self, bytes: usize) -> bool {
        let unread = self.memory.lock().unread_bytes();
        // Beside a disk cache, the memory cache may borrow up to half of the fetch budget.
        let borrowed = if self.cache.is_some() {
            self.limits.fetch_bytes_max / 2
        } else {
            0
        };
        unread + self.arriving_bytes() + self.preloading_bytes() + bytes <= self.limits.memory_bytes_max + borrowed
    }

    /// The length of the blobs that are on their way into the memory cache.
    fn arriving_bytes(&self) -> usize {
        let flights = self.flights.lock();
        let arriving = flights.iter().filter(|(_, flight)| !flight.is_passing);
        arriving.map(|(blob, _)| blob.len_bytes as usize).sum()
    }

    /// Lets readers have a blob's bytes as if they had been fetched, until the guard is dropped. `None` if the blob is
    /// being fetched.
    pub(crate) fn land(self: &Arc<StoreInner>, blob: &BlobRef, data: Bytes) -> Option<FlightGuard> {
        let mut flights = self.flights.lock();
        if flights.contains_key(blob) {
            return None;
        }
        let (storing, stored) = oneshot::channel();
        let flight = Flight {
            landed: std::future::ready(Ok(data)).boxed().shared(),
            stored: stored.shared(),
            progress: Progress::default(),
            is_passing: true,
        };
        flights.insert(blob.clone(), flight);
        Some(FlightGuard {
            shared: Arc::clone(self),
            blob: blob.clone(),
            _storing: storing,
        })
    }

    /// Waits until a blob that is on its way into the disk cache has got there, or has failed to.
    pub(crate) async fn await_stored(&self, blob: &BlobRef) {
        let under_way = self.flights.lock().get(blob).cloned();
        if let Some(flight) = under_way {
            flight.wait_until_stored().await;
        }
    }

    /// The length of the blobs that are being fetched or wait for their turn.
    pub(crate) fn bytes_in_flight(&self) -> usize {
        self.flights.lock().keys().map(|blob| blob.len_bytes as usize).sum()
    }

    /// Fetches the whole blob from the buckets. Concurrent callers share one fetch. It runs as a task of its own, so
    /// that an interrupted reader does not cancel it for the others.
    pub(crate) fn fetch(self: &Arc<StoreInner>, blob: &BlobRef, purpose: Purpose) -> Flight {
        let (sender, receiver) = oneshot::channel();
        let (storing, stored) = oneshot::channel();
        let id = blob.id;
        let flight = {
            let mut flights = self.flights.lock();
            if let Some(flight) = flights.get(blob) {
                return flight.clone();
            }
            let landed = receiver.map(move |landed| landed.unwrap_or(Err(Error::ShuttingDown { id })));
            let flight = Flight {
                landed: landed.boxed().shared(),
                stored: stored.shared(),
                progress: Progress::default(),
                is_passing: purpose == Purpose::Perhaps,
            };
            flights.insert(blob.clone(), flight.clone());
            flight
        };
        // Not under the lock: a runtime that is shutting down drops the task at once, and the guard then takes the
        // lock.
        let guard = FlightGuard {
            shared: Arc::clone(self),
            blob: blob.clone(),
            _storing: storing,
        };
        let shared = Arc::clone(self);
        let progress = flight.progress.clone();
        workers::spawn(blob.len_bytes as usize, async move {
            let guard = guard;
            let (data, _budget) = match progress.record(shared.fetch_budgeted(&guard.blob, &progress)).await {
                Ok((data, Some(budget))) => (data, budget),
                other => return drop(sender.send(other.map(|(data, _)| data.bytes()))),
            };

            // Other processes' requests are answered from the kernel's pages of the cached file.
            let is_needed_soon = purpose.is_written_directly() && shared.has_other_readers(&guard.blob);
            let purpose = if is_needed_soon { Purpose::Soon } else { purpose };
            if purpose == Purpose::Later || shared.cache.is_none() {
                shared.keep_in_memory((&guard.blob).into(), data.bytes(), true);
            }
            let _ = sender.send(Ok(data.bytes()));
            shared.cache_blob(&guard.blob, &data, purpose).await;
        });
        flight
    }

    /// Fetches a blob within the fetch budget. Also returns the budget's permit if the caller is to cache the blob, so
    /// that the bytes count until then.
    async fn fetch_budgeted(
        &self,
        blob: &BlobRef,
        progress: &Progress,
    ) -> Result<(Checksummed, Option<OwnedSemaphorePermit>)> {
        // An earlier fetch may have completed since the caller checked the caches.
        if let Some(data) = self.read_cached(blob, 0..blob.len_bytes).await {
            return Ok((data.into(), None));
        }
        let deadline = Instant::now() + self.limits.deadline;
        let budget = self.fetches.follow(self.acquire_budget(blob, blob.len_bytes));
        let Ok(Ok(budget)) = timeout_at(deadline, budget).await else {
            let tried = Arc::from(Vec::new());
            return Err(Error::Get {
                id: blob.id,
                tried,
                class: ErrorClass::Retry,
            });
        };
        self.memory.lock().trim(self.spare_bytes());

        let started = Instant::now();
        let shared = match self.relay() {
            Some(relay) => Some(self.fetches.record(self.fetch_relayed(relay, blob)).await?),
            None => self
                .fetches
                .record(self.fetch_shared(blob, None))
                .await
                .map(SharedData::into_bytes),
        };
        // A second copy among the cache nodes would push out another blob's only one.
        let is_kept_by_peer = shared.is_some() && self.is_cache_node();
        let data = match shared {
            Some(data) => data.into(),
            None => {
                self.fetches
                    .record(self.fetch_from_buckets(blob, deadline + progress.time()))
                    .await?
            }
        };
        // The latency adapts the read-ahead window, and the share of unread bytes limits speculative prefetches.
        self.with_ahead(Region(blob.id.origin), |ahead| {
            ahead.arrived(blob.len_bytes, started.elapsed())
        });
        self.usage.lock().fetched(blob, &(0..blob.len_bytes));
        Ok((data, (!is_kept_by_peer).then_some(budget)))
    }

    async fn fetch_from_buckets(&self, blob: &BlobRef, deadline: Instant) -> Result<Checksummed> {
        // Decided before the first attempt, which leaves out a holder that becomes known while it runs.
        let origin = Region(blob.id.origin);
        let is_origin_unknown = !self.backends.has(origin);
        let unknown_slice = self.of_unknown_source(blob);
        let is_newly_reachable = async || match unknown_slice {
            Some(slice) if self.await_new_source(slice, deadline).await => true,
            _ => is_origin_unknown && self.await_new_region(origin, deadline).await,
        };
        let (data, region) = match self.fetch_verified(blob, None, deadline).await {
            Err(_) if is_newly_reachable().await => self.fetch_verified(blob, None, deadline).await?,
            fetched => fetched?,
        };
        if let Some(region) = region {
            self.note_sender(blob.id, region);
        }
        Ok(data)
    }

    /// Waits for a region that was unknown, and may have just joined the cluster. True if its bucket is known now; false
    /// if that is unusable or does not appear.
    async fn await_new_region(&self, origin: Region, deadline: Instant) -> bool {
        let until = deadline.min(Instant::now() + NEW_REGION_TIMEOUT);
        while !self.backends.has(origin) && !self.is_unusable(origin) && Instant::now() < until {
            sleep_until(Instant::now() + NEW_REGION_POLL_INTERVAL).await;
        }
        self.backends.has(origin)
    }

    /// Fetches a slice from its source, whatever copies there are.
    pub(crate) async fn fetch_from_source(&self, blob: &BlobRef, deadline: Instant) -> Result<Bytes> {
        let holders = Vec::from_iter(self.usable_source(blob).map(Holder::Source));
        Ok(self.fetch_from(holders, blob, None, deadline).await?.0.bytes())
    }

    /// Tries the blob's holders in order, and repeats until the deadline while one of them may still succeed. Also
    /// returns the region whose bucket had the blob, or `None` for its source. The bucket of `except` is not asked.
    pub(crate) async fn fetch_verified(
        &self,
        blob: &BlobRef,
        except: Option<Region>,
        deadline: Instant,
    ) -> Result<(Checksummed, Option<Region>)> {
        self.fetch_from(self.holders(blob), blob, except, deadline).await
    }

    async fn fetch_from(
        &self,
        holders: Vec<Holder>,
        blob: &BlobRef,
        except: Option<Region>,
        deadline: Instant,
    ) -> Result<(Checksummed, Option<Region>)> {
        let mut candidates: Vec<Candidate> = holders.into_iter().map(Candidate::new).collect();
        candidates.retain(|candidate| except.is_none() || candidate.region() != except);
        let mut backoff = Backoff::new(self.limits.pause_first, self.limits.pause_max);
        let progress = Progress::default();
        loop {
            let mut asked = false;
            let mut wait_until: Option<Instant> = None;
            for candidate in candidates.iter_mut().filter(|candidate| candidate.is_worth_trying()) {
                let asking = self.ask_holder(&candidate.holder, blob, deadline + progress.time());
                match progress.record(asking).await {
                    Ok(Ok(data)) => return Ok((data, candidate.region())),
                    Ok(Err(failure)) => {
                        asked = true;
                        candidate.failed(blob, failure);
                    }
                    Err(until) => {
                        candidate.paused();
                        wait_until = Some(wait_until.map_or(until, |earlier| earlier.min(until)));
                    }
                }
            }

            // If every circuit breaker was open, wait for the first to admit a request. Otherwise back off.
            let now = Instant::now();
            let next = match wait_until {
                Some(until) if !asked => until,
                _ => now + backoff.next_pause(rand::random()),
            };
            if next >= deadline + progress.time() || !candidates.iter().any(Candidate::is_worth_trying) {
                return Err(get_error(blob, &candidates, self.unusable_source(blob)));
            }
            sleep_until(next).await;
        }
    }

    /// One request for a whole blob. The outer error is the time until which the holder's breaker admits none.
    async fn ask_holder(
        &self,
        holder: &Holder,
        blob: &BlobRef,
        deadline: Instant,
    ) -> Result<Result<Checksummed, Failure>, Instant> {
        let admission = match holder {
            Holder::Bucket(backend) => backend.breaker.admit(),
            Holder::Source(source) => source.admit(),
        };
        let permit = match admission {
            Admission::Go(permit) => permit,
            Admission::Wait(until) => return Err(until),
        };

        Ok(match (holder, blob.slice()) {
            (Holder::Source(source), Some(slice)) => {
                let reading = source.read_slice(permit, (blob, slice), deadline, self.limits.stall_timeout);
                Box::pin(reading).await.map(Checksummed::from)
            }
            (Holder::Source(_), None) => Err(Failure::new(FailureKind::Missing, "the blob is no slice")),
            (Holder::Bucket(backend), _) => {
                let path = Path::from(blob.id.object_path());
                let attempt = self.fetch_once(backend, &path, blob);
                let fetched = backend
                    .request_admitted(permit, deadline, blob.len_bytes as usize, attempt)
                    .await;

                self.note_answer(blob, backend, fetched.is_ok());
                backend.traffic.lock().read_bytes += fetched.as_ref().map_or(0, |data| data.len() as u64);
                // A denial after earlier successful reads becomes `Revoked`, which is retried.
                fetched.map_err(|failure| failure.after(backend.bucket.has_read()))
            }
        })
    }

    /// Why this process has not asked a slice's source, if it should have.
    fn unusable_source(&self, blob: &BlobRef) -> Option<BucketAttempt> {
        let name = &blob.slice()?.object.source;
        let reason = match self.source(name) {
            Some(KnownSource::Usable(_) | KnownSource::Removed) => return None,
            Some(KnownSource::Unusable(error)) => error.to_string(),
            None => "the cluster's topology does not list it: repeat `globalfs import`".to_owned(),
        };
        Some(BucketAttempt {
            region: None,
            url: format!("source {name}"),
            attempts: 0,
            reason,
        })
    }

    async fn fetch_once(&self, backend: &Backend, path: &Path, blob: &BlobRef) -> Result<Checksummed, Failure> {
        let data = match backend
            .bucket
            .read(path, u64::from(blob.len_bytes), self.limits.stall_timeout)
            .await
        {
            // The blob may be missing because the URL names another owner's bucket.
            Err(missing) if missing.kind == FailureKind::Missing => {
                let verified = backend.bucket.verify().await;
                return Err(verified
                    .err()
                    .filter(|failure| failure.kind == FailureKind::Foreign)
                    .unwrap_or(missing));
            }
            read => Checksummed::from(read?),
        };
        if data.are_of(blob) {
            backend.bucket.note_read();
            return Ok(data);
        }
        let found = data.crc32c();
        let reason = format!(
            "the bucket returned data with checksum {found:08x} instead of {:08x}",
            blob.crc32c
        );
        Err(Failure::corrupt(reason))
    }
}

/// Removes a fetch from [`Flights`] when its task ends, however it ends.
pub(crate) struct FlightGuard {
    shared: Arc<StoreInner>,
    blob: BlobRef,
    _storing: oneshot::Sender<()>,
}

impl Drop for FlightGuard {
    fn drop(&mut self) {
        self.shared.flights.lock().remove(&self.blob);
    }
}

/// One holder's attempts during a fetch.
struct Candidate {
    holder: Holder,
    attempts: u32,
    corrupt: u32,
    last: Option<Failure>,
}

impl Candidate {
    fn new(holder: Holder) -> Candidate {
        Candidate {
            holder,
            attempts: 0,
            corrupt: 0,
            last: None,
        }
    }

    fn region(&self) -> Option<Region> {
        match &self.holder {
            Holder::Bucket(backend) => Some(backend.region),
            Holder::Source(_) => None,
        }
    }

    fn status(&self) -> BucketStatus {
        match &self.holder {
            Holder::Bucket(backend) => backend.status(),
            Holder::Source(source) => source.status(),
        }
    }

    /// Whether asking (again) may help.
    fn is_worth_trying(&self) -> bool {
        match self.last.as_ref().map(|failure| failure.kind) {
            None | Some(FailureKind::Transient | FailureKind::Unreachable | FailureKind::Revoked) => true,
            // These do not apply to a read, so they are no reason to give up.
            Some(FailureKind::Full | FailureKind::OverQuota) => true,
            Some(FailureKind::Corrupt) => self.corrupt < CORRUPT_ATTEMPTS_MAX,
            Some(
                FailureKind::Missing
                | FailureKind::Denied
                | FailureKind::Misconfigured
                | FailureKind::Foreign
                | FailureKind::Exists,
            ) => false,
        }
    }

    fn failed(&mut self, blob: &BlobRef, failure: Failure) {
        self.attempts += 1;
        // Keep the earlier failure: it says more than an attempt cut short by the deadline.
        if failure.cut_short && self.last.is_some() {
            return;
        }
        if failure.kind == FailureKind::Corrupt {
            self.corrupt += 1;
            tracing::warn!(
                blob = %blob.id,
                bucket = self.status().url,
                reason = failure.reason,
                "the bucket returned a corrupt blob; if this recurs, restore the object from a backup"
            );
        }
        self.last = Some(failure);
    }

    /// Records that the holder was skipped because its breaker is open.
    fn paused(&mut self) {
        if self.last.is_none() {
            let cause = self
                .status()
                .last_failure
                .unwrap_or_else(|| "no answer before the deadline".to_owned());
            self.last = Some(Failure::new(
                FailureKind::Transient,
                format!("skipped after repeated failures: {cause}"),
            ));
        }
    }

    fn report(&self, blob: &BlobRef) -> BucketAttempt {
        let mut url = self.status().url;
        if let (Holder::Source(_), Some(slice)) = (&self.holder, blob.slice()) {
            url = format!("{url}/{}", slice.object.key);
        }
        let reason = match &self.last {
            Some(failure) if failure.kind == FailureKind::Missing => "object not found".to_owned(),
            Some(failure) => failure.reason.clone(),
            None => "not tried before the deadline".to_owned(),
        };
        BucketAttempt {
            region: self.region(),
            url,
            attempts: self.attempts,
            reason,
        }
    }
}

fn get_error(blob: &BlobRef, candidates: &[Candidate], unusable_source: Option<BucketAttempt>) -> Error {
    let mut tried = Vec::from_iter(unusable_source);
    tried.extend(candidates.iter().map(|candidate| candidate.report(blob)));
    // A slice's source comes first: its answer explains the most, and long messages are cut.
    tried.sort_by_key(|attempt| attempt.region.is_some());

    let any = |kind| {
        candidates
            .iter()
            .any(|candidate| candidate.last.as_ref().is_some_and(|failure| failure.kind == kind))
    };
    // As long as one bucket may hold it, the blob is only out of reach.
    let class = if candidates.iter().any(|candidate| candidate.last.is_none())
        || any(FailureKind::Transient)
        || any(FailureKind::Unreachable)
        || any(FailureKind::Revoked)
    {
        ErrorClass::Retry
    } else if any(FailureKind::Corrupt) {
        ErrorClass::Corrupt
    } else if any(FailureKind::Denied) || any(FailureKind::Misconfigured) || any(FailureKind::Foreign) {
        ErrorClass::Caller
    } else {
        ErrorClass::Missing
    };
    Error::Get {
        id: blob.id,
        tried: tried.into(),
        class,
    }
}
