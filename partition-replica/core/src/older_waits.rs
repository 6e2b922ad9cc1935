//! A client waits for a region by sending [`ReadOp::Usage`] with its clock, again and again, until a replica there has
//! reached that index. Clients of releases before [`Generation`]s take any such answer as a confirmation, although a
//! failover may have discarded their update and given its index to another entry.
//!
//! The replica therefore remembers the waits of those clients that it could not confirm. If its next generation begins
//! at or below the index of such a wait, it never confirms that wait, and the client's `fsync` fails at its deadline.
//!
//! [`Generation`]: multicast::ids::Generation

use std::collections::BTreeMap;

use metadata::wire::read::ReadOp;
use multicast::ids::{LogIndex, SessionId};

use crate::reads::{PendingRead, StateHeader};

/// Most waits remembered by one replica.
const WAITS_MAX: usize = 16_384;

/// The unconfirmed waits of clients that know no generations.
#[derive(Debug, Default)]
pub struct OlderWaits {
    /// The number of the replica's generation when it first saw each wait.
    generations: BTreeMap<(LogIndex, SessionId), u64>,
}

impl OlderWaits {
    /// Whether the read must be refused, because it waits for an entry that a failover has discarded. Call this
    /// before each attempt to answer it.
    pub fn is_discarded<T>(&mut self, read: &PendingRead<T>, header: &StateHeader) -> bool {
        if read.op != ReadOp::Usage {
            return false;
        }

        let wait = (read.index, read.session);
        if self.generations.get(&wait).is_some_and(|&seen_in| is_beyond_fork(read.index, seen_in, header)) {
            return true;
        }

        if read.index <= header.applied {
            self.generations.remove(&wait);
        } else if !self.generations.contains_key(&wait) {
            self.make_room(header);
            self.generations.insert(wait, header.generation.number);
        }
        false
    }

    /// A client abandons its wait here when another region answers first, so most entries are of no further use.
    fn make_room(&mut self, header: &StateHeader) {
        if self.generations.len() < WAITS_MAX {
            return;
        }

        self.generations
            .retain(|&(index, _), &mut seen_in| index > header.applied || is_beyond_fork(index, seen_in, header));

        // Free a whole quarter, so that this scan stays rare.
        while self.generations.len() > WAITS_MAX / 4 * 3 {
            self.generations.pop_first();
        }
    }
}

fn is_beyond_fork(index: LogIndex, generation: u64, header: &StateHeader) -> bool {
    header.generation.fork_from(generation).is_some_and(|fork| index >= fork)
}

#[cfg(test)]
mod tests {
    use multicast::Time;
    use multicast::ids::Generation;

    use super::*;

    const FORKED: Generation = Generation { number: 1, first: LogIndex(11) };

    fn wait(session: u64, index: u64) -> PendingRead<()> {
        let session = SessionId(session);
        let index = LogIndex(index);
        PendingRead { ticket: (), session, index, effects: LogIndex::ZERO, op: ReadOp::Usage, deadline: Time(0) }
    }

    fn state(applied: u64, generation: Generation) -> StateHeader {
        StateHeader { applied: LogIndex(applied), generation, ..StateHeader::default() }
    }

    #[test]
    fn only_waits_from_before_the_fork_for_entries_beyond_it_are_refused() {
        let mut waits = OlderWaits::default();
        for index in [10, 11, 30] {
            assert!(!waits.is_discarded(&wait(1, index), &state(5, Generation::default())));
        }
        assert!(!waits.is_discarded(&wait(1, 25), &state(20, FORKED)));

        for _repetition in 0..2 {
            let mut refuses = |session, index| waits.is_discarded(&wait(session, index), &state(40, FORKED));
            assert!(refuses(1, 11) && refuses(1, 30));
            assert!(!refuses(1, 10) && !refuses(1, 25) && !refuses(2, 30));
        }
    }

    #[test]
    fn abandoned_waits_do_not_displace_a_discarded_one() {
        let mut waits = OlderWaits::default();
        assert!(!waits.is_discarded(&wait(1, 12), &state(5, Generation::default())));

        for index in 20..20 + 3 * WAITS_MAX as u64 {
            assert!(!waits.is_discarded(&wait(2, index), &state(index - 1, FORKED)));
        }

        assert!(waits.generations.len() <= WAITS_MAX);
        assert!(waits.is_discarded(&wait(1, 12), &state(100_000, FORKED)));
    }
}
