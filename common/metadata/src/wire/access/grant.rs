//! A tenant's rights. Its own client applies the same rules, so that it answers nothing early that nodes would refuse.
//!
//! A *tenant* is a client that may use only certain subvolumes, which are identified by their *labels*. Its *grant*
//! lists them with a right each. The grant also limits the owners, modes and xattrs of its files, so that a tenant
//! cannot create a file that gives privileges on the other machines that mount the volume.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::acl;
use crate::wire::op::{NewNode, SetAttr};
use crate::wire::outcome::Errno;
use crate::wire::subvolume::Label;
use crate::wire::types::{Attr, FileKind, InodeId};

/// The user and group that own the files which a tenant's root creates, as with `root_squash` in NFS.
pub const NOBODY: u32 = 65_534;
const SET_ID_BITS: u16 = 0o6000;

/// What a tenant may do in a subvolume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Right {
    /// Read it, and its history.
    Read,
    /// Also change it.
    Write,
}

impl Right {
    /// The error for a change by somebody who has this right, or none.
    pub fn check_write(right: Option<&Right>) -> Result<(), Errno> {
        match right {
            Some(Right::Write) => Ok(()),
            Some(Right::Read) => Err(Errno::ReadOnly),
            None => Err(Errno::Forbidden),
        }
    }
}

/// The owners that a tenant may give to files.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Owners {
    /// All but root.
    #[default]
    Squashed,
    /// Only this user and group.
    Fixed(u32, u32),
    /// All. Only such a tenant may make set-id files, devices and privileged xattrs.
    Any,
}

/// A name on the path from the volume's root to a subvolume.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct PathStep {
    /// The directory.
    pub parent: InodeId,
    /// The name.
    pub name: Bytes,
    /// Its target when the grant was made.
    pub child: InodeId,
}

/// What all machines of a tenant together may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantLimits {
    /// Sessions in each group, and connections to each node.
    pub sessions: u32,
    /// Requests per second to each node. Expensive ones count several times.
    pub requests: u32,
}

impl Default for TenantLimits {
    fn default() -> Self {
        TenantLimits {
            sessions: 128,
            requests: 20_000,
        }
    }
}

/// A tenant's rights.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Grant {
    /// Its subvolumes.
    pub rights: BTreeMap<Label, Right>,
    /// The only names that it sees outside them.
    pub paths: BTreeSet<PathStep>,
    /// The owners of its files.
    pub owners: Owners,
    /// Its limits.
    pub limits: TenantLimits,
}

impl Grant {
    /// True if the tenant has any right in the subvolume.
    #[must_use]
    pub fn may_read(&self, label: Label) -> bool {
        self.rights.contains_key(&label)
    }

    /// Fails unless the tenant may change the subvolume.
    pub fn check_write(&self, label: Label) -> Result<(), Errno> {
        Right::check_write(self.rights.get(&label))
    }

    /// True if clients that began under `earlier` can go on.
    #[must_use]
    pub fn includes(&self, earlier: &Grant) -> bool {
        self.owners == earlier.owners
            && earlier
                .rights
                .iter()
                .all(|(label, right)| self.rights.get(label) >= Some(right))
    }
}

impl Owners {
    /// The owner of a new file whose creator has these ids.
    #[must_use]
    pub fn of_creator(self, uid: u32, gid: u32) -> (u32, u32) {
        match self {
            Owners::Squashed => [uid, gid].map(|id| if id == 0 { NOBODY } else { id }).into(),
            Owners::Fixed(uid, gid) => (uid, gid),
            Owners::Any => (uid, gid),
        }
    }

    /// Checks a new inode.
    pub fn check_new(self, node: &NewNode, mode: u16, uid: u32, gid: u32) -> Result<(), Errno> {
        let is_directory = match node {
            NewNode::File | NewNode::Symlink { .. } | NewNode::Fifo | NewNode::Socket => false,
            NewNode::Directory { placement: None } => true,
            NewNode::CharDevice { .. } | NewNode::BlockDevice { .. } => return self.permit(false),
            NewNode::Directory { placement: Some(_) } | NewNode::Subvolume { .. } | NewNode::Resharded { .. } => {
                return Err(Errno::NotPermitted);
            }
        };
        // On a directory the set-id bits give no privileges.
        self.permit((is_directory || mode & SET_ID_BITS == 0) && self.of_creator(uid, gid) == (uid, gid))
    }

    /// Checks a change of attributes.
    pub fn check_set(self, kind: FileKind, set: &SetAttr) -> Result<(), Errno> {
        // An id is allowed if `of_creator` leaves it unchanged. The 0 for an id that is not set is never compared.
        let (uid, gid) = self.of_creator(set.uid.unwrap_or(0), set.gid.unwrap_or(0));
        self.permit(set.uid.is_none_or(|wanted| wanted == uid) && set.gid.is_none_or(|wanted| wanted == gid))?;
        self.permit(kind == FileKind::Directory || set.mode.unwrap_or(0) & SET_ID_BITS == 0)
    }

    /// Checks that an xattr may be set or removed.
    pub fn check_xattr(self, name: &[u8]) -> Result<(), Errno> {
        self.permit(name.starts_with(b"user.") || name == acl::ACCESS || name == acl::DEFAULT)
    }

    /// Allows a harmless change to every tenant, and any other change only under `Owners::Any`.
    fn permit(self, is_harmless: bool) -> Result<(), Errno> {
        if is_harmless || self == Owners::Any {
            Ok(())
        } else {
            Err(Errno::NotPermitted)
        }
    }
}

/// True for a device or a set-id file. Whoever changes its content or permissions gains rights on other machines.
#[must_use]
pub fn is_privileged(attr: &Attr) -> bool {
    attr.is_device() || (attr.kind != FileKind::Directory && attr.mode & SET_ID_BITS != 0)
}
