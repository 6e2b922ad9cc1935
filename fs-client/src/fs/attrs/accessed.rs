//! Access times, as with `relatime`: a read counts if the file has changed since its last access, or if that access was
//! at least a day ago. The times are sent in batches in the background, and dropped on failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use metadata::wire::op::FsOp;
use metadata::wire::types::{Attr, FileKind, InodeId, TimeNs};
use multicast::ids::GroupId;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::Attrs;
use crate::fs::Fs;

/// How long a batch collects files.
const PAUSE: Duration = Duration::from_secs(1);
/// Files per group and batch. Further ones are recorded when they are read again.
const FILES_MAX: usize = 1024;
const DAY_NS: i128 = 24 * 3600 * 1_000_000_000;

/// The accesses that wait for the next batch.
#[derive(Debug, Default)]
pub(in crate::fs) struct AccessTimes {
    /// Each file with its mtime at the time of the read. The group skips a file whose mtime has changed since, so that
    /// new content does not appear to have been read.
    files: Mutex<BTreeMap<GroupId, BTreeMap<InodeId, TimeNs>>>,
    /// Wakes the reporter when a batch gets its first file.
    first: Notify,
    is_suspended: AtomicBool,
}

/// True if a read now must update the access time.
fn is_due(attr: &Attr, now_ns: i128) -> bool {
    let accessed = attr.accessed_ns();
    accessed <= attr.modified_ns() || accessed <= i128::from(attr.ctime.0) || now_ns - accessed >= DAY_NS
}

impl Attrs<'_> {
    /// Reads do not count while the mount is read-only.
    pub fn suspend_access_times(self, is_suspended: bool) {
        self.state.accessed.is_suspended.store(is_suspended, Ordering::Relaxed);
    }

    /// Records a read of a file.
    pub fn note_read(self, ino: InodeId) {
        if !self.state.keeps_access_times || self.state.accessed.is_suspended.load(Ordering::Relaxed) {
            return;
        }
        // Without cached attributes, leave it to the next read.
        let Some(attr) = self.fs.volume.cache().attr(self.fs.table.home(ino), ino) else {
            return;
        };
        let now = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        if attr.kind != FileKind::File || !is_due(&attr, i128::try_from(now.as_nanos()).unwrap_or(i128::MAX)) {
            return;
        }
        let mut files = self.state.accessed.files.lock();
        let is_first = files.is_empty();
        let noted = files.entry(attr.home).or_default();
        if noted.len() < FILES_MAX {
            noted.insert(ino, attr.mtime);
        }
        if is_first {
            self.state.accessed.first.notify_one();
        }
    }
}

/// Starts the task that sends the batches.
pub(super) fn spawn_reporter(fs: &Arc<Fs>, mut ended: watch::Receiver<()>) {
    if !fs.attrs.keeps_access_times {
        return;
    }
    let (weak, accessed) = (Arc::downgrade(fs), fs.attrs.accessed.clone());
    tokio::spawn(async move {
        loop {
            tokio::select! {
                () = accessed.first.notified() => {}
                _ = ended.changed() => return,
            }
            tokio::time::sleep(PAUSE).await;
            let Some(fs) = weak.upgrade() else { return };
            let files = std::mem::take(&mut *accessed.files.lock());
            for (home, files) in files {
                // Access times are not worth waiting for a cut region, or registering a session.
                if !fs.volume.is_session_open(home) || !fs.volume.is_within_reach(home) {
                    continue;
                }
                let (fs, op) = (
                    fs.clone(),
                    FsOp::Accessed {
                        home,
                        files: files.into_iter().collect(),
                    },
                );
                tokio::spawn(async move {
                    let result = tokio::time::timeout(fs.deadline, fs.volume.update(op)).await;
                    if !matches!(result, Ok(Ok(Ok(_)))) {
                        tracing::debug!(group = %home, ?result, "updating access times failed");
                    }
                });
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use metadata::wire::types::NodeRef;

    use super::*;

    #[test]
    fn reading_counts_after_a_change_and_once_a_day() {
        let node = NodeRef {
            ino: InodeId(5),
            kind: FileKind::File,
            home: GroupId(1),
        };
        let at = |atime, mtime, ctime| {
            let [atime, mtime, ctime] = [atime, mtime, ctime].map(TimeNs);
            Attr {
                atime,
                mtime,
                ctime,
                ..Attr::blank(node)
            }
        };
        assert!(is_due(&at(5, 5, 5), 6), "new");
        assert!(is_due(&at(5, 7, 3), 8) && is_due(&at(5, 3, 7), 8));
        assert!(!is_due(&at(9, 7, 7), 10));
        assert!(is_due(&at(9, 7, 7), 9 + DAY_NS));
    }
}
