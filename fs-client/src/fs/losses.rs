//! Reports *losses*: data whose write(2) has succeeded, but which will never be committed. A loss is remembered until
//! all calls that must fail for it have done so. The rule for fsync(2) is Linux's.
//!
//! | who | fails |
//! | --- | --- |
//! | `fsync` | once for each handle that was opened before any `fsync` had reported the loss |
//! | `close` | each time for a handle that was open at the loss, until its own `fsync` has reported it |
//! | `globalfs sync` | once |
//! | an unmount, or a client's flush | once, unless a program has heard and closed the file |
//!
//! A failed `close` does not count as the handle's report, because every child that a program starts closes its
//! inherited descriptors. A loss is *heard* once a program's call has failed for it, and *named* once a commit of the
//! whole mount (the table's last two rows) has.
//!
//! A loss outlives the file's handles and the mount's process. `Loss` decides; [`Losses`] adds the lock, and the
//! records from which the mount's next process restores the losses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use metadata::wire::types::InodeId;
use parking_lot::Mutex;

use super::FsResult;
use crate::errno::Errno;
use crate::handover::{Handover, Record, RecordList};

/// The distance between the numbers of two handles. A mount keeps flags in the low bits.
pub const HANDLE_STEP: u64 = 8;
/// Beyond this many files with a loss, those with the lowest inode numbers are forgotten.
const INODES_MAX: usize = 1 << 20;

/// The latest loss of one file. Handles are numbered in the order of their opening.
#[derive(Clone, Debug)]
struct Loss {
    errno: Errno,
    /// The handles below this number were opened before the loss.
    opened_below: u64,
    /// The handles from this number on were opened after `fsync` had reported the loss. `None` until then.
    exempt_from: Option<u64>,
    /// The handles whose `fsync` has reported it.
    told: BTreeSet<u64>,
    /// Some call of a program has failed for it.
    is_heard: bool,
    /// A commit of the whole mount has failed for it.
    is_named: bool,
    /// The file has been open ever since.
    is_held: bool,
}

impl Loss {
    fn new(errno: Errno, opened_below: u64) -> Loss {
        let told = BTreeSet::new();
        Loss {
            errno,
            opened_below,
            exempt_from: None,
            told,
            is_heard: false,
            is_named: false,
            is_held: true,
        }
    }

    fn fails_fsync(&mut self, handle: u64, next_handle: u64) -> bool {
        let is_owed = handle < *self.exempt_from.get_or_insert(next_handle) && self.told.insert(handle);
        self.is_heard |= is_owed;
        is_owed
    }

    fn fails_close(&mut self, handle: u64) -> bool {
        let is_owed = handle < self.opened_below && !self.told.contains(&handle);
        self.is_heard |= is_owed;
        is_owed
    }

    /// True if the file's writer may still believe that it is whole.
    fn is_unnoticed(&self) -> bool {
        self.is_held || !self.is_heard
    }

    /// True if no call must fail for the loss any more, so that it can be forgotten.
    fn is_settled(&self) -> bool {
        self.exempt_from.is_some() && self.is_named && !self.is_held
    }

    fn records(&self, ino: InodeId) -> impl Iterator<Item = Record> {
        let Loss {
            errno: Errno(errno),
            opened_below,
            exempt_from,
            is_heard,
            is_named,
            ..
        } = *self;
        let told = self.told.iter().map(move |&handle| Record::Told { ino, handle });
        told.chain([Record::Lost {
            ino,
            errno,
            opened_below,
            exempt_from,
            is_heard,
            is_named,
        }])
    }
}

/// The losses of one client, by file.
#[derive(Debug)]
pub struct Losses {
    handover: Handover,
    /// The number of the next handle.
    pub(super) next_handle: Arc<AtomicU64>,
    by_inode: Mutex<BTreeMap<InodeId, (Loss, RecordList)>>,
    /// False while `by_inode` is empty, which spares a healthy mount the lock.
    is_any: AtomicBool,
}

impl Losses {
    /// The losses that the mount's previous process had recorded.
    pub(super) fn restore(handover: Handover) -> Losses {
        let mut inherited = BTreeMap::new();
        for record in handover.inherited() {
            if let Record::Lost {
                ino,
                errno,
                opened_below,
                exempt_from,
                is_heard,
                is_named,
            } = record
            {
                let new = Loss::new(Errno(errno), opened_below);
                inherited.insert(
                    ino,
                    Loss {
                        exempt_from,
                        is_heard,
                        is_named,
                        is_held: false,
                        ..new
                    },
                );
            }
        }
        let mut unanswered = BTreeSet::new();
        for record in handover.inherited() {
            match record {
                Record::Told { ino, handle } => _ = inherited.get_mut(&ino).map(|loss| loss.told.insert(handle)),
                Record::Handle { ino, .. } => _ = inherited.get_mut(&ino).map(|loss| loss.is_held = true),
                Record::Syncing(ino) => _ = unanswered.insert(ino),
                _ => {}
            }
        }
        let next_handle = Arc::new(AtomicU64::new(handover.first_number() + HANDLE_STEP));
        let losses = Losses {
            handover,
            next_handle,
            by_inode: Mutex::default(),
            is_any: AtomicBool::new(false),
        };
        for (ino, mut loss) in inherited {
            // The kernel repeats an `fsync` whose error it has not received.
            if unanswered.contains(&ino) {
                (loss.exempt_from, loss.told) = (None, BTreeSet::new());
            }
            losses.put(ino, loss);
        }
        losses
    }

    fn next(&self) -> u64 {
        self.next_handle.load(Ordering::Relaxed)
    }

