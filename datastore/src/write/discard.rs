//! Deletes, in the background, the objects that an [`crate::Uploader`] has put and that nothing will refer to. What it
//! cannot delete is left to the sweep.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use crate::{BlobId, BlobStore, ErrorClass, Region};

/// Deletions are collected for so long, and sent together.
const INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a bucket has not answered.
const RETRY_PAUSE: Duration = Duration::from_secs(5);
/// Most objects that wait, at about 50 bytes each.
const QUEUED_MAX: usize = 1 << 16;

/// The objects to delete, each in the bucket of its origin.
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
    due: BTreeMap<BlobId, Instant>,
    has_task: bool,
}

impl Discards {
    pub(crate) fn new(store: BlobStore) -> Arc<Discards> {
        let (queue, deleting, has_warned) = Default::default();
        Arc::new(Discards { store, runtime: Handle::current(), queue, deleting, has_warned })
    }

    /// Queues an object, which must never be put again.
    pub(crate) fn add(self: &Arc<Self>, id: BlobId, delay: Duration) {
        let mut queue = self.queue.lock();
        if queue.due.len() < QUEUED_MAX {
            queue.due.insert(id, Instant::now() + delay);
        }
        if !std::mem::replace(&mut queue.has_task, true) {
            drop(queue);
            self.runtime.spawn(run(Arc::downgrade(self)));
        }
    }

    /// Tries to delete the objects that are due by `until`, or all.
    pub(crate) async fn delete(&self, until: Option<Instant>) {
        let _deleting = self.deleting.lock().await;
        let mut by_origin: BTreeMap<Region, Vec<BlobId>> = BTreeMap::new();
        self.queue.lock().due.retain(|id, due| {
            let is_due = until.is_none_or(|until| *due <= until);
            if is_due {
                by_origin.entry(id.origin).or_default().push(*id);
            }
            !is_due
        });
        for (origin, ids) in by_origin {
            let backend = self.store.shared.backends.get(origin);
            for (id, error) in self.store.delete_in(&ids, backend.as_slice()).await {
                if error.class() == ErrorClass::Retry {
                    self.queue.lock().due.insert(id, Instant::now() + RETRY_PAUSE);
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
