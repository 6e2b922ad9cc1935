//! Tracks locks that are being released because their file was closed.
//!
//! An application considers its locks gone when close(2) returns, but the kernel reports the last close only
//! afterwards. So a lock request that meets a conflict is retried if a release for the same file overlapped it.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::wire::types::InodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Has an entry for each file whose locks are being released or requested.
#[derive(Debug, Default)]
pub struct LockReleases {
    files: Mutex<BTreeMap<InodeId, File>>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct File {
    /// Number of handles whose locks are being released.
    in_progress: usize,
    /// Number of releases that have ended since this entry was created.
    ended: u64,
    /// Number of live `Watch`es. The entry is removed with the last.
    watchers: usize,
}

/// A handle's locks count as being released until this is dropped.
#[derive(Debug)]
pub struct ReleaseGuard(Watch);

/// Watches a file's releases for one lock request.
#[derive(Debug)]
pub struct Watch {
    all: Arc<LockReleases>,
    ino: InodeId,
    /// The file's `ended` at the latest [`Watch::look`].
    seen: u64,
}

impl LockReleases {
    /// Begins the release of a closed handle's locks.
    pub fn begin(self: &Arc<Self>, ino: InodeId) -> ReleaseGuard {
        let watch = self.watch(ino);
        watch.with(|file| file.in_progress += 1);
        ReleaseGuard(watch)
    }

    /// Watches the file.
    pub fn watch(self: &Arc<Self>, ino: InodeId) -> Watch {
        let watch = Watch {
            all: self.clone(),
            ino,
            seen: 0,
        };
        watch.with(|file| file.watchers += 1);
        watch
    }
}

impl Watch {
    /// To be called before the lock is asked for.
    pub fn look(&mut self) {
        self.seen = self.with(|file| file.ended);
    }

    /// True if a conflict may be obsolete: a release is running, or has ended since [`Watch::look`].
    pub fn is_outdated(&self) -> bool {
        self.with(|file| file.in_progress > 0 || file.ended != self.seen)
    }

    /// Waits until no release is running.
    pub async fn settled(&self) {
        loop {
            let ended = self.all.ended.notified();
            if self.with(|file| file.in_progress == 0) {
                return;
            }
            ended.await;
        }
    }

    fn with<T>(&self, look: impl FnOnce(&mut File) -> T) -> T {
        look(self.all.files.lock().entry(self.ino).or_default())
    }
}

impl Drop for ReleaseGuard {
    fn drop(&mut self) {
        self.0.with(|file| {
            file.in_progress -= 1;
            file.ended += 1;
        });
        self.0.all.ended.notify_waiters();
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut files = self.all.files.lock();
        if let Some(file) = files.get_mut(&self.ino) {
            file.watchers -= 1;
            if file.watchers == 0 {
                files.remove(&self.ino);
            }
        }
    }
}
