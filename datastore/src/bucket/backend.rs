//! A region's bucket as the store uses it: every request passes its breaker, its limiter and the link.
//!
//! The circuit *breaker* stops requests to a bucket that keeps failing. The *limiter* bounds concurrent requests, and
//! adapts to throttling. The *link* is the way to another region's bucket, and may be cut.
//!
//! A slow network must not be mistaken for a dead bucket. So timeouts stand still while this process's transfers with
//! the bucket make progress, and a failure for lack of bandwidth does not count towards the breaker.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::time::{Instant, sleep_until};

use super::breaker::{Admission, Breaker, Permit};
use super::failure::{Failure, FailureKind};
use super::limiter::ConcurrencyLimiter;
use crate::progress::{Progress, timeout_at};
use crate::read::ahead::ReadAhead;
use crate::read::nearest::Sightings;
use crate::store::{StoreInner, StoreLimits, Traffic};
use crate::{BlobStore, Bucket, BucketStatus, Link, Region};

/// A failure is blamed on a lack of bandwidth only if the request took longer than this, and some transfer with the
/// bucket has made progress within this time.
const CROWDED_AFTER: Duration = Duration::from_secs(2);

/// The regions' buckets. They can be added and replaced at run time.
#[derive(Default)]
pub(crate) struct Backends {
    present: RwLock<BTreeMap<Region, Arc<Backend>>>,
    /// See [`BlobStore::replace`].
    generations: Mutex<BTreeMap<Region, usize>>,
    /// The bucket that each region had before its last replacement.
    former: Mutex<BTreeMap<Region, Arc<Backend>>>,
    /// See [`BlobStore::bucket_generation`].
    bucket_generation: AtomicU8,
}

impl BlobStore {
    /// Switches a region to the bucket that `open` gives, once for each higher `generation`; the first bucket has
    /// generation zero. If `open` gives no bucket, the region is left without one: writes must not go on into the old
    /// bucket.
    pub fn replace(&self, region: Region, generation: usize, open: impl FnOnce() -> Option<Bucket>) {
        let StoreInner {
            backends,
            local,
            link,
            limits,
            ..
        } = &*self.shared;
        let mut generations = backends.generations.lock();
        if generation <= generations.get(&region).copied().unwrap_or(0) {
            return;
        }
        generations.insert(region, generation);
        let former = match open().map(|bucket| Arc::new(Backend::new(region, bucket, *local, link, limits))) {
            Some(backend) => backends.present.write().insert(region, backend),
            None => backends.present.write().remove(&region),
        };
        if let Some(former) = former {
            backends.former.lock().insert(region, former);
        }
    }

    /// The [bucket generation](crate::BlobId::bucket_generation) of the store's buckets. Read it before an upload: it
    /// only rises, so the upload then goes to a bucket of at least that generation.
    #[must_use]
    pub fn bucket_generation(&self) -> u8 {
        self.shared.backends.bucket_generation.load(Ordering::Acquire)
    }

    /// Raises the bucket generation. Call it only once the store has the buckets of that generation.
    pub fn raise_bucket_generation(&self, generation: u8) {
        let backends = &self.shared.backends;
        backends.bucket_generation.fetch_max(generation, Ordering::Release);
    }
}

impl Backends {
    /// The bucket that the region had before its last replacement, if this store has used it.
    pub(crate) fn former(&self, region: Region) -> Option<Arc<Backend>> {
        self.former.lock().get(&region).cloned()
    }

    pub(crate) fn get(&self, region: Region) -> Option<Arc<Backend>> {
        self.present.read().get(&region).cloned()
    }

    /// True unless the backend's region has got another bucket since it was taken.
    pub(crate) fn is_present(&self, backend: &Arc<Backend>) -> bool {
        self.present
            .read()
            .get(&backend.region)
            .is_some_and(|present| Arc::ptr_eq(present, backend))
    }

    pub(crate) fn has(&self, region: Region) -> bool {
        self.present.read().contains_key(&region)
    }

    /// Adds a bucket. Returns false and changes nothing if its region already has one.
    pub(crate) fn add(&self, backend: Backend) -> bool {
        let mut backends = self.present.write();
        let is_new = !backends.contains_key(&backend.region);
        if is_new {
            backends.insert(backend.region, Arc::new(backend));
        }
        is_new
    }

    /// All current buckets, sorted by region.
    pub(crate) fn all(&self) -> Vec<Arc<Backend>> {
        self.present.read().values().cloned().collect()
    }
}

/// A region's bucket with its health and flow control. It holds nothing of the store, so a request in the background
/// does not keep a dropped store's cache locked.
pub(crate) struct Backend {
    pub(crate) region: Region,
    pub(crate) bucket: Bucket,
    pub(crate) breaker: Breaker,
    /// Limits all requests; shrinks when the bucket throttles.
    pub(crate) requests: ConcurrencyLimiter,
    /// Limits puts; also shrinks when they time out.
    pub(crate) puts: ConcurrencyLimiter,
    /// How far ahead blobs that were written in this region are fetched.
    pub(crate) ahead: ReadAhead,
    /// What this bucket has answered about the blobs of each region of origin.
    pub(crate) sightings: Sightings,
    pub(crate) last_failure: Mutex<Option<String>>,
    pub(crate) traffic: Mutex<Traffic>,
    /// The region of this process.
    local: Region,
    link: Arc<dyn Link>,
    /// See [`StoreLimits::deadline`].
    deadline: Duration,
    /// See [`StoreLimits::attempt_timeout`].
    attempt_timeout: Duration,
}

