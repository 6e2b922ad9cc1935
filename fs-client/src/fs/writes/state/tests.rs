#![allow(clippy::unwrap_used)]

use metadata::wire::op::FsOp;
use metadata::wire::types::BlobRange;
use metadata::wire::types::BlobRef;
use multicast::ids::GroupId;

use super::*;

type State = WriteState<&'static str>;

const BLOB: BlobId = BlobId {
    origin: 0,
    writer: 1,
    sequence: 1,
};

fn write(state: &mut State, offset: u64, bytes: &[u8]) -> bool {
    state.try_write(
        Write {
            offset,
            bytes,
            append: false,
            kill_privileges: false,
        },
        Instant::now(),
    )
}

fn append(state: &mut State, bytes: &[u8]) -> bool {
    state.try_write(
        Write {
            offset: 0,
            bytes,
            append: true,
            kill_privileges: false,
        },
        Instant::now(),
    )
}

/// A file whose flush of "old" has just begun. The writer was unprivileged.
fn flushing(append: bool) -> (State, Delivery) {
    let mut state = State::default();
    assert!(state.try_write(
        Write {
            offset: 0,
            bytes: b"old",
            append,
            kill_privileges: true
        },
        Instant::now()
    ));
    let delivery = state.begin_flush().unwrap();
    (state, delivery)
}

fn uploaded(state: &mut State, mut delivery: Delivery) -> Delivery {
    state.note_upload(BLOB);
    delivery.segments[0].data = Data::Blob(BlobRange::from(BlobRef::new(BLOB, 3, 0)));
    Delivery { sent: 1, ..delivery }
}

/// Ends a flush whose update with [`BLOB`] is rejected, unless its result is success or no answer.
fn send(state: &mut State, delivery: Delivery, result: Result<(), Failure>) -> Vec<BlobId> {
    let mut delivery = uploaded(state, delivery);
    state.mark_sent(&mut delivery);
    if matches!(result, Err(Failure::Retry(_) | Failure::Dropped(_))) {
        state.mark_rejected(&mut delivery);
    }
    finish(state, delivery, result)
}

fn finish(state: &mut State, delivery: Delivery, result: Result<(), Failure>) -> Vec<BlobId> {
    state.finish_flush(delivery, result, Instant::now())
}

fn retry() -> Result<(), Failure> {
    Err(Failure::Retry(Errno::EIO))
}

fn no_answer() -> Result<(), Failure> {
    Err(Failure::InDoubt(
        Errno::ETIMEDOUT,
        Arc::new(Update::new(FsOp::ReserveNumbers { home: GroupId::GLOBAL })),
    ))
}

/// The uncommitted writes as a reader sees them, with dots for gaps.
fn content(state: &State) -> String {
    let overlay = state.overlay(0, 100);
    let mut content = vec![b'.'; overlay.end as usize];
    for part in overlay.parts {
        let Overlay::Bytes(offset, bytes) = part else {
            panic!("not in memory")
        };
        content[offset as usize..][..bytes.len()].copy_from_slice(&bytes);
    }
    String::from_utf8(content).unwrap()
}

#[test]
fn writes_and_appends_exclude_each_other_until_the_file_is_clean() {
    let (mut state, delivery) = flushing(false);
    assert!(!append(&mut state, b"a"));
    finish(&mut state, delivery, Ok(()));
    assert!(!state.is_dirty() && state.begin_flush().is_none());
    assert!(append(&mut state, b"a") && !write(&mut state, 0, b"w"));
    let delivery = state.begin_flush().unwrap();
    assert!(!write(&mut state, 0, b"w"));
    finish(&mut state, delivery, Ok(()));
    assert!(write(&mut state, 0, b"w") && !append(&mut state, b"a"));
}

#[test]
fn newer_writes_win_over_the_batch_and_survive_every_result() {
    let dropped = Err(Failure::Dropped(Errno::ENOSPC));
    for (result, left) in [
        (Ok(()), "..NEW"),
        (dropped, "..NEW"),
        (retry(), "olNEW"),
        (no_answer(), "olNEW"),
    ] {
        let (mut state, delivery) = flushing(false);
        assert!(write(&mut state, 2, b"NEW"));
        assert_eq!(content(&state), "olNEW");
        finish(&mut state, Delivery { sent: 1, ..delivery }, result);
        assert_eq!(content(&state), left);
    }
}

#[test]
fn retried_writes_keep_their_blobs_and_still_clear_set_id_bits() {
    let (mut state, delivery) = flushing(false);
    assert!(send(&mut state, delivery, retry()).is_empty());
    let again = state.begin_flush().unwrap();
    assert_eq!((again.blobs(), again.kill_privileges), (vec![BLOB], true));
}

#[test]
fn retried_appends_come_before_newer_ones_and_give_up_their_blob() {
    let (mut state, delivery) = flushing(true);
    assert!(append(&mut state, b"new"));
    assert_eq!(send(&mut state, delivery, retry()), [BLOB]);
    assert_eq!(state.buffered_appends(), b"oldnew");
    assert_eq!(state.size(10), 16);
}

