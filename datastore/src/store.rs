//! The blob store: one process's view of all regions' buckets and of its local caches.
//!
//! This file has the store's state, the entry points for reads, and the retry loop of a put. The other methods are in
//! `read/`, `write/` and `bucket/`. A *backend* is a region's bucket with its circuit breaker and concurrency limits.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use backoff::Backoff;
use bytes::Bytes;
use futures::future::BoxFuture;
use object_store::path::Path;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until, timeout};

use crate::bucket::backend::{Backend, Backends};
use crate::bucket::failure::{Failure, FailureKind};
use crate::budget::Budget;
use crate::cache::Purpose;
use crate::cache::memory::MemoryCache;
use crate::cache::write_behind::WriteBehind;
use crate::checksummed::Checksummed;
use crate::progress::Progress;
use crate::read::backlog::Backlog;
use crate::read::fetch::Flights;
use crate::read::nearest::Locality;
use crate::read::preload::Preloads;
use crate::read::scattered::{BlockFlight, History};
use crate::read::sources::Sources;
use crate::read::usage::Usage;
use crate::relay::Relayed;
use crate::write::discard::Offers;
use crate::{BLOB_LEN_BYTES_MAX, BlobId, BlobRef, Bucket, Cache, Error, ErrorClass, Link, Region, Result, SharedCache};

/// Attempts per bucket when data are corrupt: they may have been damaged in transit.
pub(crate) const CORRUPT_ATTEMPTS_MAX: u32 = 2;
/// Attempts after which other blobs' progress no longer extends a put's deadline.
const SHARED_ATTEMPTS_MAX: u32 = 16;

/// Limits of a [`BlobStore`]. Every wait ends by `deadline`, not counting the time of [progress](crate::progress).
#[derive(Clone, Debug)]
pub struct StoreLimits {
    /// Longest blob. Default [`BLOB_LEN_BYTES_MAX`].
    pub blob_len_bytes_max: u32,
    /// How long a put or get is retried. For a put that only lacks bandwidth it counts from the last successful put.
    /// Default 30 s.
    pub deadline: Duration,
    /// Time for one request, apart from that in which its bytes move. A read may take half of `deadline` if that is
    /// more. Default 10 s.
    pub attempt_timeout: Duration,
    /// How long one request may take without any progress that can be seen. Default 5 s.
    pub stall_timeout: Duration,
    /// First pause after a failure; doubles. Default 50 ms.
    pub pause_first: Duration,
    /// Longest pause. Default 2 s.
    pub pause_max: Duration,
    /// Concurrent requests per bucket; more wait. Default 64, of which at most 8 are puts in a folder. Costs no memory
    /// by itself.
    pub requests_max: usize,
    /// Bytes of blobs being fetched; more wait. Default 64 MiB. The main part of the store's memory.
    pub fetch_bytes_max: usize,
    /// Bytes of blobs kept in memory when the disk cache is absent or fails. Holds each reader's current and prefetched
    /// blobs: with less than two blobs per concurrent reader, blobs are fetched repeatedly. Default 48 MiB.
    pub memory_bytes_max: usize,
    /// Insert written blobs into the cache. Default yes.
    pub cache_writes: bool,
    /// Shorter written blobs are cached only in memory: creating a file for each slows small writes. Default 0.
    pub disk_write_bytes_min: u32,
}

impl Default for StoreLimits {
    fn default() -> StoreLimits {
        StoreLimits {
            blob_len_bytes_max: BLOB_LEN_BYTES_MAX,
            deadline: Duration::from_secs(30),
            attempt_timeout: Duration::from_secs(10),
            stall_timeout: Duration::from_secs(5),
            pause_first: Duration::from_millis(50),
            pause_max: Duration::from_secs(2),
            requests_max: 64,
            fetch_bytes_max: 64 << 20,
            memory_bytes_max: 48 << 20,
            cache_writes: true,
            disk_write_bytes_min: 0,
        }
    }
}

impl StoreLimits {
    pub(crate) fn cache_bytes(&self, cache: Option<&Cache>) -> u64 {
        cache.map_or(self.memory_bytes_max as u64, Cache::bytes_max)
    }
}

