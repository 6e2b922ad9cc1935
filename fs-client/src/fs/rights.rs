//! Checks a tenant's calls against its *grant*: the subvolumes that it may use, and the owners that it may store. The
//! nodes enforce the grant; these checks keep a call from succeeding early and failing at its commit.
//!
//! The grant comes in a node's *welcome*, and names each subvolume by its number, its *label*.

use metadata::wire::access::{Owners, Right, is_privileged};
use metadata::wire::op::SetAttr;
use metadata::wire::types::{FileKind, NodeRef};

use super::{Fs, FsResult, NewEntry};
use crate::errno::Errno;

impl Fs {
    /// The owners that this client may store.
    pub fn owners(&self) -> Owners {
        self.tenancy
            .as_ref()
            .map_or(Owners::Any, |tenancy| tenancy.welcome().grant.owners)
    }

    /// True once the machine was revoked, or the tenant has lost a right.
    pub fn is_locked_out(&self) -> bool {
        self.tenancy.as_ref().is_some_and(|tenancy| tenancy.check().is_err())
    }

    /// The new inode with the owner and group that the grant gives it in place of its creator's.
    pub(super) fn squashed(&self, entry: &NewEntry) -> NewEntry {
        let (uid, gid) = self.owners().of_creator(entry.uid, entry.gid);
        NewEntry {
            uid,
            gid,
            ..entry.clone()
        }
    }

    /// Maps the ids in a change of attributes, and checks the change against the grant. Root and the user of `as_user`
    /// stand for the tenant's own ids, so that `cp -a` and `tar` work.
    pub(super) fn checked_change(&self, kind: FileKind, set: SetAttr) -> FsResult<SetAttr> {
        let (owners, local) = (self.owners(), self.as_user.unwrap_or_default());
        let (own, map) = (
            owners.of_creator(0, 0),
            |id, local, own| if id == 0 || id == local { own } else { id },
        );
        let set = SetAttr {
            uid: set.uid.map(|id| map(id, local.0, own.0)),
            gid: set.gid.map(|id| map(id, local.1, own.1)),
            ..set
        };
        owners.check_set(kind, &set)?;
        Ok(set)
    }

    /// An inode's owner and group, as the kernel is to see them.
    pub fn shown_owner(&self, uid: u32, gid: u32) -> (u32, u32) {
        let Some((local, own)) = self.as_user.map(|local| (local, self.owners().of_creator(0, 0))) else {
            return (uid, gid);
        };
        (
            if uid == own.0 { local.0 } else { uid },
            if gid == own.1 { local.1 } else { gid },
        )
    }

    /// Fails if the nodes are known to refuse changes of the inode.
    pub fn check_writable(&self, node: NodeRef) -> FsResult<()> {
        let Some(tenancy) = &self.tenancy else { return Ok(()) };
        tenancy.check().map_err(|_| Errno::EACCES)?;
        let grant = &tenancy.welcome().grant;
        self.known_label(node)
            .map_or(Ok(()), |label| grant.check_write(label))?;
        // A device or a set-id file: whoever changes one gains rights on other machines.
        let is_privileged = self
            .volume
            .cache()
            .attr(node.home, node.ino)
            .is_some_and(|attr| is_privileged(&attr));
        if is_privileged && grant.owners != Owners::Any {
            Err(Errno::EPERM)
        } else {
            Ok(())
        }
    }

    /// True if the mount's top is in a subvolume that the tenant may only read.
    pub fn is_top_read_only(&self) -> bool {
        let label = self.table.label(self.table.top());
        self.tenancy
            .as_ref()
            .zip(label)
            .is_some_and(|(tenancy, label)| tenancy.welcome().grant.rights.get(&label) == Some(&Right::Read))
    }
}