#[test]
fn appends_are_not_shown_to_readers_while_the_metadata_may_have_them() {
    let (mut state, mut delivery) = flushing(true);
    let before = state.version();
    state.mark_sent(&mut delivery);
    assert!(state.waiting_appends().is_none() && state.version() != before);
    state.mark_rejected(&mut delivery);
    assert_eq!(state.waiting_appends().unwrap(), "old");
}

#[test]
fn appends_in_doubt_count_as_memory_and_are_not_flushed_twice() {
    let (mut state, delivery) = flushing(true);
    assert_eq!(state.memory_bytes(), 0);
    assert!(send(&mut state, delivery, no_answer()).is_empty());
    assert_eq!((state.memory_bytes(), state.waiting_appends()), (3, None));
    assert!(append(&mut state, b"new"));
    for result in [no_answer(), Ok(())] {
        let (_, delivery) = state.in_doubt().unwrap();
        assert!(delivery.at == WriteAt::End && delivery.kill_privileges);
        finish(&mut state, delivery, result);
    }
    assert_eq!(state.waiting_appends().unwrap(), "new");
}

#[test]
fn only_the_segments_of_the_unanswered_update_are_in_doubt() {
    let mut state = State::default();
    assert!(write(&mut state, 0, b"a") && write(&mut state, 2, b"b") && write(&mut state, 4, b"c"));
    let mut delivery = state.begin_flush().unwrap();
    // The first update is committed, the second unanswered, the third never sent.
    delivery.segments.remove(0);
    finish(&mut state, Delivery { sent: 1, ..delivery }, no_answer());
    assert_eq!(content(&state), "..b.c");
    let (_, delivery) = state.in_doubt().unwrap();
    finish(&mut state, delivery, Ok(()));
    assert_eq!(content(&state), "....c");
}

#[test]
fn unanswered_create_leaves_the_data_buffered() {
    let (mut state, delivery) = flushing(true);
    finish(&mut state, delivery, no_answer());
    assert!(!append(&mut state, b"a") && !write(&mut state, 0, b"w"));
    let (_, delivery) = state.in_doubt().unwrap();
    assert!(delivery.segments.is_empty());
    finish(&mut state, delivery, Ok(()));
    assert_eq!(state.buffered_appends(), b"old");
    assert!(state.begin_flush().unwrap().kill_privileges);
}

#[test]
fn unanswered_create_makes_an_empty_file_dirty() {
    let mut state = State::default();
    finish(&mut state, Delivery::empty(), no_answer());
    assert!(state.is_due(Duration::ZERO, Instant::now()));
    assert!(!append(&mut state, b"a") && write(&mut state, 0, b"w"));
}

#[test]
fn loss_is_passed_on_once() {
    let (mut state, delivery) = flushing(false);
    assert_eq!(send(&mut state, delivery, Err(Failure::Dropped(Errno::ENOSPC))), [BLOB]);
    assert!(!state.is_dirty());
    assert_eq!([state.take_loss(), state.take_loss()], [Some(Errno::ENOSPC), None]);
}

#[test]
fn writes_are_settled_by_the_flush_that_has_taken_them() {
    for (result, settled) in [
        (Ok(()), 1),
        (Err(Failure::Dropped(Errno::EIO)), 1),
        (retry(), 0),
        (no_answer(), 0),
    ] {
        let (mut state, delivery) = flushing(false);
        assert!(write(&mut state, 2, b"NEW"));
        finish(&mut state, Delivery { sent: 1, ..delivery }, result);
        assert_eq!((state.counts().accepted, state.counts().settled), (2, settled));
    }
}

#[test]
fn flush_that_outlives_the_last_handle_gives_up_its_blobs_only_if_it_is_rejected() {
    for (result, unused) in [(Ok(()), vec![]), (retry(), vec![BLOB]), (no_answer(), vec![])] {
        let (mut state, delivery) = flushing(false);
        assert!(write(&mut state, 3, b"new") && state.close().is_empty() && !write(&mut state, 0, b"w"));
        assert_eq!(content(&state), "old");
        assert_eq!(send(&mut state, delivery, result), unused);
        assert!(state.is_closed() && !state.is_unsaved());
    }
}

#[test]
fn close_gives_up_buffered_blobs_but_none_in_doubt() {
    for (result, unused) in [(retry(), vec![BLOB]), (no_answer(), vec![])] {
        let (mut state, delivery) = flushing(false);
        send(&mut state, delivery, result);
        assert_eq!(state.close(), unused);
        assert!(!state.is_dirty() && state.in_doubt().is_none());
    }
}

#[test]
fn background_flush_waits_for_a_running_one_and_after_a_failure() {
    let (mut state, delivery) = flushing(false);
    assert!(write(&mut state, 3, b"new"));
    let period = Duration::from_secs(5);
    let later = Instant::now() + period;
    assert!(!state.is_due(period, later));
    finish(&mut state, delivery, retry());
    assert!(state.is_due(period, later));
    state.postpone(later);
    assert!(!state.is_due(period, later) && state.is_due(period, later + period));
}

#[test]
fn draft_ends_once_and_a_refusal_stays() {
    let mut state = State::default();
    state.begin_draft("name");
    assert!(state.is_unsaved() && !state.is_dirty());
    assert_eq!(state.end_draft(), Some("name"));
    state.refuse(Errno::EACCES);
    assert_eq!((state.end_draft(), state.refusal()), (None, Some(Errno::EACCES)));
}
