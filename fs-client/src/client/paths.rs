//! Operations on names and whole files.

use std::sync::Arc;

use bytes::Bytes;
use metadata::wire::op::{NewNode, RenameMode};
use metadata::wire::read::ListEntry;
use metadata::wire::types::{Attr, FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;

use super::user::{READ, SEARCH, WRITE};
use super::{Client, OpenOptions};
use crate::errno::Errno;
use crate::error::Result;
use crate::fs::CreateOutcome;

impl Client {
    /// The attributes of a path, which include this client's unflushed writes.
    pub async fn stat(&self, path: &str) -> Result<Attr> {
        self.stat_bytes(path.as_bytes()).await
    }

    /// As [`Client::stat`], for a path that need not be UTF-8.
    pub async fn stat_bytes(&self, path: &[u8]) -> Result<Attr> {
        let attr = self.walk(path).await?;
        if self.fs.table().is_open(attr.ino) {
            return Ok(self.fs.attrs().seen_attr(attr.node()).await?.1);
        }
        Ok(Arc::unwrap_or_clone(attr))
    }

    /// Makes a directory. `placement` overrides the group that it would inherit.
    pub async fn mkdir(&self, path: &str, mode: u16, placement: Option<GroupId>) -> Result<Attr> {
        let (parent, name) = self.parent_of(path).await?;
        match self
            .create(&parent, &name, NewNode::Directory { placement }, mode)
            .await?
        {
            CreateOutcome::New(attr) => Ok(attr),
            CreateOutcome::Taken(_) => Err(Errno::EEXIST.into()),
        }
    }

    /// The entries of a directory, without `.` and `..`.
    pub async fn read_dir(&self, path: &str) -> Result<Vec<ListEntry>> {
        let dir = self.walk(path).await?;
        check_is_directory(&dir)?;
        self.check_access(&dir, READ).await?;
        Ok(self.fs.names().list(dir.node()).await?)
    }

    /// Creates a file or replaces its content, which is durable when this returns.
    pub async fn write_file(&self, path: &str, content: &[u8]) -> Result<Attr> {
        let file = self
            .open(path, OpenOptions::write_only().create(0o644).truncate())
            .await?;
        file.write_at(0, content).await?;
        file.flush().await?;
        file.stat().await
    }

    /// The whole content of a file.
    pub async fn read_file(&self, path: &str) -> Result<Bytes> {
        self.open(path, OpenOptions::read_only())
            .await?
            .read_at(0, usize::MAX)
            .await
    }

    /// Renames atomically, also between regions, and replaces the target as rename(2) does. Fails with `EXDEV` at the
    /// border of a subvolume, or of a tree that is to outlive any region.
    pub async fn rename(&self, from: &str, to: &str) -> Result<()> {
        let (from, from_name) = self.parent_of(from).await?;
        let (to, to_name) = self.parent_of(to).await?;
        let (from_node, to_node) = (from.node(), to.node());
        if !self.user.is_root() {
            let moved = self.fs.names().lookup(from_node, &from_name).await?;
            self.check_removal(&from, &moved).await?;
            match self.fs.names().lookup(to_node, &to_name).await {
                Ok(replaced) => self.check_removal(&to, &replaced).await?,
                Err(Errno::ENOENT) => self.check_access(&to, WRITE | SEARCH).await?,
                Err(error) => return Err(error.into()),
            }
            // The directory's `..` changes.
            if moved.kind == FileKind::Directory && from.ino != to.ino {
                self.check_access(&moved, WRITE).await?;
            }
        }
        self.fs.names().check_border(from_node, to_node).await?;
        Ok(self
            .fs
            .names()
            .rename((from_node, &from_name), (to_node, &to_name), RenameMode::Replace)
            .await?)
    }

    /// Removes a file, a symbolic link or an empty directory.
    pub async fn remove(&self, path: &str) -> Result<()> {
        let (parent, name) = self.parent_of(path).await?;
        let attr = self.fs.names().lookup(parent.node(), &name).await?;
        self.check_removal(&parent, &attr).await?;
        Ok(self
            .fs
            .names()
            .remove(parent.node(), &name, attr.kind == FileKind::Directory)
            .await?)
    }

    /// Creates an inode as this client's user. A name that is taken needs no permission to write.
    pub(super) async fn create(&self, parent: &Attr, name: &Bytes, node: NewNode, mode: u16) -> Result<CreateOutcome> {
        if let Err(refusal) = self.check_access(parent, WRITE | SEARCH).await {
            let taken = self.fs.names().lookup(parent.node(), name).await;
            return taken.map(|attr| CreateOutcome::Taken(attr.node())).map_err(|_| refusal);
        }
        Ok(self
            .fs
            .names()
            .create(parent.node(), name, &self.user.new_entry(parent, node, mode))
            .await?)
    }

    pub(super) async fn walk(&self, path: impl AsRef<[u8]>) -> Result<Arc<Attr>> {
        Ok(self.walk_with_parent(path.as_ref()).await?.1)
    }

    /// Resolves a path, checking that the user may search each directory. Returns the directory of the last name, and
    /// the attributes of the inode that the name stands for.
    pub(super) async fn walk_with_parent(&self, path: &[u8]) -> Result<(InodeId, Arc<Attr>)> {
        let (mut parent, mut attr) = (InodeId::ROOT, self.fs.attrs().attr(root()).await?);
        for name in names_of(path)? {
            check_is_directory(&attr)?;
            self.check_access(&attr, SEARCH).await?;
            (parent, attr) = (attr.ino, self.fs.names().lookup(attr.node(), &name).await?);
        }
        Ok((parent, attr))
    }

    /// The directory that holds the path's last name, which the user may search, and that name.
    pub(super) async fn parent_of(&self, path: &str) -> Result<(Arc<Attr>, Bytes)> {
        let (parent, name) = path.trim_end_matches('/').rsplit_once('/').ok_or(Errno::EINVAL)?;
        if name == "." || name == ".." {
            return Err(Errno::EINVAL.into());
        }
        let parent = self.walk(format!("{parent}/")).await?;
        check_is_directory(&parent)?;
        self.check_access(&parent, SEARCH).await?;
        Ok((parent, Bytes::copy_from_slice(name.as_bytes())))
    }
}

pub(super) fn check_is_directory(attr: &Attr) -> Result<()> {
    if attr.kind == FileKind::Directory {
        Ok(())
    } else {
        Err(Errno::ENOTDIR.into())
    }
}

pub(super) fn root() -> NodeRef {
    NodeRef {
        ino: InodeId::ROOT,
        kind: FileKind::Directory,
        home: GroupId::GLOBAL,
    }
}

/// The names of an absolute path.
pub(crate) fn names_of(path: &[u8]) -> Result<Vec<Bytes>> {
    let rest = path.strip_prefix(b"/").ok_or(Errno::EINVAL)?;
    let names = rest
        .split(|byte| *byte == b'/')
        .filter(|name| !name.is_empty() && *name != b".");
    if names.clone().any(|name| name == b"..") {
        return Err(Errno::EINVAL.into());
    }
    Ok(names.map(Bytes::copy_from_slice).collect())
}
