//! Writes batches and rotates segments. Synchronous: the thread around it is in `mod.rs`.
//!
//! Segments are removed oldest first, and only when they have no *live* (untrimmed) entry. All groups share them, so a
//! few *quiet* entries of an idle group could retain every later segment. The writer therefore appends such entries
//! again, with their old indexes and ballots, which frees their old segment.
//!
//! A *batch* is the records of one write, and a *segment* is one file of the log. A *mark* is a batch header without
//! records, which proves to recovery that the batch before it was durable.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;

use bytes::Bytes;
use multicast::ids::{Ballot, GroupId, LogIndex};
use parking_lot::Mutex;

use super::format::{self, BatchHeader, SEGMENT_HEADER_LEN, SegmentHeader, WalRecord};
use super::index::{GroupLog, Logs, Position, group_of};
use crate::error::{Error, Result};
use crate::storage::disk::{BLOCK, Disk, DiskFile};

/// Quiet entries are rewritten only if at least this many segments follow the segment that they retain.
const QUIET_SEGMENTS_MIN: u64 = 3;
/// Entries are rewritten only up to the segment size divided by this. More means that their group is busy or that a
/// follower needs them.
const QUIET_SHARE: u64 = 8;
/// An upper bound on an entry's encoded size without its payload.
const ENTRY_HEADER_BYTES: u64 = 40;

/// The log's settings.
#[derive(Clone, Debug)]
pub struct WalConfig {
    /// Bytes of one segment file. A record never spans segments: the node's configuration demands a size with room for
    /// the longest one.
    pub segment_bytes: u64,
    /// Bytes of entries kept in memory, per group.
    pub cache_bytes: usize,
    /// A hash of cluster and node; a log with another stamp is refused.
    pub stamp: u64,
    /// Preallocate the next segment in the background. Off in tests that count writes.
    pub prepare_ahead: bool,
}

/// A segment file.
#[derive(Clone)]
pub(super) struct Segment {
    pub header: SegmentHeader,
    pub file: Arc<dyn DiskFile>,
}

impl Segment {
    pub fn name(number: u64) -> String {
        format!("log-{number:016x}")
    }

    pub fn number_of(name: &str) -> Option<u64> {
        u64::from_str_radix(name.strip_prefix("log-")?, 16).ok()
    }

    /// Creates a segment together with its first batch, which shares a block with the header and so cannot be written
    /// later. `batch` is its number and records. Also returns the next batch's offset.
    fn create(
        disk: &dyn Disk,
        config: &WalConfig,
        number: u64,
        batch: (u64, &[WalRecord]),
    ) -> io::Result<(Segment, u64)> {
        let header = SegmentHeader {
            number,
            salt: crate::random_u64(),
            stamp: config.stamp,
        };
        let (mut head, mut first) = (header.encode(), Vec::new());
        format::encode_batch(SEGMENT_HEADER_LEN, batch.1, &mut first, &mut Vec::new());
        BatchHeader::seal(&mut first, header.salt, batch.0);
        head.resize(SEGMENT_HEADER_LEN as usize, 0);
        head.extend_from_slice(&first);
        let file = disk.create(&Segment::name(number), &head, config.segment_bytes)?;
        Ok((Segment { header, file }, format::align(head.len() as u64)))
    }
}

/// The index and segments, shared by the writer and readers.
#[derive(Default)]
pub(super) struct Tables {
    pub logs: Logs,
    pub segments: BTreeMap<u64, Segment>,
    pub flushes: u64,
    pub records: u64,
    /// See [`Wal::durable_batches`](super::Wal::durable_batches).
    pub batches: Arc<AtomicU64>,
}

/// An entry that was found under the tables' lock, to be read without it.
pub(super) struct EntryRef {
    pub ballot: Ballot,
    pub len_bytes: usize,
    bytes: EntrySource,
}

enum EntrySource {
    Cached(Bytes),
    OnDisk(Segment, Position),
}

impl Tables {
    /// Locates an entry of `log`.
    pub fn find(&self, log: &GroupLog, index: LogIndex) -> Option<EntryRef> {
        let (position, ballot) = (log.position(index)?, log.ballot(index)?);
        let bytes = log.cached(index).cloned().map_or_else(
            || {
                let segment = self.segments.get(&u64::from(position.segment)).cloned();
                EntrySource::OnDisk(segment.expect("a segment with live entries is kept"), position)
            },
            EntrySource::Cached,
        );
        Some(EntryRef {
            ballot,
            len_bytes: position.len as usize,
            bytes,
        })
    }
}

