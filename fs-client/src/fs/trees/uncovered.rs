//! Repairs *uncovered* inodes: those that have got a name in a directory while they lacked its data policy.
//!
//! [Admission](super::arrival) gives an inode the policy before a rename or a link. But it works from the mount's
//! cached view, which may lack a new policy. The directory's group then records the inode as [`Uncovered`].
//!
//! The outcome of that update brings the mount's view up to date. Where `fsync` would rely on the policy, the mount
//! repairs the inode before the call returns. The *steward*, the nodes' task that repairs promises, does all others.
//!
//! A `Safeguard` is a check that is always on, except in simulations that must prove that they notice its absence.

use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use metadata::wire::copies::{PolicyChange, Uncovered};
use metadata::wire::op::FsOp;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::registry::IntentState;
use metadata::wire::types::{Attr, FileKind, NodeRef};
use multicast::ids::GroupId;
use multicast::levels::UNREGISTERED_LEVEL;
use multicast::safeguard::Safeguard;

use super::arrival::REGISTRY_PATIENCE;
use super::{Trees, Walk};
use crate::errno::Errno;
use crate::error::{Error, Result};
use crate::fs::{FsResult, log_errno};

/// How often a tenant checks whether the steward has set an inode's policy.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

impl<'a> Trees<'a> {
    /// Gives an inode the protection that admission has missed, after the inode has got a name in `to`. `directories`
    /// are those of the update's outcome. After an error the inode has its name, but not its protection yet.
    pub(in crate::fs) fn confirm_arrival(
        self,
        node: NodeRef,
        from: Option<NodeRef>,
        to: NodeRef,
        directories: &[Attr],
    ) -> BoxFuture<'a, FsResult<()>> {
        let may_wait = directories
            .iter()
            .find(|dir| dir.ino == to.ino)
            .is_none_or(Attr::waits_for_copies);
        let entry = uncovered(node, to);
        // Most directories have no policy, and their renames must need no further request.
        let has_no_policy = |dir: NodeRef| directories.iter().any(|attr| attr.ino == dir.ino && attr.xattrs == 0);
        let may_cross_only = !from.is_some_and(has_no_policy);

