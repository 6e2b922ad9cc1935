//! Plans the updates that redistribute the unused part of a subvolume's quota among its groups.
//!
//! Each group may use only its *share* of the quota, so one group can run out while others still have *room* (unused
//! share). The plan only affects where the room ends up: the quota holds even if updates fail or are repeated.

use std::collections::BTreeMap;

use multicast::ids::GroupId;

use super::{Account, Amount, Label, Ledger, LedgerChange, ShareChange, Totals};
use crate::wire::op::FsOp;
use crate::wire::outcome::Done;

/// One round: groups return their surplus, the ledger issues it anew, and the groups receive their new shares.
#[derive(Debug)]
pub struct Rebalance {
    label: Label,
    ledger: Ledger,
    accounts: BTreeMap<GroupId, Account>,
    /// The room that each group should have, the most urgent first.
    targets: Vec<(GroupId, Amount)>,
    /// The quota that the ledger has not issued, plus the room of all `accounts`; zero where there is no limit.
    free: Amount,
    /// The steps that remain; none if the round would change nothing useful.
    steps: std::slice::Iter<'static, Step>,
}

#[derive(Debug)]
enum Step {
    /// Groups return the room beyond their target to the ledger.
    Return,
    /// The ledger raises shares towards the targets.
    Issue,
    /// The groups receive the ledger's new totals and terms.
    Deliver,
}

impl Rebalance {
    /// Plans a round that divides the free quota evenly among those of the `accounts` that have inodes. Groups that are
    /// not in `accounts` keep their shares.
    ///
    /// `wanting` is a group that has refused an update, with the growth that the update needs. That group first gets
    /// this growth, and also half of the remaining bytes or inodes, whichever it ran out of.
    #[must_use]
    pub fn new(
        label: Label,
        ledger: Ledger,
        mut accounts: BTreeMap<GroupId, Account>,
        wanting: Option<(GroupId, Amount)>,
    ) -> Rebalance {
        let held = |group| ledger.groups.get(group).map_or(Amount::ZERO, Totals::held);
        let unused = accounts
            .iter()
            .map(|(group, account)| held(group) + account.carried - account.used);
        let free = ledger.quota.limited(ledger.unissued() + unused.sum()).max(Amount::ZERO);

        // `first` is what the wanting group gets before the rest is divided.
        let (mut first, mut is_needed) = (Amount::ZERO, true);
        if let Some((group, need)) = wanting {
            let account = accounts.entry(group).or_default();
            let lacking = ledger.quota.limited(need) - account.room().max(Amount::ZERO);
            // The round is skipped unless it can give the group more room, or the group's terms need renewing.
            // Otherwise every refusal in a full subvolume would cost updates.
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
        let mut targets: Vec<_> = groups
            .into_iter()
            .map(|group| (group, if is_active(group) { even } else { Amount::ZERO }))
            .collect();
        // The most urgent group gets all that the others do not: `first`, its even part, and the division's remainder.
        if let Some(((_, first), others)) = targets.split_first_mut() {
            *first = free - others.iter().map(|(_, room)| *room).sum();
        }

        let steps: &[Step] = if is_needed {
            &[Step::Return, Step::Issue, Step::Deliver]
        } else {
            &[]
        };
        Rebalance {
            label,
            ledger,
            accounts,
            targets,
            free,
            steps: steps.iter(),
        }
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
            let change = Box::new(ShareChange {
                terms: self.ledger.terms(),
                totals: totals(home),
                keep,
            });
            FsOp::Share { home, label, change }
        };
        let all = self
            .targets
            .iter()
            .map(|&(group, room)| (group, self.accounts[&group], room));
        Some(match step {
            Step::Return => all
                .filter(|(group, account, room)| {
                    account.totals != totals(*group) || !room.covers(self.ledger.quota.limited(account.room()))
                })
                .map(|(group, _, room)| share(group, Some(room)))
                .collect(),
            Step::Issue => vec![FsOp::Ledger {
                label,
                change: LedgerChange::Issue(all.collect()),
            }],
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
