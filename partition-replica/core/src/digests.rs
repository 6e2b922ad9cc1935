//! Divergence detection: members exchange digests of their states at fixed intervals of the log.
//!
//! A *digest* is a hash of all rows of a replica. Replicas at the same log index must have equal digests, so one that
//! differs from a quorum has a wrong state.

use std::collections::BTreeMap;

use multicast::ids::{LogIndex, ReplicaId};

/// Most digests kept per member.
const DIGESTS_MAX: usize = 64;

/// Evidence that this replica's state differs from that of a quorum of voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Divergence {
    /// The index at which the digests differ.
    pub index: LogIndex,
    /// This replica's digest.
    pub own: u128,
    /// The quorum's digest.
    pub others: u128,
}

/// Digests at the same indexes on all members.
#[derive(Debug, Default)]
pub struct Digests {
    own: BTreeMap<u64, u128>,
    others: BTreeMap<ReplicaId, BTreeMap<u64, u128>>,
    /// The quorum size and result of the last comparison; cleared by any change.
    compared: Option<(usize, Option<Divergence>)>,
}

impl Digests {
    /// This replica's digests, by index.
    pub fn own(&self) -> &BTreeMap<u64, u128> {
        &self.own
    }

    /// Records this replica's digest at an index.
    pub fn note(&mut self, index: LogIndex, digest: u128) {
        self.compared = None;
        keep(&mut self.own, index, digest);
    }

    /// Records another member's digest.
    pub fn hear(&mut self, from: ReplicaId, index: LogIndex, digest: u128) {
        self.compared = None;
        keep(self.others.entry(from).or_default(), index, digest);
    }

    /// Forgets the digests of former voters.
    pub fn retain(&mut self, is_voter: impl Fn(ReplicaId) -> bool) {
        let before = self.others.len();
        self.others.retain(|&replica, _| is_voter(replica));
        if self.others.len() < before {
            self.compared = None;
        }
    }

    /// Forgets this replica's digests, after its state was replaced.
    pub fn clear_own(&mut self) {
        self.compared = None;
        self.own.clear();
    }

    /// Finds an index where a quorum of others agrees on a digest that differs from this replica's. Fewer prove
    /// nothing: they may be the ones that are wrong.
    pub fn divergence(&mut self, quorum_size: usize) -> Option<Divergence> {
        // Called for every batch, while digests seldom change.
        match self.compared {
            Some((size, found)) if size == quorum_size => found,
            _ => {
                let found = self.compare(quorum_size);
                self.compared = Some((quorum_size, found));
                found
            }
        }
    }

    fn compare(&self, quorum_size: usize) -> Option<Divergence> {
        self.own.iter().find_map(|(&index, &own)| {
            let mut counts: BTreeMap<u128, usize> = BTreeMap::new();
            for digest in self.others.values().filter_map(|digests| digests.get(&index)) {
                *counts.entry(*digest).or_default() += 1;
            }
            let found = counts
                .into_iter()
                .find(|&(digest, count)| digest != own && count >= quorum_size);
            found.map(|(others, _)| Divergence {
                index: LogIndex(index),
                own,
                others,
            })
        })
    }
}

fn keep(digests: &mut BTreeMap<u64, u128>, index: LogIndex, digest: u128) {
    digests.insert(index.0, digest);
    while digests.len() > DIGESTS_MAX {
        digests.pop_first();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_differs_only_from_a_quorum_that_agrees_at_an_index_of_its_own() {
        let mut digests = Digests::default();
        digests.note(LogIndex(8), 1);
        digests.note(LogIndex(16), 2);
        digests.hear(ReplicaId(2), LogIndex(16), 3);
        assert_eq!(digests.divergence(2), None, "one other may be wrong itself");
        digests.hear(ReplicaId(3), LogIndex(16), 4);
        assert_eq!(digests.divergence(2), None, "the other replicas do not agree");
        digests.hear(ReplicaId(3), LogIndex(24), 9);
        digests.hear(ReplicaId(2), LogIndex(24), 9);
        assert_eq!(digests.divergence(2), None, "not there yet");
        digests.note(LogIndex(24), 8);
        assert_eq!(
            digests.divergence(2),
            Some(Divergence {
                index: LogIndex(24),
                own: 8,
                others: 9
            })
        );
        digests.retain(|replica| replica == ReplicaId(2));
        assert_eq!(digests.divergence(2), None);
    }

    #[test]
    fn only_so_many_digests_are_kept_of_each() {
        let mut digests = Digests::default();
        for index in 0..1000 {
            digests.hear(ReplicaId(2), LogIndex(index), 1);
        }
        assert_eq!(digests.others[&ReplicaId(2)].len(), DIGESTS_MAX);
    }
}
