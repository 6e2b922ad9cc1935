//! Moves a file to another group in steps, if the file has too many extents for one command.
//!
//! A [`MoveInodes`](crate::wire::op::FsOp::MoveInodes) of one such file is one step of its *transfer*, and the client
//! repeats the command. The file stays in its old group, and can be written, until the last step.
//!
//! 1. Each step copies further extents, and again the *stale* ones, which have changed since they were copied. The
//!    copies are invisible in the new group, but count as references to their blobs there.
//! 2. The step that copies the last extent also moves the inode. The old home then drops its extents in steps.
//!
//! Both groups record the progress in a `FileTransfer` row. Either may abort the transfer by itself: when the client's
//! session ends, or because too much has changed. The next step then finds that the rows disagree, and clears both
//! sides. An extent is identified by its *end*, the file offset at which it ends.

use std::collections::BTreeSet;

use bytes::Bytes;
use multicast::ids::{GroupId, SessionId};
use multicast::levels::FILE_TRANSFER_LEVEL;

use super::bundle::blob_counts;
use super::copies::Reference;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::Agreement;
use crate::rows::{self, BlobRow, DeferredDelete, FileTransfer, keys};
use crate::wire::contribution::{Chunk, Contribution, InodeBundle};
use crate::wire::copies::{InodePolicy, POLICY_XATTR};
use crate::wire::moves::NamedInode;
use crate::wire::outcome::Done;
use crate::wire::types::{Attr, InodeId};
use crate::wire::values::{Copied, ExtentRow, InodeRow, Source};

/// A transfer is aborted when it has more stale extents than this many steps copy. That bounds the size of the next
/// step, which carries all stale extents.
const STALE_STEPS_MAX: usize = 4;

