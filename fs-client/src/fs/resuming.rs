//! The open files' part of a [handover](crate::handover): a mount's new process rebuilds them from the records of its
//! predecessor.
//!
//! After a crash, a file's buffered writes are either all repeated or all reported as lost. They can be repeated if
//! they are *kept*, that is if the predecessor has copied each of them to shared memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::wire::types::{InodeId, NodeRef};

use super::{Fs, Write};
use crate::errno::Errno;
use crate::handover::{Handover, Record};

const TAKEOVER_POLL_INTERVAL: Duration = Duration::from_millis(10);

impl Fs {
    /// The state that a mount passes from one process to the next.
    pub fn handover(&self) -> Handover {
        self.table.handover
    }

    /// Opens what the previous process had open, with its locks, its kept writes and its losses.
    pub(super) fn reopen_inherited(self: &Arc<Self>) {
        // The handles come first, because the other records refer to open files.
        let mut handles = BTreeSet::new();
        for record in self.handover().inherited() {
            if let Record::Handle { number, ino, .. } = record {
                let NodeRef { kind, home, .. } = self.node(ino);
                self.table.open(ino, kind, home);
                handles.insert(number);
            }
        }

        for record in self.handover().inherited() {
            match record {
                Record::Inode {
                    node: NodeRef { ino, .. },
                    stands_for: Some(other),
                    ..
                } if self.table.is_open(ino) && self.table.stands_for(ino).is_none() => {
                    self.table.stand_for(ino, self.node(other));
                }
                Record::Unsynced(ino) => _ = self.table.file(ino).inspect(|file| file.unsynced.lock().inherit()),
                Record::LostLock {
                    ino,
                    handle,
                    opened_below,
                } => self.locks().note_lost(ino, handle, opened_below),
                Record::Lock { ino, owner, handle } => {
                    self.locks().inherit(ino, owner, handle);
                    // The release of a closed handle's locks was under way.
                    if !handles.contains(&handle) {
                        let fs = self.clone();
                        tokio::spawn(async move {
                            // The next holder must find what was written under the lock.
                            fs.await_takeover().await;
                            if let Some(file) = fs.table.file(ino) {
                                let _noted_as_a_loss = fs.writes().write_back(&file).await;
                            }
                            fs.locks().unlock_closed(fs.node(ino), owner, handle).await
                        });
                    }
                }
                _ => {}
            }
        }
        self.locks().watch_expiries();
        self.resume_writes();
    }

    /// Waits until a successor would start from this process's records, and no longer from the predecessor's.
    pub(super) async fn await_takeover(&self) {
        while self.handover().is_taking_over() {
            tokio::time::sleep(TAKEOVER_POLL_INTERVAL).await;
        }
    }

    /// Buffers the kept writes again, and notes the loss of all others.
    fn resume_writes(self: &Arc<Self>) {
        let mut lost = BTreeSet::new();
        let mut journaled = BTreeSet::new();
        let mut kept = BTreeMap::<_, Vec<_>>::new();
        for record in self.handover().inherited() {
            match record {
                Record::Unsaved(ino) => _ = lost.insert(ino),
                Record::Handle {
                    ino, is_broken: true, ..
                } if !self.losses().has(ino) => {
                    lost.insert(ino);
                }
                Record::JournaledInode(ino) => _ = journaled.insert(ino),
                Record::Kept { ino, number, .. } => kept.entry(ino).or_default().push((number, record)),
                _ => {}
            }
        }

        // The handles of open files with uncommitted journal entries are broken now. The next process must not take
        // that for a new loss.
        for &ino in journaled.iter().filter(|ino| self.table.is_open(**ino)) {
            self.losses().note_journaled(ino);
        }

        for (ino, mut pieces) in kept {
            pieces.sort_by_key(|(number, _)| *number);
            // Writes that follow lost ones would leave a gap.
            if lost.contains(&ino) || journaled.contains(&ino) || !self.write_again(ino, &pieces) {
                lost.insert(ino);
            }
        }

        for ino in lost {
            for ino in std::iter::once(ino).chain(self.table.stands_for(ino)) {
                self.losses().note(ino, Errno::EIO);
                if !self.table.is_open(ino) {
                    self.losses().note_closed(ino, false);
                }
            }
        }
    }

    /// Buffers a file's kept writes again, and flushes them in the background. False if a piece cannot be read, or may
    /// have been written under a lock that is lost.
    fn write_again(self: &Arc<Self>, ino: InodeId, pieces: &[(u64, Record)]) -> bool {
        let fence = self.locks().fence(ino);
        if self.locks().has_lost(ino) {
            return false;
        }

        // The file's last handle may be gone, as after munmap(2).
        let NodeRef { kind, home, .. } = self.node(ino);
        self.table.open(ino, kind, home);
        let Some(file) = self.table.file(ino) else { return false };
        let is_whole = pieces.iter().all(|(_, piece)| {
            let Record::Kept {
                offset,
                block,
                len,
                kill_privileges,
                ..
            } = *piece
            else {
                return false;
            };
            let Some(bytes) = self.handover().inherited_block(block, len) else {
                return false;
            };
            let write = Write {
                offset,
                bytes: &bytes,
                append: false,
                kill_privileges,
            };
            self.writes().with_state(&file, |state| {
                let is_taken = state.try_fence(fence.clone()) && state.try_write(write, Instant::now());
                if is_taken {
                    file.keep(state, write, self.limits.dirty_bytes_max);
                }
                is_taken
            })
        });

        let fs = self.clone();
        tokio::spawn(async move {
            // No flush may run before the takeover has ended: a successor would issue the ids of its blobs again.
            let work = file.work.lock().await;
            fs.await_takeover().await;
            drop(work);
            if let Err(error) = fs.writes().write_back(&file).await {
                let _ = fs.writes().await_room(&file, error).await;
            }
            fs.close_handle(ino);
        });
        is_whole
    }
}
