//! Lists a group's names and file contents for operators: where each blob is, or what has changed since some time.
//! Unlike [`crate::check`] it trusts the rows, and reads only those that it is asked for.
//!
//! A *piece* is a range of a file that is stored in one place: in a blob, inline, or as preallocated zeros. A *past*
//! piece is one that history keeps for an earlier version of its file. An inode's *policy* names regions that are to
//! keep copies of its blobs. `ScanFact::Rows` only reports progress.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::check::ScanFact;
use crate::error::Error;
use crate::rows::history::past::{self, Version};
use crate::rows::pieces::pieces_from;
use crate::rows::store::Store;
use crate::rows::{self, copies, keys};
use crate::wire::copies::{InodePolicy, POLICY_XATTR};
use crate::wire::types::{Attr, FileKind, InodeId, TimeNs};
use crate::wire::values::{DirentRow, InodeRow, Source};

/// Rows that are read together.
const PAGE: usize = 1024;

/// The facts that a survey is to give.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    /// [`ScanFact::Name`] for every name.
    pub names: bool,
    /// [`ScanFact::Held`] for every present or past piece of a file that is in a blob, and [`ScanFact::Policy`] for
    /// every policy, with [`ScanFact::Synced`] if it has `sync`.
    pub blobs: bool,
    /// [`ScanFact::Changed`] for every inode with a name that has changed since then, followed by its pieces. Also
    /// [`ScanFact::Topology`], if the group has that.
    pub changed_since: Option<TimeNs>,
}

type See<'a> = &'a mut dyn FnMut(ScanFact) -> Result<(), Error>;

/// Passes the facts of one group to `see`.
///
/// # Errors
/// If a row cannot be read, or `see` fails.
pub fn survey(store: &dyn Store, asked: Survey, see: See<'_>) -> Result<(), Error> {
    if asked.names {
        each(store, keys::DIRENT, see, |(dir, name), row: DirentRow, see| {
            see(ScanFact::Name {
                dir,
                name: name.to_vec().into(),
                node: row.node,
            })
        })?;
    }
    if !asked.blobs && asked.changed_since.is_none() {
        return Ok(());
    }
    if asked.blobs {
        past_pieces(store, see)?;
    }
    if asked.changed_since.is_some()
        && let Some(topology) = rows::read(store, &keys::topology())?
    {
        see(ScanFact::Topology(topology))?;
    }
    // The bound is a timestamp of the log. After a wrong clock, file times come from the primary's clock instead (a
    // *correction*, see `execute::file_time`). They cannot be compared with the bound then, so any inode may have
    // changed.
    let is_corrected = store.get(&keys::correction())?.is_some();
    each(store, keys::INODE, see, |_, InodeRow { attr, extents, .. }, see| {
        let is_changed = attr.nlink > 0
            && asked
                .changed_since
                .is_some_and(|since| is_corrected || attr.ctime >= since);
        if is_changed {
            see(ScanFact::Changed(Box::new(attr.clone())))?;
        }
        if asked.blobs
            && attr.xattrs > 0
            && let Some(policy) = store.get(&keys::xattr(attr.ino, POLICY_XATTR))?
        {
            let InodePolicy { regions, sync, .. } = InodePolicy::decode(&policy)?;
            see(ScanFact::Policy { ino: attr.ino, regions })?;
            if sync > 0 {
                see(ScanFact::Synced(attr.ino))?;
            }
        }
        let has_pieces = attr.kind == FileKind::File && extents > 0;
        if has_pieces && (asked.blobs || is_changed) {
            pieces(store, &attr, asked.blobs, is_changed, see)
        } else {
            Ok(())
        }
    })
}

/// Reports a file's pieces: with `blobs`, where each blob is stored; with `all`, each piece itself.
fn pieces(store: &dyn Store, attr: &Attr, blobs: bool, all: bool, see: See<'_>) -> Result<(), Error> {
    let (ino, mut from) = (attr.ino, 0);
    while from < attr.size {
        let page = pieces_from(store, ino, from, PAGE)?;
        from = page
            .last()
            .filter(|_| page.len() == PAGE)
            .map_or(attr.size, |last| last.end);
        see(ScanFact::Rows(page.len() as u64))?;
        // Pieces beyond the end await their deferred delete.
        for piece in page.into_iter().filter(|piece| piece.start < attr.size) {
            if let (Source::Blob(range), true) = (&piece.source, blobs) {
                let places = copies::places(store, range.blob.id)?;
                see(ScanFact::Held {
                    ino,
                    blob: range.blob.clone(),
                    places,
                })?;
            }
            if all {
                let len = piece.end.min(attr.size) - piece.start;
                see(ScanFact::Piece {
                    ino,
                    offset: piece.start,
                    len,
                    source: piece.source,
                })?;
            }
        }
    }
    Ok(())
}

/// Reports where the blobs are stored that past versions of files refer to.
fn past_pieces(store: &dyn Store, see: See<'_>) -> Result<(), Error> {
    let (prefix, mut start) = (past::prefix(&[keys::EXTENT]), Vec::new());
    loop {
        let page = store.scan(&prefix, &start, PAGE)?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        start = [last, &[0][..]].concat();
        for (key, value) in &page {
            let version = Version::decode(key, value)?;
            if let Some((range, _)) = version.blob()? {
                see(ScanFact::Past {
                    since: version.row.since,
                    until: version.until,
                })?;
                see(ScanFact::Held {
                    ino: version.ino(),
                    places: copies::places(store, range.blob.id)?,
                    blob: range.blob,
                })?;
            }
        }
        see(ScanFact::Rows(page.len() as u64))?;
    }
}

/// Reads each row of a kind whose key begins with an inode; `look` also gets the rest of the key.
fn each<T: DeserializeOwned>(
    store: &dyn Store,
    kind: u8,
    see: See<'_>,
    mut look: impl FnMut((InodeId, &[u8]), T, See<'_>) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut start = Vec::new();
    loop {
        let page = store.scan(&[kind], &start, PAGE)?;
        for (key, value) in &page {
            let ino = keys::number_at(key, 1)
                .map(InodeId)
                .ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
            look((ino, &key[9..]), rows::decode(key, value)?, see)?;
        }
        see(ScanFact::Rows(page.len() as u64))?;
        let Some((last, _)) = page.last() else { return Ok(()) };
        start = [last, &[0][..]].concat();
    }
}
