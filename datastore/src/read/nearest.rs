//! Decides in which order the buckets are asked for a blob.
//!
//! A blob's *origin* is the region whose bucket it was written to. A nearer bucket may have a copy, but asking a bucket
//! that has none costs a round trip. So requests in the background (*probes*) find out which buckets have an origin's
//! blobs, and how fast they answer.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use object_store::path::Path;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::bucket::backend::Backend;
use crate::store::StoreInner;
use crate::{BlobId, BlobStore, Region, Result};

/// A bucket is asked about one origin at most this often.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Where the buckets stand, as seen from this process.
#[derive(Clone, Debug, Default)]
pub struct Locality {
    /// The regions whose buckets are in the same cloud as this process.
    pub same_cloud: BTreeSet<Region>,
    /// This process's region uses another region's bucket.
    pub is_bucket_borrowed: bool,
}

/// What one bucket has answered about each origin's blobs.
#[derive(Default)]
pub(crate) struct Sightings(Mutex<BTreeMap<Region, Sighting>>);

struct Sighting {
    asked: Instant,
    /// The time that the answer took, if the bucket had the blob.
    latency: Option<Duration>,
}

impl Sightings {
    /// `None` unless the bucket had the last blob of this origin that it was asked for.
    pub(crate) fn latency(&self, origin: Region) -> Option<Duration> {
        self.0.lock().get(&origin)?.latency
    }

    pub(crate) fn note(&self, origin: Region, latency: Option<Duration>) {
        self.0
            .lock()
            .entry(origin)
            .and_modify(|sighting| sighting.latency = latency);
    }

    /// Returns true if a probe for this origin is due, and then records it as begun.
    fn begin_probe(&self, origin: Region) -> bool {
        let mut all = self.0.lock();
        let is_due = all
            .get(&origin)
            .is_none_or(|last| last.asked.elapsed() >= PROBE_INTERVAL);
        if is_due {
            let latency = all.get(&origin).and_then(|last| last.latency);
            all.insert(
                origin,
                Sighting {
                    asked: Instant::now(),
                    latency,
                },
            );
        }
        is_due
    }
}

impl BlobStore {
    /// Tells the store where the buckets stand.
    pub fn set_locality(&self, locality: Locality) {
        *self.shared.locality.lock() = locality;
    }

    /// Whether a region's bucket stands in another region than this process.
    #[must_use]
    pub fn is_far(&self, region: Region) -> bool {
        self.shared.is_far(region)
    }

    /// Whether a region's bucket has an object of this name, whatever its bytes are.
    pub async fn has_object(&self, id: BlobId, region: Region) -> Result<bool> {
        let backend = self
            .shared
            .backends
            .get(region)
            .ok_or(crate::Error::NoBucket { region })?;
        self.shared
            .ask_once(
                &backend,
                "read",
                0,
                backend.bucket.exists(&Path::from(id.object_path())),
            )
            .await
    }
}

impl StoreInner {
    /// All buckets in the order in which they are asked: ours, those known to have the origin's blobs by their speed,
    /// the origin's, the others. Those of our cloud come before all other far ones: a miss costs less than the bytes.
    pub(crate) fn ranked(&self, origin: Region) -> Vec<Arc<Backend>> {
        let mut backends = self.backends.all();
        let same_cloud = &self.locality.lock().same_cloud;
        backends.sort_by_cached_key(|backend| {
            let latency = backend.sightings.latency(origin).unwrap_or(Duration::MAX);
            (
                backend.region != self.local,
                !same_cloud.contains(&backend.region),
                latency,
                backend.region != origin,
            )
        });
        backends
    }

    fn is_far(&self, region: Region) -> bool {
        region != self.local || self.locality.lock().is_bucket_borrowed
    }

    /// Records that bytes of a blob have come from this region's bucket, as the next ones of its origin probably will.
    pub(crate) fn note_sender(&self, id: BlobId, region: Region) {
        self.with_ahead(Region(id.origin), |ahead| ahead.set_far(self.is_far(region)));
        if region != self.local {
            self.probe(id);
        }
    }

    /// A blob has come from far away: asks the far buckets whether they have it, if there is a choice.
    fn probe(&self, id: BlobId) {
        let mut far = self.backends.all();
        far.retain(|backend| backend.region != self.local);
        if far.len() < 2 {
            return;
        }
        for backend in far
            .into_iter()
            .filter(|backend| backend.sightings.begin_probe(Region(id.origin)))
        {
            tokio::spawn(async move {
                let (began, path) = (Instant::now(), Path::from(id.object_path()));
                let found = backend
                    .request(began + PROBE_INTERVAL, 0, backend.bucket.exists(&path))
                    .await;
                backend.sightings.note(
                    Region(id.origin),
                    matches!(found, Some(Ok(true))).then(|| began.elapsed()),
                );
            });
        }
    }
}
