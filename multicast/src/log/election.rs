//! How a voter becomes primary.
//!
//! 1. A voter that hears no primary *probes* (a pre-vote): it asks whether the others miss the primary too. This
//!    promises nothing, so a voter that was cut off or restarted does not depose a primary that works.
//! 2. With a quorum willing, the voter chooses a ballot above all that it knows, makes its own promise durable, and
//!    *campaigns*: it asks the others for their promises.
//! 3. Voters promise, durably, and report where their logs end. The most advanced log of the quorum holds every
//!    committed entry. A candidate whose log is behind *fetches* that log from its owner, who has promised and so does
//!    not change it.
//! 4. The candidate is then primary, and starts the ballot with a `Noop`.
//!
//! A voter is identified by its node and its *incarnation*, which changes with its disk. A *forced* membership is one
//! that an operator has imposed on a group without a quorum. An *expelled* replica has heard that it was removed.

use std::collections::{BTreeMap, BTreeSet};

use super::entries::Slot;
use super::{DeferredAction, ROUND_MAX, ReadPurpose, Replicator, Role};
use crate::ids::{Ballot, Incarnation, Level, LogIndex, ReplicaId};
use crate::membership::{Member, Membership};
use crate::message::Message;
use crate::output::{Event, Output};
use crate::record::{Entry, Position, Record};
use crate::time::Time;

/// The state of a voter during step 1.
#[derive(Clone, Debug)]
pub(super) struct Probing {
    ballot: Ballot,
    /// The replicas that would follow this voter, itself included.
    willing: BTreeSet<(ReplicaId, Incarnation)>,
    /// When to ask again: at the start of a cluster the others may not be there yet.
    pub(super) retry_due: Time,
}

/// The state of a voter during steps 2 and 3.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    ballot: Ballot,
    /// All promises received, each with the end of its sender's log. Only those of voters in the membership count.
    promises: BTreeMap<ReplicaId, (Incarnation, Position)>,
    fetching: Option<FetchProgress>,
    /// When to repeat unanswered requests.
    pub(super) retry_due: Time,
}

/// A candidate's progress in fetching another voter's log.
#[derive(Clone, Copy, Debug)]
struct FetchProgress {
    from: ReplicaId,
    /// The candidate has that log up to this index.
    after: LogIndex,
    /// The end of that log.
    until: Position,
}

impl Replicator {
    pub(super) fn become_probing(&mut self) {
        let ballot = self.next_ballot();
        self.expect_primary();
        let retry_due = self.now.after_ms(self.timing.heartbeat_ms);
        if matches!(self.role, Role::Follower) && self.primary.is_some() {
            self.outputs
                .push_back(Output::Event(Event::BecameFollower { primary: None }));
        }
        self.role = Role::Probing(Probing {
            ballot,
            willing: BTreeSet::from([(self.me, self.incarnation)]),
            retry_due,
        });
        self.send_probe(ballot);
        self.campaign_if_wanted();
    }

    /// Asks whether this replica is still a member, when it may not lead and hears no primary: removals are only
    /// reported on request. The probe names the committed membership, since no other replica may have the rest of this
    /// log. The voters that this replica knows may all have been removed before it, so the members of any later
    /// membership that it has heard of are asked too.
    pub(super) fn ask_whether_member(&mut self) {
        self.expect_primary();
        let members = self.committed_membership();
        if self.expelled.is_none() && members.has(self.me, self.incarnation) {
            let (ballot, version, incarnation) = (self.next_ballot(), members.version, self.incarnation);
            let later = self
                .heard_of
                .iter()
                .flat_map(|later| &later.members)
                .map(|member| member.replica);
            let later: Vec<ReplicaId> = later
                .filter(|id| *id != self.me && members.member(*id).is_none())
                .collect();
            // After a forced membership, the survivor (the owner of the forced ballot) may be the only replica that
            // knows of it, and may not be among those asked so far.
            let is_asked = |id: &ReplicaId| later.contains(id) || self.other_voters().contains(id);
            let survivor = self
                .promised
                .owner
                .filter(|id| self.is_older_than_forced(self.promised) && !is_asked(id));
            let probe = Message::Probe {
                ballot,
                incarnation,
                version,
            };
            self.send_to_others(&probe);
            later
                .into_iter()
                .chain(survivor)
                .for_each(|replica| self.send(replica, probe.clone()));
        }
    }

    pub(super) fn probing_timeout(&mut self) {
        if !self.may_lead() {
            return self.become_follower(None);
        }
        if self.now >= self.election_due {
            return self.become_probing();
        }
        let Role::Probing(probing) = &mut self.role else { return };
        if self.now >= probing.retry_due {
            probing.retry_due = self.now.after_ms(self.timing.heartbeat_ms);
            let ballot = probing.ballot;
            self.send_probe(ballot);
        }
    }

