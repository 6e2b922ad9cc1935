//! The cache's files: `xx/<blob>-<crc32c>-<length>` for a blob, and that with `.<number>` for a block. Anything here
//! may be removed or replaced at any time, so a write repairs what it needs.

use std::fs::{self, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{FlockOperation, Mode, OFlags, fcntl_setfl, flock};
use rustix::io::Errno;

use super::{DIRECT_BYTES_MIN, PAGE_BYTES};
use crate::{BlobRef, Part};

/// Held locked while the cache is open.
pub(super) const LOCK: &str = "lock";
/// Sub-folder for files being written. The name is distinctive because the cache folder may hold unrelated files.
pub(super) const TEMPORARY: &str = ".globalfs-unfinished";
/// Blobs are file contents, regardless of those files' permissions.
const OWNER_ONLY: u32 = 0o700;

/// The cache's directory, by path.
#[derive(Debug)]
pub(super) struct Directory(pub(super) PathBuf);

/// The files of some sub-folders.
#[derive(Default)]
pub(super) struct Listing {
    /// Whole blobs, each with the time of its file.
    pub(super) blobs: Vec<(SystemTime, Part)>,
    pub(super) blocks: Vec<Part>,
    /// The number of damaged files, which were removed.
    pub(super) torn: u64,
}

/// The lock file of a cache directory. Its lock is released on drop.
#[derive(Debug)]
pub(super) struct LockFile(pub(super) File);

impl LockFile {
    pub(super) fn acquire(&self) -> io::Result<()> {
        flock(&self.0, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error {
            Errno::WOULDBLOCK => io::Error::other("another process is using the directory"),
            error => error.into(),
        })
    }
}

impl Drop for LockFile {
    /// Unlocks explicitly: closing is not enough while a forked child that has not yet called exec shares the file.
    fn drop(&mut self) {
        let _ = flock(&self.0, FlockOperation::Unlock);
    }
}

impl Directory {
    /// Opens the lock file, after creating it and the directory if they are missing.
    pub(super) fn lock_file(&self) -> io::Result<LockFile> {
        fs::DirBuilder::new().recursive(true).mode(OWNER_ONLY).create(&self.0)?;
        let path = self.0.join(LOCK);
        move_aside_unless(&path, fs::Metadata::is_file)?;
        OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path)
            .map(LockFile)
    }

    /// False if the directory was removed, emptied or replaced since `lock` was opened.
    pub(super) fn has(&self, lock: &LockFile) -> bool {
        let identity = |found: fs::Metadata| (found.dev(), found.ino());
        let held = lock.0.metadata().map(identity);
        fs::metadata(self.0.join(LOCK))
            .map(identity)
            .is_ok_and(|found| held.is_ok_and(|held| held == found))
    }

    /// Removes the unfinished files of an earlier process.
    pub(super) fn clean(&self) -> io::Result<()> {
        let temporary = self.0.join(TEMPORARY);
        repair_directory(&temporary)?;
        fs::remove_dir_all(&temporary)?;
        repair_directory(&temporary)
    }

    /// Adds one sub-folder's files to `listing`. Removes the files with a blob's name that lack the length in that name.
    /// What cannot be listed is skipped.
    pub(super) fn scan(&self, shard: u8, listing: &mut Listing) {
        for entry in fs::read_dir(self.shard(shard))
            .into_iter()
            .flatten()
            .map_while(Result::ok)
        {
            // Files with other names do not belong to the cache.
            let Some(part) = entry.file_name().to_str().and_then(parse_file_name) else {
                continue;
            };
            let is_in_place = part.blob().id.shard() == shard;
            match entry.metadata() {
                _ if is_in_place && part.block.is_some() => listing.blocks.push(part),
                Ok(metadata) if is_in_place && fits(&metadata, &part) => {
                    listing
                        .blobs
                        .push((metadata.modified().unwrap_or(SystemTime::UNIX_EPOCH), part));
                }
                _ => {
                    listing.torn += u64::from(part.block.is_none());
                    let _ = fs::remove_file(entry.path());
                }
            }
        }
    }

    /// The sub-folders that exist.
    pub(super) fn shards(&self) -> Vec<u8> {
        let entries = fs::read_dir(&self.0).into_iter().flatten().map_while(Result::ok);
        let shards = entries.filter_map(|entry| u8::from_str_radix(entry.file_name().to_str()?, 16).ok());
        shards.collect()
    }

    pub(super) fn remove_empty_shard(&self, shard: u8) {
        let _ = fs::remove_dir(self.shard(shard));
    }

    /// Whether the part has a file of its length.
    pub(super) fn holds(&self, part: &Part) -> bool {
        fs::metadata(self.path(*part)).is_ok_and(|metadata| fits(&metadata, part))
    }

    pub(super) fn open(&self, part: &Part) -> io::Result<File> {
        // A pipe in the file's place would block the open for ever.
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        Ok(rustix::fs::open(self.path(*part), flags, Mode::empty())?.into())
    }

    /// Writes a part's file, and returns it open for reading. `is_direct`: bypass the page cache, if possible.
    pub(super) fn write(&self, part: &Part, data: &[u8], is_direct: bool) -> io::Result<File> {
        let folder = self.0.join(TEMPORARY);
        let (temporary, path) = (
            folder.join(format!("{:032x}", rand::random::<u128>())),
            self.path(*part),
        );
        let create = || {
            OpenOptions::new()
                .read(true)
                .write(true)
                .create_new(true)
                .open(&temporary)
        };
        let mut file = create().or_else(|_| repair_directory(&folder).and_then(|()| create()))?;
        let direct = if is_direct {
            write_direct(&mut file, data)
        } else {
            Ok(0)
        };
        let written = direct.and_then(|done| file.write_all(&data[done..])).and_then(|()| {
            fs::rename(&temporary, &path).or_else(|_| {
                repair_directory(&self.shard(part.blob().id.shard()))?;
                move_aside_unless(&path, fs::Metadata::is_file)?;
                fs::rename(&temporary, &path)
            })
        });
        if written.is_err() {
            let _ = fs::remove_file(&temporary);
        }
        written.map(|()| file)
    }

    pub(super) fn unlink(&self, parts: &[Part]) {
        for part in parts {
            let _ = fs::remove_file(self.path(*part));
        }
    }

    pub(super) fn path(&self, part: impl Into<Part>) -> PathBuf {
        let part = part.into();
        self.shard(part.blob().id.shard()).join(file_name(&part))
    }

    fn shard(&self, shard: u8) -> PathBuf {
        self.0.join(format!("{shard:02x}"))
    }
}

