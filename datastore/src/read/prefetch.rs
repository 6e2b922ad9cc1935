//! Fetches blobs before they are read, with the requests and memory that readers leave.

use crate::{BlobRef, BlobStore, FULL_BLOB_BYTES};

impl BlobStore {
    /// How many bytes to fetch ahead of a sequential reader that is at `blob`: those of `blobs_min` full blobs, or more
    /// where that helps.
    #[must_use]
    pub fn window_bytes(&self, blob: &BlobRef, blobs_min: usize) -> u64 {
        let blobs = (blobs_min > 0).then(|| self.shared.with_ahead(blob.id.origin, |ahead| ahead.blobs(blobs_min)));
        blobs.flatten().unwrap_or(blobs_min) as u64 * u64::from(FULL_BLOB_BYTES)
    }

    /// The bytes that the local cache can hold.
    #[must_use]
    pub fn cache_bytes(&self) -> u64 {
        self.shared.limits.cache_bytes(self.cache())
    }

    /// True while so many blobs are being fetched that more would hold up readers.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        self.shared.flights.lock().len() >= self.shared.limits.requests_max * 3 / 4
    }

    /// Starts fetching a blob that will be needed soon, unless it is cached or in flight. Returns false if it cannot
    /// start now: the fetch budget is used up, or the blob would evict an unread one.
    pub fn prefetch(&self, blob: &BlobRef) -> bool {
        if !self.lacks(blob) || self.shared.is_fetching(blob) {
            return true;
        }
        let in_flight = self.shared.bytes_in_flight();
        let fits = in_flight == 0 || in_flight + blob.len_bytes as usize <= self.shared.limits.fetch_bytes_max;
        let may_start = fits && self.shared.has_room(blob);
        if may_start {
            drop(self.shared.fetch(blob));
        }
        may_start
    }

    /// As [`BlobStore::prefetch`], but waits for its turn and for the blob. A failure is left for the reader to meet.
    pub async fn load(&self, blob: &BlobRef) {
        if self.lacks(blob) && self.shared.has_room(blob) {
            let _ = self.shared.fetch(blob).await;
        }
    }

    fn lacks(&self, blob: &BlobRef) -> bool {
        blob.len_bytes <= self.shared.limits.blob_len_bytes_max && !self.shared.is_cached(blob.into())
    }
}
