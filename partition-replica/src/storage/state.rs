//! The groups' states in RocksDB: one database per node, one column family per group. Nothing else names RocksDB.
//!
//! RocksDB's own log is off: every write carries the applied index, so after a crash a group's column family is some
//! earlier state, whole, and the write-ahead log is replayed from its index. Therefore the log may be cut only below
//! [`GroupState::flushed_index`]. For the same reason rows need not go to RocksDB at once, see [`pending`].

mod copy;
mod family;
mod pending;

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use metadata::rows::keys::{FOREIGN_KIND_MIN, is_missed_once};
use metadata::rows::store::{Row, Store, WriteSet};
use multicast::ids::{GroupId, LogIndex};
use parking_lot::{Mutex, RwLock};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use rocksdb::{
    BottommostLevelCompaction, BoundColumnFamily, Cache as BlockCache, ColumnFamilyDescriptor, CompactOptions,
    DBWithThreadMode, Direction, FlushOptions, IteratorMode, MultiThreaded, Options, ReadOptions,
    SnapshotWithThreadMode, WriteBatch, WriteBufferManager, WriteOptions,
};

pub use copy::{CopiedRows, StagedState};
use family::{block_cache, family_name, family_options, is_of_group, known_families, live_family, pointer};
use pending::PendingRows;

use crate::error::{Error, ErrorClass, Result};

type Db = DBWithThreadMode<MultiThreaded>;

/// Unflushed writes get the memory budget divided by this.
const BUFFER_SHARE: usize = 3;
/// The row cache gets the memory budget divided by this. With it, executing a command seldom asks RocksDB.
const ROWS_SHARE: usize = 4;
/// The log entries between two looks for kinds of rows of which the state has none.
const SURVEY_ENTRIES: u64 = 50_000;
/// Such a look gives up on a kind with more deleted rows.
const SURVEY_TOMBSTONES_MAX: u64 = 256;

const OPEN_FILES_MAX: i32 = 256;
/// The magic number of Btrfs in statfs(2).
const BTRFS: rustix::fs::FsWord = 0x9123_683e;

/// Key prefix of the ordering state.
const ORDER: u8 = 0x40;
/// Key prefix of replica-local rows.
const META: u8 = 0xf0;
const APPLIED: &[u8] = &[META, 1];
const CHARTER: &[u8] = &[META, 2];
const QUARANTINE: &[u8] = &[META, 3];

const _: () = assert!(ORDER >= FOREIGN_KIND_MIN && META >= FOREIGN_KIND_MIN);

/// The states of a node's groups.
pub struct StateDb {
    db: Arc<Db>,
    cache: BlockCache,
    buffers: WriteBufferManager,
    row_cache_bytes: usize,
    memory_bytes: usize,
}

/// The state store's statistics.
#[derive(Clone, Copy, Debug, Default)]
pub struct StateStats {
    /// Block cache.
    pub cache_bytes: u64,
    /// Write buffers.
    pub buffer_bytes: u64,
    /// Files on disk.
    pub disk_bytes: u64,
    /// RocksDB is stalling all writes until compactions or flushes catch up.
    pub is_stalled: bool,
}

impl StateDb {
    /// Opens the database and a column family for each of `groups`, of which there may be as many as `groups_max`
    /// later.
    pub fn open(folder: &Path, groups: &[GroupId], groups_max: usize, memory_bytes: usize) -> Result<StateDb> {
        let row_cache_bytes = memory_bytes / ROWS_SHARE / groups_max.max(1);
        let blocks = memory_bytes - memory_bytes / ROWS_SHARE;
        let cache = block_cache(blocks);
        // Charged to the cache, so that both together stay within the setting.
        let buffers =
            WriteBufferManager::new_write_buffer_manager_with_cache(memory_bytes / BUFFER_SHARE, false, cache.clone());
        // Closing must not flush by itself: an orderly shutdown does so within its time, and a node that is dropped in
        // a test must lose what a crash would lose.
        let mut given = "avoid_flush_during_shutdown=true".to_owned();
        if is_btrfs(folder) {
            // Btrfs never frees preallocated space that stays unused.
            given.push_str(";allow_fallocate=false");
        }
        let mut options = Options::default().get_options_from_string(given).map_err(failed)?;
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
        let families = known_families(&options, folder)
            .into_iter()
            .chain(groups.iter().map(|&group| family_name(group)))
            .collect::<std::collections::BTreeSet<_>>()
            .into_iter()
            .map(|name| ColumnFamilyDescriptor::new(name, family_options(&cache, memory_bytes)));
        let db = Db::open_cf_descriptors(&options, folder, families).map_err(failed)?;
        let db = StateDb { db: Arc::new(db), cache, buffers, row_cache_bytes, memory_bytes };
        let known = known_families(&options, folder);
        groups.iter().try_for_each(|&group| db.drop_leftovers(group, &known))?;
        Ok(db)
    }

