//! Where metadata and contents are kept: placements and data policies.
//!
//! An inode's *home* is the group that holds it. A directory's *placement* is the home that it gives to new inodes. A
//! *data policy* lists the regions that keep copies of contents. It belongs to the volume or to an inode, so no move changes it.
//!
//! An *intent* records the protection that was asked for a tree, whose root is its *top*. A *surviving* tree is one
//! that is to outlive any region.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use client_core::intents;
use metadata::wire::moves::NamedInode;
use metadata::wire::op::{FsOp, NewNode};

use metadata::wire::types::{Attr, BlobId, FileKind, NodeRef};
use multicast::ids::GroupId;
use parking_lot::Mutex;

use super::paths::{check_is_directory, names_of, root};
use super::relocation::{self, MoveProgress, Spared};
use super::user::SEARCH;
use super::{Client, TreeChange};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::{Visit, Walk};

/// A directory whose placement differs from its parent's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placed {
    /// Absolute path.
    pub path: String,
    /// Where its children are homed.
    pub placement: GroupId,
    /// Where the directory itself lives.
    pub home: GroupId,
}

/// What a move of a tree would do.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct TreeSize {
    /// The inodes that would move.
    pub inodes: u64,
    /// The files that would stay, because they have names outside the tree.
    pub kept: u64,
    /// The depth of its directories.
    pub levels: u32,
    /// False if the count has stopped at its limit.
    pub is_whole: bool,
}

/// The facts about a path from which `globalfs explain` derives costs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// The inode, if the path exists.
    pub attr: Option<Attr>,
    /// The directory that holds (or would hold) the last name; of the root, the root.
    pub parent: Attr,
    /// The groups whose state a lookup from the root passes, in order, each once.
    pub lookup_groups: Vec<GroupId>,
    /// The groups that a create or unlink of the last name involves.
    pub name_groups: Vec<GroupId>,
    /// The groups that a write, chmod or truncate involves.
    pub write_groups: Vec<GroupId>,
    /// For each part of a file's content, the regions whose buckets have it. Parts with the same regions count as one.
    pub content: BTreeSet<Vec<u16>>,
    /// The regions that are still to get some of it.
    pub pending: BTreeSet<u16>,
}

impl Client {
    /// Places a directory on a group, which becomes the home of inodes created below it from now on.
    pub async fn set_placement(&self, path: &str, group: GroupId) -> Result<()> {
        self.change_own_tree(path)
            .await?
            .place(group, false, drop)
            .await
            .map(drop)
    }

    /// As [`Client::set_placement`], and moves the directory and all that is below it to the group, calling `report`
    /// after each step. The tree stays usable throughout. After a failure, another call moves the rest.
    /// A tree below it that is to outlive any region stays in its own group.
    pub async fn move_tree(
        &self,
        path: &str,
        group: GroupId,
        report: impl FnMut(MoveProgress),
    ) -> Result<MoveProgress> {
        self.change_own_tree(path).await?.place(group, true, report).await
    }

    /// The regions of all data policies in a tree that have `sync`, under which `close` and `fsync` wait for copies.
    /// With a `level`, only the directories at that depth below `top` count.
    #[doc(hidden)]
    pub async fn awaited_regions(&self, top: NodeRef, level: Option<u8>) -> Result<BTreeSet<u16>> {
        let regions = &Mutex::new(BTreeSet::new());
        let note = |Visit { node, depth, .. }| async move {
            let is_last = level.is_some_and(|level| depth == usize::from(level));
            if level.is_none() || is_last {
                let policy = self.fs.writes().sync_policy(node).await?;
                regions.lock().extend(policy.unwrap_or_default().regions);
            }
            Ok((!is_last).then_some(()))
        };
        let how = if level.is_some() {
            Walk::DIRECTORIES
        } else {
            Walk::CONTENTS
        };
        self.fs.trees().walk(how, (top, ()), note, |_, _| {}).await?;
        Ok(std::mem::take(&mut regions.lock()))
    }

    /// Moves files, each with all its names.
    #[doc(hidden)]
    pub async fn move_files(&self, files: Vec<NamedInode>, group: GroupId) -> Result<MoveProgress> {
        Ok(relocation::move_files(&self.fs, files, group).await?)
    }

