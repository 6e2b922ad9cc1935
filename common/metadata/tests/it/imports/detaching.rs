//! Only an unchanged import depends on its object, and `--no-copies` holds only for such a file.

use metadata::wire::copies::InodePolicy;
use metadata::wire::op::WriteAt;
use metadata::wire::outcome::Done;
use metadata::wire::sources::SourceState;
use multicast::Level;

use super::*;
use crate::sources::{adopt, set_policy, set_state, used};
use crate::support::write_op;

const LARGE: Object = Object { slices: 3, ..FIRST };

fn size(size: u64) -> SetAttr {
    SetAttr {
        size: Some(size),
        ..SetAttr::default()
    }
}

#[test]
fn import_and_changes_of_attributes_copy_nothing() {
    let mut scene = Scene::new();
    let file = scene.import(LARGE);
    let private = SetAttr {
        mode: Some(0o600),
        ..size(LARGE.size())
    };
    scene.set(file, private).unwrap();
    scene.submit(&write_op(file, Vec::new())).unwrap();
    assert!(!scene.cluster.attr(file).is_detached());
    assert!(scene.adopting(HERE, LARGE).is_empty());
}

#[test]
fn write_queues_all_slices_and_their_copies_free_the_source() {
    let mut scene = Scene::new();
    let file = scene.import(LARGE);
    assert!(node_of(&scene.append(file)).is_detached());
    assert_eq!(scene.adopting(HERE, LARGE), [0, 1, 2]);

    for _ in 0..LARGE.slices {
        adopt(&mut scene.cluster, HERE, None);
    }
    assert!(!used(&scene.cluster, HERE).is_needed());
}

#[test]
fn write_fetches_no_slice_that_it_replaces() {
    let mut scene = Scene::new();
    let file = scene.import(LARGE);
    let hole = Change::Hole {
        offset: 0,
        len: SLICE_BYTES,
    };
    scene.submit(&write_op(file, vec![hole])).unwrap();
    assert_eq!(scene.adopting(HERE, LARGE), [1, 2]);
}

#[test]
fn refused_write_detaches_nothing() {
    let mut scene = Scene::new();
    let file = scene.import(FIRST);
    let too_long = Change::Inline {
        offset: 0,
        bytes: vec![1; 500].into(),
    };
    assert!(scene.submit(&write_op(file, vec![too_long])).is_err());
    assert!(!scene.cluster.attr(file).is_detached());
    assert!(scene.adopting(HERE, FIRST).is_empty());
}

#[test]
fn truncation_queues_what_is_left() {
    for (new_size, left) in [
        (0, &[][..]),
        (10, &[0]),
        (SLICE_BYTES + 1, &[0, 1]),
        (LARGE.size() + 1, &[0, 1, 2]),
    ] {
        let mut scene = Scene::new();
        let file = scene.import(LARGE);
        let attr = node_of(&scene.set(file, size(new_size)));
        assert_eq!(attr.is_detached(), new_size > 0);
        assert_eq!(scene.adopting(HERE, LARGE), left, "{new_size} bytes");
    }
}

#[test]
fn copy_is_detached_and_its_original_is_not() {
    let mut scene = Scene::new();
    let original = scene.import(LARGE);
    let copy = scene.cluster.mkfile(S, ROOT, "copy");
    let last_slice = LARGE.changes(false).split_off(2);
    assert!(node_of(&scene.submit(&write_op(copy, last_slice))).is_detached());
    assert!(!scene.cluster.attr(original).is_detached());
    assert_eq!(scene.adopting(HERE, LARGE), [2]);

    scene.submit(&write_op(copy, LARGE.changes(false))).unwrap();
    scene.unlink();
    assert_eq!(scene.adopting(HERE, LARGE), [0, 1, 2]);
}

#[test]
fn copy_that_is_created_with_its_content_is_detached() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    let reserved = scene.submit(&FsOp::ReserveNumbers { home: HERE });
    let Ok(Done::Reserved { first, .. }) = reserved else {
        panic!("{reserved:?}")
    };
    let created = scene.submit(&FsOp::CreateWritten {
        parent: ROOT,
        name: name("copy"),
        ino: first,
        mode: 0o644,
        uid: 0,
        gid: 0,
        changes: FIRST.changes(false),
    });
    assert!(node_of(&created).is_detached());
    assert_eq!(scene.adopting(HERE, FIRST), [0]);
}

#[test]
fn rename_and_link_detach_within_a_group_and_across_groups() {
    for give_name in [Scene::rename, Scene::link] {
        for group in [HERE, THERE] {
            let mut scene = Scene::new();
            scene.import(LARGE);
            let parent = scene.cluster.mkdir_on(S, ROOT, "out", group.0);
            let told = node_of(&give_name(&mut scene, parent));
            assert!(told.is_detached(), "the sender's `fsync` would not wait");

            let file = scene.cluster.lookup(parent, "b").unwrap();
            assert!(scene.cluster.attr(file).is_detached());
            assert_eq!(scene.adopting(file.home, LARGE), [0, 1, 2]);
        }
    }
}

#[test]
fn exchange_detaches_its_target_too() {
    let mut scene = Scene::new();
    let file = scene.import(FIRST);
    let other = scene.cluster.mkfile(S, ROOT, "other");
    let exchange = FsOp::Rename {
        from_parent: ROOT,
        from_name: name("other"),
        source: other,
        to_parent: scene.dir,
        to_name: name("a"),
        target: Some(file),
        mode: RenameMode::Exchange,
        ancestors: Vec::new(),
        keep_open: false,
    };
    scene.submit(&exchange).unwrap();
    assert!(!scene.cluster.attr(other).is_detached());
    assert_eq!(scene.adopting(HERE, FIRST), [0]);
}

