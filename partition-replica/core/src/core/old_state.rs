//! Keeps a state transfer from overwriting entries that only this replica has.
//!
//! A *force* continues a group from one replica, without its quorum, and begins a new *generation* of the log. A member
//! that was silent meanwhile may have entries from the *fork* on, which the group has given to others. Those entries may
//! have been acknowledged. Such a replica therefore leaves service, and *keeps* its state until an operator gives it up.

use multicast::Time;
use multicast::ids::{Ballot, Generation, LogIndex};
use multicast::safeguard::Safeguard;

use super::ReplicaCore;
use crate::client::Ticket;

/// What becomes of a state with entries that a force has dropped. It is found out again after a restart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OldState {
    /// The replica is not known to have any.
    Absent,
    Kept,
    GivenUp,
}

impl<T: Ticket> ReplicaCore<T> {
    /// Whether the replica refuses all state transfers, because it has entries that a force has dropped.
    #[must_use]
    pub fn keeps_old_state(&self) -> bool {
        self.old_state == OldState::Kept
    }

    /// Keeps the state, because the group's log contradicts it.
    pub fn keep_old_state(&mut self) {
        if self.old_state == OldState::Absent && Safeguard::OldReplicas.is_on() {
            self.old_state = OldState::Kept;
        }
    }

    /// Lets the next state transfer overwrite whatever a force has dropped.
    pub fn give_up_old_state(&mut self) {
        self.old_state = OldState::GivenUp;
    }

    /// Decides whether a state of this generation may replace the replica's. If not, the replica keeps its own.
    pub fn admits_copy(&mut self, now: Time, copy: Generation) -> bool {
        // The log of a halted replica follows the group into a generation that its state has not reached.
        let status = self.ordering.status();
        let logged_generation = Ballot::forces_before(status.last_ballot.round);
        let own_generation = logged_generation.max(self.ordering.order().generation().number);
        let Some(fork) = copy.fork_from(own_generation) else {
            return !self.keeps_old_state();
        };
        let committed = status.committed;
        // A quarantine may be for an entry before the fork that the survivor had from a deposed primary.
        if (committed > LogIndex::ZERO && committed >= fork) || self.quarantine.is_some() {
            self.keep_old_state();
        }

        if self.keeps_old_state() && self.quarantine.is_none() {
            let why = format!(
                "the group was forced to continue without this replica's entries up to {}",
                committed.0
            );
            self.enter_quarantine(now, why);
        }
        !self.keeps_old_state()
    }
}
