//! Grants leases: the sole right of a mount's journal to change an inode. The outcome carries the inodes' rows, so the
//! mount's copy starts from exactly the group's state.
//!
//! A *journal* is the sequence of updates that a mount executes on that copy and commits later, in *batches*. A batch
//! may also request leases. Each request is granted whole or not at all, and a refusal is no error: the inodes are just
//! missing from the outcome. An inode is refused if another session holds it, or for one of the reasons in `leasable`.
//! Any other update of a leased inode *recalls* the lease. See `wire::journal` for the protocol.

use std::collections::BTreeSet;

use bytes::Bytes;
use multicast::LockedKeys;
use multicast::ids::SessionId;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::rows::store::Row;
use crate::rows::{self, JournalRow, ListingRow, keys};
use crate::wire::footprint::{key_inode, key_transfer};
use crate::wire::journal::{Batch, BatchOutcome, LeaseRequest};
use crate::wire::subvolume::Label;
use crate::wire::types::{FileKind, InodeId, TimeNs};
use crate::wire::values::InodeRow;

/// A directory with more names is not leased. One that grows under a lease keeps it.
const NAMES_MAX: u64 = 4096;
/// Most bytes of rows in one outcome, which is replicated.
const ROW_BYTES_MAX: usize = 512 << 10;
/// Most inodes of trees that one batch looks at.
const VISITS_MAX: usize = 2048;
/// A journal whose leases fill this many rows gets no further leases.
const BLOCKS_MAX: usize = 512;

/// The grants of one batch.
struct Granting<'a> {
    session: SessionId,
    journal: &'a mut JournalRow,
    outcome: &'a mut BatchOutcome,
    locked: LockedKeys<'a>,
    /// The inodes whose leases were recalled lately, and which are not leased again yet.
    contested: BTreeSet<InodeId>,
    bytes_left: usize,
    visits_left: usize,
    /// The mount's release respects the borders of subvolumes, so it may have leases within them.
    knows_subvolumes: bool,
}

