//! The counters of [births](crate::wire::birth).
//!
//! A *birth* is a create whose name and inode live in different groups. Both groups need the new inode's number, so it
//! must come from a counter that no other update changes until the create has executed. Each group has several such
//! counters, its *shards*, and the new name selects one of them.

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::keys;
use crate::wire::birth::{Birth, BirthShard};
use crate::wire::types::InodeId;

impl Namespace<'_> {
    /// The next number of a shard; it counts as given out once [`Namespace::note_birth`] has recorded it.
    pub(crate) fn next_birth(&self, shard: BirthShard) -> Result<Birth, Error> {
        Ok(Birth {
            shard,
            number: self.last_birth(shard)? + 1,
        })
    }

    pub(crate) fn note_birth(&mut self, birth: Birth) -> Result<(), Error> {
        self.put(keys::births(birth.shard.0), birth.number.to_be_bytes().to_vec())
    }

    /// True for a number that a creation under way may have been given.
    pub(crate) fn is_unborn(&self, ino: InodeId) -> Result<bool, Error> {
        match Birth::of_inode(ino) {
            Some(birth) if ino.birth_group() == self.group => Ok(birth.number > self.last_birth(birth.shard)?),
            _ => Ok(false),
        }
    }

    fn last_birth(&self, shard: BirthShard) -> Result<u64, Error> {
        let key = keys::births(shard.0);
        match self.store.get(&key)? {
            None => Ok(0),
            Some(value) => keys::number_at(&value, 0).ok_or(Error::CorruptRow { key }),
        }
    }
}
