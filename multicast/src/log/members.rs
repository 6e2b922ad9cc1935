//! Membership changes: one voter at a time, by a record that counts as soon as it is in a log.
//!
//! Any quorum before such a change shares a voter with any quorum after it. That is safe only while no two memberships
//! in use are two changes apart. So a primary waits until the previous change is committed, and until it has committed
//! an entry of its own ballot. Without the latter, another log could still hold an earlier primary's uncommitted
//! change.
//!
//! A group that has lost its quorum can be *forced*: an operator makes one replica, the *survivor*, its only voter,
//! without consensus. This file also has the primary's hand-over, and starts and ends its state transfers.

use std::sync::Arc;

use super::primary::Follower;
use super::{ROUND_MAX, Replicator, Role};
use crate::ids::{Ballot, Incarnation, LogIndex, ReplicaId};
use crate::membership::{ChangeRefused, ForceRefused, Member, MemberChange, MemberRole, Membership};
use crate::message::Message;
use crate::output::{Event, Output};
use crate::record::Record;
use crate::time::Time;

/// A learner that lacks more than this many entries does not become a voter.
const PROMOTE_LAG_MAX: u64 = 1000;

/// Heartbeats to wait before a failed state transfer is repeated.
const TRANSFER_PAUSE: u64 = 5;

/// The progress of a state transfer to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Transfer {
    /// No transfer has been started yet.
    Possible,
    UnderWay,
    /// A transfer has ended, and the next may not start before this time.
    NotBefore(Time),
}

impl Replicator {
    /// The membership that counts: the latest in the log, committed or not.
    pub(crate) fn membership(&self) -> &Arc<Membership> {
        self.memberships.latest()
    }

    /// The latest committed membership.
    pub(crate) fn committed_membership(&self) -> &Arc<Membership> {
        self.memberships.committed(self.committed)
    }

    /// The latest membership known to be committed. A removed replica's log lacks the later changes, yet others may
    /// still look for the group here.
    pub(crate) fn known_members(&self) -> &Membership {
        let own = self.committed_membership();
        self.expelled
            .as_ref()
            .filter(|others| others.version > own.version)
            .unwrap_or(own)
    }

    /// True if this replica may be elected, as far as it knows.
    pub(super) fn may_lead(&self) -> bool {
        self.expelled.is_none()
            && self.too_far_behind.is_none()
            && !self.is_stuck()
            && self.membership().is_voter(self.me, self.incarnation)
            && !self.is_older_than_forced(self.promised)
    }

    /// True if this ballot follows a forced membership that this log lacks. Such a replica must not lead: the voters
    /// that were given up may still be a quorum among themselves, and with a higher ballot they would undo all that the
    /// survivor has done since.
    pub(super) fn is_older_than_forced(&self, ballot: Ballot) -> bool {
        Ballot::forces_before(self.entries.last().ballot.round) < Ballot::forces_before(ballot.round)
    }

    /// Handles the news of a force like a peer's report of the forced ballot. See [`crate::Core::hear_force`].
    pub(crate) fn hear_force(&mut self, now: Time, number: u64) {
        self.now = now;
        self.see_round(Ballot::before_force(number));
    }

    pub(crate) fn is_expelled(&self) -> bool {
        self.expelled.is_some()
    }

    /// Updates clocks and followers. Called whenever the effective membership changes, and on becoming primary.
    pub(super) fn follow_membership(&mut self) {
        let membership = Arc::clone(self.memberships.latest());
        self.clocks.follow(&membership, self.me);

        // A replica that was removed may have been added again.
        let is_back = |by: &Membership| membership.version > by.version && membership.has(self.me, self.incarnation);
        if self.expelled.as_ref().is_some_and(is_back) {
            self.expelled = None;
        }

        // On a primary, the members that stay keep their replication progress.
        let (me, now, committed) = (self.me, self.now, self.committed);
        let end = self.entries.last().index.next();
        let Role::Primary(primary) = &mut self.role else { return };
        let mut known = std::mem::take(&mut primary.followers);
        for member in membership.members.iter().filter(|member| member.replica != me) {
            let is_same = |follower: &Follower| {
                follower.member.replica == member.replica && follower.member.incarnation == member.incarnation
            };
            let follower = match known.iter().position(is_same) {
                Some(at) => known.swap_remove(at).with_role(member.role),
                // Assume that the voter has the same log; if not, it refuses the append.
                None if member.is_voter() => Follower::new(*member, end, now),
                None => Follower::new(*member, committed.next(), Time::default()),
            };
            primary.followers.push(follower);
        }

        let own = usize::from(membership.is_voter(me, self.incarnation));
        primary.choose_spares(membership.quorum_size().saturating_sub(own));
    }

