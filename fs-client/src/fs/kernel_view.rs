//! Tracks the pages and the size that the kernel may have cached for an open file.
//!
//! The kernel fills the rest of a file's last page with zeros, the *padding*. When the file grows, the kernel takes the
//! new size before it drops that page, and a reader in between would get the zeros as content. So the kernel must not
//! learn a size while it may have padding below that size:
//!
//! - Each size is first *announced* here. The answer says whether a padded page must be invalidated, and a short read
//!   that is under way goes on to the announced size.
//! - A reply that changes the size makes the kernel pad the page again. So the size of a file that has been read is
//!   *raised* instead: the mount *stores* the file's last byte into the page cache, which only sets the size. No reply
//!   may have that size before the raise ends, or a program could write the byte through a mapping first.
//! - A stored byte that begins a page makes the kernel pad that page. So no such store follows a greater size, and a
//!   write waits until the page is dropped.
//!
//! This file only keeps the state and decides. The mount talks to the kernel, in `fuse/src/pages.rs`.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A file counts as being read for this long after a read.
const LATELY: Duration = Duration::from_secs(1);
/// The size of the kernel's pages is a multiple of this.
const PAGE_BYTES_MIN: u64 = 4096;

/// A conservative picture of the kernel's cache of one open file.
#[derive(Debug)]
pub struct KernelView {
    /// The kernel may have pages that have not been invalidated.
    has_pages: AtomicBool,
    /// A reader may be waiting at the end of the file as the kernel knows it.
    may_wait: AtomicBool,
    /// A lower bound of the size that the kernel knows, in bytes.
    size: AtomicU64,
    /// The file has grown beyond `size`, and updating the kernel was put off.
    is_behind: AtomicBool,
    /// The file was written since it was last opened.
    is_written: AtomicBool,
    /// The thread that wrote last; zero if there is none, or it is invisible.
    writer: AtomicU32,
    /// Number of handles that allow writable mappings. While there are any, the kernel's pages may be newer than the
    /// mount's data, and the mount must not store into them.
    mappers: AtomicU32,
    /// Number of running stores into the kernel's pages.
    storing: AtomicU32,
    stored: Notify,
    since: Instant,
    /// When something was read last, in milliseconds from `since`; zero: never.
    read_ms: AtomicU64,
    ends: Mutex<Ends>,
}

/// What the kernel may take for the file's end. It pads the page that a short read ends in with zeros, which become
/// content if it learns a greater size.
#[derive(Debug, Default)]
struct Ends {
    /// The lowest offset at which a page may have such zeros.
    padded: Option<u64>,
    /// For each invalidation that is under way, the lowest offset of the padding that it removes.
    dropping: Vec<u64>,
    /// The greatest size that was announced.
    highest: u64,
    /// Counts the announcements and the rises of `known`, so that a read can tell whether any overlapped it.
    announcements: u64,
    /// An upper bound of the size that the kernel and programs know. No mapping writes beyond it.
    known: u64,
    /// No greater size may be given out; see [`KernelView::begin_raise`].
    is_raising: bool,
}

/// What the caller of `begin_raise` must do before a reply may have a new size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Raise {
    /// Nothing.
    Needless,
    /// Wait for another raise, and ask again.
    Busy,
    /// Remove the padding, store the last byte, and call `end_raise`.
    Begun,
}

/// Whether the kernel has padding below a size.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Padding {
    /// The kernel has no such padding and will get none, so it may learn the size.
    Absent,
    /// The page is being invalidated, or a raise is under way. The caller must wait, and ask again.
    Dropping,
    /// The page must be invalidated.
    Cached,
}

impl Default for KernelView {
    fn default() -> Self {
        KernelView {
            has_pages: AtomicBool::new(false),
            may_wait: AtomicBool::new(false),
            size: AtomicU64::new(0),
            is_behind: AtomicBool::new(false),
            is_written: AtomicBool::new(false),
            writer: AtomicU32::new(0),
            mappers: AtomicU32::new(0),
            storing: AtomicU32::new(0),
            stored: Notify::new(),
            since: Instant::now(),
            read_ms: AtomicU64::new(0),
            ends: Mutex::default(),
        }
    }
}

impl Ends {
    fn pad(&mut self, end: u64) {
        self.padded = Some(self.padded.map_or(end, |known| known.min(end)));
    }

    fn announce(&mut self, size: u64) -> Padding {
        (self.highest, self.announcements) = (self.highest.max(size), self.announcements + 1);
        self.padding_below(size)
    }

