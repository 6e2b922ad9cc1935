//! Keeps a command of several groups atomic when a region is lost with the end of its logs.
//!
//! An entry has *spread* once a member in a second region has it on disk, because a failover then keeps it.
//!
//! 1. A contribution leaves its group only when the `Commit` has spread. So if any destination has executed the command,
//!    every other one still has it committed after a failover.
//! 2. `Closed` leaves only when the `Finish` has spread. So the contributions that such a group needs are still kept.
//!
//! A far member knows first that an entry has spread. It [relays](relay) the contribution within its region, which saves
//! the round trip of its acknowledgement.
//!
//! A group whose far members are all silent goes on without them: a dead region must not stop the groups of others.

use std::collections::{BTreeMap, VecDeque};

use super::exchange::own_facts;
use super::multi::Stage;
use super::{CallContext, Sequencer};
use crate::config::Config;
use crate::ids::{CommandId, GroupId, LogIndex};
use crate::levels::SPREAD_LEVEL;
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

/// How far this primary's facts may be told.
#[derive(Clone, Debug, Default)]
pub(super) struct Spread {
    /// The facts of the entries up to here are free.
    released: LogIndex,
    /// In the order of their entries.
    withheld: VecDeque<(LogIndex, CommandId, Withheld)>,
    /// Since when another group is heard although no far member is. Their silence alone may be a cut that is healing.
    alone_since: Option<Time>,
    has_reported: bool,
}

impl Spread {
    pub(super) fn has_released(&self, index: LogIndex) -> bool {
        index <= self.released
    }
}

impl Sequencer {
    /// Sends a fact of the entry that was just applied, as soon as that has spread.
    pub(super) fn send_when_spread(&mut self, cx: &mut CallContext<'_>, id: CommandId, fact: Withheld) {
        self.spread.withheld.push_back((cx.order.applied(), id, fact));
        self.release_facts(cx);
    }

    /// A new primary does not know which facts its predecessor has sent.
    pub(super) fn withhold_inherited(&mut self, cx: &mut CallContext<'_>) {
        self.advance_released(cx);
        if self.spread.has_released(cx.order.applied()) {
            return;
        }

        for (id, multi) in self.multis.sorted() {
            let fact = if multi.stage == Stage::Settled { Withheld::Closed } else { Withheld::Contribution };
            self.spread.withheld.push_back((cx.order.applied(), id, fact));
        }
    }

    pub(crate) fn withholds_facts(&self) -> bool {
        !self.spread.withheld.is_empty()
    }

    /// Sends the facts whose entries have spread by now.
    pub(crate) fn release_facts(&mut self, cx: &mut CallContext<'_>) {
        if !self.withholds_facts() {
            return;
        }

        self.advance_released(cx);
        while let Some(&(index, id, fact)) = self.spread.withheld.front()
            && self.spread.has_released(index)
        {
            self.spread.withheld.pop_front();
            match fact {
                Withheld::Contribution => self.broadcast_facts(cx, id),
                Withheld::Closed => {
                    self.queue_closed(cx, id);
                    self.forget_if_closed(cx, id);
                }
            }
        }
    }

    /// The facts about a command that may leave this group now.
    pub(super) fn released_facts(&self, order: &OrderState, id: CommandId, binding: u64) -> Facts {
        let mut facts = own_facts(order, id, binding);
        facts.contribution.take_if(|contribution| !self.spread.has_released(contribution.index));
        facts.closed &= self.multis.get(id).is_none_or(|multi| self.spread.has_released(multi.executed_by));
        facts
    }

    /// Another group's primary was heard.
    pub(super) fn note_contact(&mut self, cx: &CallContext<'_>) {
        let Some((_, heard)) = self.far_progress(cx) else { return };
        let is_silent = cx.now.ms_since(heard) >= self.timing.election_timeout_ms / 2;
        if is_silent && self.spread.alone_since.is_none_or(|since| since <= heard) {
            self.spread.alone_since = Some(cx.now);
            self.spread.has_reported = false;
        }
    }

    fn advance_released(&mut self, cx: &mut CallContext<'_>) {
        let applied = cx.order.applied();
        let (mut spread, heard) = self.far_progress(cx).unwrap_or((applied, cx.now));

        let is_long_ago = |since| since > heard && cx.now.ms_since(since) >= self.timing.election_timeout_ms;
        if self.spread.alone_since.is_some_and(is_long_ago) {
            spread = applied;
            if !std::mem::replace(&mut self.spread.has_reported, true) {
                cx.outputs.push_back(Output::Event(Event::FarMembersSilent));
            }
        }
        self.spread.released = self.spread.released.max(spread.min(applied));
    }

    /// The longest log in another region, and the last answer from there. `None` if no fact has to wait.
    fn far_progress(&self, cx: &CallContext<'_>) -> Option<(LogIndex, Time)> {
        let own = cx.regions.get(&self.replica).filter(|_| cx.order.level() >= SPREAD_LEVEL)?;
        cx.log.best_of(|replica| cx.regions.get(&replica).is_some_and(|region| region != own))
    }
}

/// The messages of a follower that has applied the `Commit` of `id`: none unless another region has a quorum by itself.
pub(crate) fn relay(
    config: &Config,
    directory: &BTreeMap<GroupId, Membership>,
    order: &OrderState,
    id: CommandId,
) -> Vec<Output> {
    let region_of = |replica| config.regions.get(&replica);
    let own = region_of(config.replica);
    let Some(prepared) = order.prepared().get(id).filter(|_| own.is_some() && order.level() >= SPREAD_LEVEL) else {
        return Vec::new();
    };

    let founders = Membership::genesis(config.voters());
    let members = order.membership().map_or(&founders, |members| members);
    let regions = || members.voters().map(|voter| region_of(voter.replica));
    let has_quorum = |region| regions().filter(|other| *other == region).count() >= members.quorum_size();
    if !regions().any(|region| region.is_some() && region != own && has_quorum(region)) {
        return Vec::new();
    }

    let others = prepared.command.groups().filter_map(|group| directory.get_key_value(&group));
    let voters = others.flat_map(|(&group, members)| members.voters().map(move |voter| (group, voter.replica)));
    let near = voters.filter(|&(_, replica)| region_of(replica) == own);
    near.map(|to| Output::Send { to, message: Message::Relayed(own_facts(order, id, prepared.binding)) }).collect()
}
