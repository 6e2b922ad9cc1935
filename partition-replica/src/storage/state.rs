//! The groups' states in RocksDB: one database per node, one column family per group.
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

pub use copy::StagedState;
use family::{family_name, is_of_group, live_family, pointer};
use pending::PendingRows;

use super::rocks::Rocks;
use super::row_store::{CopiedRows, Family, RowStore, SIMULATED, Snapshot, StateStats};
use crate::error::{Error, ErrorClass, Result};

/// The row cache gets the memory budget divided by this. With it, executing a command seldom asks RocksDB.
const ROWS_SHARE: usize = 4;
/// The least number of log entries between two searches for the kinds of rows of which the state has none. A row's
/// *kind* is the first byte of its key; a read of such a kind needs no lookup.
const SURVEY_ENTRIES: u64 = 50_000;

/// Key prefix of the ordering state.
const ORDER: u8 = 0x40;
/// Key prefix of replica-local rows.
const META: u8 = 0xf0;
const APPLIED: &[u8] = &[META, 1];
const FOUNDING_RECORD: &[u8] = &[META, 2];
const QUARANTINE: &[u8] = &[META, 3];

const _: () = assert!(ORDER >= FOREIGN_KIND_MIN && META >= FOREIGN_KIND_MIN);

/// The states of a node's groups.
pub struct StateDb {
    db: Arc<dyn RowStore>,
    row_cache_bytes: usize,
}

impl StateDb {
    /// Opens the database and a column family for each of `groups`, of which there may be as many as `groups_max`
    /// later.
    pub fn open(folder: &Path, groups: &[GroupId], groups_max: usize, memory_bytes: usize) -> Result<StateDb> {
        let row_cache_bytes = memory_bytes / ROWS_SHARE / groups_max.max(1);
        let families = Vec::from_iter(groups.iter().map(|&group| family_name(group)));
        let db = match SIMULATED.get() {
            Some(open) => open(folder, &families)?,
            None => Arc::new(Rocks::open(
                folder,
                families,
                memory_bytes - memory_bytes / ROWS_SHARE,
                memory_bytes,
            )?),
        };

        let known = db.families();
        let db = StateDb { db, row_cache_bytes };
        groups.iter().try_for_each(|&group| db.drop_leftovers(group, &known))?;
        Ok(db)
    }

    /// Opens a stopped node's database for reading only.
    pub fn open_read_only(folder: &Path, memory_bytes: usize) -> Result<StateDb> {
        let db = match SIMULATED.get() {
            Some(open) => open(folder, &[])?,
            None => Arc::new(Rocks::open_read_only(folder, memory_bytes)?),
        };
        Ok(StateDb {
            db,
            row_cache_bytes: memory_bytes / ROWS_SHARE,
        })
    }

    /// True if the group has a column family.
    pub fn has(&self, group: GroupId) -> bool {
        live_family(&*self.db, group).is_ok_and(|name| self.db.family(&name).is_some())
    }

    /// Creates the group's column family if it is missing.
    pub fn add(&self, group: GroupId) -> Result<()> {
        let name = live_family(&*self.db, group)?;
        if self.db.family(&name).is_none() {
            self.db.create_family(&name)?;
        }
        Ok(())
    }

    /// Deletes all of a group's data, including unfinished copies.
    pub fn remove(&self, group: GroupId) -> Result<()> {
        let known = self.db.families();
        for name in known.iter().filter(|name| is_of_group(name, group)) {
            if self.db.family(name).is_some() {
                self.db.drop_family(name)?;
            }
        }
        self.db.set(&pointer(group), None)
    }

    /// Drops unfinished copies and replaced states.
    fn drop_leftovers(&self, group: GroupId, known: &[String]) -> Result<()> {
        let live = live_family(&*self.db, group)?;
        for name in known.iter().filter(|name| is_of_group(name, group) && **name != live) {
            self.db.drop_family(name)?;
        }
        Ok(())
    }

    /// One group's state.
    pub fn group(&self, group: GroupId) -> Result<GroupState> {
        let state = GroupState {
            db: self.db.clone(),
            family: Arc::new(RwLock::new(live_family(&*self.db, group)?)),
            flushing: Arc::default(),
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
        self.db.stats()
    }

    /// True if any group has a [`ReadView`] open.
    pub fn has_read_views(&self) -> bool {
        self.db.has_snapshots()
    }

    /// Cancels flushes and compactions, so that the process can exit at once.
    pub fn stop_background_work(&self) {
        self.db.stop_background_work();
    }
}

/// One group's state. Clones are handles.
#[derive(Clone)]
pub struct GroupState {
    db: Arc<dyn RowStore>,
    /// The name of the live column family; it changes when a copy is installed.
    family: Arc<RwLock<String>>,
    /// Held while a column family is flushed, so that none is dropped meanwhile.
    flushing: Arc<Mutex<()>>,
    group: GroupId,
    /// The log index up to which the state is durable without the log.
    flushed: Arc<AtomicU64>,
    /// Recently read rows; `pending` takes precedence.
    rows: Arc<RowCache>,
    /// Rows that are applied, but not yet written to RocksDB.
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
        let value = self.family()?.get(key)?;
        // Do not cache the absence of a row, such as a new name, that is usually missed only just before it is written.
        if value.is_some() || !is_missed_once(key) {
            self.rows.insert(key.into(), value.clone());
        }
        Ok(value)
    }

