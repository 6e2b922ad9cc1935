//! The readers' view of a replica: its state as of one log index, behind a lock that the replica's thread takes for
//! writing to advance it. Replies and events reach a client in the order of those advances.
//!
//! A read carries the log index that its client has seen. It is *parked* (kept waiting) while the replica has not
//! applied that index, or while an unfinished multi-group command blocks one of its keys. A *long* read, which touches
//! too many rows to run under the lock, goes to a reader thread. An answer normally subscribes the client to the keys
//! that were read, so that it is sent an invalidation when they change.
//!
//! A read's `index` is how far its client has seen this group's log. Its `effects` is the index up to which the client
//! may have seen this group's commands executed in *other* groups. An unfinished command blocks a read of the present
//! only if it was committed at or before `effects`: the client cannot know of the results of a later one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};

use metadata::Store;
use metadata::read::answer::{garbage_last, numbered_garbage};
use metadata::read::viewer::Viewer;
use metadata::rows::copies;
use metadata::wire::copies::CopyStatus;
use metadata::wire::protocol::{Event, Reply, ToClient};
use metadata::wire::types::BlobId;
use multicast::command::Key;
use multicast::ids::{GroupId, ReplicaId, SessionId};
use multicast::{Level, Moment, Time};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use replica::{ClientMessage, ParkedReads, StateHeader, Subscriptions, Verdict};
use tokio::sync::Notify;

use super::long_reads::{Job, LongReads, ROWS_AT_ONCE, RowLimitedStore};
use crate::clock::Clock;
use crate::config::Limits;
use crate::error::Error;
use crate::request_log;
use crate::server::client::{Client, Ticket};
use crate::storage::state::{GroupState, ReadView};

/// How long a read waits for an index that this replica has not applied. Commits normally arrive within milliseconds;
/// if the replica lags for another reason, others can answer. Well above the delays of a busy machine.
const LAG_WAIT_NS: u64 = 200_000_000;

/// The least time between two reports of reads that wait for entries, so that they cannot fill the mailbox.
const LAG_REPORT_PAUSE_MS: u64 = 100;

/// A read that has not been answered yet.
pub type PendingRead = replica::PendingRead<Ticket>;

/// A replica's readable side.
pub struct View {
    group: GroupId,
    state: GroupState,
    clock: Clock,
    /// Describes the current state. Its lock also guards the rows in `state`.
    header: RwLock<StateHeader>,
    /// The level in `header`, readable without its lock.
    level: AtomicU16,
    /// Locked only while `header` is.
    subscriptions: Mutex<Subscriptions<Arc<Client>>>,
    parked: Mutex<ParkedReads<Ticket>>,
    /// The length of `parked`, readable without its lock.
    parked_count: AtomicUsize,
    /// No waiting read is reported before this time.
    next_lag_report: Mutex<Time>,
    /// A read of more rows than this is a long read.
    rows_at_once: usize,
    pub(super) long_reads: LongReads,
    /// Wakes the task that serves parked reads.
    pub progress: Notify,
}

impl View {
    /// Creates the view of a state that `header` describes.
    pub fn new(group: GroupId, state: GroupState, header: StateHeader, limits: &Limits, clock: Clock) -> View {
        View {
            group,
            state,
            clock,
            level: AtomicU16::new(header.level.0),
            header: RwLock::new(header),
            subscriptions: Mutex::new(Subscriptions::new(group, limits.interest_keys_max)),
            parked: Mutex::new(ParkedReads::new(limits.parked_reads_max)),
            parked_count: AtomicUsize::new(0),
            next_lag_report: Mutex::default(),
            rows_at_once: ROWS_AT_ONCE,
            long_reads: LongReads::new(limits.parked_reads_max),
            progress: Notify::new(),
        }
    }

    /// Runs `step` with readers locked out. Messages that clients must see in log order are sent inside it. Parked
    /// reads are served afterwards, by another task.
    pub fn advance<R>(&self, step: impl FnOnce(&mut StateHeader, &mut Subscriptions<Arc<Client>>) -> R) -> R {
        let mut header = self.header.write();
        let result = step(&mut header, &mut self.subscriptions.lock());
        self.level.store(header.level.0, Ordering::Release);
        drop(header);
        if self.parked_count.load(Ordering::Acquire) > 0 {
            self.progress.notify_one();
        }
        result
    }

