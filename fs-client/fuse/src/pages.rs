//! Invalidating the kernel's page cache for open files.
//!
//! Before read(2) the kernel checks a file's size and mtime. sendfile(2), splice(2) and memory mappings use the cached
//! pages and size unchecked. Therefore:
//!
//! * When another client changes an open file, its pages are invalidated before any reply that may depend on the
//!   change. Replies to reads and writes do not wait, because the invalidation may be waiting for them. If it takes
//!   long, because a region is far or cut off, other replies stop waiting, too.
//! * A write that bypasses the page cache invalidates pages before its reply: a reader may meanwhile have fetched a
//!   page that ends at the old end of the file.
//! * When a file has grown elsewhere, the mount stores its last byte into the page cache, from which the kernel takes
//!   the new size. That is put off while the file may be mapped for writing: the pages may hold newer data than the
//!   mount.
//!
//! A *store* is the notification by which the mount writes into the kernel's page cache. A file's *kernel view* is the
//! mount's record of the pages and the size that the kernel may have.
//!
//! The kernel pads a file's last page with zeros, and takes a new size *before* it drops any page. A reader in between
//! would get the zeros. So no reply, and no store, gives the kernel a size while it may have padding below that size:
//!
//! * Each size is first announced to the file's kernel view. A read that is under way then goes on to that size.
//! * A page that has its padding already is invalidated first, however long that takes.
//! * A reply that changes the size makes the kernel pad the page again, at a time that the mount cannot know. So the size
//!   of a file that is being read is *raised* by a store, which also makes the kernel ignore the reply. Nobody learns the
//!   size before that: a program with a mapping could otherwise write the byte first.
//! * A stored byte that begins a page is padded too. So it is not stored once the kernel may get a greater size, and a
//!   write that extends the file waits until that page is dropped.
//! * Lookups and listings do not wait. They make the kernel ignore their attributes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fs_client::fs::file::OpenFile;
use fs_client::fs::{Fs, Padding, Raise};
use fuser::{INodeNo, Notifier};
use metadata::wire::types::{Attr, FileKind, InodeId};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// How long replies wait for a page invalidation.
const PATIENCE: Duration = Duration::from_millis(20);
/// How long a reply waits for the byte that gives the kernel a file's size.
const STORE_PATIENCE: Duration = Duration::from_secs(2);

/// The page invalidations of one mount.
#[derive(Debug)]
pub struct Pages {
    runtime: Handle,
    notifier: OnceLock<Notifier>,
    /// Files whose pages are being dropped.
    pending: Mutex<BTreeMap<InodeId, Invalidation>>,
    /// The length of `pending`, for a check without the lock.
    count: AtomicUsize,
    /// Notified when an invalidation or a raise ends.
    ended: Notify,
}

#[derive(Debug)]
struct Invalidation {
    since: Instant,
    /// The file has changed again since the invalidation began, so it must be repeated.
    again: bool,
}

/// An invalidation that has begun: of an open file's pages from an offset on, and of any with padding.
pub struct Outdated {
    pages: Arc<Pages>,
    file: Arc<OpenFile>,
    from: u64,
    /// The lowest offset at which a page may have padding.
    padded: Option<u64>,
}

impl Outdated {
    /// Drops the pages before this returns.
    pub async fn invalidate(self) {
        let _ = self
            .pages
            .runtime
            .clone()
            .spawn_blocking(move || self.invalidate_now())
            .await;
    }

    /// May wait for reads that are under way.
    pub fn invalidate_now(self) {
        let from = self.from.min(self.padded.unwrap_or(u64::MAX));
        self.pages
            .send_invalidation(self.file.ino, i64::try_from(from).unwrap_or(i64::MAX));
    }
}

impl Drop for Outdated {
    fn drop(&mut self) {
        if let Some(end) = self.padded {
            self.file.kernel_view.end_drop(end);
            self.pages.ended.notify_waiters();
        }
    }
}

/// Ends a [`Raise`], also after an interrupt.
struct Raising<'a> {
    pages: &'a Pages,
    file: &'a OpenFile,
    size: u64,
}

impl Drop for Raising<'_> {
    fn drop(&mut self) {
        self.file.kernel_view.end_raise(self.size);
        self.pages.ended.notify_waiters();
    }
}

/// Runs a call of this mount that may extend a file up to `end`.
pub async fn extending<T>(file: Option<&OpenFile>, end: u64, call: impl Future<Output = T>) -> T {
    let note = || file.inspect(|file| file.kernel_view.note_reach(end));
    note();
    let result = call.await;
    // A read may have found the file shorter meanwhile.
    note();
    result
}

impl Pages {
    /// Sends no invalidations before [`Pages::start`].
    pub fn new(runtime: Handle) -> Arc<Pages> {
        let (pending, count) = (Mutex::default(), AtomicUsize::new(0));
        Arc::new(Pages {
            runtime,
            notifier: OnceLock::new(),
            pending,
            count,
            ended: Notify::new(),
        })
    }