    fn put(&self, ino: InodeId, loss: Loss) {
        let mut records = RecordList::new(self.handover);
        records.set(loss.records(ino));
        let mut by_inode = self.by_inode.lock();
        if by_inode.len() >= INODES_MAX {
            by_inode.pop_first();
        }
        by_inode.insert(ino, (loss, records));
        self.is_any.store(true, Ordering::Release);
    }

    /// Runs `decide` on the file's loss, if it has one, and records the result before anybody learns it.
    fn change<T>(&self, ino: InodeId, decide: impl FnOnce(&mut Loss) -> Option<T>) -> Option<T> {
        if !self.is_any.load(Ordering::Acquire) {
            return None;
        }
        let mut by_inode = self.by_inode.lock();
        let (loss, records) = by_inode.get_mut(&ino)?;
        let decision = decide(loss);
        records.set(loss.records(ino));
        if loss.is_settled() {
            by_inode.remove(&ino);
            self.is_any.store(!by_inode.is_empty(), Ordering::Release);
        }
        decision
    }

    fn fail_if(&self, ino: InodeId, is_owed: impl FnOnce(&mut Loss) -> bool) -> FsResult<()> {
        self.change(ino, |loss| is_owed(loss).then_some(loss.errno))
            .map_or(Ok(()), Err)
    }

    /// An open file has lost data. Call it before the file looks clean.
    pub fn note(&self, ino: InodeId, errno: Errno) {
        self.put(ino, Loss::new(errno, self.next()));
    }

    /// As [`Losses::note`], for a change that a journal has lost. The journal itself fails the next commit of the whole
    /// mount, so the loss counts as named, unless an earlier loss of the file is not named yet.
    pub(super) fn note_journaled(&self, ino: InodeId) {
        let is_named = self.change(ino, |earlier| Some(earlier.is_named)).unwrap_or(true);
        self.put(
            ino,
            Loss {
                is_named,
                ..Loss::new(Errno::EIO, self.next())
            },
        );
    }

    /// As [`Losses::note`], for data whose writer's `close` has failed already.
    pub(super) fn note_heard(&self, ino: InodeId) {
        self.put(
            ino,
            Loss {
                is_heard: true,
                ..Loss::new(Errno::EIO, self.next())
            },
        );
    }

    /// No program has got the error of `close`, so the loss counts as heard only if an `fsync` has reported it.
    pub(super) fn note_unheard(&self, ino: InodeId) {
        self.change(ino, |loss| {
            loss.is_heard &= loss.exempt_from.is_some();
            Some(())
        });
    }

    /// The file's last handle is closed. If the file `is_removed`, nobody can miss its data, and the loss is forgotten.
    pub(super) fn note_closed(&self, ino: InodeId, is_removed: bool) {
        self.change(ino, |loss| {
            loss.is_held = false;
            if is_removed {
                (loss.exempt_from, loss.is_named) = (Some(0), true);
            }
            Some(())
        });
    }

    /// The file was truncated to nothing: those who have opened it after the loss miss no data.
    pub(super) fn note_emptied(&self, ino: InodeId) {
        self.change(ino, |loss| {
            (loss.exempt_from, loss.is_heard) = (Some(loss.opened_below), true);
            Some(())
        });
    }

    /// False if no call has anything to report for the file.
    pub(super) fn has(&self, ino: InodeId) -> bool {
        self.is_any.load(Ordering::Acquire) && self.by_inode.lock().contains_key(&ino)
    }

    /// For fsync(2).
    pub fn report(&self, ino: InodeId, handle: u64) -> FsResult<()> {
        self.fail_if(ino, |loss| loss.fails_fsync(handle, self.next()))
    }

    /// For a caller without a handle, who counts as one that was opened just now.
    pub(super) fn report_once(&self, ino: InodeId) -> FsResult<()> {
        self.report(ino, self.new_handle())
    }

    pub(super) fn new_handle(&self) -> u64 {
        self.next_handle.fetch_add(HANDLE_STEP, Ordering::Relaxed)
    }

    /// For close(2).
    pub(super) fn check_close(&self, ino: InodeId, handle: u64) -> FsResult<()> {
        self.fail_if(ino, |loss| loss.fails_close(handle))
    }

    /// Fails if the file has a loss that its writer may not have noticed. For a rename that replaces another file with
    /// this one, and for the link that gives this file its first name.
    pub(super) fn check_whole(&self, ino: InodeId) -> FsResult<()> {
        self.fail_if(ino, |loss| {
            let is_owed = loss.exempt_from.is_none() && loss.is_unnoticed();
            loss.is_heard |= is_owed;
            is_owed
        })
    }

    /// For a commit of the whole mount: returns the files whose loss is not named yet, and marks them as named.
    pub(super) fn name_all(&self) -> Vec<(InodeId, Errno)> {
        self.name(|_| true)
    }

    /// As [`Losses::name_all`], without the files that were closed by a writer who has got the error.
    pub(super) fn name_unnoticed(&self) -> Vec<(InodeId, Errno)> {
        self.name(Loss::is_unnoticed)
    }

    fn name(&self, is_meant: impl Fn(&Loss) -> bool) -> Vec<(InodeId, Errno)> {
        let inodes = Vec::from_iter(self.by_inode.lock().keys().copied());
        let name =
            |loss: &mut Loss| (is_meant(loss) && !std::mem::replace(&mut loss.is_named, true)).then_some(loss.errno);
        inodes
            .into_iter()
            .filter_map(|ino| Some((ino, self.change(ino, name)?)))
            .collect()
    }
}

#[cfg(test)]
mod tests;
