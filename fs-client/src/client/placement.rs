//! Where metadata and contents are kept: placements and data policies.

use std::collections::BTreeSet;

use bytes::Bytes;
use metadata::wire::copies::InodePolicy;
use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::types::{Attr, BlobId, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;

use super::paths::{names_of, root};
use super::relocation::{self, MoveProgress};
use super::user::SEARCH;
use super::{Client, policies};
use crate::errno::Errno;
use crate::error::{Error, Result};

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

    async fn place(&self, path: &str, group: GroupId) -> Result<NodeRef> {
        let attr = self.walk(path).await?;
        let node = attr.node();
        if attr.kind != FileKind::Directory {
            return Err(Errno::ENOTDIR.into());
        }
        self.user.check_owner(&attr)?;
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
            let mut next = Vec::new();
            for (path, dir, placement) in level {
                let entries = match self.fs.names().list(dir).await {
                    Err(Errno::ENOENT | Errno::ESTALE) => continue,
                    entries => entries?,
                };
                for entry in entries {
                    if entry.dirent.kind != FileKind::Directory {
                        continue;
                    }
                    let attr = match self.fs.attrs().attr(entry.dirent).await {
                        Ok(attr) => attr,
                        Err(Errno::ENOENT | Errno::ESTALE) => continue,
                        Err(error) => return Err(error.into()),
                    };
                    let path = format!("{path}/{}", String::from_utf8_lossy(&entry.name));
                    if attr.placement != placement {
                        found.push(Placed { path: path.clone(), placement: attr.placement, home: attr.home });
                    }
                    next.push((path, attr.node(), attr.placement));
                }
            }
            level = next;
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
