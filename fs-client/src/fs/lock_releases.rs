//! Files that were closed while locks were held by them, until those are given back.
//!
//! For who has closed a file its locks are gone, though close(2) does not wait until the metadata know that: the kernel says only
//! afterwards that a file was closed for good. So whoever is refused a lock here asks again if one of that file has been on its way back.

use std::collections::BTreeMap;
use std::sync::Arc;

use metadata::types::InodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// See the module. As many as files whose locks are being given back or asked for.
#[derive(Debug, Default)]
pub struct LockReleases {
    files: Mutex<BTreeMap<InodeId, File>>,
    ended: Notify,
}

#[derive(Debug, Default)]
struct File {
    /// Handles whose locks are on their way back.
    in_progress: usize,
    /// How many have been through since somebody watches.
    ended: u64,
    watchers: usize,
}

/// A handle's locks are on their way back until this is dropped.
#[derive(Debug)]
pub struct ReleaseGuard(Watch);

/// Somebody who asks for a lock of the file.
#[derive(Debug)]
pub struct Watch {
    all: Arc<LockReleases>,
    ino: InodeId,
    /// What had ended when he asked.
    seen: u64,
}

impl LockReleases {
    /// A handle is closed.
    pub fn begin(self: &Arc<Self>, ino: InodeId) -> ReleaseGuard {
        let watch = self.watch(ino);
        watch.with(|file| file.in_progress += 1);
        ReleaseGuard(watch)
    }

    /// Watches the file.
    pub fn watch(self: &Arc<Self>, ino: InodeId) -> Watch {
        let watch = Watch { all: self.clone(), ino, seen: 0 };
        watch.with(|file| file.watchers += 1);
        watch
    }
}

impl Watch {
    /// To be called before the lock is asked for.
    pub fn look(&mut self) {
        self.seen = self.with(|file| file.ended);
    }

    /// True if the answer may have been true only until now: a lock is on its way back, or was since [`Watch::look`].
    pub fn is_outdated(&self) -> bool {
        self.with(|file| file.in_progress > 0 || file.ended != self.seen)
    }

    /// Waits until nothing is on its way back any more.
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