impl Namespace<'_> {
    /// Decides on a batch's requests.
    pub(super) fn grant(
        &mut self,
        now: TimeNs,
        session: SessionId,
        journal: &mut JournalRow,
        batch: &Batch,
        locked: LockedKeys<'_>,
        outcome: &mut BatchOutcome,
    ) -> Result<(), Error> {
        if batch.requests.is_empty() {
            return Ok(());
        }
        if batch.begins {
            outcome
                .rows
                .push((keys::volume().into(), rows::encode(&self.volume).into()));
        }
        let contested = self.contested(now)?.inodes.into_iter().map(|(ino, _)| ino).collect();
        let (bytes_left, visits_left) = (ROW_BYTES_MAX, VISITS_MAX);
        let knows_subvolumes = batch.requests.contains(&LeaseRequest::SUBVOLUMES);
        let mut granting = Granting {
            session,
            journal,
            outcome,
            locked,
            contested,
            bytes_left,
            visits_left,
            knows_subvolumes,
        };

        // The requested inodes come first, and the trees below them get the bytes that are left.
        let mut trees = Vec::new();
        for request in &batch.requests {
            if self.grant_all(&mut granting, &request.inodes)? {
                trees.extend(request.below);
            }
        }
        trees
            .into_iter()
            .try_for_each(|dir| self.grant_below(&mut granting, dir))
    }

    /// Leases all of these inodes, or none. True if the journal holds them now.
    fn grant_all(&mut self, granting: &mut Granting<'_>, inodes: &[InodeId]) -> Result<bool, Error> {
        let (mut missing, mut all_rows) = (Vec::new(), Vec::new());
        for &ino in inodes {
            match self.holder(ino)? {
                Some(holder) if holder == granting.session => continue,
                Some(_) => return Ok(false),
                None if missing.contains(&ino) => continue,
                None => missing.push(ino),
            }
            let Some(row) = self.leasable(granting, ino)? else {
                return Ok(false);
            };
            all_rows.append(&mut self.rows_for_copy(row)?);
        }

        let bytes = all_rows.iter().map(|(key, value)| key.len() + value.len()).sum();
        let Some(bytes_left) = granting.bytes_left.checked_sub(bytes) else {
            // Nothing further is tried, so that rows are read in vain only once.
            granting.bytes_left = 0;
            return Ok(false);
        };
        granting.bytes_left = bytes_left;
        for &ino in &missing {
            self.add_lease(granting.session, granting.journal, ino)?;
        }
        granting.outcome.granted.append(&mut missing);
        granting.outcome.rows.extend(
            all_rows
                .into_iter()
                .map(|(key, value)| (Bytes::from(key), Bytes::from(value))),
        );
        Ok(true)
    }

    /// Leases what is free below a leased directory, depth first and in the order of the listings, as `rm -r` walks.
    fn grant_below(&mut self, granting: &mut Granting<'_>, dir: InodeId) -> Result<(), Error> {
        let mut stack = vec![(dir, FileKind::Directory)];
        while let Some((ino, kind)) = stack.pop().filter(|_| granting.bytes_left > 0) {
            if !self.grant_all(granting, &[ino])? || kind != FileKind::Directory || granting.visits_left == 0 {
                continue;
            }
            let prefix = keys::of_inode(keys::LISTING, ino);
            let listed = self.store.scan(&prefix, &prefix, granting.visits_left)?;
            granting.visits_left -= listed.len();
            for (key, value) in listed.iter().rev() {
                let ListingRow { node, .. } = rows::decode(key, value)?;
                stack.extend((node.home == self.group).then_some((node.ino, node.kind)));
            }
        }
        Ok(())
    }

    /// The row of an inode that nobody holds, if it may be leased.
    fn leasable(&self, granting: &Granting<'_>, ino: InodeId) -> Result<Option<InodeRow>, Error> {
        // An unfinished multi-group command that will change the inode may have passed its check for leases already.
        let is_about_to_change = [key_inode(ino), key_transfer(ino)]
            .into_iter()
            .any(|key| granting.locked.contains(key));
        let has_room = granting.bytes_left > 0 && granting.journal.blocks.len() < BLOCKS_MAX;
        if is_about_to_change || !has_room || granting.contested.contains(&ino) {
            return Ok(None);
        }
        // An orphan goes when its holders release it, which needs no lease.
        let Some(row) = self.inode(ino)?.filter(|row| row.attr.nlink > 0) else {
            return Ok(None);
        };
        // A tenant gets leases only on inodes that it may change.
        if self.check_change_of(&row.attr, false).is_err() {
            return Ok(None);
        }
        let label = row.attr.label();
        // The label names the inode's subvolume. A journal's entries cannot be refused later, so the subvolume's quota
        // must have room for them now.
        if label != Label::NONE && !(granting.knows_subvolumes && self.has_room_for_journal(label)?) {
            return Ok(None);
        }
        // A departing directory is being copied to another group.
        if row.attr.kind == FileKind::Directory
            && (row.attr.size > NAMES_MAX || self.store.get(&keys::of_inode(keys::DEPARTING, ino))?.is_some())
        {
            return Ok(None);
        }
        // A change detaches such a file. A mount's copy could not tell, because it has no extents.
        if self.is_unchanged_import(&row)? {
            return Ok(None);
        }
        // An inode is not leased while some of its rows still await deferred deletion.
        Ok(self.deferred(ino)?.is_none().then_some(row))
    }

    /// All rows of an inode but its extents and locks.
    fn rows_for_copy(&self, row: InodeRow) -> Result<Vec<Row>, Error> {
        let ino = row.attr.ino;
        let kinds: &[u8] = match row.attr.kind {
            FileKind::Directory if row.attr.size > 0 => &[keys::DIRENT, keys::LISTING],
            FileKind::Symlink => &[keys::SYMLINK],
            _ => &[],
        };
        let mut all = Vec::new();
        for &kind in kinds.iter().chain((row.attr.xattrs > 0).then_some(&keys::XATTR)) {
            // Mounts of older releases cannot decode the stamps that history adds to all of these rows but xattrs.
            let plain = |(key, value): Row| {
                (
                    key,
                    if kind == keys::XATTR {
                        value
                    } else {
                        rows::unstamped(value)
                    },
                )
            };
            all.extend(self.rows_of(kind, ino)?.into_iter().map(plain));
        }
        all.push((
            keys::inode(ino),
            rows::encode(&InodeRow {
                extents: 0,
                inline_bytes: 0,
                ..row
            }),
        ));
        Ok(all)
    }
}
