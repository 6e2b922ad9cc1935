//! Lets an inode leave the volume's regions out, as `data set --only` asks.
//!
//! That takes copies away. A walk through a tree lists an inode first and changes it later, and in between it may have been
//! renamed or linked to a place at which nobody would give the copies back.
//!
//! The rule: an inode makes that choice only in an update which also checks that all its names are in directories that have
//! made it. Whatever then leaves such a directory is recorded as uncovered, and gets the volume's regions back.

use super::xattr::xattr_bytes_with;
use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult, note};
use crate::rows::{self, keys};
use crate::wire::contribution::{Contribution, Rank};
use crate::wire::copies::{InodePolicy, POLICY_XATTR};
use crate::wire::moves::NamedInode;
use crate::wire::outcome::{Done, Errno};
use crate::wire::types::{FileKind, InodeId, NodeRef};

impl Namespace<'_> {
    /// Checks this group's part of [`FsOp::SkipVolume`](crate::wire::op::FsOp::SkipVolume).
    pub(crate) fn check_skip_volume(
        &self,
        inode: &NamedInode,
        policy: &InodePolicy,
        part: &mut Contribution,
    ) -> Result<(), Error> {
        for (parent, name) in &inode.names {
            if parent.home == self.group {
                note(&mut part.refusals, self.check_place(*parent, name, inode.node.ino))?;
            }
        }
        if inode.node.home == self.group {
            note(&mut part.refusals, self.check_named_inode(inode, policy))?;
        }
        Ok(())
    }

    /// Does this group's part of the checked update.
    pub(crate) fn apply_skip_volume(&mut self, node: NodeRef, policy: &InodePolicy) -> Result<Option<Done>, Error> {
        if node.home != self.group {
            return Ok(Some(Done::Nothing));
        }
        match self.put_inode_policy(node, policy) {
            Ok(_) => Ok(Some(Done::Nothing)),
            Err(EarlyExit::Failed(error)) => Err(error),
            // The check has ruled that out.
            Err(EarlyExit::Refused(_) | EarlyExit::Unfinished) => Ok(None),
        }
    }

    fn check_place(&self, parent: NodeRef, name: &[u8], ino: InodeId) -> OpResult<()> {
        let directory = self.directory(parent)?;
        let has_name = self
            .dirent(parent.ino, name)?
            .is_some_and(|entry| entry.node.ino == ino);
        if has_name && self.inode_policy(&directory.attr)?.skips_volume {
            Ok(())
        } else {
            Err(named_elsewhere())
        }
    }

    fn check_named_inode(&self, inode: &NamedInode, policy: &InodePolicy) -> OpResult<()> {
        let row = self.subject(inode.node)?;
        let has_other_names = row.attr.kind == FileKind::File && row.attr.nlink as usize != inode.names.len();
        if has_other_names && !inode.names.is_empty() {
            return Err(named_elsewhere());
        }
        let before = self.store.get(&keys::xattr(row.attr.ino, POLICY_XATTR))?;
        xattr_bytes_with(&row, POLICY_XATTR, before.as_deref(), &rows::encode(policy)).map(drop)
    }
}

fn named_elsewhere() -> EarlyExit {
    EarlyExit::errno(Rank::Limit, Errno::Busy)
}
