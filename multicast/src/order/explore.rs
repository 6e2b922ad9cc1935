//! Hashing of the replicated state for exhaustive exploration.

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
            if let Verdict::Executed { timestamp, contribution } = &settled.verdict {
                (timestamp, &contribution.value).hash(state);
            }
        }
    }
}
