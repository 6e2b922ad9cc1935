//! Which far bucket to ask first. A bucket that is nearer than a blob's origin may have a copy, but asking one that has
//! none costs a round trip. So requests in the background find out which buckets have an origin's blobs, and how fast
//! they answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use object_store::path::Path;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::bucket::backend::Backend;
use crate::store::StoreInner;
use crate::{BlobId, Region};

/// A bucket is asked about one origin at most this often.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);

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
        self.0.lock().entry(origin).and_modify(|sighting| sighting.latency = latency);
    }

    fn begin_probe(&self, origin: Region) -> bool {
        let mut all = self.0.lock();
        let is_due = all.get(&origin).is_none_or(|last| last.asked.elapsed() >= PROBE_INTERVAL);
        if is_due {
            let latency = all.get(&origin).and_then(|last| last.latency);
            all.insert(origin, Sighting { asked: Instant::now(), latency });
        }
        is_due
    }
}

impl StoreInner {
    /// All buckets in the order in which they are asked: ours, those known to have the origin's blobs by their speed,
    /// the origin's, the others.
    pub(crate) fn ranked(&self, origin: Region) -> Vec<Arc<Backend>> {
        let mut backends = self.backends.all();
        backends.sort_by_cached_key(|backend| {
            let latency = backend.sightings.latency(origin).unwrap_or(Duration::MAX);
            (backend.region != self.local, latency, backend.region != origin)
        });
        backends
    }

    /// A blob has come from far away: asks the far buckets whether they have it, if there is a choice.
    pub(crate) fn probe(&self, id: BlobId) {
        let mut far = self.backends.all();
        far.retain(|backend| backend.region != self.local);
        if far.len() < 2 {
            return;
        }
        for backend in far.into_iter().filter(|backend| backend.sightings.begin_probe(id.origin)) {
            tokio::spawn(async move {
                let (began, path) = (Instant::now(), Path::from(id.object_path()));
                let found = backend.request(began + PROBE_INTERVAL, 0, backend.bucket.exists(&path)).await;
                backend.sightings.note(id.origin, matches!(found, Some(Ok(true))).then(|| began.elapsed()));
            });
        }
    }
}
