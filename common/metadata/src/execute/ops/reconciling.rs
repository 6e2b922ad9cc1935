//! The changes with which a [restore](crate::check::reconcile) finishes commands that only some of their groups have.

use bytes::Bytes;
use multicast::ids::GroupId;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::wire::op::SetAttr;
use crate::wire::types::{FileKind, InodeId, NodeRef};

/// A directory entry.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub dir: InodeId,
    pub name: Bytes,
    pub node: NodeRef,
}

/// One change in one group.
#[derive(Clone, Debug)]
pub(crate) enum Repair {
    /// The inode has moved to that group.
    Depart(InodeId, GroupId),
    Insert(Entry),
    /// The entry's inode has another home.
    Repoint(Entry),
    Remove(Entry),
    /// A file has so many names.
    Links(InodeId, u32),
    /// The directory is in that one.
    Parent(InodeId, InodeId),
    /// Only the inode's owner keeps any permission.
    Close(NodeRef),
}

impl Namespace<'_> {
    pub(crate) fn repair(&mut self, repair: &Repair) -> Result<(), Error> {
        let (now, links) = (self.now, |entry: &Entry| i32::from(entry.node.kind == FileKind::Directory));
        match repair {
            Repair::Depart(ino, to) => {
                // No tick follows that would finish a deferred delete.
                self.step_rows = usize::MAX;
                self.depart(*ino, *to, now)
            }
            Repair::Insert(entry) => self.insert_entry(entry.dir, &entry.name, entry.node, links(entry), now),
            Repair::Repoint(entry) => self.repoint_entry(entry.dir, &entry.name, entry.node),
            Repair::Remove(entry) => self.remove_entry(entry.dir, &entry.name, -links(entry), now),
            Repair::Links(ino, count) => {
                let mut row = self.owned_inode(*ino)?;
                row.attr.nlink = *count;
                self.put_inode(&row)
            }
            Repair::Parent(ino, parent) => {
                let mut row = self.owned_inode(*ino)?;
                row.attr.parent = Some(*parent);
                self.put_inode(&row)
            }
            Repair::Close(node) => {
                let mode = Some(self.owned_inode(node.ino)?.attr.mode & 0o700);
                let closed = self.set_attr(now, *node, &SetAttr { mode, ..SetAttr::default() });
                closed.map(drop).map_err(|_| Error::CorruptRow { key: crate::rows::keys::inode(node.ino) })
            }
        }
    }
}
