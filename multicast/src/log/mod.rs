//! One group's replicated log: Multi-Paxos with a primary per ballot.
//!
//! A voter's *promise* is the highest ballot that it has accepted; it rejects lower ones. Promise and log are stored
//! together, and a voter reports either only once it is on disk. A candidate adopts the most advanced log of a quorum
//! of promises, starts its ballot with an entry of its own, and brings the followers' logs in line with its own by
//! matching (ballot, index). An entry is committed when it is on a quorum's disks and an entry of the current ballot at
//! or after it is too.
//!
//! This file has the state that all roles share, and dispatches the inputs. The roles are in `election.rs`,
//! `primary.rs` and `follower.rs`.

mod clocks;
mod disk;
mod election;
mod entries;
mod follower;
mod halt;
mod install;
mod members;
mod pacing;
mod primary;
mod size;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;

use crate::config::{Config, Limits, Timing};
use crate::core::Durable;
use crate::error::Error;
use crate::ids::{Ballot, GroupId, Incarnation, Level, LogIndex, ReplicaId};
use crate::membership::{Membership, Memberships};
use crate::message::Message;
use crate::order::OrderState;
use crate::output::{Event, Output};
#[cfg(feature = "explore")]
use crate::planted::Planted;
use crate::random::Random;
use crate::record::{Entry, Position, Record};
use crate::time::Time;
use clocks::Clocks;
use disk::Disk;
use election::{Candidate, Probing};
use entries::{Entries, Slot};
use halt::Halt;
use primary::Primary;
use size::LogSize;

/// Largest accepted round. Correct replicas never reach it; larger ones could overflow.
pub(crate) const ROUND_MAX: u64 = u64::MAX / 2;

/// Factor by which the log may exceed its limits while a member receives a state transfer.
const TRANSFER_LOG_FACTOR: u64 = 4;

/// Entries that a follower keeps for slightly lagging members when it drops its log for lack of space. They are few
/// enough for `rewrite_kept` to copy.
const FOLLOWER_TAIL_ENTRIES: u64 = 512;

/// Bytes of one buffer for encoded records, and the remaining capacity below which a new one is allocated.
const RECORD_ROOM: usize = 16 << 10;
const RECORD_ROOM_MIN: usize = 512;

/// A replica's log and its role in replicating it.
#[derive(Clone, Debug)]
pub(crate) struct Replicator {
    group: GroupId,
    me: ReplicaId,
    incarnation: Incarnation,
    memberships: Memberships,
    /// The founding membership, which holds until the log has another.
    genesis: Arc<Membership>,
    /// A membership, reported by others, that excludes this replica.
    expelled: Option<Membership>,
    /// A membership, reported by others, that is newer than the log's. Used to choose whom to ask, never for quorums.
    heard_of: Option<Membership>,
    /// The progress of a candidate's partial fetch of another voter's log: the end of that log, and the last entry
    /// taken. A fetch may take longer than a campaign lasts, so the next campaign resumes from there.
    fetched: Option<(Position, Position)>,
    auto_replace: bool,
    founding_level: Level,
    timing: Timing,
    limits: Limits,
    random: Random,
    now: Time,
    promised: Ballot,
    /// The highest round that any peer has reported.
    round_seen: u64,
    entries: Entries,
    /// The buffer into which a primary encodes records. They share it because they are created and dropped together.
    room: BytesMut,
    disk: Disk<DeferredAction>,
    /// The oldest entry that can still be read back from disk; at least 1.
    first_on_disk: LogIndex,
    size: LogSize,
    committed: LogIndex,
    /// The last index handed out to be applied.
    applied: LogIndex,
    /// Every member has the log on disk up to here.
    everywhere: LogIndex,
    role: Role,
    /// The replica that was last seen acting as primary, and when.
    primary: Option<ReplicaId>,
    primary_heard: Option<Time>,
    /// When the election timeout expires.
    election_due: Time,
    /// The outstanding read of the log on disk.
    reading: Option<PendingRead>,
    clocks: Clocks,
    /// To whom this voter last sent its time, and when.
    clock_sent: Option<(ReplicaId, Time)>,
    /// This follower's last acknowledgement, and its time.
    acknowledged: Option<(Ballot, LogIndex, Time)>,
    /// The primary that this learner last told of a waiting reader, and when.
    reader_reported: Option<(ReplicaId, Time)>,
    /// The oldest entry still available, if the entries that this voter needs were dropped.
    too_far_behind: Option<LogIndex>,
    /// The last ballot whose log was found to contradict the entries committed here, so that each is reported once.
    contradicted: Option<Ballot>,
    /// Set if the machine has failed on an entry; see `halt.rs`.
    halt: Option<Halt>,
    outputs: VecDeque<Output>,
    #[cfg(feature = "explore")]
    planted: Option<Planted>,
}

