//! Hashes the replicated state, so that the tests which explore every interleaving recognise states that they have
//! visited. What cannot affect the future is left out, so that equivalent states have equal hashes.
//!
//! A multi-group command is *prepared* while it holds its locks, and *settled* once it is executed or rejected for
//! good. A command's *binding* is a hash of its content. A session's *floor* is the sequence number below which none of
//! its commands executes any more. The *sequencer* is the part of a primary that assigns timestamps.

use std::hash::{Hash, Hasher};

use super::{OrderState, Verdict};
use crate::explore::HashScope;

impl OrderState {
    /// Hashes the state that may affect the order of commands. Omits log indexes and dependencies (only readers and
    /// clients' clocks use them), the clock (the sequencer's is later), locks (derived from prepared commands), `dirty`
    /// (write-only) and members (constant). `scope` selects the optional parts.
    pub(crate) fn hash_behaviour(&self, scope: HashScope, state: &mut impl Hasher) {
        for (id, session) in &self.sessions {
            (id, session.floor, session.replies.len()).hash(state);
            for (sequence, stored) in &session.replies {
                (sequence, stored.binding, stored.result.is_ok()).hash(state);
            }
        }
        for (id, ended) in &self.ended {
            (id, ended.floor).hash(state);
        }
        self.prepared.len().hash(state);
        for (id, prepared) in self.prepared.sorted() {
            (id, scope.proposals.then_some(prepared.timestamp)).hash(state);
            if let Some(committed) = &prepared.committed {
                (committed.timestamp, &committed.contribution.value).hash(state);
            }
        }
        for (id, settled) in self.settled.sorted().into_iter().filter(|_| scope.settled) {
            (id, settled.binding).hash(state);
            if let Verdict::Executed {
                timestamp,
                contribution,
            } = &settled.verdict
            {
                (timestamp, &contribution.value).hash(state);
            }
        }
    }
}
