//! Reads the volume as it was at one *moment*: a consistent state of all groups that history keeps.

use fs_client::{Attr, Bytes, Client, Errno, FileKind, GroupId, Result};
use metadata::wire::outcome::{self, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{InodeId, NodeRef};
use multicast::Moment;

/// The volume at a moment that history keeps.
#[derive(Clone, Copy)]
pub(super) struct Past<'a> {
    pub client: &'a Client,
    pub moment: Moment,
}

impl Past<'_> {
    /// The inode that had this path, if any.
    pub(super) async fn find(self, path: &[u8]) -> Result<Option<Attr>> {
        let mut node = NodeRef {
            ino: InodeId::ROOT,
            kind: FileKind::Directory,
            home: GroupId::GLOBAL,
        };
        for name in path
            .split(|byte| *byte == b'/')
            .filter(|name| !matches!(*name, b"" | b"."))
        {
            let Some(next) = self.lookup(node, &Bytes::copy_from_slice(name)).await? else {
                return Ok(None);
            };
            node = next;
        }
        self.attr(node).await.map(Some)
    }

    pub(super) async fn lookup(self, dir: NodeRef, name: &Bytes) -> Result<Option<NodeRef>> {
        if dir.kind != FileKind::Directory {
            return Ok(None);
        }
        match self
            .read(
                dir.home,
                ReadOp::Lookup {
                    parent: dir.ino,
                    name: name.clone(),
                },
            )
            .await?
        {
            ReadAnswer::Lookup(found) => Ok(found.map(|(node, _)| node)),
            _ => Err(Errno::EIO.into()),
        }
    }

    pub(super) async fn attr(self, node: NodeRef) -> Result<Attr> {
        match self.read(node.home, ReadOp::GetAttr { ino: node.ino }).await? {
            ReadAnswer::Attr(attr) => Ok(*attr),
            _ => Err(Errno::EIO.into()),
        }
    }

    pub(super) async fn xattr_names(self, inode: &Attr) -> Result<Vec<Bytes>> {
        if inode.xattrs == 0 {
            return Ok(Vec::new());
        }
        match self.read(inode.home, ReadOp::ListXattr { ino: inode.ino }).await? {
            ReadAnswer::Xattrs(names) => Ok(names),
            _ => Err(Errno::EIO.into()),
        }
    }

    pub(super) async fn xattr(self, inode: &Attr, name: Bytes) -> Result<Bytes> {
        match self.read(inode.home, ReadOp::GetXattr { ino: inode.ino, name }).await? {
            ReadAnswer::Xattr(value) => Ok(value),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// If the file's contents were still only in the log, waiting to become a blob, returns the region that wrote them.
    pub(super) async fn logged_origin(self, file: &Attr) -> Result<Option<u16>> {
        match self.read(file.home, ReadOp::Logged { ino: file.ino }).await? {
            ReadAnswer::Logged(logged) => Ok(logged.map(|logged| logged.origin)),
            _ => Err(Errno::EIO.into()),
        }
    }

    /// Reads from a group at this moment. Fails with `ESTALE` if the moment is no longer kept.
    pub(super) async fn read(self, group: GroupId, op: ReadOp) -> Result<ReadAnswer> {
        self.client
            .query(group, op.at(self.moment))
            .await?
            .map_err(|error| match error {
                OpError::Errno(outcome::Errno::OutOfRange) => Errno::ESTALE.into(),
                error => Errno::from(&error).into(),
            })
    }
}
