//! Keeps clients of older releases from taking updates that a failover has discarded for durable ones.
//!
//! A failover *forces* a group: it continues from a survivor's log, discards the entries that the survivor lacked, and
//! gives their indexes to other entries. That begins a new [`Generation`]; its first index is the *fork*. Clients of
//! releases before generations assume that any replica which has reached their clock has their updates. A waiting
//! `fsync` of such a client would succeed as soon as the group had grown far enough.
//!
//! The replica therefore remembers which indexes those clients have waited for, and refuses all further reads of a
//! session in two cases:
//!
//! - The replica's next generation begins at or below the awaited index, so the session has seen discarded entries.
//! - The replica is the primary of a forced group, and the session goes on waiting for an index that it has never
//!   assigned.
//!
//! [`Generation`]: multicast::ids::Generation

use std::collections::{BTreeMap, BTreeSet};

use multicast::Time;
use multicast::ids::{LogIndex, SessionId};

use crate::reads::{PendingRead, StateHeader};

/// A replica remembers at most this many waiting sessions, and this many refused ones.
const SESSIONS_MAX: usize = 16_384;
/// A wait counts only once it is this old. A learner hears of a force a few round trips late, so a younger wait may be
/// for an entry of the new generation. A failover takes longer than this.
const WAIT_MIN_MS: u64 = 1500;

/// The sessions that know no generations, and have been ahead of the replica.
#[derive(Debug, Default)]
pub struct OlderWaits {
    /// The sessions that have waited during the present generation.
    waiting: BTreeMap<SessionId, Waits>,
    /// The sessions that have seen discarded entries.
    refused: BTreeSet<SessionId>,
    /// When the replica became the primary; `None` while it is not.
    primary_since: Option<Time>,
}

/// An index that the replica had not applied, and the time of the first read that needed it. One read is enough: the
/// client may then turn to a dead replica, and stay away until after the force.
#[derive(Clone, Copy, Debug)]
struct Wait {
    index: LogIndex,
    since: Time,
}

impl Wait {
    fn is_long(self, now: Time) -> bool {
        now.ms_since(self.since) >= WAIT_MIN_MS
    }
}

/// Two waits of a session: that for its highest index, and an earlier one, because the first may be too young to count.
#[derive(Clone, Copy, Debug)]
struct Waits {
    earlier: Wait,
    highest: Wait,
}

impl OlderWaits {
    /// Whether the read's session has seen entries that a failover has discarded. Call this before each attempt to
    /// answer any read of such a client.
    pub fn refuses<T>(&mut self, now: Time, read: &PendingRead<T>, header: &StateHeader) -> bool {
        if read.index > header.applied && !self.refused.contains(&read.session) {
            let earlier = self.note(
                read.session,
                Wait {
                    index: read.index,
                    since: now,
                },
                header.applied,
            );

            // A new primary may still be applying its predecessor's entries.
            let is_settled_primary = self
                .primary_since
                .is_some_and(|since| now.ms_since(since) >= WAIT_MIN_MS);
            let is_in_vain = is_settled_primary && earlier.index > header.applied && earlier.is_long(now);
            if is_in_vain && header.generation.number > 0 {
                self.refuse(read.session);
            }
        }
        self.refused.contains(&read.session)
    }

    /// Records that the replica has become the primary, or has learned that it is not.
    pub fn note_role(&mut self, now: Time, is_primary: bool) {
        self.primary_since = is_primary.then_some(now);
    }

    /// Called when the replica enters a new generation, whose log differs from the index `fork` on. Refuses the
    /// sessions that have long waited for such an index. A `fork` of zero means unknown: then all waits beyond
    /// `applied`, the replica's index before this step, count.
    pub fn note_fork(&mut self, now: Time, fork: LogIndex, applied: LogIndex) {
        let fork = if fork == LogIndex::ZERO {
            LogIndex(applied.0 + 1)
        } else {
            fork
        };
        let is_discarded = |wait: Wait| wait.index >= fork && wait.is_long(now);
        for (session, waits) in std::mem::take(&mut self.waiting) {
            if is_discarded(waits.earlier) || is_discarded(waits.highest) {
                self.refuse(session);
            }
        }
    }

    fn refuse(&mut self, session: SessionId) {
        if self.refused.len() >= SESSIONS_MAX {
            self.refused.pop_first();
        }
        self.refused.insert(session);
    }

