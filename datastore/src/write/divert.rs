//! Keeps writes working while the local bucket fails, by *diverting* a new blob to another region's bucket. That region
//! then is the blob's origin, which is part of its name, so the blob is renamed.
//!
//! Diversion starts when the local put has failed, or as soon as the local bucket is known to be down. In the second
//! case the two puts race, and the first to succeed counts.
//!
//! A store without the buckets' keys writes through a cache node, its *relay*. It never diverts a blob itself.

use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, Either, select};
use parking_lot::Mutex;

use crate::cache::Purpose;
use crate::checksummed::Checksummed;
use crate::{BlobId, BlobRef, BlobStore, Error, Region, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Names the regions that may keep a blob. It is asked only when the local bucket fails.
pub type Fallback = Arc<dyn Fn() -> BoxFuture<'static, Vec<Region>> + Send + Sync>;

/// The regions to whose buckets one blob was sent. Any of them may have it, even after a failure.
#[derive(Default)]
pub(crate) struct Targets(Mutex<BTreeSet<Region>>);

impl Targets {
    async fn record(&self, region: Region, put: impl Future<Output = Result<()>>) -> Result<Region> {
        self.0.lock().insert(region);
        let put = put.await;
        // The object there is another writer's.
        if matches!(put, Err(Error::Conflict { .. })) {
            self.0.lock().remove(&region);
        }
        put.map(|()| region)
    }

    pub(crate) fn take(&self) -> BTreeSet<Region> {
        std::mem::take(&mut self.0.lock())
    }
}

/// How one blob is uploaded.
#[derive(Clone)]
pub(crate) struct Handling {
    pub(crate) fallback: Option<Fallback>,
    pub(crate) is_cached: bool,
}

impl BlobStore {
    /// True if the local bucket has so little room that a put may find it full.
    #[must_use]
    pub fn is_local_nearly_full(&self) -> bool {
        self.shared
            .backends
            .get(self.shared.local)
            .is_some_and(|backend| backend.bucket.is_nearly_full())
    }

    /// True while the local bucket is skipped after failures, or has not been usable yet.
    #[must_use]
    pub fn is_local_away(&self) -> bool {
        self.shared.relay().is_none()
            && self
                .shared
                .backends
                .get(self.shared.local)
                .is_none_or(|backend| backend.breaker.is_open())
    }

    /// True if two regions are known to have one bucket.
    #[must_use]
    pub fn share_bucket(&self, one: Region, other: Region) -> bool {
        let holds = |one, other| match self.shared.relay() {
            Some(relay) => {
                let bucket_region = |region| relay.describe(region).map(|(_name, bucket_region)| bucket_region);
                bucket_region(one).is_some_and(|region| bucket_region(other) == Some(region))
            }
            None => self
                .shared
                .backends
                .get(one)
                .is_some_and(|backend| backend.bucket.is_home_of(other)),
        };
        one == other || holds(one, other) || holds(other, one)
    }

    /// Those of `regions` that have another bucket than this process, one for each bucket. Unknown ones are kept.
    fn with_other_buckets(&self, regions: &[Region]) -> Vec<Region> {
        let mut distinct = vec![self.shared.local];
        for &region in regions {
            if !distinct.iter().any(|&known| self.share_bucket(known, region)) {
                distinct.push(region);
            }
        }
        distinct.split_off(1)
    }

    /// Returns the region whose bucket has the blob, or the local bucket's error.
    pub(crate) async fn put_or_divert(
        &self,
        blob: &BlobRef,
        data: Checksummed,
        Handling { fallback, is_cached }: Handling,
        targets: &Targets,
    ) -> Result<Region> {
        let local = pin!(targets.record(Region(blob.id.origin), self.put_described(blob, &data, is_cached)));
        let Some(fallback) = fallback.filter(|_| self.shared.relay().is_none()) else {
            return local.await;
        };
        let away = pin!(async {
            while !self.is_local_away() {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        let diversion = pin!(self.divert(blob, &data, &fallback, targets));

        // The local put continues during the diversion, because its retries notice when the bucket works again.
        let (local_result, diversion) = match select(local, away).await {
            // The put has ended while the bucket counted as up. The diversion has not started.
            Either::Left((local_result, _)) => (local_result, diversion),
            // The bucket is down, so the two race.
            Either::Right(((), local)) => match select(local, diversion).await {
                Either::Left((local_result, unfinished)) => (local_result, unfinished),
                Either::Right((Some(region), _)) => return Ok(region),
                Either::Right((None, local)) => return local.await,
            },
        };

        match local_result {
            Ok(region) => Ok(region),
            Err(error) => diversion.await.ok_or(error),
        }
    }

    /// Tries the fallback regions' buckets in turn, by fewest failures and then by latency. Returns the region that
    /// took the blob.
    async fn divert(
        &self,
        blob: &BlobRef,
        data: &Checksummed,
        fallback: &Fallback,
        targets: &Targets,
    ) -> Option<Region> {
        let shared = &self.shared;
        let regions = self.with_other_buckets(&fallback().await);
        let mut backends: Vec<_> = regions
            .into_iter()
            .filter_map(|region| shared.backends.get(region))
            .collect();
        backends.sort_by_cached_key(|backend| {
            (
                backend.breaker.failures(),
                backend.sightings.latency(backend.region).unwrap_or(Duration::MAX),
            )
        });
        for backend in backends {
            let renamed = BlobRef {
                id: BlobId {
                    origin: backend.region.0,
                    ..blob.id
                },
                ..blob.clone()
            };
            let put = async {
                // Fails unless the bucket is marked as that region's. In the put, `false` forbids replacing an object.
                shared.confirm(&backend).await?;
                targets
                    .record(backend.region, shared.put(&backend, &renamed, data, false))
                    .await
            };
            match put.await {
                Ok(region) => {
                    let bucket = backend.bucket.url();
                    tracing::info!(
                        blob = %renamed.id,
                        bucket,
                        "the local bucket is failing, so a blob was stored in another region's bucket"
                    );
                    // Cached even if written blobs usually are not, because reading it back would cross regions.
                    shared.cache_blob(&renamed, data, Purpose::Soon).await;
                    return Some(region);
                }
                Err(error) => tracing::debug!(%error, "cannot divert a blob to another bucket"),
            }
        }
        None
    }
}
