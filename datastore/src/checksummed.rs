//! A blob's bytes with their checksums, which take one pass.
//!
//! A blob needs a CRC32C of the whole for the metadata and the store, one of each block for its table, and one of each
//! chunk for the disk cache. A CRC is linear, so that of a range follows from those of its parts. Only the *pages*, of
//! 4 KiB each, are therefore summed, and all other checksums are derived from theirs.

use std::ops::{Deref, Range};
use std::sync::{Arc, LazyLock, OnceLock};

use bytes::Bytes;

use crate::BlobRef;
use crate::cache::PAGE_BYTES;

/// What appending a page does to each value of each byte of a checksum. The effect on the whole checksum is the XOR of
/// the entries for its bytes. `crc32c_combine` would derive this anew for every page.
static PAGE_SHIFTS: LazyLock<[[u32; 256]; 4]> = LazyLock::new(|| {
    let zeros = [0; PAGE_BYTES];
    let of_zeros = checksum::crc32c(&zeros);
    let mut shifts = [[0; 256]; 4];
    for (position, row) in shifts.iter_mut().enumerate() {
        for (value, shift) in (0_u32..).zip(row) {
            *shift = checksum::crc32c_append(value << (8 * position), &zeros) ^ of_zeros;
        }
    }
    shifts
});

/// The checksum of two sequences of bytes in a row, of which the second consists of `second_pages` whole pages.
pub(crate) fn combine(first: u32, second: u32, second_pages: usize) -> u32 {
    let shifts = &*PAGE_SHIFTS;
    let mut shifted = first;
    for _ in 0..second_pages {
        let bytes = shifted.to_le_bytes().map(usize::from);
        shifted = shifts[0][bytes[0]] ^ shifts[1][bytes[1]] ^ shifts[2][bytes[2]] ^ shifts[3][bytes[3]];
    }
    shifted ^ second
}

/// Bytes whose pages are summed when a checksum is first needed. Clones share that work.
#[derive(Clone, Debug)]
pub(crate) struct Checksummed {
    bytes: Bytes,
    /// The checksum of each whole page.
    pages: Arc<OnceLock<Vec<u32>>>,
}

impl Checksummed {
    pub(crate) fn bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    pub(crate) fn crc32c(&self) -> u32 {
        self.crc32c_of(0..self.len())
    }

    /// Whether these bytes have the blob's length and checksum.
    pub(crate) fn are_of(&self, blob: &BlobRef) -> bool {
        self.len() == blob.len_bytes as usize && self.crc32c() == blob.crc32c
    }

    /// The checksum of each chunk. `chunk_bytes` is a multiple of a page.
    pub(crate) fn of_chunks(&self, chunk_bytes: usize) -> Arc<[u32]> {
        let starts = (0..self.len()).step_by(chunk_bytes);
        starts
            .map(|start| self.crc32c_of(start..self.len().min(start + chunk_bytes)))
            .collect()
    }

    /// `range` begins with a page.
    fn crc32c_of(&self, range: Range<usize>) -> u32 {
        let pages = self.pages.get_or_init(|| {
            let (whole_pages, _) = self.as_chunks::<PAGE_BYTES>();
            whole_pages.iter().map(|page| checksum::crc32c(page)).collect()
        });
        let whole_pages = range.start / PAGE_BYTES..range.end / PAGE_BYTES;
        let rest = &self[whole_pages.end * PAGE_BYTES..range.end];

        let of_pages = pages[whole_pages].iter().fold(0, |sum, page| combine(sum, *page, 1));
        if rest.is_empty() {
            of_pages
        } else {
            checksum::crc32c_append(of_pages, rest)
        }
    }
}

impl From<Bytes> for Checksummed {
    fn from(bytes: Bytes) -> Checksummed {
        Checksummed {
            bytes,
            pages: Arc::default(),
        }
    }
}

impl Deref for Checksummed {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::blob;

    proptest! {
        #[test]
        fn derived_checksums_are_those_of_the_bytes(
            pages in 0..40_usize,
            rest in prop_oneof![Just(0), 0..PAGE_BYTES],
            chunk_pages in 1..20_usize,
            sequence: u64,
        ) {
            let (blob, bytes) = blob(0, sequence, pages * PAGE_BYTES + rest);
            let data = Checksummed::from(bytes.clone());
            prop_assert!(data.are_of(&blob));

            let chunk_bytes = chunk_pages * PAGE_BYTES;
            let expected = Vec::from_iter(bytes.chunks(chunk_bytes).map(checksum::crc32c));
            prop_assert_eq!(&data.of_chunks(chunk_bytes)[..], expected);
        }
    }
}
