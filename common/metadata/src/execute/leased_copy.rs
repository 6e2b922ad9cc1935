//! A mount's copy of the inodes that its [journal](crate::wire::journal) holds. It runs the group's own code on the
//! group's own rows, so its errors, link counts, times and listing cookies are those that the group will give.
//!
//! A *lease* is the sole right to change an inode. The mount executes an update of leased inodes on this copy, answers
//! the program at once, and commits the update later, as an *entry* in a *batch* of its journal.

use std::collections::BTreeMap;

use multicast::ids::{GroupId, SessionId};

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::read::answer::read;
use crate::rows::store::{MemStore, StoreMut};
use crate::rows::{self, Volume, keys};
use crate::wire::journal::{BatchOutcome, Numbers};
use crate::wire::op::{Change, FsOp};
use crate::wire::outcome::Outcome;
use crate::wire::read::{ReadOp, ReadResult};
use crate::wire::subvolume::ENTRY_GROWTH_MAX;
use crate::wire::types::{Attr, FileKind, InodeId, TimeNs};
use crate::wire::values::InodeRow;

/// A file with more extents is not written here: the group would free them in steps, at times of its own.
const EXTENTS_MAX: u64 = 512;
/// A write has at most this many changes here, for the same reason.
const CHANGES_MAX: usize = 512;
/// A write may share at most this many bytes with other files. The copy refuses blobs that it does not know, and the
/// mount then copies the bytes.
const SHARED_BYTES_MAX: u64 = 1 << 20;

/// The rows of one journal's inodes, with all its entries executed.
#[derive(Debug)]
pub struct LeasedCopy {
    store: MemStore,
    volume: Volume,
    session: SessionId,
    inodes: BTreeMap<InodeId, Held>,
    /// The numbers of the next new inodes. The group assigns them in the same order.
    numbers: Numbers,
    /// The inode that the copy has created last.
    last_born: Option<InodeId>,
}

/// How much of an inode the copy has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Held {
    /// All rows but locks.
    Whole,
    /// The file had content when it was leased, and the copy lacks its extents. No entry changes that content, so
    /// replicas can answer reads of it.
    WithoutContent,
}

impl LeasedCopy {
    /// The copy after a journal's first batch.
    pub fn new(group: GroupId, session: SessionId, first: &BatchOutcome) -> Result<LeasedCopy, Error> {
        let mut store = MemStore::new();
        first
            .rows
            .iter()
            .try_for_each(|(key, value)| store.put(key.to_vec(), value.to_vec()))?;
        let mut namespace = Namespace::open(group, &mut store)?;
        namespace.session_opened(session);
        let volume = namespace.volume;
        let (inodes, numbers) = (BTreeMap::new(), Numbers::default());
        let mut copy = LeasedCopy {
            store,
            volume,
            session,
            inodes,
            numbers,
            last_born: None,
        };
        copy.adopt(first)?;
        Ok(copy)
    }

    /// Adds the leases and inode numbers of a later batch.
    pub fn extend(&mut self, outcome: &BatchOutcome) -> Result<(), Error> {
        outcome
            .rows
            .iter()
            .try_for_each(|(key, value)| self.store.put(key.to_vec(), value.to_vec()))?;
        self.adopt(outcome)
    }

    /// Records the leases and inode numbers of an outcome whose rows are in the store already.
    fn adopt(&mut self, outcome: &BatchOutcome) -> Result<(), Error> {
        for &ino in &outcome.granted {
            let attr = self
                .inode(ino)?
                .ok_or_else(|| Error::CorruptRow { key: keys::inode(ino) })?
                .attr;
            let has_content = attr.kind == FileKind::File && attr.allocated > 0;
            self.inodes
                .insert(ino, if has_content { Held::WithoutContent } else { Held::Whole });
        }
        // The group has not seen the newest entries yet, so it still lists the numbers that those have used.
        self.numbers = outcome.numbers.clone();
        if let Some(ino) = self.last_born {
            self.numbers.use_up_to(ino);
        }
        Ok(())
    }

    /// True if the journal has a lease on the inode, which an entry may have deleted since.
    #[must_use]
    pub fn holds(&self, ino: InodeId) -> bool {
        self.inodes.contains_key(&ino)
    }

    /// True if a new inode can be created.
    #[must_use]
    pub fn has_numbers(&self) -> bool {
        self.numbers.first().is_some()
    }

    /// True if the copy has all that an update of its inodes depends on.
    #[must_use]
    pub fn can_execute(&self, op: &FsOp) -> bool {
        let (node, changes) = match op {
            FsOp::Write { node, changes, .. } => (node, &changes[..]),
            FsOp::SetAttr { node, set } if set.size.is_some() => (node, &[][..]),
            // The group may have deleted an orphan since. Only a change of content proves that it is still open.
            _ => {
                return op
                    .guarded_inodes()
                    .iter()
                    .all(|node| self.attr(node.ino).is_none_or(|attr| attr.nlink > 0));
            }
        };
        let shared = changes
            .iter()
            .filter(|change| matches!(change, Change::Blob { fresh: false, .. }));
        self.inodes.get(&node.ino) == Some(&Held::Whole)
            && changes.len() <= CHANGES_MAX
            && self.growth(op) <= ENTRY_GROWTH_MAX
            && shared.map(|change| change.range().1).fold(0, u64::saturating_add) <= SHARED_BYTES_MAX
            && self
                .inode(node.ino)
                .is_ok_and(|row| row.is_none_or(|row| row.extents <= EXTENTS_MAX))
    }

    /// The most bytes that an update adds to a subvolume.
    #[must_use]
    pub fn growth(&self, op: &FsOp) -> i128 {
        let is_labelled = |ino| self.attr(ino).is_some_and(|attr| attr.label().is_subvolume());
        op.growth()
            .filter(|(node, growth)| growth.bytes > 0 && is_labelled(node.ino))
            .map_or(0, |(_, growth)| growth.bytes)
    }

    /// Executes an update whose inodes the copy holds. A refused one changes nothing.
    pub fn execute(&mut self, time: TimeNs, op: &FsOp) -> Result<Outcome, Error> {
        let mut namespace = Namespace::new(self.volume, &mut self.store);
        namespace.command.is_in_journal = true;
        let (outcome, born) = namespace.run_leased(time, self.session, op, &mut self.numbers)?;
        if let Some(ino) = born {
            self.inodes.insert(ino, Held::Whole);
            self.last_born = born;
        }
        Ok(outcome)
    }

    /// True if the read is about rows that the copy has.
    #[must_use]
    pub fn can_answer(&self, op: &ReadOp) -> bool {
        match (op, op.subject().and_then(|ino| self.inodes.get(&ino))) {
            (_, None)
            | (ReadOp::TestLock { .. } | ReadOp::Layout { .. } | ReadOp::Logged { .. }, _)
            | (ReadOp::Content { .. }, Some(Held::WithoutContent)) => false,
            (_, Some(_)) => true,
        }
    }

    /// Answers a read that [`LeasedCopy::can_answer`]. Names come with attributes only if the copy holds their inodes.
    pub fn read(&self, op: &ReadOp) -> Result<ReadResult, Error> {
        read(&self.store, self.volume.group, op)
    }

    /// The attributes of an inode that the copy holds, unless it is deleted.
    #[must_use]
    pub fn attr(&self, ino: InodeId) -> Option<Attr> {
        self.inode(ino).ok().flatten().map(|row| row.attr)
    }

    fn inode(&self, ino: InodeId) -> Result<Option<InodeRow>, Error> {
        rows::read(&self.store, &keys::inode(ino))
    }
}
