//! The disk cache. It holds *parts*: whole blobs, and single blocks of blobs. The local disk is not trusted, so every
//! read is verified (`checksums.rs`). `policy.rs` decides what is evicted.
//!
//! The index is rebuilt from the files' names (`rebuild.rs`), so none is stored, and nothing is flushed. A file that
//! this process has not written is verified as a whole at its first use. One that fails a check is dropped.
//! Nothing could verify a block from an earlier process, so those are removed at the start.
//!
//! All functions but [`Cache::try_read`], [`Cache::try_read_into`] and those that only consult the index may block on
//! the disk.

mod capacity;
mod checksums;
mod direct_reads;
mod directory;
mod ended;
pub(crate) mod memory;
mod policy;
mod rebuild;
pub(crate) mod shared;
mod slow_reads;
pub(crate) mod write_behind;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use lru::LruCache;
use parking_lot::Mutex;

use self::capacity::Disk;
use self::checksums::{Checksums, Source};
use self::directory::{Directory, LockFile};
use self::policy::{Policy, Queue};
use crate::block::{BLOCK_BYTES, PartId, has_blocks};
use crate::checksummed::Checksummed;
use crate::{BLOB_LEN_BYTES_MAX, BlobId, Error, Part, Result};

/// When the disk is full, the capacity divided by this is evicted.
const FULL_DISK_SHARE: u64 = 16;

/// How often a watched cache looks at its disk's free room.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The memory that the index takes for one blob.
const ENTRY_BYTES: usize = 300;
/// The default of `blobs_max`, which `with_index_memory` never goes below.
const BLOBS_MIN: usize = 200_000;

/// Alignment of read buffers, in bytes. Allocators put large buffers 16 bytes after a page boundary, where the kernel's
/// copy is up to six times slower on some processors (measured on AMD Milan).
const ALIGNMENT: usize = 64;

/// Data at such an address can be written to the disk without a copy.
pub(crate) const PAGE_BYTES: usize = 4096;
/// Shorter parts always go through the kernel's pages. Each direct write is one request to the disk, where the kernel
/// would merge short ones.
pub(crate) const DIRECT_BYTES_MIN: usize = 1 << 20;

/// When a part's file will be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// By the present reader, so the kernel is to keep its pages.
    Soon,
    /// By a later one: the present reader has the bytes in memory, and the kernel would hold them twice.
    Later,
    /// Possibly never, so neither this process nor the kernel is to keep the bytes in memory.
    Perhaps,
    /// At some time: a user has asked to warm up the cache. The part takes precedence over all older ones.
    Warmup,
}

impl Purpose {
    /// Whether the file is to bypass the kernel's pages, which cost more processor time than all else of a transfer.
    pub(crate) fn is_written_directly(self) -> bool {
        matches!(self, Purpose::Later | Purpose::Perhaps)
    }
}

/// Size of a cache.
#[derive(Clone, Debug)]
pub struct CacheConfig {
    /// Its folder; created when missing, used by one process at a time.
    pub folder: PathBuf,
    /// The room that its files may take. Default 10 GiB.
    pub bytes_max: u64,
    /// Within `bytes_max`, take at most half of the disk. Default no.
    pub takes_half_of_disk: bool,
    /// Each file takes a multiple of this. Default 4 KiB, as on ext4 and XFS.
    pub block_bytes: u32,
    /// Blobs and blocks kept, whatever their size. Default 200,000; see [`CacheConfig::with_index_memory`].
    pub blobs_max: usize,
    /// Files kept open. Default 256.
    pub open_files_max: usize,
}

impl CacheConfig {
    /// The defaults, in a folder.
    #[must_use]
    pub fn new(folder: impl Into<PathBuf>) -> CacheConfig {
        CacheConfig {
            folder: folder.into(),
            bytes_max: 10 << 30,
            takes_half_of_disk: false,
            block_bytes: 4096,
            blobs_max: BLOBS_MIN,
            open_files_max: 256,
        }
    }

    /// Keeps as many blobs as an index of this many bytes can list, if that is more than the default.
    #[must_use]
    pub fn with_index_memory(self, bytes: usize) -> CacheConfig {
        CacheConfig {
            blobs_max: BLOBS_MIN.max(bytes / ENTRY_BYTES),
            ..self
        }
    }
}

