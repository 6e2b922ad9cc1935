//! The file operations of the write-ahead log, behind a trait so that tests can simulate a crash between any two
//! writes.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::Errno;

/// A flat folder of preallocated files.
pub trait Disk: Send + Sync {
    /// The names of all files.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates or replaces a file of `len` bytes: `head`, then zeros. Name and content are durable on return; a crash
    /// before that leaves the file either complete or unchanged.
    fn create(&self, name: &str, head: &[u8], len: u64) -> io::Result<Arc<dyn DiskFile>>;

    /// Does the slow part of a future [`Disk::create`]. The file does not appear under its name until then.
    fn prepare(&self, name: &str, len: u64) -> io::Result<()>;

    /// Opens a file.
    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>>;

    /// Removes a file for good: durable on return.
    fn remove(&self, name: &str) -> io::Result<()>;
}

/// One file.
pub trait DiskFile: Send + Sync {
    /// The file's length, which never changes.
    fn len_bytes(&self) -> u64;

    /// Fills `buffer` from `offset`.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Overwrites; durable only after [`DiskFile::sync`].
    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Makes all earlier writes durable.
    fn sync(&self) -> io::Result<()>;

    /// Releases resources that only writing needs; no write is expected for a long time.
    fn rest(&self) {}

    /// True if these bytes are on the device itself, not only in the page cache. False if that cannot be determined.
    fn has_on_disk(&self, offset: u64, bytes: &[u8]) -> bool;

    /// Overwrites durably. The following bytes up to the next multiple of `BLOCK` may be zeroed.
    fn write_durably(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.write_at(offset, bytes)?;
        self.sync()
    }
}

/// The physical block size, in bytes. A power failure during a write may destroy the whole block, old content included.
/// Most disks use 4 KiB even if they accept smaller writes.
pub const BLOCK: usize = 4096;

/// A real folder.
#[derive(Debug)]
pub struct RealDisk {
    folder: PathBuf,
    is_read_only: bool,
    /// The name and length of the prepared file.
    prepared: Mutex<Option<(String, u64)>>,
}

static ZEROS: [u8; 1 << 20] = [0; 1 << 20];
/// The suffix of a file that is still being created. It is renamed once it is complete and durable.
const UNFINISHED: &str = ".new";
/// The largest buffer kept between writes.
const BUFFER_BYTES_MAX: usize = 256 << 10;

impl RealDisk {
    /// Opens or creates the folder, and removes the leftovers of an interrupted [`Disk::create`].
    pub fn open(folder: PathBuf) -> io::Result<RealDisk> {
        fs::create_dir_all(&folder)?;
        // The folder's own name must be durable before the first thing in it is acknowledged.
        if let Some(parent) = folder.canonicalize()?.parent() {
            File::open(parent)?.sync_all()?;
        }
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            if entry.file_name().to_string_lossy().ends_with(UNFINISHED) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(RealDisk {
            folder,
            is_read_only: false,
            prepared: Mutex::default(),
        })
    }

    /// Opens an existing folder for reading only.
    pub fn read_only(folder: PathBuf) -> RealDisk {
        RealDisk {
            folder,
            is_read_only: true,
            prepared: Mutex::default(),
        }
    }

    fn file(&self, name: &str, file: File, len: u64) -> Arc<dyn DiskFile> {
        let path = self.folder.join(name);
        Arc::new(RealFile {
            file,
            direct: Mutex::new(DirectIo::Unknown(path.clone())),
            path,
            len,
        })
    }

    fn unfinished(&self, name: &str) -> PathBuf {
        self.folder.join(format!("{name}{UNFINISHED}"))
    }

    /// Creates the unfinished file, filled with zeros. The zeros are written, not merely allocated, so that a later
    /// flush need not also update the file system's record of unwritten extents.
    fn blank(&self, name: &str, len: u64) -> io::Result<File> {
        let path = self.unfinished(name);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(path)?;
        let mut offset = 0;
        while offset < len {
            let part = ZEROS.len().min(usize::try_from(len - offset).unwrap_or(usize::MAX));
            file.write_all_at(&ZEROS[..part], offset)?;
            offset += part as u64;
        }
        Ok(file)
    }

