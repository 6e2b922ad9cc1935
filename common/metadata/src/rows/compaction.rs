//! Finds the files that need [compaction](crate::wire::compaction), and reads what a rewrite depends on.
//!
//! Compaction moves a file's *pieces* (its extents and inline ranges) into new blobs; the *compactor* is the task that
//! does it. A *tail* is a small write that is kept inline until then. This module lists three kinds of files, a page at
//! a time:
//! - *candidates*, whose writes have noted in a row that they may need compaction;
//! - *fragmented* files, which a pass over all inodes recognises by their number of pieces;
//! - *logged* files, whose first content was committed through the log as a tail, and is in no blob yet.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::rows::store::Store;
use crate::rows::{self, LeaseBlock, copies, keys};
use crate::wire::compaction::{LoggedFile, SHORT_BYTES, Wear};
use crate::wire::copies::{InodePolicy, POLICY_XATTR};
use crate::wire::types::{InodeId, TimeNs};
use crate::wire::values::InodeRow;

/// Rows that one [`Page`] looks at.
const PAGE_ROWS: usize = 1024;

/// What has happened to a file since a compactor last looked at it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    /// The time of the compactor's last look, or of the first change.
    pub since: TimeNs,
    /// The time of the latest change.
    pub changed: TimeNs,
    /// The counts that a look resets.
    pub wear: Wear,
    /// The approximate number of the file's inline rows, if one of them is a tail; otherwise zero.
    pub tails: u32,
}

/// A file that a compactor should look at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The file.
    pub ino: InodeId,
    /// The default for a file that [`fragmented`] has found.
    pub candidate: Candidate,
    /// The file's number of pieces; zero if it is deleted.
    pub pieces: u64,
    /// The bytes of the file's pieces.
    pub bytes: u64,
}

/// One step through a group's files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T = Listed> {
    /// The files, by ascending inode number.
    pub files: Vec<T>,
    /// Where the next step begins, unless this is the last.
    pub next: Option<InodeId>,
}

/// The files with a [`Candidate`] row, from an inode number on.
pub fn candidates(store: &dyn Store, from: InodeId) -> Result<Page, Error> {
    page(store, keys::CANDIDATE, from, |ino, key, value| {
        let row: Option<InodeRow> = rows::read(store, &keys::inode(ino))?;
        let (pieces, bytes) = row.map_or((0, 0), |row| (row.extents, row.attr.allocated));
        Ok(Some(Listed {
            ino,
            candidate: rows::decode(key, value)?,
            pieces,
            bytes,
        }))
    })
}

/// The files of many short pieces, from an inode number on. Finds those that were written below
/// [`COMPACTION_LEVEL`](multicast::levels::COMPACTION_LEVEL).
pub fn fragmented(store: &dyn Store, from: InodeId) -> Result<Page, Error> {
    page(store, keys::INODE, from, |ino, key, value| {
        let row: InodeRow = rows::decode(key, value)?;
        let listed = Listed {
            ino,
            candidate: Candidate::default(),
            pieces: row.extents,
            bytes: row.attr.allocated,
        };
        Ok(is_fragmented(&row).then_some(listed))
    })
}

/// The files that went to the log first and are still to be uploaded, from an inode number on.
pub fn logged_files(store: &dyn Store, from: InodeId) -> Result<Page<(InodeId, LoggedFile)>, Error> {
    page(store, keys::LOGGED, from, |ino, key, value| {
        Ok(Some((ino, rows::decode(key, value)?)))
    })
}

pub(crate) fn logged_file(store: &dyn Store, ino: InodeId) -> Result<Option<LoggedFile>, Error> {
    rows::read(store, &keys::of_inode(keys::LOGGED, ino))
}

/// The regions that lack files whose content is still only in the log, each with the time of the oldest such file. The
/// group's bound on tails limits the work.
pub(crate) fn upload_debts(store: &dyn Store) -> Result<BTreeMap<u16, TimeNs>, Error> {
    // Skip the scan if the group counts no tail bytes: it would pass over the deleted rows of all recent files.
    let mut from = store.get(&keys::tail_bytes())?.map(|_| InodeId(0));
    // Files with the same policy are owed to the same regions, so only the oldest file of each policy matters.
    let mut oldest_by_policy = BTreeMap::new();
    while let Some(start) = from {
        let page = logged_files(store, start)?;
        for (ino, file) in page.files {
            let policy = store.get(&keys::xattr(ino, POLICY_XATTR))?;
            let oldest = oldest_by_policy.entry(policy).or_insert((file.since, ino));
            *oldest = (file.since, ino).min(*oldest);
        }
        from = page.next;
    }

    let mut debts = BTreeMap::new();
    for (since, ino) in oldest_by_policy.into_values() {
        for region in regions(store, ino)? {
            let oldest = debts.entry(region).or_insert(since);
            *oldest = since.min(*oldest);
        }
    }
    Ok(debts)
}

/// True if a file has more pieces than one that was written in sequence.
pub(crate) fn is_fragmented(row: &InodeRow) -> bool {
    row.extents > 2 + row.attr.allocated / (2 * SHORT_BYTES)
}

fn page<T>(
    store: &dyn Store,
    kind: u8,
    from: InodeId,
    list: impl Fn(InodeId, &[u8], &[u8]) -> Result<Option<T>, Error>,
) -> Result<Page<T>, Error> {
    let mut page = Page {
        files: Vec::new(),
        next: None,
    };
    for (at, (key, value)) in store
        .scan(&[kind], &keys::of_inode(kind, from), PAGE_ROWS + 1)?
        .iter()
        .enumerate()
    {
        let ino = keys::number_at(key, 1)
            .map(InodeId)
            .ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
        match at {
            PAGE_ROWS => page.next = Some(ino),
            _ => page.files.extend(list(ino, key, value)?),
        }
    }
    Ok(page)
}

/// True if a file must not be rewritten now. Either a journal has leased it, whose copy of the rows must stay equal to
/// the group's, or its truncation is unfinished, and truncated pieces must not come back.
pub(crate) fn is_busy(store: &dyn Store, ino: InodeId) -> Result<bool, Error> {
    let leases: Option<LeaseBlock> = rows::read(store, &keys::leases(LeaseBlock::number(ino)))?;
    Ok(leases.is_some_and(|leases| leases.holder(ino).is_some())
        || store.get(&keys::of_inode(keys::DEFERRED_DELETE, ino))?.is_some())
}

/// The regions that must have each of a file's blobs: those of the volume's policy and of the file's own. A suspended
/// region is replaced by its substitute, if it has one, and gets its copies when it returns.
pub fn regions(store: &dyn Store, ino: InodeId) -> Result<Vec<u16>, Error> {
    let own = store.get(&keys::xattr(ino, POLICY_XATTR))?;
    let own = own
        .map(|value| InodePolicy::decode(&value))
        .transpose()?
        .unwrap_or_default();
    let mut named = own.regions;
    if !own.skips_volume {
        named.extend(copies::policy(store)?.unwrap_or_default().regions);
    }
    let suspensions = copies::suspensions(store)?.regions;
    let all = BTreeSet::from_iter(named.into_iter().filter_map(|region| suspensions.stand_in(region)));
    Ok(all.into_iter().collect())
}