    /// Opens a read view of the current state. The caller excludes writers during the call.
    pub fn read_view(&self) -> Result<ReadView<'_>> {
        self.write_pending()?;
        Ok(ReadView(self.family()?.snapshot()))
    }

    /// The estimated number of rows.
    pub fn rows_estimate(&self) -> u64 {
        self.family().map_or(0, |family| family.rows_estimate())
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
        self.family()?.scan(prefix, start, limit)
    }

    /// Writes a batch's changes, to the namespace and to the ordering state, atomically with its applied index. They
    /// are not durable before a flush. The caller excludes readers during the call.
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
        Ok((0..FOREIGN_KIND_MIN)
            .filter(|kind| family.is_vacant(&[*kind]))
            .map(|kind| 1_u64 << kind)
            .sum())
    }

    /// Writes all pending rows to RocksDB.
    fn write_pending(&self) -> Result<()> {
        // Check under the read lock first: usually nothing is pending, or other readers are checking too.
        if self.pending.read().is_empty() {
            Ok(())
        } else {
            self.write_out(&mut self.pending.write())
        }
    }

    /// Writes the pending rows, and records a failure for [`GroupState::check`]. A failure loses no data, but the node
    /// should stop before requests pile up.
    fn write_out(&self, pending: &mut PendingRows) -> Result<()> {
        self.record_damage(self.try_write_out(pending)).inspect_err(|error| {
            let _known_already = self.refused.set(match error {
                Error::State(why) => why.clone(),
                other => other.to_string(),
            });
        })
    }

    fn try_write_out(&self, pending: &mut PendingRows) -> Result<()> {
        let Some(applied) = pending.applied() else {
            return Ok(());
        };
        // Inserting in key order is faster.
        let mut rows: Vec<_> = pending.rows().collect();
        rows.sort_unstable_by_key(|(key, _)| *key);
        self.write_batch(pending.batch_bytes(), rows.into_iter(), applied)?;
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
        bytes: usize,
        rows: impl Iterator<Item = (&'r [u8], Option<&'r [u8]>)>,
        applied: LogIndex,
    ) -> Result<()> {
        let applied = applied.0.to_le_bytes();
        // The cast shortens the rows' lifetime to that of `applied`.
        let rows = rows.map(|row| row as (&[u8], Option<&[u8]>));
        self.family()?
            .write(&mut rows.chain([(APPLIED, Some(&applied[..]))]), bytes)
    }

    /// Writes a group's initial rows and founding record. Durable on return; nothing may be logged before.
    pub fn found(&self, namespace: WriteSet, founding_record: &[u8]) -> Result<()> {
        let rows = namespace.iter().map(|(key, value)| (key.as_slice(), value.as_deref()));
        self.write_batch(
            0,
            rows.chain([(FOUNDING_RECORD, Some(founding_record))]),
            LogIndex::ZERO,
        )?;
        // Some of these rows are cached as absent.
        self.rows.clear();
        self.pending.write().vacant_kinds = 0;
        self.flush_now()
    }

    /// The group's founding settings; `None` before its first start.
    pub fn founding_record(&self) -> Result<Option<Vec<u8>>> {
        self.family()?.get(FOUNDING_RECORD)
    }

    /// Marks the state as quarantined, with the reason. Durable on return.
    pub fn quarantine(&self, why: &str) -> Result<()> {
        self.write_pending()?;
        self.family()?
            .write(&mut [(QUARANTINE, Some(why.as_bytes()))].into_iter(), 0)?;
        self.flush_now()
    }

    /// The reason for the state's quarantine, if any.
    pub fn quarantined(&self) -> Result<Option<String>> {
        let row = self.family()?.get(QUARANTINE)?;
        Ok(row.map(|why| String::from_utf8_lossy(&why).into_owned()))
    }

    /// The log index that the rows reflect.
    pub fn applied_index(&self) -> Result<LogIndex> {
        self.write_pending()?;
        let Some(row) = self.family()?.get(APPLIED)? else {
            return Ok(LogIndex::ZERO);
        };
        let index: [u8; 8] = row[..]
            .try_into()
            .map_err(|_| self.damaged("the applied index is not a number"))?;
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
        self.family()?.flush()
    }

    /// Writes all rows into new files, without those that are deleted or replaced. Returns the old files: RocksDB does
    /// not say whether it has succeeded, and removes them once nothing reads them.
    pub fn rewrite(&self) -> Result<Vec<PathBuf>> {
        self.write_pending()?;
        self.flush_now()?;
        let name = self.family.read().clone();
        self.db.rewrite(&name)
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
        damaged
            .or_else(|| self.refused.get().map(|why| Error::State(why.clone())))
            .map_or(Ok(()), Err)
    }

    /// Discards the pending rows of a removed replica, so that a remaining reader does not write them.
    pub fn end(&self) {
        self.pending.write().clear();
    }

    /// The error for inconsistent rows.
    #[must_use]
    pub fn damaged(&self, problem: impl Into<String>) -> Error {
        Error::DamagedState {
            group: self.group,
            problem: problem.into(),
        }
    }

    fn family(&self) -> Result<Arc<dyn Family<'_> + '_>> {
        self.db
            .family(&self.family.read())
            .ok_or_else(|| self.damaged("the group's column family is missing"))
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
pub struct ReadView<'s>(Box<dyn Snapshot + 's>);

impl Store for ReadView<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, metadata::error::Error> {
        self.0.get(key).map_err(store_failed)
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>, metadata::error::Error> {
        self.0.scan(prefix, start, limit).map_err(store_failed)
    }
}

fn store_failed(error: Error) -> metadata::error::Error {
    match error {
        Error::CorruptState(why) => metadata::Error::StoreCorrupt(why),
        error => metadata::Error::StoreFailed(error.to_string()),
    }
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

#[cfg(test)]
mod tests;

#[cfg(test)]
mod damage;

#[cfg(test)]
mod measure;
