//! Tests that damage to the RocksDB files of a replica's state is reported as an error, and never returns a wrong
//! value.

#![allow(clippy::unwrap_used)]

use std::fs;

use super::*;
use crate::storage::rocks::is_unreadable;

const GROUP: GroupId = GroupId(1);

/// Writes 2,000 rows and flushes them to a table file. The database is opened for at most 1 group, with 16 MiB of
/// memory.
fn fill(folder: &Path) {
    let db = StateDb::open(folder, &[GROUP], 1, 16 << 20).unwrap();
    let state = db.group(GROUP).unwrap();
    for number in 0..2000u32 {
        let row = (number.to_be_bytes().to_vec(), Some(vec![number as u8; 100]));
        state
            .write(WriteSet::from([row]), &[], LogIndex(u64::from(number) + 1))
            .unwrap();
    }
    state.flush(LogIndex(2000)).unwrap();
    db.stop_background_work();
}

/// Reads and counts all rows.
fn rows(folder: &Path) -> Result<usize> {
    let db = StateDb::open(folder, &[GROUP], 1, 16 << 20)?;
    let state = db.group(GROUP)?;
    let mut found = 0;
    for number in 0..2000u32 {
        let value = state.row(&number.to_be_bytes())?;
        found += usize::from(value.is_some());
        assert!(
            value.is_none_or(|value| value == vec![number as u8; 100]),
            "another value than was written"
        );
    }
    Ok(found)
}

#[test]
fn flipped_bit_in_a_table_is_an_error_with_advice() {
    let folder = tempfile::tempdir().unwrap();
    fill(folder.path());
    let tables = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().path());
    let mut tables = tables.filter(|path| path.extension().is_some_and(|end| end == "sst"));
    let table = tables.next().unwrap();
    let good = fs::read(&table).unwrap();
    let mut errors = 0;
    for part in 1..10 {
        let mut bad = good.clone();
        bad[good.len() * part / 10] ^= 0x10;
        fs::write(&table, bad).unwrap();
        let Err(error) = rows(folder.path()).map(|found| assert_eq!(found, 2000)) else {
            continue;
        };
        errors += 1;
        assert_eq!(error.class(), crate::error::ErrorClass::Corrupt, "{error}");
        assert!(error.to_string().contains("keep this node stopped"), "{error}");
    }
    assert!(errors > 0);

    fs::write(&table, &good[..good.len() / 2]).unwrap();
    assert!(rows(folder.path()).is_err(), "half a table");
    fs::write(&table, good).unwrap();
    assert_eq!(rows(folder.path()).unwrap(), 2000);
}

/// Reads the rows as a state transfer to another replica does: from a read view, not through the replica's own reads.
#[test]
fn damage_that_a_reader_meets_is_known_to_the_replica() {
    let folder = tempfile::tempdir().unwrap();
    fill(folder.path());
    let mut tables = fs::read_dir(folder.path()).unwrap().map(|entry| entry.unwrap().path());
    let table = tables
        .find(|path| path.extension().is_some_and(|end| end == "sst"))
        .unwrap();
    let good = fs::read(&table).unwrap();
    let mut met = 0;
    for part in 1..10 {
        let mut bad = good.clone();
        bad[good.len() * part / 10] ^= 0x10;
        fs::write(&table, bad).unwrap();
        let Ok(db) = StateDb::open(folder.path(), &[GROUP], 1, 16 << 20) else {
            continue;
        };
        let Ok(state) = db.group(GROUP) else { continue };
        let handle = state.clone();
        let failed = state
            .read_view()
            .unwrap()
            .all_rows()
            .map(|row| state.record_damage(row))
            .any(|row| row.is_err());
        let known = handle.check();
        assert_eq!(known.is_err(), failed);
        if let Err(error) = known {
            assert_eq!(error.class(), crate::error::ErrorClass::Corrupt);
            assert_eq!(
                error.to_string().matches("the state store is damaged").count(),
                1,
                "{error}"
            );
            met += 1;
        }
    }
    assert!(met > 0);
}

#[test]
fn malformed_applied_index_is_refused() {
    let folder = tempfile::tempdir().unwrap();
    let db = StateDb::open(folder.path(), &[GROUP], 1, 16 << 20).unwrap();
    let state = db.group(GROUP).unwrap();
    for bytes in [&b""[..], b"1234567", b"123456789"] {
        state
            .family()
            .unwrap()
            .write(&mut [(APPLIED, Some(bytes))].into_iter(), 0)
            .unwrap();
        assert!(matches!(state.applied_index(), Err(Error::DamagedState { .. })));
    }
}

#[test]
fn read_error_counts_as_damage_but_a_full_disk_does_not() {
    let told = |text: &str| is_unreadable(text);
    assert!(told(
        "IO error: While pread offset 4096 len 8192: /data/state/000012.sst: Input/output error"
    ));
    assert!(!told(
        "IO error: No space left on device: While appending to file: /data/state/000012.sst"
    ));
    assert!(!told(
        "IO error: While fdatasync: /data/state/000012.sst: Input/output error"
    ));
    assert!(!told(
        "IO error: While open a file for random read: /data/state/000012.sst: Too many open files"
    ));
}