impl Backend {
    pub(crate) fn new(
        region: Region,
        bucket: Bucket,
        local: Region,
        link: &Arc<dyn Link>,
        limits: &StoreLimits,
    ) -> Backend {
        let (breaker, last_failure) = (Breaker::new(), Mutex::new(None));
        let (requests, puts) = (limits.requests_max, limits.requests_max.min(bucket.puts_max()));
        let (requests, puts) = (ConcurrencyLimiter::new(requests), ConcurrencyLimiter::new(puts));
        Backend {
            region,
            bucket,
            breaker,
            requests,
            puts,
            ahead: ReadAhead::new(),
            sightings: Sightings::default(),
            last_failure,
            traffic: Mutex::default(),
            local,
            link: link.clone(),
            deadline: limits.deadline,
            attempt_timeout: limits.attempt_timeout,
        }
    }

    /// Sends one request to the bucket, after waiting for its breaker, a free slot and the link. `None` if the breaker
    /// stays open until the deadline. `bytes` is the length of a read, and zero for other requests.
    pub(crate) async fn request<T>(
        &self,
        deadline: Instant,
        bytes: usize,
        attempt: impl Future<Output = Result<T, Failure>>,
    ) -> Option<Result<T, Failure>> {
        let permit = loop {
            match self.breaker.admit() {
                Admission::Go(permit) => break permit,
                Admission::Wait(until) if until >= deadline => return None,
                Admission::Wait(until) => sleep_until(until).await,
            }
        };
        Some(self.request_admitted(permit, deadline, bytes, attempt).await)
    }

    /// Sends a request that the breaker has admitted, and reports the result to the breaker.
    pub(crate) async fn request_admitted<T>(
        &self,
        permit: Permit<'_>,
        deadline: Instant,
        bytes: usize,
        attempt: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        // `queued` adds up the time that this request waits for a slot while other transfers make progress. That time
        // extends the deadline.
        let transfers = self.bucket.transfers();
        let queued = Progress::default();
        let turn = self.requests.turn(|| deadline + queued.time());
        let Some(slot) = queued.record(transfers.follow(turn)).await else {
            return Err(Failure::new(
                FailureKind::Transient,
                "too many requests are waiting for the bucket",
            ));
        };
        if bytes > 0 && permit.is_outdated() {
            // The breaker has opened during the wait. Fail the read early: another bucket may have the blob.
            return Err(Failure::new(FailureKind::Transient, self.last_reason()));
        }
        // Reads get more time: a stall is detected separately.
        let reads = if bytes > 0 { self.deadline / 2 } else { Duration::ZERO };
        let limit = (deadline + queued.time()).min(Instant::now() + self.attempt_timeout.max(reads));
        let allowed = limit.saturating_duration_since(Instant::now());

        // If the deadline leaves the attempt little time, its timeout says nothing about the bucket.
        let cut_short = allowed < self.attempt_timeout.min(self.deadline) / 2;
        let began = Instant::now();
        let timed = timeout_at(limit, async {
            if self.region != self.local
                && let Err(cut) = self.link.cross(self.local, self.region, bytes).await
            {
                return Err(Failure::new(FailureKind::Unreachable, cut.to_string()));
            }
            attempt.await
        });

        // The timeout also stands still while other transfers make progress. An attempt that they starve of bandwidth
        // may fail, but does not use up its caller's deadline.
        let result = transfers.follow(timed).await.unwrap_or_else(|_| {
            Err(Failure {
                cut_short,
                ..Failure::slow(allowed)
            })
        });
        {
            let mut traffic = self.traffic.lock();
            traffic.requests += 1;
            traffic.failures += u64::from(result.is_err());
            traffic.microseconds += began.elapsed().as_micros() as u64;
        }

        // Report to the limiter.
        match &result {
            Ok(_) => self.requests.increase(slot),
            // Keeping up the rate would get this client and all others throttled again.
            Err(failure) if failure.throttled => self.requests.decrease(slot),
            Err(_) => drop(slot),
        }

        // Report to the breaker. A dropped permit counts neither for nor against the bucket.
        match &result {
            Ok(_) => permit.answered(),
            Err(failure) if failure.cut_short => drop(permit),
            Err(failure) => {
                *self.last_failure.lock() = Some(failure.reason.clone());
                let is_crowded = began.elapsed() > CROWDED_AFTER && transfers.has_moved_within(CROWDED_AFTER);
                match failure.kind {
                    // The bucket works, but the network is saturated.
                    FailureKind::Transient if is_crowded => drop(permit),
                    FailureKind::Transient => permit.failed(failure.slow),
                    // Asking again costs nothing, and a healed link is to be noticed at once.
                    FailureKind::Unreachable => drop(permit),
                    // One bad blob says nothing about the others.
                    FailureKind::Corrupt => drop(permit),
                    FailureKind::Missing
                    | FailureKind::Denied
                    | FailureKind::Revoked
                    | FailureKind::Misconfigured
                    | FailureKind::Foreign
                    | FailureKind::Exists
                    | FailureKind::Full
                    | FailureKind::OverQuota => permit.answered(),
                }
            }
        }
        result
    }

    pub(crate) fn status(&self) -> BucketStatus {
        BucketStatus {
            region: self.region,
            url: self.bucket.url().to_owned(),
            failures: self.breaker.failures(),
            paused: self.breaker.is_open(),
            last_failure: self.last_failure.lock().clone(),
            traffic: *self.traffic.lock(),
        }
    }

    pub(crate) fn last_reason(&self) -> String {
        self.last_failure
            .lock()
            .clone()
            .unwrap_or_else(|| "no answer before the deadline".to_owned())
    }
}
