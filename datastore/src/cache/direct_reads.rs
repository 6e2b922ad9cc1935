//! Reads a whole cached blob with direct I/O, which bypasses the kernel's page cache, for a [sequential
//! reader](crate::read::preload).

use std::fs::File;
use std::io::{self, ErrorKind, IoSliceMut};
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::io::{ReadWriteFlags, preadv2};

use super::{Cache, PAGE_BYTES};
use crate::bucket::buffers::Buffer;
use crate::{BlobRef, Part};

impl Cache {
    /// Reads and verifies a blob. `None` if it is not cached or is damaged, and also if it is in the page cache, from
    /// which reading piece by piece costs less. Blocks on the disk.
    pub(super) fn read_direct(&self, blob: &BlobRef) -> Option<Bytes> {
        let part = Part::from(blob);
        let read = self
            .shared
            .directory
            .open(&part)
            .and_then(|file| match has_last_page(&file, blob) {
                true => Ok(None),
                false => read_verified(&file, blob).map(Some),
            });
        read.unwrap_or_else(|error| {
            self.drop_unreadable(&part, &error);
            None
        })
    }
}

/// Guesses whether the blob is in the page cache, by a non-blocking read of its last whole page. A miss on an earlier
/// page would make the kernel read ahead from there. The partial page at the end says nothing, because a direct write
/// leaves it in the page cache.
fn has_last_page(file: &File, blob: &BlobRef) -> bool {
    let offset = (u64::from(blob.len_bytes) / PAGE_BYTES as u64).saturating_sub(1) * PAGE_BYTES as u64;
    preadv2(file, &mut [IoSliceMut::new(&mut [0])], offset, ReadWriteFlags::NOWAIT) == Ok(1)
}

fn read_verified(file: &File, blob: &BlobRef) -> io::Result<Bytes> {
    let len = blob.len_bytes as usize;
    let mut buffer = Buffer::of_len(len);
    let whole_pages = &mut buffer[..len / PAGE_BYTES * PAGE_BYTES];

    // Errors are ignored here, because not every file system has direct reads. The ordinary read below fetches all that
    // is missing, and meets any error of the disk again.
    let done = fcntl_setfl(file, OFlags::DIRECT).map_or(0, |()| file.read_at(whole_pages, 0).unwrap_or(0));
    fcntl_setfl(file, OFlags::empty())?;
    file.read_exact_at(&mut buffer[done..], done as u64)?;

    match blob.matches(&buffer) {
        true => Ok(buffer.freeze()),
        false => Err(io::Error::new(
            ErrorKind::InvalidData,
            "the cached blob has a wrong checksum",
        )),
    }
}