#[derive(Clone, Debug)]
enum Role {
    Follower,
    Probing(Probing),
    Candidate(Candidate),
    Primary(Primary),
}

/// An action that waits until earlier writes are durable.
#[derive(Clone, Debug)]
enum DeferredAction {
    Send(ReplicaId, Message),
    /// Count the candidate's own promise.
    OwnPromise(Ballot),
}

/// The recipient of entries that are read back from disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReadPurpose {
    /// Any followers of this primary that need them.
    Followers(Ballot),
    /// A candidate that fetches the log after `after`.
    Candidate {
        candidate: ReplicaId,
        ballot: Ballot,
        after: LogIndex,
    },
}

/// An outstanding read of the log on disk.
#[derive(Clone, Copy, Debug)]
struct PendingRead {
    read_for: ReadPurpose,
    from: LogIndex,
    /// The disk has agreed with the in-memory log up to here since the read began; later entries may be obsolete.
    through: LogIndex,
}

impl Replicator {
    pub(crate) fn new(now: Time, config: &Config, durable: Durable, order: &OrderState) -> Result<Self, Error> {
        let applied = order.applied();
        // Set if a crash has interrupted the installation of a state transfer. The log then restarts at its entry.
        let copied = order
            .copied()
            .filter(|copied| install::is_unfinished(copied, &durable, applied));
        let first_on_disk = durable.first.max(LogIndex(1));
        let mut size = LogSize::new(config.limits.log_bytes_max, config.limits.log_entries_max);
        durable
            .entries
            .iter()
            .for_each(|entry| size.push(entry.index, entry.len_bytes()));
        let entries = match copied {
            Some(copied) => Entries::load(vec![copied.entry.clone()], applied)?,
            None => Entries::load(durable.entries, applied)?,
        };
        let last = entries.last();
        let genesis = Arc::new(Membership::genesis(config.voters()));
        let membership = Arc::clone(order.membership().unwrap_or(&genesis));

        let mut replicator = Replicator {
            group: config.group,
            me: config.replica,
            incarnation: config.incarnation,
            memberships: Memberships::new(membership, applied),
            genesis,
            expelled: None,
            heard_of: None,
            fetched: None,
            auto_replace: config.auto_replace,
            founding_level: config.founding_level,
            timing: config.timing,
            limits: config.limits,
            random: Random::new(config.seed),
            now,
            promised: durable.promised.max(last.ballot),
            round_seen: 0,
            entries,
            room: BytesMut::new(),
            disk: Disk::new(last.index),
            first_on_disk,
            size,
            committed: applied,
            applied,
            everywhere: LogIndex::ZERO,
            role: Role::Follower,
            primary: None,
            primary_heard: None,
            election_due: now,
            reading: None,
            clocks: Clocks::new(config.limits.skew_ms_max),
            clock_sent: None,
            acknowledged: None,
            reader_reported: None,
            too_far_behind: None,
            contradicted: None,
            halt: None,
            outputs: VecDeque::new(),
            #[cfg(feature = "explore")]
            planted: None,
        };

        replicator.find_memberships();
        if let Some(copied) = copied {
            replicator.finish_install(copied);
        }
        if let Some(copied) = order.copied() {
            replicator.promise_at_least(copied.ballot);
        }

        // The first voter of the list probes at once. The others wait the longer the later they are in it.
        let rank = replicator
            .membership()
            .voters()
            .position(|voter| voter.replica == config.replica);
        let rank = rank.unwrap_or(1) as u64;
        if rank > 0 {
            replicator.expect_primary();
            replicator.election_due = replicator
                .election_due
                .after_ms(rank * config.timing.election_timeout_ms / 2);
        }
        Ok(replicator)
    }

