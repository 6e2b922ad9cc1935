//! The state that all handles of an open file share on this mount.
//!
//! A *draft* is a new file that is not in the metadata yet. An update is *in doubt* while it is sent and unanswered.
//! The *successor* is the process that continues this mount after an upgrade or a crash; it knows only what is recorded
//! in shared memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use client_core::streams::Streams;
use metadata::wire::types::{Attr, InodeId};
use parking_lot::Mutex;

use super::kernel_view::KernelView;
use super::locks::LostLocks;
use super::losses::Losses;
use super::writes::copies::Unsynced;
use super::writes::drafts::Draft;
use super::writes::state::{ReadOverlay, Version, Write, WriteState};
use super::writes::tails::Tails;
use crate::errno::Errno;
use crate::handover::{Handover, KeptWrites, Record, RecordList};

/// A flush of up to this many bytes takes about as long as one of a single byte.
const QUICK_FLUSH_BYTES_MAX: usize = 256 << 10;

/// The write state of an [`OpenFile`].
pub type FileState = WriteState<Arc<Draft>>;

/// A regular file with at least one open handle.
#[derive(Debug)]
pub struct OpenFile {
    /// The inode number by which the kernel knows the file.
    pub ino: InodeId,
    /// Held during an upload or a flush, so that one runs at a time.
    pub work: tokio::sync::Mutex<()>,
    /// The file's sequential readers.
    pub(super) streams: Mutex<Streams>,
    /// The file was created by this open and has not been flushed yet: most such files are written next.
    pub is_new: AtomicBool,
    /// The file is known to be no unchanged import. It can never become one again.
    pub(super) is_no_import: AtomicBool,
    /// The latest failed close was an implicit one, so no program has seen its error.
    is_close_error_unseen: AtomicBool,
    /// The pages and size that the kernel may have cached.
    pub kernel_view: KernelView,
    /// What other regions must still get before `close` or `fsync` returns.
    pub unsynced: Mutex<Unsynced>,
    pub(super) tails: Tails,
    pub(super) lost_locks: Mutex<LostLocks>,
    state: Mutex<FileState>,
    /// What a successor finds: the records of unsaved data, and copies of buffered writes. Locked after `state`.
    records: Mutex<(RecordList, KeptWrites)>,
    losses: Arc<Losses>,
}

/// The handle to which a flush reports a loss of data.
#[derive(Clone, Debug)]
pub struct ErrorRecipient {
    /// The handle's number. Later handles have greater ones.
    pub handle: u64,
    /// No handle that is opened from now on has a smaller number.
    pub next: Arc<AtomicU64>,
}

impl ErrorRecipient {
    /// The mount itself. A report to it does not replace the report to any handle.
    pub fn mount() -> ErrorRecipient {
        ErrorRecipient {
            handle: 0,
            next: Arc::new(AtomicU64::new(u64::MAX)),
        }
    }
}

impl OpenFile {
    /// A clean file.
    pub fn new(ino: InodeId, handover: Handover, losses: Arc<Losses>) -> OpenFile {
        OpenFile {
            ino,
            work: tokio::sync::Mutex::new(()),
            streams: Mutex::default(),
            is_close_error_unseen: AtomicBool::new(false),
            is_new: AtomicBool::new(false),
            is_no_import: AtomicBool::new(false),
            kernel_view: KernelView::default(),
            unsynced: Mutex::new(Unsynced::new(ino, handover)),
            tails: Tails::default(),
            lost_locks: Mutex::default(),
            state: Mutex::default(),
            records: Mutex::new((RecordList::new(handover), KeptWrites::new(ino, handover))),
            losses,
        }
    }

    /// Runs `change` on the locked write state, and keeps `account`, the mount's total of buffered bytes, up to date.
    pub fn with<T>(&self, account: &AtomicUsize, change: impl FnOnce(&mut FileState) -> T) -> T {
        let mut state = self.state.lock();
        let before = state.memory_bytes();
        let result = change(&mut state);
        if let Some(errno) = state.take_loss() {
            tracing::error!(ino = %self.ino, %errno, "written data were dropped; check the file");
            self.losses.note(self.ino, errno);
        }
        self.record(&state);
        let now = state.memory_bytes();
        if now > before {
            account.fetch_add(now - before, Ordering::Relaxed);
        } else {
            account.fetch_sub(before - now, Ordering::Relaxed);
        }
        result
    }