    /// Counts what a move of the tree to `group` would move, until `limit` entries are seen.
    #[doc(hidden)]
    pub async fn tree_size(&self, top: NodeRef, group: Option<GroupId>, limit: u64) -> Result<TreeSize> {
        // The size so far, the entries seen, and for each file with several names how many of them are still unseen.
        let tally = Mutex::new((TreeSize::default(), 0, BTreeMap::new()));
        let count = |Visit { node, attr, depth, .. }| {
            let (size, seen, unseen_names) = &mut *tally.lock();
            *seen += 1;
            if node.kind == FileKind::Directory {
                size.levels = size.levels.max(depth as u32 + 1);
            }
            match attr
                .filter(|attr| attr.kind != FileKind::Directory)
                .map_or(1, |attr| attr.nlink)
            {
                _ if Some(node.home) == group => {}
                0 | 1 => size.inodes += 1,
                links => {
                    let unseen: &mut u32 = unseen_names.entry(node.ino).or_insert(links);
                    *unseen = unseen.saturating_sub(1);
                }
            }
            // The error only ends the walk.
            std::future::ready(if *seen > limit {
                Err(Errno::E2BIG.into())
            } else {
                Ok(Some(()))
            })
        };
        let walked = self.fs.trees().walk(Walk::ALL, (top, ()), count, |_, _| {}).await;

        let (size, _, unseen_names) = tally.into_inner();
        let kept = unseen_names.values().filter(|unseen| **unseen > 0).count() as u64;
        match walked {
            Err(Error::Posix(Errno::E2BIG)) => Ok(size),
            walked => walked.map(|_| TreeSize {
                inodes: size.inodes + unseen_names.len() as u64 - kept,
                kept,
                is_whole: true,
                ..size
            }),
        }
    }

    /// Directories placed otherwise than their parents, at most `depth` levels below the root.
    /// Checks no permissions.
    pub async fn placements(&self, depth: usize) -> Result<Vec<Placed>> {
        let found = &Mutex::new(Vec::new());
        let compare = |visit: Visit<(Arc<str>, Option<GroupId>)>| async move {
            let attr = self.fs.attrs().attr(visit.node).await?;
            let path = visit.path_in(&visit.above.0);
            if visit.above.1 != Some(attr.placement) {
                found.lock().push((
                    (visit.depth, attr.btime),
                    Placed {
                        path: path.clone(),
                        placement: attr.placement,
                        home: attr.home,
                    },
                ));
            }
            Ok((visit.depth < depth).then(|| (path.into(), Some(attr.placement))))
        };
        self.fs
            .trees()
            .walk(Walk::DIRECTORIES, (root(), ("/".into(), None)), compare, |_, _| {})
            .await?;

        let mut found = std::mem::take(&mut *found.lock());
        found.sort_by_key(|(order, _)| *order);
        Ok(found.into_iter().map(|(_, placed)| placed).collect())
    }

    /// The facts behind `globalfs explain`.
    pub async fn explain(&self, path: &str) -> Result<Explanation> {
        let mut lookup_groups: Vec<GroupId> = Vec::new();
        let mut pass = |group: GroupId| {
            if lookup_groups.last() != Some(&group) && !lookup_groups.contains(&group) {
                lookup_groups.push(group);
            }
        };

        let mut parent = self.fs.attrs().attr(root()).await?;
        let mut found = Some(parent.clone());
        let mut names = names_of(path.as_bytes())?.into_iter().peekable();
        let mut name = Bytes::new();
        while let Some(next) = names.next() {
            parent = found.take().ok_or(Error::Posix(Errno::ENOENT))?;
            name = next;
            self.check_access(&parent, SEARCH).await?;
            pass(parent.home);
            found = match self.fs.names().lookup(parent.node(), &name).await {
                Ok(attr) => Some(attr),
                Err(Errno::ENOENT) if names.peek().is_none() => None,
                Err(error) => return Err(error.into()),
            };
        }
        if let Some(attr) = &found {
            pass(attr.home);
        }

        // The operation is built only to learn its destinations, and is never sent.
        let groups = |op: FsOp| {
            op.destinations()
                .into_iter()
                .map(|destination| destination.group)
                .collect()
        };
        let parent_node = parent.node();
        let name_groups = groups(match &found {
            Some(attr) => FsOp::Unlink {
                parent: parent_node,
                name,
                target: attr.node(),
                keep_open: false,
            },
            None => FsOp::Create {
                parent: parent_node,
                name,
                node: NewNode::File,
                mode: 0,
                uid: 0,
                gid: 0,
                home: parent.placement,
            },
        });
        let write_groups = vec![found.as_ref().map_or(parent.placement, |attr| attr.home)];

        let (mut content, mut pending) = (BTreeSet::new(), BTreeSet::new());
        if let Some(file) = found
            .as_ref()
            .filter(|attr| attr.kind == FileKind::File && attr.size > 0)
        {
            let blobs: Vec<BlobId> = self
                .fs
                .reads()
                .blobs_of(file.node())
                .await?
                .iter()
                .map(|blob| blob.id)
                .collect();
            for places in self.places(file.home, &blobs).await?.into_iter().flatten() {
                pending.extend(places.pending.iter().map(|(region, _)| *region));
                content.insert(places.stored);
            }
        }
        Ok(Explanation {
            attr: found.map(|attr| (*attr).clone()),
            parent: (*parent).clone(),
            lookup_groups,
            name_groups,
            write_groups,
            content,
            pending,
        })
    }
}

