//! Buffers for blobs that are being written, downloaded or read from the disk cache.
//!
//! The kernel takes longer to provide new pages than a socket takes to fill them. The buffers of full-sized blobs are
//! therefore reused, through a pool that the whole process shares.
//!
//! A reused buffer takes all of its memory, however little is put into it. So the pool bounds all its buffers, both
//! the *lent* and the *spare* ones. Further buffers come from the allocator, and go back to it.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;

use crate::block::has_blocks;
use crate::cache::PAGE_BYTES;
use crate::{BLOB_LEN_BYTES_MAX, FULL_BLOB_BYTES};

/// The capacity of every reusable buffer: the longest blob, and room to align it to a page.
const FULL_CAPACITY: usize = BLOB_LEN_BYTES_MAX as usize + PAGE_BYTES;
/// The size of a pool that nobody [tends](Buffer::tend_pool), and whose spares therefore stay.
const UNTENDED_BUFFERS_MAX: usize = 4;
/// A spare that has not been needed for this long is freed.
const SPARE_AGE_MAX: Duration = Duration::from_secs(2);

static POOL: Pool = Pool::new();

struct Pool {
    /// The oldest first. The lock is only ever tried: in a forked child, the thread that holds it may not exist.
    spares: Mutex<Vec<Spare>>,
    /// The number of lent and spare buffers.
    buffers: AtomicUsize,
    buffers_max: AtomicUsize,
}

struct Spare {
    bytes: Vec<u8>,
    since: Instant,
}

impl Pool {
    const fn new() -> Pool {
        Pool {
            spares: Mutex::new(Vec::new()),
            buffers: AtomicUsize::new(0),
            buffers_max: AtomicUsize::new(UNTENDED_BUFFERS_MAX),
        }
    }

    /// `None` if all buffers are lent.
    fn lend(&self) -> Option<Vec<u8>> {
        let mut spares = self.spares.try_lock()?;
        if let Some(spare) = spares.pop() {
            return Some(spare.bytes);
        }
        if self.buffers.load(Ordering::Relaxed) >= self.buffers_max.load(Ordering::Relaxed) {
            return None;
        }
        self.buffers.fetch_add(1, Ordering::Relaxed);
        drop(spares);
        Some(Vec::with_capacity(FULL_CAPACITY))
    }

    fn take_back(&self, bytes: Vec<u8>) {
        match self.spares.try_lock() {
            Some(mut spares) if bytes.capacity() == FULL_CAPACITY => spares.push(Spare {
                bytes,
                since: Instant::now(),
            }),
            _ => _ = self.buffers.fetch_sub(1, Ordering::Relaxed),
        }
    }

    fn tend(&self, buffers_max: usize, now: Instant) {
        self.buffers_max.fetch_max(buffers_max, Ordering::Relaxed);
        let Some(mut spares) = self.spares.try_lock() else {
            return;
        };
        let old_count = spares.partition_point(|spare| now.saturating_duration_since(spare.since) > SPARE_AGE_MAX);
        spares.drain(..old_count);
        self.buffers.fetch_sub(old_count, Ordering::Relaxed);
    }
}

/// A byte buffer. A long one begins at a page boundary, as the disk cache's direct I/O requires.
#[derive(Default)]
pub struct Buffer {
    bytes: Vec<u8>,
    /// The length of the padding in `bytes` that aligns the contents.
    start: usize,
    /// `bytes` belong to the pool.
    is_lent: bool,
}

impl Buffer {
    /// Lets the pool have up to `bytes_max`, and frees the spares that it no longer needs. Call it every few seconds.
    pub fn tend_pool(bytes_max: usize) {
        POOL.tend(bytes_max / FULL_CAPACITY, Instant::now());
    }

    /// An empty buffer with room for `len` bytes.
    #[must_use]
    pub fn with_capacity(len: usize) -> Buffer {
        Buffer::allocate(len, 0)
    }

    /// A buffer of `len` bytes, for the caller to overwrite. A reused one has its old bytes, which saves clearing it.
    pub(crate) fn of_len(len: usize) -> Buffer {
        Buffer::allocate(len, len)
    }

    fn allocate(len: usize, filled: usize) -> Buffer {
        let slack = if has_blocks(len) { PAGE_BYTES } else { 0 };
        let is_full = has_blocks(len) && len >= FULL_BLOB_BYTES as usize;
        let lent = if is_full { POOL.lend() } else { None };
        let is_lent = lent.is_some();
        let mut bytes = lent.unwrap_or_else(|| Vec::with_capacity(len + slack));

        let start = bytes.as_ptr().align_offset(PAGE_BYTES).min(slack);
        bytes.resize(start + filled, 0);
        Buffer { bytes, start, is_lent }
    }

    /// Makes room for a full blob, so that the contents need not move again.
    pub fn reserve_blob(&mut self) {
        if self.bytes.capacity() - self.start < FULL_BLOB_BYTES as usize {
            let mut full = Buffer::with_capacity(FULL_BLOB_BYTES as usize);
            full.extend_from_slice(self);
            *self = full;
        }
    }

    /// Appends bytes. Beyond its capacity the buffer grows, and may lose its alignment.
    pub fn extend_from_slice(&mut self, piece: &[u8]) {
        self.bytes.extend_from_slice(piece);
    }

    /// Keeps only the first `len` bytes.
    pub fn truncate(&mut self, len: usize) {
        self.bytes.truncate(self.start + len);
    }

    /// The contents, without a copy. The buffer is reused once they are dropped.
    #[must_use]
    pub fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl From<&[u8]> for Buffer {
    fn from(bytes: &[u8]) -> Buffer {
        let mut buffer = Buffer::with_capacity(bytes.len());
        buffer.extend_from_slice(bytes);
        buffer
    }
}

impl Deref for Buffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl DerefMut for Buffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Clone for Buffer {
    fn clone(&self) -> Buffer {
        Buffer::from(&self[..])
    }
}

impl PartialEq for Buffer {
    fn eq(&self, other: &Buffer) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Buffer {}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Buffer({} bytes)", self.len())
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.is_lent {
            POOL.take_back(std::mem::take(&mut self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pool_bounds_lent_and_spare_buffers_together_and_frees_idle_ones() {
        let pool = Pool::new();
        pool.tend(6, Instant::now());
        let lent = Vec::from_iter(std::iter::from_fn(|| pool.lend()));
        assert_eq!(lent.len(), 6);

        lent.into_iter().for_each(|bytes| pool.take_back(bytes));
        let _in_use = pool.lend();
        assert_eq!(pool.spares.lock().len(), 5);
        pool.tend(6, Instant::now() + 2 * SPARE_AGE_MAX);
        assert!(pool.spares.lock().is_empty());
        assert_eq!(std::iter::from_fn(|| pool.lend()).count(), 5);
    }

    #[test]
    fn reused_buffer_begins_on_a_page_and_has_only_the_new_bytes() {
        for piece in [&b"the first blob"[..], b"second"] {
            let mut buffer = Buffer::with_capacity(FULL_BLOB_BYTES as usize);
            buffer.extend_from_slice(piece);
            let bytes = buffer.freeze();
            assert_eq!((bytes.as_ptr().addr() % PAGE_BYTES, &bytes[..]), (0, piece));
        }
    }
}
