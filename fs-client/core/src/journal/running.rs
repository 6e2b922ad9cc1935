//! One journal, from its first request for leases to its end.
//!
//! The journal executes updates on its *copy* of the leased inodes' rows, keeps them as *entries*, and sends those to
//! the group in *batches*. It has at most one batch under way, and that under one command id, so no entry executes
//! twice or out of order.
//!
//! The group can end the leases: it *recalls* them in a reply when another client wants an inode, and *revokes* them if
//! the mount is silent. So the copy answers only while a reply, or the group's unbroken stream of invalidations, shows
//! that the leases held in a state that includes all that the client has seen.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use metadata::execute::leased_copy::LeasedCopy;
use metadata::wire::codec::encode_op;
use metadata::wire::journal::{Batch, BatchOutcome, ENTRIES_MAX, Entry, JournalEnd, LeaseRequest, REQUESTS_MAX};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Done, Outcome};
use metadata::wire::read::ReadOp;
use metadata::wire::subvolume::{ENTRY_GROWTH_MAX, JOURNAL_ROOM};
use metadata::wire::types::{Attr, BlobId, InodeId, TimeNs};
use multicast::command::Key;
use multicast::ids::{GroupId, LogIndex, SessionId};

use super::losses::Origin;
use super::{Caller, Position, ReadStep, UpdateStep};
use crate::fill;
use crate::progress::{Epoch, Progress};

/// An entry waits this long for others to share its batch, unless a caller waits for it.
const REST: Duration = Duration::from_millis(20);
/// A batch follows a reply after this long even if it is empty: only replies tell of recalls.
const HEARTBEAT: Duration = Duration::from_millis(100);
/// A journal ends this long after its last update, so that other mounts seldom meet its leases.
const IDLE: Duration = Duration::from_secs(1);
/// Updates are answered for at most this long after the latest reply, and after the start of an upload that has not
/// ended. This bounds what a mount can lose when it is cut off from its group or its bucket.
const TRUST: Duration = Duration::from_secs(1);
/// The longest round trip that is attributed to the link's latency rather than to an outage.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(4);
/// Callers wait while this many entries, or bytes of them, are not committed.
const UNCOMMITTED_MAX: usize = JOURNAL_ROOM.inodes as usize;
const UNCOMMITTED_BYTES_MAX: usize = 4 << 20;
/// Most bytes of entries in a batch. No entry that the copy accepts is nearly as long.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// The estimated memory of a row in the copy, beyond its bytes.
const ROW_BYTES: usize = 100;

/// A journal that has not ended, as far as the mount knows.
#[derive(Debug)]
pub(super) struct Journal {
    home: GroupId,
    id: u64,
    /// `None` until the first batch is answered.
    leases: Option<Leases>,
    uncommitted: VecDeque<Uncommitted>,
    uncommitted_bytes: usize,
    /// The most bytes that the uncommitted entries add to subvolumes, the trees with quotas. The group cannot refuse an
    /// entry that was answered, so it leases only while the quota has `JOURNAL_ROOM` to spare.
    uncommitted_growth: i128,
    /// The requests for the next batch.
    requests: Vec<LeaseRequest>,
    sent: Option<Sent>,
    /// A caller waits for the next batch.
    is_hurried: bool,
    /// No further entries are accepted.
    is_ending: bool,
    /// When an update last tried to use the copy, or leases were last granted.
    used_at: Duration,
    accepted: u64,
    /// An upper bound of the copy's memory.
    bytes: usize,
    /// The origins of all entries so far, committed or not. An *origin* is a set of programs, such as a login, whose
    /// next update fails if this journal loses entries.
    origins: BTreeSet<Origin>,
    /// The keys under which the kernel may have answers of the copy.
    lent: BTreeSet<Key>,
}

/// The copy, and what the latest reply has proven about it.
#[derive(Debug)]
struct Leases {
    copy: LeasedCopy,
    /// The leases held at this index.
    index: LogIndex,
    /// The stream's epoch before the batch was sent. While it lasts, the leases hold up to the stream's position,
    /// because a revocation begins a new epoch.
    epoch: Option<Epoch>,
    /// When the latest reply arrived.
    answered_at: Duration,
    /// How long that reply took.
    took: Duration,
    /// That reply took much longer than the previous one, so it may be a stored reply from before an outage.
    is_late: bool,
    /// The group's time in that reply.
    group_time: TimeNs,
    /// The latest time that was given to an entry. Each entry gets a later one.
    last_time: TimeNs,
}