    #[cfg(feature = "explore")]
    pub(crate) fn plant(&mut self, planted: Planted) {
        self.planted = Some(planted);
    }

    pub(crate) fn handle_message(&mut self, now: Time, from: ReplicaId, message: Message) {
        self.now = now;
        if from == self.me {
            return self.ignore(from, "message that is not from another replica");
        }
        match message {
            Message::Probe {
                ballot,
                incarnation,
                version,
            } => self.handle_probe(from, ballot, incarnation, version),
            Message::ProbeAnswer {
                ballot,
                willing,
                promised,
                incarnation,
            } => {
                self.see_round(promised);
                if willing {
                    self.handle_willing(from, ballot, incarnation);
                }
            }
            Message::Campaign { ballot } => self.handle_campaign(from, ballot),
            Message::Promise {
                ballot,
                last,
                incarnation,
            } => self.handle_promise((from, incarnation), ballot, last),
            Message::Outbid { promised } => self.handle_outbid(from, promised),
            Message::Fetch { ballot, after } => self.handle_fetch(from, ballot, after),
            Message::Fetched { ballot, after, entries } => self.handle_fetched(from, ballot, after, entries),
            Message::Append {
                ballot,
                previous,
                entries,
                committed,
                everywhere,
            } => {
                self.handle_append(from, ballot, previous, entries, committed, everywhere);
            }
            Message::Appended {
                ballot,
                matched,
                incarnation,
            } => {
                self.handle_appended((from, incarnation), ballot, matched);
            }
            Message::AppendRefused {
                ballot,
                previous,
                retry_after,
                incarnation,
            } => {
                self.handle_append_refused((from, incarnation), ballot, previous, retry_after);
            }
            Message::TakeOver { ballot } => self.handle_take_over(from, ballot),
            Message::TooFarBehind { ballot, first } => self.handle_too_far_behind(from, ballot, first),
            Message::Clock { now_ns } if self.membership().member(from).is_some() => {
                self.clocks.learn(from, now, now_ns);
            }
            Message::Clock { .. } => {}
            Message::ReaderWaits => self.handle_reader_waits(from),
            Message::Members(membership) => self.handle_members(&membership),
            Message::Propose { .. }
            | Message::Facts(_)
            | Message::Relayed(_)
            | Message::Closed { .. }
            | Message::NotPrimary { .. }
            | Message::Busy { .. }
            | Message::HowFar { .. }
            | Message::DependsOn { .. }
            | Message::Reached { .. }
            | Message::AskMembers { .. }
            | Message::Digest { .. }
            | Message::AskCopy { .. } => {
                self.ignore(from, "message type that is not valid within a group");
            }
        }
    }

    /// Appends a record as primary; `None` if this replica is not primary.
    pub(crate) fn append(&mut self, record: Record) -> Option<LogIndex> {
        let Role::Primary(primary) = &self.role else {
            return None;
        };
        let index = self.entries.last().index.next();
        if self.room.capacity() < RECORD_ROOM_MIN {
            self.room = BytesMut::with_capacity(RECORD_ROOM);
        }
        let entry = Entry {
            index,
            ballot: primary.ballot,
            record: record.encode_in(&mut self.room),
        };
        self.push(Slot { entry, record });
        Some(index)
    }

    pub(crate) fn handle_persisted(&mut self, now: Time, token: u64) {
        self.now = now;
        for held_back in self.disk.persisted(token) {
            match held_back {
                DeferredAction::Send(to, message) => self.send(to, message),
                DeferredAction::OwnPromise(ballot) => self.own_promise_is_durable(ballot),
            }
        }
        self.advance_committed();
    }

    pub(crate) fn handle_timeout(&mut self, now: Time) {
        self.now = now;
        match self.role {
            Role::Follower if now >= self.election_due && self.may_lead() => self.become_probing(),
            Role::Follower if now >= self.election_due => self.ask_whether_member(),
            Role::Follower => {}
            Role::Probing(_) => self.probing_timeout(),
            Role::Candidate(_) => self.candidate_timeout(),
            Role::Primary(_) => self.primary_timeout(),
        }
    }

