//! Slices: blobs whose content is a range of an object in a *source*, a bucket that does not belong to the cluster.
//!
//! An import reads no object, so it cannot know the checksum of a slice's content. But caches, copies and scrubs all
//! verify a blob by the checksum in its descriptor. So the import chooses that checksum, and whoever fetches the
//! content appends the four bytes that make it come true, the *trailer*. From then on a slice is verified like any other
//! blob, and no descriptor ever has to change.

use serde::{Deserialize, Serialize};

use crate::Tag;

/// The length of a slice's trailer.
pub const TRAILER_BYTES: u32 = 4;

/// The polynomial of CRC32C, with its bits reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// Where a slice's content is until a bucket of the cluster has it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slice {
    /// The object.
    pub object: SourceObject,
    /// The offset of the content in that object, in bytes.
    pub offset: u64,
    /// Data policies leave it alone while its file is an unchanged import. The descriptor's marker encodes this.
    #[serde(skip)]
    pub is_exempt: bool,
}

/// One version of an object in a source.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SourceObject {
    /// The name of the source.
    pub source: String,
    /// The object's key, from the top of its bucket.
    pub key: String,
    /// Its version.
    pub tag: Tag,
    /// Its length in bytes.
    pub size: u64,
}

impl SourceObject {
    /// The longest name of a source, in bytes.
    pub const SOURCE_BYTES_MAX: usize = 63;
    /// The longest key, in bytes. Each extent repeats it, and 1,024 extents must fit into one update.
    pub const KEY_BYTES_MAX: usize = 512;

    /// True if no name is empty or too long.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        (1..=Self::SOURCE_BYTES_MAX).contains(&self.source.len())
            && (1..=Self::KEY_BYTES_MAX).contains(&self.key.len())
            && (1..=Tag::BYTES_MAX).contains(&self.tag.len_bytes())
    }
}

/// The bytes that give `content` the checksum `crc32c` when they are appended to it.
#[must_use]
pub fn trailer(content: &[u8], crc32c: u32) -> [u8; TRAILER_BYTES as usize] {
    // A CRC takes four bytes in by adding them to its register, and then shifting that 32 times. Those shifts are undone
    // here, starting from the wanted result. A checksum is the complement of the register.
    let undo_shift = |register: u32, _| match register >> 31 {
        0 => register << 1,
        _ => (register ^ POLYNOMIAL) << 1 | 1,
    };
    let before_shifts = (0..32).fold(!crc32c, undo_shift);
    let after_content = !checksum::crc32c(content);
    (before_shifts ^ after_content).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn trailer_gives_any_content_any_checksum(content: Vec<u8>, wanted: u32) {
            let object = [&content[..], &trailer(&content, wanted)].concat();
            prop_assert_eq!(checksum::crc32c(&object), wanted);
        }
    }
}