/// A cache's size and counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheStatus {
    /// Number of cached blobs and blocks.
    pub blobs: usize,
    /// Bytes cached, including blobs being written.
    pub bytes: u64,
    /// Files open.
    pub open_files: usize,
    /// Reads answered.
    pub hits: u64,
    /// Reads not answered.
    pub misses: u64,
    /// Blobs evicted to make room.
    pub evicted: u64,
    /// Files dropped as damaged or unreadable.
    pub torn: u64,
}

/// A cache of blobs and blocks on the local disk. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Cache {
    shared: Arc<CacheInner>,
}

#[derive(Debug)]
struct CacheInner {
    config: CacheConfig,
    directory: Directory,
    /// The bytes that one checksum covers when the cache is full.
    chunk_bytes: usize,
    index: Mutex<Index>,
    lock: Mutex<LockFile>,
    /// The latest insert has failed.
    is_failing: AtomicBool,
    /// Reads of the disk that have timed out and not ended yet. While there are any, the disk counts as stalled.
    overdue_reads: AtomicUsize,
}

#[derive(Debug)]
struct Index {
    blobs: HashMap<PartId, Entry>,
    /// The bytes that the files may take at present.
    capacity: u64,
    /// Keeps the parts in three LRU queues: `Probation` for new ones, `Protected` for those that are reused, and
    /// `Overflow` for those of a repeatedly read data set that does not fit.
    policy: Policy,
    opened_at: Instant,
    block_bytes: u32,
    open: LruCache<PartId, Arc<File>>,
    status: CacheStatus,
}

#[derive(Debug)]
struct Entry {
    part: Part,
    /// `None` until this process has verified the whole blob.
    checksums: Option<Checksums>,
}

impl Cache {
    /// Opens the cache in a folder and rebuilds its index from the files there. Blocks on the disk.
    pub fn open(mut config: CacheConfig) -> Result<Cache> {
        let directory = Directory(config.folder.clone());
        let lock = directory.lock_file().map_err(cannot(&config, "create it"))?;
        lock.acquire().map_err(cannot(&config, "lock it"))?;
        directory.clean().map_err(cannot(&config, "clean it"))?;
        if config.takes_half_of_disk {
            // A file system without a size, such as ramfs, could take all memory. It needs a configured one.
            let half = Disk::of(&config.folder).map_or(0, Disk::default_cache_bytes);
            if half == 0 {
                let folder = config.folder.display();
                tracing::warn!(%folder, "nothing is cached on a file system without a size; set cache_size=");
            }
            config.bytes_max = config.bytes_max.min(half);
        }

        let bytes_max = config.bytes_max;
        let capacity = bytes_max.min((config.blobs_max as u64).saturating_mul(BLOB_LEN_BYTES_MAX.into()));
        let block_bytes = config.block_bytes;
        let cache = Cache {
            shared: Arc::new(CacheInner {
                config,
                directory,
                chunk_bytes: checksums::chunk_bytes(capacity),
                index: Mutex::new(Index {
                    blobs: HashMap::new(),
                    capacity: bytes_max,
                    policy: Policy::new(),
                    opened_at: Instant::now(),
                    block_bytes,
                    open: LruCache::unbounded(),
                    status: CacheStatus::default(),
                }),
                lock: Mutex::new(lock),
                is_failing: AtomicBool::new(false),
                overdue_reads: AtomicUsize::new(0),
            }),
        };
        cache.rebuild_index();
        cache.follow_disk();
        Ok(cache)
    }

    /// Has the cache give room back also while it is idle, until it is dropped. The unused caches two levels below
    /// `neighbours` give theirs back first.
    pub fn watch_disk(&self, neighbours: Option<PathBuf>) -> Result<()> {
        let cache = Arc::downgrade(&self.shared);
        let folder = self.folder().to_owned();
        let watch = move || {
            loop {
                std::thread::sleep(WATCH_INTERVAL);
                if let Some(root) = &neighbours {
                    ended::give_room_back(root, &folder);
                }
                let Some(shared) = cache.upgrade() else { return };
                Cache { shared }.follow_disk();
            }
        };
        let spawned = std::thread::Builder::new().name("cache-room".into()).spawn(watch);
        spawned.map(drop).map_err(cannot(&self.shared.config, "watch its disk"))
    }