    /// Records a wait, and returns the session's `earlier` wait after that.
    fn note(&mut self, session: SessionId, wait: Wait, applied: LogIndex) -> Wait {
        let Some(waits) = self.waiting.get_mut(&session) else {
            self.make_room(applied);
            self.waiting.insert(
                session,
                Waits {
                    earlier: wait,
                    highest: wait,
                },
            );
            return wait;
        };

        if wait.index > waits.highest.index {
            // Keep the earlier wait, unless it has ended or the wait that replaces it is old enough to count.
            if waits.earlier.index <= applied || waits.highest.is_long(wait.since) {
                waits.earlier = waits.highest;
            }
            waits.highest = wait;
        }
        if waits.earlier.index <= applied {
            waits.earlier = waits.highest;
        }
        waits.earlier
    }

    /// Shrinks a full table. The waits that have ended, which are most of them, go first.
    fn make_room(&mut self, applied: LogIndex) {
        if self.waiting.len() < SESSIONS_MAX {
            return;
        }

        self.waiting.retain(|_, waits| waits.highest.index > applied);

        // Free a whole quarter, so that this scan stays rare.
        while self.waiting.len() > SESSIONS_MAX / 4 * 3 {
            self.waiting.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::wire::read::ReadOp;
    use multicast::ids::Generation;

    use super::*;

    const FORK: LogIndex = LogIndex(11);

    fn refuses(waits: &mut OlderWaits, at_ms: u64, session: u64, index: u64, applied: u64) -> bool {
        let session = SessionId(session);
        let index = LogIndex(index);
        let read = PendingRead {
            ticket: (),
            session,
            index,
            effects: LogIndex::ZERO,
            op: ReadOp::Usage,
            deadline: Time(0),
        };
        let generation = Generation {
            number: 1,
            first: LogIndex(1),
        };
        let header = StateHeader {
            applied: LogIndex(applied),
            generation,
            ..StateHeader::default()
        };
        waits.refuses(Time(0).after_ms(at_ms), &read, &header)
    }

    /// Whether a session is refused that has made these reads of a replica at index 5, if that forks after 10 s.
    fn is_refused_after(reads: &[(u64, u64)]) -> bool {
        let waits = &mut OlderWaits::default();
        for &(at_ms, index) in reads {
            assert!(!refuses(waits, at_ms, 1, index, 5));
        }

        waits.note_fork(Time(0).after_ms(10_000), FORK, LogIndex(5));
        assert!(!refuses(waits, 20_000, 2, 30, 40));
        refuses(waits, 20_000, 1, 30, 40)
    }

    #[test]
    fn one_read_of_a_discarded_entry_long_before_the_fork_refuses_its_session() {
        assert!(is_refused_after(&[(0, 11)]));
        assert!(!is_refused_after(&[(0, 10)]));
        assert!(!is_refused_after(&[(9000, 11)]));
    }

    #[test]
    fn other_waits_of_a_session_do_not_hide_that_for_a_discarded_entry() {
        assert!(is_refused_after(&[(0, 10), (100, 15)]));
        assert!(is_refused_after(&[(0, 10), (100, 15), (9900, 16), (9950, 17)]));
        assert!(!is_refused_after(&[(0, 10), (9900, 16), (9950, 17)]));
    }

    #[test]
    fn fork_at_an_unknown_index_spares_sessions_whose_waits_have_ended() {
        let waits = &mut OlderWaits::default();
        refuses(waits, 0, 1, 10, 5);
        refuses(waits, 0, 2, 11, 5);

        waits.note_fork(Time(0).after_ms(WAIT_MIN_MS), LogIndex::ZERO, LogIndex(10));
        assert_eq!(
            [1, 2].map(|session| refuses(waits, WAIT_MIN_MS, session, 12, 12)),
            [false, true]
        );
    }

    #[test]
    fn settled_primary_of_a_forced_group_refuses_a_long_wait_for_an_index_that_it_lacks() {
        let waits = &mut OlderWaits::default();
        assert!(!refuses(waits, 0, 1, 30, 12));
        assert!(!refuses(waits, 2000, 1, 30, 12));

        waits.note_role(Time(0).after_ms(2000), true);
        assert!(!refuses(waits, 2100, 1, 30, 12));
        assert!(!refuses(waits, 2100, 2, 13, 12));
        assert!(!refuses(waits, 4000, 2, 15, 14));
        assert!(refuses(waits, 4000, 1, 30, 14));
    }

    #[test]
    fn ended_waits_do_not_displace_an_open_one() {
        let waits = &mut OlderWaits::default();
        refuses(waits, 0, 1, 1_000_000, 5);
        for number in 20..20 + 3 * SESSIONS_MAX as u64 {
            refuses(waits, 0, number, number, number - 1);
        }
        assert!(waits.waiting.len() <= SESSIONS_MAX);

        waits.note_fork(Time(0).after_ms(WAIT_MIN_MS), LogIndex(900_000), LogIndex(899_999));
        assert!(refuses(waits, WAIT_MIN_MS, 1, 1_000_000, 1_000_000));
    }
}
