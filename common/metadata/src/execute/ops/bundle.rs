//! Moves an inode to another group, with all its rows.
//!
//! The inode's home packs the rows into a *bundle*, which travels in its contribution to the command. If all groups
//! agree, the old home removes the rows and leaves a forwarding row (`depart`), and the new home writes them
//! (`arrive`). A file or directory that is too large for one bundle is first copied ahead in steps, which is called a
//! *transfer* (see `file_transfer` and `transfer`).
//!
//! Both groups also keep three kinds of books. Blobs: a blob may now have references in several groups, so it is marked
//! as `beyond`, and the move is recorded for the garbage collector (see `collect`). Compaction: each group has its own
//! hints and counts of *tails*, the small writes that stay inline. Quotas: the inode's usage moves, and as much of its
//! subvolume's share of the quota is *carried* along, so that no move fails for lack of room.

use std::collections::BTreeMap;

use bytes::Bytes;
use multicast::ids::GroupId;
use multicast::levels::{ABSENCE_LEVEL, IMPORT_RECORDS_LEVEL, LOGGED_STAYS_LEVEL};

use super::copies::Reference;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, note};
use crate::rows::compaction::logged_file;
use crate::rows::store::Row;
use crate::rows::{self, BlobRow, keys};
use crate::wire::compaction::TAIL_ROWS_MAX;
use crate::wire::contribution::{Contribution, InodeBundle, Rank};
use crate::wire::footprint::key_inode;
use crate::wire::outcome::Errno;
use crate::wire::subvolume::Amount;
use crate::wire::types::{Attr, BlobId, FileKind, InodeId, NodeRef, TimeNs};
use crate::wire::values::{ExtentRow, InodeRow, Source};

/// Most extents of a file that moves at once.
pub const MOVE_EXTENTS_MAX: u64 = 1024;
/// Most bytes of xattrs of an inode that moves at once.
pub const MOVE_XATTR_BYTES_MAX: u32 = 64 << 10;

