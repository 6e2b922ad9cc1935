//! The scenario of a long outage: a region stays dead while work goes on in the others, and a failover follows only
//! much later.
//!
//! The cluster has the layout of `globalfs init`: each region has its own groups, which the other regions follow with
//! learners. Before the region dies, its outgoing links may be so congested that those learners lag by seconds.

use multicast::ids::{GroupId, Incarnation, ReplicaId};
use multicast::{Limits, MemberChange, Message, Timing};

use crate::options::{Disaster, Faults, MS, Mix, Operators, Options};
use crate::rng::Rnd;
use crate::world::World;

const REGIONS: usize = 3;

/// The time from the region's death to the failover. It is long enough for several calls in a row to exceed the time
/// limit of [`crate::checks::availability`].
const DEAD_MS: u64 = 16_000;

/// The region's outgoing links become congested this long before it dies.
const CONGESTED_MS: u64 = 5_000;

/// The details of a [`Disaster`] that destroys one whole region.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    /// The region that dies.
    pub region: usize,
    /// The delay of log entries that leave the region, at the time of its death.
    pub lag_ms: u64,
    /// The remote learners of the region's first group receive nothing from it for the last `CONGESTED_MS`.
    pub are_learners_cut: bool,
    /// When the operator begins the failover.
    pub failover_at_ms: u64,
}

impl Options {
    /// Turns a run into an outage, with the shipped timeouts and no other fault than lost connections.
    #[must_use]
    pub fn with_outage(self, seed: u64) -> Options {
        let rnd = &mut Rnd::new(seed, 21);
        let per_region = *rnd.pick(&[1, 1, 3]);
        let nodes_in = |region: usize| (1..=per_region).map(move |at| ReplicaId((region * 10 + at) as u32));

        // Group 0 is `global`, group `r + 1` belongs to region `r`, and one region may have a second group.
        let global = (0..REGIONS).filter_map(|region| nodes_in(region).next()).collect();
        let second_group = rnd.chance(300).then(|| rnd.index(REGIONS));
        let regional = (0..REGIONS)
            .chain(second_group)
            .map(|region| nodes_in(region).collect());
        let groups = (0..)
            .map(GroupId)
            .zip(std::iter::once(global).chain(regional))
            .collect();

        let at_ms = rnd.range(8_000, 11_000);
        let region = rnd.index(REGIONS);
        let lag_ms = *rnd.pick(&[0, 500, 5_000]);
        let are_learners_cut = rnd.chance(300);
        let outage = Outage {
            region,
            lag_ms,
            are_learners_cut,
            failover_at_ms: at_ms + DEAD_MS,
        };
        let disaster = Disaster {
            at_ms,
            nodes: nodes_in(region).collect(),
            is_power_lost: rnd.chance(700),
        };
        let faults = Faults {
            jitter_percent: 10,
            disconnect: *rnd.pick(&[0, 3_000]),
            disaster: Some(disaster),
            outage: Some(outage),
            ..Faults::default()
        };

        // Calls that wait for the dead region must leave room for others.
        let mix = Mix {
            names: 5,
            concurrency: 100,
            reads: 150,
            think_ms: 400,
            walks_paths: true,
            ..self.mix
        };
        Options {
            delays_us: vec![
                vec![100, 35_000, 70_000],
                vec![35_000, 100, 40_000],
                vec![70_000, 40_000, 100],
            ],
            nodes: (0..REGIONS)
                .flat_map(|region| nodes_in(region).map(move |id| (id, region)))
                .collect(),
            groups,
            clients: (0..REGIONS).collect(),
            operations: 90,
            mix,
            faults,
            operators: Operators::default(),
            faults_until_ms: outage.failover_at_ms + 5_000,
            timing: Timing::default(),
            limits: Limits::default(),
            parked_read_ms: 2_000,
            session_lease_ms: 60_000,
            ..self
        }
    }
}

impl World {
    /// Gives each group a learner in one more region that has none of its members.
    pub(crate) fn follow_groups(&mut self) {
        if self.options.faults.outage.is_none() || self.disaster_at().is_some_and(|at| self.now >= at) {
            return;
        }

        for group in Vec::from_iter(self.options.groups.keys().copied()) {
            let Some((primary, core)) = self.primary_of(group) else {
                continue;
            };
            let regions = &self.options.nodes;
            let has_member = |region| {
                core.membership()
                    .members
                    .iter()
                    .any(|one| regions[&one.replica] == region)
            };
            let Some(&replica) = regions.keys().rfind(|id| !has_member(regions[id])) else {
                continue;
            };

            let incarnation = Incarnation(1);
            self.host(group, replica, incarnation);
            self.change_members(group, primary, MemberChange::AddLearner { replica, incarnation });
        }
    }

    /// When the disaster strikes, in nanoseconds.
    pub(crate) fn disaster_at(&self) -> Option<u64> {
        self.options
            .faults
            .disaster
            .as_ref()
            .map(|disaster| disaster.at_ms * MS)
    }

    /// How many nanoseconds a message queues for a congested link, or `None` if it is lost: its region dies first, or
    /// it goes to a learner that is cut off. As on real links, only log entries queue, and other messages overtake
    /// them.
    pub(crate) fn queueing_delay(
        &self,
        from: (GroupId, ReplicaId),
        to: (GroupId, ReplicaId),
        message: &Message,
    ) -> Option<u64> {
        let Some((outage, at)) = self.options.faults.outage.zip(self.disaster_at()) else {
            return Some(0);
        };
        let is_inside = |id| self.options.nodes.get(&id) == Some(&outage.region);
        let is_leaving = self.now < at && is_inside(from.1) && !is_inside(to.1);
        let is_to_learner = from.0 == to.0 && usize::from(from.0.0) == outage.region + 1;
        if is_leaving && is_to_learner && outage.are_learners_cut && self.now + CONGESTED_MS * MS > at {
            return None;
        }
        if !is_leaving || !message.is_bulk() {
            return Some(0);
        }

        // The delay grows linearly from 0 to `lag_ms` over the last `CONGESTED_MS` before the disaster.
        let delay = (self.now + CONGESTED_MS * MS).saturating_sub(at) / CONGESTED_MS * outage.lag_ms;
        (self.now + delay < at).then_some(delay)
    }
}
