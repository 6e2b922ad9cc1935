//! Verified reads of parts of a blob. The metadata have one checksum per blob; the cache adds one per chunk, so that a
//! small read need not read the whole blob. They are kept in memory, where nothing that happens to the disk reaches.

use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut};
use std::sync::Arc;

use rustix::io::{Errno, ReadWriteFlags, preadv, preadv2};

use crate::checksummed::Checksummed;

/// The kernel reads whole pages anyway.
const CHUNK_BYTES_MIN: u64 = 4096;
/// Chunks of a full cache, at four bytes of memory each. A larger cache has larger chunks.
const CHUNKS_MAX: u64 = 4 << 20;

/// The chunk size for a cache of this capacity.
pub(super) fn chunk_bytes(capacity: u64) -> usize {
    (capacity / CHUNKS_MAX)
        .next_power_of_two()
        .clamp(CHUNK_BYTES_MIN, crate::FULL_BLOB_BYTES.into()) as usize
}

/// The chunk size for a new blob. A large cache that is mostly empty can afford the smallest, with which a random read
/// verifies no more than it needs.
pub(super) fn chunk_bytes_at(cached_bytes: u64, when_full: usize) -> usize {
    if cached_bytes <= CHUNKS_MAX / 2 * CHUNK_BYTES_MIN {
        CHUNK_BYTES_MIN as usize
    } else {
        when_full
    }
}

/// Whether a read may wait for the disk.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Disk,
    PageCache,
}

/// The CRC32C of each chunk of one blob. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Checksums {
    sums: Arc<[u32]>,
    chunk_bytes: usize,
    blob_bytes: usize,
}

impl Checksums {
    /// `blob` must have been verified as a whole.
    pub(super) fn of(blob: &Checksummed, chunk_bytes: usize) -> Checksums {
        Checksums {
            sums: blob.of_chunks(chunk_bytes),
            chunk_bytes,
            blob_bytes: blob.len(),
        }
    }

    /// Fills `buffer` with the bytes at `offset`, which lie within the blob, and verifies every chunk that they touch.
    pub(super) fn read(&self, file: &File, offset: usize, buffer: &mut [u8], source: Source) -> io::Result<()> {
        let end = offset + buffer.len();
        // Only whole chunks can be verified, so also read the rest of the first and of the last chunk.
        let mut head = vec![0; offset % self.chunk_bytes];
        let mut tail = vec![0; end.next_multiple_of(self.chunk_bytes).min(self.blob_bytes) - end];
        let start = offset - head.len();
        fill(
            file,
            start,
            &mut [&mut head[..], buffer, &mut tail[..]].map(IoSliceMut::new),
            source,
        )?;

        // A chunk may span several of the three buffers, so `sum` accumulates until the chunk ends.
        let (mut position, mut sum) = (start, 0);
        for mut part in [&head[..], buffer, &tail[..]] {
            while !part.is_empty() {
                let chunk = position / self.chunk_bytes;
                let chunk_end = ((chunk + 1) * self.chunk_bytes).min(self.blob_bytes);
                let (piece, rest) = part.split_at(part.len().min(chunk_end - position));
                (part, position, sum) = (rest, position + piece.len(), checksum::crc32c_append(sum, piece));
                if position == chunk_end && std::mem::take(&mut sum) != self.sums[chunk] {
                    return Err(io::Error::new(
                        ErrorKind::InvalidData,
                        format!("chunk {chunk} has a wrong checksum"),
                    ));
                }
            }
        }
        Ok(())
    }
}

fn fill(file: &File, mut offset: usize, mut parts: &mut [IoSliceMut<'_>], source: Source) -> io::Result<()> {
    // Skips leading empty parts, whose read would look like the end of the file.
    IoSliceMut::advance_slices(&mut parts, 0);
    while !parts.is_empty() {
        let read = match source {
            Source::Disk => preadv(file, parts, offset as u64),
            Source::PageCache => preadv2(file, parts, offset as u64, ReadWriteFlags::NOWAIT),
        };
        match read {
            Ok(0) => {
                return Err(io::Error::new(
                    ErrorKind::UnexpectedEof,
                    "the cached blob's file is truncated",
                ));
            }
            Ok(read) => {
                IoSliceMut::advance_slices(&mut parts, read);
                offset += read;
            }
            Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
