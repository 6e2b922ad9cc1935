//! Access control lists. The kernel enforces them and the groups keep them beside modes; here is known where there are some.

use bytes::Bytes;
use metadata::acl;
use metadata::op::{NewNode, UNMASKED};
use metadata::types::NodeRef;
use multicast::Level;

use super::{Fs, FsResult, NewEntry};
use crate::errno::Errno;

/// Groups below keep a list as any other extended attribute, and nothing else follows from it.
const ACL_LEVEL: Level = Level(2);

impl Fs {
    /// Lists are taken only by groups that heed them.
    pub(super) fn check_acl(&self, node: NodeRef, name: &[u8]) -> FsResult<()> {
        let is_acl = name == acl::ACCESS || name == acl::DEFAULT;
        if is_acl && self.volume.level(node.home) < ACL_LEVEL { Err(Errno::EOPNOTSUPP) } else { Ok(()) }
    }

    /// The permission bits by which to ask for a new inode in a directory: with the umask, unless a default list decides.
    pub(super) async fn mode_in(&self, dir: NodeRef, entry: &NewEntry) -> FsResult<u16> {
        let is_link = matches!(entry.node, NewNode::Symlink { .. });
        if is_link || entry.masked() == entry.mode || !self.has_default_acl(dir).await? {
            return Ok(entry.masked());
        }
        Ok(entry.mode | UNMASKED)
    }

    async fn has_default_acl(&self, dir: NodeRef) -> FsResult<bool> {
        if let Some(known) = self.has_default_acl_cached(dir) {
            return Ok(known);
        }
        match self.xattr(dir, Bytes::from_static(acl::DEFAULT)).await {
            Ok(_) => Ok(true),
            Err(Errno::ENODATA) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether a directory has a list for what is created in it, if that is known.
    pub(super) fn has_default_acl_cached(&self, dir: NodeRef) -> Option<bool> {
        if self.volume.level(dir.home) < ACL_LEVEL {
            return Some(false);
        }
        Some(self.xattr_cached(dir.ino, acl::DEFAULT)?.is_ok())
    }
}
