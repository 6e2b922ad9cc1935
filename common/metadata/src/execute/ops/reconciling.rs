//! Carries out the [repairs](crate::wire::repair) of a running cluster, and those of a restore.
//!
//! After a failover or a restore, a command of several groups may have executed in only some of them. A `Repair` lists
//! what scans have found of one damaged inode: its names, and its *copies*, one for each group that has the inode. The
//! repair executes only if every group confirms these findings. The last copy in the list survives.

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::keys;
use crate::wire::contribution::InodeBundle;
use crate::wire::op::SetAttr;
use crate::wire::repair::{Entry, Repair, found_name};
use crate::wire::types::{Attr, FileKind, InodeId, NodeRef, TimeNs};

impl Namespace<'_> {
    /// Confirms this group's part of the findings. The groups were scanned at different times, whereas their
    /// contributions to this command describe one consistent state.
    pub(crate) fn check_repair(&self, repair: &Repair) -> OpResult<()> {
        for Entry { dir, name, node } in repair.names.iter().filter(|entry| entry.dir.home == self.group) {
            self.directory(*dir)?;
            self.check_name(dir.ino, name, *node)?;
        }
        if let Some(dir) = repair.lost_found_dir.filter(|dir| dir.home == self.group) {
            self.directory(dir)?;
            self.check_free(dir.ino, found_name(repair.ino).as_bytes())?;
        }
        if !repair.homes().contains(&self.group) {
            return Ok(());
        }

        // Each new name, and each write, changes the ctime.
        let version = |attr: &Attr| (attr.kind, attr.nlink, attr.parent, attr.ctime, attr.data_version);
        let scanned = repair.copies.iter().find(|copy| copy.home == self.group).map(version);
        let present = self
            .inode(repair.ino)?
            .filter(|row| row.attr.nlink > 0)
            .map(|row| version(&row.attr));
        if scanned == present {
            Ok(())
        } else {
            Err(EarlyExit::again())
        }
    }

    /// Does this group's part of a repair.
    pub(crate) fn apply_repair(&mut self, repair: &Repair, now: TimeNs) -> Result<(), Error> {
        let group = self.group;
        let (removed, kept) = repair.split_names();
        for entry in removed.iter().filter(|entry| entry.dir.home == group) {
            self.remove_entry(entry.dir.ino, &entry.name, -links(entry.node), now)?;
        }

        let Some((last, others)) = repair.copies.split_last() else {
            return Ok(());
        };

        // If several groups have the inode, this repair only removes the surplus copies.
        if !others.is_empty() {
            return others
                .iter()
                .find(|copy| copy.home == group)
                .map_or(Ok(()), |copy| self.give_way(copy, last, now));
        }

        // One copy is left. Its names must point to it, and its parent or link count must agree with its names.
        let node = last.node();
        for entry in kept
            .iter()
            .filter(|entry| entry.dir.home == group && entry.node != node)
        {
            self.replace_entry(entry.dir.ino, &entry.name, node, links(node) - links(entry.node), now)?;
        }
        if let Some(dir) = repair.lost_found_dir.filter(|dir| dir.home == group) {
            self.insert_entry(dir.ino, found_name(node.ino).as_bytes(), node, links(node), now)?;
        }
        if node.home != group {
            return Ok(());
        }

        let mut row = self.owned_inode(node.ino)?;
        let mut directories = kept.iter().map(|entry| entry.dir).chain(repair.lost_found_dir);
        match node.kind {
            FileKind::Directory => row.attr.parent = directories.next().map(|dir| dir.ino),
            _ => row.attr.nlink = directories.count() as u32,
        }
        self.put_inode(&row)?;

        // The inode's former directory may have been private, so only the owner keeps access.
        if repair.lost_found_dir.is_some() && node.kind != FileKind::Symlink {
            let private = SetAttr {
                mode: Some(row.attr.mode & 0o700),
                ..SetAttr::default()
            };
            self.set_attr(now, node, &private).map_err(|_| Error::CorruptRow {
                key: keys::inode(node.ino),
            })?;
        }
        Ok(())
    }

    /// Drops this group's `copy` of an inode in favour of the copy `kept`. Both may have been written since they
    /// diverged, so a file with other contents stays as a new inode, to which the next repair gives a name.
    fn give_way(&mut self, copy: &Attr, kept: &Attr, now: TimeNs) -> Result<(), Error> {
        self.finish_deferred(copy.ino)?;
        for flock in [false, true] {
            self.drop_locks(copy.ino, flock)?;
        }

        let content = |attr: &Attr| (attr.kind, attr.data_version, attr.size, attr.mtime);
        if copy.kind == FileKind::File && content(copy) != content(kept) {
            let row = self.owned_inode(copy.ino)?;
            let ino = InodeId::new(self.group, self.counters()?.inode_last + 1);
            let attr = Attr {
                ino,
                ..row.attr.clone()
            };
            let extents = self.all_extents(copy.ino, row.extents)?;
            self.note_number(ino)?;
            self.arrive(
                &InodeBundle {
                    extents,
                    ..self.bundle_without_contents(row)?
                },
                attr,
                now,
            )?;
        }
        self.depart(copy.ino, kept.home, now)
    }
}

/// What a name of `node` adds to its directory's link count: one for a subdirectory, otherwise zero.
fn links(node: NodeRef) -> i32 {
    i32::from(node.kind == FileKind::Directory)
}
