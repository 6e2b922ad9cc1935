//! A node's write-ahead log, shared by its groups. It uses group commit: one writer at a time, one flush per batch, and
//! a batch is everything submitted during the previous flush.
//!
//! The log consists of *segment* files, in which the records of all groups are interleaved. Each group *trims* the
//! entries that it no longer needs, and the oldest segment is removed once it has no untrimmed entry. A *mark* is a
//! batch header without records. It follows the last batch, so that recovery can tell damage to that batch from a torn
//! write. A *promise* is the Paxos ballot that a replica has promised.
//!
//! A failed write is final: the disk's contents are then unknown, so nothing more is written or acknowledged.

mod format;
mod index;
mod recovery;
#[cfg(test)]
mod tests;
mod writer;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::JoinHandle;

use multicast::ids::{Ballot, GroupId, LogIndex};
use parking_lot::{Condvar, Mutex};

pub use self::format::WalRecord;
pub use self::index::{LogEntry, LogState};
pub use self::writer::WalConfig;
use self::writer::{EntryRef, Tables, Writer};
use crate::error::{Error, Result};
use crate::storage::disk::Disk;

/// Called by the log's thread when a write is durable. Must be quick and must not wait for the log.
pub type OnDurable = Box<dyn FnOnce() + Send>;

/// Called once when the log has failed; nothing is written any more from then on.
pub type OnFailure = Box<dyn FnOnce(Error) + Send>;

/// The log's format version.
pub const FORMAT: u8 = format::SEGMENT_MAGIC[7];

/// Most bytes queued for the writer; beyond this [`Wal::submit`] blocks.
const QUEUE_BYTES_MAX: usize = 64 << 20;

/// The log's statistics.
#[derive(Clone, Copy, Debug, Default)]
pub struct WalStats {
    /// Bytes of segments on disk.
    pub bytes: u64,
    /// Segments on disk.
    pub segments: u64,
    /// Flushes since the start.
    pub flushes: u64,
    /// Records since the start.
    pub records: u64,
    /// Bytes of entries in memory.
    pub cache_bytes: u64,
    /// The group that retains the oldest segment, if there are more than two.
    pub kept_by: Option<LogRetention>,
}

/// The entries that keep the oldest segment from being removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRetention {
    /// The group with the oldest entry that is needed.
    pub group: GroupId,
    /// The group's first retained entry.
    pub from: LogIndex,
    /// The total size of the group's retained entries.
    pub bytes: u64,
}

/// The log of one node.
pub struct Wal {
    queue: Arc<Queue>,
    tables: Arc<Mutex<Tables>>,
    /// Locked by the thread that set [`QueueState::writing`].
    writer: Arc<Mutex<Writer>>,
    on_failure: Arc<Mutex<Option<OnFailure>>>,
    thread: Mutex<Option<JoinHandle<()>>>,
    /// One more than the flush count when a mark was last requested.
    marked: AtomicU64,
}

#[derive(Default)]
struct Queue {
    state: Mutex<QueueState>,
    /// Wakes the log's thread.
    work: Condvar,
    /// Wakes the submitters that wait for room in the queue.
    space: Condvar,
    /// The log's thread is to replace the segments, for `Wal::renew`, before it acknowledges another batch.
    wants_renewal: AtomicBool,
}

#[derive(Default)]
struct QueueState {
    records: Vec<WalRecord>,
    /// One callback per submission. Empty exactly if nothing is queued, since a submission may have no records.
    done: Vec<OnDurable>,
    /// An upper bound on the encoded size of `records`.
    bytes: usize,
    /// A thread is writing a batch.
    writing: bool,
    stop: bool,
    /// Stop without writing anything more, as in a crash.
    abandoned: bool,
    failed: bool,
}

/// Checks the integrity of a log that is not open for writing.
pub fn verify(disk: &dyn Disk, config: &WalConfig) -> Result<()> {
    recovery::read(disk, config).map(|_| ())
}

impl Wal {
    /// Recovers the log and starts its thread.
    pub fn open(disk: Arc<dyn Disk>, config: WalConfig, on_failure: OnFailure) -> Result<Wal> {
        let (tables, tail) = recovery::recover(&*disk, &config)?;
        let tables = Arc::new(Mutex::new(tables));
        let writer = Arc::new(Mutex::new(Writer::new(disk, config, tables.clone(), tail)?));
        let queue = Arc::new(Queue::default());
        let on_failure = Arc::new(Mutex::new(Some(on_failure)));
        let run = {
            let (queue, writer, on_failure) = (queue.clone(), writer.clone(), on_failure.clone());
            move || {
                let ended = catch_unwind(AssertUnwindSafe(|| run(&queue, &writer)));
                let error = match ended {
                    Ok(Ok(())) => return,
                    Ok(Err(error)) => error,
                    Err(_) => Error::State("the log thread panicked".into()),
                };
                queue.fail();
                report_failure(&on_failure, error);
            }
        };
        let thread = std::thread::Builder::new()
            .name("log".into())
            .spawn(run)
            .map_err(|source| Error::Thread {
                what: "the log thread",
                source,
            })?;
        let (thread, marked) = (Mutex::new(Some(thread)), AtomicU64::new(0));
        Ok(Wal {
            queue,
            tables,
            writer,
            on_failure,
            thread,
            marked,
        })
    }

