//! Fetches blobs before they are read, with the requests and memory that readers leave unused.
//!
//! A *guess* is a speculative prefetch of a blob that no reader is heading for. Guesses are allowed only if they are
//! cheap, or while most of what was fetched gets read.

use std::time::Duration;

use super::ahead::ReadAhead;
use super::backlog::IsWanted;
use crate::cache::Purpose;
use crate::{BlobRef, BlobStore, Cache, FULL_BLOB_BYTES, Region};

const SETTLE_POLL_INTERVAL: Duration = Duration::from_millis(1);

impl BlobStore {
    /// How many bytes to fetch ahead of a sequential reader that is at `blob`: those of `blobs_min` full blobs, or more
    /// where that helps.
    #[must_use]
    pub fn window_bytes(&self, blob: &BlobRef, blobs_min: usize) -> u64 {
        let blobs = (blobs_min > 0).then(|| {
            self.shared
                .with_ahead(Region(blob.id.origin), |ahead| ahead.blobs(blobs_min))
        });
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
        self.shared.flights.lock().len() + self.shared.block_flights.lock().len()
            >= self.shared.limits.requests_max * 3 / 4
    }

    /// Starts fetching a blob that will be needed soon, unless it is cached or in flight. Returns false if it cannot
    /// start now: the fetch budget is used up, or the blob would evict an unread one.
    pub fn prefetch(&self, blob: &BlobRef) -> bool {
        if !self.lacks(blob) || self.shared.is_fetching(blob) {
            return true;
        }
        let in_flight = self.shared.bytes_in_flight();
        let fits = in_flight == 0 || in_flight + blob.len_bytes as usize <= self.shared.limits.fetch_bytes_max;
        let may_start = fits && self.shared.has_room(blob.len_bytes as usize);
        if may_start {
            drop(self.shared.fetch(blob, Purpose::Later));
        }
        may_start
    }

    /// Fetches a blob that may be needed, if the [guess is affordable](BlobStore::may_guess). Waits for its turn, and
    /// until the blob is cached. A failure is left for the reader to meet.
    pub async fn load(&self, blob: &BlobRef) {
        self.load_for(blob, Purpose::Later, None).await;
    }

    /// With `Later`, the blob also stays in memory if there is room.
    pub(super) async fn load_for(&self, blob: &BlobRef, purpose: Purpose, is_wanted: Option<IsWanted>) {
        if !self.lacks(blob) || self.shared.is_fetching(blob) {
            return self.shared.await_stored(blob).await;
        }
        let _turn = self.shared.guess_permits.acquire_many(blob.len_bytes).await;
        let is_wanted = is_wanted.is_none_or(|is_wanted| is_wanted());
        if !is_wanted || !self.lacks(blob) || !self.may_guess(blob) {
            return;
        }

        // With a disk cache, a guess can wait there, so it leaves most of the memory to sequential readers.
        let has_disk = self.cache().is_some_and(|cache| !cache.is_failing());
        let reserved = if has_disk {
            self.shared.limits.fetch_bytes_max / 4
        } else {
            0
        };
        let has_room = self.shared.has_room(blob.len_bytes as usize + reserved);
        let purpose = match (has_disk, has_room) {
            (true, true) => purpose,
            (true, false) => Purpose::Perhaps,
            (false, true) => Purpose::Later,
            (false, false) => return,
        };
        self.shared.fetch(blob, purpose).wait_until_stored().await;
    }

    /// Whether a blob may be fetched that no reader is heading for: if that costs nothing, or while most of what was
    /// fetched gets read.
    #[must_use]
    pub fn may_guess(&self, blob: &BlobRef) -> bool {
        let at_stake = self.shared.bytes_in_flight() as u64 + u64::from(blob.len_bytes);
        self.is_free(blob) || self.shared.usage.lock().affords(at_stake)
    }

    /// Whether a blob would probably come from within the region, and the disk cache has room for it.
    #[must_use]
    pub fn is_free(&self, blob: &BlobRef) -> bool {
        self.shared.with_ahead(Region(blob.id.origin), ReadAhead::is_far) == Some(false)
            && !self.shared.comes_from_source(blob)
            && self.cache().is_some_and(Cache::has_room)
    }

    /// The bytes that were fetched since the start, and that nobody has read.
    #[must_use]
    pub fn unread_bytes(&self) -> u64 {
        self.shared.usage.lock().unread_bytes
    }

    /// Drops the queued guesses, and waits until the fetches that are under way have reached the cache.
    pub async fn settle(&self) {
        self.shared.backlog.lock().clear();
        while !self.shared.flights.lock().is_empty() || !self.shared.block_flights.lock().is_empty() {
            tokio::time::sleep(SETTLE_POLL_INTERVAL).await;
        }
    }

    pub(super) fn lacks(&self, blob: &BlobRef) -> bool {
        blob.len_bytes <= self.shared.limits.blob_len_bytes_max && !self.shared.is_cached(blob.into())
    }
}