impl TreeChange<'_> {
    /// Places the top on a group and, with `moves`, moves the tree there. A surviving tree below the top stays in its
    /// own group. The directories on the way to such a tree stay too, unless the new group also outlives any region.
    pub async fn place(&self, group: GroupId, moves: bool, report: impl FnMut(MoveProgress)) -> Result<MoveProgress> {
        let fs = &self.client.fs;
        let top = self.top.attr.node();
        check_is_directory(&self.top.attr)?;
        let spared = if moves {
            self.place_nested(group).await?
        } else {
            Spared::default()
        };

        let old = self.intent();
        let new = intents::placed_on(&old, group);
        // A top without an intent of its own needs one only if it loses protection. Otherwise it is enough to add the
        // group to the intent of the tree around it.
        match self.registry.intent(top.ino).is_some() || intents::is_weakened(&old, &new) {
            true => self.rewrite(&old, new).await?,
            false => {
                self.record_if_possible(&old, fs.trees().note_groups(top, &[group].into()))
                    .await?
            }
        }

        fs.names().set_placement(top, group).await?;
        if moves {
            self.move_to(group, spared, report).await
        } else {
            Ok(MoveProgress::default())
        }
    }

    /// Rewrites the intents of the nested trees that move with the top, and returns what must stay: each tree whose own
    /// survival the move would end, and the directories above it.
    async fn place_nested(&self, group: GroupId) -> Result<Spared> {
        let nested = self.nested().await?;
        let mut spared = Spared::default();
        for (intent, found) in &nested {
            if intents::is_shielded(intent) && intents::is_weakened(intent, &intents::placed_on(intent, group)) {
                self.watcher.sparing(intent);
                spared.trees.insert(intent.top.ino);
                spared.directories.extend(found.above.iter().map(|dir| dir.ino));
            }
        }
        if self.client.fs.volume.outlives_any_region(group) {
            spared.directories.clear();
        }

        for (intent, found) in &nested {
            if !spared
                .trees
                .iter()
                .any(|top| found.attr.ino == *top || found.is_below(*top))
            {
                self.rewrite(intent, intents::placed_on(intent, group)).await?;
            }
        }
        Ok(spared)
    }

    /// Moves the top and its contents to a group, without the trees below it that have intents. Records nothing.
    pub async fn gather(&self, group: GroupId, report: impl FnMut(MoveProgress)) -> Result<MoveProgress> {
        if self.top.attr.kind == FileKind::Directory {
            self.client
                .fs
                .names()
                .set_placement(self.top.attr.node(), group)
                .await?;
        }
        let trees = self.registry.intents().map(|intent| intent.top.ino).collect();
        self.move_to(
            group,
            Spared {
                trees,
                ..Spared::default()
            },
            report,
        )
        .await
    }

    /// Moves the top itself, unless it is the root or is spared, and then everything below it.
    async fn move_to(&self, group: GroupId, spared: Spared, report: impl FnMut(MoveProgress)) -> Result<MoveProgress> {
        let fs = &self.client.fs;
        let top = self.top.attr.node();
        let mut progress = MoveProgress::default();
        if let Some(parent) = self.top.above.last().filter(|_| !spared.directories.contains(&top.ino)) {
            let mut name = Bytes::copy_from_slice(self.top.path.rsplit('/').next().unwrap_or_default().as_bytes());
            // A move needs the inode's present name, which may differ from the last name of `path`.
            if !fs
                .names()
                .lookup(parent.node(), &name)
                .await
                .is_ok_and(|found| found.ino == top.ino)
            {
                name = fs.trees().name_in(parent, top.ino).await?;
            }
            if top.kind != FileKind::Directory {
                return Ok(relocation::move_files(
                    fs,
                    vec![NamedInode {
                        node: top,
                        names: vec![(parent.node(), name)],
                    }],
                    group,
                )
                .await?);
            }
            progress.moved = u64::from(fs.names().move_inode(parent.node(), &name, group).await?);
        }
        if top.kind != FileKind::Directory {
            return Ok(progress);
        }

        // The top's home may just have changed.
        let moved = fs.attrs().attr(top).await?.node();
        Ok(relocation::move_below(fs, moved, (group, spared), progress, report).await?)
    }
}
