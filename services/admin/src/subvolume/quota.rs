//! Sets quotas, and repairs their shares.
//!
//! A subvolume may span several groups. Each may use its *share* of the quota without asking, and keeps its usage and
//! share in an *account*. The *ledger*, in `global`, has the quota and all shares.

use std::time::Duration;

use cluster::config::{Cluster, Group};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use cluster::units::ByteSize;
use fs_client::connect::client_failure;
use fs_client::{Client, Errno, GroupId, Shares};
use futures::{StreamExt, TryStreamExt};
use metadata::wire::op::FsOp;
use metadata::wire::subvolume::{Account, Amount, Label, LedgerChange, Quota};

use super::{Listed, accounts_of, find, in_use};

/// An inode that has left one group has reached the other after this time, if both answer.
const MOVE_TIME: Duration = Duration::from_secs(2);
/// Subvolumes that are repaired together.
const REPAIRS_AT_ONCE: usize = 16;

/// One limit of a quota; `None` is no limit.
#[derive(Clone, Copy, Debug)]
pub struct Limit(pub Option<u64>);

impl Limit {
    /// Reads a size, or `none`.
    pub fn parse_bytes(text: &str) -> std::result::Result<Limit, String> {
        Limit::parse(
            text,
            text.parse().ok().map(|size: ByteSize| size.0),
            "a size above zero, such as 500GiB",
        )
    }

    /// Reads a number, or `none`.
    pub fn parse_inodes(text: &str) -> std::result::Result<Limit, String> {
        Limit::parse(text, text.parse().ok(), "a whole number above zero")
    }

    /// Zero is refused, because other systems take it for no limit.
    fn parse(text: &str, number: Option<u64>, expected: &str) -> std::result::Result<Limit, String> {
        if text == "none" || number > Some(0) {
            Ok(Limit(number))
        } else {
            Err(format!("give {expected}, or `none` for no limit"))
        }
    }
}

/// The limits to replace.
#[derive(Clone, Copy, Debug, Default)]
pub struct QuotaChange {
    /// Of allocated bytes.
    pub bytes: Option<Limit>,
    /// Of inodes.
    pub inodes: Option<Limit>,
}

impl QuotaChange {
    /// The quota after the change.
    pub fn apply(self, Quota { bytes, inodes }: Quota) -> Quota {
        Quota {
            bytes: self.bytes.map_or(bytes, |new| new.0),
            inodes: self.inodes.map_or(inodes, |new| new.0),
        }
    }
}

/// Changes a subvolume's limits, and repairs its shares. Lowering a limit needs all groups that hold a share.
pub async fn set(client: &Client, cluster: &Cluster, path: &str, change: QuotaChange) -> Result<Listed> {
    let label = find(client, path).await?.label();
    let before = correct(client, cluster, label).await.map_err(client_failure)?;
    let (old, new) = (before.ledger.quota, change.apply(before.ledger.quota));
    let is_lower = |new: Option<u64>, old: Option<u64>| new.unwrap_or(u64::MAX) < old.unwrap_or(u64::MAX);
    let lowers = is_lower(new.bytes, old.bytes) || is_lower(new.inodes, old.inodes);
    let check = |shares: &Shares, kind, result| {
        let Some(group) = shares.silent_holder().filter(|_| lowers) else {
            return Ok(());
        };
        let (group, path) = (cluster.group_name(group), plain(path));
        let problem = format!(
            "group {group} holds a share of the quota of {path}, and does not answer; {result}: repeat the command when it is back"
        );
        Err(Failure::new(kind, problem))
    };
    check(&before, ErrorKind::Unavailable, "nothing was changed")?;
    let after = replace(client, label, new).await.map_err(client_failure)?;
    check(&after, ErrorKind::Incomplete, "it may not have the new limits")?;
    Ok(Listed::new(label, Some(path.into()), &after.accounts))
}

/// Replaces a quota, and tells the groups.
pub(crate) async fn replace(client: &Client, label: Label, quota: Quota) -> fs_client::Result<Shares> {
    change_ledger(client, label, LedgerChange::SetQuota(quota)).await?;
    divide(client, label, None).await?;
    // Until they heard of a limit, groups may have grown beyond what the first round saw.
    divide(client, label, None).await
}

/// Divides the free part of a quota among the subvolume's groups and a `newcomer`. Returns the shares before that.
pub(crate) async fn divide(client: &Client, label: Label, newcomer: Option<GroupId>) -> fs_client::Result<Shares> {
    let shares = client.shares(label).await?;
    client.rebalance(label, &shares, newcomer).await.map(|()| shares)
}