    /// Publishes the group's primary.
    pub fn set_primary(&self, primary: Option<ReplicaId>) {
        self.advance(|header, _| header.primary = primary);
    }

    /// Closes the view: refuses further reads and ends all subscriptions. The header's name for a closed view is
    /// `is_quarantined`, whatever the reason: the state has diverged, or the replica is no member, or it stops.
    pub fn close(&self) {
        self.advance(|header, subscriptions| {
            (header.is_quarantined, header.primary) = (true, None);
            subscriptions.end(header.applied, &mut |client, event| {
                client.push(&ToClient::Event(event))
            });
        });
    }

    /// Runs a `step` that replaces the whole state. Subscribers have missed changes, so they are disconnected and
    /// reconnect.
    pub fn replace<R>(&self, step: impl FnOnce(&mut StateHeader) -> R) -> R {
        self.advance(|header, subscriptions| {
            subscriptions.end(header.applied, &mut |client, _| {
                client.end("a state transfer has replaced the state")
            });
            self.long_reads.note_all();
            step(header)
        })
    }

    /// True if the view is closed, and so refuses reads.
    pub fn is_closed(&self) -> bool {
        self.header.read().is_quarantined
    }

    /// Records changed keys for running long reads. Called inside [`View::advance`].
    pub fn note_changed(&self, keys: &[Key]) {
        self.long_reads.note(keys);
    }

    /// The header of the current state.
    pub fn header(&self) -> StateHeader {
        self.header.read().clone()
    }

    /// The level of the current state.
    pub fn level(&self) -> Level {
        Level(self.level.load(Ordering::Acquire))
    }

    /// The moment of the current state.
    pub fn moment(&self) -> Moment {
        self.header.read().dependencies.moment()
    }

    /// The last known primary.
    pub fn primary(&self) -> Option<ReplicaId> {
        self.header.read().primary
    }

    /// Starts a session's event stream on a connection. The reply carries the index from which the stream is complete.
    /// The session's orphans follow shortly, since an earlier stream may have missed some.
    pub fn subscribe(&self, session: SessionId, ticket: Ticket) {
        let header = self.header.read();
        if let Some(refusal) = header.refusal(self.group) {
            return ticket.reply(refusal);
        }
        let client = ticket.client().clone();
        let busy = |why: &str| Reply::Unavailable {
            group: self.group,
            why: why.into(),
        };
        // The job is queued first, so that no stream starts without it. It misses no orphan, since the state cannot
        // advance before the stream starts. If the stream is refused, the orphans that the job sends are still valid.
        if !self.long_reads.push(|| Job::Orphans {
            session,
            client: client.clone(),
        }) {
            return ticket.reply(busy("too many reads are queued at this replica"));
        }
        self.progress.notify_one();
        if !self.subscriptions.lock().subscribe(session, client) {
            return ticket.reply(busy("the connection has too many streams"));
        }
        ticket.reply(Reply::Session(header.position()));
    }

    /// Ends the streams of a connection.
    pub fn unsubscribe(&self, client: &Client) {
        let _header = self.header.read();
        self.subscriptions.lock().unsubscribe(client.number());
    }

    /// Answers a read, or parks it until the replica has caught up. Returns true if the caller must report lag to the
    /// replica's thread: the read waits for log entries, and no such read was reported recently.
    pub fn serve(&self, mut read: PendingRead) -> bool {
        let header = self.header.read();
        let lacks_entries = header.applied < read.index;
        if lacks_entries {
            read.deadline = read.deadline.min(self.clock.now() + LAG_WAIT_NS);
        }

        let Some(read) = self.answer(read, &header) else {
            return false;
        };
        self.park(read, &header);
        // This read may have the earliest deadline.
        self.progress.notify_one();
        lacks_entries && self.is_lag_report_due()
    }

    fn is_lag_report_due(&self) -> bool {
        let now = self.clock.now();
        let mut next = self.next_lag_report.lock();
        let is_due = now >= *next;
        if is_due {
            *next = now.after_ms(LAG_REPORT_PAUSE_MS);
        }
        is_due
    }

