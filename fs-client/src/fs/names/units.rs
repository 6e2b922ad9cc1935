//! Chooses the group of a new directory by the rules of `globalfs place auto`.
//!
//! A *rule* belongs to a directory. The directories at a given depth below it are *units*: each is created in the group
//! that the rule names for its creator's region, instead of inheriting its parent's placement.

use std::collections::BTreeMap;

use metadata::wire::op::NewNode;
use metadata::wire::types::{InodeId, NodeRef};
use multicast::ids::GroupId;

use super::Names;

/// A rule, as the clients of one region follow it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct UnitRule {
    /// The units are this many levels below the rule's directory.
    pub depth: u8,
    /// `None` if this region's units inherit their group.
    pub group: Option<GroupId>,
}

impl Names<'_> {
    /// Replaces the rules, which are given by their directories.
    pub(crate) fn set_unit_rules(self, rules: BTreeMap<InodeId, UnitRule>) {
        *self.state.unit_rules.lock() = rules;
    }

    pub(in crate::fs) fn has_unit_rule(self, dir: InodeId) -> bool {
        self.state.unit_rules.lock().contains_key(&dir)
    }

    /// The node to create after `refusals` refused attempts. A directory that is placed in another group than its
    /// parent takes its number from another counter at each attempt, because the stalled creation of any other name may
    /// block a counter.
    pub(super) fn for_attempt(self, node: &NewNode, parent: NodeRef, refusals: u32) -> NewNode {
        let NewNode::Directory {
            placement: Some(placement),
        } = *node
        else {
            return node.clone();
        };
        if refusals == 0 || placement == parent.home {
            return node.clone();
        }
        NewNode::Resharded {
            placement,
            offset: refusals as u8,
        }
    }

    /// The group of a new directory in `parent`, if the nearest rule above it gives one. If that group is down, the
    /// directory inherits its group instead. This is decided before anything is sent, so no outcome is in doubt.
    pub(super) async fn group_of_unit(self, parent: NodeRef) -> Option<GroupId> {
        // A tree with `--survive` gets no units, because a unit would be down with its region.
        if self.is_surviving(parent.home) {
            return None;
        }
        let rules = &self.state.unit_rules;
        let deepest = rules
            .lock()
            .values()
            .filter(|rule| rule.group.is_some())
            .map(|rule| rule.depth)
            .max()?;
        let (mut dir, mut depth) = (parent, 1);
        loop {
            let found = rules.lock().get(&dir.ino).copied();
            if let Some(rule) = found {
                return rule
                    .group
                    .filter(|group| rule.depth == depth && self.fs.volume.may_have_quorum(*group));
            }
            if depth == deepest || dir.ino == InodeId::ROOT {
                return None;
            }
            dir = self.fs.table.directory(self.fs.attrs().attr(dir).await.ok()?.parent?);
            depth += 1;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::fs::{CreateOutcome, Fs, NewEntry};
    use crate::testing::MemCluster;

    #[tokio::test]
    async fn refused_unit_is_tried_with_another_counter_of_inode_numbers() {
        let cluster = MemCluster::new(2);
        let fs = Fs::start(cluster.client(), &cluster.config(), None);
        let root = fs.table.directory(InodeId::ROOT);

        let mut shards = std::collections::BTreeSet::new();
        for refusals in 0..3 {
            let node = fs.names().for_attempt(
                &NewNode::Directory {
                    placement: Some(GroupId(1)),
                },
                root,
                refusals,
            );
            let entry = NewEntry {
                node,
                mode: 0o755,
                umask: 0,
                uid: 0,
                gid: 0,
            };
            let made = fs.names().create(root, &"unit".into(), &entry).await.unwrap();
            let CreateOutcome::New(attr) = made else {
                panic!("the name is taken")
            };
            assert_eq!((attr.home, fs.attrs().attr(root).await.unwrap().nlink), (GroupId(1), 3));
            shards.insert(metadata::wire::birth::Birth::of_inode(attr.ino).unwrap().shard);

            let op = metadata::wire::op::FsOp::Rmdir {
                parent: root,
                name: "unit".into(),
                target: attr.node(),
                keep_open: false,
            };
            fs.volume.update(op).await.unwrap().unwrap();
        }
        assert_eq!(shards.len(), 3);
    }

    #[tokio::test]
    async fn only_directories_at_the_nearest_rules_depth_get_its_group() {
        let cluster = MemCluster::new(3);
        let fs = Fs::start(cluster.client(), &cluster.config(), None);
        let make = async |parent, name: &'static str, node| {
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
        let mkdir = async |parent, name| make(parent, name, NewNode::Directory { placement: None }).await;
        let root = fs.table.directory(InodeId::ROOT);
        let work = mkdir(root, "work").await;
        let (team, others) = (mkdir(work, "team").await, mkdir(work, "others").await);
        let (near, foreign) = (
            UnitRule {
                depth: 2,
                group: Some(GroupId(1)),
            },
            UnitRule { depth: 1, group: None },
        );
        fs.names()
            .set_unit_rules([(work.ino, near), (others.ino, foreign)].into());

        let unit = mkdir(team, "unit").await;
        let chosen = make(
            team,
            "chosen",
            NewNode::Directory {
                placement: Some(GroupId(2)),
            },
        )
        .await;
        let homes = [unit, mkdir(unit, "inside").await, chosen, mkdir(chosen, "inside").await].map(|dir| dir.home.0);
        assert_eq!(homes, [1, 1, 2, 2]);
        let file = make(team, "file", NewNode::File).await;
        for node in [
            file,
            mkdir(work, "above").await,
            mkdir(root, "beside").await,
            mkdir(others, "nested").await,
        ] {
            assert_eq!(node.home, GroupId::GLOBAL);
        }
    }
}