    /// Connects to the kernel.
    pub fn start(&self, notifier: Notifier) {
        let _ = self.notifier.set(notifier);
    }

    /// Others have changed an open file. Never waits: [`Pages::settle`] does.
    pub fn file_changed(self: &Arc<Self>, file: Arc<OpenFile>) {
        // This mount's own writes are in the pages already.
        if file.is_dirty() || !file.kernel_view.take_pages() {
            return;
        }
        let ino = file.ino;
        let mut pending = self.pending.lock();
        if let Some(pending) = pending.get_mut(&ino) {
            pending.again = true;
            return;
        }
        pending.insert(
            ino,
            Invalidation {
                since: Instant::now(),
                again: false,
            },
        );
        self.count.store(pending.len(), Ordering::Release);
        drop(pending);
        let pages = self.clone();
        self.runtime.spawn_blocking(move || pages.drop_all(&file));
    }

    /// Invalidates all pages of a file, and repeats that for as long as the file changes meanwhile.
    fn drop_all(self: &Arc<Self>, file: &Arc<OpenFile>) {
        let ino = file.ino;
        loop {
            self.outdated(file, 0).invalidate_now();
            let mut pending = self.pending.lock();
            match pending.get_mut(&ino) {
                Some(file) if file.again => {
                    *file = Invalidation {
                        since: Instant::now(),
                        again: false,
                    }
                }
                _ => {
                    pending.remove(&ino);
                    self.count.store(pending.len(), Ordering::Release);
                    break;
                }
            }
        }
        self.ended.notify_waiters();
    }

