//! An import takes no protection away: what its records refuse, and what a replacement takes over.

use bytes::Bytes;
use metadata::wire::acl;
use metadata::wire::copies::{InodePolicy, POLICY_XATTR};
use metadata::wire::imports::{ImportRecord, RecordKey};
use metadata::wire::op::{WriteAt, XattrCondition};
use metadata::wire::publish::OBJECT_XATTR;
use metadata::wire::read::ReadResult;
use metadata::wire::types::{FileKind, TimeNs};

use super::*;
use crate::history::{beat_after, prune, restore, switch_on};
use crate::sources::used;

fn recorded_names(scene: &Scene) -> ReadResult {
    let read = ReadOp::RecordedNames {
        dir: scene.dir.ino,
        folder: FOLDER,
        names: vec![name("a")],
    };
    scene.cluster.read(scene.dir.home, &read)
}

fn record(scene: &Scene) -> Option<ImportRecord> {
    let answer = recorded_names(scene);
    let Ok(ReadAnswer::RecordedNames(mut names)) = answer else {
        panic!("{answer:?}")
    };
    names.remove(0).record
}

fn all_records(scene: &Scene, group: GroupId) -> Vec<(RecordKey, ImportRecord)> {
    let read = ReadOp::ImportRecords {
        after: RecordKey::first_in(scene.dir.ino),
        stays_in_directory: true,
    };
    let answer = scene.cluster.read(group, &read);
    let Ok(ReadAnswer::ImportRecords(records)) = answer else {
        panic!("{answer:?}")
    };
    records
}

fn key(scene: &Scene, entry: &str) -> RecordKey {
    RecordKey {
        dir: scene.dir.ino,
        folder: FOLDER,
        name: name(entry),
    }
}

fn store_records(scene: &mut Scene, records: Vec<(RecordKey, ImportRecord)>) {
    let dir = scene.dir;
    scene.change(dir.home, ImportChange::Record { dir, records });
}

fn set_xattr(scene: &mut Scene, node: NodeRef, xattr: &[u8], value: Bytes) {
    let op = FsOp::SetXattr {
        node,
        name: Bytes::copy_from_slice(xattr),
        value,
        condition: XattrCondition::Any,
    };
    scene.submit(&op).unwrap();
}

fn xattr(scene: &Scene, node: NodeRef, xattr: &[u8]) -> Option<Bytes> {
    let read = ReadOp::GetXattr {
        ino: node.ino,
        name: Bytes::copy_from_slice(xattr),
    };
    match scene.cluster.read(node.home, &read) {
        Ok(ReadAnswer::Xattr(value)) => Some(value),
        Err(OpError::Errno(Errno::NoXattr)) => None,
        other => panic!("{other:?}"),
    }
}

/// An ACL that lets the owner write, and one further user read.
fn acl_for(reader: u32) -> Bytes {
    let mut encoded = 2_u32.to_le_bytes().to_vec();
    let nobody = u32::MAX;
    for (tag, permissions, id) in [
        (1_u16, 6_u16, nobody),
        (2, 4, reader),
        (4, 0, nobody),
        (16, 4, nobody),
        (32, 0, nobody),
    ] {
        encoded.extend(tag.to_le_bytes());
        encoded.extend(permissions.to_le_bytes());
        encoded.extend(id.to_le_bytes());
    }
    encoded.into()
}

fn set_policy(scene: &mut Scene, node: NodeRef, regions: &[u16], sync: u8) {
    let policy = InodePolicy {
        regions: regions.to_vec(),
        sync,
        skips_volume: false,
    };
    scene.submit(&FsOp::SetInodeData { node, policy, from: 0 }).unwrap();
}

fn deletion() -> Imported {
    FIRST.with_content(ImportedContent::Nothing)
}

fn as_symlink(object: Object) -> Imported {
    object.with_content(ImportedContent::Symlink {
        target: name("elsewhere"),
        content: NewContent::default(),
    })
}

/// Fills a nameless file, as an import does for a large object.
fn as_nameless(scene: &mut Scene, object: Object) -> Imported {
    let created = scene.submit(&FsOp::CreateNameless {
        parent: scene.dir,
        mode: 0o644,
        uid: 0,
        gid: 0,
    });
    let node = node_of(&created).node();
    let filling = FsOp::Write {
        node,
        at: WriteAt::Filling,
        changes: object.changes(true),
        size_min: 0,
        mtime: None,
        kill_privileges: false,
    };
    scene.submit(&filling).unwrap();
    object.with_content(ImportedContent::Nameless(node))
}

#[test]
fn record_describes_the_file_until_that_is_edited() {
    let mut scene = Scene::new();
    assert_eq!(record(&scene), None);
    let file = scene.import(FIRST);
    let record = record(&scene).unwrap();
    assert_eq!(record.tag, FIRST.tag());
    assert!(record.describes(&scene.cluster.attr(file)));
    assert!(!record.describes(&node_of(&scene.append(file))));
}

