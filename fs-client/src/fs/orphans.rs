//! Releasing orphans. A group keeps an inode without a name until the sessions that may have it open release it.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use metadata::op::FsOp;
use metadata::types::InodeId;
use multicast::ids::GroupId;
use tokio::sync::watch;

use super::Fs;
use crate::error::Error;

/// Pause before a release that got no answer is tried again.
const ORPHAN_AGAIN: Duration = Duration::from_secs(1);
/// Pause before a release, so that orphans are released in batches.
const ORPHAN_PAUSE: Duration = Duration::from_millis(50);
/// Bound of [`UnlinkedInodes`].
const UNLINKED_MAX: usize = 8192;
/// Orphans in one command.
const ORPHANS_MAX: usize = 1024;

/// Inodes that this client unlinked without having them open: they need no release. At the bound the oldest are
/// forgotten, which costs a needless release.
#[derive(Debug, Default)]
pub(super) struct UnlinkedInodes {
    inodes: HashSet<InodeId>,
    order: VecDeque<InodeId>,
}

impl UnlinkedInodes {
    pub(super) fn contains(&self, ino: InodeId) -> bool {
        self.inodes.contains(&ino)
    }

    pub(super) fn insert(&mut self, ino: InodeId) {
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

impl Fs {
    /// Queues an orphan for release: it has lost its last name, or its last handle.
    pub(crate) fn put_orphan(&self, home: GroupId, ino: InodeId) {
        self.volume.orphans().put(home, &[ino]);
    }

    /// Releases orphans, and queues them again if the group does not answer.
    pub(super) async fn release_orphans(&self, home: GroupId, inodes: Vec<InodeId>) {
        for batch in inodes.chunks(ORPHANS_MAX) {
            let op = FsOp::ReleaseOrphans { home, inodes: batch.to_vec() };
            // Bounded, because the next releases of all groups wait for this one.
            match tokio::time::timeout(self.deadline, self.volume.update(op)).await {
                Ok(Ok(_)) => {}
                Ok(Err(Error::Closing | Error::SessionLost { .. })) => return,
                failed => {
                    tracing::debug!(group = %home, ?failed, "releasing orphans failed; will retry");
                    let (orphans, batch) = (self.volume.orphans().clone(), batch.to_vec());
                    tokio::spawn(async move {
                        tokio::time::sleep(ORPHAN_AGAIN).await;
                        orphans.put(home, &batch);
                    });
                }
            }
        }
    }
}

/// Starts the task that releases queued orphans unless they are open here.
pub(super) fn spawn_releaser(fs: &Arc<Fs>, mut ended: watch::Receiver<()>) {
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
                inodes.retain(|ino| !fs.table.become_orphan(*ino) && !fs.unlinked.lock().remove(*ino));
                if !inodes.is_empty() && fs.volume.may_hold(*home) {
                    let (fs, home, inodes) = (fs.clone(), *home, std::mem::take(inodes));
                    releases.spawn(async move { fs.release_orphans(home, inodes).await });
                }
            }
            drop(fs);
            releases.join_all().await;
        }
    });
}