/// The health of one bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketStatus {
    /// The bucket's region.
    pub region: Region,
    /// The bucket.
    pub url: String,
    /// Failures since its last answer.
    pub failures: u32,
    /// The circuit breaker is open: requests pause for some seconds after consecutive failures.
    pub paused: bool,
    /// Its last failure, even if it recovered.
    pub last_failure: Option<String>,
    /// This process's use of it.
    pub traffic: Traffic,
}

/// The totals of a process's requests to one bucket.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Traffic {
    /// Each attempt counts.
    pub requests: u64,
    /// Those that failed, or found nothing.
    pub failures: u64,
    /// The sum of their durations.
    pub microseconds: u64,
    /// Bytes of blobs that were fetched.
    pub read_bytes: u64,
    /// Bytes of blobs that were put.
    pub written_bytes: u64,
}

/// All regions' buckets and the local cache. Cheap to clone.
#[derive(Clone)]
pub struct BlobStore {
    pub(crate) shared: Arc<StoreInner>,
}

pub(crate) struct StoreInner {
    pub(crate) local: Region,
    pub(crate) backends: Backends,
    /// The buckets of others from which files were imported.
    pub(crate) sources: RwLock<Sources>,
    /// Regions whose buckets this process is known to be unable to use.
    unusable: Mutex<BTreeSet<Region>>,
    /// Why the local bucket was left out at the start, if it was.
    outage: Option<Error>,
    pub(crate) cache: Option<Cache>,
    pub(crate) shared_cache: OnceLock<Arc<dyn SharedCache>>,
    pub(crate) link: Arc<dyn Link>,
    pub(crate) limits: StoreLimits,
    /// The fetches of whole blobs that are under way.
    pub(crate) flights: Flights,
    /// The blobs that are being read ahead from the disk cache into memory.
    pub(crate) preloads: Preloads,
    /// The speculative prefetches that wait for their turn.
    pub(crate) backlog: Mutex<Backlog>,
    /// The fetches of blocks that are under way.
    pub(crate) block_flights: Mutex<Vec<BlockFlight>>,
    pub(crate) write_behind: WriteBehind,
    /// How much of the fetched data gets read, which limits speculative prefetches.
    pub(crate) usage: Mutex<Usage>,
    pub(crate) locality: Mutex<Locality>,
    /// Bounds the memory of fetches.
    pub(crate) fetch_budget: Budget,
    /// Further memory, only for blobs that this process supplies to other mounts.
    pub(crate) fetch_reserve: Budget,
    /// One permit for each byte of the fetch budget that guesses may take. They leave a quarter to readers.
    pub(crate) guess_permits: Semaphore,
    /// The progress of the fetches that hold the budget.
    pub(crate) fetches: Progress,
    pub(crate) memory: Mutex<MemoryCache>,
    /// The blobs that were recently read in blocks.
    pub(crate) history: History,
    /// Set if this process has no credentials, and reaches the buckets through other processes.
    pub(crate) relayed: OnceLock<Relayed>,
    /// Recent puts into other regions' buckets, to be deleted there if their blobs are abandoned.
    pub(crate) offers: Offers,
}

impl StoreInner {
    pub(crate) fn is_unusable(&self, region: Region) -> bool {
        self.unusable.lock().contains(&region)
    }
}

impl BlobStore {
    /// The store of a process in region `local`. Fails when that region has no bucket.
    pub fn new(
        local: Region,
        buckets: impl IntoIterator<Item = (Region, Bucket)>,
        cache: Option<Cache>,
        link: Arc<dyn Link>,
        limits: StoreLimits,
    ) -> Result<BlobStore> {
        BlobStore::with_outage((local, None), buckets, cache, link, limits)
    }

