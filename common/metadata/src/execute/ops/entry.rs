//! Directory entries, and what a change of one does to its directory.
//!
//! An entry has two rows: one keyed by name, for lookups, and one keyed by its *cookie*, for listings. Cookies grow
//! with each new entry of a directory and never change, so a listing can resume at one.

use bytes::Bytes;

use crate::error::Error;
use crate::execute::file_time::Touch;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::{self, ListingRow, keys};
use crate::wire::contribution::{Rank, Refusal};
use crate::wire::history::Touched;
use crate::wire::op::EntryChange;
use crate::wire::outcome::{Errno, Fact, OpError};
use crate::wire::types::{Dirent, InodeId, NodeRef, TimeNs};
use crate::wire::values::{DirentRow, InodeRow};

impl Namespace<'_> {
    pub(super) fn dirent(&self, parent: InodeId, name: &[u8]) -> Result<Option<DirentRow>, Error> {
        self.read(&keys::dirent(parent, name))
    }

    /// Checks that the name refers to `expected`.
    pub(super) fn check_name(&self, parent: InodeId, name: &[u8], expected: NodeRef) -> OpResult<()> {
        match self.dirent(parent, name)? {
            None => Err(EarlyExit::errno(Rank::NameMissing, Errno::NotFound)),
            Some(row) if row.node == expected => Ok(()),
            Some(row) => Err(stale_name(parent, name, Some(row.node))),
        }
    }

    /// Checks that the directory has no entry of this name.
    pub(super) fn check_free(&self, parent: InodeId, name: &[u8]) -> OpResult<()> {
        match self.dirent(parent, name)? {
            None => Ok(()),
            Some(row) => Err(EarlyExit::Refused(Refusal {
                rank: Rank::NameTaken,
                error: OpError::Exists(row.node),
            })),
        }
    }

    /// Appends a name to the listing. `links` is added to the directory's link count.
    pub(super) fn insert_entry(
        &mut self,
        parent: InodeId,
        name: &[u8],
        node: Dirent,
        links: i32,
        now: TimeNs,
    ) -> Result<(), Error> {
        let mut dir = self.owned_inode(parent)?;
        self.note_touched(|| Touched::Added(parent, Bytes::copy_from_slice(name)));
        EntryChange::Insert.make(&mut dir, links, self.touch(now));
        self.put(keys::inode(parent), rows::encode(&dir))?;
        let row = DirentRow {
            node,
            cookie: dir.cookie_last,
        };
        self.put_new(keys::listing(parent, row.cookie), listing_row(name, row))?;
        self.put(keys::dirent(parent, name), rows::encode(&row))
    }

    /// Changes a name's target. It keeps its cookie, because the name never ceased to exist.
    pub(super) fn replace_entry(
        &mut self,
        parent: InodeId,
        name: &[u8],
        node: Dirent,
        links: i32,
        now: TimeNs,
    ) -> Result<(), Error> {
        let mut dir = self.owned_inode(parent)?;
        self.note_touched(|| Touched::Removed(parent, Bytes::copy_from_slice(name)));
        EntryChange::Replace.make(&mut dir, links, self.touch(now));
        self.put(keys::inode(parent), rows::encode(&dir))?;
        self.repoint_entry(parent, name, node)
    }

    /// Like [`Namespace::replace_entry`], but leaves the directory's attributes alone: the target has only changed its
    /// home.
    pub(super) fn repoint_entry(&mut self, parent: InodeId, name: &[u8], node: Dirent) -> Result<(), Error> {
        let key = keys::dirent(parent, name);
        let row: DirentRow = self.read(&key)?.ok_or(Error::CorruptRow { key })?;
        // If the directory is moving to another group in steps, that group may have a copy of the old entry.
        self.note_stale_copy(parent, row.cookie)?;
        self.put_entry(parent, name, DirentRow { node, ..row })
    }

    pub(super) fn remove_entry(&mut self, parent: InodeId, name: &[u8], links: i32, now: TimeNs) -> Result<(), Error> {
        let mut dir = self.owned_inode(parent)?;
        self.note_touched(|| Touched::Removed(parent, Bytes::copy_from_slice(name)));
        EntryChange::Remove.make(&mut dir, links, self.touch(now));
        self.put(keys::inode(parent), rows::encode(&dir))?;
        let key = keys::dirent(parent, name);
        let Some(row) = self.read::<DirentRow>(&key)? else {
            return Err(Error::CorruptRow { key });
        };
        self.note_stale_copy(parent, row.cookie)?;
        self.remove(&key)?;
        self.remove(&keys::listing(parent, row.cookie))
    }

    pub(super) fn put_entry(&mut self, parent: InodeId, name: &[u8], row: DirentRow) -> Result<(), Error> {
        self.put(keys::listing(parent, row.cookie), listing_row(name, row))?;
        self.put(keys::dirent(parent, name), rows::encode(&row))
    }
}

fn listing_row(name: &[u8], row: DirentRow) -> Vec<u8> {
    rows::encode(&ListingRow {
        name: Bytes::copy_from_slice(name),
        node: row.node,
    })
}

impl EntryChange {
    /// Applies the change to the directory's row, and adds `links` to its link count.
    pub(crate) fn make(self, dir: &mut InodeRow, links: i32, touch: Touch) {
        match self {
            EntryChange::Insert => {
                dir.cookie_last += 1;
                dir.attr.size += 1;
                dir.attr.data_version += 1;
            }
            EntryChange::Replace => {}
            EntryChange::Remove => {
                dir.attr.size = dir.attr.size.saturating_sub(1);
                dir.attr.data_version += 1;
            }
        }
        dir.attr.nlink = dir.attr.nlink.saturating_add_signed(links);
        touch.modified(dir);
    }
}

/// The refusal that tells a client what a name really refers to.
pub(super) fn stale_name(parent: InodeId, name: &[u8], dirent: Option<Dirent>) -> EarlyExit {
    EarlyExit::stale(Fact::Name {
        parent,
        name: Bytes::copy_from_slice(name),
        dirent,
    })
}
