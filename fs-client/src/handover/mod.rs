//! The state with which another process continues a mount, after an upgrade or a crash.
//!
//! Each part of the client keeps its [`Record`]s up to date in shared memory, and starts from its predecessor's. The
//! successor continues the same session, so the groups keep its locks and its removed files. An upgrade commits the
//! buffered data first. After a crash the successor repeats the writes that are *kept*, that is copied to the shared
//! memory, and reports the loss of the others.

mod kept;
mod record;
mod slots;

use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::Mutex;

pub(crate) use kept::KeptWrites;
pub use record::{FORMAT, OLDEST_FORMAT, Record, Series};
pub use slots::SLOT_BYTES;
use slots::Slots;

const RECORDS_MAX: u32 = 1 << 25;
/// See [`Handover::first_number`].
const NUMBER_BITS: u32 = 44;
/// Processes that one mount can have, one after the other.
const GENERATIONS_MAX: u64 = 1 << (u64::BITS - NUMBER_BITS);

/// One process's records and those of its predecessor. The default has none, for clients that are no mounts.
#[derive(Clone, Copy, Default)]
pub struct Handover(Option<&'static Shared>);

struct Shared {
    /// This process's records.
    slots: Slots,
    blocks: kept::Blocks,
    /// The previous process's memory, which has the bytes of its kept writes. `None` after the takeover.
    predecessor: Mutex<Option<File>>,
    /// The number of processes that were started for the mount before this one.
    generation: u64,
    session: u64,
    /// The previous process's records. Empty after the takeover.
    inherited: Mutex<Arc<[Record]>>,
    /// The id of the kernel's latest request that the previous process has noted.
    inherited_request: u64,
}

/// Keeps a record until it is dropped.
#[derive(Default)]
#[must_use]
pub struct Recorded(Option<(&'static Slots, u32)>);

impl Handover {
    /// Call it once in a process. `generation` counts the processes that were started for the mount before this one.
    pub fn create(generation: u64, predecessor: Option<OwnedFd>) -> io::Result<Handover> {
        if generation >= GENERATIONS_MAX {
            return Err(io::Error::other("the mount's process was restarted too often"));
        }
        let predecessor = predecessor.map(File::from);
        let read = |memory: &File| slots::read(memory, |bytes| postcard::from_bytes(bytes).ok());
        let (inherited, inherited_request) = predecessor.as_ref().map(read).transpose()?.unwrap_or_default();
        let session = inherited.iter().find_map(|record| {
            if let Record::Session(id) = record {
                Some(*id)
            } else {
                None
            }
        });
        let (slots, session) = (Slots::create(RECORDS_MAX)?, session.unwrap_or_else(rand::random));
        let (blocks, predecessor, inherited) = (
            Default::default(),
            Mutex::new(predecessor),
            Mutex::new(inherited.into()),
        );
        let shared = Shared {
            slots,
            blocks,
            predecessor,
            generation,
            session,
            inherited,
            inherited_request,
        };
        let handover = Handover(Some(Box::leak(Box::new(shared))));
        handover.record_permanently(Record::Session(session));
        handover.note_request(inherited_request);
        Ok(handover)
    }

    /// The shared memory to pass to a successor. `None` if a record did not fit, so that the state is incomplete.
    pub fn descriptor(self) -> Option<BorrowedFd<'static>> {
        self.0
            .filter(|shared| !shared.slots.has_overflowed())
            .map(|shared| shared.slots.file().as_fd())
    }

    pub fn is_enabled(self) -> bool {
        self.0.is_some()
    }

    pub fn generation(self) -> u64 {
        self.0.map_or(0, |shared| shared.generation)
    }

    /// True if the process continues a mount.
    pub fn is_successor(self) -> bool {
        self.generation() > 0
    }

    /// Greater than all numbers of commands, journals and handles that earlier processes have issued.
    pub fn first_number(self) -> u64 {
        self.generation() << NUMBER_BITS
    }

    /// See [`Record::Session`]. A client that is no mount gets a new id at each call.
    pub(crate) fn session(self) -> u64 {
        self.0.map_or_else(crate::session::random, |shared| shared.session)
    }

    /// The predecessor's records, until [`Handover::discard_inherited`].
    pub fn inherited(self) -> impl Iterator<Item = Record> {
        let all = self.0.map(|shared| shared.inherited.lock().clone()).unwrap_or_default();
        (0..all.len()).map(move |at| all[at])
    }

    /// The bytes of an inherited [`Record::Kept`].
    pub(crate) fn inherited_block(self, block: u32, len: u16) -> Option<Vec<u8>> {
        kept::read_block(self.0?.predecessor.lock().as_ref()?, block, len).ok()
    }

    /// True until [`Handover::discard_inherited`]: a successor would still start from the predecessor's records.
    pub(crate) fn is_taking_over(self) -> bool {
        self.0.is_some_and(|shared| !shared.inherited.lock().is_empty())
    }

    /// Ends the takeover. Call it as soon as a successor would get this process's records instead of the predecessor's.
    pub fn discard_inherited(self) {
        if let Some(shared) = self.0 {
            *shared.inherited.lock() = Arc::default();
            *shared.predecessor.lock() = None;
        }
    }

    /// Notes the kernel's latest request.
    pub fn note_request(self, id: u64) {
        if let Some(shared) = self.0 {
            shared.slots.set_mark(id);
        }
    }

    /// The predecessor's last [`Handover::note_request`].
    pub fn inherited_request(self) -> u64 {
        self.0.map_or(0, |shared| shared.inherited_request)
    }

    /// Writes a record, which stays until the result is dropped.
    pub fn record(self, record: Record) -> Recorded {
        let encode = |slot: &mut [u8]| postcard::to_slice(&record, slot).ok().map(|used| used.len());
        Recorded(
            self.0
                .and_then(|shared| Some((&shared.slots, shared.slots.insert(encode)?))),
        )
    }

    pub fn record_permanently(self, record: Record) {
        std::mem::forget(self.record(record));
    }
}

impl Drop for Recorded {
    fn drop(&mut self) {
        if let Some((slots, slot)) = self.0 {
            slots.remove(slot);
        }
    }
}

/// Records that are replaced together.
#[derive(Debug, Default)]
pub(crate) struct RecordList {
    handover: Handover,
    records: Vec<(Record, Recorded)>,
}

impl RecordList {
    pub fn new(handover: Handover) -> RecordList {
        RecordList {
            handover,
            records: Vec::new(),
        }
    }

    pub fn contains(&self, record: Record) -> bool {
        self.records.iter().any(|(known, _)| *known == record)
    }

    pub fn push(&mut self, record: Record) {
        self.records.push((record, self.handover.record(record)));
    }

    /// Replaces the list. Writes only the records that differ from the old ones at the same index.
    pub fn set(&mut self, records: impl IntoIterator<Item = Record>) {
        // Old records are dropped last: a record that only moves to a later index must never be missing.
        let (mut replaced, mut len) = (Vec::new(), 0);
        for record in records {
            match self.records.get_mut(len) {
                Some((known, _)) if *known == record => {}
                Some(old) => replaced.push(std::mem::replace(old, (record, self.handover.record(record)))),
                None => self.push(record),
            }
            len += 1;
        }
        self.records.truncate(len);
    }
}

/// Issues the numbers of a [`Series`], from 1.
#[derive(Debug)]
pub struct Counter {
    handover: Handover,
    series: Series,
    latest: Mutex<(u64, Recorded)>,
}

impl Counter {
    pub fn new(handover: Handover, series: Series) -> Counter {
        let issued = handover.inherited().filter_map(|record| match record {
            Record::Issued(of, number) if of == series => Some(number),
            _ => None,
        });
        let latest = issued.max().unwrap_or(0);
        Counter {
            handover,
            series,
            latest: Mutex::new((latest, handover.record(Record::Issued(series, latest)))),
        }
    }

    pub fn issue(&self) -> u64 {
        self.issue_from(0)
    }

    /// As [`Counter::issue`], but skips the numbers below `first`.
    pub fn issue_from(&self, first: u64) -> u64 {
        let mut latest = self.latest.lock();
        let number = first.max(latest.0 + 1);
        *latest = (number, self.handover.record(Record::Issued(self.series, number)));
        number
    }
}

impl PartialEq for Handover {
    fn eq(&self, other: &Handover) -> bool {
        self.0.map(std::ptr::from_ref) == other.0.map(std::ptr::from_ref)
    }
}

impl Eq for Handover {}

impl fmt::Debug for Handover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Handover").field(&self.generation()).finish()
    }
}

impl fmt::Debug for Recorded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Recorded").field(&self.0.map(|(_, slot)| slot)).finish()
    }
}
