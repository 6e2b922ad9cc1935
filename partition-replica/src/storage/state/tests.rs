//! What a state keeps, across writes, crashes and copies.

#![allow(clippy::unwrap_used)]

use bytes::Bytes;

use super::*;

const GROUP: GroupId = GroupId(3);

fn open(folder: &Path) -> (StateDb, GroupState) {
    let db = StateDb::open(folder, &[GROUP], 1, 16 << 20).unwrap();
    let state = db.group(GROUP).unwrap();
    (db, state)
}

fn put(state: &GroupState, key: &[u8], value: &[u8], applied: u64) {
    let rows = WriteSet::from([(key.to_vec(), Some(value.to_vec()))]);
    state
        .write(rows, &[(key.to_vec(), Some(value.to_vec()))], LogIndex(applied))
        .unwrap();
}

#[test]
fn kind_without_rows_is_not_looked_up_until_a_write_or_a_copy_brings_one() {
    let folder = tempfile::tempdir().unwrap();
    let (_db, state) = open(folder.path());
    let numbered = |at: u32| [&[7][..], &at.to_be_bytes()].concat();
    state
        .found((0..2000).map(|at| (numbered(at), Some(vec![1]))).collect(), b"founding")
        .unwrap();
    state
        .write((0..1999).map(|at| (numbered(at), None)).collect(), &[], LogIndex(1))
        .unwrap();
    assert_eq!(state.pending.read().vacant_kinds, !(1 << 7));
    assert_eq!(
        state.row(&numbered(1999)).unwrap(),
        Some(vec![1]),
        "it lies behind many deleted rows"
    );

    put(&state, &[8], b"written", 2);
    state.flush(LogIndex(2)).unwrap();
    assert_eq!(state.row(&[8]).unwrap().unwrap(), b"written");

    let staged = state.stage().unwrap();
    staged
        .put(&[(Bytes::from_static(&[9]), Bytes::from_static(b"copied"))])
        .unwrap();
    staged.finish(&[], b"founding", LogIndex(3)).unwrap();
    state.replace_by(&staged).unwrap();
    assert_eq!(state.row(&[9]).unwrap().unwrap(), b"copied");
}

#[test]
fn fast_state_transfer_is_throttled_until_merged() {
    let folder = tempfile::tempdir().unwrap();
    let (_db, state) = open(folder.path());
    let staged = state.stage().unwrap();
    assert!(!staged.is_behind().unwrap());
    let value = Bytes::from(
        (0..64_u32 << 10)
            .flat_map(|at| at.wrapping_mul(0x9e37_79b9).to_le_bytes())
            .collect::<Vec<_>>(),
    );
    // RocksDB flushes beside, so that it may have caught up when it is asked.
    let was_behind = (0..400_u32).any(|at| {
        staged
            .put(&[(Bytes::copy_from_slice(&at.to_be_bytes()), value.clone())])
            .unwrap();
        staged.is_behind().unwrap()
    });
    assert!(was_behind);
    let begun = std::time::Instant::now();
    while staged.is_behind().unwrap() {
        assert!(begun.elapsed() < test_tier::HANG, "compaction never catches up");
        std::thread::sleep(std::time::Duration::from_millis(5));
    }
}

#[test]
fn copy_takes_the_place_of_a_state_in_one_step_or_not_at_all() {
    let folder = tempfile::tempdir().unwrap();
    let get = |state: &GroupState, key: &[u8]| Store::get(state, key).unwrap();
    let stage = |state: &GroupState, applied: u64| {
        let staged = state.stage().unwrap();
        staged
            .put(&[(Bytes::from_static(b"new"), Bytes::from(applied.to_string()))])
            .unwrap();
        staged
            .finish(
                &[(b"m".to_vec(), Some(b"order".to_vec()))],
                b"founding",
                LogIndex(applied),
            )
            .unwrap();
        staged
    };
    {
        let (_db, state) = open(folder.path());
        put(&state, b"old", b"1", 3);
        state.flush(LogIndex(3)).unwrap();
        state.quarantine("it differs").unwrap();
        let _half_made = stage(&state, 8);
    }
    {
        let (_db, state) = open(folder.path());
        assert_eq!((get(&state, b"old"), get(&state, b"new")), (Some(b"1".to_vec()), None));
        assert_eq!(
            state.db.family("group-3-1").map(|_| ()),
            None,
            "the partial column family is gone"
        );
        for (applied, family) in [(9, "group-3-1"), (12, "group-3-2")] {
            let before = state.read_view().unwrap();
            state.replace_by(&stage(&state, applied)).unwrap();
            state.drop_replaced().unwrap();
            assert_eq!(
                (get(&state, b"old"), get(&state, b"new")),
                (None, Some(applied.to_string().into()))
            );
            assert_eq!(*state.family.read(), family);
            assert_eq!(
                (state.flushed_index(), state.applied_index().unwrap()),
                (LogIndex(applied), LogIndex(applied))
            );
            assert_eq!(
                state.quarantined().unwrap(),
                None,
                "the mark went with the state that it was about"
            );
            // Who reads what was replaced goes on to do so.
            assert_eq!(Store::get(&before, b"old").unwrap().is_some(), applied == 9);
            put(&state, b"later", b"2", applied + 1);
            state.flush(LogIndex(applied + 1)).unwrap();
        }
    }
    let (_db, state) = open(folder.path());
    assert_eq!(get(&state, b"new"), Some(b"12".to_vec()));
    assert_eq!(get(&state, b"later"), Some(b"2".to_vec()));
    assert_eq!(state.founding_record().unwrap(), Some(b"founding".to_vec()));
    assert!(
        state
            .order_rows()
            .unwrap()
            .contains(&(b"m".to_vec(), b"order".to_vec()))
    );
    let rows: Vec<_> = state
        .read_view()
        .unwrap()
        .all_rows()
        .map(|row| row.unwrap().0)
        .collect();
    assert!(
        rows.len() >= 3 && rows.iter().all(|key| !GroupState::is_own_key(key)),
        "{rows:?}"
    );
}

