//! Reads a group's per-inode rows in windows of whole inodes.
//!
//! Keys are ordered by kind first, so the rows of one inode are scattered. There is one cursor per kind, and a *window*
//! takes from all cursors the rows of those inodes that every cursor has read completely.

use std::collections::VecDeque;

use crate::error::Error;
use crate::rows::keys;
use crate::rows::store::{Row, Store, row_hash};

/// The kinds whose keys continue with an inode's number.
pub(super) const OF_INODES: [u8; 14] = [
    keys::INODE,
    keys::DIRENT,
    keys::LISTING,
    keys::EXTENT,
    keys::SYMLINK,
    keys::XATTR,
    keys::ORPHAN,
    keys::LOCKS,
    keys::FORWARD,
    keys::DEFERRED_DELETE,
    keys::DEPARTING,
    keys::STALE_COPY,
    keys::ARRIVING,
    keys::UNDECIDED,
];

/// Reads rows of one kind in order, each once.
pub(super) struct Cursor<'s> {
    store: &'s dyn Store,
    kind: u8,
    /// The key from which the next page is read; `None` after the last page.
    next: Option<Vec<u8>>,
    /// The rows that are read, and not yet passed on.
    rows: VecDeque<Row>,
    rows_at_once: usize,
}

/// Totals over the rows read so far.
#[derive(Default)]
pub(super) struct Tally {
    /// The sum of the rows' hashes.
    pub digest: u128,
    /// Their number.
    pub rows: u64,
}

impl<'s> Cursor<'s> {
    pub(super) fn new(store: &'s dyn Store, kind: u8, rows_at_once: usize) -> Self {
        Cursor {
            store,
            kind,
            next: Some(vec![kind]),
            rows: VecDeque::new(),
            rows_at_once,
        }
    }

    fn fill(&mut self, tally: &mut Tally) -> Result<(), Error> {
        let Some(start) = self.next.take() else { return Ok(()) };
        let page = self.store.scan(&[self.kind], &start, self.rows_at_once)?;
        for (key, value) in page.iter().filter(|(key, _)| *key != keys::digest()) {
            tally.digest = tally.digest.wrapping_add(row_hash(key, value));
            tally.rows += 1;
        }
        if let Some((last, _)) = page.last().filter(|_| page.len() == self.rows_at_once) {
            self.next = Some([last.as_slice(), &[0]].concat());
        }
        self.rows.extend(page);
        Ok(())
    }

    /// The next page of rows, whatever they belong to; none at the end.
    pub(super) fn page(&mut self, tally: &mut Tally) -> Result<Vec<Row>, Error> {
        self.fill(tally)?;
        Ok(self.rows.drain(..).collect())
    }

    /// All rows of inodes below this number have been read; `None` if the cursor has reached its end.
    fn complete_below(&self) -> Option<u64> {
        self.next.as_ref()?;
        self.rows.back().map(|(key, _)| inode_of(key))
    }
}

/// Rows whose keys are too short for an inode's number are taken with the first inode.
fn inode_of(key: &[u8]) -> u64 {
    keys::number_at(key, 1).unwrap_or_default()
}

/// All rows of the next inodes, kind after kind. None at the end. Holds no more than a page of each kind, or the rows
/// of one inode if these are more.
pub(super) fn next_window(cursors: &mut [Cursor<'_>], tally: &mut Tally) -> Result<Option<Vec<Row>>, Error> {
    for cursor in cursors.iter_mut().filter(|cursor| cursor.rows.is_empty()) {
        cursor.fill(tally)?;
    }
    let first = cursors
        .iter()
        .filter_map(|cursor| cursor.rows.front())
        .map(|(key, _)| inode_of(key))
        .min();
    let Some(first) = first else { return Ok(None) };
    loop {
        let bound = cursors.iter().filter_map(Cursor::complete_below).min();
        // A page ends within the rows of the first inode, so the window would be empty: read on.
        if bound.is_some_and(|bound| bound <= first) {
            for cursor in cursors.iter_mut().filter(|cursor| cursor.complete_below() == bound) {
                cursor.fill(tally)?;
            }
            continue;
        }
        let mut window = Vec::new();
        for cursor in cursors.iter_mut() {
            let end = bound.map_or(cursor.rows.len(), |bound| {
                cursor.rows.partition_point(|(key, _)| inode_of(key) < bound)
            });
            window.extend(cursor.rows.drain(..end));
        }
        return Ok(Some(window));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;
    use crate::rows::store::{MemStore, StoreMut};
    use crate::wire::types::InodeId;

    proptest! {
        #[test]
        fn windows_hold_every_row_once_and_each_inode_whole(
            rows in proptest::collection::btree_set((0..OF_INODES.len(), 0..20u64, 0..6u8), 0..200),
            rows_at_once in 1..20usize,
        ) {
            let mut store = MemStore::new();
            for (kind, ino, rest) in &rows {
                let mut key = keys::of_inode(OF_INODES[*kind], InodeId(*ino));
                key.push(*rest);
                store.put(key, vec![*rest]).unwrap();
            }
            let mut cursors = OF_INODES.map(|kind| Cursor::new(&store, kind, rows_at_once));
            let (mut tally, mut of_window, mut count) = (Tally::default(), BTreeMap::new(), 0);
            let mut number = 0;
            while let Some(window) = next_window(&mut cursors, &mut tally).unwrap() {
                prop_assert!(!window.is_empty());
                for (key, _) in window {
                    count += 1;
                    prop_assert_eq!(*of_window.entry(inode_of(&key)).or_insert(number), number);
                }
                number += 1;
            }
            prop_assert_eq!(count, rows.len());
            prop_assert_eq!(tally.rows, rows.len() as u64);
        }
    }
}
