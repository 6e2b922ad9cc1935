//! The race between removing a file's last name and opening the file on the same mount.
//!
//! A removal tells the group whether the mount has the file open; if so, the group keeps the inode as an *orphan*. An
//! open that arrives while the removal awaits its answer must wait for that answer, because the file may be gone.
//!
//! If it is gone, the open fails with `ESTALE` and the kernel looks the name up again, but only once. Yet a name that
//! renames keep replacing must never fail to open. So for a while after such a race, the mount itself briefly holds
//! open each file that its renames replace.
//!
//! A *draft* is a new, open file that only this mount knows so far. It may end up as another inode, for which its
//! number then *stands*.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use metadata::wire::types::{FileKind, InodeId, NodeRef};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Names;
use crate::errno::Errno;
use crate::fs::{Fs, FsResult};

/// For how long after a race replaced files are held.
const RACE_PERIOD: Duration = Duration::from_secs(10);
/// The time that a program has from its lookup to its open.
const HOLD_TIME: Duration = Duration::from_secs(2);

/// The removals under way. Bounded by the number of callers.
#[derive(Debug, Default)]
pub struct Removals {
    pending: Mutex<HashMap<InodeId, PendingRemovals>>,
    /// When a program last asked for a file that this mount had just removed.
    last_race: Mutex<Option<Instant>>,
}

#[derive(Debug)]
struct PendingRemovals {
    count: usize,
    /// Closed when the inode's last pending removal has ended.
    ended: watch::Sender<()>,
    /// Every removal has stated that the file is open here, so the group keeps it as an orphan.
    is_kept: Arc<AtomicBool>,
}

/// Lets an open wait for the file's pending removals.
#[derive(Debug)]
pub struct RemovalWatch {
    ended: watch::Receiver<()>,
    is_kept: Arc<AtomicBool>,
}

/// A removal under way; dropping it ends it.
#[derive(Debug)]
pub struct Removal {
    fs: Arc<Fs>,
    ino: InodeId,
    /// The mount has the inode open, so the update must ask the group to keep it.
    pub keep_open: bool,
}

impl Drop for Removal {
    fn drop(&mut self) {
        let mut pending = self.fs.names.removals.pending.lock();
        if let Some(entry) = pending.get_mut(&self.ino) {
            entry.count -= 1;
            if entry.count == 0 {
                pending.remove(&self.ino);
            }
        }
    }
}

impl Names<'_> {
    /// A name of the inode is about to be removed.
    pub(in crate::fs) fn begin_removal(self, ino: InodeId) -> Removal {
        let is_kept = {
            let mut pending = self.state.removals.pending.lock();
            let new = || PendingRemovals {
                count: 0,
                ended: watch::channel(()).0,
                is_kept: Arc::new(AtomicBool::new(true)),
            };
            let entry = pending.entry(ino).or_insert_with(new);
            entry.count += 1;
            entry.is_kept.clone()
        };
        // Checked after registering: a later open sees the removal, and an earlier one is seen here.
        let keep_open = self.fs.table.is_open(ino);
        is_kept.fetch_and(keep_open, Ordering::AcqRel);
        Removal {
            fs: self.fs.clone(),
            ino,
            keep_open,
        }
    }

    /// As [`Names::begin_removal`], for the target of a rename.
    pub(in crate::fs) fn begin_replacement(self, target: NodeRef) -> Removal {
        let is_raced = self
            .state
            .removals
            .last_race
            .lock()
            .is_some_and(|at| at.elapsed() < RACE_PERIOD);
        if is_raced && target.kind == FileKind::File {
            let fs = self.fs.clone();
            fs.table.open(target.ino, target.kind, target.home);
            tokio::spawn(async move {
                tokio::time::sleep(HOLD_TIME).await;
                fs.close_handle(target.ino);
            });
        }
        self.begin_removal(target.ino)
    }

    /// Call it before the kernel gets `ESTALE` for an inode, so that its next lookup finds a file that stays.
    pub async fn prepare_second_lookup(self, ino: InodeId) {
        if self.removal_of(ino).is_none() && !self.is_gone(ino) {
            return;
        }

        let Removals { pending, last_race } = &self.state.removals;
        *last_race.lock() = Some(Instant::now());
        // The pending removals may have begun without holding their files open, so the second lookup waits for them.
        let mut earlier = Vec::from_iter(pending.lock().values().map(|removal| removal.ended.subscribe()));
        let _ = tokio::time::timeout(HOLD_TIME, join_all(earlier.iter_mut().map(watch::Receiver::changed))).await;
    }

    /// True if this mount has removed the file's last name without having it open, or if the number was a draft's that
    /// never got an inode. An open now comes from an older lookup. The caller has registered its handle.
    pub fn is_gone(self, ino: InodeId) -> bool {
        // A draft that became another file is usable for as long as one of its handles has stayed open.
        self.state.unlinked.lock().contains(ino) && self.fs.table.stands_for(ino).is_none()
    }

    /// A draft has ended without an inode of its number.
    pub(in crate::fs) fn note_never_created(self, ino: InodeId) {
        self.state.unlinked.lock().insert(ino);
    }

    /// The file's pending removals. If there are any, an open must call [`Names::settle_open`].
    pub fn removal_of(self, ino: InodeId) -> Option<RemovalWatch> {
        let pending = self.state.removals.pending.lock();
        pending.get(&ino).map(|pending| RemovalWatch {
            ended: pending.ended.subscribe(),
            is_kept: pending.is_kept.clone(),
        })
    }

    /// Waits for the removals that overlapped an open. Fails if the file is not kept for this mount.
    pub async fn settle_open(self, node: NodeRef, mut removal: RemovalWatch) -> FsResult<()> {
        // Returns when the sender is dropped, after the last removal.
        let _ = removal.ended.changed().await;
        match self.fs.attrs().attr(node).await {
            Err(error @ (Errno::ESTALE | Errno::ENOENT)) => Err(error),
            // The orphan is kept only for other sessions, until they release it.
            Ok(attr) if attr.nlink == 0 && !removal.is_kept.load(Ordering::Acquire) => Err(Errno::ESTALE),
            // Other errors are reported when the handle is used.
            Ok(_) | Err(_) => Ok(()),
        }
    }
}