impl Namespace<'_> {
    /// Collects all rows of an inode for a move. `None` unless it has one name, no locks, and is small enough.
    pub(super) fn bundle(&self, ino: InodeId, to: GroupId) -> Result<Option<InodeBundle>, Error> {
        self.bundle_with_names(self.owned_inode(ino)?, 1, to)
    }

    /// As `bundle`, for a move that updates this many names of the inode. A file must have no other names.
    pub(super) fn bundle_with_names(
        &self,
        row: InodeRow,
        names: usize,
        to: GroupId,
    ) -> Result<Option<InodeBundle>, Error> {
        let ino = row.attr.ino;
        // Each tail may add two extents: its own, and one by splitting the extent that it was written into.
        let extents_max = MOVE_EXTENTS_MAX + 2 * u64::from(self.tails(ino)?.min(TAIL_ROWS_MAX));
        if row.extents > extents_max || !self.is_movable(&row, names)? {
            return Ok(None);
        }

        let extents = self.all_extents(ino, row.extents)?;
        let mut bundle = InodeBundle {
            extents,
            ..self.bundle_without_contents(row)?
        };
        if bundle.row.attr.kind == FileKind::Directory && self.load_entries(&mut bundle, to)?.is_none() {
            return Ok(None);
        }
        Ok(Some(bundle))
    }

    /// All rows of an inode but its extents and entries.
    pub(super) fn bundle_without_contents(&self, row: InodeRow) -> Result<InodeBundle, Error> {
        let ino = row.attr.ino;
        let mut bundle = InodeBundle {
            row,
            extents: Vec::new(),
            target: None,
            xattrs: Vec::new(),
            entries: Vec::new(),
            copied: None,
            corrected: Vec::new(),
        };
        if bundle.row.attr.kind == FileKind::Symlink {
            bundle.target = self.read(&keys::of_inode(keys::SYMLINK, ino))?;
        }
        if bundle.row.attr.xattrs > 0 {
            for (key, value) in self.rows_of(keys::XATTR, ino)? {
                bundle
                    .xattrs
                    .push((Bytes::copy_from_slice(&key[9..]), Bytes::from(value)));
            }
        }
        Ok(bundle)
    }

    /// True if an inode can move with `names` of its names, whatever the size of its contents.
    pub(super) fn is_movable(&self, row: &InodeRow, names: usize) -> Result<bool, Error> {
        let attr = &row.attr;
        // Only this group's log is known to stay within the regions that may have the file.
        if self.level >= LOGGED_STAYS_LEVEL && logged_file(self.store, attr.ino)?.is_some() {
            return Ok(false);
        }
        // A name that the move does not update would point to the old home, and a deferred delete does not move.
        let bounded = if attr.kind == FileKind::Directory {
            attr.nlink > 0
        } else {
            attr.nlink as usize == names && self.deferred(attr.ino)?.is_none()
        };
        // Sessions that hold locks need not be known where the inode would go.
        let mut locked = false;
        for flock in [false, true] {
            locked |= self.store.get(&keys::locks(attr.ino, flock))?.is_some();
        }
        Ok(bounded && row.xattr_bytes <= MOVE_XATTR_BYTES_MAX && !locked)
    }

    /// Drops an inode that lives in another group from now on.
    pub(super) fn depart(&mut self, ino: InodeId, to: GroupId, now: TimeNs) -> Result<(), Error> {
        let row = self.owned_inode(ino)?;
        self.depart_with(&row, &self.all_extents(ino, row.extents)?, to, now)
    }

    /// As `depart`, for an inode whose row and extents are known.
    pub(super) fn depart_with(
        &mut self,
        row: &InodeRow,
        extents: &[(u64, ExtentRow)],
        to: GroupId,
        now: TimeNs,
    ) -> Result<(), Error> {
        let ino = row.attr.ino;
        // Only a large file can have a transfer, which its departure makes obsolete.
        if self.is_large(row) {
            self.end_transfer(ino)?;
        }
        for (end, _) in extents {
            self.remove(&keys::extent(ino, *end))?;
        }

        // The references move with the file, so a blob that loses its last one here does not become garbage. A blob
        // that keeps some is marked as `beyond`: another group refers to it too.
        let blobs = blob_counts(extents);
        for (&blob, &references) in &blobs {
            let key = keys::blob(blob);
            let counted: BlobRow = self.read(&key)?.unwrap_or_default();
            let left = counted.references.saturating_sub(references);
            if left == 0 && rows::sources::unadopted(self.store, blob)?.is_some() {
                // The blob stands for a range of an imported object, and may still need the bucket that it came from.
                // It becomes doubtful garbage, which keeps that bucket needed until the collector has found the blob in
                // the other group.
                self.put(
                    key,
                    rows::encode(&BlobRow {
                        beyond: true,
                        ..counted
                    }),
                )?;
                self.add_references(blob, -counted.references.cast_signed(), true)?;
            } else if left == 0 {
                self.remove(&key)?;
                self.forget_copies(blob)?;
            } else {
                self.put(
                    key,
                    rows::encode(&BlobRow {
                        references: left,
                        beyond: true,
                        ..counted
                    }),
                )?;
            }
        }
        // The collector compares departures with arrivals, to know that no reference is between two groups.
        if !blobs.is_empty() {
            self.note_departure(ino, now)?;
        }

        if row.attr.kind == FileKind::Symlink {
            self.remove(&keys::of_inode(keys::SYMLINK, ino))?;
        }
        if row.attr.xattrs > 0 {
            for (key, _) in self.rows_of(keys::XATTR, ino)? {
                self.remove(&key)?;
            }
        }
        if row.attr.kind == FileKind::Directory {
            self.drop_entries(ino, row.attr.size)?;
        }

        // Drops the file's compaction hints, and takes its tails out of the group's total.
        self.note_departed_pieces(row)?;
        self.remove(&keys::inode(ino))?;
        self.put(keys::of_inode(keys::FORWARD, ino), rows::encode(&to))?;

        // `carry` lowers this group's share of the subvolume's quota, and `account` its usage.
        self.carry(row.attr.label(), -Amount::of(&row.attr))?;
        self.account(&row.attr, -Amount::of(&row.attr))
    }

    /// Refuses to take in an inode that this group has already, which would mix the rows of both. That happens after a
    /// forced membership has lost this group's half of the inode's departure.
    pub(super) fn check_absent(&self, node: NodeRef, part: &mut Contribution) -> Result<(), Error> {
        let is_foreign = node.home != self.group && self.level >= ABSENCE_LEVEL;
        if is_foreign && self.store.get(&keys::inode(node.ino))?.is_some() {
            // The refusal of the earliest rank wins, and `Gone` is the last. So if the inode has merely moved here
            // since the client looked, the client gets its old home's `Moved` instead.
            note(
                &mut part.refusals,
                Err::<(), _>(EarlyExit::errno(Rank::Gone, Errno::StaleHandle)),
            )?;
        }
        Ok(())
    }

    /// Takes in an inode that lives here from now on.
    pub(super) fn arrive(&mut self, bundle: &InodeBundle, attr: Attr, now: TimeNs) -> Result<(), Error> {
        let ino = attr.ino;
        // An earlier transfer of this file may have left extents here.
        self.clear_transfer(ino)?;
        for (end, extent) in &bundle.extents {
            self.put(keys::extent(ino, *end), rows::encode(extent))?;
        }
        // Takes over the old home's knowledge of which regions have the blobs that stand for imported objects.
        self.receive_slices(&bundle.extents)?;
        let blobs = blob_counts(&bundle.extents);
        for (&blob, &references) in &blobs {
            // `true` marks the blob as `beyond`: the old home may still refer to it.
            self.add_references(blob, i64::try_from(references).unwrap_or_default(), true)?;
        }
        if !blobs.is_empty() {
            self.note_arrival(ino, now)?;
        }
        self.take_in(bundle, attr)
    }

    /// The rest of `arrive`, for an inode whose extents are here already. `attr` has its new home.
    pub(super) fn take_in(&mut self, bundle: &InodeBundle, mut attr: Attr) -> Result<(), Error> {
        let ino = attr.ino;
        if let Some(target) = &bundle.target {
            self.put(keys::of_inode(keys::SYMLINK, ino), rows::encode(target))?;
        }
        for (name, value) in &bundle.xattrs {
            self.put(keys::xattr(ino, name), value.to_vec())?;
        }

        // This group now owes the copies that its own data policy and the file's ask for.
        let policy = self.inode_policy(&attr)?;
        for (_, extent) in &bundle.extents {
            if let Source::Blob(range) = &extent.source {
                self.want_copies(&range.blob, &policy, Reference::Arrived)?;
            }
        }
        if attr.kind == FileKind::Directory {
            self.unload_entries(bundle)?;
        }
        if self.level >= IMPORT_RECORDS_LEVEL && attr.is_detached() {
            self.protect_slices(&attr, 0)?;
        }
        if self.level >= IMPORT_RECORDS_LEVEL && attr.has_records() {
            attr.set_records_elsewhere(true);
            self.changes.outdated.push(key_inode(ino));
        }

        // The inode may have lived here before.
        self.remove(&keys::of_inode(keys::FORWARD, ino))?;
        let row = InodeRow {
            attr,
            ..bundle.row.clone()
        };
        // As in `depart_with`: compaction hints and tails, then the share of the quota, then the usage.
        self.note_arrived_pieces(&row, &bundle.extents)?;
        self.put_inode(&row)?;
        self.carry(row.attr.label(), Amount::of(&row.attr))?;
        self.account(&row.attr, Amount::of(&row.attr))
    }

    /// All extents of a file, with their ends. `count` is their number according to the inode; zero spares the scan.
    pub(super) fn all_extents(&self, ino: InodeId, count: u64) -> Result<Vec<(u64, ExtentRow)>, Error> {
        if count == 0 {
            Ok(Vec::new())
        } else {
            self.extents_after(ino, 0, usize::MAX)
        }
    }

    /// Up to `limit` extents that end after an offset, with their ends.
    pub(super) fn extents_after(
        &self,
        ino: InodeId,
        offset: u64,
        limit: usize,
    ) -> Result<Vec<(u64, ExtentRow)>, Error> {
        let decode = |(key, value): Row| {
            let end = keys::number_at(&key, 9).ok_or_else(|| Error::CorruptRow { key: key.clone() })?;
            Ok((end, rows::decode(&key, &value)?))
        };
        let from = keys::extent(ino, offset.saturating_add(1));
        self.store
            .scan(&keys::of_inode(keys::EXTENT, ino), &from, limit)?
            .into_iter()
            .map(decode)
            .collect()
    }

    pub(super) fn rows_of(&self, kind: u8, ino: InodeId) -> Result<Vec<Row>, Error> {
        let prefix = keys::of_inode(kind, ino);
        self.store.scan(&prefix, &prefix, usize::MAX)
    }
}

/// How many of the extents refer to each blob.
pub(super) fn blob_counts(extents: &[(u64, ExtentRow)]) -> BTreeMap<BlobId, u64> {
    let mut counts = BTreeMap::new();
    for (_, extent) in extents {
        match &extent.source {
            Source::Blob(range) => *counts.entry(range.blob.id).or_default() += 1,
            Source::Zero | Source::Inline(_) => {}
        }
    }
    counts
}
