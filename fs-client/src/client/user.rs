//! The user for whom a client acts, and the permission checks that the kernel would make on a mount.

use bytes::Bytes;
use metadata::wire::acl;
use metadata::wire::op::NewNode;
use metadata::wire::types::Attr;

use super::Client;
use crate::errno::Errno;
use crate::error::Result;
use crate::fs::NewEntry;

pub(super) const READ: u16 = 0o4;
pub(super) const WRITE: u16 = 0o2;
pub(super) const SEARCH: u16 = 0o1;
pub(super) const STICKY: u16 = 0o1000;
const SET_GROUP_ID: u16 = 0o2000;
const GROUP_BITS: u16 = 0o070;

/// A user with their groups, for [`Client::as_user`].
///
/// ```
/// use fs_client::User;
///
/// assert!(User::new(0, 0).is_root());
/// assert!(!User::new(1000, 100).with_groups([27, 44]).is_root());
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct User {
    uid: u32,
    gid: u32,
    groups: Vec<u32>,
}

impl User {
    pub(super) const ROOT: User = User::new(0, 0);

    /// A user with one group.
    #[must_use]
    pub const fn new(uid: u32, gid: u32) -> User {
        User {
            uid,
            gid,
            groups: Vec::new(),
        }
    }

    /// Sets the supplementary groups.
    #[must_use]
    pub fn with_groups(self, groups: impl IntoIterator<Item = u32>) -> User {
        User {
            groups: groups.into_iter().collect(),
            ..self
        }
    }

    /// True for user 0, who passes every permission check.
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.uid == 0
    }

    fn is_member(&self, gid: u32) -> bool {
        self.gid == gid || self.groups.contains(&gid)
    }

    pub(super) fn check_owner(&self, attr: &Attr) -> Result<()> {
        if self.is_root() || self.uid == attr.uid {
            Ok(())
        } else {
            Err(Errno::EPERM.into())
        }
    }

    pub(super) fn new_entry(&self, parent: &Attr, node: NewNode, mode: u16) -> NewEntry {
        // In a set-group-id directory the inode inherits the directory's group. A user outside that group must not get
        // a set-group-id file of it.
        let is_stranger = parent.mode & SET_GROUP_ID != 0 && !self.is_root() && !self.is_member(parent.gid);
        let mode = mode & 0o7777 & if is_stranger { !SET_GROUP_ID } else { !0 };
        NewEntry {
            node,
            mode,
            umask: 0,
            uid: self.uid,
            gid: self.gid,
        }
    }
}

impl Client {
    /// Fails with `EACCES` unless mode and ACL grant the user all `wanted` bits.
    pub(super) async fn check_access(&self, attr: &Attr, wanted: u16) -> Result<()> {
        let user = &*self.user;
        let grants = |shift: u16| (attr.mode >> shift) & wanted == wanted;
        let is_granted = if user.is_root() {
            true
        } else if user.uid == attr.uid {
            grants(6)
        } else if let Some(list) = self.access_acl(attr).await? {
            acl::permits(&list, user.uid, |gid| user.is_member(gid), attr.gid, wanted)
        } else {
            grants(if user.is_member(attr.gid) { 3 } else { 0 })
        };
        if is_granted { Ok(()) } else { Err(Errno::EACCES.into()) }
    }

    /// Fails unless the user may remove the name of `entry` from `dir`.
    pub(super) async fn check_removal(&self, dir: &Attr, entry: &Attr) -> Result<()> {
        self.check_access(dir, WRITE | SEARCH).await?;
        if dir.mode & STICKY == 0 {
            Ok(())
        } else {
            self.user.check_owner(dir).or(self.user.check_owner(entry))
        }
    }

    async fn access_acl(&self, attr: &Attr) -> Result<Option<Bytes>> {
        // Linux too ignores an ACL whose mask is empty.
        if attr.xattrs == 0 || attr.mode & GROUP_BITS == 0 {
            return Ok(None);
        }
        let list = match self.fs.attrs().xattr_cached(attr.ino, acl::ACCESS) {
            Some(cached) => cached,
            None => {
                self.fs
                    .attrs()
                    .xattr(attr.node(), Bytes::from_static(acl::ACCESS))
                    .await
            }
        };
        match list {
            Ok(list) => Ok(Some(list)),
            Err(Errno::ENODATA) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}
