//! Blobs and single blocks in memory, for their readers.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use lru::LruCache;
use tokio::time::Instant;

use crate::Part;

/// A blob that was fetched and not read to its end is kept for its reader for this long after its last use.
const UNREAD_TIMEOUT: Duration = Duration::from_secs(10);
/// Replaces `UNREAD_TIMEOUT` if there is a disk cache, from which the reader can get the blob again.
const UNREAD_TIMEOUT_WITH_DISK: Duration = Duration::from_secs(2);

/// Blobs that wait for their readers, and those that no disk cache has taken. Blobs that no reader needs are evicted first,
/// however recent: prefetched blobs arrive in any order and would otherwise evict those being read.
pub(crate) struct MemoryCache {
    /// Blobs not yet read to their end, with the time of their last use.
    blobs: LruCache<Part, (Instant, Bytes)>,
    /// Blobs that were read to their end, written by this process, or unused for [`UNREAD_TIMEOUT`].
    read: LruCache<Part, Bytes>,
    /// The total length of the blobs in `blobs` and `read`.
    bytes: usize,
    /// The total length of the blobs in `read`.
    read_bytes: usize,
    bytes_max: usize,
    unread_timeout: Duration,
}

impl MemoryCache {
    pub(crate) fn new(bytes_max: usize, has_disk: bool) -> MemoryCache {
        let unread_timeout = if has_disk {
            UNREAD_TIMEOUT_WITH_DISK
        } else {
            UNREAD_TIMEOUT
        };
        MemoryCache {
            blobs: LruCache::unbounded(),
            read: LruCache::unbounded(),
            bytes: 0,
            read_bytes: 0,
            bytes_max,
            unread_timeout,
        }
    }

    /// A range of a blob.
    pub(crate) fn get(&mut self, part: &Part, range: Range<u32>) -> Option<Bytes> {
        let slice = |data: &Bytes| data.slice(range.start as usize..range.end as usize);
        if let Some(data) = self.read.get(part) {
            return Some(slice(data));
        }
        let (used, data) = self.blobs.get_mut(part)?;
        *used = Instant::now();
        let found = slice(data);
        // An imported blob ends with a few bytes that only fix its checksum (the *trailer*), and that nobody reads. So
        // a read that gets this near to the end counts as the last.
        if range.end + blob::TRAILER_BYTES >= part.len_bytes() {
            self.mark_read(part);
        }
        Some(found)
    }

    pub(crate) fn contains(&self, part: &Part) -> bool {
        self.blobs.contains(part) || self.read.contains(part)
    }

    /// Bytes of blobs that are still to be read. Expires those unused for [`UNREAD_TIMEOUT`] first.
    pub(crate) fn unread_bytes(&mut self) -> usize {
        while let Some((part, (used, _))) = self.blobs.peek_lru()
            && used.elapsed() > self.unread_timeout
        {
            let part = *part;
            self.mark_read(&part);
        }
        self.bytes - self.read_bytes
    }

    /// Caches a blob, and then calls `trim` with `spare_bytes`. `is_wanted`: a reader needs the blob now or soon.
    pub(crate) fn insert(&mut self, part: Part, data: Bytes, spare_bytes: usize, is_wanted: bool) {
        if self.contains(&part) {
            return;
        }
        self.bytes += data.len();
        self.blobs.put(part, (Instant::now(), data));
        if !is_wanted {
            self.mark_read(&part);
        }
        self.trim(spare_bytes);
    }

    pub(crate) fn remove(&mut self, part: &Part) {
        self.mark_read(part);
        let len = self.read.pop(part).map_or(0, |data| data.len());
        self.bytes -= len;
        self.read_bytes -= len;
    }

    /// Unread blobs may take `spare_bytes` beyond the cache's own size.
    pub(crate) fn trim(&mut self, spare_bytes: usize) {
        let bytes_max = self.bytes_max + spare_bytes;
        while (self.bytes > bytes_max || self.read_bytes > self.bytes_max)
            && let Some((_, data)) = self.read.pop_lru()
        {
            self.bytes -= data.len();
            self.read_bytes -= data.len();
        }
        while self.bytes > bytes_max
            && let Some((_, (_, data))) = self.blobs.pop_lru()
        {
            self.bytes -= data.len();
        }
    }

    fn mark_read(&mut self, part: &Part) {
        if let Some((_, data)) = self.blobs.pop(part) {
            self.read_bytes += data.len();
            self.read.put(*part, data);
        }
    }
}
