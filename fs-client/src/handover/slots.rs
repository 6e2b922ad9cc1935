//! Small records in shared memory, which outlive their process. A write takes no system call, and a record appears and
//! disappears with one store, so the memory is consistent whenever the process dies.
//!
//! The memory is an array of slots. Slot 0 is the header. Each other slot has one record, or is free if its length byte
//! is zero.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};

/// The size of a slot: one byte for the record's length, then the record.
pub const SLOT_BYTES: usize = 64;
const WORDS: usize = SLOT_BYTES / 8;
/// The header's word with the highest slot that was ever allocated.
const SLOTS_USED: usize = 0;
/// The header's word that is nonzero once a record could not be stored.
const HAS_OVERFLOWED: usize = 1;
/// The header's word for `Slots::set_mark`.
const MARK: usize = 2;

/// The mapping lasts as long as the process. Only the pages that were used take memory.
pub(super) struct Slots {
    file: File,
    slots: &'static [[AtomicU64; WORDS]],
    free: Mutex<Vec<u32>>,
}

impl Slots {
    #[allow(unsafe_code)]
    pub fn create(capacity: u32) -> io::Result<Slots> {
        let (file, count) = (
            File::from(memfd_create("globalfs-handover", MemfdFlags::CLOEXEC)?),
            capacity as usize + 1,
        );
        let (len, access) = (count * SLOT_BYTES, libc::PROT_READ | libc::PROT_WRITE);
        file.set_len(len as u64)?;
        // SAFETY: the mapping is aligned, zeroed and never removed. Other processes only read the file.
        let slots = unsafe {
            let start = libc::mmap(std::ptr::null_mut(), len, access, libc::MAP_SHARED, file.as_raw_fd(), 0);
            if start == libc::MAP_FAILED {
                return Err(io::Error::last_os_error());
            }
            // A core dump would allocate all of it.
            libc::madvise(start, len, libc::MADV_DONTDUMP);
            std::slice::from_raw_parts(start.cast(), count)
        };
        Ok(Slots {
            file,
            slots,
            free: Mutex::default(),
        })
    }

    pub fn file(&self) -> &File {
        &self.file
    }

    /// Stores a record and returns its slot. `encode` writes the record and returns its length. If `encode` fails or no
    /// slot is free, [`read`] refuses the memory from then on.
    pub fn insert(&self, encode: impl FnOnce(&mut [u8]) -> Option<usize>) -> Option<u32> {
        let mut bytes = [0; SLOT_BYTES];
        let Some((len, slot)) = encode(&mut bytes[1..]).and_then(|len| Some((len, self.allocate()?))) else {
            self.slots[0][HAS_OVERFLOWED].store(1, Ordering::Release);
            return None;
        };
        bytes[0] = len as u8;

        // The word with the length is stored last, so the slot counts as free until the record is complete.
        for (word, bytes) in self.slots[slot as usize].iter().zip(bytes.as_chunks().0).rev() {
            word.store(u64::from_ne_bytes(*bytes), Ordering::Release);
        }
        Some(slot)
    }

    fn allocate(&self) -> Option<u32> {
        let mut free = self.free.lock();
        free.pop().or_else(|| {
            let next = self.slots[0][SLOTS_USED].load(Ordering::Relaxed) + 1;
            self.slots.get(next as usize)?;
            self.slots[0][SLOTS_USED].store(next, Ordering::Release);
            Some(next as u32)
        })
    }

    pub fn remove(&self, slot: u32) {
        self.slots[slot as usize][0].store(0, Ordering::Release);
        self.free.lock().push(slot);
    }

    /// Sets the *mark*, a number that changes too often for a record: the id of the kernel's latest request.
    pub fn set_mark(&self, mark: u64) {
        self.slots[0][MARK].store(mark, Ordering::Release);
    }

    pub fn has_overflowed(&self) -> bool {
        self.slots[0][HAS_OVERFLOWED].load(Ordering::Acquire) != 0
    }
}

/// The records and the mark that a process has left.
pub(super) fn read<T>(file: &File, decode: impl Fn(&[u8]) -> Option<T>) -> io::Result<(Vec<T>, u64)> {
    let mut header = [[0; 8]; WORDS];
    file.read_exact_at(header.as_flattened_mut(), 0)?;
    let header = header.map(u64::from_ne_bytes);
    if header[HAS_OVERFLOWED] != 0 {
        return Err(io::Error::other(
            "the previous process had too many inodes to record them all",
        ));
    }
    let mut slots = vec![[0; SLOT_BYTES]; header[SLOTS_USED] as usize];
    file.read_exact_at(slots.as_flattened_mut(), SLOT_BYTES as u64)?;
    let records = slots
        .iter()
        .filter(|slot| slot[0] > 0)
        .map(|slot| decode(slot.get(1..=usize::from(slot[0]))?));
    let records = records.collect::<Option<_>>();
    Ok((
        records.ok_or_else(|| io::Error::other("the previous process has left an unknown record"))?,
        header[MARK],
    ))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn slots_are_reused_and_an_overflow_makes_all_of_them_invalid() {
        let slots = Slots::create(2).unwrap();
        let insert = |value: u8| {
            slots.insert(|bytes| {
                bytes.fill(value);
                Some(bytes.len())
            })
        };
        let last_bytes = || read(&slots.file, |bytes| bytes.last().copied());
        let first = insert(1).unwrap();
        insert(2).unwrap();
        slots.remove(first);
        slots.set_mark(9);
        assert_eq!(last_bytes().unwrap(), (vec![2], 9));
        assert_eq!((insert(3), last_bytes().unwrap().0), (Some(first), vec![3, 2]));
        assert_eq!(insert(4), None);
        assert!(last_bytes().is_err());
    }
}
