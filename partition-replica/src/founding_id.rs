//! The random number that tells two clusters apart that were founded from the same files and certificates.
//!
//! Releases have stored the id in a kind of row that all their levels had, and buckets are claimed with it. When the
//! group `global` is told that a blob was deleted, it records the blob's writer as *retired*. So the id is stored as the
//! writer of a made-up deleted blob, in a region that cannot exist. These rows stay for ever, and no mount sees them.
//!
//! An id has 24 bits that are all set, the low 8 bits of the number of the cluster's restore, and 32 random bits.

use std::collections::BTreeSet;

use metadata::Store;
use metadata::wire::op::FsOp;
use metadata::wire::types::BlobId;
use multicast::ids::GroupId;

/// The byte that begins the keys of retired writers, and the first three bytes of every id. The whole key is that byte,
/// the writer and the blob's origin region.
const KEY_PREFIX: [u8; 4] = [0x13, 0xff, 0xff, 0xff];
/// The origin of the blob whose deletion stores an id.
const NO_REGION: u16 = u16::MAX;
/// The most ids that are read. Each founding and each restore adds about one.
const IDS_MAX: usize = 1024;

/// The upper 32 bits of an id. A cluster that is restored from a backup inherits its predecessor's ids, so the number
/// of the restore says which ids are its own.
fn upper_half(restore: u64) -> u64 {
    0xffff_ff00 | (restore & 0xff)
}

/// An update that gives the cluster a new id. If two primaries have each made one, both count.
#[must_use]
pub fn draw(restore: u64) -> FsOp {
    let writer = upper_half(restore) << 32 | crate::random_u64() >> 32;
    FsOp::Collected {
        home: GroupId::GLOBAL,
        blobs: vec![BlobId {
            origin: NO_REGION,
            writer,
            sequence: 0,
        }],
    }
}

/// True if the id was drawn after that restore.
#[must_use]
pub fn is_of(id: u64, restore: u64) -> bool {
    id >> 32 == upper_half(restore)
}

/// The ids in a state of `global`.
pub fn read(store: &dyn Store) -> Result<BTreeSet<u64>, metadata::Error> {
    let id = |key: &[u8]| {
        Some(u64::from_be_bytes(
            key[1..].strip_suffix(&NO_REGION.to_be_bytes())?.try_into().ok()?,
        ))
    };
    Ok(store
        .scan(&KEY_PREFIX, &KEY_PREFIX, IDS_MAX)?
        .iter()
        .filter_map(|(key, _)| id(key))
        .collect())
}