#[test]
fn quarantine_outlives_a_crash() {
    let folder = tempfile::tempdir().unwrap();
    let (db, state) = open(folder.path());
    put(&state, b"a", b"1", 1);
    assert_eq!(state.quarantined().unwrap(), None);
    state.quarantine("it differs").unwrap();
    db.stop_background_work();
    drop((db, state));
    let (_db, state) = open(folder.path());
    assert_eq!(state.quarantined().unwrap().unwrap(), "it differs");
    assert_eq!(state.order_rows().unwrap().len(), 1);
}

#[test]
fn state_unflushed_is_lost_together_with_its_index() {
    let folder = tempfile::tempdir().unwrap();
    let (db, state) = open(folder.path());
    put(&state, b"a", b"1", 1);
    state.flush(LogIndex(1)).unwrap();
    put(&state, b"b", b"2", 2);
    assert_eq!(state.flushed_index(), LogIndex(1));
    assert_eq!(state.get(b"b").unwrap().unwrap(), b"2");
    db.stop_background_work();
    drop((state, db));
    let (_db, state) = open(folder.path());
    assert_eq!(state.applied_index().unwrap(), LogIndex(1));
    assert_eq!(state.flushed_index(), LogIndex(1));
    assert_eq!(state.get(b"a").unwrap().unwrap(), b"1");
    assert_eq!(state.get(b"b").unwrap(), None);
    assert_eq!(state.order_rows().unwrap(), [(b"a".to_vec(), b"1".to_vec())]);
}

#[test]
fn rows_written_replace_rows_in_memory() {
    let folder = tempfile::tempdir().unwrap();
    let (_db, state) = open(folder.path());
    put(&state, b"a", b"1", 1);
    put(&state, b"a", b"2", 2);
    assert_eq!(state.get(b"a").unwrap().unwrap(), b"2");
    state
        .write(WriteSet::from([(b"a".to_vec(), None)]), &[], LogIndex(3))
        .unwrap();
    assert_eq!(state.get(b"a").unwrap(), None);
}

/// Pending or written out, in memory or in a table: reads see the last write.
#[test]
fn rows_pending_hide_those_in_tables() {
    let folder = tempfile::tempdir().unwrap();
    let (_db, state) = open(folder.path());
    put(&state, b"a", b"old", 1);
    put(&state, b"b", b"old", 2);
    state.flush(LogIndex(2)).unwrap();
    state.rows.clear();
    put(&state, b"a", b"new", 3);
    state
        .write(WriteSet::from([(b"b".to_vec(), None)]), &[], LogIndex(4))
        .unwrap();
    assert!(!state.pending.read().is_empty());
    assert_eq!(
        (state.get(b"a").unwrap(), state.get(b"b").unwrap()),
        (Some(b"new".to_vec()), None)
    );
    let read_view = state.read_view().unwrap();
    assert!(state.pending.read().is_empty());
    assert_eq!(
        (read_view.get(b"a").unwrap(), read_view.get(b"b").unwrap()),
        (Some(b"new".to_vec()), None)
    );
    put(&state, b"b", b"again", 5);
    assert_eq!(state.scan(b"b", b"", 9).unwrap(), [(b"b".to_vec(), b"again".to_vec())]);
    assert_eq!(state.applied_index().unwrap(), LogIndex(5));
    assert_eq!(read_view.get(b"b").unwrap(), None);
}

