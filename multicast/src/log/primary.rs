//! The primary's side of replication: pipelined appends, commits, detecting a lost quorum, and handover.
//!
//! The primary sends entries without waiting for earlier ones to be acknowledged, up to a window of bytes per follower.
//! A follower is in one of these situations:
//!
//! - Normally it gets new entries at once, from memory, or from disk if it lags.
//! - After it has refused an append, the primary is *searching* for the last entry that both logs share. It sends only
//!   empty appends, and goes further back with each refusal.
//! - A voter beyond the fastest quorum is *spare*. Each append costs a flush and no commit waits for a spare voter or a
//!   learner, so their entries are *gathered*: held back briefly to form larger batches.
//! - If the entries that it needs were dropped, it is *beyond help* from the log, and gets a state transfer.

use std::collections::VecDeque;

use super::entries::Entries;
use super::members::Transfer;
use super::pacing::Pace;
use super::{ReadPurpose, Replicator, Role};
use crate::config::Timing;
use crate::core::{DeferrableInputs, FollowerStatus};
use crate::ids::{Ballot, Incarnation, LogIndex, ReplicaId};
use crate::membership::{Member, MemberRole};
use crate::message::Message;
use crate::output::{Event, Output};
use crate::record::{Entry, Position, Record};
use crate::time::Time;

/// A follower has a backlog if its unacknowledged bytes exceed the window divided by this: by default 32 KiB.
const BACKLOG_SHARE: usize = 256;
/// With this many appends unacknowledged, a learner is far away or overloaded. It gets fewer and larger appends, even
/// if its readers wait.
const LEARNER_APPENDS: usize = 4;

#[derive(Clone, Debug)]
pub(super) struct Primary {
    pub(super) ballot: Ballot,
    /// The entry that started the ballot. This primary commits no earlier entry until this one is on a quorum.
    pub(super) start: LogIndex,
    pub(super) followers: Vec<Follower>,
    pub(super) heartbeat_due: Time,
    /// The voter that was asked to take over, and until when commands are declined for it.
    pub(super) handing_over: Option<(ReplicaId, Time)>,
    /// Since when a new commit index has been waiting to be sent along with further entries.
    commit_unsent_since: Option<Time>,
    /// The preferred primary, and since when it is up to date.
    preferred_since: Option<(ReplicaId, Time)>,
    /// The local durable index, and since when it has been stuck behind the commit index.
    flushed: (LogIndex, Time),
    /// Reading entries back from disk failed; no retry until the next heartbeat.
    read_failed: bool,
    /// The entries up to here are not held back to form batches.
    urgent_through: LogIndex,
}

/// A follower's replication progress.
#[derive(Clone, Debug)]
pub(super) struct Follower {
    pub(super) member: Member,
    /// The follower's log on disk equals the primary's up to this index.
    pub(super) matched: LogIndex,
    /// The next entry to send.
    next: LogIndex,
    /// The position before `next`, for when that entry is no longer in memory. Valid only if its index fits.
    anchor: Position,
    /// The point where the follower's log diverges is unknown, so only empty appends are sent.
    searching: bool,
    /// Last index and bytes of each append that it has not acknowledged.
    unacknowledged: VecDeque<(LogIndex, usize)>,
    unacknowledged_bytes: usize,
    /// The commit index in the last append.
    committed_sent: LogIndex,
    /// Commits do not wait for this voter at present, as enough others are as fast.
    is_spare: bool,
    /// When the follower was last sent entries.
    served: Option<Time>,
    /// Its entries are held back until this time, to form a larger batch.
    gathering: Option<Time>,
    /// The rate limit on appends, which applies only to a learner.
    pub(super) pace: Pace,
    /// The follower needs entries that were dropped, and this has been reported.
    pub(super) beyond_help: bool,
    /// The progress of its state transfer.
    pub(super) transfer: Transfer,
    /// The log must be kept from this index on, so that the follower can continue after its state transfer.
    pub(super) awaits: Option<LogIndex>,
    /// Another incarnation that answers in this member's place, and since when.
    pub(super) other_disk: Option<(Incarnation, Time)>,
    /// When it was last sent anything; `None`: send something at once.
    sent: Option<Time>,
    /// When the follower last answered. A voter that has not answered yet counts as heard at this primary's election.
    pub(super) heard: Time,
    /// The follower has answered in this ballot.
    pub(super) has_answered: bool,
}