    fn padding_below(&self, size: u64) -> Padding {
        if self.padded.is_some_and(|end| end < size) {
            Padding::Cached
        } else if self.dropping.iter().any(|end| *end < size) {
            Padding::Dropping
        } else {
            Padding::Absent
        }
    }

    fn begin_drop(&mut self) -> Option<u64> {
        let end = self.padded.take()?;
        self.dropping.push(end);
        Some(end)
    }

    /// Records that the kernel or a program may know this size.
    fn reach(&mut self, size: u64) {
        if size > self.known {
            (self.known, self.announcements) = (size, self.announcements + 1);
        }
    }
}

impl KernelView {
    /// Records an open. True if the file was written since the previous one: pages may hold data that are never
    /// committed.
    pub fn note_open(&self) -> bool {
        self.note_pages();
        self.is_written.swap(false, Ordering::AcqRel)
    }

    /// Records a read. Call it before fetching the data, so that any later change finds the record.
    pub fn note_read(&self) {
        self.note_pages();
        let now = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.read_ms.store(now.max(1), Ordering::Relaxed);
    }

    fn note_pages(&self) {
        // Most reads follow others, and find the flags set already.
        for flag in [&self.has_pages, &self.may_wait] {
            if !flag.load(Ordering::Acquire) {
                flag.store(true, Ordering::Release);
            }
        }
    }

    /// Records a write.
    pub fn note_write(&self, thread: u32) {
        self.is_written.store(true, Ordering::Release);
        self.writer.store(thread, Ordering::Relaxed);
    }

    /// The thread that wrote last; zero if there is none, or it is invisible.
    pub fn writer(&self) -> u32 {
        self.writer.load(Ordering::Relaxed)
    }

    /// True if something was written since the file was opened last.
    pub fn is_written(&self) -> bool {
        self.is_written.load(Ordering::Acquire)
    }

    /// True if the file was read recently.
    pub fn is_being_read(&self) -> bool {
        match self.read_ms.load(Ordering::Relaxed) {
            0 => false,
            read => self.since.elapsed().saturating_sub(Duration::from_millis(read)) < LATELY,
        }
    }

    /// True if the kernel may have pages, which the caller must then invalidate.
    pub fn take_pages(&self) -> bool {
        self.has_pages.swap(false, Ordering::AcqRel)
    }

    /// Announces a size, and says whether padding is in its way. Call it before the kernel may learn the size, and only
    /// once reads return data up to it.
    pub fn announce(&self, size: u64) -> Padding {
        let mut ends = self.ends.lock();
        let padding = ends.announce(size);
        if ends.is_raising && size > ends.known {
            return Padding::Dropping;
        }
        if padding == Padding::Absent {
            ends.reach(size);
        }
        padding
    }

    /// As [`KernelView::announce`], for a caller that has announced the size: records nothing, and ignores a raise,
    /// which may be that caller's own.
    pub fn padding_below(&self, size: u64) -> Padding {
        self.ends.lock().padding_below(size)
    }

    /// Records that a call of this mount extends the file up to `end`, if it is shorter.
    pub fn note_reach(&self, end: u64) {
        self.ends.lock().reach(end);
    }

    /// True if neither the kernel nor a program can know this size. No mapping has then written the last byte.
    pub fn is_news(&self, size: u64) -> bool {
        size > self.ends.lock().known
    }

    /// True if a reply with this size would make the kernel pad a page that it may have.
    pub fn needs_raise(&self, size: u64) -> bool {
        self.was_read() && self.is_news(size)
    }

    fn was_read(&self) -> bool {
        self.read_ms.load(Ordering::Relaxed) > 0
    }

    /// Announces a size, and begins a raise if the size is new and the kernel may have pages. Until the raise ends, no
    /// other reply may have a new size. A caller that `has_waited` for another raise must raise a new size in any case,
    /// because the kernel will ignore its reply.
    pub fn begin_raise(&self, size: u64, has_waited: bool) -> Raise {
        let mut ends = self.ends.lock();
        let is_padded = ends.announce(size) != Padding::Absent;
        if size > ends.known && ends.is_raising {
            Raise::Busy
        } else if size > ends.known && (is_padded || has_waited || self.was_read()) {
            ends.is_raising = true;
            Raise::Begun
        } else {
            ends.reach(size);
            Raise::Needless
        }
    }

    /// Ends a raise, after which replies may have `size`. See [`Raise::Begun`].
    pub fn end_raise(&self, size: u64) {
        let mut ends = self.ends.lock();
        ends.is_raising = false;
        ends.reach(size);
    }

    /// The count that [`KernelView::admit_short_read`] needs. Take it before the data are fetched.
    pub fn announcements(&self) -> u64 {
        self.ends.lock().announcements
    }