    /// True if no invalidation is pending.
    pub fn are_settled(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Waits for pending invalidations, at most [`PATIENCE`].
    pub async fn settle(&self) {
        let until = Instant::now() + PATIENCE;
        while !self.are_settled() {
            let ended = self.ended.notified();
            let left = self
                .pending
                .lock()
                .values()
                .map(|file| PATIENCE.saturating_sub(file.since.elapsed()))
                .max();
            let left = left
                .unwrap_or_default()
                .min(until.saturating_duration_since(Instant::now()));
            if left.is_zero() {
                return;
            }
            let _ = tokio::time::timeout(left, ended).await;
        }
    }

    /// Makes the kernel write back what programs have changed in their mappings, and take the pages from them.
    pub async fn recall_mappings(self: &Arc<Self>, fs: &Fs) {
        for file in fs
            .table()
            .files()
            .iter()
            .filter(|file| file.kernel_view.may_be_mapped())
        {
            self.outdated(file, 0).invalidate().await;
        }
    }

    /// Begins to invalidate a file's pages from an offset on.
    pub fn outdated(self: &Arc<Self>, file: &Arc<OpenFile>, from: u64) -> Outdated {
        Outdated {
            pages: self.clone(),
            file: file.clone(),
            from,
            padded: file.kernel_view.begin_drop(),
        }
    }

    /// Announces a size to the file's kernel view, and returns whether padding below it is still in the way.
    fn announce(&self, file: &OpenFile, size: u64) -> Padding {
        match file.kernel_view.announce(size) {
            Padding::Cached if self.pending.lock().contains_key(&file.ino) => Padding::Dropping,
            // This mount has extended the file itself, so the zeros are its content.
            Padding::Cached if file.kernel_view.may_be_mapped() && !file.kernel_view.is_news(size) => Padding::Absent,
            padding => padding,
        }
    }

    /// True if a reply may have these attributes at once. `ino` is the kernel's number.
    pub fn may_tell_size(&self, fs: &Fs, ino: InodeId, shown: &Attr) -> bool {
        let is_free = |file: Arc<OpenFile>| {
            !file.kernel_view.needs_raise(shown.size) && self.announce(&file, shown.size) == Padding::Absent
        };
        shown.kind != FileKind::File || fs.table().file(ino).is_none_or(is_free)
    }

    /// For a reply that cannot wait: unless it may have these attributes, makes the kernel ignore them.
    pub fn withhold_size(&self, fs: &Fs, shown: &Attr) {
        if !self.may_tell_size(fs, shown.ino, shown) {
            // A negative offset invalidates only the attributes.
            self.send_invalidation(shown.ino, -1);
        }
    }

    /// Returns when a reply may have this size: the padding below it is gone, and the size is raised if it must be.
    pub async fn prepare_size(self: &Arc<Self>, fs: &Arc<Fs>, ino: InodeId, size: u64) {
        let Some(file) = fs.table().file(ino) else { return };
        if self.begin_raise(&file, size).await {
            self.raise(fs, &file, size).await;
        } else if self.remove_padding(&file, || self.announce(&file, size)).await && !file.kernel_view.may_be_mapped() {
            let _ = tokio::time::timeout(STORE_PATIENCE, self.extend(fs, file, size, false)).await;
        }
    }

    /// Completes a raise that has begun: removes the padding and stores the last byte. False if the store timed out.
    async fn raise(self: &Arc<Self>, fs: &Arc<Fs>, file: &Arc<OpenFile>, size: u64) -> bool {
        let _raising = Raising {
            pages: self,
            file,
            size,
        };
        self.remove_padding_below(file, size).await;
        tokio::time::timeout(STORE_PATIENCE, self.extend(fs, file.clone(), size, true))
            .await
            .is_ok()
    }

    /// Waits for any other raise that is in the way. True if this size needs a raise, which the caller must complete.
    async fn begin_raise(&self, file: &OpenFile, size: u64) -> bool {
        let mut has_waited = false;
        loop {
            let ended = self.ended.notified();
            match file.kernel_view.begin_raise(size, has_waited) {
                Raise::Busy => ended.await,
                raise => return raise == Raise::Begun,
            }
            has_waited = true;
        }
    }

    /// Returns when the kernel has no padding below a size that was announced, and no store can still leave any.
    pub async fn remove_padding_below(self: &Arc<Self>, file: &Arc<OpenFile>, size: u64) {
        self.remove_padding(file, || file.kernel_view.padding_below(size)).await;
    }

    /// Invalidates pages, or waits for their invalidation, until `padding` reports none. True if there was any padding.
    async fn remove_padding(self: &Arc<Self>, file: &Arc<OpenFile>, padding: impl Fn() -> Padding) -> bool {
        let mut was_padded = false;
        loop {
            let ended = self.ended.notified();
            match padding() {
                Padding::Absent => return was_padded,
                Padding::Dropping => ended.await,
                Padding::Cached => self.outdated(file, u64::MAX).invalidate().await,
            }
            was_padded = true;
        }
    }

    /// Gives the kernel a file's size by storing the last byte. Call [`Pages::remove_padding`] first. `is_raising`: the
    /// caller has begun a raise.
    async fn extend(self: &Arc<Self>, fs: &Arc<Fs>, file: Arc<OpenFile>, size: u64, is_raising: bool) {
        let (pages, last) = (self.clone(), size - 1);
        let byte = match fs.reads().read(fs.node(file.ino), last, 1).await {
            Ok(byte) if byte.len() == 1 => byte,
            // The file has changed again or cannot be read: this size is of no use.
            _ => return,
        };
        let store = move || {
            let Some(notifier) = pages.notifier.get() else { return };
            let write = || {
                // The rest of that byte's page is not valid.
                let Some(padded) = file.kernel_view.begin_store(size) else {
                    return;
                };
                let outdated = Outdated {
                    pages: pages.clone(),
                    file: file.clone(),
                    from: last,
                    padded: Some(padded),
                };
                if let Err(error) = notifier.store(INodeNo(file.ino.0), last, &byte) {
                    tracing::debug!(ino = %file.ino, %error, "sending a file's new size to the kernel failed");
                }
                outdated.invalidate_now();
            };

            // A store must not overwrite a byte that a program has changed in a mapping. Outside a raise it is put off
            // while the file may be mapped. In a raise it is safe as long as no program can know the size.
            if !is_raising {
                file.kernel_view.store(write);
            } else if file.kernel_view.is_news(size) {
                write();
            }
        };
        let _ = self.runtime.spawn_blocking(store).await;
    }

    /// Extends the kernel's size of an open file that has grown elsewhere, so that a reader at its end sees more.
    pub fn file_grown(self: &Arc<Self>, fs: &Arc<Fs>, attr: &Attr) {
        let Some(file) = fs.table().file(attr.ino) else { return };
        if attr.size == 0 || file.is_dirty() || !file.kernel_view.take_growth(attr.size) {
            return;
        }
        let (pages, fs, size) = (self.clone(), fs.clone(), attr.size);
        self.runtime.spawn(async move {
            if !(pages.begin_raise(&file, size).await && pages.raise(&fs, &file, size).await) {
                pages.remove_padding(&file, || pages.announce(&file, size)).await;
                pages.extend(&fs, file, size, false).await;
            }
        });
    }

    /// Extends the kernel's size of a file if that was put off earlier.
    pub fn catch_up(self: &Arc<Self>, fs: &Arc<Fs>, ino: InodeId) {
        if fs.table().file(ino).is_some_and(|file| file.kernel_view.is_behind())
            && let Some(attr) = fs.attrs().cached_attr(ino)
        {
            self.file_grown(fs, &attr);
        }
    }

    /// Invalidates the attributes, and the pages from an offset on unless that is negative.
    fn send_invalidation(&self, ino: InodeId, from: i64) {
        let Some(notifier) = self.notifier.get() else { return };
        // Length zero means to the end. The kernel may have forgotten the inode, which is harmless.
        if let Err(error) = notifier.inval_inode(INodeNo(ino.0), from, 0) {
            tracing::debug!(%ino, %error, "invalidating the kernel's pages failed");
        }
    }
}