    /// Adapts the capacity to the disk's free room, and evicts what exceeds it.
    fn follow_disk(&self) {
        let config = &self.shared.config;
        let Ok(disk) = Disk::of(&config.folder) else { return };
        self.with_index(|index, victims| {
            index.capacity = config.bytes_max.min(disk.capacity(index.status.bytes));
            index.give_back(index.status.bytes.saturating_sub(index.capacity), victims);
        });
    }

    /// The checksums of a blob that has been verified as a whole.
    fn checksums_of(&self, blob: &Checksummed) -> Checksums {
        let cached_bytes = self.shared.index.lock().status.bytes;
        Checksums::of(blob, checksums::chunk_bytes_at(cached_bytes, self.shared.chunk_bytes))
    }

    /// Starts afresh if the folder was removed, emptied or replaced.
    fn follow_directory(&self) -> io::Result<()> {
        let CacheInner { directory, lock, .. } = &*self.shared;
        let mut lock = lock.lock();
        if directory.has(&lock) {
            return Ok(());
        }
        *lock = directory.lock_file()?;
        let folder = directory.0.display();
        match lock.acquire() {
            Ok(()) => tracing::info!(%folder, "the disk cache's directory was removed or replaced; filling it again"),
            // Sharing is safe, because every read is verified.
            Err(error) => tracing::warn!(
                %folder,
                %error,
                "the disk cache's directory was replaced and cannot be locked; it may exceed its size until a restart"
            ),
        }
        self.rebuild_index();
        Ok(())
    }

    /// Keeps a blob or block. `data` must be right: its checksum was compared, or computed from it.
    pub fn insert(&self, part: impl Into<Part>, data: &[u8]) -> Result<()> {
        self.insert_for(&part.into(), &Bytes::copy_from_slice(data).into(), Purpose::Soon)
    }

    fn insert_for(&self, part: &Part, data: &Checksummed, purpose: Purpose) -> Result<()> {
        debug_assert_eq!(data.len() as u64, u64::from(part.len_bytes()));
        let config = &self.shared.config;
        self.follow_disk();
        let inserted = self
            .follow_directory()
            .and_then(|()| match self.insert_once(part, data, purpose) {
                Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => {
                    let bytes = (self.bytes_max() / FULL_DISK_SHARE).max(part.len_bytes().into());
                    self.with_index(|index, victims| index.give_back(bytes, victims));
                    self.insert_once(part, data, purpose)
                }
                inserted => inserted,
            });
        let inserted = inserted.map_err(cannot(config, "write to it"));
        match (
            &inserted,
            self.shared.is_failing.swap(inserted.is_err(), Ordering::Relaxed),
        ) {
            (Err(error), false) => tracing::warn!(%error, "blobs are cached only in memory; check the cache's disk"),
            (Ok(()), true) => tracing::info!(folder = %config.folder.display(), "the disk cache works again"),
            _ => {}
        }
        inserted
    }

    /// Reserves room in the index, writes the file without holding the index's lock, and then adds the entry. Also
    /// returns `Ok` if the part is cached already, is too large, or is refused by the eviction policy.
    fn insert_once(&self, part: &Part, data: &Checksummed, purpose: Purpose) -> io::Result<()> {
        let config = &self.shared.config;
        let len = u64::from(footprint(part, config.block_bytes));
        let queue = self.with_index(|index, victims| {
            if index.entry(part).is_some_and(|entry| entry.checksums.is_some()) {
                return None;
            }
            index.forget(&part.id(), victims);
            // The whole blob replaces its cached blocks.
            if part.block.is_none() && has_blocks(data.len()) {
                index.forget_blocks(part.blob().id, victims);
            }
            if len > index.capacity {
                return None;
            }

            let is_full = index.blobs.len() >= config.blobs_max || index.status.bytes + len > index.capacity;
            let queue = match purpose {
                Purpose::Warmup => Queue::Protected,
                _ if is_full => index.policy.classify(&part.id()),
                _ => Queue::Probation,
            };
            if index.policy.refuses(&part.id(), queue, index.status.bytes) {
                return None;
            }

            index.make_room(config, len, queue, victims);
            index.status.bytes += len;
            Some(queue)
        });
        let Some(queue) = queue else { return Ok(()) };

        let file = self.shared.directory.write(part, data, purpose.is_written_directly());
        let file = file.inspect_err(|_| self.shared.index.lock().status.bytes -= len)?;
        let checksums = Some(self.checksums_of(data));
        self.with_index(|index, victims| {
            index.open.pop(&part.id());
            index.keep_open(part.id(), Arc::new(file), config);
            index.add(Entry { part: *part, checksums }, queue, config, victims);
        });
        Ok(())
    }