    /// Answers a short read and queues a long one. Returns the read if it must be parked.
    fn answer(&self, read: PendingRead, header: &StateHeader) -> Option<PendingRead> {
        if let Some(refusal) = header.refusal(self.group) {
            read.ticket.reply(refusal);
            return None;
        }
        let keys = read.op.keys();
        if header.holds_back(&read, &keys) {
            return Some(read);
        }
        let rows = RowLimitedStore::new(&self.state, self.rows_at_once);
        match metadata::read::answer::read_as(&rows, self.group, &read.op, read.ticket.client().viewer()) {
            Ok(result) => {
                // A short read runs under the lock, so the state is the same before and after it.
                let before = header;
                let after = header;
                let is_changed = |_: Key| false;
                let verdict = read.conclude(self.group, before, after, is_changed, keys, result);
                self.settle(read, header, verdict)
            }
            Err(_) if rows.is_exhausted() => {
                self.postpone(read);
                None
            }
            Err(error) => {
                self.fail(read.ticket, Error::of_store(&error));
                None
            }
        }
    }

    /// Sends the verdict's reply, or returns the read if it must be parked. The caller holds the `header` lock.
    pub(super) fn settle(&self, read: PendingRead, header: &StateHeader, verdict: Verdict) -> Option<PendingRead> {
        let Verdict::Answer(body, keys_to_subscribe) = verdict else {
            return Some(read);
        };
        let body = header.refusal(self.group).unwrap_or(body);
        if let Some(audit) = &read.ticket.audit {
            audit.note_read(read.ticket.client(), self.group, &read.op, &body);
        }
        // Only a tenant's client has an admission. Whether it may subscribe depends on the result.
        let may_subscribe = read.ticket.client().admission().is_none()
            || matches!(&body, Reply::Read { result, .. } if Viewer::may_subscribe(result));
        let session = read.session;
        let keys = keys_to_subscribe.filter(|_| may_subscribe).unwrap_or_default();
        let send_event = &mut |client: &Arc<Client>, event: Event| client.push(&ToClient::Event(event));
        // `reply_after` runs the closure, queues the reply, and only then drops what the closure has returned.
        read.ticket.reply_after(body, |client| {
            let mut subscriptions = self.subscriptions.lock();
            // Even without keys to subscribe, the client is sent the applied index, so that it sees that the answer is
            // older and does not cache it.
            subscriptions.note(session, client, &keys, header.applied, send_event);
            // Returning the guard holds the lock until the reply is queued: an invalidation of these keys must come
            // after the reply.
            subscriptions
        });
        None
    }

    /// Queues a long read for the reader threads.
    fn postpone(&self, read: PendingRead) {
        request_log::postponed(self.group, &read.ticket);
        // The closure takes the read only if the queue has room. Otherwise the read is still here, and is refused.
        let mut read = Some(read);
        if self
            .long_reads
            .push(|| Job::Read(read.take().expect("a job is created only once")))
        {
            self.progress.notify_one();
        }
        if let Some(read) = read {
            let why = "too many long reads".into();
            read.ticket.reply(Reply::Unavailable { group: self.group, why });
        }
    }

    /// Fails a read. A corrupt row also stops the node, as it does when a command finds it.
    pub(super) fn fail(&self, ticket: Ticket, error: Error) {
        let failed: crate::Result<()> = self.state.record_damage(Err(error));
        if let Err(error) = failed {
            tracing::error!(group = %self.group, %error, "cannot read the state store; check the disk");
        }
        let why = "cannot read this replica's state".into();
        ticket.reply(Reply::Unavailable { group: self.group, why });
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    pub(super) fn state(&self) -> &GroupState {
        &self.state
    }

    /// Discards the unwritten rows of a stopped replica whose data is about to be deleted.
    pub fn end_state(&self) {
        self.state.end();
    }

    pub(super) fn lock_header(&self) -> RwLockReadGuard<'_, StateHeader> {
        self.header.read()
    }

    /// A read view of the current state, with its header.
    pub fn read_view(&self) -> crate::Result<(StateHeader, ReadView<'_>)> {
        let header = self.header.read();
        Ok((header.clone(), self.state.read_view()?))
    }

