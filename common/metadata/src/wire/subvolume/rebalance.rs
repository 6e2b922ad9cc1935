//! Plans the updates that divide a quota's free part anew. The quota holds whatever becomes of them.

use std::collections::BTreeMap;

use multicast::ids::GroupId;

use super::{Account, Amount, Label, Ledger, LedgerChange, ShareChange, Totals};
use crate::wire::op::FsOp;
use crate::wire::outcome::Done;

/// One round: groups return their surplus, the ledger issues it, and the groups hear of that.
#[derive(Debug)]
pub struct Rebalance {
    label: Label,
    ledger: Ledger,
    accounts: BTreeMap<GroupId, Account>,
    /// The room that each group should have, the most urgent first.
    targets: Vec<(GroupId, Amount)>,
    free: Amount,
    steps: std::slice::Iter<'static, Step>,
}

#[derive(Debug)]
enum Step {
    Return,
    Issue,
    Deliver,
}

impl Rebalance {
    /// Divides evenly among those of the `accounts` that have inodes. Groups that are left out keep their shares. A group
    /// that has refused some growth is `wanting`: it gets that first, and half of the rest of what it ran out of.
    #[must_use]
    pub fn new(
        label: Label,
        ledger: Ledger,
        mut accounts: BTreeMap<GroupId, Account>,
        wanting: Option<(GroupId, Amount)>,
    ) -> Rebalance {
        let held = |group| ledger.groups.get(group).map_or(Amount::ZERO, Totals::held);
        let unused = accounts.iter().map(|(group, account)| held(group) + account.carried - account.used);
        let free = ledger.quota.limited(ledger.unissued() + unused.sum()).max(Amount::ZERO);
        let (mut first, mut is_needed) = (Amount::ZERO, true);
        if let Some((group, need)) = wanting {
            let account = accounts.entry(group).or_default();
            let lacking = ledger.quota.limited(need) - account.room().max(Amount::ZERO);
            // A full subvolume must not cost updates with every refusal.
            let may_gain = !account.room().covers(need.min(free));
            let is_outdated = account.terms != ledger.terms() || account.terms.excess.min(free) != Amount::ZERO;
            is_needed = may_gain || is_outdated || need == Amount::ZERO;
            first = need.min(free);
            first = first + (free - first).zip(lacking, |rest, lacking| if lacking > 0 { rest / 2 } else { 0 });
        }
        let is_wanting = |group: GroupId| wanting.is_some_and(|(wanting, _)| wanting == group);
        let is_active = |group: GroupId| is_wanting(group) || accounts[&group].used.inodes > 0;
        let mut groups: Vec<GroupId> = accounts.keys().copied().collect();
        groups.sort_by_key(|group| (!is_wanting(*group), !is_active(*group)));
        let count = groups.iter().filter(|group| is_active(**group)).count().max(1) as i128;
        let even = Amount::new((free - first).bytes / count, (free - first).inodes / count);
        let mut targets: Vec<_> =
            groups.into_iter().map(|group| (group, if is_active(group) { even } else { Amount::ZERO })).collect();
        if let Some(((_, first), others)) = targets.split_first_mut() {
            *first = free - others.iter().map(|(_, room)| *room).sum();
        }
        let steps: &[Step] = if is_needed { &[Step::Return, Step::Issue, Step::Deliver] } else { &[] };
        Rebalance { label, ledger, accounts, targets, free, steps: steps.iter() }
    }

    /// True if the groups of this round had room for `growth` among them.
    #[must_use]
    pub fn has_room_for(&self, growth: Amount) -> bool {
        self.free.covers(self.ledger.quota.limited(growth))
    }

    /// What the accounts together have left of the quota.
    #[must_use]
    pub fn free(&self) -> Amount {
        self.free
    }

    /// The next updates, which may be sent together. Pass their results to [`Rebalance::note`].
    pub fn next_step(&mut self) -> Option<Vec<FsOp>> {
        let (step, label) = (self.steps.next()?, self.label);
        let totals = |group| self.ledger.groups.get(&group).copied().unwrap_or_default();
        let share = |home, keep| {
            let change = Box::new(ShareChange { terms: self.ledger.terms(), totals: totals(home), keep });
            FsOp::Share { home, label, change }
        };
        let all = self.targets.iter().map(|&(group, room)| (group, self.accounts[&group], room));
        Some(match step {
            Step::Return => all
                .filter(|(group, account, room)| {
                    account.totals != totals(*group) || !room.covers(self.ledger.quota.limited(account.room()))
                })
                .map(|(group, _, room)| share(group, Some(room)))
                .collect(),
            Step::Issue => vec![FsOp::Ledger { label, change: LedgerChange::Issue(all.collect()) }],
            Step::Deliver => all.map(|(group, ..)| share(group, None)).collect(),
        })
    }

    /// An update of this round has succeeded.
    pub fn note(&mut self, done: Done) {
        match done {
            Done::Account(group, account) => _ = self.accounts.insert(group, *account),
            Done::Ledger(ledger) => self.ledger = *ledger,
            _ => {}
        }
    }
}