    /// The folder that holds the cached files.
    #[must_use]
    pub fn folder(&self) -> &std::path::Path {
        &self.shared.config.folder
    }

    /// True from a failed insert until a successful one.
    #[must_use]
    pub fn is_failing(&self) -> bool {
        self.shared.is_failing.load(Ordering::Relaxed)
    }

    /// Reads a range of a blob without disk I/O. `None` unless the blob is verified, open and in the page cache.
    #[must_use]
    pub fn try_read(&self, part: impl Into<Part>, range: Range<u32>) -> Option<Bytes> {
        let part = &part.into();
        let (mut data, start) = buffer_for(part, &range)?;
        self.try_read_into(*part, range.start, &mut data[start..])
            .then(|| Bytes::from(data).slice(start..))
    }

    /// As [`Cache::try_read`], into a buffer that is filled whole or not at all (its content is then undefined). A
    /// buffer that begins on a multiple of 64 bytes is filled several times faster than one as allocators give it.
    #[must_use]
    pub fn try_read_into(&self, part: impl Into<Part>, offset: u32, buffer: &mut [u8]) -> bool {
        let part = &part.into();
        let Some((Some(file), Some(checksums))) = self.find(part) else {
            return false;
        };
        // Damage is left to the blocking read that follows, which may remove files.
        if !inside(part, offset, buffer.len())
            || checksums
                .read(&file, offset as usize, buffer, Source::PageCache)
                .is_err()
        {
            return false;
        }
        self.note_hit(part, offset);
        true
    }

    /// Counts a read, also one that was answered from memory.
    pub(crate) fn note_hit(&self, part: &Part, offset: u32) {
        let mut index = self.shared.index.lock();
        let now = index.opened_at.elapsed();
        index.status.hits += u64::from(index.blobs.contains_key(&part.id()));
        index.policy.read(&part.id(), offset == 0, now);
    }

    /// Keeps a cached part as if it had just been [warmed up](Purpose::Warmup).
    pub(crate) fn protect(&self, part: &Part) {
        let mut index = self.shared.index.lock();
        let now = index.opened_at.elapsed();
        if index.entry(part).is_some() {
            index.policy.insert(
                part.id(),
                footprint(part, self.shared.config.block_bytes),
                Queue::Protected,
                now,
            );
        }
    }

    /// Whether blobs that are fetched long before their use would last until then.
    pub(crate) fn has_room(&self) -> bool {
        let index = self.shared.index.lock();
        !self.is_failing() && !self.is_stalled() && index.policy.has_room(index.capacity, index.opened_at.elapsed())
    }

    /// A range of a blob. `None` if the blob is not kept, or turns out to be damaged.
    #[must_use]
    pub fn read(&self, part: impl Into<Part>, range: Range<u32>) -> Option<Bytes> {
        let part = &part.into();
        let (mut data, start) = buffer_for(part, &range)?;
        self.read_into(*part, range.start, &mut data[start..])
            .then(|| Bytes::from(data).slice(start..))
    }

    /// As [`Cache::read`], into a buffer that is filled whole or not at all (its content is then undefined).
    #[must_use]
    pub fn read_into(&self, part: impl Into<Part>, offset: u32, buffer: &mut [u8]) -> bool {
        let part = &part.into();
        let hit = inside(part, offset, buffer.len())
            && self.read_verified(part, offset, buffer).unwrap_or_else(|error| {
                self.drop_unreadable(part, &error);
                false
            });
        if hit {
            self.note_hit(part, offset);
        } else {
            self.shared.index.lock().status.misses += 1;
        }
        hit
    }

