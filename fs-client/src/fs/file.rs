//! An open file: what all its handles on this mount share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Instant;

use bytes::Bytes;
use metadata::op::WriteAt;
use metadata::types::{Attr, BlobId, InodeId};
use parking_lot::Mutex;

use crate::buffer::{Overlay, WriteBuffer};
use crate::errno::Errno;
use crate::fs::drafts::Draft;
use crate::fs::kernel_view::KernelView;
use crate::volume::Update;

/// See the module.
#[derive(Debug)]
pub struct OpenFile {
    /// Which inode.
    pub ino: InodeId,
    /// LockOwners by whoever uploads or flushes: flushes of one file go one after the other.
    pub work: tokio::sync::Mutex<()>,
    /// Where a sequential reader would go on.
    pub read_next: AtomicU64,
    /// It was made through this handle, and nothing was brought home yet: most such files are written next.
    pub is_new: AtomicBool,
    /// What the kernel may have of it.
    pub kernel_view: KernelView,
    state: Mutex<Dirty>,
}

/// What was written and is not in the metadata yet.
#[derive(Debug, Default)]
pub struct Dirty {
    /// Not yet being flushed.
    pub current: WriteBuffer,
    /// Being flushed: older than `current`.
    pub flushing: Option<Arc<WriteBuffer>>,
    /// To be appended, in the order of the writes; never beside `current` or `flushing`.
    pub appends: Vec<u8>,
    /// Being appended.
    pub appending: Option<Bytes>,
    /// Nobody knows yet what became of what is in `flushing` or `appending`.
    pub unsettled: Option<Arc<Unsettled>>,
    /// A writer without privileges wrote: set-id bits must go.
    pub kill_privileges: bool,
    /// When the oldest of it was written.
    pub since: Option<Instant>,
    /// A flush that nobody waited for has lost data.
    pub lost: Option<Lost>,
    /// The metadata do not have the file yet.
    pub draft: Option<Arc<Draft>>,
    /// It never came into being: why.
    pub refused: Option<Errno>,
    /// The last handle is closed: what comes back from a flush is of no use to anybody.
    pub is_closed: bool,
    /// The metadata may have what is in `flushing` or `appending`.
    pub is_sent: bool,
    /// How often something was set aside, went out, or was brought home or back.
    pub turns: u64,
    /// Writes that the kernel has sent past its page cache.
    direct_writes: i64,
    accounted: usize,
}

/// When attributes were asked for: what was written may be in the metadata since.
#[derive(Clone, Copy, Debug)]
pub struct Version(u64);

/// That written data are lost, until the last handle is closed: each handle that was there is told once, as fsync(2) says.
#[derive(Debug)]
pub struct Lost {
    errno: Errno,
    told: Vec<u64>,
    /// Handles from this one on were opened after the first one was told: they need not know.
    next: u64,
}

/// Who is to be told what became of written data.
#[derive(Clone, Debug)]
pub struct ErrorRecipient {
    /// The handle: numbers grow.
    pub handle: u64,
    /// No handle that is opened from now on has a smaller number.
    pub next: Arc<AtomicU64>,
}

impl ErrorRecipient {
    /// The mount itself, which has no handle: whoever has one is told all the same.
    pub fn mount() -> ErrorRecipient {
        ErrorRecipient { handle: 0, next: Arc::new(AtomicU64::new(u64::MAX)) }
    }
}

impl Lost {
    /// Nobody has been told.
    pub fn new(errno: Errno) -> Lost {
        Lost { errno, told: Vec::new(), next: u64::MAX }
    }

    /// Why, if the handle is to be told and was not.
    pub fn tell(&mut self, to: &ErrorRecipient) -> Option<Errno> {
        if to.handle >= self.next || self.told.contains(&to.handle) {
            return None;
        }
        // As of now: what was written by who has come while the flush went on may be lost, too.
        self.next = self.next.min(to.next.load(Ordering::Relaxed));
        self.told.push(to.handle);
        Some(self.errno)
    }

    /// Why, for whoever has no handle.
    pub fn errno(&self) -> Errno {
        self.errno
    }
}

/// A command without an answer.
#[derive(Debug)]
pub struct Unsettled {
    /// To be asked for again.
    pub update: Arc<Update>,
    /// As it says.
    pub at: WriteAt,
    /// As it says.
    pub kill_privileges: bool,
}

/// What a read must lay over the metadata's content.
#[derive(Debug, Default)]
pub struct ReadOverlay {
    /// Parts in the order in which they win.
    pub parts: Vec<Overlay>,
    /// The file reaches at least here.
    pub end: u64,
    /// There are appends, whose place nobody knows yet.
    pub has_appends: bool,
}

impl ReadOverlay {
    /// Lays appends over `from..to` as if they were executed now, at the end of the file.
    pub fn append(&mut self, end: u64, appended: &Bytes, (from, to): (u64, u64)) {
        self.end = self.end.max(end + appended.len() as u64);
        let (from, to) = (from.max(end), to.min(end + appended.len() as u64));
        if from < to {
            let bytes = appended.slice((from - end) as usize..(to - end) as usize);
            self.parts.push(Overlay::Bytes(from, bytes));
        }
    }
}

impl OpenFile {
    /// Nothing written.
    pub fn new(ino: InodeId) -> OpenFile {
        OpenFile {
            ino,
            work: tokio::sync::Mutex::new(()),
            read_next: AtomicU64::new(0),
            is_new: AtomicBool::new(false),
            kernel_view: KernelView::default(),
            state: Mutex::default(),
        }
    }