#[test]
fn renamed_directory_and_new_placement_copy_nothing() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    let rename = FsOp::Rename {
        from_parent: ROOT,
        from_name: name("in"),
        source: scene.dir,
        to_parent: ROOT,
        to_name: name("renamed"),
        target: None,
        mode: RenameMode::Replace,
        ancestors: Vec::new(),
        keep_open: false,
    };
    scene.submit(&rename).unwrap();
    assert!(scene.adopting(HERE, FIRST).is_empty());

    let file = scene.move_file();
    assert!(!scene.cluster.attr(file).is_detached());
    assert!(scene.adopting(THERE, FIRST).is_empty());
    scene.append(file).unwrap();
    assert_eq!(scene.adopting(THERE, FIRST), [0]);
}

#[test]
fn filling_detaches_neither_a_large_import_nor_a_clone() {
    let mut scene = Scene::new();
    for fresh in [true, false] {
        let file = scene.cluster.mkfile(S, ROOT, &fresh.to_string());
        for change in LARGE.changes(fresh) {
            let filling = FsOp::Write {
                node: file,
                at: WriteAt::Filling,
                changes: vec![change],
                size_min: 0,
                mtime: None,
                kill_privileges: false,
            };
            assert!(!node_of(&scene.submit(&filling)).is_detached());
        }
    }
    assert!(scene.adopting(HERE, LARGE).is_empty());
}

#[test]
fn ticks_finish_a_file_that_one_update_cannot_queue() {
    let object = Object { slices: 7, ..FIRST };
    let mut scene = Scene::new();
    let file = scene.import(object);
    scene.cluster.step_rows = 16;
    scene.append(file).unwrap();
    assert_eq!(scene.adopting(HERE, object), [0, 1]);

    scene.finish_ticks();
    assert_eq!(scene.adopting(HERE, object).len(), 7);
}

#[test]
fn detached_file_takes_its_debt_to_another_group() {
    let mut scene = Scene::new();
    let file = scene.import(LARGE);
    scene.append(file).unwrap();
    let file = scene.move_file();
    assert!(scene.cluster.attr(file).is_detached());
    assert_eq!(scene.adopting(THERE, LARGE), [0, 1, 2]);
}

#[test]
fn new_policy_does_not_cancel_an_adoption() {
    let mut scene = Scene::new();
    let file = scene.import(FIRST);
    scene.append(file).unwrap();
    set_policy(&mut scene.cluster, HERE, &[1]);
    set_policy(&mut scene.cluster, HERE, &[]);
    assert_eq!(scene.pending(HERE, &FIRST.slice(0)), [ORIGIN]);
}

#[test]
fn group_of_level_8_detaches_nothing() {
    let mut scene = Scene::new();
    scene.cluster.level = Level(8);
    let file = scene.cluster.mkfile(S, scene.dir, "a");
    scene.submit(&write_op(file, FIRST.changes(true))).unwrap();
    scene.link(ROOT).unwrap();
    assert!(!node_of(&scene.append(file)).is_detached());
    assert!(scene.adopting(HERE, FIRST).is_empty());
}

/// An import with `--no-copies` into a group whose policy names region 1.
fn with_exempt_import() -> Scene {
    let mut scene = Scene::new();
    set_policy(&mut scene.cluster, HERE, &[1]);
    scene.import(EXEMPT);
    scene
}

fn set_file_policy(scene: &mut Scene, sync: u8) {
    let policy = InodePolicy {
        regions: vec![2],
        sync,
        skips_volume: false,
    };
    let node = scene.file().unwrap();
    scene.submit(&FsOp::SetInodeData { node, policy, from: 0 }).unwrap();
}

#[test]
fn exempt_slice_is_needed_and_no_policy_without_sync_copies_it() {
    let mut scene = with_exempt_import();
    set_policy(&mut scene.cluster, HERE, &[1, 3]);
    set_file_policy(&mut scene, 0);
    assert!(scene.pending(HERE, &EXEMPT.slice(0)).is_empty());
    assert!(used(&scene.cluster, HERE).is_needed());

    set_policy(&mut scene.cluster, THERE, &[1]);
    scene.move_file();
    assert!(scene.pending(THERE, &EXEMPT.slice(0)).is_empty());
    assert!(used(&scene.cluster, THERE).is_needed());
}

#[test]
fn sync_ends_an_exemption() {
    let mut scene = with_exempt_import();
    set_file_policy(&mut scene, 1);
    assert_eq!(scene.pending(HERE, &EXEMPT.slice(0)), [ORIGIN, 1, 2]);
}

#[test]
fn edit_ends_an_exemption_also_in_the_next_group() {
    let mut scene = with_exempt_import();
    scene.append(scene.file().unwrap()).unwrap();
    assert_eq!(scene.pending(HERE, &EXEMPT.slice(0)), [ORIGIN, 1]);

    set_policy(&mut scene.cluster, THERE, &[3]);
    scene.move_file();
    assert_eq!(scene.pending(THERE, &EXEMPT.slice(0)), [ORIGIN, 3]);
}

#[test]
fn adoption_ends_an_exemption_with_the_copies_of_all_policies() {
    let mut scene = with_exempt_import();
    set_file_policy(&mut scene, 0);
    set_state(&mut scene.cluster, HERE, SourceState::Adopting, 1).unwrap();
    scene.finish_ticks();
    assert_eq!(scene.pending(HERE, &EXEMPT.slice(0)), [ORIGIN, 1, 2]);
}
