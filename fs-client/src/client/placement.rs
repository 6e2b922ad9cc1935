//! Where metadata and contents are kept: placements and data policies.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt, stream};
use metadata::wire::copies::InodePolicy;
use metadata::wire::moves::NamedInode;
use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::read::ListEntry;
use metadata::wire::types::{Attr, BlobId, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use parking_lot::Mutex;

use super::paths::{names_of, root};
use super::relocation::{self, MoveProgress};
use super::user::SEARCH;
use super::{Client, policies};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::log_errno;

/// Requests under way while placements are listed.
const READS_AT_ONCE: usize = 128;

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
        self.place(path, group).await.map(drop)
    }

    /// As [`Client::set_placement`], and moves the directory and all that is below it to the group, calling `report`
    /// after each step. The tree stays usable throughout. After a failure, another call moves the rest.
    pub async fn move_tree(
        &self,
        path: &str,
        group: GroupId,
        report: impl FnMut(MoveProgress),
    ) -> Result<MoveProgress> {
        let ino = self.place(path, group).await?.ino;
        let mut progress = MoveProgress::default();
        if ino != InodeId::ROOT {
            let (parent, name) = self.parent_of(path).await?;
            progress.moved = u64::from(self.fs.names().move_inode(parent.node(), &name, group).await?);
        }
        let top = self.fs.table_or(ino, group);
        Ok(relocation::move_below(&self.fs, top, group, progress, report).await?)
    }

    /// Prepares a directory for its placement on `group`, and if it `moves` all below it: each inode's own data policy
    /// gets the regions of its present group's policy that the new group lacks. Returns all such regions.
    pub async fn keep_group_policies(&self, path: &str, group: GroupId, moves: bool) -> Result<BTreeSet<u16>> {
        self.keep_policies(vec![self.own_directory(path).await?], group, moves).await
    }

    /// The regions for which anything in a tree waits under `sync`, or only its directories at one `level`.
    #[doc(hidden)]
    pub async fn awaited_regions(&self, top: NodeRef, level: Option<u8>) -> Result<BTreeSet<u16>> {
        let regions = &Mutex::new(BTreeSet::new());
        let note = |node| async move {
            let policy = self.fs.writes().sync_policy(node).await?;
            regions.lock().extend(policy.unwrap_or_default().regions);
            Ok(())
        };

        match level {
            None => _ = policies::set_trees(&self.fs, vec![top], &note, 0, &mut |_, _| {}).await?,
            Some(level) => {
                for dir in self.directories_at(top, level).await? {
                    note(dir).await?;
                }
            }
        }
        Ok(std::mem::take(&mut regions.lock()))
    }

    /// Moves files, each with all its names, and keeps their groups' policies as [`Client::keep_group_policies`] does.
    #[doc(hidden)]
    pub async fn move_files(&self, files: Vec<NamedInode>, group: GroupId) -> Result<MoveProgress> {
        let nodes = files.iter().map(|file| file.node).filter(|node| node.kind == FileKind::File);
        self.keep_policies(nodes.collect(), group, true).await?;
        Ok(relocation::move_files(&self.fs, files, group).await?)
    }

    /// Counts what a move of the tree to `group` would move, until `limit` entries are seen.
    #[doc(hidden)]
    pub async fn tree_size(&self, top: NodeRef, group: Option<GroupId>, limit: u64) -> Result<TreeSize> {
        let moves = |node: &NodeRef| u64::from(Some(node.home) != group);
        let mut size = TreeSize { inodes: moves(&top), ..TreeSize::default() };
        let (mut level, mut seen, mut unseen_names) = (vec![top], 0, BTreeMap::new());
        while !level.is_empty() {
            size.levels += 1;
            let list = |dir| self.fs.names().list_all(dir, true);
            let mut listings = stream::iter(std::mem::take(&mut level)).map(list).buffer_unordered(READS_AT_ONCE / 8);
            while let Some(entries) = listings.next().await {
                if seen >= limit {
                    return Ok(size);
                }
                for ListEntry { dirent: node, attr, .. } in policies::unless_gone(entries)? {
                    seen += 1;
                    level.extend((node.kind == FileKind::Directory).then_some(node));
                    let links = attr.filter(|attr| attr.kind != FileKind::Directory).map_or(1, |attr| attr.nlink);
                    if links > 1 && moves(&node) > 0 {
                        let unseen: &mut u32 = unseen_names.entry(node.ino).or_insert(links);
                        *unseen = unseen.saturating_sub(1);
                    } else {
                        size.inodes += moves(&node);
                    }
                }
            }
        }
        size.kept = unseen_names.values().filter(|unseen| **unseen > 0).count() as u64;
        Ok(TreeSize { inodes: size.inodes + unseen_names.len() as u64 - size.kept, is_whole: true, ..size })
    }

    async fn keep_policies(&self, tops: Vec<NodeRef>, group: GroupId, moves: bool) -> Result<BTreeSet<u16>> {
        // Only the tree's groups are asked: any other may be down.
        let known = tokio::sync::Mutex::new(BTreeMap::<GroupId, Vec<u16>>::new());
        let regions_of = async |group: GroupId| {
            let mut known = known.lock().await;
            if let Entry::Vacant(entry) = known.entry(group) {
                let status = self.copies(group).await.map_err(|error| log_errno(&error))?;
                entry.insert(status.and_then(|status| status.policy).unwrap_or_default().regions);
            }
            Ok::<_, Errno>(known[&group].clone())
        };
        let (covered, kept) = (&regions_of(group).await?, &Mutex::new(BTreeSet::new()));
        let (regions_of, writes) = (&regions_of, self.fs.writes());
        let keep = |node: NodeRef| async move {
            let old =
                if node.kind == FileKind::Directory { self.fs.attrs().attr(node).await?.placement } else { node.home };
            let mut lacking = regions_of(old).await?;
            lacking.retain(|region| !covered.contains(region));
            if lacking.is_empty() {
                return Ok(());
            }
            kept.lock().extend(lacking.iter().copied());
            let own = writes.inode_policy(node).await?;
            let regions: BTreeSet<u16> = own.regions.into_iter().chain(lacking).collect();
            writes.set_inode_policy(node, &InodePolicy { regions: regions.into_iter().collect(), sync: own.sync }).await
        };
        match moves {
            true => _ = policies::set_trees(&self.fs, tops, &keep, 0, &mut |_, _| {}).await?,
            false => _ = try_join_all(tops.into_iter().map(keep)).await?,
        }
        Ok(std::mem::take(&mut kept.lock()))
    }

    async fn directories_at(&self, top: NodeRef, level: u8) -> Result<Vec<NodeRef>> {
        let mut found = vec![top];
        for _ in 0..level {
            for dir in std::mem::take(&mut found) {
                let entries = policies::unless_gone(self.fs.names().list(dir).await)?;
                found.extend(
                    entries.into_iter().map(|entry| entry.dirent).filter(|node| node.kind == FileKind::Directory),
                );
            }
        }
        Ok(found)
    }

    async fn own_directory(&self, path: &str) -> Result<NodeRef> {
        let attr = self.walk(path).await?;
        if attr.kind != FileKind::Directory {
            return Err(Errno::ENOTDIR.into());
        }
        self.user.check_owner(&attr)?;
        Ok(attr.node())
    }

    async fn place(&self, path: &str, group: GroupId) -> Result<NodeRef> {
        let node = self.own_directory(path).await?;
        self.fs.names().set_placement(node, group).await?;
        Ok(node)
    }

    /// Directories placed otherwise than their parents, at most `depth` levels below the root.
    /// Checks no permissions.
    pub async fn placements(&self, depth: usize) -> Result<Vec<Placed>> {
        let attr = self.fs.attrs().attr(root()).await?;
        let mut found = vec![Placed { path: "/".into(), placement: attr.placement, home: attr.home }];
        let mut level = vec![(String::new(), root(), attr.placement)];
        for _ in 0..depth {
            let list = |(path, dir, placement)| async move { (path, self.fs.names().list(dir).await, placement) };
            let (mut listings, mut below) = (stream::iter(level).map(list).buffered(READS_AT_ONCE / 8), Vec::new());
            while let Some((path, entries, placement)) = listings.next().await {
                for entry in policies::unless_gone(entries)? {
                    if entry.dirent.kind == FileKind::Directory {
                        below.push((
                            format!("{path}/{}", String::from_utf8_lossy(&entry.name)),
                            entry.dirent,
                            placement,
                        ));
                    }
                }
            }
            let stat = |(path, dir, above)| async move { (path, self.fs.attrs().attr(dir).await.map(Some), above) };
            let mut attrs = stream::iter(below).map(stat).buffered(READS_AT_ONCE);
            level = Vec::new();
            while let Some((path, attr, above)) = attrs.next().await {
                let Some(attr) = policies::unless_gone(attr)? else { continue };
                if attr.placement != above {
                    found.push(Placed { path: path.clone(), placement: attr.placement, home: attr.home });
                }
                level.push((path, attr.node(), attr.placement));
            }
        }
        Ok(found)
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
        let groups = |op: FsOp| op.destinations().into_iter().map(|destination| destination.group).collect();
        let parent_node = parent.node();
        let name_groups = groups(match &found {
            Some(attr) => FsOp::Unlink { parent: parent_node, name, target: attr.node(), keep_open: false },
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
        if let Some(file) = found.as_ref().filter(|attr| attr.kind == FileKind::File && attr.size > 0) {
            let blobs: Vec<BlobId> = self.fs.reads().blobs_of(file.node()).await?.iter().map(|blob| blob.id).collect();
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

    /// The own data policy of a file or directory.
    pub async fn policy(&self, path: &str) -> Result<InodePolicy> {
        Ok(self.fs.writes().inode_policy(self.walk(path).await?.node()).await?)
    }

    /// Sets the own data policy of a file, or of a directory and all below it. Returns the number of inodes; `report`
    /// gets those done and found so far. After a failure, another call sets the rest.
    pub async fn set_policy(&self, path: &str, policy: &InodePolicy, report: impl FnMut(u64, u64)) -> Result<u64> {
        self.change_policy(path, |_| policy.clone(), report).await
    }

    /// As [`Client::set_policy`], with a policy for each inode that `change` derives from its present one.
    pub async fn change_policy(
        &self,
        path: &str,
        change: impl Fn(&InodePolicy) -> InodePolicy + Sync,
        report: impl FnMut(u64, u64),
    ) -> Result<u64> {
        let attr = self.walk(path).await?;
        self.user.check_owner(&attr)?;
        Ok(policies::set_below(&self.fs, attr.node(), &change, report).await?)
    }

    /// The directories whose own data policy is not their parent's, at most `depth` levels below the root.
    /// Checks no permissions.
    pub async fn policies(&self, depth: usize) -> Result<Vec<(String, InodePolicy)>> {
        Ok(policies::list(&self.fs, root(), depth).await?)
    }
}
