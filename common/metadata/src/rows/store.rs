//! The ordered key-value store that the namespace lives in: a trait, its in-memory twin, and an overlay that collects
//! what a batch of log entries writes.
//!
//! The store also has a row with its *digest*, a hash of all rows of the namespace. Replicas compare their digests to
//! detect divergence. The overlay updates the digest from the old and new value of each row that it writes, which is
//! why a write may have to read.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Range;

use xxhash_rust::xxh3::xxh3_128;

use crate::error::Error;
use crate::rows::keys;

/// A key and its value.
pub type Row = (Vec<u8>, Vec<u8>);
/// A batch's writes by key: a value to put, or `None` to delete.
pub type WriteSet = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

/// Reading an ordered key-value store. Keys are ordered bytewise.
pub trait Store {
    /// The value of `key`.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error>;

    /// Rows whose keys begin with `prefix` and are not below `start`, in order, at most `limit`.
    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, Error>;
}

/// A writable [`Store`]. A write may fail because the old value could not be read.
pub trait StoreMut: Store {
    /// Sets the value of `key`.
    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<(), Error>;

    /// As [`StoreMut::put`], where the caller knows that there is no such row: this saves reading the old value.
    fn put_new(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<(), Error> {
        self.put(key, value)
    }

    /// Removes `key`, if it is there.
    fn delete(&mut self, key: &[u8]) -> Result<(), Error>;

    /// The digest of the rows, with all that was written.
    fn digest(&self) -> u128;
}

/// A store that takes what an [`Overlay`] has collected.
pub trait BatchStore: Store {
    /// Applies the writes.
    fn write(&mut self, writes: WriteSet) -> Result<(), Error>;
}

/// The smallest key after `key`.
#[must_use]
pub fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

impl<S: Store + ?Sized> Store for &S {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        (**self).get(key)
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        (**self).scan(prefix, start, limit)
    }
}

/// A store in memory, for tests and simulation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemStore {
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
}

impl MemStore {
    /// An empty store.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Applies what an [`Overlay`] collected.
    pub fn apply(&mut self, writes: WriteSet) {
        for (key, value) in writes {
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
    }

    /// All rows, in order.
    pub fn rows(&self) -> impl Iterator<Item = (&[u8], &[u8])> + '_ {
        self.rows.iter().map(|(key, value)| (key.as_slice(), value.as_slice()))
    }
}

impl Store for MemStore {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        Ok(self.rows.get(key).cloned())
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        let from = start.max(prefix).to_vec();
        let rows = self
            .rows
            .range(from..)
            .take_while(|(key, _)| key.starts_with(prefix))
            .take(limit);
        Ok(rows.map(|(key, value)| (key.clone(), value.clone())).collect())
    }
}

impl BatchStore for MemStore {
    fn write(&mut self, writes: WriteSet) -> Result<(), Error> {
        self.apply(writes);
        Ok(())
    }
}

impl StoreMut for MemStore {
    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<(), Error> {
        self.rows.insert(key, value);
        Ok(())
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), Error> {
        self.rows.remove(key);
        Ok(())
    }

    fn digest(&self) -> u128 {
        let mut check = DigestCheck::default();
        self.rows().for_each(|(key, value)| check.add(key, value));
        check.sum
    }
}

/// A view of a store with changes on top that the store does not have yet. Made for one batch of log entries: what it
/// wrote goes into the store at once, then it is dropped.
///
/// The overlay maintains the state digest: the wrapping sum of every row's hash, so that it does not depend on the
/// order of writes and costs no more than what was written. The digest's own row is not part of it.
pub struct Overlay<'a> {
    base: &'a dyn Store,
    base_digest: u128,
    cells: RefCell<BTreeMap<Vec<u8>, Cell>>,
    /// Key ranges in which the overlay has deleted all rows of the base. A deletion in steps scans from the first key
    /// each time, and would otherwise read the deleted rows again and again.
    emptied: RefCell<Vec<Range<Vec<u8>>>>,
    /// A cached scan of the base's session rows: its limit, and the rows. Every removal of a file repeats this scan.
    sessions: RefCell<Option<(usize, Vec<Row>)>>,
}