/// An entry that was answered and is not committed.
#[derive(Debug)]
pub(super) struct Uncommitted {
    pub entry: Entry,
    /// The inodes that it changes or creates.
    pub inodes: Vec<InodeId>,
    /// The blobs that only this entry names. Emptied when it may have executed unnoticed.
    pub blobs: Vec<BlobId>,
    position: Position,
    /// When the entry was accepted.
    since: Duration,
    upload: Upload,
    /// The most bytes that the entry adds to a subvolume.
    growth: i128,
}

/// The state of the blobs that an entry names.
#[derive(Debug, PartialEq, Eq)]
enum Upload {
    /// The blobs are in the bucket, or the entry names none.
    Done,
    Running,
    /// The bucket is full, and the upload is repeated.
    Held,
    Failed(String),
}

/// The batch that is under way.
#[derive(Debug)]
struct Sent {
    at: Duration,
    /// The batch contains this many of the oldest uncommitted entries.
    entries: usize,
    requests: Vec<LeaseRequest>,
    ends: bool,
    /// The epoch of the group's stream before the batch left, so before it executed.
    epoch: Option<Epoch>,
}

/// The consequences of a reply.
#[derive(Debug)]
pub(super) struct Answered {
    pub continuation: Continuation,
    /// Requested inodes that were not granted.
    pub refused: Vec<InodeId>,
    pub is_recalled: bool,
}

#[derive(Debug)]
pub(super) enum Continuation {
    Runs,
    /// The journal has ended for this reason. Its uncommitted entries are lost.
    Ends(String),
}

impl Journal {
    pub fn new(home: GroupId, id: u64, now: Duration) -> Journal {
        Journal {
            home,
            id,
            leases: None,
            uncommitted: VecDeque::new(),
            uncommitted_bytes: 0,
            uncommitted_growth: 0,
            requests: Vec::new(),
            sent: None,
            is_hurried: false,
            is_ending: false,
            used_at: now,
            accepted: 0,
            bytes: 0,
            origins: BTreeSet::new(),
            lent: BTreeSet::new(),
        }
    }

    pub fn holds(&self, ino: InodeId) -> bool {
        self.leases.as_ref().is_some_and(|leases| leases.copy.holds(ino))
    }

    pub fn holder(&self) -> Option<u64> {
        self.leases.as_ref().map(|_| self.id)
    }

    pub fn attr(&self, ino: InodeId) -> Option<Attr> {
        self.leases.as_ref()?.copy.attr(ino)
    }

