//! Directory placement, and moves of inodes between groups.
//!
//! An inode's *home* is the group that has its rows, and a directory's *placement* is the home of the inodes that are
//! created in it. A move involves the old home, the new home and the groups of the inode's names. The old home
//! contributes all rows as a *bundle*. What is too large for one bundle is *copied ahead* in the steps of a *transfer*.
//!
//! A move has two phases. First each group runs `check_*`, which changes no row and fills `part`, its *contribution*:
//! its refusals, and the facts that the others need. If no group refuses, each runs `apply_*` with the facts of all
//! (the `agreement`), and changes its own rows. `note` adds a failed check's refusal to `part` and returns `Ok(None)`,
//! so that checking goes on. It returns `Ok(Some(value))` for a passed check, and `Err` only if this replica has
//! failed.
//!
//! There are two operations:
//!
//! - `MoveInode` (`*_move`) moves one inode that has one name, or is refused. Only it can finish a directory's
//!   transfer.
//! - `MoveInodes` (`*_moves`) moves a batch, and leaves out what cannot move. It also takes files with several names,
//!   and carries out a large file's transfer. Groups at an old feature level lack it.
//!
//! `facts.ahead` is the new home's view of a transfer, if it has one: the transfer's id, and how far it has come. That
//! is the cookie (listing position) of a directory's last copied entry, or the byte offset where a file's last copied
//! extent ends.

use multicast::ids::{GroupId, SessionId};

use super::entry::stale_name;
use super::transfer::is_copied_alike;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{Agreement, EarlyExit, OpResult, note};
use crate::rows;
use crate::wire::contribution::{Contribution, Rank};
use crate::wire::moves::NamedInode;
use crate::wire::outcome::{Done, Errno, Fact, OpError, Outcome};
use crate::wire::types::{Attr, FileKind, NodeRef, TimeNs};

/// A batch of moves ends before the inode with which its rows would exceed this: half of a contribution's limit.
const BATCH_BYTES_MAX: usize = 512 << 10;