    /// Whether the index has the blob. Its file may be gone or damaged.
    #[must_use]
    pub fn contains(&self, part: impl Into<Part>) -> bool {
        let part = &part.into();
        self.shared
            .index
            .lock()
            .blobs
            .get(&part.id())
            .is_some_and(|entry| entry.part == *part)
    }

    /// As [`Cache::contains`], but forgets the blob if its file is gone or truncated.
    #[must_use]
    pub fn is_on_disk(&self, part: impl Into<Part>) -> bool {
        let part = &part.into();
        if self.contains(*part) && !self.shared.directory.holds(part) {
            self.drop_unreadable(part, &ErrorKind::NotFound.into());
        }
        self.contains(*part)
    }

    /// Forgets a blob and its blocks.
    pub fn remove(&self, id: BlobId) {
        self.with_index(|index, victims| {
            index.forget(&(id, None), victims);
            index.forget_blocks(id, victims);
        });
    }

    /// The most bytes that it keeps at present.
    pub(crate) fn bytes_max(&self) -> u64 {
        self.shared.index.lock().capacity
    }

    /// The current size and counters.
    #[must_use]
    pub fn status(&self) -> CacheStatus {
        let index = self.shared.index.lock();
        CacheStatus {
            blobs: index.blobs.len(),
            open_files: index.open.len(),
            ..index.status
        }
    }

    /// Changes the index, and then removes the files of the blobs that `change` has listed.
    fn with_index<T>(&self, change: impl FnOnce(&mut Index, &mut Vec<Part>) -> T) -> T {
        let mut victims = Vec::new();
        let result = change(&mut self.shared.index.lock(), &mut victims);
        self.shared.directory.unlink(&victims);
        result
    }

    /// A kept blob's file, if it is open, and its checksums, if they are known.
    fn find(&self, part: &Part) -> Option<(Option<Arc<File>>, Option<Checksums>)> {
        let mut index = self.shared.index.lock();
        let checksums = index.entry(part)?.checksums.clone();
        Some((index.open.get(&part.id()).cloned(), checksums))
    }

    /// False if the blob is not kept.
    fn read_verified(&self, part: &Part, offset: u32, buffer: &mut [u8]) -> io::Result<bool> {
        let Some((file, checksums)) = self.find(part) else {
            return Ok(false);
        };
        let file = file.map_or_else(|| self.shared.directory.open(part).map(Arc::new), Ok)?;
        let checksums = checksums.map_or_else(|| self.verify_whole(&file, part), Ok)?;
        checksums.read(&file, offset as usize, buffer, Source::Disk)?;
        let mut index = self.shared.index.lock();
        // The blob may have been removed during the read.
        if let Some(entry) = index.entry(part) {
            entry.checksums = Some(checksums);
            index.keep_open(part.id(), file, &self.shared.config);
        }
        Ok(true)
    }

    fn verify_whole(&self, file: &File, part: &Part) -> io::Result<Checksums> {
        let mut whole = vec![0; part.len_bytes() as usize];
        file.read_exact_at(&mut whole, 0)?;
        let whole = Checksummed::from(Bytes::from(whole));
        if !whole.are_of(&part.blob()) {
            return Err(io::Error::new(
                ErrorKind::InvalidData,
                "the cached blob has a wrong checksum",
            ));
        }
        Ok(self.checksums_of(&whole))
    }

    fn drop_unreadable(&self, part: &Part, reason: &io::Error) {
        self.with_index(|index, victims| {
            // A blob that was evicted between lookup and read is not damaged.
            if index.entry(part).is_none() {
                return;
            }
            index.status.torn += 1;
            index.forget(&part.id(), victims);
            // Deleting a cache's files is no fault, and would cause a warning for each of them.
            if reason.kind() != ErrorKind::NotFound {
                tracing::warn!(
                    blob = %part.blob(),
                    %reason,
                    "dropped an unreadable blob from the disk cache; if this recurs, check the cache's disk"
                );
            }
        });
    }

