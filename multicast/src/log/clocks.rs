//! The time as a quorum sees it: one wrong clock must not drag the group's time.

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
}

impl Clocks {
    pub(crate) fn new(skew_ms_max: u64) -> Self {
        let skew_ns_max = i128::from(skew_ms_max) * 1_000_000;
        Clocks { voters: Vec::new(), quorum_size: 1, skew_ns_max, ahead: BTreeMap::new(), quorum_ahead: Some(0) }
    }

    /// Adopts a new membership: only its voters' clocks count.
    pub(crate) fn follow(&mut self, membership: &Membership, me: ReplicaId) {
        self.voters = membership.voters().map(|member| member.replica).filter(|&voter| voter != me).collect();
        self.quorum_size = membership.quorum_size();
        self.ahead.retain(|replica, _| membership.member(*replica).is_some());
        self.find_quorum();
    }

    pub(crate) fn learn(&mut self, voter: ReplicaId, now: Time, theirs_ns: u64) {
        self.ahead.insert(voter, i128::from(theirs_ns) - i128::from(now.0));
        self.find_quorum();
    }

    fn find_quorum(&mut self) {
        let mut ahead: Vec<i128> = self.voters.iter().filter_map(|voter| self.ahead.get(voter)).copied().collect();
        ahead.push(0);
        ahead.sort_unstable_by(|a, b| b.cmp(a));
        self.quorum_ahead = ahead.get(self.quorum_size - 1).copied();
    }

    /// The local time, capped at the time that a whole quorum has reached plus the tolerated skew. `None` while too few
    /// clocks are known.
    pub(crate) fn trusted(&self, now: Time) -> Option<Time> {
        let latest = self.quorum_ahead?.saturating_add(self.skew_ns_max);
        let trusted = i128::from(now.0) + latest.min(0);
        Some(Time(u64::try_from(trusted).unwrap_or(0)))
    }
}
