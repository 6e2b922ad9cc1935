//! Lists, in one place, the names and inodes that each update refers to. This *outline* determines how groups execute
//! the update, what clients cache of it, and what must finish before it.
//!
//! An update's *destinations* are the groups that execute it, and an inode's *home* is the group that holds it. An
//! update that may have several destinations is *joint*. A group can lose its part of a joint update if it loses the
//! region that had committed that part, so this file also rates what such a loss would cost: the update's *stake*.

use multicast::Stake;
use multicast::ids::GroupId;
use smallvec::SmallVec;

use crate::wire::compaction::Rewrite;
use crate::wire::op::{EntryChange, FsOp, RenameMode};
use crate::wire::publish::Published;
use crate::wire::types::{FileKind, NodeRef};

/// The names and inodes that an update refers to. For the keys that order it, see [`FsOp::destinations`].
#[derive(Debug, Default)]
pub struct Outline<'a> {
    /// The names that the update creates, replaces or removes.
    pub names: SmallVec<NamedEntry<'a>, 2>,
    /// The inodes that it refers to, other than the names' directories.
    pub nodes: SmallVec<NodeRef, 2>,
    /// The directories among `nodes` that survive the update and may get another parent.
    pub(crate) moved_directories: SmallVec<NodeRef, 2>,
    /// The update may have several destinations, which then decide together.
    pub(crate) is_joint: bool,
}

/// A name that an update changes.
#[derive(Clone, Copy, Debug)]
pub struct NamedEntry<'a> {
    /// Its directory.
    pub parent: NodeRef,
    /// The name.
    pub name: &'a [u8],
    /// The change to the entry.
    pub(crate) change: EntryChange,
    /// How many links its directory gains.
    pub(crate) links: i32,
}

impl<'a> NamedEntry<'a> {
    fn new(parent: NodeRef, name: &'a [u8], change: EntryChange, links: i32) -> Self {
        NamedEntry {
            parent,
            name,
            change,
            links,
        }
    }
}

impl FsOp {
    /// What is lost if `group` loses its part of this update after the other groups have executed theirs. The answer
    /// decides how long the update waits for that part to reach a second region.
    #[must_use]
    pub fn stake(&self, group: GroupId) -> Stake {
        match self {
            _ if self.moves_into(group) => Stake::Takeover,
            // The inode's new group cannot execute without this group's part, and its old one may have done so already.
            _ if self.may_move_inode_of_other(group) => Stake::Takeover,
            FsOp::Create { .. } | FsOp::SkipVolume { .. } => Stake::Nothing,
            // The other groups only confirm ancestors.
            FsOp::Rename {
                from_parent,
                source,
                to_parent,
                target,
                ..
            } if [from_parent, source]
                .into_iter()
                .chain(target)
                .all(|node| node.home == to_parent.home) =>
            {
                Stake::Nothing
            }
            _ => Stake::Agreement,
        }
    }

    /// True if a name or an inode may leave another group for `group`.
    fn moves_into(&self, group: GroupId) -> bool {
        match self {
            FsOp::MoveInode { to, .. } | FsOp::MoveInodes { to, .. } => *to == group,
            FsOp::Rename {
                from_parent,
                source,
                to_parent,
                target,
                mode,
                ..
            } => {
                let enters = |from: &NodeRef, node: &NodeRef, to: &NodeRef| {
                    to.home == group && (from.home != group || (node.home != group && node.kind != FileKind::Directory))
                };
                let swapped = target.filter(|_| *mode == RenameMode::Exchange);
                enters(from_parent, source, to_parent)
                    || swapped.is_some_and(|node| enters(to_parent, &node, from_parent))
            }
            _ => false,
        }
    }

