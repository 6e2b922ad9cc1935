//! Copies of a file's buffered writes in shared memory, from which the mount's next process repeats them after a crash.
//! Each write is cut into *blocks*, and a record says where in the file each block belongs.
//!
//! Reporting the loss of such writes is not enough for a database of several processes. Before the process that calls
//! `fsync` hears of the loss, another reads the old page, and commits changes that build on it.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use metadata::wire::types::InodeId;
use parking_lot::Mutex;
use rustix::fs::{FallocateFlags, fallocate};

use super::{Handover, Record, Recorded, Shared};
use crate::fs::Write;

const BLOCK_BYTES: usize = 4096;
/// The offset of the first block in the shared memory. It lies after all slots of records.
const BLOCKS_START: u64 = 1 << 32;
/// Once all blocks are free, their memory is returned if there are more than this many.
const IDLE_BLOCKS_MAX: u32 = 256;
/// Longer writes are not copied: they are part of a stream, which copying would slow down.
const WRITE_BYTES_MAX: usize = 128 << 10;

fn position(block: u32) -> u64 {
    BLOCKS_START + u64::from(block) * BLOCK_BYTES as u64
}

/// The allocator of blocks: how many have been used so far, and the numbers of those that are free again.
#[derive(Default)]
pub(super) struct Blocks(Mutex<(u32, Vec<u32>)>);

/// Keeps a block until it is dropped.
struct Block(&'static Shared, u32);

impl Block {
    /// Stores `bytes` in a free block. `None` if all blocks together would exceed `bytes_max`, or the write fails.
    fn with(bytes: &[u8], shared: &'static Shared, bytes_max: usize) -> Option<Block> {
        let number = {
            let (used, free) = &mut *shared.blocks.0.lock();
            let has_room = (*used as usize) < bytes_max / BLOCK_BYTES;
            free.pop()
                .or_else(|| has_room.then(|| std::mem::replace(used, *used + 1)))?
        };
        let block = Block(shared, number);
        shared
            .slots
            .file()
            .write_all_at(bytes, position(number))
            .ok()
            .map(|()| block)
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        let (used, free) = &mut *self.0.blocks.0.lock();
        free.push(self.1);
        if free.len() == *used as usize && *used > IDLE_BLOCKS_MAX {
            let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
            let _ = fallocate(self.0.slots.file(), mode, BLOCKS_START, position(*used) - BLOCKS_START);
            (*used, *free) = (0, Vec::new());
        }
    }
}

pub(super) fn read_block(memory: &File, block: u32, len: u16) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len.into()];
    memory.read_exact_at(&mut bytes, position(block)).map(|()| bytes)
}

/// The copies for one file. Its writes are numbered from 1.
pub(crate) struct KeptWrites {
    handover: Handover,
    ino: InodeId,
    /// The oldest first, each with its write's number. The order in the tuple drops a record before its block.
    pieces: VecDeque<(u64, Recorded, Block)>,
    /// Each write up to this one is kept, or is no longer buffered.
    latest: u64,
}

impl KeptWrites {
    pub fn new(ino: InodeId, handover: Handover) -> KeptWrites {
        KeptWrites {
            handover,
            ino,
            pieces: VecDeque::new(),
            latest: 0,
        }
    }

    /// Copies the write with this `number`. The writes up to `settled` are no longer buffered. Does not copy it if an
    /// earlier write that is still buffered has no copy, or if all files' copies would exceed `bytes_max`.
    pub fn keep(&mut self, write: Write<'_>, number: u64, settled: u64, bytes_max: usize) {
        let Some(shared) = self.handover.0 else { return };
        // A repeated append might appear twice.
        if write.append || write.bytes.len() > WRITE_BYTES_MAX || self.latest.max(settled) + 1 != number {
            return;
        }
        for (offset, bytes) in (write.offset..)
            .step_by(BLOCK_BYTES)
            .zip(write.bytes.chunks(BLOCK_BYTES))
        {
            let Some(block) = Block::with(bytes, shared, bytes_max) else {
                return;
            };
            let (ino, len, kill_privileges) = (self.ino, bytes.len() as u16, write.kill_privileges);
            let record = Record::Kept {
                ino,
                number,
                offset,
                block: block.1,
                len,
                kill_privileges,
            };
            self.pieces.push_back((number, self.handover.record(record), block));
        }
        self.latest = number;
    }

    /// True if every buffered write has its copy, given the `number` of the latest.
    pub fn reaches(&self, number: u64) -> bool {
        self.latest == number
    }

    /// Frees the copies of the writes up to `number`. The oldest go first, because the process may crash in between:
    /// repeating only the latest writes does no harm, but repeating an earlier one alone would undo later ones.
    pub fn release(&mut self, number: u64) {
        while self.pieces.front().is_some_and(|(of, ..)| *of <= number) {
            self.pieces.pop_front();
        }
    }
}

impl std::fmt::Debug for KeptWrites {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeptWrites")
            .field("latest", &self.latest)
            .finish_non_exhaustive()
    }
}
