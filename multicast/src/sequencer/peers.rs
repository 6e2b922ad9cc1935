//! A primary's view of the other groups: their presumed primary, whether it answers, and the progress of their logs.
//!
//! Requests about shared commands go to one voter, the *target*. The target changes when another replica answers as
//! primary, or when the target denies being primary, stays silent or is no longer a voter.
//!
//! Progress is tracked to verify *claims*, the positions in other groups' logs that a client says it has seen. The
//! primary asks a group's voters for it with `HowFar` (`proof.rs`). A *forced* group is one that an operator has
//! continued without its quorum, so it may have lost committed entries.

use std::collections::BTreeMap;

use crate::ids::{Incarnation, LogIndex, ReplicaId};
use crate::membership::Membership;
use crate::time::Time;

/// Another group.
#[derive(Clone, Debug)]
pub(super) struct Peer {
    members: Membership,
    /// The group's presumed primary.
    target: ReplicaId,
    /// Since when `target` has left requests unanswered.
    target_since: Time,
    /// Since when the whole group has left requests unanswered; `None` if it owes no answer.
    unanswered_since: Option<Time>,
    /// When all requests were last resent because the target changed.
    redirected: Option<Time>,
    /// The number of unfinished commands shared with this group.
    pub(super) unfinished: usize,
    /// The highest commit index that any of its voters has reported.
    pub(super) reached: LogIndex,
    /// The highest commit index reported from a log that has the known membership. Unlike `reached`, it names no entry
    /// that a forced membership has lost.
    pub(super) reached_by_members: LogIndex,
    /// The time of the last progress report.
    pub(super) reached_at: Time,
    /// The latest `HowFar` question, until a quorum has answered it.
    pub(super) inquiry: Option<Inquiry>,
    /// When `HowFar`, the question for the group's progress, was last sent. The group's voters report progress for a
    /// while after that.
    pub(super) inquired_at: Option<Time>,
}

/// An outstanding `HowFar` question to all voters of a group.
#[derive(Clone, Debug)]
pub(super) struct Inquiry {
    /// The question's serial number, which the answers repeat.
    pub(super) question: u64,
    /// The last log index of each voter that has answered.
    pub(super) lasts: BTreeMap<ReplicaId, LogIndex>,
}

/// The silence that a new primary assumes for each group: the group may have been unheard this long while commands that
/// depend on it executed. The longer the silence, the more progress a client may claim without proof.
const UNHEARD_NS: u64 = 24 * 3600 * 1_000_000_000;

impl Peer {
    pub(super) fn new(now: Time, members: &Membership) -> Self {
        Peer {
            target: first_voter(members),
            members: members.clone(),
            target_since: now,
            unanswered_since: None,
            redirected: None,
            unfinished: 0,
            reached: LogIndex::ZERO,
            reached_by_members: LogIndex::ZERO,
            reached_at: Time(now.0.saturating_sub(UNHEARD_NS)),
            inquiry: None,
            inquired_at: None,
        }
    }

    pub(super) fn was_forced(&self) -> bool {
        self.members.follows_force()
    }

    pub(super) fn target(&self) -> ReplicaId {
        self.target
    }

    /// Returns the replica to send a request to. Tries the next voter if the target has been silent for `patience_ms`.
    pub(super) fn ask(&mut self, now: Time, patience_ms: u64) -> ReplicaId {
        if self.unanswered_since.is_none() {
            self.unanswered_since = Some(now);
            self.target_since = now;
        } else if now.ms_since(self.target_since) >= patience_ms {
            self.aim(now, None);
        }
        self.target
    }

    /// Adopts a new membership. True if the target changed.
    pub(super) fn moved(&mut self, now: Time, members: &Membership) -> bool {
        self.members = members.clone();
        // The old members' answers say nothing about the new members.
        self.inquiry = None;
        self.inquired_at = None;
        self.reached_by_members = LogIndex::ZERO;
        let is_lost = !self.is_among_voters(self.target);
        if is_lost {
            self.target = first_voter(members);
            self.target_since = now;
        }
        is_lost
    }

    pub(super) fn voters(&self) -> Vec<ReplicaId> {
        self.members.voters().map(|voter| voter.replica).collect()
    }

    pub(super) fn is_voter(&self, replica: ReplicaId, incarnation: Incarnation) -> bool {
        self.members.is_voter(replica, incarnation)
    }

    fn is_among_voters(&self, replica: ReplicaId) -> bool {
        self.members.voters().any(|voter| voter.replica == replica)
    }

    pub(super) fn version(&self) -> u64 {
        self.members.version
    }

    pub(super) fn quorum_size(&self) -> usize {
        self.members.quorum_size()
    }

    /// True if no `HowFar` was sent within the last `interval_ms`.
    pub(super) fn last_inquired_before(&self, now: Time, interval_ms: u64) -> bool {
        self.inquired_at
            .is_none_or(|inquired_at| now.ms_since(inquired_at) >= interval_ms)
    }

    /// Records a message from the group's primary. True if the target changed and requests should be resent at once.
    pub(super) fn heard(&mut self, now: Time, from: ReplicaId, pause_ms: u64) -> bool {
        self.unanswered_since = None;
        std::mem::replace(&mut self.target, from) != from && self.may_redirect(now, pause_ms)
    }

    /// Allows one immediate resend per `pause_ms`. Two replicas that point at each other, or that both take themselves
    /// for primary, must not keep the network busy.
    fn may_redirect(&mut self, now: Time, pause_ms: u64) -> bool {
        let may = self
            .redirected
            .is_none_or(|redirected| now.ms_since(redirected) >= pause_ms);
        if may {
            self.redirected = Some(now);
        }
        may
    }

    /// A replica says that it is not primary. True if the questions should go to another at once.
    pub(super) fn not_primary(&mut self, now: Time, from: ReplicaId, hint: Option<ReplicaId>, pause_ms: u64) -> bool {
        if from != self.target {
            return false;
        }
        self.aim(now, hint.filter(|hint| *hint != from && self.is_among_voters(*hint)));
        self.may_redirect(now, pause_ms)
    }

    /// Makes `hint` the target or, without a hint, the next voter in turn.
    fn aim(&mut self, now: Time, hint: Option<ReplicaId>) {
        let voters = self.voters();
        let at = voters
            .iter()
            .position(|&voter| voter == self.target)
            .unwrap_or(voters.len() - 1);
        self.target = hint.unwrap_or(voters[(at + 1) % voters.len()]);
        self.target_since = now;
    }

    /// Counts one command as finished. A group without unfinished commands owes no answer.
    pub(super) fn release(&mut self) {
        self.unfinished -= 1;
        if self.unfinished == 0 {
            self.unanswered_since = None;
        }
    }

    pub(super) fn silent_since(&self) -> Option<Time> {
        self.unanswered_since
    }

    pub(super) fn is_silent(&self, now: Time, silence_ms: u64) -> bool {
        self.unanswered_since
            .is_some_and(|since| now.ms_since(since) >= silence_ms)
    }
}

/// The voter to ask first. There always is one: memberships without voters are rejected.
fn first_voter(members: &Membership) -> ReplicaId {
    members.voters().next().map_or(ReplicaId(0), |voter| voter.replica)
}
