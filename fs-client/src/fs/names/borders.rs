//! The borders of *surviving* trees: those that `globalfs place set --survive` has set up to outlive any region.
//!
//! Renames and links across a border fail with `EXDEV`, so that programs copy instead. A file that was renamed into the
//! tree would have no second copy, and an update that is shared with another group would keep the tree's names locked
//! when that group's region dies.

use std::collections::BTreeSet;

use metadata::wire::types::{InodeId, NodeRef};
use multicast::ids::GroupId;

use super::Names;
use crate::errno::Errno;
use crate::fs::FsResult;

/// Most ancestors that are followed, because outdated parents may form a loop.
const ANCESTORS_MAX: usize = 4096;

impl Names<'_> {
    /// Replaces the set of groups that hold surviving trees.
    pub(crate) fn set_surviving_groups(self, groups: BTreeSet<GroupId>) {
        *self.state.surviving_groups.lock() = groups;
    }

    pub(super) fn is_surviving(self, group: GroupId) -> bool {
        self.state.surviving_groups.lock().contains(&group)
    }

    pub(in crate::fs) fn has_surviving_groups(self) -> bool {
        !self.state.surviving_groups.lock().is_empty()
    }

    /// Fails if a border lies between two directories.
    pub async fn check_border(self, from: NodeRef, to: NodeRef) -> FsResult<()> {
        if from.ino == to.ino || !self.has_surviving_groups() {
            return Ok(());
        }
        let (left, entered) = (self.surviving_group(from).await?, self.surviving_group(to).await?);
        if left == entered { Ok(()) } else { Err(Errno::EXDEV) }
    }

    /// Fails if a border lies between an inode and the directory of its new name.
    pub async fn check_link_border(self, node: NodeRef, to: NodeRef) -> FsResult<()> {
        let known = self.fs.table.parent(node.ino).map(|dir| self.fs.table.directory(dir));
        self.check_border(known.unwrap_or(node), to).await
    }

    /// The group of the surviving tree that an inode is in, if any. Ancestors count, because `place set` converts a
    /// tree from the top down, and the part that it has not reached yet is inside the border already.
    async fn surviving_group(self, mut node: NodeRef) -> FsResult<Option<GroupId>> {
        for _ in 0..ANCESTORS_MAX {
            let attr = match self.fs.attrs().attr(node).await {
                Ok(attr) => attr,
                // The update itself reports a removed directory. A tenant sees nothing above its subvolume.
                Err(Errno::ESTALE | Errno::ENOENT | Errno::EACCES) => break,
                Err(errno) => return Err(errno),
            };
            if attr.waits_for_copies() && self.is_surviving(attr.home) {
                return Ok(Some(attr.home));
            }
            let Some(parent) = attr.parent.filter(|parent| *parent != InodeId::ROOT) else {
                break;
            };
            node = self.fs.table.directory(parent);
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use metadata::wire::copies::InodePolicy;
    use metadata::wire::op::NewNode;

    use super::*;
    use crate::fs::{CreateOutcome, Fs, NewEntry};
    use crate::testing::MemCluster;

    #[tokio::test]
    async fn a_tree_has_one_border_while_only_its_top_is_done() {
        let cluster = MemCluster::new(3);
        let fs = Fs::start(cluster.client(), &cluster.config(), None);
        let mkdir = async |parent, name: &'static str, group| {
            let node = NewNode::Directory {
                placement: Some(GroupId(group)),
            };
            let entry = NewEntry {
                node,
                mode: 0o755,
                umask: 0,
                uid: 0,
                gid: 0,
            };
            let made = fs.names().create(parent, &name.into(), &entry).await.unwrap();
            let CreateOutcome::New(attr) = made else {
                panic!("{name} is taken")
            };
            attr.node()
        };
        let root = fs.table.directory(InodeId::ROOT);
        let (top, plain, outside) = (
            mkdir(root, "top", 2).await,
            mkdir(root, "plain", 2).await,
            mkdir(root, "us", 1).await,
        );
        let unmoved = mkdir(top, "unmoved", 1).await;
        for dir in [top, outside] {
            fs.writes()
                .set_inode_policy(
                    dir,
                    &InodePolicy {
                        regions: vec![0, 1],
                        sync: 1,
                        skips_volume: false,
                    },
                )
                .await
                .unwrap();
        }
        assert_eq!(
            fs.names().check_border(outside, top).await,
            Ok(()),
            "no group is marked"
        );
        fs.names().set_surviving_groups([GroupId(2)].into());
        for (one, other) in [(top, unmoved), (plain, outside), (root, outside)] {
            assert_eq!(fs.names().check_border(one, other).await, Ok(()));
        }
        for (one, other) in [(outside, top), (top, root), (plain, top), (unmoved, outside)] {
            assert_eq!(fs.names().check_border(one, other).await, Err(Errno::EXDEV));
        }
    }
}