    /// Handles a committed membership reported by another replica. If it shows that this replica was removed, the
    /// replica becomes *expelled*, and stops leading and voting. Otherwise a newer membership only tells it whom else
    /// to ask.
    pub(crate) fn handle_members(&mut self, members: &Membership) {
        // Only a higher version in the local log refutes the report. An uncommitted membership of the same version may
        // have been superseded by the reported one.
        let is_refuted =
            self.membership().version > members.version && self.membership().has(self.me, self.incarnation);
        let is_news = members.version > self.committed_membership().version
            && !is_refuted
            && self.expelled.as_ref().is_none_or(|by| by.version < members.version)
            && !members.has(self.me, self.incarnation);
        if !is_news {
            let heard_of = self.heard_of.as_ref().unwrap_or(self.committed_membership()).version;
            if members.version > heard_of {
                self.heard_of = Some(members.clone());
            }
            return;
        }

        self.expelled = Some(members.clone());
        self.outputs.push_back(Output::Event(Event::Expelled {
            version: members.version,
        }));
        if !matches!(self.role, Role::Follower) {
            self.become_follower(None);
        }
    }

    /// Logs a change, as primary. Returns the entry's index.
    pub(crate) fn change_membership(&mut self, now: Time, change: MemberChange) -> Result<LogIndex, ChangeRefused> {
        self.now = now;
        let Role::Primary(primary) = &self.role else {
            return Err(ChangeRefused::NotPrimary {
                hint: self.primary(now),
            });
        };
        if self.committed < primary.start {
            return Err(ChangeRefused::NotReady);
        }
        if self.memberships.is_changing(self.committed) {
            return Err(ChangeRefused::UnderWay);
        }

        let next = self.membership().changed(change)?;
        if let MemberChange::Promote { replica } = change {
            self.check_promotion(replica)?;
        }
        let before = self.membership();
        let is_other = before.voters().count() != next.voters().count();
        if is_other {
            self.check_quorum_of(&next)?;
        }

        let appended = self.append(Record::Config {
            membership: Arc::new(next),
        });
        // If the primary removes itself, the remaining quorum may already have entries that are not yet committed.
        self.advance_committed();
        appended.ok_or(ChangeRefused::NotPrimary { hint: None })
    }

    fn follower(&self, replica: ReplicaId) -> Option<&Follower> {
        let Role::Primary(primary) = &self.role else {
            return None;
        };
        primary
            .followers
            .iter()
            .find(|follower| follower.member.replica == replica)
    }

    /// Fails unless the learner has answered recently and is nearly up to date.
    fn check_promotion(&self, replica: ReplicaId) -> Result<(), ChangeRefused> {
        let follower = self.follower(replica).ok_or(ChangeRefused::NotAMember(replica))?;
        if self.now.ms_since(follower.heard) >= 3 * self.timing.heartbeat_ms {
            return Err(ChangeRefused::Silent(replica));
        }
        let behind = self.committed.0.saturating_sub(follower.matched.0);
        // The learner must have the latest membership: a former voter would otherwise still believe its removal.
        let is_lagging = behind > PROMOTE_LAG_MAX || follower.matched < self.memberships.latest_at();
        if is_lagging {
            Err(ChangeRefused::Lagging { behind })
        } else {
            Ok(())
        }
    }

    /// Fails unless a quorum of `membership` answers. A membership counts from the moment it is logged, so without a
    /// quorum the group could not even undo the change.
    fn check_quorum_of(&self, membership: &Membership) -> Result<(), ChangeRefused> {
        let has_quorum = |counts: &dyn Fn(&Follower) -> bool| {
            let is_counted = |voter: &&Member| {
                let of = self
                    .follower(voter.replica)
                    .filter(|follower| follower.member.incarnation == voter.incarnation);
                voter.replica == self.me || of.is_some_and(counts)
            };
            membership.voters().filter(is_counted).count() >= membership.quorum_size()
        };
        let may_be_up = |follower: &Follower| self.now.ms_since(follower.heard) < self.timing.election_timeout_ms;

        if !has_quorum(&may_be_up) {
            return Err(ChangeRefused::NoQuorumLeft);
        }
        // Right after an election, a dead voter has not timed out yet.
        if !has_quorum(&|follower| may_be_up(follower) && follower.has_answered) {
            return Err(ChangeRefused::NotReady);
        }
        Ok(())
    }

    /// The primary's automatic changes: replaces voters that lost their disks, and promotes joining members.
    pub(super) fn maintain_membership(&mut self) {
        let Role::Primary(primary) = &self.role else { return };
        let (now, patience_ms) = (self.now, self.timing.election_timeout_ms);
        let lost_disk = primary.followers.iter().find_map(|follower| {
            let (incarnation, since) = follower.other_disk.filter(|_| self.auto_replace)?;
            let replica = follower.member.replica;
            (now.ms_since(since) >= patience_ms).then_some(MemberChange::Replace { replica, incarnation })
        });
        let joining = primary.followers.iter().find_map(|follower| {
            let Member { replica, role, .. } = follower.member;
            let is_ready = role == MemberRole::Joining && self.check_promotion(replica).is_ok();
            is_ready.then_some(MemberChange::Promote { replica })
        });
        if let Some(change) = lost_disk.or(joining) {
            // A refused change is retried at the next heartbeat.
            let _ = self.change_membership(now, change);
        }
    }