    /// Opens a stopped node's database for reading only.
    pub fn open_read_only(folder: &Path, memory_bytes: usize) -> Result<StateDb> {
        let cache = block_cache(memory_bytes / 2);
        let buffers = WriteBufferManager::new_write_buffer_manager_with_cache(1 << 20, false, cache.clone());
        let mut options = Options::default();
        options.set_max_open_files(OPEN_FILES_MAX);
        let families = known_families(&options, folder).into_iter();
        let families = families.map(|name| ColumnFamilyDescriptor::new(name, family_options(&cache, memory_bytes)));
        let db = Db::open_cf_descriptors_read_only(&options, folder, families, false).map_err(failed)?;
        Ok(StateDb { db: Arc::new(db), cache, buffers, row_cache_bytes: memory_bytes / ROWS_SHARE, memory_bytes })
    }

    /// True if the group has a column family.
    pub fn has(&self, group: GroupId) -> bool {
        live_family(&self.db, group).is_ok_and(|name| self.db.cf_handle(&name).is_some())
    }

    /// Creates the group's column family if it is missing.
    pub fn add(&self, group: GroupId) -> Result<()> {
        let name = live_family(&self.db, group)?;
        if self.db.cf_handle(&name).is_none() {
            self.db.create_cf(&name, &family_options(&self.cache, self.memory_bytes)).map_err(failed)?;
        }
        Ok(())
    }

    /// Deletes all of a group's data, including unfinished copies.
    pub fn remove(&self, group: GroupId) -> Result<()> {
        let known = known_families(&Options::default(), self.db.path());
        for name in known.iter().filter(|name| is_of_group(name, group)) {
            if self.db.cf_handle(name).is_some() {
                self.db.drop_cf(name).map_err(failed)?;
            }
        }
        let mut options = WriteOptions::default();
        options.set_sync(true);
        self.db.delete_opt(pointer(group), &options).map_err(failed)
    }

    /// Drops unfinished copies and replaced states.
    fn drop_leftovers(&self, group: GroupId, known: &[String]) -> Result<()> {
        let live = live_family(&self.db, group)?;
        for name in known.iter().filter(|name| is_of_group(name, group) && **name != live) {
            self.db.drop_cf(name).map_err(failed)?;
        }
        Ok(())
    }

    /// One group's state.
    pub fn group(&self, group: GroupId) -> Result<GroupState> {
        let state = GroupState {
            db: self.db.clone(),
            family: Arc::new(RwLock::new(live_family(&self.db, group)?)),
            flushing: Arc::default(),
            family_settings: (self.cache.clone(), self.memory_bytes),
            group,
            flushed: Arc::new(AtomicU64::new(0)),
            rows: Arc::new(Cache::with_weighter(
                (self.row_cache_bytes / 200).max(64),
                self.row_cache_bytes as u64,
                RowWeight,
            )),
            pending: Arc::default(),
            damage: Arc::default(),
            refused: Arc::default(),
        };
        let applied = state.applied_index()?;
        // The write buffers are still empty, so everything readable is on disk.
        state.flushed.store(applied.0, Ordering::Release);
        Ok(state)
    }

    /// Current statistics.
    #[must_use]
    pub fn stats(&self) -> StateStats {
        let live = self.db.live_files().map(|files| files.iter().map(|file| file.size as u64).sum());
        StateStats {
            cache_bytes: self.cache.get_usage() as u64,
            buffer_bytes: self.buffers.get_usage() as u64,
            disk_bytes: live.unwrap_or_default(),
            is_stalled: self.db.property_int_value("rocksdb.is-write-stopped").ok().flatten() == Some(1),
        }
    }

    /// True if any group has a [`ReadView`] open.
    pub fn has_read_views(&self) -> bool {
        self.db.property_int_value("rocksdb.num-snapshots").ok().flatten() != Some(0)
    }

    /// Cancels flushes and compactions, so that the process can exit at once.
    pub fn stop_background_work(&self) {
        self.db.cancel_all_background_work(false);
    }
}

