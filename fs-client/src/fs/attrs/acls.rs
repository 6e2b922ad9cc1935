//! POSIX access control lists. The kernel enforces them and the groups store them; the mount applies the umask where a
//! directory has no default ACL, and clears the set-group-id bit where chmod(2) would.

use bytes::Bytes;
use metadata::wire::acl;
use metadata::wire::op::{NewNode, SetAttr, UNMASKED};
use metadata::wire::types::{Attr, NodeRef};

use super::Attrs;
use crate::errno::Errno;
use crate::fs::{FsResult, NewEntry};

const SET_GROUP_ID: u16 = 0o2000;

impl Attrs<'_> {
    /// To be called before an xattr is set. An access ACL changes the mode, so it clears the set-group-id bit unless the
    /// caller `may_keep` it. The bit goes first, so that no mount sees it together with the new permissions.
    pub async fn clear_set_group_id_for_acl(
        self,
        node: NodeRef,
        name: &[u8],
        may_keep: impl FnOnce(&Attr) -> bool,
    ) -> FsResult<()> {
        if name != acl::ACCESS {
            return Ok(());
        }
        let attr = self.show(&*self.attr(node).await?);
        if attr.mode & SET_GROUP_ID != 0 && !may_keep(&attr) {
            self.set_attr(
                node,
                SetAttr {
                    mode: Some(attr.mode & !SET_GROUP_ID),
                    ..SetAttr::default()
                },
            )
            .await?;
        }
        Ok(())
    }

    /// The mode to request for a new inode: with the umask applied, unless the directory has a default ACL. In that
    /// case the flag `UNMASKED` makes the group refuse the update as stale if the ACL is gone by then.
    pub(in crate::fs) async fn mode_in(self, dir: NodeRef, entry: &NewEntry) -> FsResult<u16> {
        let is_link = matches!(entry.node, NewNode::Symlink { .. });
        if is_link || entry.masked() == entry.mode || !self.has_default_acl(dir).await? {
            return Ok(entry.masked());
        }
        Ok(entry.mode | UNMASKED)
    }

    async fn has_default_acl(self, dir: NodeRef) -> FsResult<bool> {
        if let Some(known) = self.has_default_acl_cached(dir) {
            return Ok(known);
        }
        match self.xattr(dir, Bytes::from_static(acl::DEFAULT)).await {
            Ok(_) => Ok(true),
            Err(Errno::ENODATA) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Whether a directory has a default ACL, if the cache knows.
    pub(in crate::fs) fn has_default_acl_cached(self, dir: NodeRef) -> Option<bool> {
        Some(self.xattr_cached(dir.ino, acl::DEFAULT)?.is_ok())
    }
}
