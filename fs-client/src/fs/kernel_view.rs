//! What the kernel may have kept of an open file's content, and answers from without asking.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

/// Who has read so lately may be reading just now.
const LATELY: Duration = Duration::from_secs(1);

/// See the module.
#[derive(Debug)]
pub struct KernelView {
    /// It may have pages that it has not been told to drop.
    has_pages: AtomicBool,
    /// Somebody may wait at what the kernel takes for the end of the file.
    may_wait: AtomicBool,
    /// How long the file is for the kernel, at least.
    size: AtomicU64,
    /// It has grown since, and nobody seemed to wait.
    is_behind: AtomicBool,
    /// Something was written since the file was opened last.
    is_written: AtomicBool,
    /// Handles through which programs may write to memory that they have mapped. Of that the mount hears late: while there are any, the kernel's
    /// pages may be newer than what is known here, and must not be written to.
    mappers: AtomicU32,
    /// How many are just writing to them.
    storing: AtomicU32,
    stored: Notify,
    since: Instant,
    /// When something was read last, in milliseconds from `since`; zero: never.
    read_ms: AtomicU64,
}

impl Default for KernelView {
    fn default() -> Self {
        KernelView {
            has_pages: AtomicBool::new(false),
            may_wait: AtomicBool::new(false),
            size: AtomicU64::new(0),
            is_behind: AtomicBool::new(false),
            is_written: AtomicBool::new(false),
            mappers: AtomicU32::new(0),
            storing: AtomicU32::new(0),
            stored: Notify::new(),
            since: Instant::now(),
            read_ms: AtomicU64::new(0),
        }
    }
}

impl KernelView {
    /// The file is opened once more. True if something was written since the last time: pages may have parts of it that never get further.
    pub fn note_open(&self) -> bool {
        self.note_pages();
        self.is_written.swap(false, Ordering::AcqRel)
    }

    /// Something is about to be read. To be called before it is looked up: whoever changes that afterwards finds the note.
    pub fn note_read(&self) {
        self.note_pages();
        let now = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.read_ms.store(now.max(1), Ordering::Relaxed);
    }

    fn note_pages(&self) {
        // Most reads follow others.
        for flag in [&self.has_pages, &self.may_wait] {
            if !flag.load(Ordering::Acquire) {
                flag.store(true, Ordering::Release);
            }
        }
    }

    /// Something is written.
    pub fn note_write(&self) {
        self.is_written.store(true, Ordering::Release);
    }

    /// True if something was written since the file was opened last.
    pub fn is_written(&self) -> bool {
        self.is_written.load(Ordering::Acquire)
    }

    /// True if somebody reads the file, or has just done so.
    pub fn is_being_read(&self) -> bool {
        match self.read_ms.load(Ordering::Relaxed) {
            0 => false,
            read => self.since.elapsed().saturating_sub(Duration::from_millis(read)) < LATELY,
        }
    }

    /// True if there may be pages; whoever asks has them dropped.
    pub fn take_pages(&self) -> bool {
        self.has_pages.swap(false, Ordering::AcqRel)
    }

    /// The kernel was told of this size.
    pub fn note_size(&self, size: u64) {
        self.size.store(size, Ordering::Release);
    }

    /// True if the file is longer than the kernel knows, and somebody may wait for that: whoever asks tells the kernel. If nobody does, it is to be
    /// asked again when something is read: see [`KernelView::is_behind`].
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

    /// True if the kernel was not told how long the file has become, and can be told now.
    pub fn is_behind(&self) -> bool {
        self.is_behind.load(Ordering::Acquire) && !self.may_be_mapped()
    }

    fn may_be_mapped(&self) -> bool {
        self.mappers.load(Ordering::SeqCst) > 0
    }

    /// A handle is opened through which a program may write to mapped memory. The program must not have it before [`KernelView::stored`].
    pub fn add_mapper(&self) {
        self.mappers.fetch_add(1, Ordering::SeqCst);
    }

    /// Such a handle is closed. The kernel has handed over before what was written through it.
    pub fn remove_mapper(&self) {
        self.mappers.fetch_sub(1, Ordering::SeqCst);
    }

    /// True while the kernel's pages are being written to.
    pub fn is_storing(&self) -> bool {
        self.storing.load(Ordering::SeqCst) > 0
    }

    /// Waits until they are not.
    pub async fn stored(&self) {
        loop {
            let stored = self.stored.notified();
            if !self.is_storing() {
                return;
            }
            stored.await;
        }
    }

    /// Calls what writes to the kernel's pages to tell how long the file is. If a program may be writing there, too, that is to be done later.
    pub fn store(&self, write: impl FnOnce()) {
        // Whoever opens the file from now on waits.
        self.storing.fetch_add(1, Ordering::SeqCst);
        if self.may_be_mapped() {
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
    use super::*;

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
