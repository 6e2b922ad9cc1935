//! Buffers for downloads and for reads of the disk cache. Those of full blobs are reused, because the kernel takes longer to provide new pages than a
//! socket to fill them.

use bytes::Bytes;
use parking_lot::Mutex;

use crate::block::has_blocks;
use crate::cache::PAGE_BYTES;
use crate::{BLOB_LEN_BYTES_MAX, FULL_BLOB_BYTES};

const FULL_CAPACITY: usize = BLOB_LEN_BYTES_MAX as usize + PAGE_BYTES;
/// Readers free buffers about as fast as downloads need them.
const SPARES_MAX: usize = 2;

/// Never waited for: in a forked child, its holder may not exist.
static SPARES: Mutex<Vec<Vec<u8>>> = Mutex::new(Vec::new());

/// A long one begins on a page, for the disk cache's direct writes.
#[derive(Default)]
pub(crate) struct Buffer {
    bytes: Vec<u8>,
    start: usize,
}

impl Buffer {
    pub(super) fn with_capacity(len: usize) -> Buffer {
        Buffer::allocate(len, 0)
    }

    /// One to be overwritten. A reused one has its old bytes, which saves clearing it.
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