    /// As [`BlobStore::new`]. With an `outage`, the local bucket is left out: puts fail with that error, or are
    /// diverted to another region's bucket, until the bucket is [added](BlobStore::add).
    pub fn with_outage(
        (local, outage): (Region, Option<Error>),
        buckets: impl IntoIterator<Item = (Region, Bucket)>,
        cache: Option<Cache>,
        link: Arc<dyn Link>,
        limits: StoreLimits,
    ) -> Result<BlobStore> {
        let backends = Backends::default();
        for (region, bucket) in buckets {
            backends.add(Backend::new(region, bucket, local, &link, &limits));
        }
        if !backends.has(local) && outage.is_none() {
            return Err(Error::NoBucket { region: local });
        }
        // One blob must always fit, or it would wait for ever.
        let fetch_budget = limits
            .fetch_bytes_max
            .max(limits.blob_len_bytes_max as usize)
            .min(u32::MAX as usize);
        let fetch_reserve = (fetch_budget / 4).max(limits.blob_len_bytes_max as usize);
        let guess_bytes = (fetch_budget / 4 * 3).max(limits.blob_len_bytes_max as usize);
        Ok(BlobStore {
            shared: Arc::new(StoreInner {
                offers: Offers::default(),
                local,
                backends,
                sources: RwLock::default(),
                unusable: Mutex::new(outage.iter().map(|_| local).collect()),
                outage,
                memory: Mutex::new(MemoryCache::new(limits.memory_bytes_max, cache.is_some())),
                history: History::new(limits.cache_bytes(cache.as_ref())),
                cache,
                shared_cache: OnceLock::new(),
                relayed: OnceLock::new(),
                link,
                limits,
                flights: Mutex::new(HashMap::new()),
                preloads: Mutex::default(),
                backlog: Mutex::default(),
                fetch_budget: Budget::new(fetch_budget),
                fetch_reserve: Budget::new(fetch_reserve),
                guess_permits: Semaphore::new(guess_bytes),
                fetches: Progress::default(),
                block_flights: Mutex::default(),
                write_behind: WriteBehind::new(fetch_budget / 2),
                usage: Mutex::new(Usage::new()),
                locality: Mutex::default(),
            }),
        })
    }

    /// The region of this process.
    #[must_use]
    pub fn local(&self) -> Region {
        self.shared.local
    }

    /// Whether a region's bucket is known here.
    #[must_use]
    pub fn knows(&self, region: Region) -> bool {
        self.shared.backends.has(region)
    }

    /// The name of a region whose bucket is known here.
    #[must_use]
    pub fn region_name(&self, region: Region) -> Option<String> {
        if let Some(relay) = self.shared.relay() {
            return Some(relay.describe(region)?.0);
        }
        Some(self.shared.backends.get(region)?.bucket.owner()?.region_name.clone())
    }

    /// Adds a region's bucket. Returns false and changes nothing if the region already has one.
    pub fn add(&self, region: Region, bucket: Bucket) -> bool {
        let StoreInner {
            backends,
            local,
            link,
            limits,
            ..
        } = &*self.shared;
        backends.add(Backend::new(region, bucket, *local, link, limits))
    }

    /// Whether the region was [noted](Self::note_unusable) as unusable.
    #[must_use]
    pub fn is_unusable(&self, region: Region) -> bool {
        self.shared.is_unusable(region)
    }

    /// Records that a region's bucket cannot be used from here, so that reads do not wait for it to be added.
    pub fn note_unusable(&self, region: Region) {
        self.shared.unusable.lock().insert(region);
    }

    /// See [`StoreLimits::requests_max`].
    #[must_use]
    pub fn requests_max(&self) -> usize {
        self.shared.limits.requests_max
    }

    /// The local cache, if there is one.
    #[must_use]
    pub fn cache(&self) -> Option<&Cache> {
        self.shared.cache.as_ref()
    }

    /// The health of all buckets, sorted by region.
    #[must_use]
    pub fn status(&self) -> Vec<BucketStatus> {
        self.shared
            .backends
            .all()
            .iter()
            .map(|backend| backend.status())
            .collect()
    }

    /// Puts a blob into the local region's bucket; it is durable when this returns its checksum. Putting the same blob
    /// again is fine, putting another one under a name that is taken is [`Error::Conflict`].
    pub async fn put(&self, id: BlobId, data: Bytes) -> Result<u32> {
        let data = Checksummed::from(data);
        let blob = self.describe_checksummed(id, &data)?;
        self.put_described(&blob, &data, true).await?;
        self.shared.await_stored(&blob).await;
        Ok(blob.crc32c)
    }

    /// The reference of a blob that is yet to be put; fails when it is too long.
    pub fn describe(&self, id: BlobId, data: &Bytes) -> Result<BlobRef> {
        self.describe_checksummed(id, &data.clone().into())
    }

