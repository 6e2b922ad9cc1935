//! Deletes, in the background, the objects that an [`crate::Uploader`] has put and that nothing will refer to. An
//! object that cannot be deleted is left to the *sweep*, the cluster's periodic search for unreferenced objects.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::{BlobId, BlobStore, ErrorClass, Region};

/// Deletions are collected for this long, and sent together.
const INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a bucket has not answered.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Most objects that wait, at about 50 bytes each.
const QUEUED_MAX: usize = 1 << 16;

/// Most far puts that are remembered: those of 256 GiB in whole blobs.
const OFFERS_MAX: usize = 1 << 16;

/// The latest *offers*: puts into other regions' buckets that were made before an update named the blob.
#[derive(Default)]
pub(crate) struct Offers(Mutex<VecDeque<(BlobId, Region)>>);

impl Offers {
    pub(crate) fn note(&self, id: BlobId, target: Region) {
        let mut offers = self.0.lock();
        if offers.len() == OFFERS_MAX {
            offers.pop_front();
        }
        offers.push_back((id, target));
    }

    fn take(&self, ids: &BTreeSet<BlobId>) -> Vec<(BlobId, Region)> {
        let mut offers = self.0.lock();
        let taken = offers.iter().copied().filter(|(id, _)| ids.contains(id)).collect();
        offers.retain(|(id, _)| !ids.contains(id));
        taken
    }
}

/// The objects to delete: in the bucket of their origin, and wherever they were [offered](Offers).
pub(crate) struct Discards {
    store: BlobStore,
    /// Blobs are also abandoned on threads outside the runtime.
    runtime: Handle,
    queue: Mutex<Queue>,
    /// Held while objects are taken from the queue and not yet deleted.
    deleting: tokio::sync::Mutex<()>,
    has_warned: AtomicBool,
}

#[derive(Default)]
struct Queue {
    /// When each blob is to be deleted from each region's bucket.
    due: BTreeMap<(BlobId, Region), Instant>,
    has_task: bool,
}

impl Discards {
    pub(crate) fn new(store: BlobStore) -> Arc<Discards> {
        let (queue, deleting, has_warned) = Default::default();
        Arc::new(Discards {
            store,
            runtime: Handle::current(),
            queue,
            deleting,
            has_warned,
        })
    }

    /// Queues an object, which must never be put again.
    pub(crate) fn add(self: &Arc<Self>, id: BlobId, delay: Duration) {
        let mut queue = self.queue.lock();
        if queue.due.len() < QUEUED_MAX {
            queue.due.insert((id, Region(id.origin)), Instant::now() + delay);
        }
        if !std::mem::replace(&mut queue.has_task, true) {
            drop(queue);
            self.runtime.spawn(run(Arc::downgrade(self)));
        }
    }

    /// Tries to delete the objects that are due by `until`, or all.
    pub(crate) async fn delete(&self, until: Option<Instant>) {
        let _deleting = self.deleting.lock().await;
        let is_due = |_: &_, due: &mut Instant| until.is_none_or(|until| *due <= until);
        let mut objects = Vec::from_iter(self.queue.lock().due.extract_if(.., is_due).map(|(object, _)| object));
        if objects.is_empty() {
            return;
        }

        // A far put may still be under way, so its object is deleted a second time.
        let offered = self
            .store
            .shared
            .offers
            .take(&objects.iter().map(|(id, _)| *id).collect());
        let again = Instant::now() + self.store.shared.limits.stall_timeout;
        self.queue
            .lock()
            .due
            .extend(offered.iter().map(|object| (*object, again)));
        objects.extend(offered);

        let mut by_region: BTreeMap<Region, Vec<BlobId>> = BTreeMap::new();
        objects
            .into_iter()
            .for_each(|(id, region)| by_region.entry(region).or_default().push(id));
        for (region, ids) in by_region {
            let backend = self.store.shared.backends.get(region);
            for (id, error) in self.store.delete_in(&ids, backend.as_slice()).await {
                if error.class() == ErrorClass::Retry {
                    self.queue.lock().due.insert((id, region), Instant::now() + RETRY_PAUSE);
                } else if !self.has_warned.swap(true, Ordering::Relaxed) {
                    tracing::warn!(
                        %error,
                        "unused blobs stay until the sweep finds them; check that this mount's credentials permit \
                         deletion"
                    );
                }
            }
        }
    }
}

async fn run(discards: Weak<Discards>) {
    loop {
        sleep(INTERVAL).await;
        let Some(discards) = discards.upgrade() else { return };
        discards.delete(Some(Instant::now())).await;
        let mut queue = discards.queue.lock();
        if queue.due.is_empty() {
            queue.has_task = false;
            return;
        }
    }
}