impl Namespace<'_> {
    pub(crate) fn set_placement(&mut self, now: TimeNs, dir: NodeRef, placement: GroupId) -> OpResult<Done> {
        let mut row = self.directory(dir)?;
        if row.attr.placement != placement {
            row.attr.placement = placement;
            self.touch(now).changed(&mut row.attr);
            self.put_inode(&row)?;
        }
        Ok(Done::node(row.attr))
    }

    /// Checks this group's part in moving `node`, which is `name` in `parent`, to the group `to`. One group may have
    /// several of the roles: the parent's home, the new home and the old home.
    pub(crate) fn check_move(
        &self,
        parent: NodeRef,
        name: &[u8],
        node: NodeRef,
        to: GroupId,
        part: &mut Contribution,
    ) -> Result<(), Error> {
        if parent.home == self.group {
            let checked = self
                .directory(parent)
                .and_then(|_| self.check_name(parent.ino, name, node));
            note(&mut part.refusals, checked)?;
        }
        // The new home reports how far a directory's entries have been copied ahead.
        if to == self.group {
            self.check_absent(node, part)?;
            let checked = self.arrived_ahead(node.ino);
            part.facts.ahead = note(&mut part.refusals, checked)?.flatten();
        }
        if node.home != self.group {
            return Ok(());
        }
        // This is the old home. `subject` reads the inode's row, and refuses if it is not here or of another kind.
        let checked = self.subject(node);
        let Some(row) = note(&mut part.refusals, checked)? else {
            return Ok(());
        };
        if !part.refusals.is_empty() {
            return Ok(());
        }
        match self.bundle(node.ino, to)? {
            Some(bundle) => part.facts.bundle.push(bundle),
            // The inode has other names or file locks, or is too big to move at once.
            None => {
                note(
                    &mut part.refusals,
                    Err::<(), _>(EarlyExit::stale(Fact::Attr(Box::new(row.attr)))),
                )?;
            }
        }
        Ok(())
    }

    /// Does this group's part of a checked move: repoints the name, removes the inode's rows, or stores them.
    pub(crate) fn apply_move(
        &mut self,
        parent: NodeRef,
        name: &[u8],
        node: NodeRef,
        to: GroupId,
        agreement: &Agreement,
    ) -> Result<Outcome, Error> {
        let Some(bundle) = agreement.facts.bundle(node.ino) else {
            return Ok(Err(OpError::Errno(Errno::Malformed)));
        };
        // For a directory, the old home's view of the transfer (in the bundle) must equal the new home's.
        if !is_copied_alike(bundle, agreement.facts.ahead) {
            // The groups are in different transfers, or one of them has cancelled it.
            return Ok(Err(OpError::Errno(Errno::Busy)));
        }
        let mut attr = bundle.row.attr.clone();
        attr.home = to;
        // A directory keeps its placement, which `set_placement` changes. Any other inode's placement is its home.
        if attr.kind != FileKind::Directory {
            attr.placement = to;
        }
        if parent.home == self.group {
            self.repoint_entry(parent.ino, name, NodeRef { home: to, ..node })?;
        }
        if node.home == self.group {
            self.depart(node.ino, to, agreement.time)?;
        }
        if to == self.group {
            self.arrive(bundle, attr.clone(), agreement.time)?;
        }
        Ok(Ok(Done::node(attr)))
    }

    /// Checks a batch of moves from one home. Only that home may leave inodes out, and does so by contributing no
    /// bundle for them. So the bundles alone tell all groups which inodes move.
    pub(crate) fn check_moves(&self, inodes: &[NamedInode], to: GroupId, part: &mut Contribution) -> Result<(), Error> {
        for NamedInode { node, names } in inodes {
            for (parent, name) in names.iter().filter(|(parent, _)| parent.home == self.group) {
                let found = self.dirent(parent.ino, name)?.map(|row| row.node);
                let is_there = || {
                    if found == Some(*node) {
                        Ok(())
                    } else {
                        Err(stale_name(parent.ino, name, found))
                    }
                };
                note(&mut part.refusals, self.directory(*parent).and_then(|_| is_there()))?;
            }
            if to == self.group {
                self.check_absent(*node, part)?;
                // A directory whose entries were copied ahead needs a `MoveInode` of its own.
                let is_staged =
                    |ahead: Option<_>| ahead.map_or(Ok(()), |_| Err(EarlyExit::errno(Rank::Limit, Errno::Busy)));
                note(&mut part.refusals, self.arrived_ahead(node.ino).and_then(is_staged))?;
            }
        }

        // A batch of one inode may be a step in the transfer of a large file.
        if let ([only], true) = (inodes, to == self.group) {
            part.facts.ahead = self.file_transfer(only.node.ino)?.map(|transfer| transfer.copied);
        }

        if inodes[0].node.home != self.group || !part.refusals.is_empty() {
            return Ok(());
        }
        let mut bytes = 0;
        for NamedInode { node, names } in inodes {
            let Some(row) = self.inode(node.ino)?.filter(|row| row.attr.kind == node.kind) else {
                continue;
            };
            if inodes.len() == 1 && self.is_large(&row) {
                return self.offer_step(row, names.len(), to, part);
            }
            let bundle = self.bundle_with_names(row, names.len(), to)?;
            // `None` stands for no transfer, so this leaves out a directory whose entries are being copied ahead.
            let Some(bundle) = bundle.filter(|bundle| is_copied_alike(bundle, None)) else {
                continue;
            };
            bytes += rows::encode(&bundle).len();
            if bytes > BATCH_BYTES_MAX && !part.facts.bundle.is_empty() {
                break;
            }
            part.facts.bundle.push(bundle);
        }
        Ok(())
    }

    /// Does this group's part of a checked batch: moves the inodes that have a bundle, and returns their numbers. For a
    /// large file it executes one step of the transfer instead.
    pub(crate) fn apply_moves(
        &mut self,
        inodes: &[NamedInode],
        to: GroupId,
        session: SessionId,
        agreement: &Agreement,
    ) -> Result<Done, Error> {
        // A chunk marks a step in the transfer of a large file.
        if let ([file], Some(_)) = (inodes, &agreement.facts.chunk) {
            return self.apply_step(file, to, session, agreement);
        }
        let (mut bundles, mut moved) = (agreement.facts.bundle.iter().peekable(), Vec::new());
        for inode @ NamedInode { node, .. } in inodes {
            let Some(bundle) = bundles.next_if(|bundle| bundle.row.attr.ino == node.ino) else {
                continue;
            };
            self.repoint_names(inode, to)?;
            if node.home == self.group {
                // The bundle is still current: no other command may change the inode between check and apply.
                self.depart_with(&bundle.row, &bundle.extents, to, agreement.time)?;
            }
            if to == self.group {
                // Unlike `apply_move`, this also places a directory on its new home, which saves a `set_placement`.
                self.arrive(
                    bundle,
                    Attr {
                        home: to,
                        placement: to,
                        ..bundle.row.attr.clone()
                    },
                    agreement.time,
                )?;
            }
            moved.push(node.ino);
        }
        Ok(Done::Moved(moved))
    }

    /// Gives an inode's names in this group its new home.
    pub(super) fn repoint_names(&mut self, inode: &NamedInode, to: GroupId) -> Result<(), Error> {
        for (parent, name) in &inode.names {
            if parent.home == self.group {
                self.repoint_entry(parent.ino, name, NodeRef { home: to, ..inode.node })?;
            }
        }
        Ok(())
    }
}
