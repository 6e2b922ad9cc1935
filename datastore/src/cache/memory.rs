//! Whole blobs in memory, for their readers.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::lru::Lru;
use crate::BlobRef;

/// A blob that was fetched and not read to its end is kept for its reader for so long after its last use.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Blobs that the disk cache could not take, or all if there is none. Blobs that no reader needs are evicted first,
/// however recent: prefetched blobs arrive in any order and would otherwise evict those being read.
pub(crate) struct MemoryCache {
    /// Blobs not yet read to their end, with the time of their last use.
    blobs: Lru<BlobRef, (Instant, Bytes)>,
    /// Blobs that were read to their end, written by this process, or unused for [`UNREAD_TIMEOUT`].
    read: Lru<BlobRef, Bytes>,
    bytes: usize,
    read_bytes: usize,
}

impl MemoryCache {
    pub(crate) fn new() -> MemoryCache {
        MemoryCache { blobs: Lru::new(), read: Lru::new(), bytes: 0, read_bytes: 0 }
    }

    /// A range of a blob.
    pub(crate) fn get(&mut self, blob: &BlobRef, range: Range<u32>) -> Option<Bytes> {
        let part = |data: &Bytes| data.slice(range.start as usize..range.end as usize);
        if let Some(data) = self.read.get(blob) {
            return Some(part(data));
        }
        let (used, data) = self.blobs.get(blob)?;
        *used = Instant::now();
        let found = part(data);
        if range.end == blob.len_bytes {
            self.mark_read(blob);
        }
        Some(found)
    }

    pub(crate) fn contains(&self, blob: &BlobRef) -> bool {
        self.blobs.peek(blob).is_some() || self.read.peek(blob).is_some()
    }

    /// Bytes of blobs that are still to be read. Expires those unused for [`UNREAD_TIMEOUT`] first.
    pub(crate) fn unread_bytes(&mut self) -> usize {
        while let Some((blob, (used, _))) = self.blobs.oldest()
            && used.elapsed() > UNREAD_TIMEOUT
        {
            let blob = *blob;
            self.mark_read(&blob);
        }
        self.bytes - self.read_bytes
    }

    /// Caches a blob. `is_wanted`: a reader needs it now or soon.
    pub(crate) fn insert(&mut self, blob: BlobRef, data: Bytes, bytes_max: usize, is_wanted: bool) {
        if self.contains(&blob) {
            return;
        }
        self.bytes += data.len();
        self.blobs.insert(blob, (Instant::now(), data));
        if !is_wanted {
            self.mark_read(&blob);
        }
        while self.bytes > bytes_max
            && let Some((_, data)) = self.read.pop_oldest()
        {
            self.bytes -= data.len();
            self.read_bytes -= data.len();
        }
        while self.bytes > bytes_max
            && let Some((_, (_, data))) = self.blobs.pop_oldest()
        {
            self.bytes -= data.len();
        }
    }

    fn mark_read(&mut self, blob: &BlobRef) {
        if let Some((_, data)) = self.blobs.remove(blob) {
            self.read_bytes += data.len();
            self.read.insert(*blob, data);
        }
    }
}