    pub(crate) fn see_time(&mut self, now: Time) {
        self.now = now;
    }

    pub(crate) fn poll_timeout(&self) -> Time {
        match &self.role {
            Role::Follower => self.election_due,
            Role::Probing(probing) => self.election_due.min(probing.retry_due),
            Role::Candidate(candidate) => self.election_due.min(candidate.retry_due),
            Role::Primary(primary) => primary.due(),
        }
    }

    /// The driver's next action. Newly appended entries form one batch for the disk and one for each follower.
    pub(crate) fn poll_output(&mut self) -> Option<Output> {
        if self.outputs.is_empty() {
            self.send_appends();
            let last = self.entries.last().index;
            if let Some((token, writes)) = self.disk.take_batch(last, self.promised, self.committed) {
                self.outputs.push_back(Output::Persist { token, writes });
            }
        }
        self.outputs.pop_front()
    }

    pub(crate) fn can_apply(&self) -> bool {
        self.applied < self.committed.min(self.disk.durable()) && !self.is_held_back(self.applied.next())
    }

    /// The record of the first entry that is not applied.
    pub(crate) fn next_record(&self) -> Option<&Record> {
        self.entries.unapplied().next().map(|(_, record)| record)
    }

    /// The next entry to apply: committed, and on this disk, so that a state never outlives its log.
    pub(crate) fn next_committed(&mut self) -> Option<(LogIndex, Record)> {
        if !self.can_apply() {
            return None;
        }
        let index = self.applied.next();
        let record = self.entries.take_record().expect("unapplied entries are in memory");
        self.applied = index;
        self.memberships.applied(index);
        self.entries.trim(index, self.everywhere, self.limits.log_tail_bytes);
        Some((index, record))
    }

    pub(crate) fn handle_log_read(&mut self, now: Time, entries: Vec<Entry>) {
        self.now = now;
        let Some(reading) = self.reading.take() else { return };
        let entries = self.valid(&reading, entries);
        match reading.read_for {
            ReadPurpose::Followers(ballot) => self.send_read_entries(ballot, &entries),
            ReadPurpose::Candidate {
                candidate,
                ballot,
                after,
            } if ballot == self.promised => {
                self.send(candidate, Message::Fetched { ballot, after, entries });
            }
            ReadPurpose::Candidate { .. } => {}
        }
    }

    /// The prefix of `entries` that belongs to the current log: the disk may still hold entries truncated in memory.
    fn valid(&self, reading: &PendingRead, mut entries: Vec<Entry>) -> Vec<Entry> {
        let is_valid = |(index, entry): (u64, &Entry)| {
            let known = self.entries.position(entry.index);
            entry.index.0 == index
                && entry.index <= reading.through
                && known.is_none_or(|known| known == entry.position())
        };
        let valid = (reading.from.0..)
            .zip(&entries)
            .take_while(|&pair| is_valid(pair))
            .count();
        entries.truncate(valid);
        entries
    }

    /// Asks the driver to read entries back from disk. Only one read may be outstanding.
    fn read_log(&mut self, read_for: ReadPurpose, from: LogIndex) {
        self.reading = Some(PendingRead {
            read_for,
            from,
            through: self.disk.durable(),
        });
        self.outputs.push_back(Output::ReadLog {
            from,
            bytes_max: self.limits.append_batch_bytes,
        });
    }

    /// Puts an entry at the end of the log, in memory and on its way to the disk.
    fn push(&mut self, slot: Slot) {
        self.disk.append(slot.entry.clone());
        self.size.push(slot.entry.index, slot.entry.len_bytes());
        let members = match &slot.record {
            Record::Config { membership } => Some((slot.entry.index, Arc::clone(membership))),
            _ => None,
        };
        self.entries.push(slot);
        if let Some((index, membership)) = members {
            self.memberships.push(index, membership);
            self.follow_membership();
        }
    }

