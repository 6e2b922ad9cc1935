//! An in-memory disk that records every write, so that a test can crash it at any point. Synced data survives unless
//! its block was being rewritten: each unsynced block may end up new, unchanged or destroyed.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::io::Errno;

use super::disk::{BLOCK, Disk, DiskFile};

/// The content of a destroyed block.
const NOISE: u8 = 0xa5;

/// A recorded disk operation. `Lose` is a failed flush: the file's unsynced writes will never become durable.
#[derive(Clone, Debug)]
enum Op {
    Create { name: String, bytes: Vec<u8> },
    Write { name: String, offset: u64, bytes: Vec<u8> },
    Sync { name: String },
    Lose { name: String },
    Remove { name: String },
}

/// A one-time injected failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A flush fails: its data stays readable, but no later flush makes it durable.
    Sync,
    /// A removal succeeds but reports an error.
    Remove,
    /// A file cannot be created.
    Create(String),
    /// A file cannot be read.
    Read(String),
}

/// A disk in memory.
#[derive(Clone, Default)]
pub struct SimDisk {
    shared: Arc<Mutex<DiskState>>,
}

#[derive(Default)]
struct DiskState {
    files: BTreeMap<String, Vec<u8>>,
    /// The files at the start of the recording.
    base: BTreeMap<String, Vec<u8>>,
    ops: Vec<Op>,
    fail_after: Option<usize>,
    faults: Vec<Fault>,
}

impl DiskState {
    /// True if this fault was injected. It is then removed, so that it happens only once.
    fn takes(&mut self, fault: &Fault) -> bool {
        let at = self.faults.iter().position(|other| other == fault);
        at.is_some_and(|at| self.faults.remove(at) == *fault)
    }
}

impl SimDisk {
    /// The number of recorded operations.
    pub fn op_count(&self) -> usize {
        self.shared.lock().ops.len()
    }

    /// Everything from the `count`-th op on fails.
    pub fn fail_after(&self, count: usize) {
        self.shared.lock().fail_after = Some(count);
    }

    /// Makes the next matching operation fail.
    pub fn fail_once(&self, fault: Fault) {
        self.shared.lock().faults.push(fault);
    }

    /// The disk after a crash following the first `count` operations. For each unsynced block, `keep` decides whether
    /// its write began and, if so, whether it finished.
    pub fn crash(&self, count: usize, keep: &mut dyn FnMut() -> bool) -> SimDisk {
        let shared = self.shared.lock();
        let mut durable = shared.base.clone();
        let mut pending: Vec<(String, u64, Vec<u8>)> = Vec::new();
        for op in &shared.ops[..count] {
            match op {
                Op::Create { name, bytes } => {
                    durable.insert(name.clone(), bytes.clone());
                }
                Op::Write { name, offset, bytes } => pending.push((name.clone(), *offset, bytes.clone())),
                Op::Sync { name } => {
                    let (synced, rest): (Vec<_>, Vec<_>) = pending.into_iter().partition(|(file, _, _)| file == name);
                    pending = rest;
                    for (name, offset, bytes) in synced {
                        overwrite(&mut durable, &name, offset, &bytes);
                    }
                }
                Op::Lose { name } => pending.retain(|(file, _, _)| file != name),
                Op::Remove { name } => {
                    durable.remove(name);
                }
            }
        }
        for (name, offset, bytes) in pending {
            let mut at = 0;
            while at < bytes.len() {
                let before = (offset as usize + at) % BLOCK;
                let end = (at + BLOCK - before).min(bytes.len());
                if keep() {
                    if keep() {
                        overwrite(&mut durable, &name, offset + at as u64, &bytes[at..end]);
                    } else if let Some(file) = durable.get_mut(&name) {
                        let start = offset as usize + at - before;
                        let end = (start + BLOCK).min(file.len());
                        file[start..end].fill(NOISE);
                    }
                }
                at = end;
            }
        }
        let shared = DiskState {
            files: durable.clone(),
            base: durable,
            ..DiskState::default()
        };
        SimDisk {
            shared: Arc::new(Mutex::new(shared)),
        }
    }

