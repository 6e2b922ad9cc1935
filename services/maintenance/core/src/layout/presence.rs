//! Tells servers that are gone from those that restart, and steady ones from those that flap.

use std::collections::BTreeMap;

use multicast::ids::ReplicaId;

/// A server that has come back gets new replicas after this fraction of the patience.
const PROBATION_DIVISOR: u64 = 10;

/// What the planner has seen of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// It answers.
    Steady,
    /// It answers, and was silent a moment ago.
    Returned,
    /// It does not answer.
    Silent,
    /// It has not answered for as long as the planner's patience.
    Lost,
    /// An operator has locked it out.
    Removed,
}

impl Presence {
    /// Whether the server answers.
    #[must_use]
    pub fn is_up(self) -> bool {
        self <= Presence::Returned
    }
}

/// One planner's memory. Its successor begins anew, and so waits longer rather than less.
#[derive(Debug, Default)]
pub struct Watch(BTreeMap<ReplicaId, Record>);

#[derive(Debug, Default)]
struct Record {
    has_answered: bool,
    silent_since_ms: Option<u64>,
    steady_from_ms: u64,
}

impl Watch {
    /// Notes whether a server has answered in this round.
    pub fn observe(&mut self, server: ReplicaId, answers: bool, now_ms: u64, patience_ms: u64) -> Presence {
        let record = self.0.entry(server).or_default();
        if answers {
            record.has_answered = true;
            record.silent_since_ms = None;
            return if now_ms >= record.steady_from_ms { Presence::Steady } else { Presence::Returned };
        }

        // A new server is silent until its first start.
        if record.has_answered {
            record.steady_from_ms = now_ms + patience_ms / PROBATION_DIVISOR;
        }
        if now_ms - *record.silent_since_ms.get_or_insert(now_ms) >= patience_ms {
            Presence::Lost
        } else {
            Presence::Silent
        }
    }
}