    fn send_probe(&mut self, ballot: Ballot) {
        let (incarnation, version) = (self.incarnation, self.membership().version);
        self.send_to_others(&Message::Probe {
            ballot,
            incarnation,
            version,
        });
    }

    /// Answers a probe. A sender that is no longer a voter gets the membership instead of a vote. `version` is that of
    /// the sender's membership.
    pub(super) fn handle_probe(&mut self, from: ReplicaId, ballot: Ballot, incarnation: Incarnation, version: u64) {
        // A removed replica ignores campaigns, so it must pass on the membership that removed it.
        let members = self.known_members();
        // A sender that knows a later membership than this voter may be a member of it. Of two memberships with the
        // same version, the committed one counts.
        let is_stranger = !members.has(from, incarnation);
        if (members.version > version && !members.is_voter(from, incarnation))
            || (members.version == version && is_stranger)
        {
            let members = Membership::clone(members);
            return self.send(from, Message::Members(members));
        }

        let primary_works = match &self.role {
            Role::Primary(_) => true,
            // If the primary itself asks, it has restarted.
            Role::Follower | Role::Probing(_) | Role::Candidate(_) => {
                self.primary != Some(from)
                    && self
                        .primary_heard
                        .is_some_and(|heard| self.now.ms_since(heard) < self.timing.election_timeout_ms)
            }
        };
        let (promised, incarnation) = (self.promised, self.incarnation);
        self.send(
            from,
            Message::ProbeAnswer {
                ballot,
                willing: !primary_works,
                promised,
                incarnation,
            },
        );
    }

    /// Counts a positive answer to this voter's probe.
    pub(super) fn handle_willing(&mut self, from: ReplicaId, ballot: Ballot, incarnation: Incarnation) {
        if let Role::Probing(probing) = &mut self.role
            && probing.ballot == ballot
        {
            probing.willing.insert((from, incarnation));
            self.campaign_if_wanted();
        }
    }

    /// Starts a campaign if a quorum has answered the probe positively.
    fn campaign_if_wanted(&mut self) {
        let Role::Probing(probing) = &self.role else { return };
        let membership = self.membership();
        let willing = membership
            .voters()
            .filter(|voter| probing.willing.contains(&(voter.replica, voter.incarnation)));
        if willing.count() >= membership.quorum_size() {
            self.become_candidate();
        }
    }

    pub(super) fn become_candidate(&mut self) {
        let ballot = self.next_ballot();
        self.promised = ballot;
        self.disk.promise(ballot);
        self.expect_primary();
        let retry_due = self.now.after_ms(self.timing.heartbeat_ms);
        self.role = Role::Candidate(Candidate {
            ballot,
            promises: BTreeMap::new(),
            fetching: None,
            retry_due,
        });

        // The promise must be durable first, so that this voter cannot use the same ballot again after a restart.
        for voter in self.other_voters() {
            self.send_when_durable(voter, Message::Campaign { ballot });
        }
        if let Some(DeferredAction::OwnPromise(ballot)) = self.disk.hold_back(DeferredAction::OwnPromise(ballot)) {
            self.own_promise_is_durable(ballot);
        }
    }

    pub(super) fn own_promise_is_durable(&mut self, ballot: Ballot) {
        let last = self.entries.last();
        self.handle_promise((self.me, self.incarnation), ballot, last);
    }

    pub(super) fn handle_campaign(&mut self, from: ReplicaId, ballot: Ballot) {
        if ballot.owner != Some(from) || ballot.round > ROUND_MAX {
            return self.ignore(from, "campaign in a ballot that is out of range or not the sender's");
        }
        if self.expelled.is_some() {
            return;
        }
        if ballot < self.promised {
            let promised = self.promised;
            return self.send_when_durable(from, Message::Outbid { promised });
        }

        if ballot > self.promised {
            self.promised = ballot;
            self.disk.promise(ballot);
            self.clock_sent = None;
            self.become_follower(None);
        }

        // A new primary takes no commands until it knows the clocks of a quorum.
        self.send_clock(from);
        let (last, incarnation) = (self.entries.last(), self.incarnation);
        self.send_when_durable(
            from,
            Message::Promise {
                ballot,
                last,
                incarnation,
            },
        );
    }

    pub(super) fn handle_promise(&mut self, from: (ReplicaId, Incarnation), ballot: Ballot, last: Position) {
        let Role::Candidate(candidate) = &mut self.role else {
            return;
        };
        if candidate.ballot != ballot {
            return;
        }
        candidate.promises.insert(from.0, (from.1, last));
        if candidate.fetching.is_none() {
            self.lead_if_promised();
        }
    }

