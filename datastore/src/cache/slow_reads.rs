//! Puts a timeout on reads of the disk cache, because its disk can hang without any error while the bucket still works.
//!
//! An overdue read counts as a miss. Until that read has ended, the disk gets no further work, which would only block
//! more threads.

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::Cache;
use crate::{BlobRef, Part};

/// A read is overdue after this long: far more than a busy disk needs, and far less than a call's deadline.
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

    /// As [`Cache::read_direct`], on another thread and for a limited time.
    pub(crate) async fn read_direct_in_time(&self, blob: BlobRef) -> Option<Bytes> {
        self.in_time(move |cache| cache.read_direct(&blob)).await
    }

    async fn in_time(&self, read: impl FnOnce(&Cache) -> Option<Bytes> + Send + 'static) -> Option<Bytes> {
        let cache = self.clone();
        let mut reading = spawn_blocking(move || read(&cache));
        if let Ok(read) = timeout(READ_TIMEOUT, &mut reading).await {
            // A runtime that shuts down cancels the read. That counts as a miss, and the fetch that follows reports it.
            return read.ok().flatten();
        }

        let shared = self.shared.clone();
        if shared.overdue_reads.fetch_add(1, Ordering::Relaxed) == 0 {
            let folder = shared.config.folder.display();
            tracing::warn!(%folder, "the disk cache does not answer, so reads go to the bucket; check its disk");
        }
        // A blocking read cannot be cancelled, so a task waits for its end.
        tokio::spawn(async move {
            let _too_late = reading.await;
            shared.overdue_reads.fetch_sub(1, Ordering::Relaxed);
        });
        None
    }
}
