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
    /// What the cluster's nodes say must be added to the local clock, in nanoseconds. `None` while they have not said.
    correction: Option<i128>,
}

impl Clocks {
    pub(crate) fn new(skew_ms_max: u64) -> Self {
        let skew_ns_max = i128::from(skew_ms_max) * 1_000_000;
        let (voters, ahead) = (Vec::new(), BTreeMap::new());
        Clocks { voters, quorum_size: 1, skew_ns_max, ahead, quorum_ahead: Some(0), correction: Some(0) }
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

    pub(crate) fn correct(&mut self, correction_ns: Option<i64>) {
        self.correction = correction_ns.map(i128::from);
        self.find_quorum();
    }

    /// The corrected local clock's lead. An unchecked clock counts only where other voters check it.
    fn own_ahead(&self) -> Option<i128> {
        self.correction.or((!self.voters.is_empty()).then_some(0))
    }

    fn find_quorum(&mut self) {
        let mut ahead: Vec<i128> = self.voters.iter().filter_map(|voter| self.ahead.get(voter)).copied().collect();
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