/// Most ranges in `emptied`; a step scans few kinds of rows.
const EMPTIED_MAX: usize = 8;

/// The state of a key that was read or written.
#[derive(Debug)]
struct Cell {
    /// The value in the base store.
    before: Option<Vec<u8>>,
    /// The last write, if any; `Some(None)` is a delete.
    written: Option<Option<Vec<u8>>>,
}

impl Cell {
    fn value(&self) -> &Option<Vec<u8>> {
        self.written.as_ref().unwrap_or(&self.before)
    }
}

impl<'a> Overlay<'a> {
    /// An overlay without changes.
    pub fn new(base: &'a dyn Store) -> Result<Self, Error> {
        let base_digest = stored_digest(base)?;
        Ok(Overlay {
            base,
            base_digest,
            cells: RefCell::default(),
            emptied: RefCell::default(),
            sessions: RefCell::default(),
        })
    }

    /// The writes to apply to the base, including the digest row. Unchanged rows are left out.
    #[must_use]
    pub fn into_writes(self) -> WriteSet {
        let digest = self.digest();
        let changed = |(key, Cell { before, written }): (Vec<u8>, Cell)| {
            written
                .filter(|written| *written != before)
                .map(|written| (key, written))
        };
        let mut writes: WriteSet = self.cells.into_inner().into_iter().filter_map(changed).collect();
        if digest != self.base_digest {
            writes.insert(keys::digest(), Some(digest.to_be_bytes().to_vec()));
        }
        writes
    }

    /// Scans the base. A scan of the sessions from their beginning is answered from `sessions` if possible.
    fn scan_base(&self, prefix: &[u8], from: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        if prefix != [keys::SESSION] || from != prefix {
            return self.base.scan(prefix, from, limit);
        }

        let mut sessions = self.sessions.borrow_mut();
        let rows = match &*sessions {
            Some((scanned, rows)) if *scanned >= limit => rows,
            _ => &sessions.insert((limit, self.base.scan(prefix, from, limit)?)).1,
        };
        Ok(rows.iter().take(limit).cloned().collect())
    }

    /// Records a write. `before` supplies the base's value if the key was not yet read or written.
    fn write(
        &mut self,
        key: Vec<u8>,
        value: Option<Vec<u8>>,
        before: impl FnOnce(&dyn Store, &[u8]) -> Result<Option<Vec<u8>>, Error>,
    ) -> Result<(), Error> {
        if value.is_some() {
            self.emptied.get_mut().retain(|range| !range.contains(&key));
        }
        match self.cells.get_mut().entry(key) {
            Entry::Occupied(mut cell) => cell.get_mut().written = Some(value),
            Entry::Vacant(cell) => {
                let before = before(self.base, cell.key())?;
                cell.insert(Cell {
                    before,
                    written: Some(value),
                });
            }
        }
        Ok(())
    }
}

impl Store for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, Error> {
        if let Some(cell) = self.cells.borrow().get(key) {
            return Ok(cell.value().clone());
        }
        let before = self.base.get(key)?;
        // The value is kept for later reads, and as the old value of a later write. The absence of a rare row is not
        // kept: updates look for such rows with every inode, and few inodes have one.
        if before.is_some() || !keys::is_rare(key) {
            self.cells.borrow_mut().insert(
                key.to_vec(),
                Cell {
                    before: before.clone(),
                    written: None,
                },
            );
        }
        Ok(before)
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, Error> {
        let mut rows: Vec<Row> = Vec::new();
        let start = start.max(prefix).to_vec();
        let emptied = self
            .emptied
            .borrow()
            .iter()
            .find(|range| range.contains(&start))
            .map(|range| range.end.clone());
        let mut from = emptied.unwrap_or_else(|| start.clone());
        while rows.len() < limit {
            let wanted = limit - rows.len();
            let page = self.scan_base(prefix, &from, wanted)?;
            // A full page says nothing about later keys: merge only up to its end, then read the next.
            let page_end = if page.len() < wanted {
                None
            } else {
                page.last().map(|(key, _)| key.clone())
            };
            let cells = self.cells.borrow();
            let written = cells
                .range(from..)
                .take_while(|(key, _)| key.starts_with(prefix) && page_end.as_ref().is_none_or(|end| *key <= end))
                .filter_map(|(key, cell)| Some((key, cell.written.as_ref()?)));
            rows.extend(merge(page, written));
            let Some(end) = page_end else { break };
            from = [end.as_slice(), &[0]].concat();
            // All rows of the base from `start` up to `from` are deleted in the overlay, so later scans skip them.
            if rows.is_empty() {
                let mut emptied = self.emptied.borrow_mut();
                emptied.retain(|range| range.start != start);
                emptied.truncate(EMPTIED_MAX - 1);
                emptied.insert(0, start.clone()..from.clone());
            }
        }
        rows.truncate(limit);
        Ok(rows)
    }
}