        Box::pin(async move {
            let is_tool = self.fs.blobs.is_none();
            if is_tool || from.is_some_and(|from| from.ino == to.ino) || !(Walk::CONTENTS.wants)(node.kind) {
                return Ok(());
            }

            let repairing = async {
                if may_wait && Safeguard::LatePolicies.is_on() && self.lacks_policy(&entry).await? {
                    self.repair(entry).await?;
                }
                // Nothing waits for the volume's policy, and the steward makes up for a failure.
                if may_cross_only && let Err(error) = self.conclude_crossing(node, to).await {
                    tracing::warn!(ino = node.ino.0, %error, "a renamed or linked file may lack the policy of its new place; see `globalfs doctor`");
                }
                Ok(())
            };
            // Any error code other than `EIO` would tell the program that the name has not changed.
            unless_gone(repairing.await)
                .inspect_err(|error| _ = log_errno(error))
                .map_err(|_| Errno::EIO)
        })
    }

    /// Whether the inode's own policy asks for less than its directory's.
    async fn lacks_policy(self, entry: &Uncovered) -> Result<bool> {
        let wanted = self.fs.writes().inode_policy(entry.parent).await?;
        Ok(!wanted.regions.is_empty() && !self.fs.writes().inode_policy(entry.node).await?.covers(&wanted))
    }

    /// Gives an uncovered inode its policies, and then removes the group's record of it. A tenant only waits for the
    /// policy, and then makes a file's copies.
    pub(super) async fn repair(self, entry: Uncovered) -> Result<()> {
        if self.fs.tenancy.is_none() {
            let is_complete = self.cover(&entry).await?.is_ok();
            return if is_complete {
                self.clear(entry.parent.home, vec![entry]).await
            } else {
                Ok(())
            };
        }

        // A tenant may set no policy, so it waits for the steward.
        let deadline = Instant::now() + self.fs.timeouts.deadline;
        while self.lacks_policy(&entry).await? {
            if Instant::now() >= deadline {
                return Err(Errno::ETIMEDOUT.into());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        match entry.node.kind {
            FileKind::File => Ok(self.fs.writes().copy_whole_file(entry.node).await?),
            _ => Ok(()),
        }
    }

    /// Gives an inode, with all below it, the policies that its directory has now.
    ///
    /// An inner error means that the policies are set, but the registry has not learned of the inodes' groups. The
    /// inode must then stay recorded as uncovered, because the judge of promises would not look at those groups.
    async fn cover(self, &Uncovered { node, parent, .. }: &Uncovered) -> Result<Result<()>> {
        let wanted = self.fs.writes().inode_policy(parent).await?;
        let mut registered = Ok(());
        if !wanted.regions.is_empty() {
            let groups = self.extend_policies(node, &wanted).await?;
            let noted = tokio::time::timeout(REGISTRY_PATIENCE, self.note_groups(parent, &groups)).await;
            registered = noted.unwrap_or(Err(Errno::ETIMEDOUT.into()));
        }

        if !wanted.skips_volume {
            self.include_volume(node).await?;
        } else if !self.fs.writes().inode_policy(node).await?.skips_volume {
            // Only a walk knows the inode's name, without which it cannot leave the volume's regions out.
            self.revise_governing(parent, |intent| intent.state = IntentState::Applying)
                .await?;
        }
        Ok(registered)
    }

    /// Has the group of `parent` record an inode there as uncovered, for a reason that the group cannot see. One is that
    /// the registry lacks the inode's groups, at which the judge would then not look.
    pub(super) async fn record_uncovered(self, node: NodeRef, parent: NodeRef) -> Result<()> {
        let home = parent.home;
        // Until an upgrade is finished, only the steward's next audit makes up for it.
        if self.fs.volume.level(home) < UNREGISTERED_LEVEL || !Safeguard::Unregistered.is_on() {
            return Ok(());
        }
        let change = PolicyChange::Unregistered(uncovered(node, parent));
        let outcome = self.fs.volume.update(FsOp::Policy { home, change }).await?;
        outcome.map_err(|_| Errno::EIO)?;
        Ok(())
    }

    /// Removes these entries from the uncovered inodes that the group `home` has recorded.
    async fn clear(self, home: GroupId, entries: Vec<Uncovered>) -> Result<()> {
        let change = PolicyChange::Covered(entries);
        let outcome = self.fs.volume.update(FsOp::Policy { home, change }).await?;
        outcome.map_err(|_| Errno::EIO)?;
        Ok(())
    }

    /// Repairs all inodes that a group has recorded as uncovered, page by page. If one inode fails, the others of its
    /// page are still repaired and cleared before the error is returned.
    pub fn cover_recorded(self, group: GroupId) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            loop {
                let Ok(ReadAnswer::Uncovered(page)) = self.fs.volume.read_newest(group, ReadOp::Uncovered).await?
                else {
                    return Err(Errno::EIO.into());
                };
                if page.is_empty() {
                    return Ok(());
                }

                let cover = |entry| async move {
                    match self.cover(&entry).await {
                        Ok(Err(unregistered)) => Err(unregistered),
                        covered => unless_gone(covered.map(drop)).map(|()| entry),
                    }
                };
                let results = join_all(page.into_iter().map(cover)).await;
                self.clear(group, results.iter().flatten().copied().collect()).await?;
                results.into_iter().try_for_each(|result| result.map(drop))?;
            }
        })
    }
}

pub(super) fn uncovered(node: NodeRef, parent: NodeRef) -> Uncovered {
    Uncovered {
        node,
        parent,
        is_guest: false,
    }
}

/// Treats "not found" as success: an inode that was removed meanwhile needs no policy.
fn unless_gone(result: Result<()>) -> Result<()> {
    match result {
        Err(Error::Posix(Errno::ESTALE | Errno::ENOENT)) => Ok(()),
        result => result,
    }
}
