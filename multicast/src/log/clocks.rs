//! Bounds the time that a primary puts into records by the clocks of a quorum.
//!
//! Timestamps never go back, so a single clock that runs far ahead would drag the group's time with it for good. The
//! voters therefore send their time to the primary, which uses no time beyond what a whole quorum of clocks has
//! reached, plus a tolerated skew. A clock's *lead* is how far it is ahead of the local clock.

use std::collections::BTreeMap;

use crate::ids::ReplicaId;
use crate::membership::Membership;
use crate::time::Time;

/// Interval at which a voter sends its time to the primary.
pub(super) const CLOCK_INTERVAL_MS: u64 = 1000;

/// The known offsets of the other voters' clocks from the local one.
#[derive(Clone, Debug)]
pub(crate) struct Clocks {
    /// The other voters.
    voters: Vec<ReplicaId>,
    quorum_size: usize,
    skew_ns_max: i128,
    /// Each clock's lead in nanoseconds, underestimated by the message delay.
    ahead: BTreeMap<ReplicaId, i128>,
    /// The largest lead that a whole quorum of clocks reaches. `None` while too few clocks are known.
    quorum_ahead: Option<i128>,
    /// The nanoseconds to add to the local clock, from its comparison with the other nodes in `node_clocks.rs`. `None`
    /// until that comparison has a result.
    correction: Option<i128>,
}

impl Clocks {
    pub(crate) fn new(skew_ms_max: u64) -> Self {
        let skew_ns_max = i128::from(skew_ms_max) * 1_000_000;
        let (voters, ahead) = (Vec::new(), BTreeMap::new());
        Clocks {
            voters,
            quorum_size: 1,
            skew_ns_max,
            ahead,
            quorum_ahead: Some(0),
            correction: Some(0),
        }
    }

    /// Adopts a new membership: only its voters' clocks count.
    pub(crate) fn follow(&mut self, membership: &Membership, me: ReplicaId) {
        self.voters = membership
            .voters()
            .map(|member| member.replica)
            .filter(|&voter| voter != me)
            .collect();
        self.quorum_size = membership.quorum_size();
        self.ahead.retain(|replica, _| membership.member(*replica).is_some());
        self.find_quorum();
    }

    pub(crate) fn learn(&mut self, voter: ReplicaId, now: Time, theirs_ns: u64) {
        self.ahead.insert(voter, i128::from(theirs_ns) - i128::from(now.0));
        self.find_quorum();
    }

    pub(crate) fn correct(&mut self, correction_ns: Option<i64>) {
        self.correction = correction_ns.map(i128::from);
        self.find_quorum();
    }

    /// The lead of the corrected local clock. While there is no correction, the local clock counts only if the group
    /// has other voters to check it.
    fn own_ahead(&self) -> Option<i128> {
        self.correction.or((!self.voters.is_empty()).then_some(0))
    }

    /// Recomputes `quorum_ahead`.
    fn find_quorum(&mut self) {
        let mut ahead: Vec<i128> = self
            .voters
            .iter()
            .filter_map(|voter| self.ahead.get(voter))
            .copied()
            .collect();
        ahead.extend(self.own_ahead());
        ahead.sort_unstable_by(|a, b| b.cmp(a));
        self.quorum_ahead = ahead.get(self.quorum_size - 1).copied();
    }

    /// The corrected local time, capped at the time that a whole quorum has reached plus the tolerated skew. `None`
    /// while too few clocks are known.
    pub(crate) fn trusted(&self, now: Time) -> Option<Time> {
        let latest = self.quorum_ahead?.saturating_add(self.skew_ns_max);
        let trusted = i128::from(now.0) + latest.min(self.own_ahead()?);
        Some(Time(u64::try_from(trusted).unwrap_or(0)))
    }
}