impl Follower {
    pub(super) fn new(member: Member, next: LogIndex, heard: Time) -> Self {
        Follower {
            member,
            matched: LogIndex::ZERO,
            next,
            anchor: Position::default(),
            searching: false,
            unacknowledged: VecDeque::new(),
            unacknowledged_bytes: 0,
            committed_sent: LogIndex::ZERO,
            is_spare: false,
            served: None,
            gathering: None,
            pace: Pace::default(),
            beyond_help: false,
            transfer: Transfer::Possible,
            awaits: None,
            other_disk: None,
            sent: None,
            heard,
            has_answered: false,
        }
    }

    pub(super) fn with_role(mut self, role: MemberRole) -> Self {
        self.member.role = role;
        self
    }

    /// Starts probing whether the follower has the entry before `next`.
    pub(super) fn search_at(&mut self, next: LogIndex) {
        self.restart_at(next);
        (self.searching, self.sent) = (true, None);
    }

    /// Records the start of a state transfer at index `from` or later.
    pub(super) fn send_copy(&mut self, from: LogIndex) {
        (self.transfer, self.awaits) = (Transfer::UnderWay, Some(from));
    }

    /// Records that the follower has the log up to `matched`, and frees that part of its window.
    fn acknowledge(&mut self, matched: LogIndex) {
        self.matched = self.matched.max(matched);
        self.awaits = self.awaits.filter(|&from| self.matched < from);
        while let Some(&(last, bytes)) = self.unacknowledged.front() {
            if last > self.matched {
                break;
            }
            self.unacknowledged.pop_front();
            self.unacknowledged_bytes -= bytes;
        }
    }

    /// The position before `next`, as far as it is known here.
    fn previous(&self, log: &Entries) -> Option<Position> {
        let before = LogIndex(self.next.0 - 1);
        log.position(before)
            .or(Some(self.anchor).filter(|anchor| anchor.index == before))
    }

    /// Decides for how long the entries up to `last` are held back.
    fn gather(&mut self, last: LogIndex, now: Time, timing: &Timing) {
        let is_learner = self.member.role == MemberRole::Learner;
        let after_last_append = |pause_ms| self.served.map(|served| served.after_ms(pause_ms));
        let until = if is_learner && self.unacknowledged.len() >= LEARNER_APPENDS {
            after_last_append(timing.learner_ms)
        } else if is_learner {
            self.pace.next_append(now, timing)
        } else {
            after_last_append(timing.spare_ms).filter(|_| self.is_spare)
        };

        self.gathering = until.filter(|&until| self.next <= last && until > now);
    }

    /// Forgets all appends in flight, and continues at `next`.
    fn restart_at(&mut self, next: LogIndex) {
        self.next = next;
        self.unacknowledged.clear();
        self.unacknowledged_bytes = 0;
        (self.served, self.gathering) = (None, None);
    }
}

impl Primary {
    /// The lowest `matched` of the followers that responded recently and need no state transfer.
    pub(super) fn slowest_live_match(&self, now: Time, patience_ms: u64) -> Option<LogIndex> {
        let is_there = |follower: &&Follower| !follower.beyond_help && now.ms_since(follower.heard) < patience_ms;
        self.followers
            .iter()
            .filter(is_there)
            .map(|follower| follower.matched)
            .min()
    }

    /// Whether to send the commit index without entries now. A single commit with nothing else in flight is sent at
    /// once, so that waiters on followers proceed. Otherwise it goes with the next entries, or alone after a delay.
    fn should_send_commit(&mut self, committed: LogIndex, last: LogIndex, now: Time) -> bool {
        let is_behind = |follower: &Follower| follower.gathering.is_none() && follower.committed_sent < committed;
        let waits = |follower: &Follower| follower.other_disk.is_none() && is_behind(follower);
        if !self
            .followers
            .iter()
            .any(|follower| !follower.searching && waits(follower))
        {
            self.commit_unsent_since = None;
            return true;
        }

        let since = *self.commit_unsent_since.get_or_insert(now);
        let oldest_sent = self
            .followers
            .iter()
            .filter(|follower| waits(follower))
            .map(|follower| follower.committed_sent)
            .min();
        let is_single = committed == last && oldest_sent.is_some_and(|sent| sent.next() == committed);
        let is_due = is_single || now.ms_since(since) >= COMMIT_DELAY_MS;
        if is_due {
            self.commit_unsent_since = None;
        }
        is_due
    }

