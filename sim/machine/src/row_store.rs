//! Sorted maps in place of RocksDB.
//!
//! Writes stay in memory until a flush writes the whole column family into one file. As with RocksDB, a crash leaves
//! the rows of the last flush, and the rows go with a directory that is copied or removed.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;
use parking_lot::Mutex;
use partition_replica::row_store::{Changes, CopiedRows, Family, RowStore, Rows, Snapshot, StateStats};
use partition_replica::{Error, Result};

const FAMILY_SUFFIX: &str = ".rows";

type Map = BTreeMap<Bytes, Bytes>;

struct Database {
    folder: PathBuf,
    families: Mutex<BTreeMap<String, Table>>,
    /// Counts the live snapshots: each holds a clone of this `Arc`.
    snapshots: Arc<()>,
}

/// A column family. Its map is copied on write while a snapshot shares it.
#[derive(Clone)]
struct Table {
    file: PathBuf,
    rows: Arc<Mutex<Arc<Map>>>,
}

/// Loads the column families in `folder`, and creates those of `wanted` that are missing.
pub fn open(folder: &Path, wanted: &[String]) -> Result<Arc<dyn RowStore>> {
    fs::create_dir_all(folder).map_err(failed)?;
    let mut families = BTreeMap::new();
    for entry in fs::read_dir(folder).map_err(failed)?.flatten() {
        if let Some(name) = entry.file_name().to_string_lossy().strip_suffix(FAMILY_SUFFIX) {
            let rows = postcard::from_bytes(&fs::read(entry.path()).map_err(failed)?).map_err(failed)?;
            families.insert(
                name.to_owned(),
                Table {
                    file: entry.path(),
                    rows: Arc::new(Mutex::new(Arc::new(rows))),
                },
            );
        }
    }

    let database = Database {
        folder: folder.into(),
        families: Mutex::new(families),
        snapshots: Arc::default(),
    };
    for name in wanted.iter().filter(|name| database.family(name).is_none()) {
        database.create_family(name)?;
    }
    Ok(Arc::new(database))
}

fn failed(error: impl ToString) -> Error {
    Error::State(error.to_string())
}

impl Table {
    fn save(&self) -> Result<()> {
        fs::write(&self.file, postcard::to_vec(&**self.rows.lock()).map_err(failed)?).map_err(failed)
    }
}

impl RowStore for Database {
    fn path(&self) -> &Path {
        &self.folder
    }

    fn families(&self) -> Vec<String> {
        self.families.lock().keys().cloned().collect()
    }

    fn family(&self, name: &str) -> Option<Arc<dyn Family<'_> + '_>> {
        Some(Arc::new(Handle {
            database: self,
            table: self.families.lock().get(name)?.clone(),
        }))
    }

    fn create_family(&self, name: &str) -> Result<()> {
        let table = Table {
            file: self.folder.join(format!("{name}{FAMILY_SUFFIX}")),
            rows: Arc::default(),
        };
        self.families.lock().insert(name.into(), table.clone());
        table.save()
    }

    fn drop_family(&self, name: &str) -> Result<()> {
        let table = self
            .families
            .lock()
            .remove(name)
            .ok_or_else(|| failed(format!("no column family {name}")))?;
        fs::remove_file(table.file).map_err(failed)
    }

    fn setting(&self, key: &str) -> Result<Option<String>> {
        match fs::read_to_string(self.folder.join(key)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            value => value.map(Some).map_err(failed),
        }
    }

    fn set(&self, key: &str, value: Option<&str>) -> Result<()> {
        match value {
            Some(value) => fs::write(self.folder.join(key), value).map_err(failed),
            None if self.setting(key)?.is_some() => fs::remove_file(self.folder.join(key)).map_err(failed),
            None => Ok(()),
        }
    }

    /// There are no old files to return: the preceding flush has overwritten the family's only file.
    fn rewrite(&self, _: &str) -> Result<Vec<PathBuf>> {
        Ok(Vec::new())
    }

    fn stats(&self) -> StateStats {
        StateStats::default()
    }

    fn has_snapshots(&self) -> bool {
        Arc::strong_count(&self.snapshots) > 1
    }

    fn stop_background_work(&self) {}
}

struct Handle<'s> {
    database: &'s Database,
    table: Table,
}

impl Handle<'_> {
    fn view(&self) -> View {
        View {
            rows: self.table.rows.lock().clone(),
            _counted: self.database.snapshots.clone(),
        }
    }
}

impl Rows for Handle<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        self.view().get(key)
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        self.view().scan(prefix, start, limit)
    }
}

impl<'s> Family<'s> for Handle<'s> {
    fn write(&self, changes: Changes<'_, '_>, _: usize) -> Result<()> {
        let mut shared = self.table.rows.lock();
        let rows = Arc::make_mut(&mut shared);
        for (key, value) in changes {
            match value {
                Some(value) => rows.insert(Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)),
                None => rows.remove(key),
            };
        }
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        self.table.save()
    }

    fn snapshot(&self) -> Box<dyn Snapshot + 's> {
        Box::new(self.view())
    }

    fn is_vacant(&self, prefix: &[u8]) -> bool {
        self.scan(prefix, prefix, 1).is_ok_and(|rows| rows.is_empty())
    }

    fn rows_estimate(&self) -> u64 {
        self.table.rows.lock().len() as u64
    }

    fn is_behind(&self) -> Result<bool> {
        Ok(false)
    }
}

/// A snapshot of one column family.
struct View {
    rows: Arc<Map>,
    /// A clone of `Database::snapshots`.
    _counted: Arc<()>,
}

impl Rows for View {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>> {
        Ok(self.rows.get(key).map(|value| value.to_vec()))
    }

    fn scan(&self, prefix: &[u8], start: &[u8], limit: usize) -> Result<Vec<(Vec<u8>, Vec<u8>)>> {
        let rows = self
            .rows
            .range::<[u8], _>((Bound::Included(start.max(prefix)), Bound::Unbounded));
        let wanted = rows.take_while(|(key, _)| key.starts_with(prefix)).take(limit);
        Ok(wanted.map(|(key, value)| (key.to_vec(), value.to_vec())).collect())
    }
}

impl Snapshot for View {
    fn rows_before(&self, end: &[u8]) -> CopiedRows<'_> {
        let rows = self.rows.range::<[u8], _>((Bound::Unbounded, Bound::Excluded(end)));
        Box::new(rows.map(|(key, value)| Ok((key[..].into(), value[..].into()))))
    }
}
