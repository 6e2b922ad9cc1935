//! Creates subvolumes with tight quotas, changes those, and moves their shares. Rounds overlap and break off.
//!
//! A *label* is a subvolume's number. Its *ledger*, in `global`, holds the quota and each group's *share*, the part
//! that the group may use without asking. A *round* moves shares between groups.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::subvolume::{Amount, Label, LedgerChange, Quota, Rebalance};
use metadata::wire::types::NodeRef;
use multicast::ids::GroupId;
use multicast::levels::SUBVOLUME_LEVEL;

use super::Application;

/// The labels that a run's clients have given to subvolumes.
///
/// A failover can lose a ledger, whose label is then free again although inodes may still have it. Real clients draw
/// among millions of labels, so they do not reuse one. Simulated clients share four, to work on the same subvolumes,
/// and avoid reuse by this set.
#[derive(Clone, Debug, Default)]
pub struct UsedLabels(Rc<RefCell<BTreeSet<Label>>>);

impl UsedLabels {
    /// Marks the label as used; false if a subvolume has had it before.
    fn take(&self, label: Label) -> bool {
        self.0.borrow_mut().insert(label)
    }
}

impl Application {
    pub(super) async fn use_subvolumes(&self) {
        if self.level < SUBVOLUME_LEVEL {
            return;
        }
        let label = Label(1 + self.below(4) as u32);
        let quota = Quota {
            bytes: Some(self.below(3000)),
            inodes: Some(2 + self.below(12)),
        };
        let opened = self
            .submit(FsOp::Ledger {
                label,
                change: LedgerChange::Open(quota),
            })
            .await;
        if matches!(opened, Some(Ok(_))) && self.labels.take(label) {
            let placement = Some(self.some_group());
            self.create(NewNode::Subvolume { placement, label }).await;
        } else if self.chance(300) {
            self.submit(FsOp::Ledger {
                label,
                change: LedgerChange::SetQuota(quota),
            })
            .await;
        }
        self.rebalance(label, None).await;
    }

    pub(super) async fn unprotect(&self) {
        self.update_inode(self.some_dir(), |dir| FsOp::Unprotect { dir }).await;
    }

    /// After a refusal for lack of room: true if another attempt may succeed.
    pub(super) async fn fetch_room(&self, (node, growth): (NodeRef, Amount)) -> bool {
        let Ok(ReadAnswer::Attr(attr)) = self.read(node, ReadOp::GetAttr { ino: node.ino }).await else {
            return false;
        };
        self.rebalance(attr.label(), Some((attr.home, growth)))
            .await
            .is_some_and(|round| round.has_room_for(growth))
    }

    /// Plays a round, which may break off. `wanting` is a group and the room that it needs.
    async fn rebalance(&self, label: Label, wanting: Option<(GroupId, Amount)>) -> Option<Rebalance> {
        let (mut ledger, mut accounts) = (None, BTreeMap::new());
        for group in (0..self.groups).map(GroupId) {
            // Outdated answers must do no harm.
            if let Ok(ReadAnswer::Subvolume(status)) = self.context.read(group, ReadOp::Subvolume(label), false).await {
                accounts.extend(status.account.map(|account| (group, account)));
                ledger = ledger.or(status.ledger);
            }
        }
        let mut round = Rebalance::new(label, ledger?, accounts, wanting);
        while let Some(step) = round.next_step().filter(|_| self.chance(950)) {
            for op in step {
                round.note(self.submit(op).await?.ok()?);
            }
        }
        Some(round)
    }
}