    /// The primary's next deadline.
    pub(super) fn due(&self) -> Time {
        let news_due = self.commit_unsent_since.map(|since| since.after_ms(COMMIT_DELAY_MS));
        let gathered = self.followers.iter().filter_map(|follower| follower.gathering);
        news_due.into_iter().chain(gathered).fold(self.heartbeat_due, Time::min)
    }

    /// Marks all voters beyond the `needed` followers as spare. Every batch costs a follower a flush and several thread
    /// switches regardless of its size, so spare voters get fewer and larger batches.
    pub(super) fn choose_spares(&mut self, needed: usize) {
        let voters = self.followers.iter().filter(|follower| follower.member.is_voter());
        // Voters that are not spare keep their places. `wanted` counts the places that spare voters must fill, and
        // `left` all places that are still open.
        let mut wanted = needed.saturating_sub(voters.filter(|follower| !follower.is_spare).count());
        let mut left = needed;
        for follower in &mut self.followers {
            let is_chosen = follower.member.is_voter() && left > 0 && (!follower.is_spare || wanted > 0);
            wanted -= usize::from(is_chosen && follower.is_spare);
            left -= usize::from(is_chosen);
            follower.is_spare = follower.member.is_voter() && !is_chosen;
        }
    }

    /// Called when a spare follower's answer has caused a commit: it swaps places with the slowest non-spare voter.
    fn prefer(&mut self, faster: ReplicaId) {
        let prompt = |follower: &&mut Follower| follower.member.is_voter() && !follower.is_spare;
        let slowest = self
            .followers
            .iter_mut()
            .filter(prompt)
            .min_by_key(|follower| follower.matched);
        if let Some(slowest) = slowest {
            slowest.is_spare = true;
        }
        let faster = self
            .followers
            .iter_mut()
            .find(|follower| follower.member.replica == faster);
        if let Some(faster) = faster {
            (faster.is_spare, faster.gathering) = (false, None);
        }
    }
}

/// The fields of an `Append` that are the same for all followers, and the time of sending.
#[derive(Clone, Copy)]
struct AppendHeader {
    ballot: Ballot,
    committed: LogIndex,
    everywhere: LogIndex,
    now: Time,
}

impl AppendHeader {
    /// Builds an `Append` for the follower, and records it as sent.
    fn append(self, follower: &mut Follower, previous: Position, entries: Vec<Entry>) -> Message {
        if let Some(last) = entries.last() {
            let bytes = entries.iter().map(Entry::len_bytes).sum();
            follower.unacknowledged.push_back((last.index, bytes));
            follower.unacknowledged_bytes += bytes;
            follower.next = last.index.next();
            follower.anchor = last.position();
            follower.served = Some(self.now);
        }
        follower.committed_sent = self.committed;
        follower.sent = Some(self.now);
        let AppendHeader {
            ballot,
            committed,
            everywhere,
            ..
        } = self;
        Message::Append {
            ballot,
            previous,
            entries,
            committed,
            everywhere,
        }
    }
}

impl Replicator {
    /// Becomes primary with this record as the first of the ballot.
    pub(super) fn start_ballot(&mut self, ballot: Ballot, first: Record) {
        let start = self.entries.last().index.next();
        let heartbeat_due = self.now.after_ms(self.timing.heartbeat_ms);
        self.role = Role::Primary(Primary {
            ballot,
            start,
            followers: Vec::new(),
            heartbeat_due,
            handing_over: None,
            commit_unsent_since: None,
            preferred_since: None,
            flushed: (LogIndex::ZERO, self.now),
            read_failed: false,
            urgent_through: LogIndex::ZERO,
        });
        self.primary = Some(self.me);
        self.follow_membership();
        self.outputs.push_back(Output::Event(Event::BecamePrimary { ballot }));
        self.append(first);
        self.append_requested_skip();
    }