    pub(crate) fn describe_checksummed(&self, id: BlobId, data: &Checksummed) -> Result<BlobRef> {
        let len_bytes_max = self.shared.limits.blob_len_bytes_max;
        match u32::try_from(data.len()) {
            Ok(len_bytes) if len_bytes <= len_bytes_max => Ok(BlobRef::new(id, len_bytes, data.crc32c())),
            _ => Err(Error::TooLong {
                id,
                len_bytes: data.len() as u64,
                len_bytes_max,
            }),
        }
    }

    /// Puts a blob into the local region's bucket, or through the relay. With `is_cached`, also caches it meanwhile.
    pub(crate) async fn put_described(&self, blob: &BlobRef, data: &Checksummed, is_cached: bool) -> Result<()> {
        let put = Box::pin(self.put_at_origin(blob, data));
        if is_cached {
            self.shared.cache_during(blob, data, put).await
        } else {
            put.await
        }
    }

    async fn put_at_origin(&self, blob: &BlobRef, data: &Checksummed) -> Result<()> {
        let shared = &self.shared;
        if let Some(relay) = shared.relay() {
            return shared.repeat_relayed(blob, || relay.put(blob, data.bytes())).await;
        }
        let outage = || {
            shared
                .outage
                .clone()
                .unwrap_or(Error::NoBucket { region: shared.local })
        };
        // Read before the bucket is chosen, which is then of this generation or a later one.
        let generation = self.bucket_generation();
        let backend = shared.backends.get(shared.local).ok_or_else(outage)?;
        if blob.id.bucket_generation() > generation {
            let reason = "the blob's writer knows of a change of bucket that this process has yet to hear of";
            return Err(bucket_error(
                &backend,
                "put",
                Failure::new(FailureKind::Transient, reason),
            ));
        }
        shared.put(&backend, blob, data, false).await
    }

    /// A verified range of a blob. Unless that is cached, fetches the whole blob.
    pub fn get<'a>(&'a self, blob: &'a BlobRef, range: Range<u32>) -> BoxFuture<'a, Result<Bytes>> {
        Box::pin(async move {
            self.check_range(blob, &range)?;
            if range.is_empty() {
                return Ok(Bytes::new());
            }
            let data = self.read_or_fetch(blob, &range).await?;
            self.shared.usage.lock().read(blob, &range);
            Ok(data)
        })
    }

    async fn read_or_fetch(&self, blob: &BlobRef, range: &Range<u32>) -> Result<Bytes> {
        if let Some(data) = self.shared.read_cached(blob, range.clone()).await {
            return Ok(data);
        }
        if let Some(data) = self.shared.read_arriving(blob, range).await {
            return Ok(data);
        }

        if self.shared.is_fetching(blob) {
            // The prefetch has not arrived in time, so the read-ahead window may grow.
            self.shared.with_ahead(Region(blob.id.origin), |ahead| ahead.waited());
        }
        // `Later`: this reader gets the blob from memory, and the file in the disk cache is for later readers.
        let whole = self.shared.fetch(blob, Purpose::Later).wait().await?;
        // The read that reaches the blob's end releases its memory.
        let kept = self.shared.memory.lock().get(&blob.into(), range.clone());
        Ok(kept.unwrap_or_else(|| whole.slice(range.start as usize..range.end as usize)))
    }

    /// A range of a blob, if that needs neither disk nor network. For threads that must not block.
    #[must_use]
    pub fn try_get(&self, blob: &BlobRef, range: Range<u32>) -> Option<Bytes> {
        self.check_range(blob, &range).ok()?;
        if range.is_empty() {
            return Some(Bytes::new());
        }
        self.shared
            .try_read_cached(blob, range.clone())
            .inspect(|_| self.shared.usage.lock().read(blob, &range))
    }

    /// As [`BlobStore::try_get`], into a buffer that is filled whole or not at all (its content is then undefined).
    /// This reads only the disk cache's pages in the kernel, and returns false for a blob in the memory cache.
    #[must_use]
    pub fn try_get_into(&self, blob: &BlobRef, offset: u32, buffer: &mut [u8]) -> bool {
        // A blob in memory has no pages in the kernel, and asking for them would start a read of the disk.
        let is_in_memory = self.shared.is_preloading(blob) || self.shared.is_in_memory(blob);
        let is_read = !is_in_memory
            && self
                .cache()
                .is_some_and(|cache| cache.try_read_into(blob, offset, buffer));
        if is_read {
            self.shared
                .usage
                .lock()
                .read(blob, &(offset..offset + buffer.len() as u32));
        }
        is_read
    }

