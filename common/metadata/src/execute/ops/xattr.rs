//! setxattr(2), removexattr(2).
//!
//! Each extended attribute (xattr) is a row of its own. The inode's row keeps their number and total size, for the
//! limits. POSIX ACLs are xattrs too, and must agree with the inode's mode, so one update changes both. A group does
//! that only once its *level* (its feature version) has reached `ACL_LEVEL`.

use bytes::Bytes;
use multicast::levels::ACL_LEVEL;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::keys;
use crate::wire::acl::{self, Acl};
use crate::wire::contribution::Rank;
use crate::wire::op::XattrCondition;
use crate::wire::outcome::{Done, Errno};
use crate::wire::types::{Attr, FileKind, NodeRef, TimeNs};
use crate::wire::validate::{XATTRS_BYTES_MAX, XATTRS_MAX};
use crate::wire::values::InodeRow;

/// The xattr that holds a file's capabilities.
pub(super) const CAPABILITIES: &[u8] = b"security.capability";

impl Namespace<'_> {
    pub(crate) fn set_xattr(
        &mut self,
        now: TimeNs,
        node: NodeRef,
        name: &Bytes,
        value: &Bytes,
        condition: XattrCondition,
    ) -> OpResult<Done> {
        let mut row = self.subject(node)?;
        if self.level >= ACL_LEVEL && is_acl(name) && !self.apply_acl(&mut row, name, value)? {
            return self.remove_acl(now, row, name);
        }
        let key = keys::xattr(node.ino, name);
        let before = self.store.get(&key)?;
        match (condition, &before) {
            (XattrCondition::Create, Some(_)) => return Err(EarlyExit::errno(Rank::NameTaken, Errno::Exists)),
            (XattrCondition::Replace, None) => return Err(EarlyExit::errno(Rank::NameMissing, Errno::NoXattr)),
            _ => {}
        }
        row.xattr_bytes = xattr_bytes_with(&row, name, before.as_deref(), value)?;
        row.attr.xattrs += u32::from(before.is_none());
        self.touch(now).changed(&mut row.attr);
        self.put_inode(&row)?;
        self.put(key, value.to_vec())?;
        Ok(Done::node(row.attr))
    }

    pub(crate) fn remove_xattr(&mut self, now: TimeNs, node: NodeRef, name: &Bytes) -> OpResult<Done> {
        let mut row = self.subject(node)?;
        let key = keys::xattr(node.ino, name);
        let Some(before) = self.store.get(&key)? else {
            return Err(EarlyExit::errno(Rank::NameMissing, Errno::NoXattr));
        };
        row.xattr_bytes = row.xattr_bytes.saturating_sub(stored_bytes(name, &before));
        row.attr.xattrs = row.attr.xattrs.saturating_sub(1);
        self.touch(now).changed(&mut row.attr);
        self.put_inode(&row)?;
        self.remove(&key)?;
        Ok(Done::node(row.attr))
    }

    /// Validates a new ACL and updates the mode to match. False if the mode expresses it fully, so that it need not be
    /// stored.
    fn apply_acl(&self, row: &mut InodeRow, name: &[u8], value: &[u8]) -> OpResult<bool> {
        let refused = |errno| EarlyExit::errno(Rank::Kind, errno);
        if value.len() > acl::BYTES_MAX {
            return Err(refused(Errno::TooBig));
        }
        let list = Acl::decode(value).map_err(refused)?;
        match row.attr.kind {
            FileKind::Symlink => return Err(refused(Errno::NotSupported)),
            FileKind::Directory if name == acl::DEFAULT => return Ok(true),
            _ if name == acl::DEFAULT => return Err(refused(Errno::AccessDenied)),
            _ => {}
        }
        row.attr.mode = row.attr.mode & !0o777 | list.mode();
        Ok(!list.is_mode())
    }

    /// Removes an ACL. Succeeds if there is none.
    fn remove_acl(&mut self, now: TimeNs, mut row: InodeRow, name: &[u8]) -> OpResult<Done> {
        let key = keys::xattr(row.attr.ino, name);
        if let Some(before) = self.store.get(&key)? {
            row.xattr_bytes = row.xattr_bytes.saturating_sub(stored_bytes(name, &before));
            row.attr.xattrs = row.attr.xattrs.saturating_sub(1);
            self.remove(&key)?;
        }
        self.touch(now).changed(&mut row.attr);
        self.put_inode(&row)?;
        Ok(Done::node(row.attr))
    }

    /// Updates the access ACL after a change of mode.
    pub(super) fn follow_mode(&mut self, attr: &Attr) -> Result<(), Error> {
        let key = keys::xattr(attr.ino, acl::ACCESS);
        if self.level >= ACL_LEVEL
            && attr.xattrs > 0
            && let Some(Ok(mut list)) = self.store.get(&key)?.map(|list| Acl::decode(&list))
        {
            list.set_mode(attr.mode);
            self.put(key, list.encode())?;
        }
        Ok(())
    }

    /// Removes a file's capabilities, as any user's write, truncate or chown does (capabilities(7)). The caller must
    /// write the row.
    pub(super) fn drop_capabilities(&mut self, row: &mut InodeRow) -> Result<(), Error> {
        let key = keys::xattr(row.attr.ino, CAPABILITIES);
        if row.attr.xattrs > 0
            && let Some(before) = self.store.get(&key)?
        {
            row.xattr_bytes = row.xattr_bytes.saturating_sub(stored_bytes(CAPABILITIES, &before));
            row.attr.xattrs -= 1;
            self.remove(&key)?;
        }
        Ok(())
    }
}

fn is_acl(name: &[u8]) -> bool {
    name == acl::ACCESS || name == acl::DEFAULT
}

/// The bytes of an inode's xattrs after the value `before` has been replaced. Refuses if that exceeds a limit.
pub(super) fn xattr_bytes_with(row: &InodeRow, name: &[u8], before: Option<&[u8]>, value: &[u8]) -> OpResult<u32> {
    let freed = before.map_or(0, |before| stored_bytes(name, before));
    let bytes = row
        .xattr_bytes
        .saturating_sub(freed)
        .saturating_add(stored_bytes(name, value));
    if bytes > XATTRS_BYTES_MAX || (before.is_none() && row.attr.xattrs >= XATTRS_MAX) {
        return Err(EarlyExit::errno(Rank::Limit, Errno::NoSpace));
    }
    Ok(bytes)
}

/// An xattr's size as counted against the limit. Both lengths are bounded far below 32 bits.
pub(crate) fn stored_bytes(name: &[u8], value: &[u8]) -> u32 {
    u32::try_from(name.len() + value.len()).unwrap_or(u32::MAX)
}