    /// Queues records of one group; `done` is called when they are durable. Writes become durable in call order. Blocks
    /// only if the queue is full. Does nothing after a failure or [`Wal::stop`].
    pub fn submit(&self, records: Vec<WalRecord>, done: OnDurable) {
        let bytes: usize = records.iter().map(WalRecord::encoded_len_max).sum();
        let mut state = self.queue.state.lock();
        while state.bytes > QUEUE_BYTES_MAX && !state.stop && !state.failed {
            self.queue.space.wait(&mut state);
        }
        if state.stop || state.failed {
            return;
        }
        let idle = state.done.is_empty() && !state.writing;
        if state.records.is_empty() {
            state.records = records;
        } else {
            state.records.extend(records);
        }
        state.done.push(done);
        state.bytes += bytes;
        drop(state);
        if idle {
            self.queue.work.notify_one();
        }
    }

    /// Requests a mark that proves the last batch durable, unless it has one. Called periodically; under load each
    /// batch proves the previous one.
    pub fn mark(&self) {
        let flushes = self.tables.lock().flushes + 1;
        if self.marked.swap(flushes, Ordering::Relaxed) != flushes {
            // A batch without records makes the log's thread write a mark.
            self.submit(Vec::new(), Box::new(|| {}));
        }
    }

    /// Drops a removed replica's whole log, including its promise, and waits until that is durable. False if the log
    /// has failed or is stopping.
    pub fn end_group(&self, group: GroupId) -> bool {
        if self.state(group) == LogState::default() {
            return true;
        }
        self.submit_and_wait(vec![WalRecord::End { group }])
    }

    /// Replaces all segments, so that no file has an entry that is trimmed by now. False if too many entries are still
    /// needed, or if the log has failed or is stopping.
    pub fn renew(&self) -> bool {
        let newest = self.tables.lock().segments.keys().next_back().copied();
        self.queue.wants_renewal.store(true, Ordering::SeqCst);
        // The renewal is complete if even the oldest segment is newer than all that existed before.
        self.submit_and_wait(Vec::new()) && self.tables.lock().segments.keys().next().copied() > newest
    }

    /// True once the records are durable; false if the log has dropped them.
    fn submit_and_wait(&self, records: Vec<WalRecord>) -> bool {
        let (done, is_done) = std::sync::mpsc::channel();
        self.submit(records, Box::new(move || _ = done.send(())));
        is_done.recv().is_ok()
    }

    /// Writes records of one group on the caller's thread if the log is idle, which saves two thread switches. True if
    /// they are durable; otherwise [`Wal::submit`] them. Also false after a failure.
    pub fn try_write_inline(&self, records: &[WalRecord]) -> bool {
        let mut state = self.queue.state.lock();
        let is_busy = state.writing || !state.done.is_empty();
        // The cleanup after a trim may take long.
        if is_busy || state.stop || state.failed || records.iter().any(WalRecord::frees_entries) {
            return false;
        }

        state.writing = true;
        drop(state);
        let writing = WriteGuard::begin(&self.queue);
        let written = self.writer.lock().write(records);
        match written {
            Ok(()) => writing.end(),
            Err(error) => {
                drop(writing);
                report_failure(&self.on_failure, error);
                return false;
            }
        }
        true
    }

    /// The promised ballot and the index range of a group's log.
    #[must_use]
    pub fn state(&self, group: GroupId) -> LogState {
        self.tables
            .lock()
            .logs
            .get(&group)
            .map(index::GroupLog::state)
            .unwrap_or_default()
    }

    /// The ballot of a durable entry (or of the last trimmed one).
    #[must_use]
    pub fn ballot(&self, group: GroupId, index: LogIndex) -> Option<Ballot> {
        self.tables.lock().logs.get(&group)?.ballot(index)
    }

    /// Durable entries from `from` to `through`, at least one and at most `bytes_max` bytes if there are any. Empty if
    /// `from` is trimmed or not yet durable.
    pub fn read(&self, group: GroupId, from: LogIndex, through: LogIndex, bytes_max: usize) -> Result<Vec<LogEntry>> {
        let mut found = Vec::new();
        {
            let tables = self.tables.lock();
            let Some(log) = tables.logs.get(&group) else {
                return Ok(Vec::new());
            };
            let (mut index, mut bytes) = (from, 0);
            while index <= through
                && let Some(next) = tables.find(log, index)
            {
                bytes += next.len_bytes;
                if bytes > bytes_max && !found.is_empty() {
                    break;
                }
                found.push((index, next));
                index = index.next();
            }
        }

        // Read from the disk without the lock, which the writer needs too.
        let read = |(index, found): (LogIndex, EntryRef)| {
            Ok(LogEntry {
                index,
                ballot: found.ballot,
                bytes: found.read()?,
            })
        };
        found.into_iter().map(read).collect()
    }

