//! Slices whose objects are gone, and slices that have left a group: neither may keep a source needed for good.

use bytes::Bytes;
use metadata::wire::imports::hash_of_key;
use metadata::wire::sources::SourceState;
use multicast::Level;

use super::*;
use crate::history::{beat_after, switch_on};
use crate::sources::{adopt, copy, set_policy, set_state, used};
use crate::support::write_op;

fn unreadable(scene: &Scene, group: GroupId) -> Vec<BlobRef> {
    let answer = scene.cluster.read(group, &ReadOp::Unreadable);
    let Ok(ReadAnswer::Unreadable(slices)) = answer else {
        panic!("{answer:?}")
    };
    slices
}

/// The slices of an object that the first group has not given up.
fn needed_of(scene: &Scene, key: &str) -> Vec<BlobRef> {
    let mut all = Vec::new();
    let mut next_position = Some(Bytes::new());
    while let Some(position) = next_position {
        let keys = vec![hash_of_key(key)];
        let answer = scene.cluster.read(HERE, &ReadOp::Slices { keys, position });
        let Ok(ReadAnswer::Slices { slices, next }) = answer else {
            panic!("{answer:?}")
        };
        all.extend(slices);
        next_position = next;
    }
    all
}

fn report_gone(scene: &mut Scene) {
    scene.change(HERE, ImportChange::Gone(vec![FIRST.slice(0)]));
}

/// An import that history has seen, and whose source is being adopted.
fn with_history() -> Scene {
    let mut scene = Scene::new();
    switch_on(&mut scene.cluster, 100_000);
    scene.finish_ticks();
    scene.import(FIRST);
    beat_after(&mut scene.cluster, 2);
    set_state(&mut scene.cluster, HERE, SourceState::Adopting, 1).unwrap();
    scene.finish_ticks();
    scene
}

#[test]
fn file_is_unreadable_and_keeps_its_source_needed_until_the_object_returns() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    report_gone(&mut scene);
    assert_eq!(unreadable(&scene, HERE), [FIRST.slice(0)]);
    assert_eq!(
        set_state(&mut scene.cluster, HERE, SourceState::Removed, 1),
        refused(Errno::Busy)
    );

    scene.change(HERE, ImportChange::Returned(vec![FIRST.slice(0).id]));
    assert!(unreadable(&scene, HERE).is_empty());
    assert!(used(&scene.cluster, HERE).is_needed());
}

#[test]
fn replacement_or_copy_ends_a_report() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    report_gone(&mut scene);
    scene.import(SECOND);
    assert!(unreadable(&scene, HERE).is_empty());

    scene.change(HERE, ImportChange::Gone(vec![SECOND.slice(0)]));
    set_policy(&mut scene.cluster, HERE, &[1]);
    assert_eq!(copy(&mut scene.cluster, HERE, 1, None), 1);
    assert!(unreadable(&scene, HERE).is_empty());
}

#[test]
fn report_of_an_unknown_or_copied_slice_does_not_count() {
    let mut scene = Scene::new();
    report_gone(&mut scene);
    scene.import(FIRST);
    assert!(unreadable(&scene, HERE).is_empty());

    set_policy(&mut scene.cluster, HERE, &[1]);
    copy(&mut scene.cluster, HERE, 1, None);
    report_gone(&mut scene);
    assert!(unreadable(&scene, HERE).is_empty());
    assert_eq!(needed_of(&scene, "key"), [FIRST.slice(0)]);
}

#[test]
fn past_version_is_needed_until_its_object_is_reported() {
    let mut scene = with_history();
    scene.unlink();
    assert!(used(&scene.cluster, HERE).is_needed());
    assert_eq!(needed_of(&scene, "key"), [FIRST.slice(0)]);
    assert!(needed_of(&scene, "other").is_empty());

    report_gone(&mut scene);
    assert!(needed_of(&scene, "key").is_empty());
    assert!(unreadable(&scene, HERE).is_empty());
    set_policy(&mut scene.cluster, HERE, &[1]);
    assert!(scene.pending(HERE, &FIRST.slice(0)).is_empty());
    set_state(&mut scene.cluster, HERE, SourceState::Removed, 2).unwrap();
}

#[test]
fn reported_slice_is_given_up_when_its_file_is_replaced() {
    let mut scene = with_history();
    report_gone(&mut scene);
    assert_eq!(scene.adopting(HERE, FIRST), [0]);
    scene.import(SECOND);
    assert_eq!(adopt(&mut scene.cluster, HERE, None), 1);
    assert!(!used(&scene.cluster, HERE).is_needed());
}

#[test]
fn reported_slice_is_kept_while_a_copy_of_its_file_needs_it() {
    let mut scene = with_history();
    let other = scene.cluster.mkfile(S, ROOT, "copy");
    scene.submit(&write_op(other, FIRST.changes(false))).unwrap();
    report_gone(&mut scene);
    scene.unlink();
    assert_eq!(unreadable(&scene, HERE), [FIRST.slice(0)]);
    assert_eq!(scene.adopting(HERE, FIRST), [0]);
}

#[test]
fn restored_past_version_is_needed_and_unreadable_again() {
    let mut scene = with_history();
    scene.unlink();
    report_gone(&mut scene);
    let restored = scene.cluster.mkfile(S, ROOT, "restored");
    scene.submit(&write_op(restored, FIRST.changes(false))).unwrap();
    assert!(used(&scene.cluster, HERE).is_needed());
    assert_eq!(unreadable(&scene, HERE), [FIRST.slice(0)]);
    assert_eq!(scene.adopting(HERE, FIRST), [0]);
}

#[test]
fn departed_slice_blocks_the_removal_only_below_level_9() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    scene.move_file();
    report_gone(&mut scene);
    assert!(unreadable(&scene, HERE).is_empty());
    assert_eq!(used(&scene.cluster, HERE).departed, 1);
    assert_eq!(
        set_state(&mut scene.cluster, THERE, SourceState::Removed, 1),
        refused(Errno::Busy)
    );

    let mut older = scene.cluster.clone();
    older.level = Level(8);
    assert_eq!(
        set_state(&mut older, HERE, SourceState::Removed, 1),
        refused(Errno::Busy)
    );
    set_state(&mut scene.cluster, HERE, SourceState::Removed, 1).unwrap();
    scene.cluster.check();
}