impl Namespace<'_> {
    fn extents_per_step(&self) -> usize {
        self.step_rows.div_ceil(2)
    }

    /// True for a file that moves in steps. Only such a file has a transfer in its home, so writes to all others need
    /// not look for one.
    pub(super) fn is_large(&self, row: &InodeRow) -> bool {
        self.level >= FILE_TRANSFER_LEVEL && row.extents > self.extents_per_step() as u64
    }

    pub(super) fn file_transfer(&self, ino: InodeId) -> Result<Option<FileTransfer>, Error> {
        self.read(&keys::of_inode(keys::FILE_TRANSFER, ino))
    }

    /// In the file's home: adds the next step of a large file to the contribution `part`, unless the file cannot move.
    /// `names` is the number of the file's names that the command lists.
    pub(super) fn offer_step(
        &self,
        row: InodeRow,
        names: usize,
        to: GroupId,
        part: &mut Contribution,
    ) -> Result<(), Error> {
        if !self.is_movable(&row, names)? {
            return Ok(());
        }
        let ino = row.attr.ino;
        let mut bundle = self.bundle_without_contents(row)?;

        // A transfer continues only under the same data policy, because the copies of the blobs of earlier steps were
        // requested under the policy of that time.
        let transfer = self
            .file_transfer(ino)?
            .filter(|known| known.to == to && known.policy == policy_of(&bundle));
        bundle.copied = transfer.as_ref().map(|transfer| transfer.copied);
        for end in transfer.into_iter().flat_map(|transfer| transfer.stale) {
            bundle.corrected.push((end, None));
            bundle
                .extents
                .extend(self.read(&keys::extent(ino, end))?.map(|extent| (end, extent)));
        }

        let after = bundle.copied.map_or(0, |copied| copied.upto);
        let next = self.extents_after(ino, after, self.extents_per_step())?;
        let upto = next.last().map_or(after, |(end, _)| *end);
        part.facts.chunk = Some(Chunk {
            entries: Vec::new(),
            upto,
            end: next.len() < self.extents_per_step(),
        });
        bundle.extents.extend(next);
        part.facts.bundle.push(bundle);
        Ok(())
    }

    /// Executes this group's part of a step. [`Done::Staged`] with an `upto` of zero means that the transfer restarts.
    pub(super) fn apply_step(
        &mut self,
        inode: &NamedInode,
        to: GroupId,
        session: SessionId,
        agreement: &Agreement,
    ) -> Result<Done, Error> {
        let ino = inode.node.ino;
        let is_party = self.group == to || self.group == inode.node.home;
        let step = agreement.facts.bundle(ino).zip(agreement.facts.chunk.as_ref());
        let Some((bundle, chunk)) = step.filter(|_| agreement.level >= FILE_TRANSFER_LEVEL) else {
            return Ok(Done::Moved(Vec::new()));
        };

        // The old and the new group disagree on the progress, so both start over.
        if bundle.copied != agreement.facts.ahead {
            if is_party {
                self.end_transfer(ino)?;
            }
            return Ok(Done::Staged { upto: 0, end: false });
        }

        if self.group == inode.node.home {
            self.share_blobs(bundle)?;
            self.note_departure(ino, agreement.time)?;
        } else if self.group == to {
            self.receive_extents(bundle)?;
            self.note_arrival(ino, agreement.time)?;
        }
        if chunk.end {
            self.complete_transfer(inode, to, bundle)?;
            return Ok(Done::Moved(vec![ino]));
        }

        if is_party {
            // Each step gets a new id, so that a group which has lost a step in a failover disagrees with the other.
            let copied = Copied {
                transfer: agreement.time.0.cast_unsigned(),
                upto: chunk.upto,
            };
            let transfer = FileTransfer {
                session,
                to,
                copied,
                policy: policy_of(bundle),
                stale: BTreeSet::new(),
            };
            self.put(keys::of_inode(keys::FILE_TRANSFER, ino), rows::encode(&transfer))?;
            // A session that has already ended would never clean up this transfer.
            if self.store.get(&keys::session(session))?.is_none() {
                self.end_transfer(ino)?;
            }
        }
        Ok(Done::Staged {
            upto: chunk.upto,
            end: false,
        })
    }

    /// Records that another group refers to the blobs of these extents.
    fn share_blobs(&mut self, bundle: &InodeBundle) -> Result<(), Error> {
        for key in blob_counts(&bundle.extents).into_keys().map(keys::blob) {
            let row: BlobRow = self.read(&key)?.unwrap_or_default();
            self.put(key, rows::encode(&BlobRow { beyond: true, ..row }))?;
        }
        Ok(())
    }

    /// In the new group: stores the extents of a step, in place of the stale ones.
    fn receive_extents(&mut self, bundle: &InodeBundle) -> Result<(), Error> {
        let ino = bundle.row.attr.ino;
        // The session may have ended since the contribution, which schedules the removal of the earlier extents. The
        // command's lock has kept them, so the removal is cancelled.
        self.end_deferred(ino)?;

        self.receive_slices(&bundle.extents)?;

        // References are added first, so that a blob which stays never looks like garbage.
        for (blob, references) in blob_counts(&bundle.extents) {
            // `true` records that another group, the old home, may refer to the blob too.
            self.add_references(blob, references.cast_signed(), true)?;
        }
        for (end, _) in &bundle.corrected {
            if let Some(extent) = self.read(&keys::extent(ino, *end))? {
                self.drop_extent(ino, *end, &extent)?;
            }
        }

        let policy = policy_of(bundle)
            .map(|policy| InodePolicy::decode(&policy))
            .transpose()?
            .unwrap_or_default();
        for (end, extent) in &bundle.extents {
            self.put(keys::extent(ino, *end), rows::encode(extent))?;
            if let Source::Blob(range) = &extent.source {
                self.want_copies(&range.blob, &policy, Reference::Arrived)?;
            }
        }
        Ok(())
    }

    /// Moves the inode itself, and points its names to the new group.
    fn complete_transfer(&mut self, inode: &NamedInode, to: GroupId, bundle: &InodeBundle) -> Result<(), Error> {
        let ino = inode.node.ino;
        self.repoint_names(inode, to)?;

        if self.group == inode.node.home {
            self.depart_with(&bundle.row, &[], to, self.now)?;
            self.defer_delete(ino, &DeferredDelete::Extents)?;
        } else if self.group == to {
            self.remove(&keys::of_inode(keys::FILE_TRANSFER, ino))?;
            self.take_in(
                bundle,
                Attr {
                    home: to,
                    placement: to,
                    ..bundle.row.attr.clone()
                },
            )?;
        }
        Ok(())
    }

    /// Marks the extents with these `ends` as stale, after a change of a file that was large. `row` is the file after
    /// the change. Aborts the transfer if the file is no longer large, or too many extents are stale.
    pub(super) fn note_stale_extents(&mut self, row: &InodeRow, ends: &[u64]) -> Result<(), Error> {
        let Some(mut transfer) = self.file_transfer(row.attr.ino)? else {
            return Ok(());
        };
        transfer
            .stale
            .extend(ends.iter().filter(|end| **end <= transfer.copied.upto));

        let key = keys::of_inode(keys::FILE_TRANSFER, row.attr.ino);
        match self.is_large(row) && transfer.stale.len() <= self.extents_per_step().saturating_mul(STALE_STEPS_MAX) {
            true => self.put(key, rows::encode(&transfer)),
            false => self.remove(&key),
        }
    }

    /// Aborts a file's transfer. The new group also schedules the removal of the extents that have arrived.
    pub(super) fn end_transfer(&mut self, ino: InodeId) -> Result<(), Error> {
        let Some(transfer) = self.file_transfer(ino)? else {
            return Ok(());
        };
        self.remove(&keys::of_inode(keys::FILE_TRANSFER, ino))?;
        if transfer.to == self.group {
            self.defer_delete(ino, &DeferredDelete::Extents)
        } else {
            Ok(())
        }
    }

    /// Aborts the transfers of a session that has ended.
    pub(super) fn end_transfers_of(&mut self, session: SessionId) -> Result<(), Error> {
        for (key, value) in self.store.scan(&[keys::FILE_TRANSFER], &[], usize::MAX)? {
            if rows::decode::<FileTransfer>(&key, &value)?.session == session {
                self.end_transfer(keys::inode_of(&key)?)?;
            }
        }
        Ok(())
    }

    /// Removes the leftovers of a transfer, for a file that has shrunk since and now arrives in a single command.
    pub(super) fn clear_transfer(&mut self, ino: InodeId) -> Result<(), Error> {
        self.end_transfer(ino)?;
        if self.deferred(ino)? == Some(DeferredDelete::Extents) {
            self.finish_deferred(ino)
        } else {
            Ok(())
        }
    }

    /// Removes up to `limit` extents of a file whose inode is not in this group, and returns their number.
    pub(super) fn drain_extents(&mut self, ino: InodeId, limit: usize) -> Result<usize, Error> {
        let extents = self.extents_after(ino, 0, limit)?;
        for (end, extent) in &extents {
            self.drop_extent(ino, *end, extent)?;
        }

        if extents.len() < limit {
            self.end_deferred(ino)?;
        }
        Ok(extents.len())
    }

    fn drop_extent(&mut self, ino: InodeId, end: u64, extent: &ExtentRow) -> Result<(), Error> {
        self.remove(&keys::extent(ino, end))?;
        match &extent.source {
            Source::Blob(range) => self.add_references(range.blob.id, -1, false).map(drop),
            Source::Zero | Source::Inline(_) => Ok(()),
        }
    }
}

/// The file's own data policy, encoded.
fn policy_of(bundle: &InodeBundle) -> Option<Bytes> {
    bundle
        .xattrs
        .iter()
        .find(|(name, _)| name == POLICY_XATTR)
        .map(|(_, policy)| policy.clone())
}
