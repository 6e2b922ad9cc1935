//! Pages that the kernel has read of open files, and how it gets rid of them when they are out of date.
//!
//! Before read(2) the kernel looks whether size or time of a file have changed. sendfile(2), splice(2) and mapped memory take the pages as they
//! are, and for them the file ends where it ended when somebody looked last. So:
//!
//! * The pages of an open file that others have changed are dropped before the kernel is told anything that may follow from that: answers wait for
//!   it, but those to reads and writes, on which dropping the pages may have to wait in turn. Where it waits for long, because a region is far
//!   or cut off, the others go on without it.
//! * What is written past the page cache is dropped from there before the writer has his answer: somebody may have read a page in between, which
//!   ends where the file did.
//! * A file that has grown elsewhere is made longer for the kernel. It takes the new length from a byte that is stored there, the true last one.
//!   Not while programs have the file open that may write to mapped memory: what they have written there is newer, and only the kernel knows it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fuser::{INodeNo, Notifier};
use metadata::types::{Attr, InodeId, NodeRef};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::fs::Fs;
use crate::fs::file::OpenFile;

/// So long answers wait for pages that are being dropped.
const PATIENCE: Duration = Duration::from_millis(20);

/// See the module.
#[derive(Debug)]
pub struct Pages {
    runtime: Handle,
    notifier: OnceLock<Notifier>,
    /// Files whose pages are being dropped.
    pending: Mutex<BTreeMap<InodeId, Invalidation>>,
    /// How many.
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
    /// Tells the kernel nothing before [`Pages::start`].
    pub fn new(runtime: Handle) -> Arc<Pages> {
        let (pending, count) = (Mutex::default(), AtomicUsize::new(0));
        Arc::new(Pages { runtime, notifier: OnceLock::new(), pending, count, ended: Notify::new() })
    }

    /// From now on the kernel can be told.
    pub fn start(&self, notifier: Notifier) {
        let _ = self.notifier.set(notifier);
    }

    /// Others have changed an open file. Never waits: [`Pages::settle`] does.
    pub fn file_changed(self: &Arc<Self>, file: &OpenFile) {
        // What this mount itself is writing is in the pages already.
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

    /// True if no page is out of date that an answer may not be given before.
    pub fn are_settled(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Waits until that is so, within reason.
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

    /// Others may have made an open file longer: whoever waits at its end is to see more.
    pub fn file_grown(self: &Arc<Self>, fs: &Arc<Fs>, attr: &Attr) {
        let Some(file) = fs.table.file(attr.ino) else { return };
        if attr.size == 0 || file.is_dirty() || !file.kernel_view.take_growth(attr.size) {
            return;
        }
        let (pages, fs, last) = (self.clone(), fs.clone(), attr.size - 1);
        let node = NodeRef { ino: attr.ino, kind: attr.kind, home: attr.home };
        self.runtime.spawn(async move {
            let byte = match fs.read(node, last, 1).await {
                Ok(byte) if byte.len() == 1 => byte,
                // It has changed again, or cannot be read: then it is of no use to know how long it is.
                _ => return,
            };
            let _ = tokio::task::spawn_blocking(move || {
                let Some(notifier) = pages.notifier.get() else { return };
                file.kernel_view.store(|| {
                    if let Err(error) = notifier.store(INodeNo(node.ino.0), last, &byte) {
                        tracing::debug!(ino = %node.ino, %error, "the kernel was not told that a file has grown");
                    }
                    // What is behind that byte in its page is not known.
                    pages.forget(node.ino, last);
                });
            })
            .await;
        });
    }

    /// The same, if the kernel could not be told before.
    pub fn catch_up(self: &Arc<Self>, fs: &Arc<Fs>, ino: InodeId) {
        if fs.table.file(ino).is_some_and(|file| file.kernel_view.is_behind())
            && let Some(attr) = fs.cached_attr(ino)
        {
            self.file_grown(fs, &attr);
        }
    }

    /// May wait for reads that are under way.
    fn forget(&self, ino: InodeId, offset: u64) {
        let Some(notifier) = self.notifier.get() else { return };
        // To the end. That the kernel does not know the inode is no failure.
        let from = i64::try_from(offset).unwrap_or(i64::MAX);
        if let Err(error) = notifier.inval_inode(INodeNo(ino.0), from, 0) {
            tracing::debug!(%ino, %error, "the kernel was not told of a change");
        }
    }
}