#[test]
fn edit_that_overtakes_a_replacement_or_deletion_is_kept() {
    let mut scene = Scene::new();
    let file = scene.import(FIRST);
    let replaced = Replaced {
        node: file,
        data_version: Some(scene.cluster.attr(file).data_version),
        keep_open: false,
    };
    scene.append(file).unwrap();
    for imported in [SECOND.as_file(), deletion()] {
        let publish = Publish {
            parent: scene.dir,
            name: name("a"),
            replaced: Some(replaced),
            file: Some(Published::Imported(Box::new(imported))),
        };
        assert_eq!(scene.submit(&FsOp::Publish(publish)), refused(Errno::Busy));
    }
    assert_eq!(scene.file(), Some(file));
    assert_eq!(record(&scene).unwrap().tag, FIRST.tag());
}

#[test]
fn removed_or_moved_file_stays_away_until_it_is_brought_back() {
    for is_moved in [false, true] {
        let mut scene = Scene::new();
        scene.import(FIRST);
        if is_moved {
            scene.rename(ROOT).unwrap();
        } else {
            scene.unlink();
        }
        assert_eq!(scene.publish(SECOND.as_file()), refused(Errno::Exists));
        assert_eq!(scene.publish(as_symlink(SECOND)), refused(Errno::Exists));
        assert_eq!(scene.file(), None);

        let brought_back = Imported {
            brings_back: true,
            ..SECOND.as_file()
        };
        scene.publish(brought_back).unwrap();
        assert_eq!(record(&scene).unwrap().tag, SECOND.tag());
    }
}

#[test]
fn record_concerns_only_its_folder_and_ends_when_it_is_forgotten() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    scene.unlink();
    let from_elsewhere = Imported {
        folder: FolderId(8),
        ..SECOND.as_file()
    };
    scene.publish(from_elsewhere).unwrap();
    scene.unlink();

    scene.change(HERE, ImportChange::Forget(vec![key(&scene, "a")]));
    scene.import(Object { version: 3, ..FIRST });
    assert_eq!(all_records(&scene, HERE).len(), 2);
}

#[test]
fn deletion_takes_name_and_record_so_that_a_new_object_comes_in() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    scene.publish(deletion()).unwrap();
    assert_eq!(scene.file(), None);
    assert_eq!(record(&scene), None);
    assert!(!used(&scene.cluster, HERE).is_needed());
    assert_eq!(scene.publish(deletion()), refused(Errno::Malformed));
    scene.import(SECOND);
}

#[test]
fn linked_file_is_neither_replaced_nor_deleted() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    scene.link(ROOT).unwrap();
    assert_eq!(scene.publish(SECOND.as_file()), refused(Errno::Busy));
    assert_eq!(scene.publish(deletion()), refused(Errno::Busy));
}

#[test]
fn file_with_more_copies_than_its_directory_asks_for_is_not_deleted() {
    let mut scene = Scene::new();
    let dir = scene.dir;
    let file = scene.import(FIRST);
    set_policy(&mut scene, file, &[1], 0);
    assert_eq!(scene.publish(deletion()), refused(Errno::NotPermitted));
    set_policy(&mut scene, dir, &[1, 2], 0);
    scene.publish(deletion()).unwrap();
}

#[test]
fn replacement_takes_rights_and_attributes_but_nothing_that_vouches_for_bytes() {
    for is_large in [false, true] {
        let mut scene = Scene::new();
        let old = scene.import(FIRST);
        let rights = SetAttr {
            uid: Some(5),
            gid: Some(6),
            mode: Some(0o7750),
            ..SetAttr::default()
        };
        scene.set(old, rights).unwrap();
        set_xattr(&mut scene, old, acl::ACCESS, acl_for(9));
        for kind in [b"user.note".as_slice(), b"security.capability", &OBJECT_XATTR] {
            set_xattr(&mut scene, old, kind, name("value"));
        }

        let imported = if is_large {
            as_nameless(&mut scene, SECOND)
        } else {
            SECOND.as_file()
        };
        let new = node_of(&scene.publish(imported));
        assert_eq!(new, scene.cluster.attr(scene.file().unwrap()));
        assert_eq!([new.uid, new.gid, new.mode.into(), new.xattrs], [5, 6, 0o1640, 2]);
        assert_eq!(xattr(&scene, new.node(), acl::ACCESS), Some(acl_for(9)));
        assert_eq!(xattr(&scene, new.node(), b"user.note"), Some(name("value")));
        assert!(!new.is_detached());
        assert!(record(&scene).unwrap().describes(&new));
    }
}

#[test]
fn replacement_does_not_get_back_an_inherited_acl_that_was_removed() {
    let mut scene = Scene::new();
    let dir = scene.dir;
    set_xattr(&mut scene, dir, acl::DEFAULT, acl_for(9));
    let old = scene.import(FIRST);
    assert!(xattr(&scene, old, acl::ACCESS).is_some());
    let removal = FsOp::RemoveXattr {
        node: old,
        name: acl::ACCESS.into(),
    };
    scene.submit(&removal).unwrap();

    let new = scene.import(SECOND);
    assert_eq!(xattr(&scene, new, acl::ACCESS), None);
}