    /// Records the padding of a read that stops at the file's `end`. Returns false if a greater size may have been
    /// announced since the read began: the caller must then read on instead of replying.
    pub fn admit_short_read(&self, end: u64, announcements: u64) -> bool {
        let mut ends = self.ends.lock();
        let is_current = ends.announcements == announcements;
        let is_admitted = end >= ends.highest || is_current;
        if is_current {
            // The file may have been truncated.
            ends.known = ends.known.min(end);
        }
        if is_admitted {
            ends.pad(end);
        }
        is_admitted
    }

    /// Records that the kernel may have padding at this offset, or after it.
    pub fn note_padding(&self, end: u64) {
        self.ends.lock().pad(end);
    }

    /// Records a write through the kernel's pages, which replaces their padding.
    pub fn note_cached_write(&self, written: std::ops::Range<u64>) {
        let mut ends = self.ends.lock();
        ends.reach(written.end);
        ends.padded = ends
            .padded
            .map(|end| if written.contains(&end) { written.end } else { end });
    }

    /// Begins to remove the padding, if there is any. The caller must invalidate the pages from the returned offset on,
    /// and then call [`KernelView::end_drop`].
    pub fn begin_drop(&self) -> Option<u64> {
        self.ends.lock().begin_drop()
    }

    /// Records the padding that the store of a file's last byte may leave, and begins to remove it as
    /// [`KernelView::begin_drop`] does. `None` if the byte must not be stored: it begins a page, and the kernel may get
    /// a greater size at any moment.
    pub fn begin_store(&self, size: u64) -> Option<u64> {
        let mut ends = self.ends.lock();
        let begins_page = size % PAGE_BYTES_MIN == 1;
        if begins_page && ends.known > size {
            return None;
        }
        ends.pad(size);
        ends.begin_drop()
    }

    /// See [`KernelView::begin_drop`].
    pub fn end_drop(&self, end: u64) {
        let dropping = &mut self.ends.lock().dropping;
        if let Some(at) = dropping.iter().position(|known| *known == end) {
            dropping.swap_remove(at);
        }
    }

    /// Records the size that was sent to the kernel.
    pub fn note_size(&self, size: u64) {
        self.size.store(size, Ordering::Release);
    }

    /// True if the caller must send `size` to the kernel: the file has grown, and a reader may be waiting. Growth that
    /// is put off shows in [`KernelView::is_behind`].
    pub fn take_growth(&self, size: u64) -> bool {
        if size <= self.size.load(Ordering::Acquire) {
            self.note_size(size);
            return false;
        }
        if self.may_be_mapped() {
            self.is_behind.store(true, Ordering::Release);
            return false;
        }
        let may_wait = self.may_wait.swap(false, Ordering::AcqRel);
        self.is_behind.store(!may_wait, Ordering::Release);
        if may_wait {
            self.note_size(size);
        }
        may_wait
    }

    /// True if sending the new size was put off, and is possible now.
    pub fn is_behind(&self) -> bool {
        self.is_behind.load(Ordering::Acquire) && !self.may_be_mapped()
    }

    /// True while the file is open for reading and writing.
    pub fn may_be_mapped(&self) -> bool {
        self.mappers.load(Ordering::SeqCst) > 0
    }

    /// Counts a handle that allows writable mappings. The program must not get it before [`KernelView::stored`]
    /// returns.
    pub fn add_mapper(&self) {
        self.mappers.fetch_add(1, Ordering::SeqCst);
    }

    /// A handle that allows writable mappings is closed. The kernel has already written back its pages.
    pub fn remove_mapper(&self) {
        self.mappers.fetch_sub(1, Ordering::SeqCst);
    }

    /// True while the kernel's pages are being written to.
    pub fn is_storing(&self) -> bool {
        self.storing.load(Ordering::SeqCst) > 0
    }

    /// Waits until no store is running.
    pub async fn stored(&self) {
        loop {
            let stored = self.stored.notified();
            if !self.is_storing() {
                return;
            }
            stored.await;
        }
    }