    /// Looks at or changes what was written, and keeps the mount's account of it.
    pub fn with<T>(&self, account: &AtomicUsize, change: impl FnOnce(&mut Dirty) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let now = state.memory_bytes();
        let before = std::mem::replace(&mut state.accounted, now);
        if now > before {
            account.fetch_add(now - before, Ordering::Relaxed);
        } else {
            account.fetch_sub(before - now, Ordering::Relaxed);
        }
        result
    }

    /// True if something is not in the metadata yet.
    pub fn is_dirty(&self) -> bool {
        self.state.lock().is_dirty()
    }

    /// What the metadata are to make of it first, if they do not have it.
    pub fn draft(&self) -> Option<Arc<Draft>> {
        self.state.lock().draft.clone()
    }

    /// True if the metadata lack something of it, or all.
    pub fn is_unsaved(&self) -> bool {
        let state = self.state.lock();
        state.is_dirty() || state.draft.is_some()
    }

    /// True if its attributes will soon be others by what is written here.
    pub fn is_about_to_change(&self) -> bool {
        self.is_new.load(Ordering::Relaxed) || self.is_dirty()
    }

    /// A write has come past the kernel's page cache. Some kernels (before Linux 6.6) then keep a page that ends where the file did,
    /// and ask before they read it only whether size or time of change are others: so the time is, by a nanosecond each.
    pub fn note_direct_write(&self) {
        self.state.lock().direct_writes += 1;
    }

    /// True if there is something to bring home or to tell.
    pub fn needs_flush(&self) -> bool {
        let state = self.state.lock();
        state.is_dirty() || state.draft.is_some() || state.lost.is_some()
    }

    /// What a read of `from..to` must lay over.
    pub fn overlay(&self, from: u64, to: u64) -> ReadOverlay {
        let state = self.state.lock();
        if !state.is_dirty() {
            return ReadOverlay::default();
        }
        let mut parts = state.flushing.as_ref().map(|flushing| flushing.overlay(from, to)).unwrap_or_default();
        parts.extend(state.current.overlay(from, to));
        ReadOverlay { parts, end: state.end(), has_appends: !state.appends.is_empty() || state.appending.is_some() }
    }

    /// What is to be appended. None if the metadata may have some of it.
    pub fn waiting_appends(&self) -> Option<Bytes> {
        let state = self.state.lock();
        let appending = state.appending.as_deref().unwrap_or_default();
        (appending.is_empty() || !state.is_sent).then(|| [appending, &state.appends].concat().into())
    }

    /// To be asked for before the attributes that [`OpenFile::show_since`] is given. None while the answer to an append is awaited: nobody
    /// can tell whether the metadata have it. (Nor can anybody of one that had no answer, until it is asked for again.)
    pub fn version(&self) -> Option<Version> {
        let state = self.state.lock();
        let is_awaited = state.appending.is_some() && state.is_sent && self.work.try_lock().is_err();
        (!is_awaited).then_some(Version(state.turns))
    }

    /// The attributes as a writer on this mount sees them.
    pub fn show(&self, attr: &mut Attr) {
        self.state.lock().show(attr);
    }

    /// The same; false if something went out or was brought home since: what is here and the attributes are of two moments then.
    pub fn show_since(&self, version: Version, attr: &mut Attr) -> bool {
        let state = self.state.lock();
        let is_same = state.turns == version.0;
        if is_same {
            state.show(attr);
        }
        is_same
    }
}

impl Dirty {
    fn show(&self, attr: &mut Attr) {
        if self.is_dirty() {
            let appended = self.appends.len() + self.appending.as_ref().map_or(0, Bytes::len);
            attr.size = (attr.size + appended as u64).max(self.end());
            attr.mtime.0 = attr.mtime.0.saturating_add(self.direct_writes);
        }
    }

    /// True if something is not in the metadata yet.
    pub fn is_dirty(&self) -> bool {
        !self.current.is_empty() || self.flushing.is_some() || !self.appends.is_empty() || self.appending.is_some()
    }

    /// The first byte behind all written ones.
    pub fn end(&self) -> u64 {
        self.current.end().max(self.flushing.as_ref().map_or(0, |flushing| flushing.end()))
    }

    /// Bytes in memory that no uploader accounts for.
    pub fn memory_bytes(&self) -> usize {
        // What is on its way is gone soon, but not if nobody answers.
        let unsettled = self.appending.as_ref().filter(|_| self.unsettled.is_some()).map_or(0, Bytes::len);
        self.current.memory_bytes() + self.appends.capacity() + unsettled
    }

    /// True if a flush is at work on it.
    pub fn is_flushing(&self) -> bool {
        (self.flushing.is_some() || self.appending.is_some()) && self.unsettled.is_none()
    }

    /// Forgets everything but what a flush is at work on. Returns the blobs that nothing refers to any more.
    pub fn close(&mut self) -> Vec<BlobId> {
        self.is_closed = true;
        let current = std::mem::take(&mut self.current);
        self.appends = Vec::new();
        let mut blobs = current.blobs();
        if self.unsettled.take().is_some() {
            self.appending = None;
            blobs.extend(self.flushing.take().map(|flushing| flushing.blobs()).unwrap_or_default());
        }
        blobs
    }
}
