//! Implements the [row store](super::row_store) with RocksDB, and sets its options. No other file names that library.
//!
//! Rows bypass RocksDB's own log, because the node's write-ahead log can replay them after a crash.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use metadata::rows::store::Row;
use parking_lot::RwLock;
use rocksdb::{
    BlockBasedOptions, BottommostLevelCompaction, BoundColumnFamily, Cache as BlockCache, ColumnFamilyDescriptor,
    CompactOptions, DBCompressionType, DBWithThreadMode, Direction, FlushOptions, IteratorMode, LruCacheOptions,
    MultiThreaded, Options, ReadOptions, SnapshotWithThreadMode, WriteBatch, WriteBufferManager, WriteOptions,
};

use super::row_store::{Changes, CopiedRows, Family, RowStore, Rows, Snapshot, StateStats};
use crate::error::{Error, Result};

type Db = DBWithThreadMode<MultiThreaded>;

/// Unflushed writes get the memory budget divided by this.
const BUFFER_SHARE: usize = 3;
/// `is_vacant` gives up on a prefix with more deleted rows than this.
const VACANCY_TOMBSTONES_MAX: u64 = 256;

/// Scans step over deleted rows, so an emptied directory would stay slow until its rows happen to be compacted. A write
/// buffer is therefore flushed if a scan meets this many in a row, and a table with such a stretch is compacted.
const TOMBSTONES_MAX: usize = 4096;

/// RocksDB keeps at most this many files open.
const OPEN_FILES_MAX: i32 = 256;
/// The magic number of Btrfs in statfs(2).
const BTRFS: rustix::fs::FsWord = 0x9123_683e;
/// With this many level-0 tables, a family that receives a copy of a state counts as behind. RocksDB slows writes down
/// from 20 on.
const LEVEL0_FILES_MAX: u64 = 12;

/// The read-ahead when rows are read for a copy of a state. Those rows are kept out of the cache.
const COPY_READAHEAD_BYTES: usize = 1 << 20;
/// The smallest shard of the block cache, in bytes.
const CACHE_SHARD_MIN: usize = 32 << 20;

/// Creates the block cache. Write buffers are charged to it too, in units of 256 KiB.
///
/// Each shard has its own bound. With RocksDB's small default shards, some fill up with write buffers by chance. An
/// index or filter block in such a shard is then read from disk on every access, and updates take twice as long until
/// its table is compacted.
fn block_cache(bytes: usize) -> BlockCache {
    let mut options = LruCacheOptions::default();
    options.set_capacity(bytes);
    options.set_num_shard_bits((bytes / CACHE_SHARD_MIN).max(1).ilog2().min(6) as i32);
    BlockCache::new_lru_cache_opts(&options)
}

fn family_options(cache: &BlockCache, memory_bytes: usize) -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(8 << 10);
    table.set_bloom_filter(10.0, false);
    // Index and filters count within the cache's bound too.
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    table.set_format_version(5);

    // The binding has no setter for this option.
    let mut options = Options::default()
        .get_options_from_string(format!("memtable_op_scan_flush_trigger={TOMBSTONES_MAX}"))
        .expect("RocksDB is linked statically, and has this option");
    options.set_block_based_table_factory(&table);
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size((memory_bytes / BUFFER_SHARE / 2).clamp(1 << 20, 64 << 20));
    // Most lookups are for new names and inodes, which the filter rules out without a search.
    options.set_memtable_prefix_bloom_ratio(0.05);
    options.set_memtable_whole_key_filtering(true);
    options.set_max_write_buffer_number(3);
    options.set_level_compaction_dynamic_level_bytes(true);
    options.add_compact_on_deletion_collector_factory(2 * TOMBSTONES_MAX, TOMBSTONES_MAX, 0.0);
    options
}

/// The names of the column families on disk.
fn known_families(options: &Options, folder: &Path) -> Vec<String> {
    // Fails if there is no database yet; a damaged one makes the opening itself fail, with a better message.
    Db::list_cf(options, folder).unwrap_or_default()
}