    /// The number of its entries so far.
    pub fn accepted(&self) -> u64 {
        self.accepted
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn hurry(&mut self) {
        self.is_hurried = true;
    }

    pub fn end(&mut self) {
        self.is_ending = true;
    }

    /// Adds a request to the next batch, unless its inodes are requested already. Callers ask again after each reply,
    /// so a request that does not fit is only delayed.
    pub fn request(&mut self, request: LeaseRequest) {
        let asked = || {
            self.requests
                .iter()
                .chain(self.sent.iter().flat_map(|sent| &sent.requests))
        };
        let is_asked = request
            .inodes
            .iter()
            .all(|ino| asked().any(|known| known.inodes.contains(ino)));
        // One place stays free for the `LeaseRequest::SUBVOLUMES` that `poll` appends.
        if !is_asked && !self.is_ending && self.requests.len() + 1 < REQUESTS_MAX {
            self.requests.push(request);
        }
    }

    /// The leases, if they held in a state that includes all that the client has seen of the group.
    fn current(&self, progress: &Progress) -> Option<&Leases> {
        let leases = self.leases.as_ref()?;
        let needed = progress.seen(self.home).max(progress.effects(self.home));
        let has_reached = progress
            .stream(self.home)
            .is_some_and(|(_, position)| position >= needed);
        // Read the position before the epoch: a revocation advances the position only after it has changed the epoch.
        (leases.index >= needed || (has_reached && self.is_watched(progress))).then_some(leases)
    }

    /// True if the group's stream will tell when the leases end. It does not tell of an end that the mount asks for.
    fn is_watched(&self, progress: &Progress) -> bool {
        let proven = self.leases.as_ref().and_then(|leases| leases.epoch);
        progress
            .stream(self.home)
            .is_some_and(|(epoch, _)| Some(epoch) == proven)
            && self.sent.as_ref().is_none_or(|sent| !sent.ends)
    }

    /// Records that the kernel keeps an answer; false if it may not.
    pub fn lend(&mut self, progress: &Progress, key: Key) -> bool {
        let may = self.is_watched(progress);
        self.lent.extend(may.then_some(key));
        may
    }

    /// Takes the keys that the kernel may have cached and that `op` changes; with `None`, all such keys.
    pub fn take_lent(&mut self, op: Option<&FsOp>) -> Vec<(GroupId, Key)> {
        let keys: Vec<Key> = match op.filter(|_| !self.lent.is_empty()) {
            Some(op) => fill::changed(&op.destinations(), self.home)
                .filter(|key| self.lent.remove(key))
                .collect(),
            None => std::mem::take(&mut self.lent).into_iter().collect(),
        };
        keys.into_iter().map(|key| (self.home, key)).collect()
    }

    pub fn read(&self, progress: &Progress, op: &ReadOp) -> ReadStep {
        if !self.leases.as_ref().is_some_and(|leases| leases.copy.can_answer(op)) {
            return ReadStep::Send;
        }
        // After a failure of the copy the read waits for the journal's end.
        let answer = self.current(progress).and_then(|leases| leases.copy.read(op).ok());
        answer.map_or(ReadStep::Wait, ReadStep::Answer)
    }

    /// Executes an update of held inodes, and makes it an entry if it succeeds. `None` if the copy cannot execute it.
    pub fn append(
        &mut self,
        now: Duration,
        progress: &Progress,
        op: &FsOp,
        position: Position,
        caller: Caller,
    ) -> Option<UpdateStep> {
        let is_current = self.current(progress).is_some();
        let leases = self.leases.as_mut().filter(|leases| leases.copy.can_execute(op))?;
        self.used_at = now;
        // The journal ends when it has no reserved inode numbers left.
        self.is_ending |= !leases.copy.has_numbers();

        // The update waits while too much is uncommitted, or while the group or the bucket may be out of reach.
        let is_full = self.uncommitted.len() >= UNCOMMITTED_MAX
            || self.uncommitted_bytes >= UNCOMMITTED_BYTES_MAX
            || self.uncommitted_growth + ENTRY_GROWTH_MAX > JOURNAL_ROOM.bytes;
        let waiting = self
            .uncommitted
            .front()
            .filter(|oldest| matches!(oldest.upload, Upload::Running | Upload::Held));
        let trusted_since = waiting.map_or(leases.answered_at, |oldest| oldest.since.min(leases.answered_at));
        let is_held = waiting.is_some_and(|oldest| oldest.upload == Upload::Held);
        let is_trusted = !leases.is_late && !is_held && now.saturating_sub(trusted_since) <= TRUST;
        if self.is_ending || is_full || !is_current || !is_trusted {
            self.is_hurried = true;
            return Some(UpdateStep::Wait);
        }

        let time = leases.next_time(now);
        let outcome = leases.copy.execute(time, op).inspect_err(|error| {
            tracing::error!(group = %self.home, %error, "the journal's local rows failed; report this as a bug");
        });
        let outcome = outcome.ok()?;
        if let Ok(done) = &outcome {
            let mut inodes: Vec<InodeId> = op.guarded_inodes().iter().map(|node| node.ino).collect();
            if let (FsOp::Create { .. }, Done::Node { attr, .. }) = (op, done) {
                inodes.push(attr.ino);
            }
            let entry = Entry {
                time,
                op: encode_op(op),
            };
            self.accepted += 1;
            self.bytes += entry.op.len() + 3 * ROW_BYTES;
            self.uncommitted_bytes += entry.op.len();
            let growth = leases.copy.growth(op);
            self.uncommitted_growth += growth;
            self.origins.extend(caller.origin);
            let upload = if caller.is_uploading {
                Upload::Running
            } else {
                Upload::Done
            };
            self.uncommitted.push_back(Uncommitted {
                entry,
                inodes,
                blobs: Vec::new(),
                position,
                since: now,
                upload,
                growth,
            });
        }
        Some(UpdateStep::Answer(outcome))
    }

    /// The entry at `position`, if it is one of this journal and not committed.
    fn entry_at(&mut self, position: Position) -> Option<&mut Uncommitted> {
        let at = self
            .uncommitted
            .binary_search_by_key(&position, |entry| entry.position)
            .ok()?;
        self.uncommitted.get_mut(at)
    }

    pub fn handle_upload(&mut self, position: Position, result: &Result<(), String>) {
        if let Some(entry) = self.entry_at(position) {
            entry.upload = result.clone().map_or_else(Upload::Failed, |()| Upload::Done);
            self.is_ending |= result.is_err();
        }
    }

    pub fn handle_full_bucket(&mut self, position: Position) -> bool {
        self.entry_at(position)
            .map(|entry| entry.upload = Upload::Held)
            .is_some()
    }

    pub fn waiting_for_room(&self) -> Option<Position> {
        self.uncommitted
            .front()
            .filter(|oldest| oldest.upload == Upload::Held)
            .map(|oldest| oldest.position)
    }

    pub fn attach_blobs(&mut self, position: Position, blobs: &[BlobId]) {
        if let Some(entry) = self.entry_at(position) {
            entry.blobs = blobs.to_vec();
        }
    }

    /// Keeps the blobs of the oldest `entries` from being deleted as unused. Those entries were sent in a batch whose
    /// outcome is unknown, so the group may refer to the blobs.
    fn keep_blobs(&mut self, entries: usize) {
        for entry in self.uncommitted.iter_mut().take(entries) {
            entry.blobs.clear();
        }
    }

    fn upload_of(&self, at: usize) -> Option<&Upload> {
        self.uncommitted.get(at).map(|entry| &entry.upload)
    }

    /// True if no selected entry before `position` is uncommitted. Otherwise they are sent without delay.
    pub fn commit_before(&mut self, position: Position, is_meant: impl Fn(&[InodeId]) -> bool) -> bool {
        let awaited = self
            .uncommitted
            .iter()
            .rposition(|entry| entry.position < position && is_meant(&entry.inodes));
        let sent = self.sent.as_ref().map_or(0, |sent| sent.entries);
        self.is_hurried |= awaited.is_some_and(|at| at >= sent);
        awaited.is_none()
    }

    pub fn uncommitted_inodes(&self) -> impl Iterator<Item = InodeId> {
        self.uncommitted.iter().flat_map(|entry| &entry.inodes).copied()
    }

    pub fn origins_at_risk(&self) -> Option<&BTreeSet<Origin>> {
        (!self.uncommitted.is_empty()).then_some(&self.origins)
    }

    /// When the next batch is due; zero means at once. `None` while a batch is under way.
    pub fn next_poll(&self) -> Option<Duration> {
        if self.sent.is_some() {
            return None;
        }
        if let (Some(leases), Some(Upload::Running | Upload::Held), true) =
            (&self.leases, self.upload_of(0), self.requests.is_empty())
        {
            // The oldest entry waits for its upload, so no entry can be sent, however urgent. Only the heartbeat is
            // due.
            return Some(leases.answered_at + HEARTBEAT);
        }
        let is_full = self.uncommitted.len() >= ENTRIES_MAX || self.uncommitted_bytes >= BATCH_BYTES_MAX;
        let is_awaited = self.is_hurried || self.is_ending || !self.requests.is_empty();
        let Some(leases) = self.leases.as_ref().filter(|_| !is_full && !is_awaited) else {
            return Some(Duration::ZERO);
        };
        Some(
            self.uncommitted
                .front()
                .map_or(leases.answered_at + HEARTBEAT, |oldest| oldest.since + REST),
        )
    }

    /// The next batch, if it is due.
    pub fn poll(&mut self, now: Duration, progress: &Progress) -> Option<Batch> {
        self.next_poll().filter(|due| *due <= now)?;
        self.is_ending |= self.requests.is_empty() && now.saturating_sub(self.used_at) >= IDLE;

        // The batch takes the oldest entries, up to its limits or to the first entry whose blobs are not stored.
        let mut bytes = 0;
        let fits = |next: &&Uncommitted| {
            let is_first = bytes == 0;
            bytes += next.entry.op.len();
            next.upload == Upload::Done && (is_first || bytes <= BATCH_BYTES_MAX)
        };
        let entries: Vec<Entry> = self
            .uncommitted
            .iter()
            .take(ENTRIES_MAX)
            .take_while(fits)
            .map(|next| next.entry.clone())
            .collect();

        // Entries from a failed upload on can never be sent, so the batch is complete without them.
        let has_all = matches!(self.upload_of(entries.len()), None | Some(Upload::Failed(_)));
        self.is_hurried &= !has_all;
        let mut requests = std::mem::take(&mut self.requests);
        if self.is_ending {
            requests.clear();
        }
        // Ask the group not to revoke the leases while the bucket is full.
        if self.waiting_for_room().is_some() {
            requests = vec![LeaseRequest::RENEWAL];
        }
        let (ends, epoch) = (
            self.is_ending && has_all,
            progress.stream(self.home).map(|(epoch, _)| epoch),
        );
        self.sent = Some(Sent {
            at: now,
            entries: entries.len(),
            requests: requests.clone(),
            ends,
            epoch,
        });
        // This marker tells the group that it may lease inodes of subvolumes to this mount.
        if requests.iter().any(|request| !request.inodes.is_empty()) {
            requests.push(LeaseRequest::SUBVOLUMES);
        }
        Some(Batch {
            home: self.home,
            journal: self.id,
            begins: self.leases.is_none(),
            entries,
            requests,
            ends,
        })
    }

    pub fn handle_reply(&mut self, now: Duration, session: SessionId, reply: Result<Outcome, String>) -> Answered {
        let Some(sent) = self.sent.take() else {
            return Answered {
                continuation: Continuation::Runs,
                refused: Vec::new(),
                is_recalled: false,
            };
        };
        if !matches!(reply, Ok(Ok(Done::Batch(_)))) {
            self.keep_blobs(sent.entries);
        }
        let (continuation, is_recalled) = match reply {
            Ok(Ok(Done::Batch(outcome))) => (self.apply(now, session, &sent, &outcome), outcome.is_recalled),
            Ok(other) => (
                Continuation::Ends(format!("unexpected reply from the group to a batch: {other:?}")),
                false,
            ),
            Err(why) => (
                Continuation::Ends(format!("a batch got no reply, and may still be committed: {why}")),
                false,
            ),
        };
        // A recalled journal gets no leases, but the next journal may, so its requests do not count as refused.
        let requested = sent
            .requests
            .into_iter()
            .flat_map(|request| request.inodes)
            .filter(|_| !is_recalled);
        Answered {
            continuation,
            refused: requested.filter(|ino| !self.holds(*ino)).collect(),
            is_recalled,
        }
    }

    /// Drops the entries that the batch has committed. Unless the journal has ended, adds the new leases to the copy.
    fn apply(&mut self, now: Duration, session: SessionId, sent: &Sent, outcome: &BatchOutcome) -> Continuation {
        for committed in self.uncommitted.drain(..sent.entries.min(outcome.executed as usize)) {
            self.uncommitted_bytes -= committed.entry.op.len();
            self.uncommitted_growth -= committed.growth;
        }
        match &outcome.end {
            Some(JournalEnd::Returned) => {
                return Continuation::Ends(match self.upload_of(0) {
                    Some(Upload::Failed(why)) => format!("the data of the first update could not be stored: {why}"),
                    _ => "the leases were returned".into(),
                });
            }
            Some(JournalEnd::Revoked) => {
                return Continuation::Ends("the group revoked the leases because this mount did not respond".into());
            }
            Some(JournalEnd::Refused(error)) => {
                return Continuation::Ends(format!("the group refused the first update: {error:?}"));
            }
            None => {}
        }

        let took = now.saturating_sub(sent.at);
        let is_late = took
            > TRUST
                + self
                    .leases
                    .as_ref()
                    .map_or(Duration::ZERO, |last| last.took.min(ROUND_TRIP_MAX));
        let (copy, last_time) = match self.leases.take() {
            Some(Leases {
                mut copy, last_time, ..
            }) => (copy.extend(outcome).map(|()| copy), last_time),
            None => (LeasedCopy::new(self.home, session, outcome), outcome.time),
        };
        let copy = match copy {
            Ok(copy) => copy,
            Err(error) => return Continuation::Ends(format!("the rows of a lease are unusable: {error}")),
        };
        let BatchOutcome {
            index,
            time: group_time,
            ..
        } = *outcome;
        let (epoch, answered_at) = (sent.epoch, now);
        self.leases = Some(Leases {
            copy,
            index,
            epoch,
            answered_at,
            took,
            is_late,
            group_time,
            last_time,
        });
        self.bytes += outcome
            .rows
            .iter()
            .map(|(key, value)| key.len() + value.len() + ROW_BYTES)
            .sum::<usize>();
        self.is_ending |= outcome.is_recalled;
        if !outcome.granted.is_empty() {
            self.used_at = now;
        }
        Continuation::Runs
    }

    /// The entries that are not committed, and the origins of all entries.
    pub fn into_uncommitted(mut self) -> (VecDeque<Uncommitted>, BTreeSet<Origin>) {
        self.keep_blobs(self.sent.as_ref().map_or(0, |sent| sent.entries));
        (self.uncommitted, self.origins)
    }
}

impl Leases {
    /// The time of the next entry. It never runs backwards, and is never ahead of the group's time, whatever this
    /// machine's clock shows.
    fn next_time(&mut self, now: Duration) -> TimeNs {
        let passed = i64::try_from(now.saturating_sub(self.answered_at).as_nanos()).unwrap_or(i64::MAX);
        self.last_time = TimeNs(
            self.group_time
                .0
                .saturating_add(passed)
                .max(self.last_time.0.saturating_add(1)),
        );
        self.last_time
    }
}