impl EntryRef {
    /// Returns the payload from the cache or from disk.
    pub fn read(self) -> Result<Bytes> {
        match self.bytes {
            EntrySource::Cached(bytes) => Ok(bytes),
            EntrySource::OnDisk(segment, position) => segment.read(position),
        }
    }
}

impl Segment {
    /// Reads an entry's payload and verifies its checksum.
    pub fn read(&self, position: Position) -> Result<Bytes> {
        let name = || Segment::name(self.header.number);
        let mut bytes = vec![0; position.len as usize];
        self.file
            .read_at(u64::from(position.offset), &mut bytes)
            .map_err(|source| Error::LogFailed { file: name(), source })?;
        if checksum::crc32c(&bytes) != position.crc32c {
            let problem = "a log entry is corrupt".into();
            return Err(Error::Corrupt {
                file: name(),
                offset: u64::from(position.offset),
                problem,
            });
        }
        Ok(bytes.into())
    }
}

pub(super) struct Writer {
    disk: Arc<dyn Disk>,
    config: WalConfig,
    tables: Arc<Mutex<Tables>>,
    current: Segment,
    /// The offset of the next batch in `current`.
    offset: u64,
    /// The number of the next batch.
    batch_number: u64,
    /// The value of `batch_number` when the last mark was written. While the two are equal, no batch has been written
    /// since, so the log ends with that mark.
    marked: u64,
    /// The thread that preallocates the next segment.
    spare: Option<JoinHandle<io::Result<()>>>,
    /// The encoded batch that is being written.
    buffer: Vec<u8>,
    /// The offset of each record's payload in `buffer`.
    starts: Vec<usize>,
}

/// The position of the next batch.
pub(super) struct Tail {
    pub segment: Segment,
    pub offset: u64,
    pub batch_number: u64,
}

impl Writer {
    /// Continues at `tail`, or starts a new log.
    pub fn new(
        disk: Arc<dyn Disk>,
        config: WalConfig,
        tables: Arc<Mutex<Tables>>,
        tail: Option<Tail>,
    ) -> Result<Writer> {
        let tail = match tail {
            Some(tail) => tail,
            None => {
                let (segment, offset) =
                    Segment::create(&*disk, &config, 1, (1, &[])).map_err(|source| failed(1, source))?;
                tables.lock().segments.insert(1, segment.clone());
                Tail {
                    segment,
                    offset,
                    batch_number: 2,
                }
            }
        };
        tables
            .lock()
            .batches
            .store(tail.batch_number.saturating_sub(1), Ordering::Release);
        Ok(Writer {
            disk,
            config,
            tables,
            current: tail.segment,
            offset: tail.offset,
            batch_number: tail.batch_number,
            marked: 0,
            spare: None,
            buffer: Vec::new(),
            starts: Vec::new(),
        })
    }

    /// Makes the records durable, in order, and indexes them. One flush, except for very large writes. An error is
    /// fatal: the contents on disk are unknown.
    pub fn write(&mut self, records: &[WalRecord]) -> Result<()> {
        let mut rest = records;
        while !rest.is_empty() {
            // A batch takes at most half a segment, unless its only record is larger.
            let room = (self.config.segment_bytes / 2) as usize;
            let (mut count, mut bytes) = (0, 0);
            for record in rest {
                bytes += record.encoded_len_max();
                if count > 0 && bytes > room {
                    break;
                }
                count += 1;
            }
            let (now, later) = rest.split_at(count);
            self.write_batch(now)?;
            rest = later;
        }
        Ok(())
    }

    /// Writes a mark after the last batch, so that damage to that batch is not mistaken for a torn tail. The next batch
    /// overwrites it. The mark is not flushed: it costs only a copy into the page cache, survives a process crash at
    /// once, and a power failure after writeback.
    pub fn mark(&mut self) -> Result<()> {
        let has_room = self.offset + BLOCK as u64 <= self.current.file.len_bytes();
        if self.marked == self.batch_number || !has_room || !self.has_own_block() {
            return Ok(());
        }
        let mark = BatchHeader::mark(self.current.header.salt, self.batch_number);
        let written = self.current.file.write_at(self.offset, &mark);
        self.marked = self.batch_number;
        written.map_err(|source| failed(self.current.header.number, source))
    }

