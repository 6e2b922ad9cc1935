//! Long reads, which touch many rows. They run in separate threads on a *read view*, a snapshot of the replica's rows,
//! so that they block neither the network thread nor the replica's. A read is first tried inline on a
//! `RowLimitedStore`, and becomes a long read if it exceeds the limit.
//!
//! Changes during the read are tracked. If none affects the answer's keys, the answer is current and its keys are
//! subscribed. Otherwise it carries the read view's index, and the client does not cache it, having already received an
//! event with a later index.
//!
//! A read that cannot be answered yet is *parked* until the state advances. An *orphan* is a removed inode, which a
//! session *holds* while it may have the inode open.

use std::cell::Cell;
use std::collections::VecDeque;
use std::sync::Arc;

use metadata::rows::store::{Row, Store};
use metadata::wire::protocol::{Event, Reply, ToClient};
use metadata::wire::read::ReadResult;
use multicast::command::Key;
use multicast::ids::SessionId;
use parking_lot::Mutex;
use replica::{StateHeader, Watch};

use super::view::{PendingRead, View};
use crate::error::Error;
use crate::server::client::Client;
use crate::storage::state::{GroupState, ReadView};

/// Most rows that a read may touch inline: a fraction of a millisecond.
pub const ROWS_AT_ONCE: usize = 256;
/// Most threads for long reads, per replica.
const READERS_MAX: usize = 2;
/// Orphan rows read per page.
const ORPHAN_ROWS: usize = 1024;

/// A store that fails once its budget of rows is spent.
pub struct RowLimitedStore<'s> {
    state: &'s GroupState,
    left: Cell<usize>,
    is_exhausted: Cell<bool>,
}

impl<'s> RowLimitedStore<'s> {
    /// Allows reading at most `rows` rows of `state`.
    pub fn new(state: &'s GroupState, rows: usize) -> RowLimitedStore<'s> {
        RowLimitedStore {
            state,
            left: Cell::new(rows),
            is_exhausted: Cell::new(false),
        }
    }

    /// True if the budget was exceeded; the reader's error then has no other meaning.
    pub fn is_exhausted(&self) -> bool {
        self.is_exhausted.get()
    }

    fn take(&self, rows: usize) -> Result<(), metadata::Error> {
        match self.left.get().checked_sub(rows) {
            Some(left) => {
                self.left.set(left);
                Ok(())
            }
            None => {
                self.is_exhausted.set(true);
                Err(metadata::Error::StoreFailed(
                    "the read exceeds the row limit for short reads".into(),
                ))
            }
        }
    }
}

impl Store for RowLimitedStore<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, metadata::Error> {
        self.take(1)?;
        self.state.get(key)
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, metadata::Error> {
        // One row beyond the budget is enough to see that the scan exceeds it.
        let rows = self.state.scan(prefix, start, limit.min(self.left.get() + 1))?;
        self.take(rows.len())?;
        Ok(rows)
    }
}

/// The long reads of one replica.
pub struct LongReads {
    queue: Mutex<Queue>,
    waiting_max: usize,
    /// For each running read, the keys that have changed since it began.
    watches: Mutex<Vec<Arc<Mutex<Watch>>>>,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// The number of running reader threads.
    readers: usize,
}

/// Work for a reader thread.
pub enum Job {
    /// Answer a long read.
    Read(PendingRead),
    /// Send a newly subscribed session the orphans that it holds, which it may have missed.
    Orphans { session: SessionId, client: Arc<Client> },
}

impl LongReads {
    /// Creates an empty queue for at most `waiting_max` jobs.
    pub fn new(waiting_max: usize) -> LongReads {
        LongReads {
            queue: Mutex::default(),
            waiting_max,
            watches: Mutex::default(),
        }
    }

    /// Queues a job if there is room.
    pub fn push(&self, job: impl FnOnce() -> Job) -> bool {
        let mut queue = self.queue.lock();
        let has_room = queue.jobs.len() < self.waiting_max;
        if has_room {
            queue.jobs.push_back(job());
        }
        has_room
    }

    /// Records changed keys for all running reads. Called while the view advances.
    pub fn note(&self, keys: &[Key]) {
        for watch in &*self.watches.lock() {
            watch.lock().note(keys);
        }
    }

    /// Marks all keys as changed for all running reads.
    pub fn note_all(&self) {
        for watch in &*self.watches.lock() {
            watch.lock().note_all();
        }
    }

    fn watch(&self) -> Arc<Mutex<Watch>> {
        let watch = Arc::default();
        self.watches.lock().push(Arc::clone(&watch));
        watch
    }

    fn forget(&self, watch: &Arc<Mutex<Watch>>) {
        self.watches.lock().retain(|known| !Arc::ptr_eq(known, watch));
    }

