//! A hash join of more records than fit into memory.
//!
//! Records are written to 64 *parts* by a hash of their keys, so all records of one key are in one part. The join then
//! holds one part in memory at a time. A part with too many keys is partitioned again, by the next bits of the hash.

use std::collections::BTreeMap;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Error;

/// The bits of the hash that each level of partitioning uses.
const PART_BITS: u32 = 6;
/// Keys that are joined at once. A part with more is split again.
const KEYS_MAX: usize = 1 << 17;

/// A callback that gets the bytes of some records, none of which is cut off.
pub type SeeBytes<'a> = &'a mut dyn FnMut(&[u8]) -> Result<(), Error>;

/// Spill storage for records, in numbered parts.
pub trait SpillStore: Default {
    /// Adds a record to a part.
    ///
    /// # Errors
    /// If the record cannot be stored.
    fn put(&mut self, part: usize, record: &[u8]) -> Result<(), Error>;

    /// Passes on the records of a part, in insertion order.
    ///
    /// # Errors
    /// If they cannot be read, or `see` fails.
    fn read(&self, part: usize, see: SeeBytes<'_>) -> Result<(), Error>;

    /// As [`SpillStore::read`], for records that are values in postcard's encoding.
    ///
    /// # Errors
    /// If they cannot be read, or `see` fails.
    fn decode<T: DeserializeOwned>(
        &self,
        part: usize,
        mut see: impl FnMut(T) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.read(part, &mut |mut rest| {
            while !rest.is_empty() {
                let corrupt = |_| Error::StoreFailed("a temporary file is corrupt".into());
                let record;
                (record, rest) = postcard::take_from_bytes(rest).map_err(corrupt)?;
                see(record)?;
            }
            Ok(())
        })
    }
}

/// A [`SpillStore`] in memory.
#[derive(Debug, Default)]
pub struct MemHeap {
    parts: BTreeMap<usize, Vec<u8>>,
}

impl SpillStore for MemHeap {
    fn put(&mut self, part: usize, record: &[u8]) -> Result<(), Error> {
        self.parts.entry(part).or_default().extend_from_slice(record);
        Ok(())
    }

    fn read(&self, part: usize, see: SeeBytes<'_>) -> Result<(), Error> {
        self.parts.get(&part).map_or(Ok(()), |bytes| see(bytes))
    }
}

/// A record that is joined with the others of its key.
pub trait Keyed: Serialize + DeserializeOwned {
    /// What the record is about.
    type Key: Ord;

    /// Its key.
    fn key(&self) -> Self::Key;

    /// A number that few keys share.
    fn number(key: &Self::Key) -> u64;
}

/// Records, partitioned by their keys.
pub struct Partitions<T, H> {
    store: H,
    /// How often these records have been partitioned before.
    depth: u32,
    records: PhantomData<fn(T)>,
}

impl<T, H: Default> Default for Partitions<T, H> {
    fn default() -> Self {
        Partitions {
            store: H::default(),
            depth: 0,
            records: PhantomData,
        }
    }
}

impl<T: Keyed, H: SpillStore> Partitions<T, H> {
    /// Adds a record.
    ///
    /// # Errors
    /// If it cannot be stored.
    pub fn put(&mut self, record: &T) -> Result<(), Error> {
        let bytes = postcard::to_vec(record).expect("encoding a record in memory cannot fail");
        self.store.put(self.part_of(&record.key()), &bytes)
    }

    /// Passes on all records of these keys, among others.
    pub(super) fn scan<'k>(&self, keys: impl Iterator<Item = &'k T::Key>, mut see: impl FnMut(T)) -> Result<(), Error>
    where
        T::Key: 'k,
    {
        let parts = std::collections::BTreeSet::from_iter(keys.map(|key| self.part_of(key)));
        parts.into_iter().try_for_each(|part| {
            self.store.decode(part, |record| {
                see(record);
                Ok(())
            })
        })
    }

    /// Folds each key's records with `add`, in insertion order, and passes the result to `finish`.
    ///
    /// # Errors
    /// If the records cannot be read or stored, or `finish` fails.
    pub fn join<V: Default>(
        &self,
        add: &dyn Fn(&mut V, T),
        finish: &mut dyn FnMut(T::Key, V) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.join_within(KEYS_MAX, add, finish)
    }

    fn join_within<V: Default>(
        &self,
        keys_max: usize,
        add: &dyn Fn(&mut V, T),
        finish: &mut dyn FnMut(T::Key, V) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // Another level needs unused bits of the hash.
        let can_split = (self.depth + 2) * PART_BITS <= u64::BITS;
        for part in 0..1 << PART_BITS {
            // Becomes `None` when the part turns out to have too many keys.
            let mut folded = Some(BTreeMap::<T::Key, V>::new());
            self.store.decode(part, |record: T| {
                if let Some(folded) = &mut folded {
                    add(folded.entry(record.key()).or_default(), record);
                }
                folded.take_if(|folded| can_split && folded.len() > keys_max);
                Ok(())
            })?;
            if let Some(folded) = folded {
                folded.into_iter().try_for_each(|(key, value)| finish(key, value))?;
            } else {
                let mut finer = Partitions::<T, H> {
                    depth: self.depth + 1,
                    ..Partitions::default()
                };
                self.store.decode(part, |record| finer.put(&record))?;
                finer.join_within(keys_max, add, finish)?;
            }
        }
        Ok(())
    }

    /// Takes this depth's bits of a multiplicative hash, which spreads consecutive numbers over the parts.
    fn part_of(&self, key: &T::Key) -> usize {
        let hash = T::number(key).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (hash << (self.depth * PART_BITS) >> (u64::BITS - PART_BITS)) as usize
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::cell::Cell;

    use super::*;

    impl Keyed for (u64, u8) {
        type Key = u64;

        fn key(&self) -> u64 {
            self.0
        }

        fn number(key: &u64) -> u64 {
            *key
        }
    }

    #[test]
    fn join_sees_each_key_whole_and_holds_few_at_once() {
        thread_local!(static HELD: Cell<usize> = const { Cell::new(0) });
        struct Folded(Vec<u8>);
        impl Default for Folded {
            fn default() -> Folded {
                assert!(HELD.replace(HELD.get() + 1) <= 10);
                Folded(Vec::new())
            }
        }
        impl Drop for Folded {
            fn drop(&mut self) {
                HELD.set(HELD.get() - 1);
            }
        }
        let (mut records, mut seen) = (Partitions::<(u64, u8), MemHeap>::default(), Vec::new());
        (0..3).for_each(|round| (0..50_000).for_each(|key| records.put(&(key, round)).unwrap()));
        let mut finish = |key, folded: Folded| {
            assert_eq!(folded.0, [0, 1, 2]);
            seen.push(key);
            Ok(())
        };
        records
            .join_within(10, &|folded: &mut Folded, (_, round)| folded.0.push(round), &mut finish)
            .unwrap();
        seen.sort_unstable();
        assert_eq!(seen, Vec::from_iter(0..50_000));
    }
}
