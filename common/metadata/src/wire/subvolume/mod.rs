//! Subvolumes: trees with totals and a quota of their own.
//!
//! A subvolume can span several groups, and each must enforce the one quota without asking the others on every write.
//! An inode gets its directory's [`Label`] at birth, and keeps it. Each group has an [`Account`] per label, and refuses
//! growth beyond its *share* of the quota. The unused part of a share is *room*. The [`Ledger`] in the global group
//! issues the shares.
//!
//! A share is raised in the ledger first, and lowered in the account first, so the shares never exceed the quota. Both
//! sides count in [`Totals`] that only grow and merge by maximum. Any client may therefore copy the totals from one
//! side to the other ([`Rebalance`]), and may repeat a step or stop half-way. A side that has lost updates learns them
//! from the other side.

mod amount;
mod rebalance;

use std::collections::BTreeMap;

use multicast::ids::GroupId;
use serde::{Deserialize, Serialize};

pub use amount::{Amount, Quota};
pub use blob::Label;
pub use rebalance::Rebalance;

use crate::wire::op::{Change, FsOp, RenameMode};
use crate::wire::types::{Attr, InodeId, NodeRef};

/// Most accounts in one answer.
pub const ACCOUNTS_MAX: usize = 256;
/// The most that a journal's uncommitted entries add to subvolumes. They cannot be refused, so a group with less room
/// leases nothing.
pub const JOURNAL_ROOM: Amount = Amount::new(64 << 20, 4096);
/// Most bytes that one entry of a journal adds to a subvolume.
pub const ENTRY_GROWTH_MAX: i128 = 16 << 20;

/// The running sums of all quota that has passed between a ledger and one account. Both only grow.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// What the ledger has issued to the account.
    pub issued: Amount,
    /// What the account has returned to the ledger.
    pub returned: Amount,
}

impl Totals {
    pub(crate) fn merge(&mut self, other: Totals) {
        *self = Totals {
            issued: self.issued.max(other.issued),
            returned: self.returned.max(other.returned),
        };
    }

    /// What the account has from the ledger.
    #[must_use]
    pub fn held(&self) -> Amount {
        self.issued - self.returned
    }
}

/// The part of a ledger that all accounts copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// Terms with a higher version replace older terms. Zero in an account that has not heard from the ledger, and must
    /// assume limits.
    pub version: u64,
    /// The subvolume's limits.
    pub quota: Quota,
    /// By how much the subvolume is over its limits. While it is, no group may reuse what it frees.
    pub excess: Amount,
}

/// What a subvolume has in one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The subvolume's inodes in this group and their allocated bytes, until they are deleted.
    pub used: Amount,
    /// The subvolume's root directory, if it lives in this group.
    pub root: Option<InodeId>,
    /// The usage of inodes that have moved in from other groups, less that of inodes that have moved out. It counts
    /// towards the share, so that no move fails for lack of room.
    pub carried: Amount,
    /// The part of the share that comes from the ledger.
    pub totals: Totals,
    /// The newest terms that the group has received from the ledger.
    pub terms: Terms,
}

impl Account {
    /// The group's part of the quota.
    #[must_use]
    pub fn share(&self) -> Amount {
        self.totals.held() + self.carried
    }

    /// The unused share. Negative after growth that could not be refused, or had no limit.
    #[must_use]
    pub fn room(&self) -> Amount {
        self.share() - self.used
    }

    /// True if the group accepts this growth.
    #[must_use]
    pub fn admits(&self, growth: Amount) -> bool {
        let room = self
            .room()
            .zip(self.terms.excess, |room, excess| if excess > 0 { 0 } else { room });
        // An account that has not heard from the ledger must assume that bytes and inodes both have a limit.
        let limited = if self.terms.version == 0 {
            growth
        } else {
            self.terms.quota.limited(growth)
        };
        room.covers(limited)
    }