    /// Updates the shared memory, so that after a crash the successor either repeats the buffered writes or reports
    /// their loss.
    fn record(&self, state: &FileState) {
        let ((records, kept), counts) = (&mut *self.records.lock(), state.counts());
        // Some buffered write has no copy, so the successor could not repeat them all.
        let has_gap = state.is_dirty() && !kept.reaches(counts.accepted);
        let directory = state.draft().map(|draft| draft.parent().ino);
        // A crash also loses a draft, with its name in the directory, and attributes that wait for the flush.
        let is_exposed = has_gap || directory.is_some() || (state.is_dirty() && state.held().is_some());
        records.set(
            is_exposed
                .then_some(self.ino)
                .into_iter()
                .chain(directory)
                .map(Record::Unsaved),
        );
        kept.release(if has_gap { counts.accepted } else { counts.settled });
    }

    /// Copies the write that `state` has just buffered to shared memory, which outlives a crash of this process. Call
    /// it inside [`OpenFile::with`].
    pub(super) fn keep(&self, state: &FileState, write: Write<'_>, bytes_max: usize) {
        let counts = state.counts();
        self.records
            .lock()
            .1
            .keep(write, counts.accepted, counts.settled, bytes_max);
    }

    /// The last handle is being closed, so what is not committed by now is lost.
    pub(super) fn give_up(&self) {
        let state = self.state.lock();
        if state.has_unreported_data() {
            self.losses.note(self.ino, Errno::EIO);
        } else if state.is_dirty() {
            self.losses.note_heard(self.ino);
        }

        if self.is_close_error_unseen.load(Ordering::Relaxed) {
            self.losses.note_unheard(self.ino);
        }
    }

    /// Records that a close has failed. `is_seen` is false if the kernel has closed the descriptor implicitly, so that
    /// no program gets the error.
    pub fn note_close_error(&self, is_seen: bool) {
        self.is_close_error_unseen.store(!is_seen, Ordering::Relaxed);
    }

    /// True if there are uncommitted data, or an update is in doubt.
    pub fn is_dirty(&self) -> bool {
        self.state.lock().is_dirty()
    }

    /// True if a flush would upload little, and wait for no upload that is under way.
    pub fn is_quick_to_flush(&self) -> bool {
        let state = self.state.lock();
        state.is_only_in_memory() && state.memory_bytes() <= QUICK_FLUSH_BYTES_MAX
    }

    /// The draft, if the file is not in the metadata yet.
    pub fn draft(&self) -> Option<Arc<Draft>> {
        self.state.lock().draft().cloned()
    }

    /// True if the file is dirty or a draft.
    pub fn is_unsaved(&self) -> bool {
        self.state.lock().is_unsaved()
    }

    /// True if writes on this mount will probably change the attributes soon.
    pub fn is_about_to_change(&self) -> bool {
        self.is_new.load(Ordering::Relaxed) || self.is_dirty()
    }

    /// Records a write that bypassed the page cache: see [`WriteState::note_direct_write`].
    pub fn note_direct_write(&self) {
        self.state.lock().note_direct_write();
    }

    /// True if fsync or close may have something to commit, to wait for or to report.
    pub fn needs_flush(&self) -> bool {
        self.is_unsaved() || self.losses.has(self.ino) || self.unsynced.lock().is_any()
    }

    /// The uncommitted data for a read of `from..to`.
    pub fn overlay(&self, from: u64, to: u64) -> ReadOverlay {
        self.state.lock().overlay(from, to)
    }

    /// All uncommitted appends, in order. `None` if the metadata may already have some of them.
    pub fn waiting_appends(&self) -> Option<Bytes> {
        self.state.lock().waiting_appends()
    }

    /// The version for [`OpenFile::show_since`], to be taken before the attributes are fetched. `None` while a flush
    /// awaits the answer to an append, which the committed size may or may not include. (That also holds for an append
    /// in doubt, but until it is sent again there is no answer to wait for.)
    pub fn version(&self) -> Option<Version> {
        let state = self.state.lock();
        let is_awaited = state.has_sent_appends() && self.work.try_lock().is_err();
        (!is_awaited).then_some(state.version())
    }

    /// Adjusts committed attributes to include the uncommitted data.
    pub fn show(&self, attr: &mut Attr) {
        self.state.lock().show(attr);
    }

    /// As [`OpenFile::show`], but returns false if a flush has progressed since `version`: the attributes and the write
    /// state may then both include some data, or both lack them.
    pub fn show_since(&self, version: Version, attr: &mut Attr) -> bool {
        let state = self.state.lock();
        let is_same = state.version() == version;
        if is_same {
            state.show(attr);
        }
        is_same
    }
}