    /// Truncates the log from `index` on in memory, and queues the same for the disk.
    fn truncate_from(&mut self, index: LogIndex) {
        let dropped_bytes = self.entries.truncate_from(index);
        self.size.truncate_from(index, dropped_bytes);
        self.disk.truncate_from(index);
        if self.memberships.truncate_from(index) {
            self.follow_membership();
        }
        if let Some(reading) = &mut self.reading {
            reading.through = reading.through.min(LogIndex(index.0 - 1));
        }
    }

    /// Sends the local time to the primary or candidate: periodically, and at once when the recipient changes.
    fn send_clock(&mut self, to: ReplicaId) {
        let is_news = self
            .clock_sent
            .is_none_or(|(told, at)| told != to || self.now.ms_since(at) >= clocks::CLOCK_INTERVAL_MS);
        if is_news {
            self.clock_sent = Some((to, self.now));
            self.send(to, Message::Clock { now_ns: self.now.0 });
        }
    }

    /// Stops leading or campaigning.
    pub(crate) fn step_down(&mut self, now: Time) {
        self.now = now;
        if !matches!(self.role, Role::Follower) {
            self.become_follower(None);
        }
    }

    /// Becomes a follower of `primary`, or of no known primary, and restarts the election timeout.
    fn become_follower(&mut self, primary: Option<ReplicaId>) {
        let was_primary = matches!(self.role, Role::Primary(_));
        let had_hint = matches!(self.role, Role::Follower);
        let news = primary.is_some() && (primary != self.primary || !had_hint);
        self.role = Role::Follower;
        // Without a new primary, the last one seen is remembered, unless that was this replica.
        if primary.is_some() || self.primary == Some(self.me) {
            self.primary = primary;
        }
        self.expect_primary();
        if was_primary || news {
            self.outputs.push_back(Output::Event(Event::BecameFollower { primary }));
        }
    }

    /// Restarts the election timeout, jittered so that voters do not campaign together.
    fn expect_primary(&mut self) {
        let timeout_ms = self.timing.election_timeout_ms;
        let jitter_ms = self.random.below(timeout_ms);
        self.election_due = self.now.after_ms(timeout_ms + jitter_ms);
    }

    fn send(&mut self, to: ReplicaId, message: Message) {
        self.outputs.push_back(Output::Send {
            to: (self.group, to),
            message,
        });
    }

    /// Sends once everything written so far is durable.
    fn send_when_durable(&mut self, to: ReplicaId, message: Message) {
        if let Some(DeferredAction::Send(to, message)) = self.disk.hold_back(DeferredAction::Send(to, message)) {
            self.send(to, message);
        }
    }

    fn send_to_others(&mut self, message: &Message) {
        for voter in self.other_voters() {
            self.send(voter, message.clone());
        }
    }

    fn other_voters(&self) -> Vec<ReplicaId> {
        self.membership()
            .voters()
            .map(|voter| voter.replica)
            .filter(|&voter| voter != self.me)
            .collect()
    }

    fn ignore(&mut self, from: ReplicaId, reason: &'static str) {
        self.outputs.push_back(Output::Event(Event::IgnoredMessage {
            from: (self.group, from),
            reason,
        }));
    }

    /// The ballot in which this replica is primary, with the index of the entry that started it.
    pub(crate) fn primary_ballot(&self) -> Option<(Ballot, LogIndex)> {
        match &self.role {
            Role::Primary(primary) => Some((primary.ballot, primary.start)),
            Role::Follower | Role::Probing(_) | Role::Candidate(_) => None,
        }
    }

    pub(crate) fn is_candidate(&self) -> bool {
        matches!(self.role, Role::Probing(_) | Role::Candidate(_))
    }

    /// The primary, if this replica has heard from it recently in the highest ballot that it has promised. Redirects
    /// therefore lead to ever higher ballots and cannot loop.
    pub(crate) fn primary(&self, now: Time) -> Option<ReplicaId> {
        match self.role {
            Role::Primary(_) => Some(self.me),
            Role::Follower => {
                let is_heard = self
                    .primary_heard
                    .is_some_and(|heard| now.ms_since(heard) < self.timing.election_timeout_ms);
                self.primary.filter(|_| is_heard && self.primary == self.promised.owner)
            }
            Role::Probing(_) | Role::Candidate(_) => None,
        }
    }

