//! An in-memory store with corruptible rows. As with checksums, reading a corrupted row fails.

use std::collections::BTreeSet;

use metadata::rows::store::Row;
use metadata::{Error, MemStore, Store, WriteSet};

/// A replica's rows. A *bad* row is corrupted, so that reading it fails.
#[derive(Clone, Debug, Default)]
pub struct RowStore {
    /// The rows as they should be.
    pub rows: MemStore,
    /// The keys of the corrupted rows.
    bad: BTreeSet<Vec<u8>>,
}

impl RowStore {
    /// Applies writes; an overwritten row is no longer corrupted.
    pub fn apply(&mut self, writes: WriteSet) {
        self.bad.retain(|key| !writes.contains_key(key));
        self.rows.apply(writes);
    }

    /// The key at position `place`, modulo the number of rows.
    #[must_use]
    pub fn key_at(&self, place: u64) -> Option<Vec<u8>> {
        let count = self.rows.rows().count() as u64;
        let (key, _) = self.rows.rows().nth(usize::try_from(place.checked_rem(count)?).ok()?)?;
        Some(key.to_vec())
    }

    /// Corrupts a row: reads fail or, if `is_served` (no checksums), return the altered bytes.
    pub fn flip(&mut self, key: &[u8], is_served: bool) {
        if !is_served {
            self.bad.insert(key.to_vec());
        } else if let Ok(Some(mut value)) = self.rows.get(key) {
            if let Some(last) = value.last_mut() {
                *last ^= 1;
            }
            self.rows.apply(WriteSet::from([(key.to_vec(), Some(value))]));
        }
    }

    /// True if some row is bad.
    #[must_use]
    pub fn is_bad(&self) -> bool {
        !self.bad.is_empty()
    }
}

fn bad_row() -> Error {
    Error::StoreFailed("checksum mismatch".to_owned())
}

impl Store for RowStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if self.bad.contains(key) {
            Err(bad_row())
        } else {
            self.rows.get(key)
        }
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        let found = self.rows.scan(prefix, start, limit)?;
        if self.is_bad() && found.iter().any(|(key, _)| self.bad.contains(key)) {
            return Err(bad_row());
        }
        Ok(found)
    }
}