#[test]
fn replacement_has_the_policies_of_both_file_and_directory_with_their_copies() {
    let mut scene = Scene::new();
    let dir = scene.dir;
    let old = scene.import(FIRST);
    set_policy(&mut scene, old, &[1], 1);
    set_policy(&mut scene, dir, &[2], 0);

    let object = Object {
        is_exempt: true,
        ..SECOND
    };
    let new = scene.import(object);
    let policy = InodePolicy::decode(&xattr(&scene, new, POLICY_XATTR).unwrap()).unwrap();
    assert_eq!(policy.regions, [1, 2]);
    assert!(scene.cluster.attr(new).waits_for_copies());
    assert_eq!(scene.pending(HERE, &object.slice(0)), [ORIGIN, 1, 2]);
}

#[test]
fn link_and_file_replace_each_other() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    let link = node_of(&scene.publish(as_symlink(SECOND)));
    assert_eq!(link.kind, FileKind::Symlink);
    assert!(record(&scene).unwrap().describes(&link));

    let file = scene.import(Object { version: 3, ..FIRST });
    assert_eq!(scene.cluster.attr(file).mode, 0o644);
}

#[test]
fn moved_directory_refuses_imports_until_its_records_are_gathered() {
    let mut scene = Scene::new();
    scene.import(FIRST);
    scene.unlink();
    scene.move_directory();
    assert_eq!(recorded_names(&scene), Err(OpError::Errno(Errno::Busy)));
    assert_eq!(scene.publish(SECOND.as_file()), refused(Errno::Busy));

    let left_behind = all_records(&scene, HERE);
    store_records(&mut scene, left_behind);
    scene.change(HERE, ImportChange::Forget(vec![key(&scene, "a")]));
    scene.change(THERE, ImportChange::Gathered(scene.dir));
    assert!(all_records(&scene, HERE).is_empty());
    assert_eq!(scene.publish(SECOND.as_file()), refused(Errno::Exists));
}

#[test]
fn gathered_record_replaces_no_later_one_and_a_new_one_replaces_any() {
    let mut scene = Scene::new();
    let file = scene.import(FIRST);
    let key = key(&scene, "a");
    let sent_back = ImportRecord::new("lake", SECOND.tag(), &scene.cluster.attr(file));
    let older = ImportRecord {
        time: Some(TimeNs(1)),
        ..sent_back.clone()
    };
    store_records(&mut scene, vec![(key.clone(), older)]);
    assert_eq!(record(&scene).unwrap().tag, FIRST.tag());
    store_records(&mut scene, vec![(key, sent_back)]);
    assert_eq!(record(&scene).unwrap().tag, SECOND.tag());
}

#[test]
fn removed_directory_leaves_no_records_however_many_it_had() {
    for count in [1, 50] {
        let mut scene = Scene::new();
        scene.cluster.step_rows = 16;
        let record = ImportRecord::new("lake", FIRST.tag(), &scene.cluster.attr(ROOT));
        let records = Vec::from_iter((0..count).map(|number| (key(&scene, &number.to_string()), record.clone())));
        store_records(&mut scene, records);
        let removal = FsOp::Rmdir {
            parent: ROOT,
            name: name("in"),
            target: scene.dir,
            keep_open: false,
        };
        scene.submit(&removal).unwrap();
        scene.finish_ticks();
        assert!(all_records(&scene, HERE).is_empty());
    }
}

#[test]
fn history_keeps_and_prunes_records_like_other_rows() {
    let mut scene = Scene::new();
    switch_on(&mut scene.cluster, 10);
    scene.finish_ticks();
    for object in [FIRST, SECOND] {
        scene.import(object);
        beat_after(&mut scene.cluster, 2);
        assert_eq!(record(&scene).unwrap().tag, object.tag());
        assert_eq!(all_records(&scene, HERE)[0].1.tag, object.tag());
    }
    scene.publish(deletion()).unwrap();
    assert_eq!(used(&scene.cluster, HERE).slices, 2);

    for _ in 0..20 {
        prune(&mut scene.cluster);
    }
    scene.cluster.check();
    assert!(!used(&scene.cluster, HERE).is_needed());
}

#[test]
fn restore_takes_records_back_with_their_files() {
    let mut scene = Scene::new();
    switch_on(&mut scene.cluster, 1000);
    scene.finish_ticks();
    let mut moments = Vec::new();
    for object in [FIRST, SECOND] {
        moments.push(scene.cluster.moment);
        beat_after(&mut scene.cluster, 1);
        scene.import(object);
    }

    for (moment, tag) in moments.into_iter().zip([None, Some(FIRST.tag())]) {
        let restored = Scene {
            cluster: restore(&scene.cluster, moment),
            dir: scene.dir,
        };
        restored.cluster.check();
        assert_eq!(restored.file().is_some(), tag.is_some());
        assert_eq!(record(&restored).map(|record| record.tag), tag);
    }
}