    pub(crate) fn check_range(&self, blob: &BlobRef, range: &Range<u32>) -> Result<()> {
        let len_bytes_max = self.shared.limits.blob_len_bytes_max;
        if blob.len_bytes > len_bytes_max {
            return Err(Error::TooLong {
                id: blob.id,
                len_bytes: u64::from(blob.len_bytes),
                len_bytes_max,
            });
        }
        if range.start > range.end || range.end > blob.len_bytes {
            let Range { start, end } = *range;
            return Err(Error::OutOfRange {
                id: blob.id,
                start,
                end,
                len_bytes: blob.len_bytes,
            });
        }
        Ok(())
    }
}

impl StoreInner {
    /// Puts a blob into one bucket, and retries until it succeeds, fails permanently or runs out of time.
    ///
    /// A slow network must not fail a put, so two things postpone the deadline: the time in which bytes move, and the
    /// successes of other puts to the bucket, which compete for the same bandwidth.
    ///
    /// `is_copy`: the metadata refer to the blob already, so another object of its name is wrong and is replaced.
    pub(crate) async fn put(&self, backend: &Backend, blob: &BlobRef, data: &Checksummed, is_copy: bool) -> Result<()> {
        let started = Instant::now();
        let path = Path::from(blob.id.object_path());
        let mut backoff = Backoff::new(self.limits.pause_first, self.limits.pause_max);
        let mut state = PutState {
            overwrite: false,
            different: 0,
        };
        let (mut attempts, mut last, mut since) = (0, None, started);
        let progress = Progress::default();
        loop {
            // Before the first attempt and after a timeout, this put may only lack bandwidth, so its deadline counts
            // from the bucket's latest successful put. After any other failure, it counts from the value that `since`
            // had last.
            let shares = last.as_ref().is_none_or(|failure: &Failure| failure.slow);
            if shares {
                since = backend.puts.idle_since(started);
            }
            // A closure, because the deadline moves while this put waits.
            let until = || {
                let since = if shares {
                    backend.puts.idle_since(started)
                } else {
                    since
                };
                since.max(started + progress.time()) + self.limits.deadline
            };

            // Wait for a permit of the bucket's limit on concurrent puts. Time in which other transfers move meanwhile
            // counts as this put's progress.
            let turn = progress
                .record(backend.bucket.transfers().follow(backend.puts.turn(until)))
                .await;
            let deadline = until();
            let attempt = match turn {
                Some(_) => {
                    let put = self.put_once(backend, &path, blob, data, &mut state);
                    // The zero is the number of bytes to read.
                    progress.record(backend.request(deadline, 0, put)).await
                }
                None => None,
            };
            // The deadline has passed without a permit, or with the circuit breaker open.
            let (Some(turn), Some(attempt)) = (turn, attempt) else {
                let failure = Failure::new(FailureKind::Transient, backend.last_reason());
                return Err(put_error(blob, backend, attempts, started, failure));
            };

            // Throttling or a timeout lowers the limit on concurrent puts, unless the deadline cut the attempt short.
            match &attempt {
                Err(failure) if failure.throttled || failure.slow && !failure.cut_short => backend.puts.decrease(turn),
                _ => backend.puts.increase(turn),
            }
            attempts += 1;
            let failure = match attempt {
                Ok(()) => {
                    backend.puts.record_success();
                    backend.bucket.note_put();
                    backend.bucket.measure_room().await;
                    backend.traffic.lock().written_bytes += u64::from(blob.len_bytes);
                    return Ok(());
                }
                // Keep the earlier failure: it says more than an attempt cut short by the deadline.
                Err(failure) if failure.cut_short => last.take().unwrap_or(failure),
                // A denial after earlier successful puts becomes `Revoked`, which is retried.
                Err(failure) => failure.after(backend.bucket.has_put()),
            };

            let again = match failure.kind {
                FailureKind::Transient | FailureKind::Unreachable | FailureKind::Revoked => true,
                FailureKind::Corrupt => attempts < CORRUPT_ATTEMPTS_MAX,
                // The existing object has other bytes, but the read of it may have been damaged in transit.
                FailureKind::Exists if state.different < CORRUPT_ATTEMPTS_MAX => true,
                FailureKind::Exists if is_copy && !state.overwrite => {
                    state.overwrite = true;
                    true
                }
                FailureKind::Exists => {
                    return Err(Error::Conflict {
                        id: blob.id,
                        url: backend.bucket.url().to_owned(),
                    });
                }
                FailureKind::Missing
                | FailureKind::Denied
                | FailureKind::Misconfigured
                | FailureKind::Foreign
                | FailureKind::Full
                | FailureKind::OverQuota => false,
            };

            let next = Instant::now() + backoff.next_pause(rand::random());
            let is_exhausted = attempts >= SHARED_ATTEMPTS_MAX && next >= started + self.limits.deadline;
            if !again || next >= until() || is_exhausted {
                if state.overwrite && !is_copy {
                    // The corrupt object must not block a later put. A copy may be another replicator's good one.
                    let _ = timeout(self.limits.stall_timeout, backend.bucket.delete_one(&path)).await;
                }
                return Err(put_error(blob, backend, attempts, started, failure));
            }
            tracing::debug!(
                blob = %blob.id,
                bucket = backend.bucket.url(),
                reason = failure.reason,
                "put failed, retrying"
            );
            last = Some(failure);
            sleep_until(next).await;
        }
    }