    fn sync_folder(&self) -> io::Result<()> {
        File::open(&self.folder)?.sync_all()
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.folder)? {
            names.push(entry?.file_name().to_string_lossy().into_owned());
        }
        names.sort();
        Ok(names)
    }

    fn prepare(&self, name: &str, len: u64) -> io::Result<()> {
        self.blank(name, len)?.sync_all()?;
        *self.prepared.lock() = Some((name.to_owned(), len));
        Ok(())
    }

    fn create(&self, name: &str, head: &[u8], len: u64) -> io::Result<Arc<dyn DiskFile>> {
        let is_prepared = self.prepared.lock().take() == Some((name.to_owned(), len));
        let file = if is_prepared {
            OpenOptions::new().read(true).write(true).open(self.unfinished(name))?
        } else {
            self.blank(name, len)?
        };
        file.write_all_at(head, 0)?;
        file.sync_all()?;
        fs::rename(self.unfinished(name), self.folder.join(name))?;
        self.sync_folder()?;
        Ok(self.file(name, file, len))
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn DiskFile>> {
        let file = OpenOptions::new()
            .read(true)
            .write(!self.is_read_only)
            .open(self.folder.join(name))?;
        let len = file.metadata()?.len();
        Ok(self.file(name, file, len))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.folder.join(name))?;
        self.sync_folder()
    }
}

struct RealFile {
    file: File,
    path: PathBuf,
    direct: Mutex<DirectIo>,
    len: u64,
}

/// A file's direct I/O state. Bypassing the page cache writes and flushes in one call, without copying or tracking
/// pages.
enum DirectIo {
    /// Not tried yet: there has been no durable write to this path.
    Unknown(PathBuf),
    Open(DirectFile),
    /// Released, or unsupported by the file system or the disk's block size.
    Closed,
}

impl DiskFile for RealFile {
    fn len_bytes(&self) -> u64 {
        self.len
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write_all_at(bytes, offset)
    }

    fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
    }

    fn write_durably(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let padded = bytes.len().next_multiple_of(BLOCK);
        let fits = offset.is_multiple_of(BLOCK as u64) && offset + padded as u64 <= self.len;
        if fits && self.direct.lock().write(offset, bytes, padded)? {
            return Ok(());
        }
        self.write_at(offset, bytes)?;
        self.sync()
    }

    fn rest(&self) {
        *self.direct.lock() = DirectIo::Closed;
    }

    fn has_on_disk(&self, offset: u64, bytes: &[u8]) -> bool {
        let before = (offset % BLOCK as u64) as usize;
        let mut room = AlignedBuffer::default();
        let found = room
            .take((before + bytes.len()).next_multiple_of(BLOCK))
            .and_then(|found| {
                let flags = OFlags::DIRECT.bits().cast_signed();
                let file = OpenOptions::new().read(true).custom_flags(flags).open(&self.path)?;
                file.read_exact_at(found, offset - before as u64)?;
                Ok(found[before..].starts_with(bytes))
            });
        found.unwrap_or(false)
    }
}

impl DirectIo {
    /// Writes durably. Returns false, having written nothing, if direct I/O is unavailable.
    fn write(&mut self, offset: u64, bytes: &[u8], padded: usize) -> io::Result<bool> {
        if let DirectIo::Unknown(path) = self {
            let flags = (OFlags::DIRECT | OFlags::DSYNC).bits().cast_signed();
            let opened = OpenOptions::new().write(true).custom_flags(flags).open(path);
            *self = opened.map_or(DirectIo::Closed, |file| {
                DirectIo::Open(DirectFile {
                    file,
                    room: AlignedBuffer::default(),
                })
            });
        }
        let DirectIo::Open(direct) = self else { return Ok(false) };
        match direct.write(offset, bytes, padded) {
            // `EINVAL` means that direct I/O does not work with this alignment here, so the caller uses the page cache.
            Err(error) if error.raw_os_error() == Some(Errno::INVAL.raw_os_error()) => {
                *self = DirectIo::Closed;
                Ok(false)
            }
            written => written.map(|()| true),
        }
    }
}