type Families<'db> = RwLock<BTreeMap<String, Arc<RocksFamily<'db>>>>;

self_cell::self_cell!(
    /// The database with a separate table of its family handles. RocksDB's binding locks its own table while it creates
    /// or drops a family, which syncs several files. A lookup there would stop the reads of all groups for that long,
    /// and with them the node's network threads.
    struct DbWithFamilies {
        owner: Db,
        #[not_covariant]
        dependent: Families,
    }
);

pub(super) struct Rocks {
    opened: DbWithFamilies,
    cache: BlockCache,
    buffers: WriteBufferManager,
    memory_bytes: usize,
}

impl Rocks {
    /// Opens or creates the database, with at least the families `wanted`. `cache_bytes` is its part of `memory_bytes`.
    pub(super) fn open(folder: &Path, wanted: Vec<String>, cache_bytes: usize, memory_bytes: usize) -> Result<Rocks> {
        let cache = block_cache(cache_bytes);
        // Write buffers are charged to the cache, so that both together stay within the setting.
        let buffers =
            WriteBufferManager::new_write_buffer_manager_with_cache(memory_bytes / BUFFER_SHARE, false, cache.clone());

        // Closing must not flush by itself: an orderly shutdown does so within its time, and a node that is dropped in
        // a test must lose what a crash would lose.
        let mut option_string = "avoid_flush_during_shutdown=true".to_owned();
        if is_btrfs(folder) {
            // Btrfs never frees preallocated space that stays unused.
            option_string.push_str(";allow_fallocate=false");
        }

        let mut options = Options::default()
            .get_options_from_string(option_string)
            .map_err(failed)?;
        options.create_if_missing(true);
        options.create_missing_column_families(true);
        options.set_write_buffer_manager(&buffers);
        options.set_max_open_files(OPEN_FILES_MAX);
        // One flush and several compactions, so that one group's compaction does not delay the others'.
        options.set_max_background_jobs(4);
        // Sync tables incrementally: the log's flushes, for which every update waits, use the same disk.
        options.set_bytes_per_sync(1 << 20);
        options.set_max_total_wal_size(1 << 20);
        options.set_keep_log_file_num(2);
        options.set_max_log_file_size(1 << 20);
        options.set_stats_dump_period_sec(0);

        let names = BTreeSet::from_iter(known_families(&options, folder).into_iter().chain(wanted));
        let families = names
            .iter()
            .map(|name| ColumnFamilyDescriptor::new(name, family_options(&cache, memory_bytes)));
        let db = Db::open_cf_descriptors(&options, folder, families).map_err(failed)?;
        Ok(Rocks::new(db, &names, cache, buffers, memory_bytes))
    }

    pub(super) fn open_read_only(folder: &Path, memory_bytes: usize) -> Result<Rocks> {
        let cache = block_cache(memory_bytes / 2);
        let buffers = WriteBufferManager::new_write_buffer_manager_with_cache(1 << 20, false, cache.clone());
        let mut options = Options::default();
        options.set_max_open_files(OPEN_FILES_MAX);
        let names = BTreeSet::from_iter(known_families(&options, folder));
        let families = names
            .iter()
            .map(|name| ColumnFamilyDescriptor::new(name, family_options(&cache, memory_bytes)));
        let db = Db::open_cf_descriptors_read_only(&options, folder, families, false).map_err(failed)?;
        Ok(Rocks::new(db, &names, cache, buffers, memory_bytes))
    }

    fn new(
        db: Db,
        families: &BTreeSet<String>,
        cache: BlockCache,
        buffers: WriteBufferManager,
        memory_bytes: usize,
    ) -> Rocks {
        let opened = DbWithFamilies::new(db, |_| Families::default());
        let rocks = Rocks {
            opened,
            cache,
            buffers,
            memory_bytes,
        };
        families.iter().for_each(|name| rocks.keep_handle(name));
        rocks
    }

    fn db(&self) -> &Db {
        self.opened.borrow_owner()
    }

