//! Refreshes the attributes of open files that other clients have changed. If such a file has moved to another group,
//! the session is registered there, so that the group keeps the file while it is open here.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use metadata::wire::types::{Attr, InodeId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::fs::Fs;

/// Pause before each round, which limits the requests for a file that changes all the time.
const REFRESH_PAUSE: Duration = Duration::from_millis(200);

/// The open files that wait for a refresh.
#[derive(Default)]
pub struct ChangedFiles {
    inodes: Mutex<BTreeSet<InodeId>>,
    news: Notify,
    listener: OnceLock<RefreshListener>,
}

/// Receives the new attributes of each refreshed file.
pub type RefreshListener = Box<dyn Fn(&Attr) + Send + Sync>;

impl ChangedFiles {
    /// Queues an open file that another client has changed.
    pub fn note(&self, ino: InodeId) {
        self.inodes.lock().insert(ino);
        self.news.notify_one();
    }

    /// Sets the only listener.
    pub fn on_refresh(&self, listener: RefreshListener) {
        if self.listener.set(listener).is_err() {
            tracing::error!("ignored a second listener for changed files; please report this bug");
        }
    }
}

/// Starts the task that refreshes the queued files. The task runs until `ended` closes.
pub(super) fn spawn_refresher(fs: &Arc<Fs>, mut ended: watch::Receiver<()>) {
    let (weak, changed_files) = (Arc::downgrade(fs), fs.attrs.changed_files.clone());
    tokio::spawn(async move {
        loop {
            tokio::select! {
                () = changed_files.news.notified() => {}
                _ = ended.changed() => return,
            }
            tokio::time::sleep(REFRESH_PAUSE).await;
            let Some(fs) = weak.upgrade() else { return };
            let changed = std::mem::take(&mut *changed_files.inodes.lock());
            let mut following = tokio::task::JoinSet::new();
            for ino in changed.into_iter().filter(|ino| fs.table.is_open(*ino)) {
                let fs = fs.clone();
                following.spawn(async move {
                    // Reading the attributes also updates the file's *home*, the group that holds it. A group that does
                    // not answer delays the next round by one deadline at most.
                    let found = tokio::time::timeout(fs.deadline, fs.attrs().attr(fs.node(ino))).await;
                    let Ok(Ok(attr)) = found else { return };
                    if let Some(listener) = fs.attrs.changed_files.listener.get() {
                        listener(&attr);
                    }
                    let home = fs.table.home(ino);
                    if !fs.volume.is_session_open(home) {
                        fs.ensure_session(home).await;
                    }
                });
            }
            drop(fs);
            following.join_all().await;
        }
    });
}