fn is_btrfs(folder: &Path) -> bool {
    let existing = folder.ancestors().find(|folder| folder.exists());
    existing.is_some_and(|folder| rustix::fs::statfs(folder).is_ok_and(|found| found.f_type == BTRFS))
}

/// One group's state. Clones are handles.
#[derive(Clone)]
pub struct GroupState {
    db: Arc<Db>,
    /// The name of the live column family; it changes when a copy is installed.
    family: Arc<RwLock<String>>,
    /// Held while a column family is flushed, so that none is dropped meanwhile.
    flushing: Arc<Mutex<()>>,
    /// The block cache and memory budget for new column families.
    family_settings: (BlockCache, usize),
    group: GroupId,
    flushed: Arc<AtomicU64>,
    /// Recently read rows; `pending` takes precedence.
    rows: Arc<RowCache>,
    pending: Arc<RwLock<PendingRows>>,
    /// The first corruption found by any thread.
    damage: Arc<OnceLock<String>>,
    /// The first error from writing pending rows to RocksDB.
    refused: Arc<OnceLock<String>>,
}

impl std::fmt::Debug for GroupState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "GroupState({})", self.group)
    }
}

impl GroupState {
    /// Reads a row through the cache. Absence is cached too, since some missing rows are looked up constantly.
    fn row(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        if let Some(value) = self.pending.read().get(key) {
            return Ok(value);
        }
        if let Some(value) = self.rows.get(key) {
            return Ok(value);
        }
        let row = self.db.get_pinned_cf(&self.family()?, key).map_err(failed)?;
        let value = row.map(|value| value.to_vec());
        if value.is_some() || !is_missed_once(key) {
            self.rows.insert(key.into(), value.clone());
        }
        Ok(value)
    }