    /// Counts the batches of the log's whole life, each once it is durable and before it is acknowledged.
    #[must_use]
    pub fn durable_batches(&self) -> Arc<AtomicU64> {
        self.tables.lock().batches.clone()
    }

    /// Current statistics.
    #[must_use]
    pub fn stats(&self) -> WalStats {
        let tables = self.tables.lock();
        WalStats {
            bytes: tables.segments.values().map(|segment| segment.file.len_bytes()).sum(),
            segments: tables.segments.len() as u64,
            flushes: tables.flushes,
            records: tables.records,
            cache_bytes: tables.logs.values().map(|log| log.cache_bytes() as u64).sum(),
            kept_by: kept_by(&tables),
        }
    }

    /// Writes what is queued and ends the thread.
    pub fn stop(&self) {
        self.end(false);
    }

    /// Ends the thread without writing what is queued, as a crash would.
    pub fn abandon(&self) {
        self.end(true);
    }

    fn end(&self, drop_queued: bool) {
        {
            let mut state = self.queue.state.lock();
            state.stop = true;
            state.abandoned = drop_queued;
            if drop_queued {
                state.records.clear();
                state.done.clear();
            }
        }
        self.queue.work.notify_one();
        self.queue.space.notify_all();
        if let Some(thread) = self.thread.lock().take() {
            let _ = thread.join();
        }
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        self.abandon();
    }
}

/// The entries that retain an old segment; `None` if all entries are in the two newest segments.
fn kept_by(tables: &Tables) -> Option<LogRetention> {
    let segment = tables.logs.values().filter_map(index::GroupLog::oldest_segment).min()?;
    let newest = tables.segments.keys().next_back()?;
    if u64::from(segment) + 1 >= *newest {
        return None;
    }
    // Name the group with the most bytes: small remainders of others are rewritten at the log's end.
    let keepers = tables
        .logs
        .iter()
        .filter(|(_, log)| log.oldest_segment() == Some(segment));
    let (&group, log) = keepers.max_by_key(|(_, log)| log.live_bytes())?;
    Some(LogRetention {
        group,
        from: log.live()?.0,
        bytes: log.live_bytes(),
    })
}

/// The log's thread: writes batches until the log is stopped.
fn run(queue: &Queue, writer: &Mutex<Writer>) -> Result<()> {
    while let Some((records, done)) = next_batch(queue) {
        let writing = WriteGuard::begin(queue);
        let mut writer = writer.lock();
        if records.is_empty() {
            writer.mark()?;
        }
        writer.write(&records)?;
        if queue.wants_renewal.swap(false, Ordering::SeqCst) {
            writer.renew()?;
        }
        for done in done {
            done();
        }

        // The cleanup may take long, so it follows the acknowledgements.
        if records.iter().any(WalRecord::frees_entries) {
            writer.move_quiet_entries()?;
            if let Err(error) = writer.remove_unneeded() {
                // An extra segment is harmless; the next trim retries.
                tracing::warn!(%error, "cannot remove an old log segment; the next trim retries");
            }
        }
        drop(writer);
        writing.end();
    }

    // Only an orderly stop marks the last batch.
    let is_over = {
        let state = queue.state.lock();
        state.abandoned || state.failed
    };
    if is_over { Ok(()) } else { writer.lock().mark() }
}

/// Held by the thread that set [`QueueState::writing`]. Dropping it without `end` fails the log, since the contents on
/// disk are then unknown.
struct WriteGuard<'a> {
    queue: &'a Queue,
    /// The write has succeeded.
    is_whole: bool,
}

impl WriteGuard<'_> {
    fn begin(queue: &Queue) -> WriteGuard<'_> {
        WriteGuard { queue, is_whole: false }
    }

    fn end(mut self) {
        self.is_whole = true;
    }
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        if !self.is_whole {
            self.queue.fail();
        }
        let mut state = self.queue.state.lock();
        state.writing = false;
        let is_awaited = !state.done.is_empty() || state.stop;
        drop(state);
        if is_awaited {
            self.queue.work.notify_one();
        }
    }
}

fn report_failure(on_failure: &Mutex<Option<OnFailure>>, error: Error) {
    let on_failure = on_failure.lock().take();
    if let Some(on_failure) = on_failure {
        on_failure(error);
    }
}

impl Queue {
    /// Discards queued writes and releases blocked submitters.
    fn fail(&self) {
        let mut state = self.state.lock();
        state.failed = true;
        state.records.clear();
        state.done.clear();
        drop(state);
        self.space.notify_all();
    }
}

/// Waits for submissions and for any inline write to end, sets `writing`, and takes all that is queued. `None` once the
/// log is stopping and nothing is left.
fn next_batch(queue: &Queue) -> Option<(Vec<WalRecord>, Vec<OnDurable>)> {
    let mut state = queue.state.lock();
    while state.writing || state.done.is_empty() {
        if state.stop && !state.writing {
            return None;
        }
        queue.work.wait(&mut state);
    }
    state.writing = true;
    state.bytes = 0;
    let batch = (std::mem::take(&mut state.records), std::mem::take(&mut state.done));
    drop(state);
    queue.space.notify_all();
    Some(batch)
}