    /// Blobs that nothing refers to, as [`numbered_garbage`] lists them; nothing if the state cannot be read.
    pub fn garbage(&self, doubtful: bool, after: u64, limit: usize) -> Option<Vec<(u64, BlobId)>> {
        let _header = self.header.read();
        let listed = numbered_garbage(&self.state, doubtful, after, limit);
        self.state
            .record_damage(listed.map_err(|error| Error::of_store(&error)))
            .ok()
    }

    /// See [`garbage_last`]; nothing if the state cannot be read.
    pub fn garbage_last(&self) -> Option<u64> {
        let _header = self.header.read();
        self.state
            .record_damage(garbage_last(&self.state).map_err(|error| Error::of_store(&error)))
            .ok()
    }

    /// The data policy and its backlogs; nothing if the state cannot be read.
    pub fn copies(&self) -> Option<CopyStatus> {
        let _header = self.header.read();
        self.state
            .record_damage(copies::status(&self.state).map_err(|error| Error::of_store(&error)))
            .ok()
    }

    /// Runs a bounded read of the state; nothing if that cannot be read.
    pub fn with_state<T>(&self, read: impl FnOnce(&dyn Store) -> Result<T, metadata::Error>) -> Option<T> {
        let _header = self.header.read();
        self.state
            .record_damage(read(&self.state).map_err(|error| Error::of_store(&error)))
            .ok()
    }

    /// Retries parked reads and returns their next deadline, if any. Called on the network runtime when `progress` is
    /// notified or a deadline passes.
    pub fn serve_parked(self: &Arc<View>) -> Option<Time> {
        // For the jobs that were queued since the last call, even if no read is parked.
        self.start_readers();
        if self.parked_count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let applied = self.header.read().applied;
        let ready = {
            let mut parked = self.parked.lock();
            let ready = parked.take_ready(self.clock.now(), applied, &mut tell);
            self.parked_count.store(parked.len(), Ordering::Release);
            ready
        };
        for read in ready {
            let header = self.header.read();
            if let Some(read) = self.answer(read, &header) {
                self.park(read, &header);
            }
        }
        // For the retried reads that have turned out to be long.
        self.start_readers();
        self.parked.lock().deadline()
    }

    pub(super) fn now(&self) -> Time {
        self.clock.now()
    }

    /// Counts of (subscribers, subscribed keys, parked reads).
    pub fn stats(&self) -> (usize, usize, usize) {
        let _header = self.header.read();
        let subscriptions = self.subscriptions.lock();
        (
            subscriptions.subscribers(),
            subscriptions.keys(),
            self.parked_count.load(Ordering::Relaxed),
        )
    }

    /// Parks a read. The caller holds the `header` lock, so that no advance is missed.
    pub(super) fn park(&self, read: PendingRead, header: &StateHeader) {
        request_log::parked(self.group, &read, header.applied);
        let mut parked = self.parked.lock();
        let refused = parked.park(read, header);
        self.parked_count.store(parked.len(), Ordering::Release);
        drop(parked);
        if let Some(read) = refused {
            tell(read);
        }
    }
}

/// Sends a reply or event from the core to its client.
pub fn tell(said: ClientMessage<Ticket>) {
    match said {
        ClientMessage::Reply(ticket, body) => ticket.reply(body),
        ClientMessage::Event(client, event) => client.push(&ToClient::Event(event)),
    }
}