    /// How many readers should be started now; they count as running.
    fn wanted(&self) -> usize {
        let mut queue = self.queue.lock();
        let wanted = queue.jobs.len().min(READERS_MAX.saturating_sub(queue.readers));
        queue.readers += wanted;
        wanted
    }

    /// The next job for a running reader, which must exit on `None`.
    fn next(&self) -> Option<Job> {
        let mut queue = self.queue.lock();
        let next = queue.jobs.pop_front();
        if next.is_none() {
            queue.readers -= 1;
        }
        next
    }
}

/// A long read under way.
pub struct LongRead<'v> {
    read: PendingRead,
    read_view: ReadView<'v>,
    header: StateHeader,
    watch: Arc<Mutex<Watch>>,
}

impl View {
    /// Starts threads for the queued jobs. Must be called on the network runtime.
    pub fn start_readers(self: &Arc<View>) {
        for _ in 0..self.long_reads.wanted() {
            let view = self.clone();
            tokio::task::spawn_blocking(move || {
                while let Some(job) = view.long_reads.next() {
                    match job {
                        Job::Read(read) => view.serve_long(read),
                        Job::Orphans { session, client } => view.send_orphans(session, &client),
                    }
                }
            });
        }
    }

    fn serve_long(&self, read: PendingRead) {
        if read.ticket.client().is_cut_off() {
            return;
        }
        if let Some(long) = self.begin_long(read) {
            let result = metadata::read::answer::read_as(
                &long.read_view,
                self.group(),
                &long.read.op,
                long.read.ticket.client().viewer(),
            );
            self.end_long(long, result);
        }
    }

    /// Sends a session the orphans that it holds now. Later ones arrive on its stream.
    fn send_orphans(&self, session: SessionId, client: &Client) {
        let (index, read_view) = {
            let header = self.lock_header();
            match self.state().read_view() {
                Ok(read_view) => (header.applied, read_view),
                Err(error) => return self.fail_orphans(error),
            }
        };
        let mut after = None;
        while !client.is_cut_off() {
            match metadata::read::answer::orphans_held(&read_view, session, after, ORPHAN_ROWS) {
                Ok((orphans, more)) => {
                    if !orphans.is_empty() {
                        let event = Event {
                            orphans,
                            ..Event::quiet(self.group(), index)
                        };
                        client.push(&ToClient::Event(event));
                    }
                    after = more;
                }
                Err(error) => return self.fail_orphans(Error::of_store(&error)),
            }
            if after.is_none() {
                return;
            }
        }
    }

    fn fail_orphans(&self, error: Error) {
        let failed: crate::Result<()> = self.state().record_damage(Err(error));
        if let Err(error) = failed {
            tracing::error!(group = %self.group(), %error, "cannot list a session's orphans; check the disk");
        }
    }

    /// Opens a read view for the read; `None` if it was parked or refused instead.
    pub fn begin_long(&self, read: PendingRead) -> Option<LongRead<'_>> {
        let header = self.lock_header();
        if let Some(refusal) = header.refusal(self.group()) {
            read.ticket.reply(refusal);
            return None;
        }
        if read.deadline <= self.now() {
            read.ticket.reply(Reply::Behind {
                applied: header.applied,
            });
            return None;
        }
        if header.holds_back(&read, &read.op.keys()) {
            self.park_again(read, &header);
            return None;
        }

        // The header's lock keeps the state from advancing, so the read view, the header and the watch start at one
        // index.
        let read_view = match self.state().read_view() {
            Ok(read_view) => read_view,
            Err(error) => {
                self.fail(read.ticket, error);
                return None;
            }
        };
        Some(LongRead {
            read,
            read_view,
            header: header.clone(),
            watch: self.long_reads.watch(),
        })
    }

    fn park_again(&self, read: PendingRead, header: &StateHeader) {
        self.park(read, header);
        // This read may have the earliest deadline.
        self.progress.notify_one();
    }

    /// Answers a long read, or parks it if its result depends on a locked key.
    pub fn end_long(&self, long: LongRead<'_>, result: Result<ReadResult, metadata::Error>) {
        let LongRead {
            read,
            read_view,
            header: before,
            watch,
        } = long;
        drop(read_view);
        // The lock is held until the reply is queued, so no change falls between the watch and the subscription.
        let now = self.lock_header();
        self.long_reads.forget(&watch);
        let result = match result {
            Ok(result) => result,
            Err(error) => return self.fail(read.ticket, Error::of_store(&error)),
        };
        let watch = watch.lock();
        let keys = read.op.keys();
        // `conclude` decides whether the answer may be sent and cached. `settle` sends it, or returns the read.
        let verdict = read.conclude(self.group(), &before, &now, |key| watch.is_changed(key), keys, result);
        if let Some(read) = self.settle(read, &now, verdict) {
            self.park_again(read, &now);
        }
    }
}