/// Divides anew the quotas of the subvolumes that have moved to `group`, if it has not heard from their ledger yet, or
/// if a group without inodes still holds a share. Their writers would otherwise need the old groups.
pub(crate) async fn follow_moves(client: &Client, cluster: &Cluster, group: &Group) -> Result {
    let accounts = accounts_of(client, group).await;
    if accounts.is_some_and(|accounts| accounts.iter().all(|(_, account)| account.used.inodes == 0)) {
        return Ok(());
    }
    let (mut all, silent) = in_use(client, cluster).await?;
    if silent.contains(&group.name) {
        return Err(Failure::new(
            ErrorKind::Unavailable,
            format!("group {} does not answer", group.name),
        ));
    }
    let is_left_behind = |account: &Account| account.used.inodes == 0 && !Amount::ZERO.covers(account.room());
    all.retain(|_, accounts| {
        let own = accounts.get(&group.id).filter(|own| own.used.inodes > 0);
        own.is_some_and(|own| own.terms.version == 0 || accounts.values().any(is_left_behind))
    });
    let divisions = futures::stream::iter(all.into_keys()).map(|label| divide(client, label, None));
    divisions
        .buffer_unordered(REPAIRS_AT_ONCE)
        .map_ok(drop)
        .try_collect()
        .await
        .map_err(client_failure)
}

/// Makes the shares of all subvolumes valid again, after a group was deleted or restored, or has lost updates.
pub async fn repair(client: &Client, cluster: &Cluster, progress: &Progress) -> Result {
    let (all, silent) = in_use(client, cluster).await?;
    if all.is_empty() {
        return Ok(());
    }
    let counter = progress.count("subvolumes");
    counter.set_total(all.len() as u64);
    let repair = async |label| {
        let shares = correct(client, cluster, label).await?;
        client
            .rebalance(label, &shares, None)
            .await
            .inspect(|()| counter.advance(1))
    };
    let repairs = futures::stream::iter(all.into_keys())
        .map(repair)
        .buffer_unordered(REPAIRS_AT_ONCE);
    repairs.try_collect::<()>().await.map_err(client_failure)?;
    for group in silent {
        progress.warn(format!(
            "group {group} does not answer: run `globalfs quota repair` when it is back"
        ));
    }
    Ok(())
}

/// As [`repair`], at the end of a command that has succeeded without it.
pub async fn repair_or_warn(client: &Client, cluster: &Cluster, progress: &Progress) {
    if let Err(failure) = repair(client, cluster, progress).await {
        progress.warn(format!(
            "quotas may be inexact until `globalfs quota repair` is run: {}",
            failure.message()
        ));
    }
}

/// Writes off deleted groups and lost halves of moves, if all groups answer. Returns the shares after that.
async fn correct(client: &Client, cluster: &Cluster, label: Label) -> fs_client::Result<Shares> {
    let shares = client.shares(label).await?;
    let exists = |id: &GroupId| cluster.is_topology_unknown || cluster.groups.iter().any(|group| group.id == *id);
    let is_gone = |id: &GroupId| !exists(id) && !shares.accounts.contains_key(id);
    let gone: Vec<GroupId> = shares.ledger.groups.keys().copied().filter(is_gone).collect();
    // `carried` is the usage that has moved into a group, less what has moved out. Over all groups that sums to zero,
    // unless a group was deleted or has lost its half of a move; the ledger records that difference.
    let each_carried = |shares: &Shares| Vec::from_iter(shares.accounts.values().map(|account| account.carried));
    let carried: Amount = each_carried(&shares).into_iter().sum();
    if shares.silent.iter().any(exists) || (gone.is_empty() && carried == shares.ledger.carried) {
        return Ok(shares);
    }
    if gone.is_empty() {
        // A move that is under way looks like a lost one.
        tokio::time::sleep(MOVE_TIME).await;
        let later = client.shares(label).await?;
        if each_carried(&later) != each_carried(&shares) {
            return Ok(later);
        }
    }
    change_ledger(client, label, LedgerChange::Correct { gone, carried }).await?;
    client.shares(label).await
}

async fn change_ledger(client: &Client, label: Label, change: LedgerChange) -> fs_client::Result<()> {
    client
        .update(FsOp::Ledger { label, change })
        .await?
        .map(drop)
        .map_err(|error| Errno::from(&error).into())
}
