//! The planner's failure detector. It tells servers that are gone from those that only restart, and steady servers from
//! those that flap.
//!
//! A server counts as lost only after it has been silent for the *patience* (`timeouts.replace`). A server that comes
//! back after a silence is on probation for a while, and gets no new replicas during that time.

use std::collections::BTreeMap;

use multicast::ids::ReplicaId;

/// The probation of a server that has come back lasts for the patience divided by this number.
const PROBATION_DIVISOR: u64 = 10;

/// What the planner has seen of a server, the best first. Comparisons rely on this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    /// The server answers, and is not on probation.
    Steady,
    /// The server answers, but was silent a moment ago and is on probation.
    Returned,
    /// The server does not answer.
    Silent,
    /// The server has not answered for as long as the patience.
    Lost,
    /// An operator has removed the server, which locks it out.
    Removed,
}

impl Presence {
    /// Whether the server answers.
    #[must_use]
    pub fn is_up(self) -> bool {
        self <= Presence::Returned
    }
}

/// One planner's memory of the servers. A planner that takes over starts without it, which can only delay the verdict
/// that a server is lost.
#[derive(Debug, Default)]
pub struct Watch(BTreeMap<ReplicaId, Record>);

#[derive(Debug, Default)]
struct Record {
    /// The server has answered this planner at least once.
    has_answered: bool,
    /// When the present silence was first observed.
    silent_since_ms: Option<u64>,
    /// When the probation ends.
    steady_from_ms: u64,
}

impl Watch {
    /// Notes whether a server has answered in this round.
    pub fn observe(&mut self, server: ReplicaId, answers: bool, now_ms: u64, patience_ms: u64) -> Presence {
        let record = self.0.entry(server).or_default();
        if answers {
            record.has_answered = true;
            record.silent_since_ms = None;
            return if now_ms >= record.steady_from_ms {
                Presence::Steady
            } else {
                Presence::Returned
            };
        }

        // A new server is silent until its first start, which is no reason for a probation.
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
