//! Batches of inodes that move to another group.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::types::{FileKind, NodeRef};

/// Most inodes of one batch. They are locked while it is under way, and so for as long as one of its groups is cut off.
pub const MOVED_INODES_MAX: usize = 256;
/// Most names of one batch, and so of a file that can move.
pub const MOVED_NAMES_MAX: usize = 1024;

/// An inode in an [`FsOp::MoveInodes`](crate::wire::op::FsOp::MoveInodes).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedInode {
    /// The inode, with its present home.
    pub node: NodeRef,
    /// Its names, each with its directory. The inode moves only if this list has all of its names.
    pub names: Vec<(NodeRef, Bytes)>,
}

/// The names of all inodes of a batch.
pub fn names_of(inodes: &[NamedInode]) -> impl Iterator<Item = &(NodeRef, Bytes)> {
    inodes.iter().flat_map(|inode| &inode.names)
}

/// True for a batch within the limits that has no inode or name twice, and does not move both an inode and a directory
/// that holds one of its names. Each inode must have a name, and a directory exactly one.
pub(crate) fn is_well_formed(inodes: &[NamedInode]) -> bool {
    let count = names_of(inodes).count();
    if !(1..=MOVED_INODES_MAX).contains(&inodes.len()) || count > MOVED_NAMES_MAX {
        return false;
    }
    let moved = BTreeSet::from_iter(inodes.iter().map(|inode| inode.node.ino));
    let names = BTreeSet::from_iter(names_of(inodes).map(|(dir, name)| (dir.ino, name)));
    let has_names = |inode: &NamedInode| match inode.node.kind {
        FileKind::Directory => inode.names.len() == 1,
        _ => !inode.names.is_empty(),
    };
    (moved.len(), names.len()) == (inodes.len(), count)
        && inodes.iter().all(has_names)
        && names.iter().all(|(dir, _)| !moved.contains(dir))
}