    /// The time for new records. None while too few voters' clocks are known.
    pub(crate) fn trusted_time(&self, now: Time) -> Option<Time> {
        self.clocks.trusted(now)
    }

    /// See [`crate::Core::correct_clock`].
    pub(crate) fn correct_clock(&mut self, correction_ns: Option<i64>) {
        self.clocks.correct(correction_ns);
    }

    /// The oldest entry still available, if the entries that this voter needs were dropped.
    pub(crate) fn too_far_behind(&self) -> Option<LogIndex> {
        self.too_far_behind
    }

    /// Restores the commit index that was recorded on disk.
    pub(crate) fn restore_committed(&mut self, committed: LogIndex) {
        let committed = committed.min(self.disk.durable());
        self.committed = self.committed.max(committed);
        self.disk.restore_committed(committed);
    }

    pub(crate) fn promised(&self) -> Ballot {
        self.promised
    }

    pub(crate) fn last(&self) -> Position {
        self.entries.last()
    }

    /// The last unapplied `Single`, `Prepare`, `Commit` or `Finish`.
    pub(crate) fn last_unapplied_command(&self) -> Option<Position> {
        let has_command = |record: &Record| {
            matches!(
                record,
                Record::Single { .. } | Record::Prepare { .. } | Record::Commit { .. } | Record::Finish { .. }
            )
        };
        let (index, _) = self
            .entries
            .unapplied()
            .filter(|(_, record)| has_command(record))
            .last()?;
        self.entries.position(index)
    }

    /// The entry at that index, if it is in memory. The last applied entry always is.
    pub(crate) fn entry(&self, index: LogIndex) -> Option<Entry> {
        self.entries.get(index).cloned()
    }

    pub(crate) fn durable(&self) -> LogIndex {
        self.disk.durable()
    }

    pub(crate) fn committed(&self) -> LogIndex {
        self.committed
    }

    /// Entries below this index are on every member's disk, or exceed the log's limits. The entry at it must stay for
    /// others to match against. The limits are relaxed while a member receives a state transfer, or it would need one
    /// state transfer after another.
    pub(crate) fn truncatable_below(&self) -> LogIndex {
        let last = self.entries.last().index;
        let too_many = self.size.cut(last, 1);
        // Keep the entries that follow a state transfer, unless the log exceeds even the relaxed limits.
        let not_awaited = self.awaited().map_or(too_many, |from| {
            too_many.min(from).max(self.size.cut(last, TRANSFER_LOG_FACTOR))
        });
        self.everywhere.max(not_awaited).min(self.applied)
    }

    /// Like `truncatable_below`, but keeps nothing for absent members. Entries are still kept for members that respond
    /// or are receiving a state transfer.
    pub(crate) fn truncatable_without_absent(&self) -> LogIndex {
        let truncatable = self.truncatable_below();
        if self.awaited().is_some() {
            return truncatable;
        }
        let needed = match &self.role {
            Role::Primary(primary) => primary.slowest_live_match(self.now, self.timing.election_timeout_ms),
            // Only the primary knows which members respond.
            _ => Some(LogIndex(self.applied.0.saturating_sub(FOLLOWER_TAIL_ENTRIES))),
        };
        truncatable.max(needed.map_or(self.applied, |needed| needed.min(self.applied)))
    }

    pub(crate) fn truncate_below(&mut self, index: LogIndex) {
        self.first_on_disk = self.first_on_disk.max(index);
        self.size.drop_below(index);
    }

    /// Rewrites all retained entries, if they are in memory and fit `bytes_max`.
    pub(crate) fn rewrite_kept(&mut self, bytes_max: usize) -> bool {
        let last = self.entries.last().index;
        let kept = self.entries.batch(self.first_on_disk, bytes_max);
        let is_all = kept.last().is_some_and(|entry| entry.index == last);
        let len_bytes: usize = kept.iter().map(Entry::len_bytes).sum();
        is_all && len_bytes <= bytes_max && self.disk.rewrite(self.promised, kept)
    }
}