#[cfg(test)]
pub(super) mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use metadata::rows::genesis::{Genesis, genesis};
    use metadata::wire::op::{FsOp, NewNode};
    use metadata::wire::outcome::Done;
    use metadata::wire::read::{ReadAnswer, ReadOp};
    use metadata::wire::types::{FileKind, InodeId, NodeRef, TimeNs};
    use metadata::{Namespace, Overlay, WriteSet};
    use multicast::Contributions;
    use multicast::command::Command;
    use multicast::ids::{CommandId, LogIndex, VectorClock};
    use test_tier::HANG;

    use super::*;
    use crate::storage::state::StateDb;

    const GROUP: GroupId = GroupId::GLOBAL;

    pub struct Fixture {
        pub view: Arc<View>,
        _db: StateDb,
        _folder: tempfile::TempDir,
    }

    pub fn fixture(limits: &Limits) -> Fixture {
        let folder = tempfile::tempdir().unwrap();
        let db = StateDb::open(folder.path(), &[GROUP], 1, 16 << 20).unwrap();
        let state = db.group(GROUP).unwrap();
        let mut overlay = Overlay::new(&state).unwrap();
        let start = Genesis {
            inline_bytes_max: 4096,
            uid: 0,
            gid: 0,
            mode: 0o755,
            time: TimeNs(1),
            is_encrypted: false,
        };
        genesis(&mut overlay, GROUP, &start).unwrap();
        state.write(overlay.into_writes(), &[], LogIndex(0)).unwrap();
        let header = StateHeader {
            applied: LogIndex(3),
            ..StateHeader::default()
        };
        Fixture {
            view: Arc::new(View::new(GROUP, state, header, limits, Clock::start())),
            _db: db,
            _folder: folder,
        }
    }

    fn read(client: &Arc<Client>, request: u64, index: u64, deadline: Time) -> PendingRead {
        let op = ReadOp::GetAttr { ino: InodeId::ROOT };
        let index = LogIndex(index);
        PendingRead {
            ticket: client.ticket(request),
            session: SessionId(1),
            index,
            effects: index,
            op,
            deadline,
        }
    }

    fn later() -> Time {
        Clock::start().now().after_ms(HANG.as_millis() as u64)
    }

    fn advance(view: &View, index: u64, locked: &[(Key, u64)], changed: &[Key]) {
        view.advance(|header, subscriptions| {
            view.state.write(WriteSet::new(), &[], LogIndex(index)).unwrap();
            header.applied = LogIndex(index);
            let committed = |index| {
                (
                    index,
                    multicast::order::Contributed {
                        index,
                        earliest: Moment::ZERO,
                    },
                )
            };
            let mode = multicast::command::Mode::Write;
            header.locks.keys = locked.iter().map(|&(key, at)| (key, LogIndex(at), mode)).collect();
            header.locks.contributed = Arc::new(locked.iter().map(|&(_, at)| committed(LogIndex(at))).collect());
            view.note_changed(changed);
            let send_event = &mut |client: &Arc<Client>, event: Event| client.push(&ToClient::Event(event));
            subscriptions.publish(header, changed, &[], &[], Vec::new(), send_event);
        });
    }

    /// Takes the client's messages, each summarised as text.
    fn taken(client: &Client) -> Vec<String> {
        let word = |message| match message {
            ToClient::Event(event) => format!("event {} -{}", event.index, event.invalidated.len()),
            ToClient::Reply {
                request,
                body: Reply::Read { position, .. },
            } => {
                format!("read {request} at {}", position.index)
            }
            ToClient::Reply {
                request,
                body: Reply::Behind { applied },
            } => format!("behind {request} at {applied}"),
            ToClient::Reply {
                body: Reply::Session(position),
                ..
            } => format!("session at {}", position.index),
            other @ (ToClient::Reply { .. }
            | ToClient::Levels(_)
            | ToClient::Vouchers(_)
            | ToClient::Generations(_)) => format!("{other:?}"),
        };
        client.taken().into_iter().map(word).collect()
    }

    /// The replica's thread checks for recorded damage in each turn, and stops the node.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn corrupt_row_is_recorded_by_any_reader() {
        let long = ReadOp::ReadDir {
            dir: InodeId::ROOT,
            after: 0,
            limit: 100,
            plus: true,
        };
        for op in [ReadOp::GetAttr { ino: InodeId::ROOT }, long] {
            let Fixture { view, .. } = &fixture(&Limits::default());
            view.state.check().unwrap();
            let rows = metadata::Store::scan(&view.state, &[], &[], 1000).unwrap().into_iter();
            let rows = rows.filter(|(key, _)| key[0] < metadata::rows::keys::FOREIGN_KIND_MIN);
            let bad: WriteSet = rows.map(|(key, _)| (key, Some(b"?".to_vec()))).collect();
            view.state.write(bad, &[], LogIndex(3)).unwrap();
            let client = Client::test(1);
            view.serve(PendingRead {
                op,
                ..read(&client, 1, 3, later())
            });
            assert!(taken(&client)[0].contains("cannot read this replica's state"));
            let error = view.state.check().unwrap_err().to_string();
            assert!(
                error.contains("the state store is damaged") && error.contains("is corrupt"),
                "{error}"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn read_ahead_of_replica_waits_and_follows_its_event() {
        let begun = std::time::Instant::now();
        loop {
            let Fixture { view, .. } = &fixture(&Limits::default());
            let client = Client::test(1);
            let later = later();
            let asked = std::time::Instant::now();
            view.subscribe(SessionId(1), client.ticket(1));
            view.serve(read(&client, 2, 3, later));
            view.serve(read(&client, 3, 5, later));
            assert_eq!(taken(&client), ["session at 3", "read 2 at 3"]);

            advance(view, 4, &[], &[]);
            let first = (view.serve_parked().map(|deadline| deadline < later), taken(&client));
            advance(view, 5, &[], &ReadOp::GetAttr { ino: InodeId::ROOT }.keys());
            let second = (view.serve_parked(), taken(&client));

            // After a stall the read is rightly sent elsewhere.
            if asked.elapsed() < Duration::from_nanos(LAG_WAIT_NS) {
                assert_eq!(first, (Some(true), vec!["event 4 -0".into()]));
                assert_eq!(second, (None, vec!["event 5 -1".into(), "read 3 at 5".into()]));
                return;
            }
            assert!(begun.elapsed() < HANG);
        }
    }

    #[test]
    fn stalled_replica_redirects_reads_except_of_locked_keys() {
        let Fixture { view, .. } = &fixture(&Limits::default());
        let (client, later) = (Client::test(1), later());
        advance(view, 4, &[(ReadOp::GetAttr { ino: InodeId::ROOT }.keys()[0], 4)], &[]);
        view.serve(read(&client, 1, 5, later));
        view.serve(read(&client, 2, 4, later));
        std::thread::sleep(Duration::from_nanos(LAG_WAIT_NS));
        assert_eq!(view.serve_parked(), Some(later));
        assert_eq!(taken(&client), ["behind 1 at 4"]);
    }

    #[test]
    fn locked_key_blocks_only_readers_that_may_know_the_effect() {
        let Fixture { view, .. } = &fixture(&Limits::default());
        let client = Client::test(1);
        let later = later();
        let key = ReadOp::GetAttr { ino: InodeId::ROOT }.keys()[0];
        advance(view, 4, &[(key, 4)], &[]);
        view.serve(read(&client, 1, 3, later));
        view.serve(read(&client, 2, 4, later));
        // This client has seen log entry 4, which took the lock, but not that command's results in other groups.
        view.serve(PendingRead {
            effects: LogIndex(3),
            ..read(&client, 3, 4, later)
        });
        view.serve_parked();
        assert_eq!(taken(&client), ["read 1 at 4", "read 3 at 4"]);
        advance(view, 5, &[], &[]);
        view.serve_parked();
        assert_eq!(taken(&client), ["read 2 at 5"]);
    }

    #[test]
    fn read_that_waits_for_entries_is_reported_beside_one_that_waits_for_a_key() {
        let Fixture { view, .. } = &fixture(&Limits::default());
        let client = Client::test(1);
        let key = ReadOp::GetAttr { ino: InodeId::ROOT }.keys()[0];
        advance(view, 4, &[(key, 4)], &[]);

        assert!(!view.serve(read(&client, 1, 4, later())));
        assert!(view.serve(read(&client, 2, 9, later())));
        assert_eq!(taken(&client), [""; 0]);
    }

    #[test]
    fn linearizable_read_waits_for_prepared_commands() {
        let Fixture { view, .. } = &fixture(&Limits::default());
        let client = Client::test(1);
        let later = later();
        let key = ReadOp::GetAttr { ino: InodeId::ROOT }.keys()[0];
        advance(view, 5, &[(key, 4)], &[]);
        // Its client knows of nothing; the barrier stands at 5.
        view.serve(read(&client, 1, 0, later).not_before(LogIndex(5)));
        assert_eq!(taken(&client), [""; 0]);
        advance(view, 6, &[], &[]);
        view.serve_parked();
        assert_eq!(taken(&client), ["read 1 at 6"]);
        // Prepared behind the barrier: whatever it does comes later.
        advance(view, 8, &[(key, 8)], &[]);
        view.serve(read(&client, 2, 0, later).not_before(LogIndex(7)));
        assert_eq!(taken(&client), ["read 2 at 8"]);
    }

    fn is_read_noted(view: &Arc<View>, client: &Arc<Client>, changed: &[Key], is_lost: bool) -> (Vec<String>, usize) {
        let long = view.begin_long(read(client, 1, 3, later())).unwrap();
        if is_lost {
            let many: Vec<Key> = (0..200_000).map(Key).collect();
            view.long_reads.note(&many);
        }
        // A client that has asked nothing for a while is told only of what it has read.
        view.advance(|header, subscriptions| {
            subscriptions.tell_progress(header, &mut |client: &Arc<Client>, event: Event| {
                client.push(&ToClient::Event(event))
            });
        });
        advance(view, view.header().applied.0 + 1, &[], changed);
        let result = metadata::read::answer::read(&view.state, GROUP, &ReadOp::GetAttr { ino: InodeId::ROOT });
        view.end_long(long, result);
        (taken(client), view.stats().1)
    }

    #[test]
    fn long_read_is_cacheable_unless_its_keys_changed() {
        let own = ReadOp::GetAttr { ino: InodeId::ROOT }.keys()[0];
        for (changed, is_lost, index, noted) in [
            (vec![], false, 4, 1),
            (vec![Key(1)], false, 4, 1),
            (vec![own], false, 3, 0),
            (vec![], true, 3, 0),
        ] {
            let Fixture { view, .. } = &fixture(&Limits::default());
            let client = Client::test(1);
            view.subscribe(SessionId(1), client.ticket(9));
            taken(&client);
            let told = is_read_noted(view, &client, &changed, is_lost);
            assert_eq!(
                told,
                (vec!["event 4 -0".into(), format!("read 1 at {index}")], noted),
                "{changed:?}"
            );
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn long_reads_run_in_another_thread_with_a_bounded_queue() {
        let limits = Limits {
            parked_reads_max: 2,
            ..Limits::default()
        };
        let mut fixture = fixture(&limits);
        Arc::get_mut(&mut fixture.view).unwrap().rows_at_once = 0;
        let (view, client) = (&fixture.view, Client::test(1));
        let later = later();
        for request in 1..=3 {
            view.serve(read(&client, request, 3, later));
        }
        let refused = taken(&client);
        assert!(
            matches!(&refused[..], [only] if only.contains("request: 3") && only.contains("Unavailable")),
            "{refused:?}"
        );
        assert_eq!(view.serve_parked(), None);
        let mut told = Vec::new();
        while told.len() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
            told.extend(taken(&client));
        }
        told.sort();
        assert_eq!(told, ["read 1 at 3", "read 2 at 3"]);
    }

    fn execute(view: &View, session: u64, op: &FsOp) -> Done {
        let mut overlay = Overlay::new(&view.state).unwrap();
        let mut namespace = Namespace::open(GROUP, &mut overlay).unwrap();
        let command = Command {
            id: CommandId {
                session: SessionId(session),
                sequence: 1,
            },
            acknowledged_below: 0,
            clock: VectorClock::new(),
            destinations: op.destinations(),
            payload: metadata::wire::codec::encode_op(op),
        };
        namespace.session_opened(SessionId(1));
        namespace.session_opened(SessionId(2));
        let outcome = namespace.execute(TimeNs(2), &command, &Contributions::new());
        namespace.decide_without_holdings();
        let writes = overlay.into_writes();
        view.state.write(writes, &[], view.header().applied).unwrap();
        metadata::wire::codec::decode_outcome(&outcome).unwrap().unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn new_stream_reports_the_sessions_orphans() {
        let Fixture { view, .. } = &fixture(&Limits::default());
        let parent = NodeRef {
            ino: InodeId::ROOT,
            kind: FileKind::Directory,
            home: GROUP,
        };
        let (name, node): (bytes::Bytes, _) = ("n".into(), NewNode::File);
        let create = FsOp::Create {
            parent,
            name: name.clone(),
            node,
            mode: 0o644,
            uid: 0,
            gid: 0,
            home: GROUP,
        };
        let Done::Node { attr, .. } = execute(view, 2, &create) else {
            panic!("not created")
        };
        let target = NodeRef {
            ino: attr.ino,
            kind: attr.kind,
            home: GROUP,
        };
        execute(
            view,
            2,
            &FsOp::Unlink {
                parent,
                name,
                target,
                keep_open: false,
            },
        );
        let (holder, other) = (Client::test(1), Client::test(2));
        view.subscribe(SessionId(1), holder.ticket(1));
        view.subscribe(SessionId(2), other.ticket(1));
        view.serve_parked();
        let mut told = Vec::new();
        while told.len() < 2 {
            tokio::time::sleep(Duration::from_millis(1)).await;
            told.extend(holder.taken());
        }
        assert!(
            matches!(&told[1], ToClient::Event(event) if event.orphans == [attr.ino]),
            "{told:?}"
        );
        assert_eq!(taken(&other), ["session at 3"]);
    }

    #[test]
    fn stream_is_refused_when_too_much_waits() {
        let Fixture { view, .. } = &fixture(&Limits {
            parked_reads_max: 1,
            ..Limits::default()
        });
        let client = Client::test(1);
        view.subscribe(SessionId(1), client.ticket(1));
        view.subscribe(SessionId(2), client.ticket(2));
        let told = taken(&client);
        assert!(told[0] == "session at 3" && told[1].contains("Unavailable"), "{told:?}");
        assert_eq!(view.stats().0, 1);
    }

    #[test]
    fn attributes_with_a_pending_effect_are_not_attached() {
        let Fixture { view, .. } = &fixture(&Limits::default());
        let root = NodeRef {
            ino: InodeId::ROOT,
            kind: FileKind::Directory,
            home: GROUP,
        };
        let (name, node) = (bytes::Bytes::from_static(b"f"), NewNode::File);
        let op = FsOp::Create {
            parent: root,
            name,
            node,
            mode: 0o644,
            uid: 0,
            gid: 0,
            home: GROUP,
        };
        let command = Command {
            id: CommandId {
                session: SessionId(1),
                sequence: 1,
            },
            acknowledged_below: 1,
            clock: VectorClock::new(),
            destinations: op.destinations(),
            payload: metadata::wire::codec::encode_op(&op),
        };
        let mut overlay = Overlay::new(&view.state).unwrap();
        let mut namespace = Namespace::open(GROUP, &mut overlay).unwrap();
        let outcome = namespace.execute(TimeNs(2), &command, &Contributions::new());
        let Ok(Ok(Done::Node { attr, .. })) = metadata::wire::codec::decode_outcome(&outcome) else {
            panic!("not created")
        };
        view.state.write(overlay.into_writes(), &[], LogIndex(4)).unwrap();
        advance(view, 5, &[(metadata::wire::footprint::key_inode(attr.ino), 5)], &[]);

        let client = Client::test(1);
        let attached = |request| {
            let op = ReadOp::ReadDir {
                dir: InodeId::ROOT,
                after: 0,
                limit: 10,
                plus: true,
            };
            let later = later();
            // Has seen nothing of it itself.
            view.serve(PendingRead {
                op,
                effects: LogIndex(0),
                ..read(&client, request, 0, later)
            });
            match client.taken().pop() {
                Some(ToClient::Reply {
                    body:
                        Reply::Read {
                            result: Ok(ReadAnswer::Entries { entries, .. }),
                            ..
                        },
                    ..
                }) => entries[0].attr.is_some(),
                other => panic!("{other:?}"),
            }
        };
        assert!(attached(1));
        view.advance(|header, _| header.dependencies.advance_effects(GROUP, LogIndex(5), SessionId(1)));
        assert!(!attached(2), "what the state depends on has been executed elsewhere");
    }

    #[test]
    fn read_parked_past_deadline_or_limit_is_answered_behind() {
        let limits = Limits {
            parked_reads_max: 1,
            ..Limits::default()
        };
        let Fixture { view, .. } = &fixture(&limits);
        let client = Client::test(1);
        let now = view.now();
        view.serve(read(&client, 1, 9, now));
        view.serve(read(&client, 2, 9, now));
        assert_eq!(taken(&client), ["behind 2 at 3"]);
        assert_eq!(view.serve_parked(), None);
        assert_eq!(taken(&client), ["behind 1 at 3"]);
    }
}
