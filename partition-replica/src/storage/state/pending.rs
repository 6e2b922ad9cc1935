//! Coalesces writes before they reach RocksDB. A directory's row changes with every name in it, and a file's inode on
//! creation and on each write; buffering writes each row once for many changes.
//!
//! A row's *kind* is the first byte of its key.

use std::collections::HashMap;

use metadata::rows::store::WriteSet;
use multicast::ids::LogIndex;

use super::ORDER;

/// Pending rows are written out at this count, or at `BYTES_MAX` bytes of values. That takes a fraction of a
/// millisecond, during which updates wait.
const ROWS_MAX: usize = 1024;
const BYTES_MAX: usize = 1 << 20;
/// The size of a usual key with its framing, for estimates.
const KEY_BYTES: usize = 40;

/// Rows not yet written to RocksDB, by key. `None` is a deletion.
#[derive(Debug, Default)]
pub(super) struct PendingRows {
    rows: HashMap<Vec<u8>, Option<Vec<u8>>>,
    filter: PrefixFilter,
    /// Total size of the values, including overwritten ones.
    bytes: usize,
    /// The applied index that the rows reflect.
    applied: Option<LogIndex>,
    /// A bit for each kind of row that is neither here nor in RocksDB. Half of the reads of an unlink are for such rows:
    /// locks, leases, transfers.
    pub(super) vacant_kinds: u64,
    /// The applied index from which `vacant_kinds` is to be computed again.
    pub(super) next_survey: LogIndex,
}

/// The bit of the key's kind in `vacant_kinds`; zero for a kind of 64 or more, which never counts as vacant.
fn kind_bit(key: &[u8]) -> u64 {
    key.first()
        .and_then(|kind| 1_u64.checked_shl((*kind).into()))
        .unwrap_or(0)
}

impl PendingRows {
    /// `Some(None)` if the row is deleted or its kind is vacant; `None` if the caller must look it up elsewhere.
    pub(super) fn get(&self, key: &[u8]) -> Option<Option<Vec<u8>>> {
        if self.vacant_kinds & kind_bit(key) == 0 {
            self.rows.get(key).cloned()
        } else {
            Some(None)
        }
    }

    /// About the size of the rows in a batch of RocksDB.
    pub(super) fn batch_bytes(&self) -> usize {
        self.bytes + self.rows.len() * KEY_BYTES
    }

    /// False only if no row with that prefix is pending.
    pub(super) fn may_have(&self, prefix: &[u8]) -> bool {
        self.filter.may_have(prefix)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.applied.is_none()
    }

    /// True if the rows should be written out now.
    pub(super) fn is_enough(&self) -> bool {
        self.rows.len() >= ROWS_MAX || self.bytes >= BYTES_MAX
    }

    pub(super) fn applied(&self) -> Option<LogIndex> {
        self.applied
    }

    /// Adds the changes up to `applied`: the namespace's rows, and those of the ordering state, whose keys get a
    /// prefix.
    pub(super) fn put_all(&mut self, namespace: WriteSet, order: &[(Vec<u8>, Option<Vec<u8>>)], applied: LogIndex) {
        if self.rows.is_empty() {
            // One step may have removed very many rows, and left the table oversized.
            self.rows.shrink_to(2 * ROWS_MAX);
        }
        for (suffix, value) in order {
            let key = [&[ORDER], suffix.as_slice()].concat();
            self.put(key, value.clone());
        }
        for (key, value) in namespace {
            self.put(key, value);
        }
        self.applied = Some(applied);
    }

    fn put(&mut self, key: Vec<u8>, value: Option<Vec<u8>>) {
        self.bytes += value.as_ref().map_or(0, Vec::len);
        self.filter.add(&key);
        if value.is_some() {
            self.vacant_kinds &= !kind_bit(&key);
        }
        self.rows.insert(key, value);
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = (&[u8], Option<&[u8]>)> {
        self.rows.iter().map(|(key, value)| (&**key, value.as_deref()))
    }

    /// Removes all rows, once RocksDB has them.
    pub(super) fn take(&mut self) -> impl Iterator<Item = (Vec<u8>, Option<Vec<u8>>)> + '_ {
        (self.bytes, self.applied, self.filter) = (0, None, PrefixFilter::default());
        self.rows.drain()
    }

    /// Discards all rows, because the state was replaced or removed.
    pub(super) fn clear(&mut self) {
        *self = PendingRows::default();
    }
}

/// A filter over the prefixes of pending keys, with false positives only. Range scans consult it, since checking every
/// pending key would cost more than the scan.
#[derive(Debug)]
struct PrefixFilter {
    /// A bit for each first byte.
    kinds: [u64; 4],
    /// A bit for each hash of the first byte and the 64-bit number after it.
    numbers: [u64; NUMBER_BITS / 64],
}

const NUMBER_BITS: usize = 1 << 14;

impl Default for PrefixFilter {
    fn default() -> PrefixFilter {
        PrefixFilter {
            kinds: [0; 4],
            numbers: [0; NUMBER_BITS / 64],
        }
    }
}

impl PrefixFilter {
    fn add(&mut self, key: &[u8]) {
        if let Some(&kind) = key.first() {
            self.kinds[usize::from(kind) / 64] |= 1 << (kind % 64);
        }
        if let Some(at) = PrefixFilter::number(key) {
            self.numbers[at / 64] |= 1 << (at % 64);
        }
    }

    fn may_have(&self, prefix: &[u8]) -> bool {
        match (PrefixFilter::number(prefix), prefix.first()) {
            (Some(at), _) => self.numbers[at / 64] >> (at % 64) & 1 == 1,
            (None, Some(&kind)) => self.kinds[usize::from(kind) / 64] >> (kind % 64) & 1 == 1,
            (None, None) => true,
        }
    }

    /// The key's bit in `numbers`; `None` if the key is too short to have a number.
    fn number(key: &[u8]) -> Option<usize> {
        let (&kind, rest) = key.split_first()?;
        let number = u64::from_be_bytes(*rest.first_chunk()?);
        let mixed = (number ^ u64::from(kind) << 56).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Some((mixed >> (64 - NUMBER_BITS.ilog2())) as usize)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listing_finds_out_whether_rows_of_its_own_are_pending() {
        let mut pending = PendingRows::default();
        let key = |kind: u8, number: u64| [&[kind], number.to_be_bytes().as_slice(), b"rest"].concat();
        let written = [key(4, 7), key(7, 9), vec![3]].map(|key| (key, None));
        pending.put_all(written.into_iter().collect(), &[(vec![1, 2], None)], LogIndex(1));
        for (key, _) in pending.rows() {
            assert!((0..=key.len()).all(|len| pending.may_have(&key[..len])), "{key:?}");
        }
        assert!(!pending.may_have(&[5]) && !pending.may_have(&key(4, 9)[..9]) && !pending.may_have(&key(7, 7)[..9]));
        pending.take().for_each(drop);
        assert!(!pending.may_have(&[4]));
    }
}