    /// Steps down once this primary's removal from the voters is committed.
    pub(super) fn leave_if_removed(&mut self) {
        let is_voter = self.membership().is_voter(self.me, self.incarnation);
        if is_voter || self.memberships.is_changing(self.committed) {
            return;
        }
        // Let the others learn of the commit first.
        self.send_appends();
        self.hand_over(self.now);
        self.become_follower(None);
    }

    /// Asks the most advanced live voter to take over at once, and returns it. Until it does, or an election timeout
    /// has passed, this primary declines new commands.
    pub(crate) fn hand_over(&mut self, now: Time) -> Option<ReplicaId> {
        self.now = now;
        let timeout_ms = self.timing.election_timeout_ms;
        let Role::Primary(primary) = &mut self.role else {
            return None;
        };
        let voters = primary.followers.iter().filter(|follower| follower.member.is_voter());
        let heard =
            voters.filter(|follower| now.ms_since(follower.heard) < timeout_ms && follower.other_disk.is_none());
        // Ties go to the voter that the operator prefers.
        let target = heard.rev().max_by_key(|follower| follower.matched)?.member.replica;

        primary.handing_over = Some((target, now.after_ms(timeout_ms)));
        let ballot = primary.ballot;
        self.send_appends();
        self.send(target, Message::TakeOver { ballot });
        Some(target)
    }

    /// The voter that is about to take over, if any.
    pub(crate) fn handing_over(&self, now: Time) -> Option<ReplicaId> {
        let Role::Primary(primary) = &self.role else {
            return None;
        };
        primary
            .handing_over
            .filter(|(_, until)| *until > now)
            .map(|(target, _)| target)
    }

    /// Makes this replica the group's only voter, without consensus. See [`crate::Core::force_membership`].
    pub(crate) fn force_membership(&mut self, now: Time, keep: &[ReplicaId]) -> Result<LogIndex, ForceRefused> {
        self.now = now;
        if self.primary(now).is_some() {
            return Err(ForceRefused::GroupLives);
        }
        let membership = self.membership();
        let own = membership
            .member(self.me)
            .filter(|member| member.incarnation == self.incarnation);
        let own = *own.ok_or(ForceRefused::NotAMember)?;

        let highest_round = self.promised.round.max(self.round_seen);
        let round = highest_round.saturating_add(Ballot::FORCED_ROUNDS);
        // This replica may have heard of forces that its log lacks, whose generations must not share a number with
        // the new one.
        let forced = membership.forced(own, keep).numbered_from(Ballot::forces_before(round));
        if round > ROUND_MAX || forced.version <= membership.version {
            return Err(ForceRefused::Exhausted);
        }

        let ballot = Ballot {
            round,
            owner: Some(self.me),
        };
        self.expelled = None;
        self.promised = ballot;
        self.disk.promise(ballot);
        let first = self.first_record();
        self.start_ballot(
            ballot,
            Record::Config {
                membership: Arc::new(forced),
            },
        );
        // An empty log lacks the level at which the group was founded.
        if matches!(first, Record::Level { .. }) {
            self.append(first);
        }
        Ok(self.entries.last().index)
    }

    /// Starts a state transfer to a follower that needs dropped entries, unless one is running or has just ended.
    pub(super) fn offer_transfer(&mut self, replica: ReplicaId, from: LogIndex) {
        let (now, applied) = (self.now, self.applied);
        let Role::Primary(primary) = &mut self.role else { return };
        let mut followers = primary.followers.iter_mut();
        let Some(follower) = followers.find(|follower| follower.member.replica == replica) else {
            return;
        };
        if !std::mem::replace(&mut follower.beyond_help, true) {
            self.outputs
                .push_back(Output::Event(Event::FollowerNeedsTransfer { replica, from }));
        }

        let may_send = match follower.transfer {
            Transfer::Possible => true,
            Transfer::UnderWay => false,
            Transfer::NotBefore(time) => time <= now,
        };
        if may_send {
            follower.send_copy(applied);
            let incarnation: Incarnation = follower.member.incarnation;
            self.outputs.push_back(Output::TransferState {
                to: replica,
                incarnation,
            });
        }
    }

    /// Ends a state transfer. `installed` is the index that the follower has now, or `None` on failure.
    pub(crate) fn transfer_ended(&mut self, now: Time, replica: ReplicaId, installed: Option<LogIndex>) {
        self.now = now;
        let (last, first) = (self.entries.last().index, self.first_on_disk);
        let pause_ms = TRANSFER_PAUSE * self.timing.heartbeat_ms;
        let Role::Primary(primary) = &mut self.role else { return };
        let mut followers = primary.followers.iter_mut();
        let Some(follower) = followers.find(|follower| follower.member.replica == replica) else {
            return;
        };
        if follower.transfer != Transfer::UnderWay {
            return;
        }

        follower.transfer = Transfer::NotBefore(now.after_ms(pause_ms));
        follower.awaits = follower.awaits.filter(|_| installed.is_some());
        // Replication resumes after the installed entry, if this log still has it.
        if let Some(index) = installed.filter(|&index| index >= first && index <= last && index > follower.matched) {
            follower.search_at(index.next());
        }
    }
}