    /// Adds a family's handle to the table in `DbWithFamilies`.
    fn keep_handle(&self, name: &str) {
        self.opened.with_dependent(|db, families| {
            if let Some(handle) = db.cf_handle(name) {
                families
                    .write()
                    .insert(name.into(), Arc::new(RocksFamily { db, handle }));
            }
        });
    }
}

impl RowStore for Rocks {
    fn path(&self) -> &Path {
        self.db().path()
    }

    fn families(&self) -> Vec<String> {
        known_families(&Options::default(), self.db().path())
    }

    fn family(&self, name: &str) -> Option<Arc<dyn Family<'_> + '_>> {
        let family = self
            .opened
            .with_dependent::<Option<Arc<RocksFamily<'_>>>>(|_, families| families.read().get(name).cloned())?;
        Some(family)
    }

    fn create_family(&self, name: &str) -> Result<()> {
        self.db()
            .create_cf(name, &family_options(&self.cache, self.memory_bytes))
            .map_err(failed)?;
        self.keep_handle(name);
        Ok(())
    }

    fn drop_family(&self, name: &str) -> Result<()> {
        self.opened
            .with_dependent(|_, families| _ = families.write().remove(name));
        self.db().drop_cf(name).map_err(failed)
    }

    fn setting(&self, key: &str) -> Result<Option<String>> {
        Ok(self
            .db()
            .get(key)
            .map_err(failed)?
            .map(|value| String::from_utf8_lossy(&value).into_owned()))
    }

    fn set(&self, key: &str, value: Option<&str>) -> Result<()> {
        let mut options = WriteOptions::default();
        options.set_sync(true);
        match value {
            Some(value) => self.db().put_opt(key, value, &options).map_err(failed),
            None => self.db().delete_opt(key, &options).map_err(failed),
        }
    }

    fn rewrite(&self, name: &str) -> Result<Vec<PathBuf>> {
        let family = self
            .db()
            .cf_handle(name)
            .ok_or_else(|| Error::State(format!("column family {name} is missing")))?;
        let files = self
            .db()
            .live_files()
            .map_err(failed)?
            .into_iter()
            .filter(|file| file.column_family_name == name);
        let old = files
            .map(|file| self.db().path().join(file.name.trim_start_matches('/')))
            .collect();

        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.db()
            .compact_range_cf_opt(&family, None::<&[u8]>, None::<&[u8]>, &options);
        Ok(old)
    }

    fn stats(&self) -> StateStats {
        let live = self
            .db()
            .live_files()
            .map(|files| files.iter().map(|file| file.size as u64).sum());
        StateStats {
            cache_bytes: self.cache.get_usage() as u64,
            buffer_bytes: self.buffers.get_usage() as u64,
            disk_bytes: live.unwrap_or_default(),
            is_stalled: self.db().property_int_value("rocksdb.is-write-stopped").ok().flatten() == Some(1),
        }
    }

    fn has_snapshots(&self) -> bool {
        self.db().property_int_value("rocksdb.num-snapshots").ok().flatten() != Some(0)
    }

    fn stop_background_work(&self) {
        self.db().cancel_all_background_work(false);
    }
}

struct RocksFamily<'s> {
    db: &'s Db,
    handle: Arc<BoundColumnFamily<'s>>,
}

impl Rows for RocksFamily<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self
            .db
            .get_pinned_cf(&self.handle, key)
            .map_err(failed)?
            .map(|value| value.to_vec()))
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>> {
        let mode = IteratorMode::From(start.max(prefix), Direction::Forward);
        let rows = self
            .db
            .iterator_cf_opt(&self.handle, range_options(prefix), mode)
            .take(limit);
        rows.map(|row| row.map(|(key, value)| (key.into(), value.into())).map_err(failed))
            .collect()
    }
}