    /// Lets a cache open in `folder` although a process that no longer uses it holds its lock.
    pub fn break_lock(folder: &std::path::Path) {
        let _ = std::fs::remove_file(folder.join(directory::LOCK));
    }
}

impl Index {
    fn entry(&mut self, part: &Part) -> Option<&mut Entry> {
        self.blobs.get_mut(&part.id()).filter(|entry| entry.part == *part)
    }

    /// Adds an entry whose bytes are counted already.
    fn add(&mut self, entry: Entry, queue: Queue, config: &CacheConfig, victims: &mut Vec<Part>) {
        let part = entry.part;
        // Another thread may have inserted the blob meanwhile: count its file once.
        if let Some(twin) = self.blobs.insert(part.id(), entry) {
            self.status.bytes -= u64::from(footprint(&twin.part, self.block_bytes));
            victims.extend(Some(twin.part).filter(|twin| *twin != part));
        }
        self.policy.insert(
            part.id(),
            footprint(&part, self.block_bytes),
            queue,
            self.opened_at.elapsed(),
        );
        self.make_room(config, 0, queue, victims);
    }

    /// Evicts blobs until `len` more bytes fit. The caller removes the victims' files.
    fn make_room(&mut self, config: &CacheConfig, len: u64, arriving: Queue, victims: &mut Vec<Part>) {
        while self.blobs.len() > config.blobs_max || self.status.bytes + len > self.capacity {
            if !self.evict_for(arriving, victims) {
                return;
            }
        }
    }

    /// Evicts parts until `bytes` are freed or nothing is left to evict.
    fn give_back(&mut self, bytes: u64, victims: &mut Vec<Part>) {
        let target = self.status.bytes.saturating_sub(bytes);
        while self.status.bytes > target && self.evict_for(Queue::Protected, victims) {}
    }

    fn evict_for(&mut self, arriving: Queue, victims: &mut Vec<Part>) -> bool {
        let Some(id) = self
            .policy
            .evict_for(arriving, self.status.bytes, self.opened_at.elapsed())
        else {
            return false;
        };
        self.status.evicted += 1;
        self.forget(&id, victims);
        true
    }

    fn forget(&mut self, id: &PartId, victims: &mut Vec<Part>) {
        self.open.pop(id);
        if let Some(entry) = self.blobs.remove(id) {
            self.policy.remove(id);
            self.status.bytes -= u64::from(footprint(&entry.part, self.block_bytes));
            victims.push(entry.part);
        }
    }

    fn forget_blocks(&mut self, id: BlobId, victims: &mut Vec<Part>) {
        for block in 0..BLOB_LEN_BYTES_MAX.div_ceil(BLOCK_BYTES) as u8 {
            self.forget(&(id, Some(block)), victims);
        }
    }

    fn keep_open(&mut self, id: PartId, file: Arc<File>, config: &CacheConfig) {
        if self.open.get(&id).is_none() {
            self.open.put(id, file);
        }
        while self.open.len() > config.open_files_max {
            self.open.pop_lru();
        }
    }
}

/// The bytes that a part's file takes from the disk.
fn footprint(part: &Part, block_bytes: u32) -> u32 {
    part.len_bytes()
        .checked_next_multiple_of(block_bytes)
        .unwrap_or(part.len_bytes())
}

fn cannot(config: &CacheConfig, step: &'static str) -> impl FnOnce(io::Error) -> Error {
    move |source| Error::Cache {
        folder: config.folder.display().to_string(),
        step,
        source: Arc::new(source),
    }
}

fn inside(part: &Part, offset: u32, len: usize) -> bool {
    u64::from(offset) + len as u64 <= u64::from(part.len_bytes())
}

/// A buffer for a range of a blob, and the aligned offset in it at which the data start.
fn buffer_for(part: &Part, range: &Range<u32>) -> Option<(Vec<u8>, usize)> {
    if !inside(part, range.start, range.len()) {
        return None;
    }
    let mut data = vec![0; range.len() + ALIGNMENT];
    let start = data.as_ptr().align_offset(ALIGNMENT).min(ALIGNMENT);
    data.truncate(start + range.len());
    Some((data, start))
}

#[cfg(test)]
mod tests;
