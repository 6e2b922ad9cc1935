//! Files whose last name this mount is removing, and those who open them meanwhile.
//!
//! Whether the mount holds a file open is said when its removal is asked for. Who opens it between then and the answer has
//! to wait for the answer: the file may be gone, and then was opened too late.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use metadata::types::{InodeId, NodeRef};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{Fs, FsResult};
use crate::errno::Errno;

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
    /// All of them have said that the mount has it open: if it loses its last name, it is kept.
    is_kept: Arc<AtomicBool>,
}

/// What removals under way mean for who opens the file.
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
        let mut pending = self.fs.removals.pending.lock();
        if let Some(entry) = pending.get_mut(&self.ino) {
            entry.count -= 1;
            if entry.count == 0 {
                pending.remove(&self.ino);
            }
        }
    }
}

impl Fs {
    /// A name of the inode is about to be removed.
    pub(super) fn begin_removal(self: &Arc<Self>, ino: InodeId) -> Removal {
        let is_kept = {
            let mut pending = self.removals.pending.lock();
            let new =
                || PendingRemovals { count: 0, ended: watch::channel(()).0, is_kept: Arc::new(AtomicBool::new(true)) };
            let entry = pending.entry(ino).or_insert_with(new);
            entry.count += 1;
            entry.is_kept.clone()
        };
        // Afterwards: who opens it from now on sees that it is being removed, and who did so before is seen here.
        let keep_open = self.table.is_open(ino);
        is_kept.fetch_and(keep_open, Ordering::AcqRel);
        Removal { fs: self.clone(), ino, keep_open }
    }

    /// True if this mount has removed the last name of a file that it did not have open, so that nothing keeps the file: who opens it now
    /// has looked its name up before.
    pub fn is_gone(&self, ino: InodeId) -> bool {
        self.unlinked.lock().contains(ino)
    }

    /// If there is one, [`Fs::settle_open`] has to be called for a file that was just opened.
    pub fn removal_of(&self, ino: InodeId) -> Option<RemovalWatch> {
        let pending = self.removals.pending.lock();
        pending
            .get(&ino)
            .map(|pending| RemovalWatch { ended: pending.ended.subscribe(), is_kept: pending.is_kept.clone() })
    }

    /// A file was opened while it was being removed: says, when that has ended, whether it is there still, and stays. If not,
    /// the handle is closed again.
    pub async fn settle_open(self: &Arc<Self>, node: NodeRef, mut removal: RemovalWatch) -> FsResult<()> {
        // Fails when it has ended.
        let _ = removal.ended.changed().await;
        let error = match self.attr(node).await {
            Err(error @ (Errno::ESTALE | Errno::ENOENT)) => error,
            // Only for others, and until they let go.
            Ok(attr) if attr.nlink == 0 && !removal.is_kept.load(Ordering::Acquire) => Errno::ESTALE,
            // Whatever else is in the way will be told to who uses the handle.
            Ok(_) | Err(_) => return Ok(()),
        };
        self.close_handle(node.ino);
        Err(error)
    }
}