    pub(super) fn handle_appended(&mut self, from: (ReplicaId, Incarnation), ballot: Ballot, matched: LogIndex) {
        let (last, first) = (self.entries.last().index, self.first_on_disk);
        let Some(follower) = self.hear_follower(from, ballot).filter(|_| matched <= last) else {
            return;
        };
        follower.acknowledge(matched);
        if follower.searching && matched.next() >= follower.next {
            follower.searching = false;
        }
        follower.next = follower.next.max(follower.matched.next());
        let is_matched = follower.matched >= first;
        follower.beyond_help &= !is_matched;

        let (is_spare, committed) = (follower.is_spare, self.committed);
        self.advance_committed();
        if let Role::Primary(primary) = &mut self.role
            && is_spare
            && self.committed > committed
        {
            primary.prefer(from.0);
        }
    }

    /// Handles a follower that lacks the entry at `previous`: searches further back, or starts a state transfer.
    pub(super) fn handle_append_refused(
        &mut self,
        from: (ReplicaId, Incarnation),
        ballot: Ballot,
        previous: LogIndex,
        retry_after: LogIndex,
    ) {
        let (last, first) = (self.entries.last().index, self.first_on_disk);
        let Some(follower) = self.hear_follower(from, ballot) else {
            return;
        };
        // Ignore refusals of appends that predate the search or a later acknowledgement.
        let is_old = previous <= follower.matched || (follower.searching && previous.next() != follower.next);
        if is_old {
            return;
        }

        // The search cannot go back beyond the oldest entry on disk. If nothing was dropped, it can go back to index
        // zero, where all logs match.
        let dropped = if first > LogIndex(1) { first } else { LogIndex::ZERO };
        if previous <= dropped {
            self.send(from.0, Message::TooFarBehind { ballot, first: dropped });
            return self.offer_transfer(from.0, retry_after.next());
        }

        // The follower's hint is clamped: the search must move back, but not below what is known to match or was
        // dropped.
        let retry_after = retry_after
            .min(last)
            .min(LogIndex(previous.0 - 1))
            .max(follower.matched)
            .max(dropped);
        follower.search_at(retry_after.next());
    }

    /// Records an answer and returns the follower, if the ballot is current and the incarnation is the member's.
    fn hear_follower(
        &mut self,
        (from, incarnation): (ReplicaId, Incarnation),
        ballot: Ballot,
    ) -> Option<&mut Follower> {
        let now = self.now;
        let Role::Primary(primary) = &mut self.role else {
            return None;
        };
        let mut followers = primary.followers.iter_mut().filter(|_| primary.ballot == ballot);
        let follower = followers.find(|follower| follower.member.replica == from)?;
        if follower.member.incarnation != incarnation {
            if follower.other_disk.is_none_or(|(known, _)| known != incarnation) {
                follower.other_disk = Some((incarnation, now));
                self.outputs.push_back(Output::Event(Event::DiskReplaced {
                    replica: from,
                    incarnation,
                }));
            }
            return None;
        }
        follower.other_disk = None;
        follower.heard = now;
        follower.has_answered = true;
        Some(follower)
    }