    /// True if the next batch starts a block. Older versions did not pad their batches to blocks.
    fn has_own_block(&self) -> bool {
        self.offset.is_multiple_of(BLOCK as u64)
    }

    fn write_batch(&mut self, records: &[WalRecord]) -> Result<()> {
        // Encode as if at offset 0, since the real offset is not known yet. The padding is the same at every block
        // boundary, and the batch will start at one: if `has_own_block` is false below, it goes to a new segment.
        format::encode_batch(0, records, &mut self.buffer, &mut self.starts);
        // Leave room for a mark after the batch.
        let end = format::align(self.offset + self.buffer.len() as u64) + BLOCK as u64;
        if end > self.current.file.len_bytes() || !self.has_own_block() {
            self.rotate_segment()?;
        }
        self.flush()?;
        self.enter(records)?;
        if self.offset > self.current.file.len_bytes() / 2 {
            self.prepare_next();
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        BatchHeader::seal(&mut self.buffer, self.current.header.salt, self.batch_number);
        let file = &self.current.file;
        file.write_durably(self.offset, &self.buffer)
            .map_err(|source| failed(self.current.header.number, source))
    }

    /// Enters the records that were just flushed into the index (`tables`), and advances to the next batch's position.
    fn enter(&mut self, records: &[WalRecord]) -> Result<()> {
        let segment = u32::try_from(self.current.header.number).expect("fewer than 2^32 segments");
        let mut tables = self.tables.lock();
        for (record, &start) in records.iter().zip(&self.starts) {
            let position = Position::of(record, segment, (self.offset + start as u64) as u32);
            let log = tables.logs.entry(group_of(record)).or_default();
            let applied = log.apply(record, position, self.config.cache_bytes);
            assert_eq!(applied, Ok(()), "a group writes its log in order");
        }
        tables.batches.store(self.batch_number, Ordering::Release);
        tables.flushes += 1;
        tables.records += records.len() as u64;
        drop(tables);
        self.offset = format::align(self.offset + self.buffer.len() as u64);
        self.batch_number += 1;
        Ok(())
    }

    /// Starts the next segment with every group's promised ballot and trim point, so that older segments can be removed
    /// as soon as they hold no live entries.
    fn rotate_segment(&mut self) -> Result<()> {
        let number = self.current.header.number + 1;
        if self.marked == self.batch_number {
            // The segment ends with a mark, which is not flushed yet. Losing its block once later segments exist would
            // look like damage.
            self.current
                .file
                .sync()
                .map_err(|source| failed(self.current.header.number, source))?;
        }
        // Ignore a failed preallocation: there may be space again by now.
        let _prepared = self.spare.take().map(JoinHandle::join);

        let mut states = Vec::new();
        for (&group, log) in &self.tables.lock().logs {
            log.hard_state(group, &mut states);
        }
        // This replaces any empty segment that an older version created in advance.
        let made = Segment::create(&*self.disk, &self.config, number, (self.batch_number, &states));
        let (segment, offset) = made.map_err(|source| failed(number, source))?;
        // Switch segments, and let the old file `rest`: it closes its handle for direct writes, and stays readable.
        std::mem::replace(&mut self.current, segment).file.rest();
        self.offset = offset;
        self.batch_number += 1;
        self.tables.lock().segments.insert(number, self.current.clone());
        Ok(())
    }

    /// Starts to preallocate the next segment in the background, once per segment.
    fn prepare_next(&mut self) {
        if !self.config.prepare_ahead || self.spare.is_some() {
            return;
        }
        let (disk, len) = (self.disk.clone(), self.config.segment_bytes);
        let name = Segment::name(self.current.header.number + 1);
        let prepare = move || disk.prepare(&name, len);
        // Without a thread the segment is made when it is needed.
        self.spare = std::thread::Builder::new()
            .name("log-segment".into())
            .spawn(prepare)
            .ok();
    }

    /// Rewrites the few entries of idle groups at the log's end, in one batch, since they would retain all later
    /// segments. This is cheap, as it recurs only several segments later. An error is fatal, as in [`Writer::write`].
    pub fn move_quiet_entries(&mut self) -> Result<()> {
        self.move_entries(QUIET_SEGMENTS_MIN)
    }

    /// Begins a segment, and removes the earlier ones as far as their entries are few enough to be rewritten. This
    /// serves a *purge*, an operator's request that trimmed entries leave the disk now. An error is fatal, as in
    /// [`Writer::write`].
    pub fn renew(&mut self) -> Result<()> {
        let earlier = self.tables.lock().segments.len();
        self.rotate_segment()?;
        // Each round can free at least the oldest segment, unless it has too many live entries.
        for _ in 0..earlier {
            self.move_entries(1)?;
            if let Err(error) = self.remove_unneeded() {
                tracing::warn!(%error, "cannot remove an old log segment; the next trim retries");
                break;
            }
        }
        Ok(())
    }

    /// Rewrites the entries that retain the oldest segment, if at least `segments_min` segments follow it.
    fn move_entries(&mut self, segments_min: u64) -> Result<()> {
        let again = self.quiet_entries(segments_min)?;
        if again.is_empty() {
            Ok(())
        } else {
            self.write_batch(&again)
        }
    }

    /// Reads the entries that `find_quiet` picks, and returns them as records to append again.
    fn quiet_entries(&self, segments_min: u64) -> Result<Vec<WalRecord>> {
        // Only the writer removes segments, so the entries stay readable after the lock is released.
        let read = |(group, index, found): (GroupId, LogIndex, EntryRef)| {
            Ok(WalRecord::Append {
                group,
                index,
                ballot: found.ballot,
                bytes: found.read()?,
            })
        };
        self.find_quiet(segments_min).into_iter().map(read).collect()
    }

    /// All live entries of the groups that retain the oldest segment; none if that segment is too recent, or if they
    /// are too large. A group's later entries must be rewritten too, because an `Append` discards all that follow it.
    fn find_quiet(&self, segments_min: u64) -> Vec<(GroupId, LogIndex, EntryRef)> {
        let tables = self.tables.lock();
        let Some(&oldest) = tables.segments.keys().next() else {
            return Vec::new();
        };
        if self.current.header.number - oldest < segments_min {
            return Vec::new();
        }

        // The groups that keep the oldest segment from being removed, because they have live entries in it.
        let keepers = || {
            tables
                .logs
                .iter()
                .filter(|(_, log)| log.oldest_segment().map(u64::from) == Some(oldest))
        };
        let cost = |log: &GroupLog| {
            let count = log.live().map_or(0, |(first, last)| last.0 - first.0 + 1);
            log.live_bytes() + count * ENTRY_HEADER_BYTES
        };
        let bytes: u64 = keepers().map(|(_, log)| cost(log)).sum();
        if bytes > self.config.segment_bytes / QUIET_SHARE {
            return Vec::new();
        }

        // The entries to append again.
        let mut again = Vec::new();
        for (&group, log) in keepers() {
            let Some((first, last)) = log.live() else { continue };
            let all = (first.0..=last.0).map(LogIndex);
            again.extend(all.filter_map(|index| Some((group, index, tables.find(log, index)?))));
        }
        again
    }

    /// Removes segments in which no group needs anything any more, oldest first.
    pub fn remove_unneeded(&mut self) -> Result<()> {
        loop {
            let oldest = {
                let tables = self.tables.lock();
                let needed = tables
                    .logs
                    .values()
                    .filter_map(|log| log.oldest_segment().map(u64::from))
                    .min();
                let needed = needed.unwrap_or(u64::MAX).min(self.current.header.number);
                match tables.segments.keys().next() {
                    Some(&oldest) if oldest < needed => oldest,
                    _ => return Ok(()),
                }
            };
            match self.disk.remove(&Segment::name(oldest)) {
                // The previous attempt removed the file and failed afterwards.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                removed => removed.map_err(|source| failed(oldest, source))?,
            }
            self.tables.lock().segments.remove(&oldest);
        }
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(spare) = self.spare.take() {
            let _ = spare.join();
        }
    }
}

fn failed(number: u64, source: io::Error) -> Error {
    Error::LogFailed {
        file: Segment::name(number),
        source,
    }
}
