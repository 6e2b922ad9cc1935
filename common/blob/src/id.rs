//! The name of a blob, and the path of its object in a bucket.
//!
//! A writer names its blobs without asking anybody: a name consists of its region, its *session* (a client's unique
//! identity) and a counter. The name also carries the file's *label*, the number of the subvolume (a directory tree
//! with its own quota) that the file belongs to.
//!
//! The counter's top bits are the *bucket generation*: how many changes of bucket the writer knew of when it chose the
//! name. A group can thus tell that a blob may have gone to a bucket which has been replaced.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Label;

/// The low bits of [`BlobId::sequence`] that hold the writer's counter.
const COUNTER_BITS: u32 = 40;
/// The low bits of the counter, which count the blobs within one bucket generation.
const SERIAL_BITS: u32 = 33;

/// The name of an immutable blob, unique for ever: a writer session never uses a sequence number twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobId {
    /// The region whose bucket got it first, by its number in the cluster.
    pub origin: u16,
    /// The session that wrote it.
    pub writer: u64,
    /// In the high bits the label of the file for which the blob was written, in the low bits the session's counter.
    pub sequence: u64,
}

impl BlobId {
    /// The folder of all blobs in a bucket.
    pub const FOLDER: &'static str = "blobs";
    /// The highest bucket generation that a name can hold.
    pub const BUCKET_GENERATION_MAX: u8 = (1 << (COUNTER_BITS - SERIAL_BITS)) - 1;

    /// A blob's name from its parts.
    #[must_use]
    pub fn new(origin: u16, writer: u64, sequence: u64) -> BlobId {
        BlobId {
            origin,
            writer,
            sequence,
        }
    }

    /// Packs a label and a writer's counter into a value for [`BlobId::sequence`].
    #[must_use]
    pub fn sequence_of(label: Label, counter: u64) -> u64 {
        u64::from(label.0) << COUNTER_BITS | counter
    }

    /// The label, which determines the blob's encryption key and the tenants who may fetch it. Older releases write
    /// [`Label::NONE`] everywhere.
    #[must_use]
    pub fn label(self) -> Label {
        Label((self.sequence >> COUNTER_BITS) as u32)
    }

    /// Orders the blobs of one writer.
    #[must_use]
    pub fn counter(self) -> u64 {
        self.sequence & ((1 << COUNTER_BITS) - 1)
    }

    /// The lowest counter of a writer that knows of this bucket generation.
    #[must_use]
    pub fn first_counter_in(bucket_generation: u8) -> u64 {
        u64::from(bucket_generation.min(BlobId::BUCKET_GENERATION_MAX)) << SERIAL_BITS
    }

    /// The bucket generation that the writer knew of before it uploaded the blob.
    #[must_use]
    pub fn bucket_generation(self) -> u8 {
        (self.counter() >> SERIAL_BITS) as u8
    }

    /// One of 256 sub-folders, chosen by a checksum, so that one writer's blobs spread over a bucket's partitions.
    #[must_use]
    pub fn shard(&self) -> u8 {
        let mut name = [0_u8; 18];
        name[..2].copy_from_slice(&self.origin.to_be_bytes());
        name[2..10].copy_from_slice(&self.writer.to_be_bytes());
        name[10..].copy_from_slice(&self.sequence.to_be_bytes());
        (checksum::crc32c(&name) >> 24) as u8
    }

    /// The object's path in every bucket, for example `blobs/fd/0001-000000000000002a-0000000000000007`.
    #[must_use]
    pub fn object_path(&self) -> String {
        format!("{}/{:02x}/{self}", Self::FOLDER, self.shard())
    }

    /// The blob of an object's path; only the one canonical spelling is accepted.
    pub fn from_object_path(path: &str) -> Result<BlobId, InvalidBlobName> {
        let name = path.rsplit('/').next().unwrap_or_default();
        let id: BlobId = name.parse()?;
        if id.object_path() == path {
            Ok(id)
        } else {
            Err(InvalidBlobName(shorten(path)))
        }
    }
}

impl fmt::Display for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:04x}-{:016x}-{:016x}", self.origin, self.writer, self.sequence)
    }
}

impl FromStr for BlobId {
    type Err = InvalidBlobName;

    fn from_str(name: &str) -> Result<BlobId, InvalidBlobName> {
        let invalid = || InvalidBlobName(shorten(name));
        let mut parts = name.split('-');
        let (Some(origin), Some(writer), Some(sequence), None) =
            (parts.next(), parts.next(), parts.next(), parts.next())
        else {
            return Err(invalid());
        };
        let id = BlobId {
            origin: u16::from_str_radix(origin, 16).map_err(|_| invalid())?,
            writer: u64::from_str_radix(writer, 16).map_err(|_| invalid())?,
            sequence: u64::from_str_radix(sequence, 16).map_err(|_| invalid())?,
        };
        // Capitals, signs and missing zeros would give one blob several names.
        if id.to_string() == name { Ok(id) } else { Err(invalid()) }
    }
}

/// Limits the length of an invalid name that an error message repeats.
fn shorten(name: &str) -> String {
    name.chars().take(100).collect()
}

/// A string that is not a valid blob name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid blob name")]
pub struct InvalidBlobName(String);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn object_path_golden() {
        let id = BlobId::new(1, 42, 7);
        assert_eq!(id.object_path(), "blobs/fd/0001-000000000000002a-0000000000000007");
        let id = BlobId::new(u16::MAX, u64::MAX, u64::MAX);
        assert_eq!(id.object_path(), "blobs/cc/ffff-ffffffffffffffff-ffffffffffffffff");
    }

    #[test]
    fn object_path_other_spellings_refused() {
        let good = BlobId::new(1, 42, 7).object_path();
        assert!(BlobId::from_object_path(&good).is_ok());
        for bad in [
            "",
            "blobs",
            "0001-000000000000002a-0000000000000007",
            "blobs/00/0001-000000000000002a-0000000000000007",
            "0001-2a-7",
            "blobs/fd/0001-000000000000002A-0000000000000007",
            "+001-000000000000002a-0000000000000007",
        ] {
            assert!(BlobId::from_object_path(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn shard_spreads_one_writers_blobs() {
        let shards: std::collections::BTreeSet<u8> =
            (0..4096).map(|n| BlobId::new(3, 0xdead_beef, n).shard()).collect();
        assert!(shards.len() > 250, "{}", shards.len());
    }

    proptest! {
        #[test]
        fn object_path_round_trip(origin: u16, writer: u64, sequence: u64) {
            let id = BlobId::new(origin, writer, sequence);
            prop_assert_eq!(BlobId::from_object_path(&id.object_path()).unwrap(), id);
            prop_assert_eq!(id.to_string().parse::<BlobId>().unwrap(), id);
        }

        #[test]
        fn parse_never_panics(name: String) {
            let _ = BlobId::from_object_path(&name);
            let _ = name.parse::<BlobId>();
        }
    }
}
