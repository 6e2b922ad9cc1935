//! Keeps the kernel from subtracting a removed name twice from a file's link count.
//!
//! After the reply to `unlink`, or to a rename over a file, the kernel lowers the count by itself. If another reply has
//! given it the new count a moment earlier, it ends up one too low. At zero it takes the file for deleted, and `link`
//! fails with `ENOENT`.
//!
//! The rule: from such a request until its thread has applied the reply, the kernel gets no count that may already lack
//! the name. A `stat` waits. A lookup or a listing cannot wait, so it gives one link too many, and no lease under which
//! a program could see that.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use fs_client::fs::{Fs, Thread};
use fuser::FileAttr;
use metadata::wire::types::{FileKind, InodeId};
use parking_lot::Mutex;

use crate::signals::is_at_rest;

/// A thread that keeps computing gives no sign that it has applied its reply, so that is assumed after this time.
const PATIENCE: Duration = Duration::from_millis(100);
/// The same for a thread outside the mount's container, which never gives a sign.
const INVISIBLE_PATIENCE: Duration = Duration::from_millis(10);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The removals that the kernel has yet to subtract.
#[derive(Debug, Default)]
pub struct LinkCounts {
    removals: Mutex<Vec<Arc<Removal>>>,
    /// The length of `removals`, for a check without the lock.
    count: AtomicUsize,
}

#[derive(Debug)]
struct Removal {
    ino: InodeId,
    thread: Thread,
    answered: OnceLock<Instant>,
}

impl Removal {
    fn is_overdue(&self) -> bool {
        let patience = if self.thread == 0 { INVISIBLE_PATIENCE } else { PATIENCE };
        self.answered.get().is_some_and(|time| time.elapsed() >= patience)
    }
}

/// A request that may remove a name. Drop it after its reply is sent.
pub struct Removing(Arc<Removal>);

impl Drop for Removing {
    fn drop(&mut self) {
        self.0.answered.get_or_init(Instant::now);
    }
}

impl LinkCounts {
    /// `thread` asks to remove or replace a name. `None` if no other name of the file can be affected.
    pub fn begin_removal(&self, fs: &Arc<Fs>, dir: InodeId, name: &[u8], thread: Thread) -> Option<Removing> {
        // The kernel has looked the name up, so the cache has seen it.
        let target = fs.cache().dirent_hint(fs.table().home(dir), dir, name)?;
        let has_one_name = fs.attrs().cached_attr(target.ino).is_some_and(|attr| attr.nlink == 1);
        if target.kind == FileKind::Directory || has_one_name {
            return None;
        }

        let removal = Arc::new(Removal {
            ino: target.ino,
            thread,
            answered: OnceLock::new(),
        });
        let mut removals = self.removals.lock();
        removals.push(removal.clone());
        self.count.store(removals.len(), Ordering::SeqCst);
        Some(Removing(removal))
    }

    /// The thread has sent a new request, so it has applied all earlier replies.
    pub fn heard_from(&self, thread: Thread) {
        if self.count.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut removals = self.removals.lock();
        removals.retain(|removal| (thread == 0 || removal.thread != thread) && !removal.is_overdue());
        self.count.store(removals.len(), Ordering::SeqCst);
    }

    /// True if a reply that has been computed may have the inode's link count.
    pub fn may_tell(&self, ino: InodeId) -> bool {
        self.pending(ino).is_none()
    }

    /// Returns when a reply that has been computed may have the inode's link count. It cannot lack a name whose removal
    /// begins later, so those are not awaited.
    pub async fn prepare(&self, ino: InodeId) {
        let Some(removal) = self.pending(ino) else { return };
        while self.pending(ino).is_some_and(|pending| Arc::ptr_eq(&pending, &removal)) {
            // Before the reply, the thread sleeps because it waits for that.
            if removal.answered.get().is_some() && is_at_rest(removal.thread) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// For a reply that cannot wait: counts the name that the kernel may yet subtract. The reply must then lease no
    /// attributes.
    pub fn allow_for_removal(&self, shown: &mut FileAttr) {
        if !self.may_tell(InodeId(shown.ino.0)) {
            shown.nlink = shown.nlink.saturating_add(1);
        }
    }

    /// The kernel locks the inode during a removal, so only the latest one can be pending.
    fn pending(&self, ino: InodeId) -> Option<Arc<Removal>> {
        if self.count.load(Ordering::SeqCst) == 0 {
            return None;
        }
        let removals = self.removals.lock();
        let latest = removals.iter().rfind(|removal| removal.ino == ino)?;
        if latest.is_overdue() {
            None
        } else {
            Some(latest.clone())
        }
    }
}