struct DirectFile {
    file: File,
    room: AlignedBuffer,
}

/// A buffer aligned to [`BLOCK`].
#[derive(Default)]
struct AlignedBuffer(Vec<u8>);

impl AlignedBuffer {
    /// Returns `len` bytes that start at an aligned address. One spare block leaves room to move the start.
    fn take(&mut self, len: usize) -> io::Result<&mut [u8]> {
        if self.0.len() < len + BLOCK {
            self.0.resize(len + BLOCK, 0);
        }
        let start = self.0.as_ptr().align_offset(BLOCK);
        self.0
            .get_mut(start..start.saturating_add(len))
            .ok_or_else(|| Errno::INVAL.into())
    }
}

impl DirectFile {
    fn write(&mut self, offset: u64, bytes: &[u8], padded: usize) -> io::Result<()> {
        let aligned = self.room.take(padded)?;
        aligned[..bytes.len()].copy_from_slice(bytes);
        aligned[bytes.len()..].fill(0);
        let written = self.file.write_all_at(aligned, offset);
        if self.room.0.len() > BUFFER_BYTES_MAX {
            self.room = AlignedBuffer::default();
        }
        written
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn file_that_was_prepared_is_seen_when_it_is_made() {
        let folder = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(folder.path().to_owned()).unwrap();
        disk.create("a", b"old", BLOCK as u64).unwrap();
        disk.prepare("a", 3 * BLOCK as u64).unwrap();
        let begin = |file: &dyn DiskFile| {
            let mut bytes = [1; 4];
            file.read_at(0, &mut bytes).unwrap();
            (bytes, file.len_bytes())
        };
        assert_eq!(begin(&*disk.open("a").unwrap()), (*b"old\0", BLOCK as u64));
        // Prepared is another length.
        assert_eq!(
            begin(&*disk.create("a", b"one", 2 * BLOCK as u64).unwrap()),
            (*b"one\0", 2 * BLOCK as u64)
        );
        disk.prepare("a", 3 * BLOCK as u64).unwrap();
        assert_eq!(
            begin(&*disk.create("a", b"two", 3 * BLOCK as u64).unwrap()),
            (*b"two\0", 3 * BLOCK as u64)
        );
        assert_eq!(disk.list().unwrap(), ["a"]);
    }

    #[test]
    fn durable_writes_of_any_length_are_read_back_and_end_with_their_block() {
        let folder = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(folder.path().to_owned()).unwrap();
        // The last block is not whole.
        let len = 3 * BUFFER_BYTES_MAX as u64 + 100;
        let file = disk.create("a", b"head", len).unwrap();
        let read = |file: &dyn DiskFile, offset, len| {
            let mut bytes = vec![1; len];
            file.read_at(offset, &mut bytes).unwrap();
            bytes
        };
        file.write_at(0, &[9; 3 * BLOCK]).unwrap();
        file.write_durably(BLOCK as u64, &[7; 100]).unwrap();
        assert_eq!(read(&*file, 0, BLOCK), [9; BLOCK]);
        assert_eq!(read(&*file, BLOCK as u64, 100), [7; 100]);
        assert_eq!(read(&*file, 2 * BLOCK as u64, BLOCK), [9; BLOCK]);
        // Larger than the memory that is kept, at no block's begin, and in the block that is not whole.
        for (offset, count) in [(BLOCK as u64, BUFFER_BYTES_MAX + 5), (77, 1000), (len - 100, 100)] {
            let bytes: Vec<u8> = (0..count).map(|at| at as u8).collect();
            file.write_durably(offset, &bytes).unwrap();
            assert_eq!(read(&*file, offset, count), bytes);
        }
        assert!(!file.has_on_disk(77, &[1; 3]));
        drop(file);
        let file = disk.open("a").unwrap();
        assert_eq!((file.len_bytes(), read(&*file, 77, 3)), (len, vec![0, 1, 2]));
    }
}