    fn put_once<'a>(
        &'a self,
        backend: &'a Backend,
        path: &'a Path,
        blob: &'a BlobRef,
        data: &'a Checksummed,
        state: &'a mut PutState,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let len_bytes = u64::from(blob.len_bytes);
            backend.bucket.verify().await?;
            let put = if state.overwrite {
                backend.bucket.put_over(path, data.clone()).await
            } else {
                backend.bucket.put_new(path, data.clone()).await
            };
            match put {
                Ok(()) => match backend.bucket.verify_put(path, len_bytes).await {
                    Err(failure) if failure.kind == FailureKind::Corrupt => {
                        // This put created the object and nothing refers to it yet, so overwriting is safe.
                        state.overwrite = true;
                        Err(failure)
                    }
                    other => other,
                },
                // The object is either from an earlier attempt whose answer was lost, or another blob. Compare it.
                Err(failure) if failure.kind == FailureKind::Exists => {
                    match backend.bucket.read(path, len_bytes, self.limits.stall_timeout).await {
                        Ok(existing) if blob.matches(&existing) => Ok(()),
                        Ok(_) => {
                            state.different += 1;
                            Err(failure)
                        }
                        Err(read) if read.kind == FailureKind::Corrupt => {
                            state.different += 1;
                            Err(failure)
                        }
                        // S3 also reports "exists" while another put of the object is in flight: our abandoned attempt.
                        Err(read) if read.kind == FailureKind::Missing => Err(Failure::new(
                            FailureKind::Transient,
                            "the bucket reported that the object exists, but cannot find it",
                        )),
                        Err(read) => Err(read),
                    }
                }
                Err(failure) => Err(failure),
            }
        })
    }
}

struct PutState {
    /// The bucket stored corrupt data, which the next attempt overwrites.
    overwrite: bool,
    /// How often another object was read under the name.
    different: u32,
}

fn put_error(blob: &BlobRef, backend: &Backend, attempts: u32, started: Instant, failure: Failure) -> Error {
    if let FailureKind::Full | FailureKind::OverQuota = failure.kind {
        let by_quota = failure.kind == FailureKind::OverQuota;
        return Error::Full {
            url: backend.bucket.url().to_owned(),
            by_quota,
            reason: failure.reason,
        };
    }
    // A bucket that is not there is a configuration to correct, not a missing blob.
    let class = if failure.kind == FailureKind::Missing {
        ErrorClass::Caller
    } else {
        failure.kind.class()
    };
    Error::Put {
        id: blob.id,
        url: backend.bucket.url().to_owned(),
        attempts,
        elapsed_ms: u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX),
        reason: failure.reason,
        class,
        source: failure.cause,
    }
}

pub(crate) fn bucket_error(backend: &Backend, step: &'static str, failure: Failure) -> Error {
    Error::Bucket {
        step,
        url: backend.bucket.url().to_owned(),
        reason: failure.reason,
        class: failure.kind.class(),
        source: failure.cause,
    }
}

impl fmt::Debug for BlobStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlobStore")
            .field("local", &self.shared.local)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
