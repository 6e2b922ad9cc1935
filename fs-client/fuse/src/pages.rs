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

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fs_client::fs::Fs;
use fs_client::fs::file::OpenFile;
use fuser::{INodeNo, Notifier};
use metadata::wire::types::{Attr, InodeId, NodeRef};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

/// How long replies wait for a page invalidation.
const PATIENCE: Duration = Duration::from_millis(20);

/// The page invalidations of one mount.
#[derive(Debug)]
pub struct Pages {
    runtime: Handle,
    notifier: OnceLock<Notifier>,
    /// Files whose pages are being dropped.
    pending: Mutex<BTreeMap<InodeId, Invalidation>>,
    /// The length of `pending`, for a check without the lock.
    count: AtomicUsize,
    ended: Notify,
}

#[derive(Debug)]
struct Invalidation {
    since: Instant,
    /// The file has changed again.
    again: bool,
}

impl Pages {
    /// Sends no invalidations before [`Pages::start`].
    pub fn new(runtime: Handle) -> Arc<Pages> {
        let (pending, count) = (Mutex::default(), AtomicUsize::new(0));
        Arc::new(Pages { runtime, notifier: OnceLock::new(), pending, count, ended: Notify::new() })
    }

    /// Connects to the kernel.
    pub fn start(&self, notifier: Notifier) {
        let _ = self.notifier.set(notifier);
    }

    /// Others have changed an open file. Never waits: [`Pages::settle`] does.
    pub fn file_changed(self: &Arc<Self>, file: &OpenFile) {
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
        pending.insert(ino, Invalidation { since: Instant::now(), again: false });
        self.count.store(pending.len(), Ordering::Release);
        drop(pending);
        let pages = self.clone();
        self.runtime.spawn_blocking(move || pages.drop_all(ino));
    }

    fn drop_all(&self, ino: InodeId) {
        loop {
            self.forget(ino, 0);
            let mut pending = self.pending.lock();
            match pending.get_mut(&ino) {
                Some(file) if file.again => *file = Invalidation { since: Instant::now(), again: false },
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
            let left = self.pending.lock().values().map(|file| PATIENCE.saturating_sub(file.since.elapsed())).max();
            let left = left.unwrap_or_default().min(until.saturating_duration_since(Instant::now()));
            if left.is_zero() {
                return;
            }
            let _ = tokio::time::timeout(left, ended).await;
        }
    }

    /// Drops the pages from `offset` on, before this returns.
    pub async fn forget_from(self: &Arc<Self>, ino: InodeId, offset: u64) {
        let pages = self.clone();
        let _ = self.runtime.spawn_blocking(move || pages.forget(ino, offset)).await;
    }

    /// Extends the kernel's size of an open file that has grown elsewhere, so that a reader at its end sees more.
    pub fn file_grown(self: &Arc<Self>, fs: &Arc<Fs>, attr: &Attr) {
        let Some(file) = fs.table().file(attr.ino) else { return };
        if attr.size == 0 || file.is_dirty() || !file.kernel_view.take_growth(attr.size) {
            return;
        }
        let (pages, fs, last) = (self.clone(), fs.clone(), attr.size - 1);
        let node = NodeRef { ino: attr.ino, kind: attr.kind, home: attr.home };
        self.runtime.spawn(async move {
            let byte = match fs.reads().read(node, last, 1).await {
                Ok(byte) if byte.len() == 1 => byte,
                // The file has changed again or cannot be read: this size is of no use.
                _ => return,
            };
            let _ = tokio::task::spawn_blocking(move || {
                let Some(notifier) = pages.notifier.get() else { return };
                file.kernel_view.store(|| {
                    if let Err(error) = notifier.store(INodeNo(node.ino.0), last, &byte) {
                        tracing::debug!(ino = %node.ino, %error, "sending a file's new size to the kernel failed");
                    }
                    // The rest of that byte's page is not valid.
                    pages.forget(node.ino, last);
                });
            })
            .await;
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

    /// May wait for reads that are under way.
    fn forget(&self, ino: InodeId, offset: u64) {
        let Some(notifier) = self.notifier.get() else { return };
        // Length zero means to the end. The kernel may have forgotten the inode, which is harmless.
        let from = i64::try_from(offset).unwrap_or(i64::MAX);
        if let Err(error) = notifier.inval_inode(INodeNo(ino.0), from, 0) {
            tracing::debug!(%ino, %error, "invalidating the kernel's pages failed");
        }
    }
}
