//! Keeps a command of several groups atomic when a region is lost with the end of its logs.
//!
//! A group whose quorum is in one region can lose committed entries in a failover. If other groups had acted on such an
//! entry, the command would be half done. So a primary withholds two *facts*, its messages to the other destinations,
//! until their entries have *spread*: a *far member*, one in another region, has them on disk, so a failover keeps
//! them.
//!
//! 1. A contribution, the group's verdict on the command, leaves the group only when the `Commit` has spread. So if any
//!    destination has executed the command, every other one still has it committed after a failover.
//! 2. `Closed`, which lets the others forget the command, leaves only when the `Finish` has spread. So a group that
//!    loses its `Finish` can still get the contributions that it needs.
//!
//! A far member knows first that an entry has spread. It [relays](relay) the contribution within its region, which
//! saves the round trip of its acknowledgement.
//!
//! A group whose far members are all silent goes on without them: a dead region must not stop the groups of others. But
//! it [takes nothing over](Stake::Takeover) from another group meanwhile, as it would have the only copy.
//!
//! A command's *stake* is what the loss of its entries would cost: nothing, the groups' agreement until a repair, or,
//! in a *takeover*, data that have left another group.

use std::collections::{BTreeMap, VecDeque};

use super::exchange::own_facts;
use super::multi::{MultiCommand, Stage};
use super::{CallContext, Sequencer};
use crate::config::{Config, Stake};
use crate::ids::{CommandId, GroupId, LogIndex, ReplicaId};
use crate::membership::Membership;
use crate::message::{Facts, Message};
use crate::order::OrderState;
use crate::output::{Event, Output};
use crate::time::Time;

/// A fact that waits for its entry to spread.
#[derive(Clone, Copy, Debug)]
pub(super) enum Withheld {
    Contribution,
    Closed,
}

/// A primary's record of which facts it may send, and which still wait.
#[derive(Clone, Debug, Default)]
pub(super) struct Spread {
    /// The entries up to this index have spread.
    reached: LogIndex,
    /// The entries up to this index were applied before or while all far members were silent. Their facts need not
    /// wait, unless the command is a takeover.
    waived: LogIndex,
    /// The waiting facts, each with the index of its entry, in log order.
    withheld: VecDeque<(LogIndex, CommandId, Withheld)>,
    /// Since when another group has been heard although no far member is. The silence of the far members is not enough
    /// by itself, because it may be a network cut that is healing.
    alone_since: Option<Time>,
    /// `Event::FarMembersSilent` has been emitted for the present silence.
    has_reported: bool,
}

impl Spread {
    /// True if the fact of a command's entry at `index` may be sent.
    pub(super) fn has_released(&self, multi: &MultiCommand, index: LogIndex) -> bool {
        match multi.stake {
            _ if index <= self.reached => true,
            Stake::Nothing => true,
            Stake::Agreement => index <= self.waived,
            Stake::Takeover => false,
        }
    }
}

impl Sequencer {
    /// Sends a fact of the entry that was just applied, as soon as that entry has spread.
    pub(super) fn send_when_spread(&mut self, cx: &mut CallContext<'_>, id: CommandId, fact: Withheld) {
        self.withhold(cx, id, fact);
        self.release_facts(cx);
    }

    /// Queues a fact at the applied index, or sends it at once if the command has nothing at stake.
    fn withhold(&mut self, cx: &mut CallContext<'_>, id: CommandId, fact: Withheld) {
        if let Some((multi, (reached, _))) = self.multis.get_mut(id).zip(far_progress(cx)) {
            multi.stake = stake_in(cx, multi);
            if multi.stake == Stake::Nothing {
                return self.send_fact(cx, id, fact);
            }
            if matches!(fact, Withheld::Contribution) && reached < cx.order.applied() {
                cx.log.expedite(cx.order.applied());
            }
        }
        self.spread.withheld.push_back((cx.order.applied(), id, fact));
    }

    fn send_fact(&mut self, cx: &mut CallContext<'_>, id: CommandId, fact: Withheld) {
        match fact {
            Withheld::Contribution => self.broadcast_facts(cx, id),
            Withheld::Closed => {
                self.queue_closed(cx, id);
                self.forget_if_closed(cx, id);
            }
        }
    }

    /// Withholds the facts of all known commands, because a new primary does not know which of them its predecessor has
    /// sent.
    pub(super) fn withhold_inherited(&mut self, cx: &mut CallContext<'_>) {
        self.advance_spread(cx);
        if self.spread.reached >= cx.order.applied() {
            return;
        }

        for id in self.multis.ids() {
            let is_settled = self.multis.get(id).is_some_and(|multi| multi.stage == Stage::Settled);
            self.withhold(
                cx,
                id,
                if is_settled {
                    Withheld::Closed
                } else {
                    Withheld::Contribution
                },
            );
        }
    }

    pub(crate) fn withholds_facts(&self) -> bool {
        !self.spread.withheld.is_empty()
    }

