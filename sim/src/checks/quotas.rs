//! Checks after each command that shares stay within their quota, and groups within their shares. All simulated
//! subvolumes have both limits.
//!
//! A *share* is the part of a subvolume's quota that one group may use without asking. The subvolume's *ledger* has the
//! quota and all shares, and each group's *account* has its own usage and share.

use std::collections::BTreeMap;

use metadata::Store;
use metadata::rows::subvolume;
use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::outcome::{Done, Outcome};
use metadata::wire::subvolume::{Account, Amount, Label, Ledger, LedgerChange};
use multicast::ids::GroupId;

/// The newest rows of all subvolumes.
#[derive(Debug, Default)]
pub struct Quotas {
    ledgers: BTreeMap<Label, Ledger>,
    accounts: BTreeMap<GroupId, BTreeMap<Label, Account>>,
}

impl Quotas {
    /// Checks the `state` that an update has left in a group. In the amounts below, `room` is an account's unused
    /// share, `unissued` is the part of the quota that no group holds, and `deficit` is how far either is below zero.
    pub fn follow(&mut self, group: GroupId, op: &FsOp, outcome: &Outcome, state: &dyn Store) -> Result<(), String> {
        // The ledger may exceed its quota further only to cover what the groups already use beyond their shares.
        if let (FsOp::Ledger { label, change }, Ok(Done::Ledger(after))) = (op, outcome)
            && let Some(before) = self.ledgers.insert(*label, Ledger::clone(after))
            && let LedgerChange::Issue(reports) = change
        {
            let in_use: Amount = reports.iter().map(|(_, account, _)| account.room().deficit()).sum();
            if !(before.unissued().deficit() + in_use).covers(after.unissued().deficit()) {
                return Err(format!("subvolume {label} has issued room beyond its quota: {after:?}"));
            }
        }
        let before = self.accounts.remove(&group).unwrap_or_default();
        // A fault may have corrupted a row.
        let Ok(accounts) = subvolume::accounts(state, Label::NONE) else {
            return Ok(());
        };
        // An ordinary update of one group may grow an account only by the room that it had.
        let is_exempt = matches!(
            op,
            FsOp::Batch(_)
                | FsOp::Create {
                    node: NewNode::Subvolume { .. },
                    ..
                }
        );
        for (label, account) in accounts.iter().filter(|_| !is_exempt && op.destinations().len() == 1) {
            let growth = before
                .get(label)
                .map_or(Amount::ZERO, |before| account.used - before.used);
            if !(account.room() + growth).covers(growth) {
                return Err(format!("subvolume {label} has grown beyond its share: {account:?}"));
            }
        }
        self.accounts.insert(group, accounts.into_iter().collect());
        // No group may hold a larger share than the ledger has issued to it.
        for (label, ledger) in &self.ledgers {
            for (group, account) in self
                .accounts
                .iter()
                .filter_map(|(group, all)| Some((group, all.get(label)?)))
            {
                let issued = ledger.groups.get(group).copied().unwrap_or_default().held();
                if (issued - account.totals.held()).deficit() != Amount::ZERO {
                    return Err(format!(
                        "{group} has more of subvolume {label} than its ledger has issued: {account:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}