#[test]
fn many_rows_are_written_out_by_themselves() {
    let folder = tempfile::tempdir().unwrap();
    let (_db, state) = open(folder.path());
    let mut written_out = 0;
    for at in 1..=5_000_u64 {
        put(&state, &at.to_be_bytes(), b"value", at);
        written_out += usize::from(state.pending.read().is_empty());
    }
    assert!((5..100).contains(&written_out), "{written_out}");
    for at in 1..=5_000_u64 {
        assert_eq!(state.get(&at.to_be_bytes()).unwrap(), Some(b"value".to_vec()));
    }
}

#[test]
fn founding_is_visible_to_earlier_readers() {
    let folder = tempfile::tempdir().unwrap();
    let (_db, state) = open(folder.path());
    assert_eq!(state.get(b"volume").unwrap(), None);
    state
        .found(WriteSet::from([(b"volume".to_vec(), Some(b"1".to_vec()))]), b"founding")
        .unwrap();
    assert_eq!(state.get(b"volume").unwrap(), Some(b"1".to_vec()));
}

#[test]
fn rows_pending_go_with_the_state_that_they_belong_to() {
    let folder = tempfile::tempdir().unwrap();
    let (_db, state) = open(folder.path());
    put(&state, b"old", b"1", 3);
    let staged = state.stage().unwrap();
    staged.finish(&[], b"founding", LogIndex(9)).unwrap();
    let before = state.family.read().clone();
    std::thread::scope(|scope| {
        // Somebody is writing out.
        let pending = state.pending.write();
        let replacing = scope.spawn(|| state.replace_by(&staged).unwrap());
        while !replacing.is_finished() && state.db.setting(&pointer(GROUP)).unwrap().is_none() {
            std::thread::yield_now();
        }
        std::thread::sleep(std::time::Duration::from_millis(20));
        assert_eq!(*state.family.read(), before);
        drop(pending);
    });
    assert_eq!(
        (state.get(b"old").unwrap(), state.applied_index().unwrap()),
        (None, LogIndex(9))
    );
    put(&state, b"new", b"1", 10);
    state.end();
    state.read_view().unwrap();
    assert_eq!(
        state.applied_index().unwrap(),
        LogIndex(9),
        "a removed state writes nothing"
    );
}

#[test]
fn refused_rows_stay_visible_to_readers() {
    let folder = tempfile::tempdir().unwrap();
    let (db, state) = open(folder.path());
    put(&state, b"a", b"1", 1);
    state.check().unwrap();
    db.remove(GROUP).unwrap();
    state.read_view().map(drop).unwrap_err();
    assert_eq!(state.get(b"a").unwrap(), Some(b"1".to_vec()));
    state.check().unwrap_err();
}

#[test]
fn scan_stays_within_prefix_start_and_limit() {
    let folder = tempfile::tempdir().unwrap();
    let (_db, state) = open(folder.path());
    for key in [&b"a"[..], b"b1", b"b2", b"b3", b"c"] {
        put(&state, key, key, 1);
    }
    let keys = |prefix: &[u8], start: &[u8], limit| {
        let rows = state.scan(prefix, start, limit).unwrap();
        rows.into_iter()
            .map(|(key, _)| String::from_utf8(key).unwrap())
            .collect::<Vec<_>>()
    };
    assert_eq!(keys(b"b", b"", 9), ["b1", "b2", "b3"]);
    assert_eq!(keys(b"b", b"b2", 9), ["b2", "b3"]);
    assert_eq!(keys(b"b", b"b2", 1), ["b2"]);
    assert_eq!(keys(b"b", b"c", 9), [""; 0]);
}

#[test]
fn hot_blocks_stay_cached_with_full_write_buffers() {
    let folder = tempfile::tempdir().unwrap();
    let db = StateDb::open(folder.path(), &[GROUP], 1, 64 << 20).unwrap();
    let state = db.group(GROUP).unwrap();
    let key = |number: u64| number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes().to_vec();
    let put = |from: u64, to: u64| {
        for number in from..to {
            let value = number.to_le_bytes().repeat(64);
            state
                .write(WriteSet::from([(key(number), Some(value))]), &[], LogIndex(number + 1))
                .unwrap();
        }
        state.write_pending().unwrap();
    };
    // Some tables, then all that write buffers may take.
    put(0, 30_000);
    state.flush(LogIndex(30_000)).unwrap();
    put(30_000, 45_000);
    rocksdb::perf::set_perf_stats(rocksdb::perf::PerfStatsLevel::EnableCount);
    let read = || {
        let mut context = rocksdb::perf::PerfContext::default();
        context.reset();
        state.rows.clear();
        for number in (0..30_000).step_by(50) {
            assert!(state.row(&key(number)).unwrap().is_some());
        }
        context.metric(rocksdb::perf::PerfMetric::BlockReadCount)
    };
    let (first, second) = (read(), read());
    assert!(first > 0, "nothing was read from tables");
    assert_eq!(second, 0, "of {first} blocks");
}