    /// Sends each follower the entries that its window allows, in one message per turn if it fits, and the commit
    /// index.
    pub(super) fn send_appends(&mut self) {
        let last = self.entries.last().index;
        let Role::Primary(primary) = &mut self.role else { return };
        let header = AppendHeader {
            ballot: primary.ballot,
            committed: self.committed,
            everywhere: self.everywhere,
            now: self.now,
        };

        // Decide whose entries are gathered. None are during a hand-over, or while a command waits for them.
        let is_handing_over = primary.handing_over.is_some();
        for follower in &mut primary.followers {
            follower.gather(last, self.now, &self.timing);
            follower.gathering = follower
                .gathering
                .filter(|_| !is_handing_over && follower.next > primary.urgent_through);
        }

        let should_send_commit = primary.should_send_commit(self.committed, last, self.now);
        // Where to read from disk, for the first follower that needs entries which are no longer in memory.
        let mut read_from: Option<LogIndex> = None;
        for follower in &mut primary.followers {
            let to = (self.group, follower.member.replica);
            let mut sent = false;
            let first = self.first_on_disk;
            // Uncommitted entries may still be replaced, so only voters get them. A member that lost its disk gets only
            // heartbeats.
            let last = if follower.member.is_voter() {
                last
            } else {
                self.committed
            };
            let is_member = follower.other_disk.is_none();

            // An append needs the position of the entry before `next`, so that entry must be known or still on disk.
            let is_unknown = follower.previous(&self.entries).is_none();
            let is_dropped = if follower.searching {
                follower.next <= first && is_unknown
            } else {
                follower.next < first || (follower.next == first && is_unknown)
            };
            if is_member && is_dropped {
                // The entry was dropped before it was sent, or during the search. Probe at the oldest entry: the
                // follower either has it or learns that it is too far behind.
                follower.search_at(first.next());
            }

            while !follower.searching
                && is_member
                && follower.gathering.is_none()
                && follower.next <= last
                && follower.unacknowledged_bytes < self.limits.append_window_bytes
            {
                let Some(previous) = follower.previous(&self.entries) else {
                    read_from = read_from.or(Some(LogIndex(follower.next.0 - 1)));
                    break;
                };
                let mut entries = self.entries.batch(follower.next, self.limits.append_batch_bytes);
                entries.retain(|entry| entry.index <= last);
                if entries.is_empty() {
                    read_from = read_from.or(Some(follower.next));
                    break;
                }
                self.outputs.push_back(Output::Send {
                    to,
                    message: header.append(follower, previous, entries),
                });
                sent = true;
            }
            if sent {
                follower.pace.note_append(self.now, &self.timing);
            }

            // An empty append serves as heartbeat, as a step of the search, or to deliver the commit index.
            let is_behind = follower.gathering.is_none() && follower.committed_sent < header.committed;
            let is_news = !follower.searching && is_member && is_behind;
            if !sent && (follower.sent.is_none() || (is_news && should_send_commit)) {
                // If the preceding position is unknown, the append names index zero, which every log matches. It then
                // serves only as a heartbeat.
                let previous = follower.previous(&self.entries);
                if previous.is_none() && follower.searching {
                    read_from = read_from.or(Some(LogIndex(follower.next.0 - 1)));
                }
                let message = header.append(follower, previous.unwrap_or_default(), Vec::new());
                self.outputs.push_back(Output::Send { to, message });
            }
        }

        let may_read = self.reading.is_none() && !primary.read_failed;
        if let Some(from) = read_from.filter(|&from| may_read && from >= self.first_on_disk) {
            self.read_log(ReadPurpose::Followers(header.ballot), from);
        }
    }

    /// Sends entries that were read back from disk to the followers that need them. If the read has failed, and `read`
    /// is empty, those followers get a state transfer.
    pub(super) fn send_read_entries(&mut self, ballot: Ballot, read: &[Entry]) {
        let Role::Primary(primary) = &mut self.role else { return };
        if primary.ballot != ballot {
            return;
        }
        primary.read_failed = read.is_empty();
        let last = self.entries.last().index;
        let mut need_transfer = Vec::new();
        let header = AppendHeader {
            ballot: primary.ballot,
            committed: self.committed,
            everywhere: self.everywhere,
            now: self.now,
        };
        for follower in &mut primary.followers {
            let known = follower.previous(&self.entries);
            // Skip followers that need nothing from disk.
            let lacks = !follower.searching && follower.next <= last && self.entries.get(follower.next).is_none();
            if known.is_some() && !lacks {
                continue;
            }
            if follower.other_disk.is_some() {
                continue;
            }
            if read.is_empty() {
                need_transfer.push((follower.member.replica, follower.next));
                continue;
            }

            let before = LogIndex(follower.next.0 - 1);
            let found = read.iter().find(|entry| entry.index == before).map(Entry::position);
            let Some(previous) = known.or(found) else { continue };
            follower.anchor = previous;
            if follower.searching {
                // The next `send_appends` probes with the position just found.
                follower.sent = None;
            } else if let Some(at) = read.iter().position(|entry| entry.index == follower.next) {
                let mut entries = read[at..].to_vec();
                entries.retain(|entry| follower.member.is_voter() || entry.index <= header.committed);
                let message = header.append(follower, previous, entries);
                self.outputs.push_back(Output::Send {
                    to: (self.group, follower.member.replica),
                    message,
                });
            }
        }
        for (replica, from) in need_transfer {
            self.offer_transfer(replica, from);
        }
    }

