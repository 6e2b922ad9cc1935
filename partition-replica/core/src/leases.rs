//! What a node has heard from each session: its last sign of life, and its latest holding.
//!
//! A primary closes a session that has been silent for longer than its *lease*. A *holding* is a session's report of
//! the inodes that it has open, and of the log positions that it has seen. The primary needs it to decide whether a
//! removed inode can be deleted. Neither is replicated.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::wire::protocol::{HOLDING_INODES_MAX, Holding};
use multicast::Time;
use multicast::ids::SessionId;

/// Most sessions tracked. A client that invents more only evicts other entries, and evicted sessions get one more
/// lease.
const SESSIONS_MAX: usize = 200_000;
/// Most inodes and positions in all holdings. A further session counts as one that sends none.
const HELD_MAX: usize = 1 << 22;

/// A node's session leases, used by those of its replicas that are primaries.
#[derive(Debug, Default)]
pub struct Leases {
    /// When each session was last heard from.
    heard: BTreeMap<SessionId, Time>,
    /// The time of the last eviction.
    pushed_out: Option<Time>,
    holdings: BTreeMap<SessionId, Arc<Holding>>,
    /// The sum of the holdings' [`weight`]s; at most `HELD_MAX`.
    held: usize,
}

fn weight(holding: &Holding) -> usize {
    holding.through.len() + holding.open.len()
}

impl Leases {
    /// Renews a session's lease.
    pub fn note(&mut self, session: SessionId, now: Time) {
        if self.heard.len() >= SESSIONS_MAX && !self.heard.contains_key(&session) {
            if let Some((evicted, _)) = self.heard.pop_first() {
                self.forget_holding(evicted);
            }
            self.pushed_out = Some(now);
        }
        self.heard.insert(session, now);
    }

    /// Renews a session's lease and replaces its holding. Each holding is true by itself, so their order is irrelevant.
    pub fn note_holding(&mut self, now: Time, holding: Holding) {
        self.note(holding.session, now);
        self.forget_holding(holding.session);
        if holding.open.len() <= HOLDING_INODES_MAX && self.held + weight(&holding) <= HELD_MAX {
            self.held += weight(&holding);
            self.holdings.insert(holding.session, Arc::new(holding));
        }
    }

    /// The session's latest holding.
    #[must_use]
    pub fn holding(&self, session: SessionId) -> Option<&Arc<Holding>> {
        self.holdings.get(&session)
    }

    fn forget_holding(&mut self, session: SessionId) {
        self.held -= self.holdings.remove(&session).map_or(0, |holding| weight(&holding));
    }

    /// Forgets sessions silent for `silence_ms`, which must be long enough for all replicas to have noticed.
    pub fn forget_silent(&mut self, now: Time, silence_ms: u64) {
        self.heard.retain(|_, heard| now.ms_since(*heard) < silence_ms);
        self.holdings.retain(|session, _| self.heard.contains_key(session));
        self.held = self.holdings.values().map(|holding| weight(holding)).sum();
    }

    /// The `sessions` whose lease has expired. No lease is counted from earlier than `since`.
    pub fn expired(
        &self,
        sessions: impl Iterator<Item = SessionId>,
        now: Time,
        since: Time,
        lease_ms: u64,
    ) -> Vec<SessionId> {
        if now.ms_since(since) <= lease_ms {
            return Vec::new();
        }

        // A session without an entry may have been evicted, so its lease counts from the last eviction.
        let unheard = self.pushed_out.map_or(since, |at| at.max(since));
        let last = |session| self.heard.get(&session).map_or(unheard, |&heard| heard.max(since));
        sessions
            .filter(|&session| now.ms_since(last(session)) > lease_ms)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn session_silent_for_longer_than_the_lease_expires_but_not_in_a_new_primary_s_first_lease() {
        let at = |seconds: u64| Time(7).after_ms(seconds * 1000);
        let mut known = Leases::default();
        let (silent, alive) = (SessionId(1), SessionId(2));
        known.note(silent, at(0));
        known.note(alive, at(90));
        let expired = |now, since| known.expired([silent, alive].into_iter(), at(now), at(since), 60_000);
        assert_eq!(expired(59, 0), []);
        assert_eq!(expired(100, 0), [silent]);
        assert_eq!(expired(100, 50), []);
        assert_eq!(expired(151, 0), [silent, alive]);
    }

    #[test]
    fn session_that_was_pushed_out_gets_another_lease() {
        let at = |seconds: u64| Time(7).after_ms(seconds * 1000);
        let mut known = Leases::default();
        (0..=SESSIONS_MAX as u64).for_each(|session| known.note(SessionId(session), at(100)));
        let expired = |now| known.expired([SessionId(0)].into_iter(), at(now), at(0), 60_000);
        assert_eq!(expired(159), []);
        assert_eq!(expired(161), [SessionId(0)]);
    }
}
