//! A cache's disk can hang without any error, while the bucket is sound.
//!
//! A read that is overdue counts as a miss. Until it has ended, the disk gets no further work, which would only hold more
//! threads.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Cache;
use crate::{BlobRef, Part};

/// Far more than a busy disk needs, and far less than a call's deadline.
const READ_TIMEOUT: Duration = Duration::from_secs(5);

impl Cache {
    /// True while a read is overdue.
    pub(crate) fn is_stalled(&self) -> bool {
        self.shared.overdue_reads.load(Ordering::Relaxed) > 0
    }

    /// As [`Cache::read`], on another thread and for a limited time.
    pub(crate) async fn read_in_time(&self, part: Part, range: Range<u32>) -> Option<Bytes> {
        self.in_time(move |cache| cache.read(part, range)).await
    }

    /// The same for [`Cache::read_direct`].
    pub(crate) async fn read_direct_in_time(&self, blob: BlobRef) -> Option<Bytes> {
        self.in_time(move |cache| cache.read_direct(&blob)).await
    }

    async fn in_time(&self, read: impl FnOnce(&Cache) -> Option<Bytes> + Send + 'static) -> Option<Bytes> {
        let cache = self.clone();
        let mut reading = spawn_blocking(move || read(&cache));
        if let Ok(read) = timeout(READ_TIMEOUT, &mut reading).await {
            // A runtime that shuts down has no threads for it any more; the fetch will say so.
            return read.ok().flatten();
        }

        let shared = self.shared.clone();
        if shared.overdue_reads.fetch_add(1, Ordering::Relaxed) == 0 {
            let folder = shared.config.folder.display();
            tracing::warn!(%folder, "the disk cache does not answer, so reads go to the bucket; check its disk");
        }
        tokio::spawn(async move {
            let _too_late = reading.await;
            shared.overdue_reads.fetch_sub(1, Ordering::Relaxed);
        });
        None
    }
}
