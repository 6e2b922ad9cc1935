//! The race between removing a file's last name and opening the file on the same mount.
//!
//! A removal states whether the mount has the file open. An open between that and the answer must wait for the answer:
//! the file may be gone.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use metadata::wire::types::{InodeId, NodeRef};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Names;
use crate::errno::Errno;
use crate::fs::{Fs, FsResult};

/// Removals under way; as many as callers at most.
#[derive(Debug, Default)]
pub struct Removals {
    pending: Mutex<HashMap<InodeId, PendingRemovals>>,
}

#[derive(Debug)]
struct PendingRemovals {
    count: usize,
    /// Closed when the last has ended.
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
    /// The mount has it open.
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
            let new =
                || PendingRemovals { count: 0, ended: watch::channel(()).0, is_kept: Arc::new(AtomicBool::new(true)) };
            let entry = pending.entry(ino).or_insert_with(new);
            entry.count += 1;
            entry.is_kept.clone()
        };
        // Checked after registering: a later open sees the removal, and an earlier one is seen here.
        let keep_open = self.fs.table.is_open(ino);
        is_kept.fetch_and(keep_open, Ordering::AcqRel);
        Removal { fs: self.fs.clone(), ino, keep_open }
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
        pending
            .get(&ino)
            .map(|pending| RemovalWatch { ended: pending.ended.subscribe(), is_kept: pending.is_kept.clone() })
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