impl<'s> Family<'s> for RocksFamily<'s> {
    fn write(&self, changes: Changes<'_, '_>, bytes: usize) -> Result<()> {
        let mut batch = WriteBatch::with_capacity_bytes(bytes);
        for (key, value) in changes {
            match value {
                Some(value) => batch.put_cf(&self.handle, key, value),
                None => batch.delete_cf(&self.handle, key),
            }
        }

        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(batch, &options).map_err(failed)
    }

    fn flush(&self) -> Result<()> {
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_cf_opt(&self.handle, &options).map_err(failed)
    }

    fn snapshot(&self) -> Box<dyn Snapshot + 's> {
        Box::new(RocksSnapshot {
            handle: self.handle.clone(),
            snapshot: self.db.snapshot(),
        })
    }

    fn is_vacant(&self, prefix: &[u8]) -> bool {
        let mut options = range_options(prefix);
        options.set_max_skippable_internal_keys(VACANCY_TOMBSTONES_MAX);
        let mut rows = self.db.raw_iterator_cf_opt(&self.handle, options);
        rows.seek(prefix);
        // An iterator that has hit the limit of deleted rows is invalid too, but reports an error.
        !rows.valid() && rows.status().is_ok()
    }

    fn rows_estimate(&self) -> u64 {
        self.db
            .property_int_value_cf(&self.handle, "rocksdb.estimate-num-keys")
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    fn is_behind(&self) -> Result<bool> {
        let number = |name| -> Result<u64> {
            let value = self.db.property_value_cf(&self.handle, name).map_err(failed)?;
            Ok(value.and_then(|value| value.parse().ok()).unwrap_or_default())
        };
        Ok(
            number("rocksdb.num-immutable-mem-table")? > 0
                || number("rocksdb.num-files-at-level0")? >= LEVEL0_FILES_MAX,
        )
    }
}

struct RocksSnapshot<'s> {
    handle: Arc<BoundColumnFamily<'s>>,
    snapshot: SnapshotWithThreadMode<'s, Db>,
}

impl Rows for RocksSnapshot<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.snapshot.get_cf(&self.handle, key).map_err(failed)
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>> {
        let mode = IteratorMode::From(start.max(prefix), Direction::Forward);
        let rows = self
            .snapshot
            .iterator_cf_opt(&self.handle, range_options(prefix), mode)
            .take(limit);
        rows.map(|row| row.map(|(key, value)| (key.into(), value.into())).map_err(failed))
            .collect()
    }
}

impl Snapshot for RocksSnapshot<'_> {
    fn rows_before(&self, end: &[u8]) -> CopiedRows<'_> {
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        options.fill_cache(false);
        options.set_readahead_size(COPY_READAHEAD_BYTES);
        let rows = self
            .snapshot
            .iterator_cf_opt(&self.handle, options, IteratorMode::Start);
        Box::new(rows.map(|row| row.map_err(failed)))
    }
}

fn is_btrfs(folder: &Path) -> bool {
    let existing = folder.ancestors().find(|folder| folder.exists());
    existing.is_some_and(|folder| rustix::fs::statfs(folder).is_ok_and(|found| found.f_type == BTRFS))
}

/// Options for an iterator that stops after the keys with `prefix`.
fn range_options(prefix: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    if let Some(end) = end_of(prefix) {
        options.set_iterate_upper_bound(end);
    }
    options.set_auto_readahead_size(false);
    options
}

/// The smallest key after all keys with `prefix`; `None` if there is no such key.
fn end_of(prefix: &[u8]) -> Option<Vec<u8>> {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return Some(end);
        }
    }
    None
}

/// Converts an error of RocksDB, and tells lost or damaged data from other failures.
fn failed(error: rocksdb::Error) -> Error {
    let kind = error.kind();
    let text = error.into_string();
    match kind {
        rocksdb::ErrorKind::Corruption => Error::CorruptState(text),
        rocksdb::ErrorKind::IOError if is_unreadable(&text) => Error::CorruptState(text),
        _ => Error::State(text),
    }
}

/// True for EIO on a read, which means lost data. RocksDB reports the errno and the operation only as text.
pub(super) fn is_unreadable(text: &str) -> bool {
    ["While pread", "While read"]
        .iter()
        .any(|reading| text.contains(reading))
        && text.contains("Input/output error")
}