    /// Opens a read view of the current state. The caller excludes writers during the call.
    pub fn read_view(&self) -> Result<ReadView<'_>> {
        self.write_pending()?;
        Ok(ReadView { family: self.family()?, read_view: self.db.snapshot() })
    }

    /// The estimated number of rows.
    pub fn rows_estimate(&self) -> u64 {
        let estimate = self.family().map(|family| self.db.property_int_value_cf(&family, "rocksdb.estimate-num-keys"));
        estimate.ok().and_then(|estimate| estimate.ok().flatten()).unwrap_or_default()
    }

    /// All rows of the ordering state.
    pub fn order_rows(&self) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let mut rows = self.range(&[ORDER], &[ORDER], usize::MAX)?;
        for (key, _) in &mut rows {
            key.remove(0);
        }
        Ok(rows)
    }

    fn range(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        // Usually no pending row has the prefix: an unlink, for example, scans the sessions, which seldom change.
        if self.pending.read().may_have(prefix) {
            self.write_pending()?;
        }
        let mode = IteratorMode::From(start.max(prefix), Direction::Forward);
        let rows = self.db.iterator_cf_opt(&self.family()?, range_options(prefix), mode).take(limit);
        rows.map(|row| row.map(|(key, value)| (key.into(), value.into())).map_err(failed)).collect()
    }

    /// Writes a batch's changes atomically with its applied index. They are not durable before a flush. The caller
    /// excludes readers during the call.
    pub fn write(&self, namespace: WriteSet, order: &[(Vec<u8>, Option<Vec<u8>>)], applied: LogIndex) -> Result<()> {
        let mut pending = self.pending.write();
        pending.put_all(namespace, order, applied);
        if !pending.is_enough() {
            return Ok(());
        }

        self.write_out(&mut pending)?;
        if applied >= pending.next_survey {
            pending.next_survey = LogIndex(applied.0.saturating_add(SURVEY_ENTRIES));
            pending.vacant_kinds = self.vacant_kinds()?;
        }
        Ok(())
    }

    /// A bit for each kind of the namespace's rows that RocksDB has none of.
    fn vacant_kinds(&self) -> Result<u64> {
        let family = self.family()?;
        let is_vacant = |kind: &u8| {
            let mut options = range_options(&[*kind]);
            options.set_max_skippable_internal_keys(SURVEY_TOMBSTONES_MAX);
            let mut rows = self.db.raw_iterator_cf_opt(&family, options);
            rows.seek([*kind]);
            !rows.valid() && rows.status().is_ok()
        };
        Ok((0..FOREIGN_KIND_MIN).filter(is_vacant).map(|kind| 1_u64 << kind).sum())
    }

    /// Writes all pending rows to RocksDB.
    fn write_pending(&self) -> Result<()> {
        // Check under the read lock first: usually nothing is pending, or other readers are checking too.
        if self.pending.read().is_empty() { Ok(()) } else { self.write_out(&mut self.pending.write()) }
    }

    /// Records a failure for [`GroupState::check`]. No data is lost, but the node should stop before requests pile up.
    fn write_out(&self, pending: &mut PendingRows) -> Result<()> {
        self.record_damage(self.try_write_out(pending)).inspect_err(|error| {
            let _known_already = self.refused.set(match error {
                Error::State(why) => why.clone(),
                other => other.to_string(),
            });
        })
    }

    fn try_write_out(&self, pending: &mut PendingRows) -> Result<()> {
        let Some(applied) = pending.applied() else { return Ok(()) };
        // Inserting in key order is faster.
        let mut rows: Vec<_> = pending.rows().collect();
        rows.sort_unstable_by_key(|(key, _)| *key);
        self.write_batch(WriteBatch::with_capacity_bytes(pending.batch_bytes()), rows.into_iter(), applied)?;
        for (key, value) in pending.take() {
            if key.first() != Some(&ORDER) {
                // Update only cached rows: most new files are not read again soon and would evict others.
                let _unless_known = self.rows.replace(key, value, true);
            }
        }
        Ok(())
    }

    fn write_batch<'r>(
        &self,
        mut batch: WriteBatch,
        rows: impl Iterator<Item = (&'r [u8], Option<&'r [u8]>)>,
        applied: LogIndex,
    ) -> Result<()> {
        let family = self.family()?;
        for (key, value) in rows {
            match value {
                Some(value) => batch.put_cf(&family, key, value),
                None => batch.delete_cf(&family, key),
            }
        }
        batch.put_cf(&family, APPLIED, applied.0.to_le_bytes());
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.write_opt(batch, &options).map_err(failed)
    }

    /// Writes a group's initial rows and charter. Durable on return; nothing may be logged before.
    pub fn found(&self, namespace: WriteSet, charter: &[u8]) -> Result<()> {
        let mut batch = WriteBatch::default();
        batch.put_cf(&self.family()?, CHARTER, charter);
        let rows = namespace.iter().map(|(key, value)| (key.as_slice(), value.as_deref()));
        self.write_batch(batch, rows, LogIndex::ZERO)?;
        // Some of these rows are cached as absent.
        self.rows.clear();
        self.pending.write().vacant_kinds = 0;
        self.flush_now()
    }

    /// The group's founding settings; `None` before its first start.
    pub fn charter(&self) -> Result<Option<Vec<u8>>> {
        self.db.get_cf(&self.family()?, CHARTER).map_err(failed)
    }

    /// Marks the state as quarantined, with the reason. Durable on return.
    pub fn quarantine(&self, why: &str) -> Result<()> {
        self.write_pending()?;
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        self.db.put_cf_opt(&self.family()?, QUARANTINE, why, &options).map_err(failed)?;
        self.flush_now()
    }

    /// The reason for the state's quarantine, if any.
    pub fn quarantined(&self) -> Result<Option<String>> {
        let row = self.db.get_cf(&self.family()?, QUARANTINE).map_err(failed)?;
        Ok(row.map(|why| String::from_utf8_lossy(&why).into_owned()))
    }

    /// The log index that the rows reflect.
    pub fn applied_index(&self) -> Result<LogIndex> {
        self.write_pending()?;
        let Some(row) = self.db.get_pinned_cf(&self.family()?, APPLIED).map_err(failed)? else {
            return Ok(LogIndex::ZERO);
        };
        let index: [u8; 8] = row[..].try_into().map_err(|_| self.damaged("the applied index is not a number"))?;
        Ok(LogIndex(u64::from_le_bytes(index)))
    }

    /// The index up to which the state is durable without the log.
    #[must_use]
    pub fn flushed_index(&self) -> LogIndex {
        LogIndex(self.flushed.load(Ordering::Acquire))
    }

    /// Flushes the state and waits. All changes up to `applied` must have been written.
    pub fn flush(&self, applied: LogIndex) -> Result<()> {
        if applied <= self.flushed_index() {
            return Ok(());
        }
        self.write_pending()?;
        self.flush_now()?;
        self.flushed.fetch_max(applied.0, Ordering::AcqRel);
        Ok(())
    }

    fn flush_now(&self) -> Result<()> {
        let _flushing = self.flushing.lock();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        self.db.flush_cf_opt(&self.family()?, &options).map_err(failed)
    }

    /// Writes all rows into new files, without those that are deleted or replaced. Returns the old files: RocksDB does
    /// not say whether it has succeeded, and removes them once nothing reads them.
    pub fn rewrite(&self) -> Result<Vec<PathBuf>> {
        self.write_pending()?;
        self.flush_now()?;
        let name = self.family.read().clone();
        let files = self.db.live_files().map_err(failed)?.into_iter().filter(|file| file.column_family_name == name);
        let old = files.map(|file| self.db.path().join(file.name.trim_start_matches('/'))).collect();
        let mut options = CompactOptions::default();
        options.set_exclusive_manual_compaction(false);
        options.set_bottommost_level_compaction(BottommostLevelCompaction::ForceOptimized);
        self.db.compact_range_cf_opt(&self.family()?, None::<&[u8]>, None::<&[u8]>, &options);
        Ok(old)
    }

    /// Returns `result`, recording any corruption so that the replica's thread sees it and stops the node.
    pub fn record_damage<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error) = &result
            && error.class() == ErrorClass::Corrupt
        {
            tracing::error!(group = %self.group, %error, "the state is damaged; the node will stop");
            let _known_already = self.damage.set(match error {
                Error::CorruptState(why) => why.clone(),
                other => other.to_string(),
            });
        }
        result
    }

    /// Fails if any thread has found corruption or failed to write.
    pub fn check(&self) -> Result<()> {
        let damaged = self.damage.get().map(|why| Error::CorruptState(why.clone()));
        damaged.or_else(|| self.refused.get().map(|why| Error::State(why.clone()))).map_or(Ok(()), Err)
    }

    /// Discards the pending rows of a removed replica, so that a remaining reader does not write them.
    pub fn end(&self) {
        self.pending.write().clear();
    }

    /// The error for inconsistent rows.
    #[must_use]
    pub fn damaged(&self, problem: impl Into<String>) -> Error {
        Error::DamagedState { group: self.group, problem: problem.into() }
    }

    fn family(&self) -> Result<Arc<BoundColumnFamily<'_>>> {
        self.db.cf_handle(&self.family.read()).ok_or_else(|| self.damaged("the group's column family is missing"))
    }
}

