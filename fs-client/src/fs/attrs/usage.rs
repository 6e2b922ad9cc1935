//! The figures of statfs(2).
//!
//! A *subvolume* is a tree with its own totals and quota, and its *label* is its number. Each group has an *account* of
//! what the subvolume uses there.

use std::time::Duration;

use futures::future::join_all;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::subvolume::{Account, Label, Quota};
use metadata::wire::types::NodeRef;
use multicast::ids::GroupId;

use super::Attrs;
use crate::errno::Errno;
use crate::fs::FsResult;

const USAGE_PATIENCE: Duration = Duration::from_secs(2);
/// Bound of the remembered accounts. At the bound all are forgotten.
const ACCOUNTS_MAX: usize = 4096;

/// The totals of an inode's subvolume or, for an inode outside subvolumes, of its home group.
#[derive(Clone, Copy, Debug)]
pub struct Usage {
    /// Inodes.
    pub inodes: u64,
    /// Allocated bytes.
    pub bytes: u64,
    /// Their limits.
    pub quota: Quota,
}

impl Attrs<'_> {
    /// The usage that df(1) shows for an inode.
    pub async fn usage(self, node: NodeRef) -> FsResult<Usage> {
        // Together, so that a silent group costs one wait.
        let (of_group, of_subvolume) = tokio::join!(self.group_usage(node), self.subvolume_usage(node));
        let (inodes, bytes) = of_group?;
        Ok(of_subvolume.unwrap_or(Usage {
            inodes,
            bytes,
            quota: Quota::default(),
        }))
    }

    async fn subvolume_usage(self, node: NodeRef) -> Option<Usage> {
        let label = self.briefly(self.fs.label(node)).await?;
        if !label.is_subvolume() {
            return None;
        }
        let accounts = join_all(self.fs.groups().into_iter().map(|group| self.account(label, group))).await;
        let (used, quota) = Account::total(accounts.iter().flatten());
        let (bytes, inodes) = used.clamped();
        Some(Usage { inodes, bytes, quota })
    }

    /// A group's account; the last known one if it does not answer.
    async fn account(self, label: Label, group: GroupId) -> Option<Account> {
        let asked = self.briefly(self.fs.volume.read(group, ReadOp::Subvolume(label))).await;
        let mut known = self.state.accounts.lock();
        if let Some(Ok(ReadAnswer::Subvolume(status))) = asked {
            if known.len() >= ACCOUNTS_MAX {
                known.clear();
            }
            known.insert((label, group), status.account?);
        }
        known.get(&(label, group)).copied()
    }

    async fn briefly<T, E>(self, asking: impl Future<Output = Result<T, E>>) -> Option<T> {
        tokio::time::timeout(USAGE_PATIENCE.min(self.fs.timeouts.deadline), asking)
            .await
            .ok()?
            .ok()
    }

    /// Inodes and bytes in an inode's home group. Unless the mount is linearizable, falls back to the last known
    /// figures: df(1) must not hang on a far region.
    async fn group_usage(self, node: NodeRef) -> FsResult<(u64, u64)> {
        if self.fs.is_linearizable() {
            return match self.fs.ask(node, ReadOp::Usage).await? {
                ReadAnswer::Usage { inodes, bytes } => Ok((inodes, bytes)),
                _ => Err(Errno::EIO),
            };
        }
        if let Some(ReadAnswer::Usage { inodes, bytes }) = self.briefly(self.fs.ask(node, ReadOp::Usage)).await {
            self.state.usage.lock().insert(node.home, (inodes, bytes));
        }
        Ok(self.state.usage.lock().get(&node.home).copied().unwrap_or_default())
    }
}
