//! The mount's part in deleting *orphans*: inodes that have lost their last name, and that a mount may still have open.
//!
//! An open asks no group, so a group does not know who has a removed file open. It keeps the inode until each session
//! has either reported that the inode is not open, or *released* it by an update. One task here sends the reports;
//! another sends the releases, for orphans that are not open here any more.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use metadata::wire::op::FsOp;
use metadata::wire::types::InodeId;
use multicast::ids::GroupId;
use tokio::sync::watch;
use tokio::time::Instant;

use super::Names;
use crate::error::Error;
use crate::fs::Fs;

/// Pause before a release that got no answer is tried again.
const ORPHAN_AGAIN: Duration = Duration::from_secs(1);
/// Pause before a release, so that orphans are released in batches.
const ORPHAN_PAUSE: Duration = Duration::from_millis(50);
/// Interval between reports of the open inodes, while any group makes progress.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between equal reports, in case one was lost. Shorter than the time for which a primary waits for a report.
const REPORT_AGAIN: Duration = Duration::from_secs(5);
/// The time that a program has to open a file that it looked up just before this mount heard of its removal.
const OPEN_GRACE: Duration = Duration::from_millis(250);
/// Bound of [`UnlinkedInodes`].
const UNLINKED_MAX: usize = 8192;
/// Orphans in one command.
const ORPHANS_MAX: usize = 1024;

/// Inodes that this client unlinked without having them open: they need no release. At the bound the oldest are
/// forgotten, which costs a needless release.
#[derive(Debug, Default)]
pub(in crate::fs) struct UnlinkedInodes {
    inodes: HashSet<InodeId>,
    order: VecDeque<InodeId>,
}

impl UnlinkedInodes {
    pub(in crate::fs) fn contains(&self, ino: InodeId) -> bool {
        self.inodes.contains(&ino)
    }

    pub(in crate::fs) fn insert(&mut self, ino: InodeId) {
        if self.inodes.insert(ino) {
            self.order.push_back(ino);
        }
        if self.order.len() > UNLINKED_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.inodes.remove(&oldest);
        }
    }

    fn remove(&mut self, ino: InodeId) -> bool {
        self.inodes.remove(&ino)
    }
}

impl Names<'_> {
    /// Queues an orphan for release: it has lost its last name, or its last handle.
    pub(crate) fn put_orphan(self, home: GroupId, ino: InodeId) {
        self.fs.volume.orphans().put(home, &[ino]);
    }

    /// Releases orphans, and queues them again if the group does not answer.
    pub(in crate::fs) async fn release_orphans(self, home: GroupId, inodes: Vec<InodeId>) {
        for batch in inodes.chunks(ORPHANS_MAX) {
            let op = FsOp::ReleaseOrphans {
                home,
                inodes: batch.to_vec(),
            };
            // Bounded, because the next releases of all groups wait for this one.
            match tokio::time::timeout(self.fs.deadline, self.fs.volume.update(op)).await {
                Ok(Ok(_)) => {}
                Ok(Err(Error::Closing | Error::SessionLost { .. })) => return,
                failed => {
                    tracing::debug!(group = %home, ?failed, "releasing orphans failed; will retry");
                    let (orphans, batch) = (self.fs.volume.orphans().clone(), batch.to_vec());
                    tokio::spawn(async move {
                        tokio::time::sleep(ORPHAN_AGAIN).await;
                        orphans.put(home, &batch);
                    });
                }
            }
        }
    }
}

/// Starts the task that reports the open inodes.
fn spawn_reporter(fs: &Arc<Fs>, mut ended: watch::Receiver<()>) {
    let weak = Arc::downgrade(fs);
    tokio::spawn(async move {
        let (mut reported, mut reported_at) = (Vec::new(), Instant::now());
        loop {
            tokio::select! {
                () = tokio::time::sleep(REPORT_INTERVAL) => {}
                _ = ended.changed() => return,
            }
            // A report covers the removals up to these log positions, so they are read before the open inodes.
            let Some(through) = weak.upgrade().map(|fs| fs.volume.holding_positions()) else {
                return;
            };
            if through.is_empty() || (through == reported && reported_at.elapsed() < REPORT_AGAIN) {
                continue;
            }
            tokio::time::sleep(OPEN_GRACE).await;
            let Some(fs) = weak.upgrade() else { return };
            fs.volume.report_holding(through.clone(), fs.table.open_inodes());
            (reported, reported_at) = (through, Instant::now());
        }
    });
}

/// Starts the tasks that report what is open here, and release queued orphans that are not.
pub(super) fn spawn_releaser(fs: &Arc<Fs>, mut ended: watch::Receiver<()>) {
    spawn_reporter(fs, ended.clone());
    let weak = Arc::downgrade(fs);
    let orphans = fs.volume.orphans().clone();
    tokio::spawn(async move {
        loop {
            let mut news = tokio::select! {
                news = orphans.take() => news,
                _ = ended.changed() => return,
            };
            tokio::time::sleep(ORPHAN_PAUSE).await;
            let Some(fs) = weak.upgrade() else { return };
            // Groups that do not answer do not hold up others for longer than a deadline.
            let mut releases = tokio::task::JoinSet::new();
            for (home, inodes) in &mut news {
                inodes.sort_unstable();
                inodes.dedup();
                // An inode that is still open is only marked, and is released at its last close.
                inodes.retain(|ino| !fs.table.become_orphan(*ino) && !fs.names.unlinked.lock().remove(*ino));
                if !inodes.is_empty() && fs.volume.may_hold(*home) {
                    let (fs, home, inodes) = (fs.clone(), *home, std::mem::take(inodes));
                    releases.spawn(async move { fs.names().release_orphans(home, inodes).await });
                }
            }
            drop(fs);
            releases.join_all().await;
        }
    });
}