    /// The usage in all these accounts, and the newest quota that one of them has heard of.
    pub fn total<'a>(all: impl Iterator<Item = &'a Account> + Clone) -> (Amount, Quota) {
        let newest = all
            .clone()
            .map(|account| account.terms)
            .max_by_key(|terms| terms.version);
        (all.map(|account| account.used).sum(), newest.unwrap_or_default().quota)
    }

    /// Adds to the usage on behalf of an inode.
    pub(crate) fn add(&mut self, attr: &Attr, change: Amount) {
        self.used = self.used + change;
        if attr.is_subvolume_root() && change.inodes != 0 {
            self.root = (change.inodes > 0).then_some(attr.ino);
        }
    }
}

/// A subvolume's quota, and who holds it. The row outlives the subvolume, so that its label stays taken.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ledger {
    /// See [`Terms::version`].
    pub version: u64,
    /// The limits.
    pub quota: Quota,
    /// The groups that have reported an account.
    pub groups: BTreeMap<GroupId, Totals>,
    /// The sum of [`Account::carried`]. Zero, unless a group was deleted or has lost its half of a move.
    pub carried: Amount,
}

impl Ledger {
    /// The part of the quota that no group holds; zero where there is no limit.
    #[must_use]
    pub fn unissued(&self) -> Amount {
        self.quota
            .left(self.groups.values().map(Totals::held).sum::<Amount>() + self.carried)
    }

    fn terms(&self) -> Terms {
        Terms {
            version: self.version,
            quota: self.quota,
            excess: self.unissued().deficit(),
        }
    }
}

/// A change of a ledger.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LedgerChange {
    /// Takes a label; `Exists` if it is taken.
    Open(Quota),
    /// Replaces the limits.
    SetQuota(Quota),
    /// Reports accounts, each with the room that it should have. The accounts get room in this order, while the quota
    /// lasts.
    Issue(Vec<(GroupId, Account, Amount)>),
    /// Corrects the ledger after groups were deleted or have lost updates.
    Correct {
        /// Groups that no longer exist.
        gone: Vec<GroupId>,
        /// See [`Ledger::carried`].
        carried: Amount,
    },
}

/// A change of an account.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShareChange {
    /// The ledger's terms.
    pub terms: Terms,
    /// The ledger's totals for this account, from the same state of the ledger as `terms`.
    pub totals: Totals,
    /// The account returns all room beyond this amount to the ledger. With `None` it returns nothing.
    pub keep: Option<Amount>,
}

/// One group's rows of a subvolume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SubvolumeStatus {
    /// `None` if the group has never had anything of it.
    pub account: Option<Account>,
    /// Only in the global group.
    pub ledger: Option<Ledger>,
    /// Removed inodes may be about to make room.
    pub is_freeing: bool,
}

/// What a [`Rebalance`] has found.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Room {
    /// The subvolume's limits.
    pub quota: Quota,
    /// What the groups that answered have left of the quota.
    pub free: Amount,
    /// A group that did not answer, and has a share.
    pub silent: Option<GroupId>,
    /// See [`SubvolumeStatus::is_freeing`].
    pub is_freeing: bool,
}

impl FsOp {
    /// The most that this update adds to a subvolume, and the inode whose label and group are charged for it.
    #[must_use]
    pub fn growth(&self) -> Option<(NodeRef, Amount)> {
        match self {
            FsOp::Create { parent, .. }
            | FsOp::CreateNameless { parent, .. }
            | FsOp::Rename {
                from_parent: parent,
                mode: RenameMode::Whiteout { .. },
                ..
            } => Some((*parent, Amount::INODE)),
            FsOp::CreateWritten { parent, changes, .. } => Some((*parent, Amount::INODE + growth_by(changes))),
            FsOp::Publish(publish) => Some((
                publish.parent,
                Amount::INODE + growth_by(&publish.new_content()?.changes),
            )),
            FsOp::Write { node, changes, .. } | FsOp::WriteAndSet { node, changes, .. } => {
                Some((*node, growth_by(changes)))
            }
            _ => None,
        }
    }
}

/// The most that these changes add to a file.
pub(crate) fn growth_by(changes: &[Change]) -> Amount {
    let filled = changes.iter().filter(|change| !matches!(change, Change::Hole { .. }));
    Amount::new(filled.map(|change| i128::from(change.range().1)).sum(), 0)
}