    /// Another disk with the same files.
    pub fn copy(&self) -> SimDisk {
        let files = self.shared.lock().files.clone();
        let shared = DiskState {
            files: files.clone(),
            base: files,
            ..DiskState::default()
        };
        SimDisk {
            shared: Arc::new(Mutex::new(shared)),
        }
    }

    /// Flips a byte, as a failing medium does.
    pub fn damage(&self, name: &str, offset: usize) {
        if let Some(file) = self.shared.lock().files.get_mut(name) {
            file[offset] ^= 0x55;
        }
    }

    fn record(shared: &mut DiskState, op: Op) -> io::Result<()> {
        if shared.fail_after.is_some_and(|count| shared.ops.len() >= count) {
            return Err(io::Error::other("the disk failed"));
        }
        shared.ops.push(op);
        Ok(())
    }
}

fn overwrite(files: &mut BTreeMap<String, Vec<u8>>, name: &str, offset: u64, bytes: &[u8]) {
    if let Some(file) = files.get_mut(name) {
        file[offset as usize..offset as usize + bytes.len()].copy_from_slice(bytes);
    }
}

impl Disk for SimDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.shared.lock().files.keys().cloned().collect())
    }

    fn prepare(&self, name: &str, _len: u64) -> io::Result<()> {
        let is_full = self.shared.lock().takes(&Fault::Create(name.into()));
        if is_full {
            Err(io::ErrorKind::StorageFull.into())
        } else {
            Ok(())
        }
    }

    fn create(&self, name: &str, head: &[u8], len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let mut bytes = vec![0; len as usize];
        bytes[..head.len()].copy_from_slice(head);
        let mut shared = self.shared.lock();
        if shared.takes(&Fault::Create(name.into())) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        SimDisk::record(
            &mut shared,
            Op::Create {
                name: name.into(),
                bytes: bytes.clone(),
            },
        )?;
        shared.files.insert(name.into(), bytes);
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            name: name.into(),
            len,
        }))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let shared = self.shared.lock();
        let file = shared.files.get(name).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(SimFile {
            disk: self.clone(),
            name: name.into(),
            len: file.len() as u64,
        }))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut shared = self.shared.lock();
        if !shared.files.contains_key(name) {
            return Err(io::ErrorKind::NotFound.into());
        }
        SimDisk::record(&mut shared, Op::Remove { name: name.into() })?;
        shared.files.remove(name);
        if shared.takes(&Fault::Remove) {
            Err(io::Error::other("cannot flush the directory"))
        } else {
            Ok(())
        }
    }
}

struct SimFile {
    disk: SimDisk,
    name: String,
    len: u64,
}

impl DiskFile for SimFile {
    fn len_bytes(&self) -> u64 {
        self.len
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut shared = self.disk.shared.lock();
        if shared.takes(&Fault::Read(self.name.clone())) {
            return Err(Errno::IO.into());
        }
        let file = shared.files.get(&self.name).ok_or(io::ErrorKind::NotFound)?;
        let offset = offset as usize;
        buffer.copy_from_slice(
            file.get(offset..offset + buffer.len())
                .ok_or(io::ErrorKind::UnexpectedEof)?,
        );
        Ok(())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut shared = self.disk.shared.lock();
        SimDisk::record(
            &mut shared,
            Op::Write {
                name: self.name.clone(),
                offset,
                bytes: bytes.to_vec(),
            },
        )?;
        overwrite(&mut shared.files, &self.name, offset, bytes);
        Ok(())
    }

    fn has_on_disk(&self, offset: u64, bytes: &[u8]) -> bool {
        let count = self.disk.op_count();
        // The device has what survives a crash in which no unsynced write has begun.
        let durable = self.disk.crash(count, &mut || false);
        let mut found = vec![0; bytes.len()];
        let read = durable
            .open(&self.name)
            .and_then(|file| file.read_at(offset, &mut found));
        read.is_ok() && found == bytes
    }

    fn sync(&self) -> io::Result<()> {
        let mut shared = self.disk.shared.lock();
        if shared.takes(&Fault::Sync) {
            SimDisk::record(
                &mut shared,
                Op::Lose {
                    name: self.name.clone(),
                },
            )?;
            return Err(Errno::IO.into());
        }
        SimDisk::record(
            &mut shared,
            Op::Sync {
                name: self.name.clone(),
            },
        )
    }
}
