//! The handles that the kernel holds. Each is recorded, so that the process which continues the mount after a reload or
//! a crash can restore them.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use fs_client::Errno;
use fs_client::fs::{Directory, Fs, FsResult};
use fs_client::handover::{Handover, Record, Recorded};
use fuser::FileHandle;
use metadata::wire::types::InodeId;
use parking_lot::Mutex;

use crate::opening::{OpenHandle, note_opened};

/// At most this many inodes with lost changes are named in the log.
const LOGGED_MAX: usize = 100;

#[derive(Debug)]
pub(crate) struct OpenHandles {
    handover: Handover,
    open: Mutex<HashMap<u64, Open>>,
    /// The handles for writing whose file has lost data in a crash. They fail until they are closed: a program that
    /// went on writing would leave a gap, and many never look at the result of `close`.
    broken: HashSet<u64>,
}

#[derive(Debug)]
struct Open {
    ino: InodeId,
    /// The state of the listing; `None` for a file.
    directory: Option<Arc<Directory>>,
    _recorded: Recorded,
}

impl OpenHandles {
    /// Restores the previous process's handles, if there was such a process.
    pub fn restore(fs: &Arc<Fs>) -> OpenHandles {
        let handover = fs.handover();
        let lost = handover.inherited().filter_map(|record| match record {
            Record::Unsaved(ino) | Record::JournaledInode(ino) => Some(ino.0),
            _ => None,
        });
        let lost: HashSet<u64> = lost.collect();
        if !lost.is_empty() {
            let (count, inodes) = (lost.len(), Vec::from_iter(lost.iter().take(LOGGED_MAX)));
            tracing::error!(
                count,
                ?inodes,
                "the previous process has left changes uncommitted; check these files"
            );
        }
        let mut handles = OpenHandles {
            handover,
            open: Mutex::default(),
            broken: HashSet::new(),
        };
        for record in handover.inherited() {
            let Record::Handle {
                number,
                ino,
                may_write,
                is_broken,
            } = record
            else {
                continue;
            };
            if is_broken || (may_write && lost.contains(&ino.0)) {
                handles.broken.insert(number);
            }
            if let Some(file) = fs.table().file(ino) {
                // The kernel's cache of the file is unknown, so assume that it has pages, with zero padding anywhere.
                file.kernel_view.note_open();
                file.kernel_view.note_padding(0);
                note_opened(fs, ino, handles.add_file(ino, FileHandle(number)));
            } else {
                handles.add_directory(ino, FileHandle(number));
            }
        }
        handles
    }

    /// Call it just before the reply that gives the handle to the kernel.
    pub fn add_file(&self, ino: InodeId, handle: FileHandle) -> FileHandle {
        self.add(ino, handle, None)
    }

    /// As [`OpenHandles::add_file`].
    pub fn add_directory(&self, ino: InodeId, handle: FileHandle) -> FileHandle {
        self.add(ino, handle, Some(Arc::new(Directory::new(ino))))
    }

    fn add(&self, ino: InodeId, handle: FileHandle, directory: Option<Arc<Directory>>) -> FileHandle {
        let (may_write, is_broken) = (OpenHandle::may_write(handle), self.check(handle).is_err());
        let _recorded = self.handover.record(Record::Handle {
            number: handle.0,
            ino,
            may_write,
            is_broken,
        });
        self.open.lock().insert(
            handle.0,
            Open {
                ino,
                directory,
                _recorded,
            },
        );
        handle
    }

    /// Removes a handle. False if the previous process has removed it already, and died before its reply.
    pub fn remove(&self, handle: FileHandle) -> bool {
        self.open.lock().remove(&handle.0).is_some()
    }

    pub fn directory(&self, handle: FileHandle) -> Option<Arc<Directory>> {
        self.open.lock().get(&handle.0)?.directory.clone()
    }

    /// The earliest handle through which the file may be mapped for writing.
    pub fn first_mapper(&self, ino: InodeId) -> Option<FileHandle> {
        let all = self.open.lock();
        let mappers = all
            .iter()
            .filter(|(number, open)| open.ino == ino && OpenHandle::may_map(FileHandle(**number)));
        mappers.map(|(number, _)| *number).min().map(FileHandle)
    }

    /// Fails for a handle that has lost data.
    pub fn check(&self, handle: FileHandle) -> FsResult<()> {
        if self.broken.contains(&handle.0) {
            Err(Errno::EIO)
        } else {
            Ok(())
        }
    }
}