    /// Commits what a quorum has on disk, the local disk counting like any other.
    pub(super) fn advance_committed(&mut self) {
        let Role::Primary(primary) = &self.role else { return };
        let durable = self.disk.durable();
        let on_quorum = self.on_quorum(primary, durable);
        // Entries of earlier ballots may still be replaced until one of this ballot is on a quorum.
        let on_quorum = on_quorum.filter(|&index| index >= primary.start && index > self.committed);
        let everywhere = primary
            .followers
            .iter()
            .map(|follower| follower.matched)
            .chain([durable])
            .min();
        self.committed = on_quorum.unwrap_or(self.committed);
        self.everywhere = self.everywhere.max(everywhere.unwrap_or_default().min(self.committed));
        if on_quorum.is_some() {
            self.leave_if_removed();
        }
    }

    /// The highest index on a quorum's disks, assuming that the local disk has reached `own`.
    fn on_quorum(&self, primary: &Primary, own: LogIndex) -> Option<LogIndex> {
        let membership = self.memberships.latest();
        let voters = primary.followers.iter().filter(|follower| follower.member.is_voter());
        let mut matched: Vec<LogIndex> = voters.map(|follower| follower.matched).collect();
        if membership.is_voter(self.me, self.incarnation) {
            matched.push(own);
        }
        matched.sort_unstable();
        matched
            .len()
            .checked_sub(membership.quorum_size())
            .map(|at| matched[at])
    }

    /// Runs once per heartbeat interval: checks the quorum and the local disk, and makes heartbeats due.
    pub(super) fn primary_timeout(&mut self) {
        let now = self.now;
        let Role::Primary(primary) = &mut self.role else { return };
        if now < primary.heartbeat_due {
            return;
        }
        primary.heartbeat_due = now.after_ms(self.timing.heartbeat_ms);
        primary.read_failed = false;

        let timeout_ms = self.timing.election_timeout_ms;
        let voters = primary.followers.iter().filter(|follower| follower.member.is_voter());
        let heard = voters
            .filter(|follower| now.ms_since(follower.heard) < timeout_ms)
            .count();
        let membership = self.memberships.latest();
        let own = usize::from(membership.is_voter(self.me, self.incarnation));
        if heard + own < membership.quorum_size() {
            // Cut off from the quorum: clients should look elsewhere.
            return self.become_follower(None);
        }

        // If the local disk stalls, the others can execute committed entries and this replica cannot.
        let durable = self.disk.durable();
        if self.committed <= durable || primary.flushed.0 != durable {
            primary.flushed = (durable, now);
        } else if now.ms_since(primary.flushed.1) >= DISK_STALL_TIMEOUTS * timeout_ms {
            self.hand_over(now);
            return self.become_follower(None);
        }

        let heartbeat_ms = self.timing.heartbeat_ms;
        for follower in &mut primary.followers {
            if follower.sent.is_some_and(|sent| now.ms_since(sent) + 1 >= heartbeat_ms) {
                follower.sent = None;
            }
            // An ordinary heartbeat queues behind the entries, which may take long on a slow link. This one names index
            // zero, so it is valid in any order and may overtake them.
            if follower.unacknowledged_bytes > self.limits.append_window_bytes / BACKLOG_SHARE {
                let (ballot, previous, entries) = (primary.ballot, Position::default(), Vec::new());
                let message = Message::Append {
                    ballot,
                    previous,
                    entries,
                    committed: self.committed,
                    everywhere: self.everywhere,
                };
                self.outputs.push_back(Output::Send {
                    to: (self.group, follower.member.replica),
                    message,
                });
            }
        }

        self.hand_over_if_due();
        self.maintain_membership();
    }

    /// Asks a voter that precedes this one in the list to take over, once it has been up to date for `return_ms`. The
    /// list is the operator's order of preference, whereas an election may choose the most distant voter.
    fn hand_over_if_due(&mut self) {
        let last = self.entries.last().index;
        let (now, return_ms, heartbeat_ms) = (self.now, self.timing.return_ms, self.timing.heartbeat_ms);
        let (me, membership) = (self.me, self.memberships.latest());
        let Role::Primary(primary) = &mut self.role else { return };

        let is_up_to_date = |follower: &Follower| {
            now.ms_since(follower.heard) < 3 * heartbeat_ms && follower.matched.0 + HAND_OVER_LAG_MAX >= last.0
        };
        let can_lead = |voter: &ReplicaId| {
            primary
                .followers
                .iter()
                .any(|one| one.member.replica == *voter && is_up_to_date(one))
        };
        let preferred = membership
            .voters()
            .map(|voter| voter.replica)
            .take_while(|voter| *voter != me)
            .find(can_lead);
        let Some(preferred) = preferred.filter(|_| return_ms > 0) else {
            primary.preferred_since = None;
            return;
        };

        primary.preferred_since.take_if(|(known, _)| *known != preferred);
        let (_, since) = *primary.preferred_since.get_or_insert((preferred, now));
        if now.ms_since(since) >= return_ms {
            // Restart the wait, so that the request is repeated only after another `return_ms`.
            primary.preferred_since = Some((preferred, now));
            let ballot = primary.ballot;
            self.send(preferred, Message::TakeOver { ballot });
        }
    }

