//! Admission: what a rename or a link brings into a tree gets the tree's protection before the call returns.
//!
//! A *data policy* names the regions that keep copies of a file's blobs. A new inode takes its directory's policy, but
//! an inode that arrives from elsewhere has its old one. So before it sends the update, the mount adds the new directory's
//! policy to the inode and to all below it. If that has `sync`, the mount also makes the copies that a writer waits for.
//! The module `only` deals with directories that leave the volume's regions out.
//!
//! A tenant may set no policy. Where one is lacking, its call fails with `EXDEV`, so that the program copies instead.
//!
//! The *registry* in the global group records the protection that was asked for each tree (its *intent*), and the
//! groups that hold the tree's inodes. Admission updates those records too, but waits only briefly for such an update:
//! a region must work without `global`. The directory's group then records the inode, so that no promise passes for kept
//! until the steward has made up for it. The module `uncovered` has the step after the rename or link.

use std::collections::BTreeSet;
use std::time::Duration;

use datastore::Region;
use futures::TryStreamExt;
use futures::future::BoxFuture;
use metadata::wire::copies::InodePolicy;
use metadata::wire::registry::{Intent, IntentState, Record, Subject};
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{Trees, Visit, Walk};
use crate::errno::Errno;
use crate::error::Result;
use crate::fs::{FsResult, log_errno};

/// Most bytes of the files that are copied to other regions at once. A file counts as at most half of this bound.
const COPIED_BYTES_MAX: u32 = 64 << 20;
/// Most inodes whose old policies a failed rename restores. Remembering them takes about 60 bytes each.
const UNDONE_MAX: usize = 1 << 18;
/// A rename waits this long for the registry in the global group.
pub(super) const REGISTRY_PATIENCE: Duration = Duration::from_secs(2);