    /// Runs `write`, which stores into the kernel's pages to extend the file. Puts that off if the file may be mapped.
    pub fn store(&self, write: impl FnOnce()) {
        // From here on, an open that allows writable mappings waits.
        self.storing.fetch_add(1, Ordering::SeqCst);
        if self.may_be_mapped() {
            // Undoes `take_growth`, so that the size is sent later.
            self.note_size(0);
            self.may_wait.store(true, Ordering::Release);
            self.is_behind.store(true, Ordering::Release);
        } else {
            write();
        }
        self.storing.fetch_sub(1, Ordering::SeqCst);
        self.stored.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn no_size_is_free_to_announce_while_the_kernel_has_or_may_get_padding_below_it() {
        let view = KernelView::default();
        assert!(view.admit_short_read(10, view.announcements()));
        assert_eq!(
            [10, 11].map(|size| view.announce(size)),
            [Padding::Absent, Padding::Cached]
        );
        let slow_read = view.announcements();
        assert_eq!((view.begin_drop(), view.announce(20)), (Some(10), Padding::Dropping));
        view.end_drop(10);
        assert!(!view.admit_short_read(11, slow_read) && view.announce(20) == Padding::Absent);
        assert!(view.admit_short_read(20, slow_read));
        view.note_cached_write(20..30);
        assert_eq!(
            [30, 31].map(|size| view.announce(size)),
            [Padding::Absent, Padding::Cached]
        );
        assert!(view.admit_short_read(5, view.announcements()), "the file was truncated");
        assert_eq!(view.begin_drop(), Some(5));
    }

    #[test]
    fn byte_that_begins_a_page_is_not_stored_beside_a_greater_size() {
        let view = KernelView::default();
        view.note_reach(4097);
        assert_eq!(view.begin_store(4097), Some(4097));
        assert_eq!(view.begin_drop(), None, "another invalidation cannot end it early");

        view.note_reach(4104);
        assert_eq!(view.padding_below(4104), Padding::Dropping);
        view.end_drop(4097);
        assert_eq!(view.begin_store(4097), None);
        assert_eq!(view.padding_below(4104), Padding::Absent);
        assert_eq!(view.begin_store(4098), Some(4098));
    }

    #[test]
    fn only_a_size_that_nobody_knows_is_raised_and_nobody_learns_it_meanwhile() {
        let view = KernelView::default();
        view.note_reach(10);
        assert!(view.admit_short_read(10, view.announcements()));
        view.note_reach(15);
        assert_eq!(
            [15, 20, 30].map(|size| view.begin_raise(size, false)),
            [Raise::Needless, Raise::Begun, Raise::Busy]
        );
        view.end_drop(view.begin_drop().unwrap());
        assert_eq!(
            (view.padding_below(20), view.announce(20)),
            (Padding::Absent, Padding::Dropping)
        );
        assert!(view.is_news(20) && view.announce(15) == Padding::Absent);
        view.end_raise(20);
        assert_eq!(
            [20, 30].map(|size| view.begin_raise(size, true)),
            [Raise::Needless, Raise::Begun]
        );
        view.note_cached_write(20..40);
        assert!(!view.is_news(30), "a mapping may have written that byte by now");
        assert!(
            view.admit_short_read(5, view.announcements()) && view.is_news(6),
            "the file was truncated"
        );
    }

    #[test]
    fn no_reply_changes_the_size_of_a_file_that_was_read_even_without_padding() {
        let view = KernelView::default();
        assert!(!view.needs_raise(10) && view.begin_raise(10, false) == Raise::Needless);
        view.note_read();
        assert_eq!([10, 20].map(|size| view.needs_raise(size)), [false, true]);
        assert_eq!(view.begin_raise(20, false), Raise::Begun);
    }

    #[test]
    fn growth_is_told_once_to_who_reads_and_not_lost_on_who_reads_later() {
        let kept = KernelView::default();
        kept.note_size(10);
        kept.note_read();
        assert!(!kept.take_growth(10) && !kept.is_behind());
        assert!(kept.take_growth(20) && !kept.take_growth(20));
        assert!(!kept.take_growth(30) && kept.is_behind(), "nobody has read since");
        kept.note_read();
        assert!(kept.take_growth(30) && !kept.is_behind());
        assert!(!kept.take_growth(5));
        kept.note_read();
        assert!(kept.take_growth(6), "it was shorter in between");
    }

    #[test]
    fn growth_is_not_told_while_a_program_may_write_to_the_pages() {
        let kept = KernelView::default();
        kept.note_read();
        kept.add_mapper();
        assert!(!kept.take_growth(10) && !kept.is_behind(), "it cannot be told yet");
        kept.remove_mapper();
        assert!(kept.is_behind() && kept.take_growth(10) && !kept.is_behind());
        // The file is opened between the two.
        kept.add_mapper();
        kept.store(|| panic!("somebody may have newer bytes there"));
        kept.remove_mapper();
        assert!(kept.is_behind() && kept.take_growth(10));
        let mut is_told = false;
        kept.store(|| is_told = kept.is_storing());
        assert!(is_told && !kept.is_storing());
    }
}
