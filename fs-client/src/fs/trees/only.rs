//! Renames into and out of directories whose policy leaves the volume's regions out (`data set --only`).
//!
//! What enters such a directory stops following the volume's policy, and what leaves it follows that again. Trees with an
//! intent of their own keep their choice, and a file with several names follows the volume's policy if any name does.
//!
//! Entering takes copies away, so it must never be left half done outside the directory. The rule: the inode is first
//! recorded as *uncovered* in its old directory, and that record is cleared only after the rename. If the rename fails,
//! or its mount dies, the steward finds the record and gives the inode the volume's regions back. An inode that leaves is
//! recorded in the same way, by the group that executes the rename.

use metadata::wire::copies::InodePolicy;
use metadata::wire::registry::Registry;
use metadata::wire::types::{FileKind, NodeRef};

use super::uncovered::uncovered;
use super::{Trees, Visit, Walk};
use crate::errno::Errno;
use crate::error::Result;

impl Trees<'_> {
    /// Before a rename into a directory that leaves the volume's regions out, does the same for `node` and all below it.
    pub(super) async fn leave_volume_out(
        self,
        node: NodeRef,
        from: NodeRef,
        to: NodeRef,
        replaced: Option<NodeRef>,
    ) -> Result<()> {
        if !self.skips_volume(to).await? || self.skips_volume(from).await? {
            return Ok(());
        }
        // A tenant may set no policy, so it has to copy.
        if self.fs.tenancy.is_some() {
            return Err(Errno::EXDEV.into());
        }
        let attr = self.fs.attrs().attr(node).await?;
        if attr.label() != self.fs.attrs().attr(to).await?.label() && !attr.is_subvolume_root() {
            // The group will refuse the rename, because it crosses a subvolume's border.
            return Ok(());
        }
        self.check_replaceable(node, replaced).await?;

        let registry = &*self.registry().await?;
        self.record_uncovered(node, from).await?;
        self.set_below(node, registry, true).await
    }

    /// Completes a rename between two directories of which only one leaves the volume's regions out.
    pub(super) async fn conclude_crossing(self, node: NodeRef, from: NodeRef, to: NodeRef) -> Result<()> {
        let was_inside = self.skips_volume(from).await?;
        let is_inside = self.skips_volume(to).await?;
        if was_inside == is_inside || self.fs.tenancy.is_some() {
            return Ok(());
        }
        if is_inside {
            self.clear(from.home, vec![uncovered(node, from)]).await
        } else {
            self.repair(uncovered(node, to)).await
        }
    }

    /// Has the volume's policy apply to `node` and all below it.
    pub(super) async fn include_volume(self, node: NodeRef) -> Result<()> {
        let registry = &*self.registry().await?;
        if !registry.has_tree_that_skips_volume() && !self.skips_volume(node).await? {
            return Ok(());
        }
        self.set_below(node, registry, false).await
    }

    async fn skips_volume(self, node: NodeRef) -> Result<bool> {
        Ok(self.fs.writes().inode_policy(node).await?.skips_volume)
    }

    async fn set_below(self, top: NodeRef, registry: &Registry, skips_volume: bool) -> Result<()> {
        let walk = self.walk(
            Walk::CONTENTS,
            (top, ()),
            |Visit { node, .. }| self.set_one(node, registry, skips_volume),
            |_, _| {},
        );
        walk.await.map(drop)
    }

    /// Returns `None` if the inode's entries are to be left alone.
    async fn set_one(self, node: NodeRef, registry: &Registry, skips_volume: bool) -> Result<Option<()>> {
        let is_file = node.kind == FileKind::File;
        let has_other_names = is_file && self.fs.attrs().attr(node).await?.nlink > 1;
        let is_left_alone = if has_other_names {
            skips_volume
        } else {
            registry.intent(node.ino).is_some()
        };
        if is_left_alone {
            return Ok(None);
        }

        let present = self.fs.writes().inode_policy(node).await?;
        // A large file's blobs follow in several updates, so it may have the right policy from an interrupted attempt.
        if present.skips_volume != skips_volume || is_file {
            let policy = InodePolicy {
                skips_volume,
                ..present
            };
            self.fs.writes().set_inode_policy(node, &policy).await?;
        }
        Ok(Some(()))
    }
}