    /// The first record of a ballot. The very first entry of a log says at which level the group was founded, so that
    /// this does not depend on what any other replica's configuration says by now.
    pub(super) fn first_record(&self) -> Record {
        let level = self.founding_level;
        let is_founding = self.entries.last().index == LogIndex::ZERO && level > Level::FIRST;
        if is_founding {
            Record::Level { level }
        } else {
            Record::Noop
        }
    }

    /// Becomes primary if a quorum of the voters named by the local log has promised and none of them has a more
    /// advanced log. A fetched log may name other voters, who must then be asked too.
    fn lead_if_promised(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        // The candidate's own promise is required, and binds it only once durable.
        if !candidate.promises.contains_key(&self.me) {
            return;
        }
        if !self.may_lead() {
            return self.abandon_campaign();
        }

        let membership = self.memberships.latest();
        let promised = |voter: &Member| {
            let (incarnation, position) = candidate.promises.get(&voter.replica)?;
            (*incarnation == voter.incarnation).then_some((*position, voter.replica))
        };
        let promises: Vec<(Position, ReplicaId)> = membership.voters().filter_map(promised).collect();
        if promises.len() < membership.quorum_size() {
            return;
        }

        let (ballot, own) = (candidate.ballot, self.entries.last());
        let best = promises.into_iter().filter(|(position, _)| *position > own).max();
        #[cfg(feature = "explore")]
        let best = best.filter(|_| self.planted != Some(crate::planted::Planted::OwnLogWins));
        let Some((until, from)) = best else {
            return self.start_ballot(ballot, self.first_record());
        };

        // Resume an earlier campaign's fetch of the same log, if the last entry fetched is still here: logs that have
        // an entry in common agree up to it. Otherwise only the committed entries are known to agree.
        let is_valid = |(end, reached): &(Position, Position)| {
            *end == until && self.entries.position(reached.index) == Some(*reached)
        };
        let after = self
            .fetched
            .filter(is_valid)
            .map_or(self.committed, |(_, at)| at.index.max(self.committed));
        let Role::Candidate(candidate) = &mut self.role else {
            return;
        };
        candidate.fetching = Some(FetchProgress { from, after, until });
        self.fetch();
    }

    fn fetch(&mut self) {
        let Role::Candidate(candidate) = &mut self.role else {
            return;
        };
        candidate.retry_due = self.now.after_ms(self.timing.heartbeat_ms);
        if let Some(fetching) = candidate.fetching {
            let ballot = candidate.ballot;
            self.send(
                fetching.from,
                Message::Fetch {
                    ballot,
                    after: fetching.after,
                },
            );
        }
    }

    /// Sends the candidate to which this voter has promised a batch of the entries after `after`, from memory or disk.
    pub(super) fn handle_fetch(&mut self, from: ReplicaId, ballot: Ballot, after: LogIndex) {
        if ballot != self.promised || ballot.owner != Some(from) {
            return;
        }
        // If the candidate needs entries that were dropped here, it sees that from the first entry it gets.
        let after = after.max(LogIndex(self.first_on_disk.0 - 1));
        let first = LogIndex(after.0.saturating_add(1));
        let entries = self.entries.batch(first, self.limits.append_batch_bytes);
        if !entries.is_empty() {
            self.send(from, Message::Fetched { ballot, after, entries });
        } else if self.reading.is_none() && first <= self.entries.last().index {
            self.read_log(
                ReadPurpose::Candidate {
                    candidate: from,
                    ballot,
                    after,
                },
                first,
            );
        }
    }

    /// Takes a batch of the log that this candidate is fetching, and then asks for the next batch or tries to lead.
    pub(super) fn handle_fetched(&mut self, from: ReplicaId, ballot: Ballot, after: LogIndex, entries: Vec<Entry>) {
        let Role::Candidate(candidate) = &self.role else { return };
        let Some(fetching) = candidate.fetching else { return };
        if candidate.ballot != ballot || fetching.from != from || after < fetching.after {
            return;
        }

        let first = entries.first().map(|entry| entry.position());
        // The sender starts later than asked if it has dropped entries. The local log must then already have the first
        // entry of the batch, which proves that the logs agree up to there.
        let agrees = first.is_some_and(|first| {
            let follows = first.index.0.checked_sub(1) == Some(after.0);
            let is_known = first.index <= self.committed || self.entries.position(first.index) == Some(first);
            follows && (after == fetching.after || is_known)
        });
        if !agrees {
            if let Some(first) = first {
                self.become_too_far_behind(first.index);
            }
            return self.abandon_campaign();
        }

        let Some(reached) = self.take_entries(from, after, entries) else {
            return;
        };
        if reached >= fetching.until.index {
            // The candidate may lead only with exactly the log that the promise described.
            if self.entries.last() != fetching.until {
                return self.abandon_campaign();
            }
            let Role::Candidate(candidate) = &mut self.role else {
                return;
            };
            candidate.fetching = None;
            // The fetched log may name other voters, whose promises are needed too.
            self.ask_silent_voters();
            return self.lead_if_promised();
        }

        self.fetched = self.entries.position(reached).map(|reached| (fetching.until, reached));
        let Role::Candidate(candidate) = &mut self.role else {
            return;
        };
        candidate.fetching = Some(FetchProgress {
            after: reached,
            ..fetching
        });
        self.fetch();
    }

