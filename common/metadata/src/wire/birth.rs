//! Inode numbers for cross-group creates ("births"), where the name and the inode live in different groups.
//!
//! Such a creation needs the inode's number in both groups when it executes. So the number must follow from state that
//! the creation's footprint protects until then: not from the group's running counter, but from one of a few counters
//! with a key each, chosen by the name. They count in a space of their own: the upper half of a group's inode numbers.

use multicast::ids::GroupId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::wire::types::InodeId;

const SPACE_BIT: u32 = 47;
const SHARD_BITS: u32 = 6;
const NUMBER_BITS: u32 = SPACE_BIT - SHARD_BITS;
const SEED: u64 = 0x6269_7274_6873;

/// One of a group's counters for cross-group creates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BirthShard(pub(crate) u8);

impl BirthShard {
    /// The shard that numbers the inode created under this name.
    #[must_use]
    pub fn of_name(parent: InodeId, name: &[u8]) -> Self {
        let hash = xxh3_64_with_seed(name, SEED ^ parent.0);
        BirthShard((hash >> (64 - SHARD_BITS)) as u8)
    }

    /// The shard that comes `offset` places after this one, wrapping around.
    pub(crate) fn after(self, offset: u8) -> Self {
        BirthShard(self.0.wrapping_add(offset) % (1 << SHARD_BITS))
    }
}

/// The parts of an inode number from a cross-group create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Birth {
    /// The counter that issued the number.
    pub shard: BirthShard,
    /// The number.
    pub number: u64,
}

impl Birth {
    /// Splits an inode number; `None` if it is not from a cross-group create.
    #[must_use]
    pub fn of_inode(ino: InodeId) -> Option<Self> {
        if ino.0 >> SPACE_BIT & 1 == 0 {
            return None;
        }
        let shard = ino.0 >> NUMBER_BITS & ((1 << SHARD_BITS) - 1);
        Some(Birth {
            shard: BirthShard(shard as u8),
            number: ino.0 & ((1 << NUMBER_BITS) - 1),
        })
    }

    /// The inode with this number.
    #[must_use]
    pub fn inode(self, group: GroupId) -> InodeId {
        InodeId::new(
            group,
            1 << SPACE_BIT | u64::from(self.shard.0) << NUMBER_BITS | self.number,
        )
    }
}
