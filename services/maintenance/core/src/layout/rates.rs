//! Measures how busy each group is, so that a new replica goes to the server with the least work.
//!
//! Every replica executes all entries of its group. A server with one busy group thus has more to do than one with many
//! idle ones. A rate is averaged over minutes, because a replica stays where it was put.

use std::collections::BTreeMap;

use multicast::ids::GroupId;

use super::View;

/// The time over which a rate is averaged.
const WINDOW_MS: u64 = 600_000;

/// One planner's memory of the groups' progress. A planner that takes over starts with all groups counted as idle.
#[derive(Debug, Default)]
pub struct Rates(BTreeMap<GroupId, Record>);

#[derive(Clone, Copy, Debug)]
struct Record {
    /// The time of the last observation.
    seen_ms: u64,
    /// The highest applied index so far.
    applied: u64,
    /// An estimate of the log entries that were applied during `span_ms`.
    entries: u64,
    /// The time that `entries` covers, at most [`WINDOW_MS`].
    span_ms: u64,
}

impl Record {
    fn advance(&mut self, applied: u64, now_ms: u64) {
        let entries = self.entries.saturating_add(applied.saturating_sub(self.applied));
        let span_ms = self.span_ms.saturating_add(now_ms.saturating_sub(self.seen_ms));

        // Beyond the window, entries and span shrink in proportion. That keeps the rate, and lets older entries fade.
        self.span_ms = span_ms.min(WINDOW_MS);
        self.entries = entries.saturating_mul(self.span_ms) / span_ms.max(1);
        self.applied = self.applied.max(applied);
        self.seen_ms = now_ms;
    }
}

impl Rates {
    /// Notes the progress of the view's groups, and fills in [`View::rates`].
    pub fn complete(&mut self, view: &mut View, now_ms: u64) {
        self.0.retain(|id, _| view.groups.contains_key(id));
        for (id, group) in &view.groups {
            // A learner that catches up says nothing about the group's rate.
            let voters = group
                .members
                .voters()
                .filter_map(|voter| group.replicas.get(&voter.replica));
            let Some(applied) = voters.map(|replica| replica.applied).max() else {
                continue;
            };

            let record = self.0.entry(*id).or_insert(Record {
                seen_ms: now_ms,
                applied,
                entries: 0,
                span_ms: 0,
            });
            record.advance(applied, now_ms);
            view.rates
                .insert(*id, record.entries.saturating_mul(1000) / record.span_ms.max(1));
        }
    }
}
