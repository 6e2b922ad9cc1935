//! Buffers for downloads and for reads of the disk cache.
//!
//! The kernel takes longer to provide new pages than a socket takes to fill them. The buffers of full-sized blobs are
//! therefore reused, through a small pool that the whole process shares.

use bytes::Bytes;
use parking_lot::Mutex;

use crate::block::has_blocks;
use crate::cache::PAGE_BYTES;
use crate::{BLOB_LEN_BYTES_MAX, FULL_BLOB_BYTES};

/// The capacity of every reusable buffer: the longest blob, and room to align it to a page.
const FULL_CAPACITY: usize = BLOB_LEN_BYTES_MAX as usize + PAGE_BYTES;
/// The pool keeps this many buffers. Few are enough, because readers free them about as fast as downloads need them.
const SPARES_MAX: usize = 2;

/// The pool. Its lock is only ever tried: in a forked child, the thread that holds it may not exist.
static SPARES: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// A byte buffer. A long one begins at a page boundary, as the disk cache's direct I/O requires.
#[derive(Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    /// The length of the padding in `bytes` that aligns the contents.
    start: usize,
}

impl Buffer {
    pub(super) fn with_capacity(len: usize) -> Buffer {
        Buffer::allocate(len, 0)
    }

    /// A buffer of `len` bytes, for the caller to overwrite. A reused one has its old bytes, which saves clearing it.
    pub(crate) fn of_len(len: usize) -> Buffer {
        Buffer::allocate(len, len)
    }

    fn allocate(len: usize, filled: usize) -> Buffer {
        let slack = if has_blocks(len) { PAGE_BYTES } else { 0 };
        let is_full = has_blocks(len) && len >= FULL_BLOB_BYTES as usize;
        let spare = is_full.then(|| SPARES.try_lock()?.pop()).flatten();
        let mut bytes = spare.unwrap_or_else(|| Vec::with_capacity(if is_full { FULL_CAPACITY } else { len + slack }));

        let start = bytes.as_ptr().align_offset(PAGE_BYTES).min(slack);
        bytes.resize(start + filled, 0);
        Buffer { bytes, start }
    }

    pub(super) fn len(&self) -> usize {
        self.as_ref().len()
    }

    pub(super) fn extend_from_slice(&mut self, piece: &[u8]) {
        self.bytes.extend_from_slice(piece);
    }

    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes[self.start..]
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.start..]
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.bytes.capacity() == FULL_CAPACITY
            && let Some(mut spares) = SPARES.try_lock()
            && spares.len() < SPARES_MAX
        {
            spares.push(std::mem::take(&mut self.bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
