//! Tracks this client's multi-group updates. Each destination group executes such an update independently, so one group
//! may show its effect before another has executed it.
//!
//! The client learns the outcome from one group's reply, and from *execution reports*, which the other destinations
//! send in their *streams* of cache invalidations. Both fill the cache. An update's changes of names must be applied to
//! a group's cached listings only once, so this module records the groups in which they are already *counted*.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::wire::op::FsOp;
use metadata::wire::protocol::Executed;
use multicast::command::Destination;
use multicast::ids::{GroupId, LogIndex};

use crate::cache::Cache;
use crate::fill;
use crate::progress::StreamId;

/// The most answered updates that are kept so that execution reports can fill the cache. Reports of older ones are
/// ignored.
const ANSWERED_MAX: usize = 256;
/// The most unanswered updates that are kept. This is more than can be in flight, so only updates that will never be
/// answered are evicted.
const OPEN_MAX: usize = 1 << 14;

/// This client's multi-group updates, by sequence number.
#[derive(Debug, Default)]
pub struct MultiGroupUpdates {
    answered: BTreeMap<u64, TrackedUpdate>,
    /// Updates without a reply so far.
    open: BTreeMap<u64, TrackedUpdate>,
}

#[derive(Debug)]
struct TrackedUpdate {
    op: Arc<FsOp>,
    destinations: Arc<[Destination]>,
    /// Groups for which the outcome has been applied to the cache, from the reply or from an execution report.
    counted: Vec<GroupId>,
}

impl MultiGroupUpdates {
    /// Starts tracking an update that is being sent or resent. Ignores single-group updates.
    pub fn expect(&mut self, sequence: u64, op: &Arc<FsOp>, destinations: &Arc<[Destination]>) {
        if destinations.len() < 2 || self.answered.contains_key(&sequence) {
            return;
        }
        let update = || TrackedUpdate {
            op: op.clone(),
            destinations: destinations.clone(),
            counted: Vec::new(),
        };
        self.open.entry(sequence).or_insert_with(update);
        if self.open.len() > OPEN_MAX {
            self.open.pop_first();
        }
    }

    /// The groups for which the update's outcome has already been applied to the cache.
    pub fn counted(&self, sequence: u64) -> &[GroupId] {
        let update = self.open.get(&sequence).or_else(|| self.answered.get(&sequence));
        update.map_or(&[], |update| &update.counted)
    }

    /// Records that the update was answered, and that the reply filled the cache for the groups in `learned`.
    pub fn answer(&mut self, sequence: u64, learned: impl IntoIterator<Item = GroupId>) {
        if let Some(update) = self.open.remove(&sequence) {
            self.answered.insert(sequence, update);
        }
        if let Some(update) = self.answered.get_mut(&sequence) {
            update.counted.extend(learned);
        }
        if self.answered.len() > ANSWERED_MAX {
            self.answered.pop_first();
        }
    }

    /// Fills the cache from a group's report that it executed the update at `index`.
    pub fn execute(&mut self, cache: &Cache, group: GroupId, stream: StreamId, executed: &Executed, index: LogIndex) {
        let Executed { sequence, done } = executed;
        let Some(update) = self.answered.get_mut(sequence).or_else(|| self.open.get_mut(sequence)) else {
            return;
        };
        let is_counted = update.counted.contains(&group);
        // The update stays tracked: a later stream may come from a replica that has yet to execute it.
        // `fill::executed` returns true if the cache has accepted the outcome.
        if fill::executed(cache, (group, stream), (&update.op, done), index, is_counted) && !is_counted {
            update.counted.push(group);
        }
    }

    /// Drops the keys that unanswered updates change in `groups`. Call it when a reply may show those updates' effects.
    pub fn forget_open(&self, cache: &Cache, groups: &[GroupId]) {
        for &group in groups {
            for update in self.open.values() {
                let keys: Vec<_> = fill::changed(&update.destinations, group).collect();
                if !keys.is_empty() {
                    cache.forget(group, keys);
                }
            }
        }
    }
}