/// Writes whole pages with direct I/O if `data` is long enough and aligned, and returns how many bytes were written. A
/// write error is ignored: the caller's ordinary write of the rest meets any error of the disk again.
fn write_direct(file: &mut File, data: &[u8]) -> io::Result<usize> {
    let is_fit = data.len() >= DIRECT_BYTES_MIN && data.as_ptr().addr().is_multiple_of(PAGE_BYTES);
    if !is_fit || fcntl_setfl(&*file, OFlags::DIRECT).is_err() {
        return Ok(0);
    }

    let written = file.write(&data[..data.len() / PAGE_BYTES * PAGE_BYTES]).unwrap_or(0);
    fcntl_setfl(&*file, OFlags::empty())?;
    Ok(written)
}

fn fits(metadata: &fs::Metadata, part: &Part) -> bool {
    metadata.is_file() && metadata.len() == u64::from(part.len_bytes())
}

/// Makes `path` a directory that this process can write to.
fn repair_directory(path: &Path) -> io::Result<()> {
    move_aside_unless(path, fs::Metadata::is_dir)?;
    match fs::DirBuilder::new().mode(OWNER_ONLY).create(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            // Some file systems have no modes. The next write shows whether this was needed.
            let _ = fs::set_permissions(path, Permissions::from_mode(OWNER_ONLY));
            Ok(())
        }
        created => created,
    }
}

/// Renames what is in the way. It is not the cache's, so it is not deleted.
fn move_aside_unless(path: &Path, is_expected: fn(&fs::Metadata) -> bool) -> io::Result<()> {
    if fs::symlink_metadata(path).is_ok_and(|found| !is_expected(&found)) {
        fs::rename(
            path,
            path.with_extension(format!("displaced-{:08x}", rand::random::<u32>())),
        )?;
    }
    Ok(())
}

fn file_name(part: &Part) -> String {
    let blob = part.blob();
    let suffix = part.block.map(|block| format!(".{block}")).unwrap_or_default();
    format!("{}-{:08x}-{:08x}{suffix}", blob.id, blob.crc32c, blob.len_bytes)
}

fn parse_file_name(name: &str) -> Option<Part> {
    let (rest, block) = match name.split_once('.') {
        Some((rest, block)) => (rest, Some(block.parse().ok()?)),
        None => (name, None),
    };
    let (rest, len_bytes) = rest.rsplit_once('-')?;
    let (id, crc32c) = rest.rsplit_once('-')?;
    let blob = BlobRef::new(
        id.parse().ok()?,
        u32::from_str_radix(len_bytes, 16).ok()?,
        u32::from_str_radix(crc32c, 16).ok()?,
    );
    Some(Part::from(&blob).with_block(block)).filter(|part| file_name(part) == name)
}