impl StoreMut for Overlay<'_> {
    fn put(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<(), Error> {
        self.write(key, Some(value), |base, key| base.get(key))
    }

    fn put_new(&mut self, key: Vec<u8>, value: Vec<u8>) -> Result<(), Error> {
        self.write(key, Some(value), |_, _| Ok(None))
    }

    fn delete(&mut self, key: &[u8]) -> Result<(), Error> {
        self.write(key.to_vec(), None, |base, key| base.get(key))
    }

    fn digest(&self) -> u128 {
        let mut digest = self.base_digest;
        for (key, cell) in self.cells.borrow().iter() {
            let Some(written) = &cell.written else { continue };
            if let Some(old) = &cell.before {
                digest = digest.wrapping_sub(row_hash(key, old));
            }
            if let Some(new) = written {
                digest = digest.wrapping_add(row_hash(key, new));
            }
        }
        digest
    }
}

/// The digest that the store's last batch left; zero for an empty store.
pub fn stored_digest(store: &dyn Store) -> Result<u128, Error> {
    let key = keys::digest();
    match store.get(&key)? {
        None => Ok(0),
        Some(value) => match <[u8; 16]>::try_from(value.as_slice()) {
            Ok(bytes) => Ok(u128::from_be_bytes(bytes)),
            Err(_) => Err(Error::CorruptRow { key }),
        },
    }
}

/// Sums up the rows of a whole store as they come, to compare them with the digest that is among them.
#[derive(Clone, Copy, Debug, Default)]
pub struct DigestCheck {
    sum: u128,
    stored: Option<u128>,
}

impl DigestCheck {
    /// Adds a row, in any order. Rows of other users of the store are ignored.
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        if key == keys::digest() {
            self.stored = value.try_into().ok().map(u128::from_be_bytes);
        } else if key.first().is_some_and(|kind| *kind < keys::FOREIGN_KIND_MIN) {
            self.sum = self.sum.wrapping_add(row_hash(key, value));
        }
    }

    /// True if the rows match the stored digest. Call it after the last row.
    #[must_use]
    pub fn agrees(&self) -> bool {
        self.sum == self.stored.unwrap_or_default()
    }
}

/// One row's share in the digest.
#[must_use]
pub fn row_hash(key: &[u8], value: &[u8]) -> u128 {
    // Copying is cheaper than a streaming hasher, whose state is larger than most rows. The key's length comes first,
    // so that the boundary between key and value affects the hash.
    xxh3_128(&[&(key.len() as u64).to_be_bytes(), key, value].concat())
}

/// Applies writes to a page of the base's rows. Both must be sorted by key.
fn merge<'w>(page: Vec<Row>, written: impl Iterator<Item = (&'w Vec<u8>, &'w Option<Vec<u8>>)>) -> Vec<Row> {
    let mut merged = Vec::with_capacity(page.len());
    let mut page = page.into_iter().peekable();
    for (key, value) in written {
        while let Some(row) = page.next_if(|row| row.0 < *key) {
            merged.push(row);
        }
        page.next_if(|row| row.0 == *key);
        if let Some(value) = value {
            merged.push((key.clone(), value.clone()));
        }
    }
    merged.extend(page);
    merged
}
