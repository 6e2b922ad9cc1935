//! The accounts, ledgers and borders of [subvolumes](crate::wire::subvolume).
//!
//! One quota must hold over many groups, without a message between them for each write. So each group has an *account*
//! for each subvolume, with its usage and its *share* of the quota, and refuses growth beyond that share. The *ledger*
//! in the global group issues the shares. Both sides keep totals that only grow and merge by maximum, so any step can
//! be repeated. A *label* is a subvolume's number, which each of its inodes has.

use multicast::ids::GroupId;

use crate::error::Error;
use crate::execute::namespace::Namespace;
use crate::execute::verdict::{EarlyExit, OpResult};
use crate::rows::{self, keys};
use crate::wire::contribution::{Facts, Rank};
use crate::wire::op::FsOp;
use crate::wire::outcome::{Done, Errno};
use crate::wire::subvolume::{Account, Amount, JOURNAL_ROOM, Label, Ledger, LedgerChange, ShareChange};
use crate::wire::types::{Attr, NodeRef};

impl Namespace<'_> {
    /// Adds to the totals of the group and of the inode's subvolume.
    pub(super) fn account(&mut self, attr: &Attr, change: Amount) -> Result<(), Error> {
        if change == Amount::ZERO {
            return Ok(());
        }
        let mut counters = self.counters()?;
        // One inode's change fits 64 bits.
        counters.inodes = counters.inodes.saturating_add_signed(change.inodes as i64);
        // Preallocation is unbounded. With wrapping, the total is correct again once that space is freed.
        counters.bytes = counters.bytes.wrapping_add_signed(change.bytes as i64);
        self.put_counters(&counters)?;
        self.edit_account(attr.label(), |account| account.add(attr, change))
    }

    /// Adjusts this group's share when an inode arrives from another group or leaves: the inode takes its part of the
    /// share along.
    pub(super) fn carry(&mut self, label: Label, change: Amount) -> Result<(), Error> {
        self.edit_account(label, |account| account.carried = account.carried + change)
    }

    fn edit_account(&mut self, label: Label, edit: impl FnOnce(&mut Account)) -> Result<(), Error> {
        let Some(mut account) = self.account_of(label)? else {
            return Ok(());
        };
        edit(&mut account);
        self.put(keys::account(label), rows::encode(&account))
    }

    /// This group's account of a subvolume; `None` for a label outside subvolumes.
    pub(super) fn account_of(&self, label: Label) -> Result<Option<Account>, Error> {
        if !label.is_subvolume() {
            return Ok(None);
        }
        Ok(Some(self.read(&keys::account(label))?.unwrap_or_default()))
    }

    /// Refuses growth beyond an account's share, except in a journal, whose callers have had their answers.
    pub(super) fn check_room(&self, account: Option<Account>, growth: Amount) -> OpResult<()> {
        match self.command.is_in_journal || account.is_none_or(|account| account.admits(growth)) {
            true => Ok(()),
            false => Err(EarlyExit::errno(Rank::Limit, Errno::QuotaExceeded)),
        }
    }

    /// Checks the quota for a new inode in its directory's group: the inode's own group does not know the label before
    /// the verdict.
    pub(super) fn check_room_for_inode(&self, dir: &Attr) -> OpResult<()> {
        self.check_room(self.account_of(dir.label())?, Amount::INODE)
    }

    pub(super) fn has_room_for_journal(&self, label: Label) -> Result<bool, Error> {
        Ok(self
            .account_of(label)?
            .is_none_or(|account| account.admits(JOURNAL_ROOM)))
    }

    /// Merges the ledger's totals and terms into the account. With `keep`, returns all unused share beyond that amount.
    pub(crate) fn change_share(&mut self, label: Label, change: &ShareChange) -> OpResult<Done> {
        let mut account = self.account_of(label)?.unwrap_or_default();
        account.totals.merge(change.totals);
        if change.terms.version > account.terms.version {
            account.terms = change.terms;
        }
        if let Some(keep) = change.keep {
            let surplus = (account.room() - keep.max(Amount::ZERO)).max(Amount::ZERO);
            account.totals.returned = account.totals.returned + surplus;
        }
        self.put(keys::account(label), rows::encode(&account))?;
        Ok(Done::Account(self.group, Box::new(account)))
    }

    pub(crate) fn change_ledger(&mut self, label: Label, change: &LedgerChange) -> OpResult<Done> {
        let mut ledger = match (self.read(&keys::ledger(label))?, change) {
            (Some(_), LedgerChange::Open(_)) => return Err(EarlyExit::errno(Rank::NameTaken, Errno::Exists)),
            (Some(ledger), _) => ledger,
            (None, LedgerChange::Open(_)) => Ledger::default(),
            (None, _) => return Err(EarlyExit::errno(Rank::NameMissing, Errno::NotFound)),
        };
        match change {
            LedgerChange::Open(quota) | LedgerChange::SetQuota(quota) => ledger.quota = *quota,
            LedgerChange::Issue(reports) => issue(&mut ledger, reports),
            LedgerChange::Correct { gone, carried } => {
                ledger.groups.retain(|group, _| !gone.contains(group));
                ledger.carried = *carried;
            }
        }
        if ledger.groups.len() > crate::wire::validate::BATCH_MAX {
            return Err(EarlyExit::errno(Rank::Limit, Errno::TooBig));
        }
        ledger.version = ledger.version.saturating_add(1);
        self.put(keys::ledger(label), rows::encode(&ledger))?;
        Ok(Done::Ledger(Box::new(ledger)))
    }

    pub(crate) fn unprotect(&mut self, root: NodeRef) -> OpResult<Done> {
        let mut row = self.directory(root)?;
        row.attr.unprotect();
        self.put_inode(&row)?;
        Ok(Done::node(row.attr))
    }
}

/// Raises the groups' shares. Each report has a group, its account, and the unused share that it should get.
///
/// Each new total is relative to the reported one, so a repeated or outdated report gains nothing.
fn issue(ledger: &mut Ledger, reports: &[(GroupId, Account, Amount)]) {
    for (group, account, _) in reports {
        let totals = ledger.groups.entry(*group).or_default();
        totals.merge(account.totals);
        // What is in use must be covered, even beyond the quota. The terms then stop all growth.
        totals.issued = totals.issued.max(account.totals.issued + account.room().deficit());
        ledger.version = ledger.version.max(account.terms.version);
    }

    // Hand out the rest of the quota in the order of the reports.
    let mut left = ledger.unissued();
    for (group, account, room) in reports {
        let totals = ledger.groups.entry(*group).or_default();
        let more = (account.totals.issued + *room - account.room() - totals.issued)
            .min(left)
            .max(Amount::ZERO);
        (totals.issued, left) = (totals.issued + more, left - more);
    }
}

/// True if an update would give an inode a name in another subvolume.
pub(crate) fn crosses_border(op: &FsOp, facts: &Facts) -> bool {
    let is_foreign = |node: NodeRef, dir| {
        facts
            .node(node.ino)
            .is_some_and(|attr| attr.label() != facts.label_in(dir))
    };
    match op {
        FsOp::Link { node, parent, .. } => is_foreign(*node, *parent),
        FsOp::Publish(publish) => publish.nameless().is_some_and(|node| is_foreign(node, publish.parent)),
        FsOp::Rename {
            from_parent, to_parent, ..
        } => facts.label_in(*from_parent) != facts.label_in(*to_parent),
        _ => false,
    }
}