impl Store for GroupState {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, metadata::error::Error> {
        self.row(key).map_err(store_failed)
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, metadata::error::Error> {
        self.range(prefix, start, limit).map_err(store_failed)
    }
}

/// A group's state as it was at one index.
pub struct ReadView<'s> {
    family: Arc<BoundColumnFamily<'s>>,
    read_view: SnapshotWithThreadMode<'s, Db>,
}

impl Store for ReadView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, metadata::error::Error> {
        self.read_view.get_cf(&self.family, key).map_err(|error| store_failed(failed(error)))
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, metadata::error::Error> {
        let mode = IteratorMode::From(start.max(prefix), Direction::Forward);
        let rows = self.read_view.iterator_cf_opt(&self.family, range_options(prefix), mode).take(limit);
        let row = |(key, value): (Box<[u8]>, Box<[u8]>)| (key.into(), value.into());
        rows.map(|found| found.map(row).map_err(|error| store_failed(failed(error)))).collect()
    }
}

fn range_options(prefix: &[u8]) -> ReadOptions {
    let mut options = ReadOptions::default();
    if let Some(end) = end_of(prefix) {
        options.set_iterate_upper_bound(end);
    }
    options.set_auto_readahead_size(false);
    options
}

fn store_failed(error: Error) -> metadata::error::Error {
    match error {
        Error::CorruptState(why) => metadata::Error::StoreCorrupt(why),
        error => metadata::Error::StoreFailed(error.to_string()),
    }
}

/// The smallest key after all keys with `prefix`.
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

/// Weighs a cached row by its approximate size in bytes.
#[derive(Clone)]
struct RowWeight;

impl Weighter<Vec<u8>, Option<Vec<u8>>> for RowWeight {
    fn weight(&self, key: &Vec<u8>, value: &Option<Vec<u8>>) -> u64 {
        (key.capacity() + value.as_ref().map_or(0, Vec::capacity) + 96) as u64
    }
}

type RowCache = Cache<Vec<u8>, Option<Vec<u8>>, RowWeight>;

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
fn is_unreadable(text: &str) -> bool {
    ["While pread", "While read"].iter().any(|reading| text.contains(reading)) && text.contains("Input/output error")
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod damage;

#[cfg(test)]
mod measure;
