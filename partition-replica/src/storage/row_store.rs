//! The interface to the database of sorted rows that holds the groups' states.
//!
//! RocksDB implements it, unless a simulator takes its place. A *column family* is a separate key space in the
//! database.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use metadata::rows::store::Row;

use crate::error::Result;

/// Opens or creates the database in a directory, with at least these column families.
pub type Open = fn(&Path, &[String]) -> Result<Arc<dyn RowStore>>;
/// Keys with their new values. `None` deletes the row.
pub type Changes<'i, 'r> = &'i mut dyn Iterator<Item = (&'r [u8], Option<&'r [u8]>)>;
/// The keys and values that are read for a copy of a group's state.
pub type CopiedRows<'s> = Box<dyn Iterator<Item = Result<(Box<[u8]>, Box<[u8]>)>> + 's>;

/// If set, opens databases in place of RocksDB.
pub(super) static SIMULATED: OnceLock<Open> = OnceLock::new();

/// Makes this process open its databases with `open` instead of RocksDB. The `globalfs` program never calls this. Later
/// calls change nothing.
pub fn simulate(open: Open) {
    SIMULATED.get_or_init(|| open);
}

/// The state store's statistics.
#[derive(Clone, Copy, Debug, Default)]
pub struct StateStats {
    /// The memory used by the block cache.
    pub cache_bytes: u64,
    /// The memory used by write buffers.
    pub buffer_bytes: u64,
    /// The size of the table files on disk.
    pub disk_bytes: u64,
    /// RocksDB is stalling all writes until compactions or flushes catch up.
    pub is_stalled: bool,
}

/// A node's database: named column families, and a few settings.
pub trait RowStore: Send + Sync {
    /// The database's directory.
    fn path(&self) -> &Path;
    /// The names of all column families.
    fn families(&self) -> Vec<String>;
    /// A column family, if it exists. The handle stays readable after `drop_family`. Never waits for the disk.
    fn family(&self, name: &str) -> Option<Arc<dyn Family<'_> + '_>>;
    /// Creates an empty column family. Durable on return.
    fn create_family(&self, name: &str) -> Result<()>;
    /// Deletes a column family. Durable on return.
    fn drop_family(&self, name: &str) -> Result<()>;
    /// Reads a setting.
    fn setting(&self, key: &str) -> Result<Option<String>>;
    /// Writes or deletes a setting. Durable on return.
    fn set(&self, key: &str, value: Option<&str>) -> Result<()>;
    /// Compacts a flushed column family into new files, and returns the paths of the old files.
    fn rewrite(&self, name: &str) -> Result<Vec<PathBuf>>;
    /// Current statistics.
    fn stats(&self) -> StateStats;
    /// True while any [`Snapshot`] exists.
    fn has_snapshots(&self) -> bool;
    /// Cancels flushes and compactions.
    fn stop_background_work(&self);
}

/// Sorted rows.
pub trait Rows {
    /// The value of a key.
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>>;
    /// The first `limit` rows with this prefix, from the key `start` on.
    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<Row>>;
}

/// A column family. After a crash it has the rows of its last flush, or those after some later write.
pub trait Family<'s>: Rows {
    /// Applies the changes atomically. `bytes` is an estimate of their size, or zero.
    fn write(&self, changes: Changes<'_, '_>, bytes: usize) -> Result<()>;
    /// Makes all writes durable.
    fn flush(&self) -> Result<()>;
    /// A view of the present rows, which later writes do not change.
    fn snapshot(&self) -> Box<dyn Snapshot + 's>;
    /// True only if no key has this prefix. False also if it would take long to find that out.
    fn is_vacant(&self, prefix: &[u8]) -> bool;
    /// The estimated number of rows.
    fn rows_estimate(&self) -> u64;
    /// True while the backlog of flushes or compactions is so large that further writes would stall all families.
    fn is_behind(&self) -> Result<bool>;
}

/// A column family's rows at one point in time.
pub trait Snapshot: Rows {
    /// All rows before the key `end`, without filling any cache.
    fn rows_before(&self, end: &[u8]) -> CopiedRows<'_>;
}