impl<'a> Trees<'a> {
    /// Prepares an inode for a name in the directory `to`. `from` is the directory that it leaves, which only a rename
    /// has. `replaced` is the inode that has the name now, if any.
    pub(in crate::fs) fn admit(
        self,
        node: NodeRef,
        from: Option<NodeRef>,
        to: NodeRef,
        replaced: Option<NodeRef>,
    ) -> BoxFuture<'a, FsResult<()>> {
        Box::pin(async move {
            // Tools have no buckets, and protect their results themselves. A directory of a past state, whose home is
            // the reserved group, takes no names, so its policy must not spread.
            let is_concerned = self.fs.blobs.is_some() && to.home != GroupId::RESERVED;
            if !is_concerned || from.is_some_and(|from| from.ino == to.ino) || !(Walk::CONTENTS.wants)(node.kind) {
                return Ok(());
            }

            let admitted = async {
                self.check_surviving_trees(node, to).await?;
                self.check_only_border(node, from, to).await?;
                if !self.adopt_directory_policy(node, from, to, replaced).await? {
                    self.record_uncovered(node, to).await?;
                }
                Ok(())
            };
            match admitted.await.map_err(|error| log_errno(&error)) {
                // An inode was removed meanwhile. The rename or link that follows finds that out by itself.
                Err(Errno::ESTALE | Errno::ENOENT) => Ok(()),
                admitted => admitted,
            }
        })
    }

    /// Whether two directories are known to be under different intents.
    async fn are_in_two_trees(self, dirs: [NodeRef; 2]) -> bool {
        let compare = async {
            let registry = self.registry().await?;
            let mut tops = BTreeSet::new();
            for dir in dirs {
                tops.insert(
                    self.locate(dir)
                        .await?
                        .governing(&registry)
                        .map(|intent| intent.top.ino),
                );
            }
            Result::<_>::Ok(tops.len() > 1)
        };
        self.has_registry() && matches!(tokio::time::timeout(REGISTRY_PATIENCE, compare).await, Ok(Ok(true)))
    }

    /// A directory with those above it, and without its path.
    async fn locate(self, dir: NodeRef) -> Result<super::Located> {
        let attr = self.fs.attrs().attr(dir).await?;
        Ok(super::Located {
            above: self.ancestors(&attr).await?,
            attr,
            path: String::new(),
        })
    }

    /// Fails with `EPERM` if `node` is or contains a tree that must survive the loss of any region, while `to` or a
    /// directory above it would be unavailable after the loss of one region.
    async fn check_surviving_trees(self, node: NodeRef, to: NodeRef) -> Result<()> {
        let survives = |group| self.fs.volume.outlives_any_region(group);
        if node.kind != FileKind::Directory
            || !self.fs.names().has_surviving_groups()
            || !survives(node.home)
            || !self.has_registry()
        {
            return Ok(());
        }

        let target = self.fs.attrs().attr(to).await?;
        if survives(target.home) && self.ancestors(&target).await?.iter().all(|dir| survives(dir.home)) {
            return Ok(());
        }

        let registry = self.registry().await?;
        let surviving = Vec::from_iter(registry.intents().filter(|intent| intent.survival.is_some()));
        for intent in surviving {
            let Some(tree) = self.find(intent.top, &intent.path).await? else {
                continue;
            };
            if tree.attr.ino == node.ino || tree.is_below(node.ino) {
                tracing::warn!(
                    tree = tree.path,
                    "refused to rename a tree that outlives any region into a directory that does not; end its \
                     survival first, with `globalfs place set --group`"
                );
                return Err(Errno::EPERM.into());
            }
        }
        Ok(())
    }

    /// Fails as the rename would if `node` cannot replace `replaced`. The contents must not be copied to other regions
    /// for a rename that is bound to fail.
    async fn check_replaceable(self, node: NodeRef, replaced: Option<NodeRef>) -> FsResult<()> {
        let Some(replaced) = replaced.filter(|replaced| replaced.ino != node.ino) else {
            return Ok(());
        };
        match (node.kind == FileKind::Directory, replaced.kind == FileKind::Directory) {
            (true, false) => Err(Errno::ENOTDIR),
            (false, true) => Err(Errno::EISDIR),
            (true, true) if self.fs.attrs().attr(replaced).await?.size > 0 => Err(Errno::ENOTEMPTY),
            _ => Ok(()),
        }
    }

    /// Adds the own policy of the directory `to` to `node` and all below it, and records their groups in the intent of
    /// the tree around `to`. Returns false if the registry has not taken them in time.
    async fn adopt_directory_policy(
        self,
        node: NodeRef,
        from: Option<NodeRef>,
        to: NodeRef,
        replaced: Option<NodeRef>,
    ) -> Result<bool> {
        let writes = self.fs.writes();
        let wanted = writes.inode_policy(to).await?;
        if wanted.regions.is_empty() {
            return Ok(true);
        }

        // The inode's policy alone says nothing about the inodes below: it may be left from an attempt that has failed
        // halfway. So the directory that the inode leaves must have the wanted policy too.
        let is_covered = writes.inode_policy(node).await?.covers(&wanted)
            && writes.inode_policy(from.unwrap_or(to)).await?.covers(&wanted);
        let attr = self.fs.attrs().attr(node).await?;
        if attr.label() != self.fs.attrs().attr(to).await?.label() && !attr.is_subvolume_root() {
            // The group will refuse the update, because it crosses a subvolume's border.
            return Ok(true);
        }

        // A directory from another tree is always walked: it may contain exempted parts, and inodes of further groups.
        let is_covered =
            is_covered && !(node.kind == FileKind::Directory && self.are_in_two_trees([from.unwrap_or(to), to]).await);
        let groups = match (is_covered, &self.fs.tenancy) {
            (true, _) => BTreeSet::from([attr.home]),
            (false, None) => {
                self.check_replaceable(node, replaced).await?;
                self.extend_policies(node, &wanted).await?
            }
            // A tenant may set no policy, so it has to copy.
            (false, Some(_)) => return Err(Errno::EXDEV.into()),
        };
        if groups.iter().all(|group| *group == to.home) {
            return Ok(true);
        }
        let noted = tokio::time::timeout(REGISTRY_PATIENCE, self.note_groups(to, &groups)).await;
        Ok(matches!(noted, Ok(Ok(()))))
    }

    /// Widens the policy of all that is at or below `top`, and makes the copies for which a writer would wait. Returns
    /// the groups of those inodes. After a failure, it tries to restore the old policies.
    pub(super) async fn extend_policies(self, top: NodeRef, wanted: &InodePolicy) -> Result<BTreeSet<GroupId>> {
        let groups = &Mutex::new(BTreeSet::new());
        // The inodes whose policies were widened, each with its old policy.
        let widened = &Mutex::new(Vec::new());
        // The visited inodes that have an intent of their own.
        let nested = &Mutex::new(Vec::new());
        let copy_budget = &Semaphore::new(COPIED_BYTES_MAX as usize);
        let registry = &tokio::time::timeout(REGISTRY_PATIENCE, self.registry())
            .await
            .ok()
            .and_then(Result::ok)
            .unwrap_or_default();

        let extend = |Visit { node, .. }| async move {
            // A tree of `--only` gains no regions from its surroundings, but a file's further name may ask for them.
            if registry
                .intent(node.ino)
                .is_some_and(|intent| intent.policy.skips_volume)
                && (node.kind == FileKind::Directory || self.fs.attrs().attr(node).await?.nlink == 1)
            {
                return Ok(None);
            }
            if wanted.sync > 0 && !groups.lock().contains(&node.home) {
                self.check_replicas(node.home, wanted).await?;
            }
            groups.lock().insert(node.home);
            nested
                .lock()
                .extend(registry.intent(node.ino).map(|intent| intent.top.ino));

            let writes = self.fs.writes();
            let old = writes.inode_policy(node).await?;
            writes.set_inode_policy(node, &old.union(wanted)).await?;
            if !old.covers(wanted) && widened.lock().len() < UNDONE_MAX {
                widened.lock().push((node, old));
            }

            if wanted.sync > 0 && node.kind == FileKind::File {
                let size = self.fs.attrs().attr(node).await?.size;
                let _permit = copy_budget
                    .acquire_many(size.min(u64::from(COPIED_BYTES_MAX / 2)) as u32)
                    .await;
                writes.copy_whole_file(node).await?;
            }
            Ok(Some(()))
        };

        if let Err(error) = self.walk(Walk::CONTENTS, (top, ()), extend, |_, _| {}).await {
            let widened = std::mem::take(&mut *widened.lock());
            if let Err(errno) = self.undo(widened, wanted).await {
                tracing::warn!(
                    ino = top.ino.0,
                    ?errno,
                    "a failed rename leaves its target's data policy on its source; change it with `globalfs data set`"
                );
            }
            return Err(error);
        }

        let nested = std::mem::take(&mut *nested.lock());
        for top in nested {
            let _ = tokio::time::timeout(REGISTRY_PATIENCE, self.widen_intent(top, wanted)).await;
        }
        Ok(std::mem::take(&mut groups.lock()))
    }

    /// Gives inodes their old policies back, unless somebody else has changed them since.
    async fn undo(self, widened: Vec<(NodeRef, InodePolicy)>, added: &InodePolicy) -> FsResult<()> {
        let writes = self.fs.writes();
        let restore = |(node, old): (NodeRef, InodePolicy)| async move {
            crate::waiting::note_progress();
            if writes.inode_policy(node).await? == old.union(added) {
                writes.set_inode_policy(node, &old).await?;
            }
            Ok(())
        };
        futures::stream::iter(widened.into_iter().map(Ok))
            .try_for_each_concurrent(Walk::CONTENTS.at_once, restore)
            .await
    }

    /// Adds `wanted` to the intent at `top`, which lies in the arriving tree. An inode follows only its nearest intent,
    /// so that one would otherwise exempt its inodes from the policy of the tree that they enter.
    async fn widen_intent(self, top: InodeId, wanted: &InodePolicy) -> Result<()> {
        loop {
            let registry = self.registry().await?;
            let Some(old) = registry
                .intent(top)
                .filter(|old| !old.policy.skips_volume && !old.policy.covers(wanted))
            else {
                return Ok(());
            };

            let new = Intent {
                policy: old.policy.union(wanted),
                state: IntentState::Applying,
                ..old.clone()
            };
            if self
                .record(Record::Tree(new), Some(registry.version_of(Subject::Tree(top))))
                .await?
            {
                return Ok(());
            }
        }
    }

    /// Fails with `EXDEV` if a region of the policy has no replica of `group`. The group's files could never be synced
    /// to that region, so the program has to copy them.
    async fn check_replicas(self, group: GroupId, policy: &InodePolicy) -> Result<()> {
        for number in &self.fs.writes().in_effect(policy.clone(), group).await?.regions {
            if let Some(region) = self
                .fs
                .blobs
                .as_ref()
                .and_then(|blobs| blobs.store.region_name(Region(*number)))
                && self.fs.volume.lacks_replica(region, group).await?
            {
                return Err(Errno::EXDEV.into());
            }
        }
        Ok(())
    }

    /// Records in the intent that governs `dir` that its tree has inodes in these groups. The backup and the judge,
    /// which checks whether promises are kept, rely on that list.
    pub async fn note_groups(self, dir: NodeRef, groups: &BTreeSet<GroupId>) -> Result<()> {
        self.revise_governing(dir, |intent| intent.groups.extend(groups)).await
    }

    /// Changes the intent that governs `dir`, if there is one, by compare-and-swap.
    pub(super) async fn revise_governing(self, dir: NodeRef, change: impl Fn(&mut Intent)) -> Result<()> {
        if !self.has_registry() {
            return Ok(());
        }
        let located = self.locate(dir).await?;
        loop {
            let registry = self.registry().await?;
            let Some(old) = located.governing(&registry) else {
                return Ok(());
            };
            let mut new = old.clone();
            change(&mut new);
            let version = registry.version_of(Subject::Tree(old.top.ino));
            if new == *old || self.record(Record::Tree(new), Some(version)).await? {
                return Ok(());
            }
        }
    }
}
