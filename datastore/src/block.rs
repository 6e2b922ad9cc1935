//! Blocks: the parts of a blob that can be fetched, verified and cached by themselves.
//!
//! The metadata have one checksum per blob. Each object carries the checksums of its blocks as user metadata, which come
//! with the reply to a ranged request. That table is not trusted: its checksums must combine to the blob's.

use std::ops::Range;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cache::PAGE_BYTES;
use crate::checksummed::{Checksummed, combine};
use crate::{BLOB_LEN_BYTES_MAX, BlobId, BlobRef};

/// The length of every block but a blob's last. Stored tables depend on it.
pub(crate) const BLOCK_BYTES: u32 = 64 << 10;
const BLOCK_PAGES: usize = BLOCK_BYTES as usize / PAGE_BYTES;
/// A blob up to this length is always fetched whole: a part of it would take no less time.
const WHOLE_BYTES_MAX: u32 = 4 * BLOCK_BYTES;
/// The name of the user metadata. Azure allows no hyphens, and some proxies drop headers with underscores.
pub(crate) const TABLE_ATTRIBUTE: &str = "blockcrc32c";
/// Hexadecimal digits per checksum in that attribute.
const DIGITS: usize = 8;

/// True if a blob of this length is stored with a table.
pub(crate) fn has_blocks(len_bytes: usize) -> bool {
    (WHOLE_BYTES_MAX as usize + 1..=BLOB_LEN_BYTES_MAX as usize).contains(&len_bytes)
}

/// The smallest range of whole blocks that contains `range`, which lies within the blob.
pub(crate) fn widen(blob: &BlobRef, range: &Range<u32>) -> Range<u32> {
    range.start - range.start % BLOCK_BYTES..range.end.next_multiple_of(BLOCK_BYTES).min(blob.len_bytes)
}

/// The CRC32C of each block of one blob. Cheap to clone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<u32>", into = "Vec<u32>")]
pub struct BlockTable(Arc<[u32]>);

impl BlockTable {
    pub(crate) fn of(blob: &Checksummed) -> BlockTable {
        BlockTable(blob.of_chunks(BLOCK_BYTES as usize))
    }

    pub(crate) fn encode(&self) -> String {
        self.0
            .iter()
            .map(|sum| format!("{sum:08x}"))
            .collect::<Vec<_>>()
            .concat()
    }

    pub(crate) fn decode(text: &str) -> Option<BlockTable> {
        let sum = |digits| u32::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
        text.as_bytes()
            .chunks(DIGITS)
            .map(sum)
            .collect::<Option<_>>()
            .map(BlockTable)
    }

    /// True if this is the table of `blob`. It then detects damage as well as the blob's own checksum does.
    pub(crate) fn describes(&self, blob: &BlobRef) -> bool {
        let Some((last, full)) = self.0.split_last() else {
            return false;
        };
        if self.0.len() != blob.len_bytes.div_ceil(BLOCK_BYTES) as usize {
            return false;
        }

        // Combine the blocks' checksums into that of the whole blob. Only the last block may be short.
        let before = full.iter().fold(0, |sum, block| combine(sum, *block, BLOCK_PAGES));
        let whole = match blob.len_bytes % BLOCK_BYTES {
            0 => combine(before, *last, BLOCK_PAGES),
            rest => checksum::crc32c_combine(before, *last, rest as usize),
        };
        whole == blob.crc32c
    }

    /// True if `data` are the blocks in `range`, as [`widen`] gives it.
    pub(crate) fn matches(&self, range: &Range<u32>, data: &[u8]) -> bool {
        let mut blocks = data
            .chunks(BLOCK_BYTES as usize)
            .zip((range.start / BLOCK_BYTES) as usize..);
        data.len() == range.len() && blocks.all(|(block, at)| self.0.get(at) == Some(&checksum::crc32c(block)))
    }
}

impl From<Vec<u32>> for BlockTable {
    fn from(sums: Vec<u32>) -> BlockTable {
        BlockTable(sums.into())
    }
}

impl From<BlockTable> for Vec<u32> {
    fn from(table: BlockTable) -> Vec<u32> {
        table.0.to_vec()
    }
}

/// The unit of caching: a whole blob, or one of its blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Part {
    // The blob's descriptor without its kind, which a cache does not need and would have to keep in memory.
    blob_id: BlobId,
    blob_len_bytes: u32,
    blob_crc32c: u32,
    /// The block's index, or `None` for the whole blob.
    pub(crate) block: Option<u8>,
}

/// Identifies a [`Part`] whatever the blob's length and checksum are said to be.
pub(crate) type PartId = (BlobId, Option<u8>);

impl Part {
    /// The blocks that overlap a range within a blob that [has blocks](has_blocks).
    pub(crate) fn blocks(blob: &BlobRef, range: &Range<u32>) -> impl Iterator<Item = Part> + use<> {
        let whole = Part::from(blob);
        (range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES)).map(move |at| Part {
            block: Some(at as u8),
            ..whole
        })
    }

    /// The blob, as far as a cache knows it.
    pub(crate) fn blob(&self) -> BlobRef {
        BlobRef::new(self.blob_id, self.blob_len_bytes, self.blob_crc32c)
    }

    /// Another part of the same blob.
    pub(crate) fn with_block(self, block: Option<u8>) -> Part {
        Part { block, ..self }
    }

    pub(crate) fn id(&self) -> PartId {
        (self.blob_id, self.block)
    }

    /// The part's offset in its blob.
    pub(crate) fn start(&self) -> u32 {
        self.block.map_or(0, |block| u32::from(block) * BLOCK_BYTES)
    }

    pub(crate) fn len_bytes(&self) -> u32 {
        self.block.map_or(self.blob_len_bytes, |_| {
            BLOCK_BYTES.min(self.blob_len_bytes - self.start())
        })
    }

    /// The overlap with a range of the blob, as a range of this part.
    pub(crate) fn clip(&self, range: &Range<u32>) -> Range<u32> {
        range.start.saturating_sub(self.start())..(range.end - self.start()).min(self.len_bytes())
    }
}

impl From<&BlobRef> for Part {
    fn from(blob: &BlobRef) -> Part {
        Part {
            blob_id: blob.id,
            blob_len_bytes: blob.len_bytes,
            blob_crc32c: blob.crc32c,
            block: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::blob;

    #[test]
    fn table_has_its_stored_form() {
        let data = [vec![0; BLOCK_BYTES as usize], b"123456789".to_vec()].concat();
        assert_eq!(
            BlockTable::of(&bytes::Bytes::from(data).into()).encode(),
            "72c0c4a4e3069283"
        );
    }

    #[test]
    fn table_describes_only_its_own_blob() {
        for len in [1, BLOCK_BYTES, BLOCK_BYTES + 1, 5 * BLOCK_BYTES - 1, BLOB_LEN_BYTES_MAX] {
            let (blob, data) = blob(0, 1, len as usize);
            let table = BlockTable::of(&data.into());
            assert!(table.describes(&blob), "{len}");
            assert_eq!(BlockTable::decode(&table.encode()), Some(table.clone()));
            let sums = Vec::from(table);
            for at in 0..sums.len() {
                let mut wrong = sums.clone();
                wrong[at] ^= 1 << (at % 32);
                assert!(!BlockTable::from(wrong).describes(&blob), "{len}: block {at}");
            }
            assert!(!BlockTable::from(sums[1..].to_vec()).describes(&blob));
            assert!(!BlockTable::from([&[0], &sums[..]].concat()).describes(&blob));
        }
        assert_eq!(BlockTable::decode("0000000é0000000"), None);
    }
}