    /// Sends the withheld facts that need not wait any longer.
    pub(crate) fn release_facts(&mut self, cx: &mut CallContext<'_>) {
        if !self.withholds_facts() {
            return;
        }

        self.advance_spread(cx);
        let mut at = 0;
        while let Some(&(index, id, fact)) = self.spread.withheld.get(at)
            && index <= self.spread.reached.max(self.spread.waived)
        {
            // A takeover waits even if its entry is waived, but must not hold up the facts behind it.
            if self
                .multis
                .get(id)
                .is_some_and(|multi| !self.spread.has_released(multi, index))
            {
                at += 1;
                continue;
            }

            self.spread.withheld.remove(at);
            self.send_fact(cx, id, fact);
        }
    }

    /// The facts about a command that may leave this group now.
    pub(super) fn released_facts(&self, cx: &CallContext<'_>, id: CommandId, binding: u64) -> Facts {
        let mut facts = own_facts(cx.order, id, binding);
        if let Some(multi) = self.multis.get(id) {
            facts
                .contribution
                .take_if(|contribution| !self.spread.has_released(multi, contribution.index));
            facts.closed &= self.spread.has_released(multi, multi.executed_by);
        }
        facts
    }

    /// Called when another group's primary was heard. If the far members are silent, this starts the timeout after
    /// which the group goes on without them.
    pub(super) fn note_contact(&mut self, cx: &CallContext<'_>) {
        let Some((_, heard)) = far_progress(cx) else { return };
        let is_silent = cx.now.ms_since(heard) >= self.timing.election_timeout_ms / 2;
        if is_silent && self.spread.alone_since.is_none_or(|since| since <= heard) {
            self.spread.alone_since = Some(cx.now);
            self.spread.has_reported = false;
        }
    }

    /// Updates `reached` and `waived` from the progress of the far members.
    fn advance_spread(&mut self, cx: &mut CallContext<'_>) {
        let applied = cx.order.applied();
        let (reached, heard) = far_progress(cx).unwrap_or((applied, cx.now));
        self.spread.reached = self.spread.reached.max(reached.min(applied));

        let has_timed_out = |since| since > heard && cx.now.ms_since(since) >= self.timing.election_timeout_ms;
        if self.spread.alone_since.is_some_and(has_timed_out) {
            self.spread.waived = applied;
            if !std::mem::replace(&mut self.spread.has_reported, true) {
                cx.outputs.push_back(Output::Event(Event::FarMembersSilent));
            }
        }
    }
}

/// True if the command's `Commit` would hold its locks until a silent far member returns.
pub(super) fn would_stall(cx: &CallContext<'_>, multi: &MultiCommand) -> bool {
    let is_silent = |(_, heard)| cx.now.ms_since(heard) >= cx.config.timing.election_timeout_ms;
    far_progress(cx).is_some_and(is_silent) && stake_in(cx, multi) == Stake::Takeover
}

/// What a failover of this group could lose of the command. Never more than the stake already recorded.
fn stake_in(cx: &CallContext<'_>, multi: &MultiCommand) -> Stake {
    multi.command.as_ref().map_or(multi.stake, |command| {
        multi.stake.min((cx.config.stake)(cx.config.group, command))
    })
}

/// True if all other destinations have a quorum in this region, so that they keep working when it is cut off.
pub(super) fn stays_in_region(cx: &CallContext<'_>, multi: &MultiCommand) -> bool {
    let is_here = |members| has_quorum_near(cx.config, members, cx.config.replica);
    multi
        .others
        .groups()
        .all(|group| cx.directory.get(&group).is_some_and(is_here))
}

/// True if the voters in the region of `node` form a quorum of `members`.
fn has_quorum_near(config: &Config, members: &Membership, node: ReplicaId) -> bool {
    let Some(region) = config.regions.get(&node) else {
        return false;
    };
    members
        .voters()
        .filter(|voter| config.regions.get(&voter.replica) == Some(region))
        .count()
        >= members.quorum_size()
}

/// The longest log of a far member, and the time of the last answer from one. `None` if no fact has to wait: the group
/// has no far member.
fn far_progress(cx: &CallContext<'_>) -> Option<(LogIndex, Time)> {
    let regions = &cx.config.regions;
    let own = regions.get(&cx.config.replica)?;
    cx.log
        .best_of(|replica| regions.get(&replica).is_some_and(|region| region != own))
}

/// The messages with which a follower that has applied the `Commit` of `id` passes the contribution to the other
/// destinations' voters in its own region. There are none unless another region has a quorum of this group by itself.
pub(crate) fn relay(
    config: &Config,
    directory: &BTreeMap<GroupId, Membership>,
    order: &OrderState,
    id: CommandId,
) -> Vec<Output> {
    let region_of = |replica| config.regions.get(&replica);
    let own = region_of(config.replica);
    if own.is_none() {
        return Vec::new();
    }
    let Some(prepared) = order.prepared().get(id) else {
        return Vec::new();
    };

    let founders = Membership::genesis(config.voters());
    let members = order.membership().map_or(&founders, |members| members);
    if !members
        .voters()
        .any(|voter| region_of(voter.replica) != own && has_quorum_near(config, members, voter.replica))
    {
        return Vec::new();
    }

    let others = prepared
        .command
        .groups()
        .filter_map(|group| directory.get_key_value(&group));
    let voters = others.flat_map(|(&group, members)| members.voters().map(move |voter| (group, voter.replica)));
    let near = voters.filter(|&(_, replica)| region_of(replica) == own);
    near.map(|to| Output::Send {
        to,
        message: Message::Relayed(own_facts(order, id, prepared.binding)),
    })
    .collect()
}
