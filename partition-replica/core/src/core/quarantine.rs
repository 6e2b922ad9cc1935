//! Finds out that a replica's state differs from its group's, takes the replica out of service, and repairs it.
//!
//! Members exchange *digests*, hashes of all their rows, at fixed log indexes. A replica whose digest a quorum of
//! voters contradicts is *quarantined*: it neither serves clients nor votes, and asks for a *copy*, a state transfer
//! from the primary. Installing the copy ends the quarantine.

use metadata::wire::operate::Refusal;
use metadata::wire::protocol::Reply;
use multicast::ids::{GroupId, Incarnation, LogIndex, ReplicaId};
use multicast::{ChangeRefused, Message, Time};

use super::{Output, ReplicaCore};
use crate::client::Ticket;
use crate::digests::Divergence;

/// How often a quarantined or halted replica asks for a copy of its group's state.
const ASK_COPY_PAUSE_MS: u64 = 1000;

impl<T: Ticket> ReplicaCore<T> {
    /// Lets the other members compare their states with this one's.
    pub(super) fn broadcast_digest(&mut self, index: LogIndex, digest: u128) {
        self.digests.note(index, digest);
        let (group, me) = (self.config.group, self.ordering.status().replica);
        for member in &self.ordering.membership().members {
            if member.replica != me {
                let (to, message) = ((group, member.replica), Message::Digest { index, digest });
                self.outputs.push_back(Output::Send { to, message });
            }
        }
    }

    pub(super) fn handle_digest(&mut self, now: Time, from: (GroupId, ReplicaId), index: LogIndex, digest: u128) {
        let is_voter = |replica| {
            self.ordering
                .membership()
                .voters()
                .any(|voter| voter.replica == replica)
        };
        if from.0 == self.config.group && is_voter(from.1) {
            self.digests.hear(from.1, index, digest);
            // Called for its effect: it quarantines the replica if this digest completes a quorum against it.
            self.is_diverged(now);
        }
    }

    /// True if a quorum has a different state. The replica is then quarantined, since it might acknowledge or serve
    /// wrong data.
    pub(super) fn is_diverged(&mut self, now: Time) -> bool {
        let membership = self.ordering.membership();
        self.digests
            .retain(|replica| membership.voters().any(|voter| voter.replica == replica));
        let Some(found) = self.digests.divergence(membership.quorum_size()) else {
            return false;
        };
        let Divergence { index, own, others } = found;
        let why = format!(
            "at index {index} the replica's state digest is {own:032x}, but a quorum of its group has {others:032x}"
        );
        self.enter_quarantine(now, why);
        true
    }

    /// Quarantines the replica at an operator's request, so that it gets a state copy. A primary hands over first. The
    /// operator must ensure that the others form a quorum without it.
    ///
    /// # Errors
    /// If the rebuild is refused, or cannot start yet.
    pub fn rebuild(&mut self, now: Time, named: (ReplicaId, Incarnation)) -> Result<(), Refusal> {
        if self.quarantine.is_some() {
            return Ok(());
        }
        let status = self.ordering.status();
        if named != (status.replica, status.incarnation) {
            return Err(Refusal::Failed("the request names another replica".into()));
        }
        if !self.ordering.is_member() {
            return Err(Refusal::Failed("the replica is not a member of its group".into()));
        }
        match status.primary {
            Some(primary) if primary != status.replica => {
                self.enter_quarantine(now, "an operator found corrupt rows in the replica".into());
                Ok(())
            }
            // This replica is the primary. It starts a hand-over, and the last arm makes the operator try again.
            Some(_) if self.ordering.hand_over(now).is_none() => Err(Refusal::Failed(
                "the replica is the primary, and no other member can take over".into(),
            )),
            Some(_) | None => Err(Refusal::Change(ChangeRefused::NotReady)),
        }
    }

    pub(super) fn enter_quarantine(&mut self, now: Time, why: String) {
        self.quarantine = Some(why.clone());
        // Step down, so that a copy from the next primary is not refused.
        self.ordering.step_down(now);
        self.dismiss_clients();
        self.outputs.push_back(Output::Quarantine(why));
    }

    /// Sends all waiting clients elsewhere.
    pub(super) fn dismiss_clients(&mut self) {
        let group = self.config.group;
        // Some of these updates are logged, and the next primary may still execute them.
        self.waiting.reject_all(|| Reply::NotPrimary { group, primary: None });
        let barriers = self.barriers.drain(..).map(|(_, read)| read);
        for read in barriers.chain(self.linearize.drain(..)) {
            self.waiting.reply(read.ticket, Reply::UnknownGroup { group });
        }
    }

    /// Requests a copy from all members; only the primary responds.
    pub(super) fn ask_copy(&mut self, now: Time) {
        if now < self.ask_copy_at {
            return;
        }
        // This is the replica's next deadline, so it must advance even if nothing is sent.
        self.ask_copy_at = now.after_ms(ASK_COPY_PAUSE_MS);
        if self.keeps_old_state() {
            return;
        }
        let status = self.ordering.status();
        let message = Message::AskCopy {
            incarnation: status.incarnation,
            applied: self.ordering.order().applied(),
        };
        for member in self
            .ordering
            .membership()
            .members
            .iter()
            .filter(|member| member.replica != status.replica)
        {
            let to = (self.config.group, member.replica);
            self.outputs.push_back(Output::Send {
                to,
                message: message.clone(),
            });
        }
    }

    /// Handles a quarantined or halted member's request for a copy.
    pub(super) fn handle_ask_copy(
        &mut self,
        now: Time,
        from: (GroupId, ReplicaId),
        incarnation: Incarnation,
        applied: LogIndex,
    ) {
        let is_member = from.0 == self.config.group && self.ordering.membership().has(from.1, incarnation);
        if !is_member || !self.ordering.is_ready() {
            return;
        }
        if self.ordering.order().applied() > applied {
            self.outputs.push_back(Output::TransferState {
                to: from.1,
                incarnation,
            });
        } else if self.ordering.status().last <= applied {
            // The member accepts only a newer state. Log a tick, so that there is one when it asks again.
            self.ordering.handle_tick(now);
        }
    }
}