    /// The lowest index that followers will need after the state transfers that they are receiving.
    pub(super) fn awaited(&self) -> Option<LogIndex> {
        let Role::Primary(primary) = &self.role else {
            return None;
        };
        let lives = |follower: &&Follower| self.now.ms_since(follower.heard) < TRANSFER_SILENCE_MS;
        primary
            .followers
            .iter()
            .filter(lives)
            .filter_map(|follower| follower.awaits)
            .min()
    }

    /// See [`crate::core::Core::unhurried`].
    pub(crate) fn unhurried(&self) -> DeferrableInputs {
        let Role::Primary(primary) = &self.role else {
            return DeferrableInputs::default();
        };
        let last = self.entries.last().index;
        // The completion of a local write can wait if it would commit nothing, let nothing be applied, and release no
        // deferred action.
        let would_commit = self
            .on_quorum(primary, last)
            .is_some_and(|index| index > self.committed);
        let persisted = !would_commit && self.committed <= self.disk.durable() && self.disk.holds_nothing_back();

        // Acknowledgements of committed entries can wait if every follower is a voter to which nothing is to be sent
        // now.
        let is_quiet = |follower: &Follower| {
            let goes_on = !follower.searching && !follower.beyond_help && follower.other_disk.is_none();
            goes_on && follower.member.is_voter() && (follower.next > last || follower.gathering.is_some())
        };
        let all_quiet = primary.handing_over.is_none() && primary.followers.iter().all(is_quiet);
        let appended_through = if all_quiet { self.committed } else { LogIndex::ZERO };
        DeferrableInputs {
            persisted,
            appended_through,
        }
    }

    /// Sends the entries up to `index` to all followers at once, because a command waits for them to arrive.
    pub(crate) fn expedite(&mut self, index: LogIndex) {
        if let Role::Primary(primary) = &mut self.role {
            primary.urgent_through = index;
        }
    }

    /// Among the chosen followers: the highest `matched`, and the time of the latest answer from any that is not
    /// waiting for a state transfer. `None` if no follower is chosen.
    pub(crate) fn best_of(&self, is_chosen: impl Fn(ReplicaId) -> bool) -> Option<(LogIndex, Time)> {
        let Role::Primary(primary) = &self.role else {
            return None;
        };
        let chosen = primary
            .followers
            .iter()
            .filter(|follower| is_chosen(follower.member.replica));
        let progress = chosen.map(|one| (one.matched, if one.beyond_help { Time::default() } else { one.heard }));
        progress.reduce(|best, next| (best.0.max(next.0), best.1.max(next.1)))
    }

    pub(crate) fn followers(&self) -> Vec<FollowerStatus> {
        let Role::Primary(primary) = &self.role else {
            return Vec::new();
        };
        let status = |follower: &Follower| FollowerStatus {
            replica: follower.member.replica,
            incarnation: follower.member.incarnation,
            role: follower.member.role,
            matched: follower.matched,
            heard: follower.heard,
            beyond_help: follower.beyond_help,
            is_copying: follower.transfer == Transfer::UnderWay,
            other_disk: follower.other_disk.map(|(incarnation, _)| incarnation),
        };
        primary.followers.iter().map(status).collect()
    }
}

/// Election timeouts for which a primary tolerates a stalled disk. Disks pause now and then, often several at once.
const DISK_STALL_TIMEOUTS: u64 = 3;
/// After this much silence the log is no longer kept for a follower that was sent a state transfer.
const TRANSFER_SILENCE_MS: u64 = 60_000;
/// How long, under load, a new commit index waits for entries to be sent with.
const COMMIT_DELAY_MS: u64 = 2;

/// How many entries a preferred primary may be behind when it takes over. Small, because it must fetch them.
const HAND_OVER_LAG_MAX: u64 = 1000;
