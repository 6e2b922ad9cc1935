//! Lost locks: those that have ended because the mount's session has expired.
//!
//! The program still believes that it holds such a lock, while another client may have taken it. So the handles that
//! relied on the lock fail with `EIO` until they are closed.
//!
//! These are the handles through which the locks were taken, and all handles that could write to the file at the time.
//! The latter are included because a lock of fcntl(2) covers all descriptors of its process, and because a file has one
//! write buffer, which is dropped as a whole.
//!
//! A *fence* stands for the locks that the session holds in one group, and expires with them. Each write under a lock
//! carries it, so that the write is not committed after the expiry.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use metadata::wire::types::InodeId;

use super::Locks;
use crate::errno::Errno;
use crate::fencing::Fence;
use crate::fs::FsResult;
use crate::handover::{Record, Recorded};

/// The lost locks of one open file.
#[derive(Debug, Default)]
pub(in crate::fs) struct LostLocks {
    /// The handles below this number were opened before the latest loss.
    opened_below: u64,
    /// The handles through which the lost locks were taken.
    holders: BTreeSet<u64>,
    /// The handover records that pass these losses on to the mount's next process.
    records: Vec<Recorded>,
}

impl Locks<'_> {
    /// The fence for a change of the file's contents, if this mount has a lock on it.
    pub fn fence(self, ino: InodeId) -> Option<Fence> {
        self.state.owners.fence(self.fs.node(ino).ino)
    }

    /// Fails with `EIO` for a handle that has relied on a lost lock. Call this after [`Locks::fence`], or a loss
    /// between the two calls is missed.
    pub fn check_handle(self, ino: InodeId, handle: u64, may_write: bool) -> FsResult<()> {
        let fails = |lost: &LostLocks| lost.holders.contains(&handle) || (may_write && handle < lost.opened_below);
        if self.has_lost_where(ino, fails) {
            Err(Errno::EIO)
        } else {
            Ok(())
        }
    }

    /// True if a lock was lost since the file was first opened.
    pub fn has_lost(self, ino: InodeId) -> bool {
        self.has_lost_where(ino, |lost| !lost.holders.is_empty())
    }

    /// Whether the open file's lost locks satisfy `applies`. A mount that has never lost a lock skips the lookup.
    fn has_lost_where(self, ino: InodeId, applies: impl FnOnce(&LostLocks) -> bool) -> bool {
        self.state.is_any_lost.load(Ordering::Acquire)
            && self
                .fs
                .table
                .file(self.fs.node(ino).ino)
                .is_some_and(|file| applies(&file.lost_locks.lock()))
    }

    /// Notes the losses so far, and each later one as soon as the session learns of it.
    pub(in crate::fs) fn watch_expiries(self) {
        let fs = Arc::downgrade(self.fs);
        self.fs.volume.on_expiry(Box::new(move || {
            if let Some(fs) = fs.upgrade() {
                fs.locks().note_expired();
            }
        }));
        self.note_expired();
    }

    /// Records the loss of all locks whose fences have expired, and starts a flush of their files.
    pub(super) fn note_expired(self) {
        let opened_below = self.fs.next_handle().load(Ordering::Relaxed);
        let inodes = self
            .state
            .owners
            .take_expired(|ino, handle| self.note_lost(ino, handle, opened_below));

        for file in inodes.into_iter().filter_map(|ino| self.fs.table.file(ino)) {
            tracing::error!(
                ino = %file.ino,
                "a lock was lost, because this mount was silent for longer than timeouts.session; the file's \
                 descriptors fail with EIO until the program opens it again"
            );
            // The flush drops what was buffered under the lock, which would hide the new holder's data from readers.
            let fs = self.fs.clone();
            tokio::spawn(async move {
                fs.await_takeover().await;
                fs.writes().flush_in_background(&file).await;
            });
        }
    }

    /// Records that a lock of `handle` was lost. The writable handles below `opened_below` fail from now on, too.
    pub(in crate::fs) fn note_lost(self, ino: InodeId, handle: u64, opened_below: u64) {
        let Some(file) = self.fs.table.file(ino) else { return };
        let mut lost = file.lost_locks.lock();
        if lost.holders.insert(handle) || lost.opened_below < opened_below {
            lost.opened_below = lost.opened_below.max(opened_below);
            lost.records.push(self.fs.handover().record(Record::LostLock {
                ino,
                handle,
                opened_below,
            }));
        }
        self.state.is_any_lost.store(true, Ordering::Release);
    }
}