    /// Gives up a campaign that cannot succeed, and backs off so that others can win.
    fn abandon_campaign(&mut self) {
        self.become_follower(None);
        self.election_due = self.election_due.after_ms(2 * self.timing.election_timeout_ms);
    }

    /// Brings the log in line with entries that follow `after`, where both logs are known to agree. Returns the last
    /// entry's index, or `None` if they are invalid.
    pub(super) fn take_entries(&mut self, from: ReplicaId, after: LogIndex, entries: Vec<Entry>) -> Option<LogIndex> {
        let dense = entries
            .iter()
            .zip(after.0 + 1..)
            .all(|(entry, index)| entry.index.0 == index);
        if !dense || entries.iter().any(|entry| entry.ballot > self.promised) {
            self.ignore(from, "entries with a gap, or above the promised ballot");
            return None;
        }

        let reached = LogIndex(after.0 + entries.len() as u64);
        let is_new = |entry: &Entry| {
            let known = self.entries.position(entry.index);
            entry.index > self.committed && known != Some(entry.position())
        };
        let first_new = entries.iter().position(is_new).unwrap_or(entries.len());
        let new: Result<Vec<Slot>, _> = entries.into_iter().skip(first_new).map(Slot::decode).collect();
        let Ok(new) = new else {
            self.ignore(from, "entries that cannot be decoded");
            return None;
        };

        // Truncate only at an entry that differs: a repeated or delayed message must not remove later entries.
        let Some(first) = new.first().map(|slot| slot.entry.index) else {
            return Some(reached);
        };
        if first <= self.entries.last().index {
            self.truncate_from(first);
        }
        for slot in new {
            self.push(slot);
        }
        Some(reached)
    }

    pub(super) fn candidate_timeout(&mut self) {
        if self.now >= self.election_due {
            return self.become_follower(None);
        }
        let Role::Candidate(candidate) = &mut self.role else {
            return;
        };
        if self.now < candidate.retry_due {
            return;
        }
        candidate.retry_due = self.now.after_ms(self.timing.heartbeat_ms);
        if candidate.fetching.is_some() {
            return self.fetch();
        }
        if !self.may_lead() {
            return self.become_follower(None);
        }
        self.ask_silent_voters();
    }

    /// Sends `Campaign` to the voters that have not promised, provided that the candidate's own promise is durable.
    fn ask_silent_voters(&mut self) {
        let Role::Candidate(candidate) = &self.role else { return };
        if !candidate.promises.contains_key(&self.me) {
            return;
        }
        let ballot = candidate.ballot;
        let mut silent = self.other_voters();
        silent.retain(|voter| !candidate.promises.contains_key(voter));
        for voter in silent {
            self.send(voter, Message::Campaign { ballot });
        }
    }

    pub(super) fn handle_outbid(&mut self, from: ReplicaId, promised: Ballot) {
        if promised.round > ROUND_MAX {
            return self.ignore(from, "promised ballot is out of range");
        }
        self.see_round(promised);
        let own = match &self.role {
            Role::Candidate(candidate) => Some(candidate.ballot),
            Role::Primary(primary) => Some(primary.ballot),
            Role::Follower | Role::Probing(_) => None,
        };
        if own.is_some_and(|own| own < promised) {
            self.become_follower(None);
        }
    }

    /// Campaigns at once, at the current primary's request.
    pub(super) fn handle_take_over(&mut self, from: ReplicaId, ballot: Ballot) {
        let is_current = ballot == self.promised && ballot.owner == Some(from);
        if is_current && matches!(self.role, Role::Follower) && self.may_lead() {
            self.become_candidate();
        }
    }

    /// Notes a ballot that a peer has reported, so that the next campaign exceeds it.
    pub(super) fn see_round(&mut self, ballot: Ballot) {
        if ballot.round > ROUND_MAX {
            return;
        }
        self.round_seen = self.round_seen.max(ballot.round);
        // The group was forced, and this log lacks the forced membership. Promising the ballot keeps this replica from
        // leading, also after a restart; see `may_lead`.
        if ballot > self.promised && self.is_older_than_forced(ballot) {
            self.promise_at_least(ballot);
            self.become_follower(None);
        }
    }

    fn next_ballot(&self) -> Ballot {
        Ballot {
            round: self.promised.round.max(self.round_seen) + 1,
            owner: Some(self.me),
        }
    }
}
