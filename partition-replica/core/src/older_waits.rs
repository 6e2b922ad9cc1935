//! Clients of releases before [`Generation`]s take any replica that has reached their clock for one that has their
//! updates. After a failover that is wrong: the group has discarded some entries, and given their indexes to others. A
//! waiting `fsync` of such a client would succeed as soon as the group had grown far enough.
//!
//! The replica therefore remembers which of those clients have waited for it in vain. If its next generation begins at or
//! below the awaited index, that session has seen discarded entries, and the replica refuses all its further reads.
//!
//! [`Generation`]: multicast::ids::Generation

use std::collections::BTreeMap;

use multicast::Time;
use multicast::ids::{LogIndex, SessionId};

use crate::reads::{PendingRead, StateHeader};

/// Most sessions remembered by one replica.
const SESSIONS_MAX: usize = 16_384;
/// A learner hears of a force a few round trips late, so a shorter wait may be for an entry of the new generation.
/// A failover takes longer than this.
const WAIT_MIN_MS: u64 = 1500;

/// The sessions that know no generations, and have been ahead of the replica.
#[derive(Debug, Default)]
pub struct OlderWaits {
    sessions: BTreeMap<SessionId, Wait>,
}

/// A session's oldest wait for an index that the replica had not applied.
#[derive(Clone, Copy, Debug)]
struct Wait {
    index: LogIndex,
    /// The number of the replica's generation during the wait.
    generation: u64,
    /// The times of the first and the latest read.
    first: Time,
    latest: Time,
}

impl Wait {
    fn is_open(&self, header: &StateHeader) -> bool {
        self.generation == header.generation.number && self.index > header.applied
    }

    fn is_discarded(&self, header: &StateHeader) -> bool {
        self.latest.ms_since(self.first) >= WAIT_MIN_MS
            && header.generation.fork_from(self.generation).is_some_and(|fork| self.index >= fork)
    }
}

impl OlderWaits {
    /// Whether the read's session has seen entries that a failover has discarded. Call this before each attempt to
    /// answer any read of such a client.
    pub fn refuses<T>(&mut self, now: Time, read: &PendingRead<T>, header: &StateHeader) -> bool {
        match self.sessions.get_mut(&read.session) {
            Some(wait) if wait.is_discarded(header) => return true,
            Some(wait) if wait.is_open(header) => wait.latest = now,
            _ if read.index <= header.applied => _ = self.sessions.remove(&read.session),
            _ => {
                self.make_room(header);
                let wait = Wait { index: read.index, generation: header.generation.number, first: now, latest: now };
                self.sessions.insert(read.session, wait);
            }
        }
        false
    }

    /// A client abandons its read here when another replica answers first, so most entries are of no further use.
    fn make_room(&mut self, header: &StateHeader) {
        if self.sessions.len() < SESSIONS_MAX {
            return;
        }

        self.sessions.retain(|_, wait| wait.is_open(header) || wait.is_discarded(header));

        // Free a whole quarter, so that this scan stays rare.
        while self.sessions.len() > SESSIONS_MAX / 4 * 3 {
            self.sessions.pop_first();
        }
    }
}

#[cfg(test)]
mod tests {
    use metadata::wire::read::ReadOp;
    use multicast::ids::Generation;

    use super::*;

    const FORKED: Generation = Generation { number: 1, first: LogIndex(11) };

    fn read(session: u64, index: u64) -> PendingRead<()> {
        let session = SessionId(session);
        let index = LogIndex(index);
        PendingRead { ticket: (), session, index, effects: LogIndex::ZERO, op: ReadOp::Usage, deadline: Time(0) }
    }

    fn state(applied: u64, generation: Generation) -> StateHeader {
        StateHeader { applied: LogIndex(applied), generation, ..StateHeader::default() }
    }

    fn wait_in_vain(waits: &mut OlderWaits, read: &PendingRead<()>, duration_ms: u64, header: &StateHeader) {
        for now in [Time(0), Time(0).after_ms(duration_ms)] {
            assert!(!waits.refuses(now, read, header));
        }
    }

    #[test]
    fn only_sessions_that_have_long_waited_for_discarded_entries_are_refused() {
        let mut waits = OlderWaits::default();
        let before = state(5, Generation::default());
        wait_in_vain(&mut waits, &read(1, 11), WAIT_MIN_MS, &before);
        wait_in_vain(&mut waits, &read(2, 10), WAIT_MIN_MS, &before);
        wait_in_vain(&mut waits, &read(3, 30), WAIT_MIN_MS - 1, &before);
        wait_in_vain(&mut waits, &read(4, 25), WAIT_MIN_MS, &state(20, FORKED));

        let now = Time(0).after_ms(2 * WAIT_MIN_MS);
        for index in [30, 40] {
            let refused = [1, 2, 3, 4, 5].map(|session| waits.refuses(now, &read(session, index), &state(40, FORKED)));
            assert_eq!(refused, [true, false, false, false, false]);
        }
    }

    #[test]
    fn abandoned_waits_do_not_displace_a_discarded_one() {
        let mut waits = OlderWaits::default();
        wait_in_vain(&mut waits, &read(1, 12), WAIT_MIN_MS, &state(5, Generation::default()));

        for number in 20..20 + 3 * SESSIONS_MAX as u64 {
            wait_in_vain(&mut waits, &read(number, number), 0, &state(number - 1, FORKED));
        }

        assert!(waits.sessions.len() <= SESSIONS_MAX);
        assert!(waits.refuses(Time(0), &read(1, 12), &state(100_000, FORKED)));
    }
}