    /// True if an inode may leave a group other than `group`.
    fn may_move_inode_of_other(&self, group: GroupId) -> bool {
        let leaves = |node: &NodeRef, to: GroupId| node.home != group && node.home != to;
        match self {
            FsOp::MoveInode { node, to, .. } => leaves(node, *to),
            FsOp::MoveInodes { inodes, to } => inodes.iter().any(|inode| leaves(&inode.node, *to)),
            FsOp::Rename {
                from_parent,
                source,
                to_parent,
                target,
                mode,
                ..
            } => {
                let follows = |node: &NodeRef, to: &NodeRef| node.kind != FileKind::Directory && leaves(node, to.home);
                let swapped = target.filter(|_| *mode == RenameMode::Exchange);
                follows(source, to_parent) || swapped.is_some_and(|node| follows(&node, from_parent))
            }
            _ => false,
        }
    }

    /// The names and inodes that this update refers to.
    #[must_use]
    pub fn outline(&self) -> Outline<'_> {
        let alone = Outline::default();
        let joint = || Outline {
            is_joint: true,
            ..Outline::default()
        };
        match self {
            FsOp::Create { parent, name, node, .. } => {
                let links = i32::from(node.is_directory());
                Outline {
                    names: SmallVec::from([NamedEntry::new(*parent, name, EntryChange::Insert, links)]),
                    ..joint()
                }
            }
            FsOp::CreateWritten { parent, name, .. } => Outline {
                names: SmallVec::from([NamedEntry::new(*parent, name, EntryChange::Insert, 0)]),
                ..alone
            },
            FsOp::Link { node, parent, name } => Outline {
                names: SmallVec::from([NamedEntry::new(*parent, name, EntryChange::Insert, 0)]),
                nodes: SmallVec::from([*node]),
                ..joint()
            },
            FsOp::Unlink {
                parent, name, target, ..
            } => Outline {
                names: SmallVec::from([NamedEntry::new(*parent, name, EntryChange::Remove, 0)]),
                nodes: SmallVec::from([*target]),
                ..joint()
            },
            FsOp::Rmdir {
                parent, name, target, ..
            } => Outline {
                names: SmallVec::from([NamedEntry::new(*parent, name, EntryChange::Remove, -1)]),
                nodes: SmallVec::from([*target]),
                ..joint()
            },
            FsOp::Rename { .. } => self.outline_of_rename(),
            FsOp::Publish(publish) => {
                let change = match publish.replaced {
                    None => EntryChange::Insert,
                    Some(_) if publish.only_removes() => EntryChange::Remove,
                    Some(_) => EntryChange::Replace,
                };
                Outline {
                    names: SmallVec::from([NamedEntry::new(publish.parent, &publish.name, change, 0)]),
                    nodes: publish.nodes().collect(),
                    is_joint: !publish.file.as_ref().is_some_and(Published::needs_one_group),
                    ..alone
                }
            }
            FsOp::MoveInode { node, .. } | FsOp::StageMove { dir: node, .. } => Outline {
                nodes: SmallVec::from([*node]),
                ..joint()
            },
            FsOp::SkipVolume { inode, .. } => Outline {
                nodes: SmallVec::from([inode.node]),
                ..joint()
            },
            FsOp::Import { change, .. } => Outline {
                nodes: change.directory().into_iter().collect(),
                ..alone
            },
            FsOp::Repair(repair) => Outline {
                nodes: repair.nodes().collect(),
                ..joint()
            },
            FsOp::MoveInodes { inodes, .. } => Outline {
                nodes: inodes.iter().map(|inode| inode.node).collect(),
                ..joint()
            },
            FsOp::SetAttr { node, .. }
            | FsOp::Write { node, .. }
            | FsOp::WriteAndSet { node, .. }
            | FsOp::SetXattr { node, .. }
            | FsOp::RemoveXattr { node, .. }
            | FsOp::Lock { node, .. }
            | FsOp::SetInodeData { node, .. }
            | FsOp::Rewrite(Rewrite { node, .. })
            | FsOp::SetPlacement { dir: node, .. }
            | FsOp::Unprotect { dir: node }
            | FsOp::CreateNameless { parent: node, .. } => Outline {
                nodes: SmallVec::from([*node]),
                ..alone
            },
            FsOp::ReleaseOrphans { .. }
            | FsOp::Accessed { .. }
            | FsOp::SetTopology { .. }
            | FsOp::Register(_)
            | FsOp::Access(_)
            | FsOp::SetData { .. }
            | FsOp::Policy { .. }
            | FsOp::Replicate { .. }
            | FsOp::Missing { .. }
            | FsOp::RewriteMany { .. }
            | FsOp::Compacted { .. }
            | FsOp::Catalog(_)
            | FsOp::Retain { .. }
            | FsOp::Ledger { .. }
            | FsOp::Share { .. }
            | FsOp::CancelMove { .. }
            | FsOp::ReserveNumbers { .. }
            | FsOp::Batch(_)
            | FsOp::Collected { .. } => alone,
        }
    }

    fn outline_of_rename(&self) -> Outline<'_> {
        let FsOp::Rename {
            from_parent,
            from_name,
            source,
            to_parent,
            to_name,
            target,
            mode,
            ..
        } = self
        else {
            return Outline::default();
        };
        let links = |node: &NodeRef| i32::from(node.kind == FileKind::Directory);
        let reparents = from_parent.ino != to_parent.ino;
        // A subdirectory counts as a link of its parent, so a directory that changes parents takes one link along.
        let arrive = if reparents { links(source) } else { 0 };

        // The change of the old entry and the links that its directory gains, then the same two for the new entry.
        let (left, leave, arrived, arrive) = match (mode, target) {
            (RenameMode::Exchange, target) => {
                let gained = if reparents {
                    arrive - target.as_ref().map_or(0, links)
                } else {
                    0
                };
                (EntryChange::Replace, -gained, EntryChange::Replace, gained)
            }
            (RenameMode::Whiteout { .. }, Some(target)) => (
                EntryChange::Replace,
                -arrive,
                EntryChange::Replace,
                arrive - links(target),
            ),
            (RenameMode::Whiteout { .. }, None) => (EntryChange::Replace, -arrive, EntryChange::Insert, arrive),
            (RenameMode::Replace, Some(target)) => (
                EntryChange::Remove,
                -arrive,
                EntryChange::Replace,
                arrive - links(target),
            ),
            (RenameMode::Replace | RenameMode::NoReplace, _) => {
                (EntryChange::Remove, -arrive, EntryChange::Insert, arrive)
            }
        };

        // A replaced target does not survive the rename; an exchanged target does.
        let exchanged = target.filter(|_| *mode == RenameMode::Exchange);
        let outlive = [Some(*source), exchanged].into_iter().flatten();
        Outline {
            names: SmallVec::from([
                NamedEntry::new(*from_parent, from_name, left, leave),
                NamedEntry::new(*to_parent, to_name, arrived, arrive),
            ]),
            nodes: [Some(*source), *target].into_iter().flatten().collect(),
            moved_directories: outlive.filter(|node| node.kind == FileKind::Directory).collect(),
            is_joint: true,
        }
    }
}

impl<'a> Outline<'a> {
    /// The names whose directory lives in `group`.
    pub fn names_in(&self, group: GroupId) -> impl Iterator<Item = &NamedEntry<'a>> {
        self.names.iter().filter(move |name| name.parent.home == group)
    }

    /// The directories whose entries or parent the update changes, and that survive it.
    pub(crate) fn directories(&self) -> impl Iterator<Item = NodeRef> {
        self.names
            .iter()
            .map(|name| name.parent)
            .chain(self.moved_directories.iter().copied())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::types::InodeId;

    #[test]
    fn move_of_an_inode_waits_for_every_group_but_its_old_one() {
        let [of_name, old, new] = [1, 2, 3].map(GroupId);
        let parent = NodeRef {
            ino: InodeId(2),
            kind: FileKind::Directory,
            home: of_name,
        };
        let node = NodeRef {
            ino: InodeId(3),
            kind: FileKind::File,
            home: old,
        };
        let op = FsOp::MoveInode {
            parent,
            name: "a".into(),
            node,
            to: new,
        };
        assert_eq!(
            [of_name, old, new].map(|group| op.stake(group)),
            [Stake::Takeover, Stake::Agreement, Stake::Takeover]
        );
    }
}
