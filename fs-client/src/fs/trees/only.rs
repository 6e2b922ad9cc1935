//! Renames into and out of directories whose policy leaves the volume's regions out (`data set --only`).
//!
//! A rename never takes copies away. It would have to walk the tree while others rename its parts, and a file that it left
//! without the volume's regions outside the directory would lack copies that nobody asks for. So what follows the volume's
//! policy cannot enter such a directory: the call fails with `EXDEV`, and the program copies. If a mount
//! misses that, because its view is old, the group records the inode and the steward audits the tree.
//!
//! What leaves the directory follows the volume's policy again, except for trees with an intent of their own. The group that
//! executes the rename records the inode as *uncovered*, so the steward finishes that if the mount dies.

use metadata::wire::copies::InodePolicy;
use metadata::wire::registry::Registry;
use metadata::wire::types::{FileKind, NodeRef};

use super::uncovered::uncovered;
use super::{Trees, Visit, Walk};
use crate::errno::Errno;
use crate::error::Result;

impl Trees<'_> {
    /// Fails with `EXDEV` if a rename or a link would bring the volume's policy into a directory that leaves it out.
    pub(super) async fn check_only_border(self, node: NodeRef, from: Option<NodeRef>, to: NodeRef) -> Result<()> {
        if !self.skips_volume(to).await? || self.skips_volume(node).await? {
            return Ok(());
        }
        if let Some(from) = from
            && self.skips_volume(from).await?
        {
            return Ok(());
        }
        Err(Errno::EXDEV.into())
    }

    /// Completes a rename or a link that may have led out of a directory of `--only`.
    pub(super) async fn conclude_crossing(self, node: NodeRef, to: NodeRef) -> Result<()> {
        // A tenant may set no policy, so it leaves that to the steward.
        if self.fs.tenancy.is_some() || !self.skips_volume(node).await? || self.skips_volume(to).await? {
            return Ok(());
        }
        self.repair(uncovered(node, to)).await
    }

    /// Has the volume's policy apply to `node` and all below it.
    pub(super) async fn include_volume(self, node: NodeRef) -> Result<()> {
        let registry = &*self.registry().await?;
        if !registry.has_tree_that_skips_volume() && !self.skips_volume(node).await? {
            return Ok(());
        }
        let walk = self.walk(
            Walk::CONTENTS,
            (node, ()),
            |Visit { node, .. }| self.include_volume_at(node, registry),
            |_, _| {},
        );
        walk.await.map(drop)
    }

    async fn skips_volume(self, node: NodeRef) -> Result<bool> {
        Ok(self.fs.writes().inode_policy(node).await?.skips_volume)
    }

    /// Returns `None` if the inode's entries are to be left alone.
    async fn include_volume_at(self, node: NodeRef, registry: &Registry) -> Result<Option<()>> {
        let is_file = node.kind == FileKind::File;
        // A file with several names follows the volume's policy if any of them does.
        let has_other_names = is_file && self.fs.attrs().attr(node).await?.nlink > 1;
        if !has_other_names && registry.intent(node.ino).is_some() {
            return Ok(None);
        }

        let present = self.fs.writes().inode_policy(node).await?;
        // A large file's blobs follow in several updates, so it may have the right policy from an interrupted attempt.
        if present.skips_volume || is_file {
            let policy = InodePolicy {
                skips_volume: false,
                ..present
            };
            self.fs.writes().set_inode_policy(node, &policy).await?;
        }
        Ok(Some(()))
    }
}
