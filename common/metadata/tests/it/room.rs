//! History takes no room beyond what its kept moments show.

use metadata::rows::compaction::candidates;
use metadata::wire::copies::InodePolicy;
use metadata::wire::history::CatalogChange;
use metadata::wire::op::{Change, FsOp, SetAttr, XattrCondition};
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRange, BlobRef, InodeId, NodeRef};
use multicast::Level;
use multicast::ids::SessionId;
use multicast::levels::HISTORY_LEVEL;

use crate::history::{beat_after, change, prune, snapshot, status, switch_on};
use crate::support::driver::SESSIONS;
use crate::support::{Cluster, ROOT, name};

const S: SessionId = SessionId(SESSIONS[0]);
const BLOB: BlobId = BlobId {
    origin: 0,
    writer: 1,
    sequence: 1,
};

fn with_history(level: Level) -> Cluster {
    let mut cluster = Cluster::new(1);
    // Passes take many steps.
    (cluster.level, cluster.step_rows) = (level, 3);
    cluster.open_session(S);
    switch_on(&mut cluster, 2);
    cluster
}

fn pass_window(cluster: &mut Cluster) {
    (0..8).for_each(|_| prune(cluster));
    cluster.check();
}

fn rows(cluster: &Cluster) -> u64 {
    status(cluster, ROOT.home).recorder.rows
}

fn set_xattr(cluster: &mut Cluster, node: NodeRef, key: &str) {
    let op = FsOp::SetXattr {
        node,
        name: name(key),
        value: name("v"),
        condition: XattrCondition::Any,
    };
    cluster.submit(S, &op).unwrap();
}

fn unlink(cluster: &mut Cluster, entry: &str, target: NodeRef, keep_open: bool) {
    cluster
        .submit(
            S,
            &FsOp::Unlink {
                parent: ROOT,
                name: name(entry),
                target,
                keep_open,
            },
        )
        .unwrap();
}

fn file_in_blob(cluster: &mut Cluster, entry: &str, fresh: bool) -> NodeRef {
    let file = cluster.mkfile(S, ROOT, entry);
    let source = BlobRange::from(BlobRef::new(BLOB, 900, 0));
    cluster
        .write(
            S,
            file,
            vec![Change::Blob {
                offset: 0,
                len: 900,
                source,
                fresh,
            }],
        )
        .unwrap();
    file
}

/// Leaves several past rows that refer to the file's blob.
fn shrink(cluster: &mut Cluster, node: NodeRef) {
    for size in [700, 500, 300, 100] {
        beat_after(cluster, 1);
        cluster
            .submit(
                S,
                &FsOp::SetAttr {
                    node,
                    set: SetAttr {
                        size: Some(size),
                        ..SetAttr::default()
                    },
                },
            )
            .unwrap();
    }
}

fn set_policy(cluster: &mut Cluster, node: NodeRef, regions: &[u16]) {
    let policy = InodePolicy {
        regions: regions.into(),
        sync: 0,
        skips_volume: false,
    };
    cluster
        .submit(S, &FsOp::SetInodeData { node, policy, from: 0 })
        .unwrap();
}

/// The references that a compactor sees, and the regions that are to have the blob.
fn use_of_blob(cluster: &Cluster, file: NodeRef) -> (u64, Vec<u16>) {
    let answers = [
        ReadOp::Layout {
            ino: file.ino,
            offset: 0,
        },
        ReadOp::Places { blobs: vec![BLOB] },
    ];
    match answers.map(|op| cluster.read(ROOT.home, &op)) {
        [Ok(ReadAnswer::Layout(layout)), Ok(ReadAnswer::Places(places))] => (
            layout.pieces[0].references,
            places[0].as_ref().unwrap().wanted().collect(),
        ),
        other => panic!("{other:?}"),
    }
}

#[test]
fn xattrs_that_came_and_went_leave_nothing_beside_an_old_snapshot() {
    for level in [HISTORY_LEVEL, Level::NEWEST] {
        let mut cluster = with_history(level);
        let lasting = cluster.mkfile(S, ROOT, "lasting");
        set_xattr(&mut cluster, lasting, "user.old");
        let moment = cluster.moment;
        snapshot(&mut cluster, "old", None).unwrap();
        for number in 0..20 {
            let (file, key) = (cluster.mkfile(S, ROOT, "f"), format!("user.{number}"));
            [file, lasting]
                .into_iter()
                .for_each(|node| set_xattr(&mut cluster, node, &key));
            if number % 2 == 0 {
                beat_after(&mut cluster, 1);
            }
            cluster
                .submit(
                    S,
                    &FsOp::RemoveXattr {
                        node: lasting,
                        name: name(&key),
                    },
                )
                .unwrap();
            unlink(&mut cluster, "f", file, false);
        }
        set_xattr(&mut cluster, lasting, "user.0");
        pass_window(&mut cluster);
        if level == HISTORY_LEVEL {
            assert!(rows(&cluster) >= 40, "a released level must not change");
            cluster.level = Level::NEWEST;
            pass_window(&mut cluster);
        }
        assert_eq!(rows(&cluster), 3, "two inodes, and the absence of user.0");
        let then = |op: ReadOp| cluster.read(ROOT.home, &op.at(moment));
        assert_eq!(
            then(ReadOp::ListXattr { ino: lasting.ino }),
            Ok(ReadAnswer::Xattrs(vec![name("user.old")]))
        );
        let later = ReadOp::GetXattr {
            ino: lasting.ino,
            name: name("user.0"),
        };
        assert_eq!(then(later), Err(OpError::Errno(Errno::NoXattr)));
    }
}

#[test]
fn snapshot_does_not_keep_a_file_that_was_removed_and_still_open() {
    let mut cluster = with_history(Level::NEWEST);
    let file = file_in_blob(&mut cluster, "f", true);
    snapshot(&mut cluster, "before", None).unwrap();
    unlink(&mut cluster, "f", file, true);
    snapshot(&mut cluster, "after", None).unwrap();
    cluster.close_session(S);
    cluster.open_session(S);
    let garbage = |cluster: &mut Cluster| {
        pass_window(cluster);
        cluster.read(ROOT.home, &ReadOp::Garbage { limit: 9 })
    };
    assert_eq!(garbage(&mut cluster), Ok(ReadAnswer::Garbage(Vec::new())));
    change(&mut cluster, CatalogChange::DropSnapshot { name: "before".into() }).unwrap();
    assert_eq!(garbage(&mut cluster), Ok(ReadAnswer::Garbage(vec![BLOB])));
}

#[test]
fn past_rows_are_not_other_files_that_use_a_blob() {
    let mut cluster = with_history(Level::NEWEST);
    let [file, other] = [("f", true), ("other", false)].map(|(entry, fresh)| file_in_blob(&mut cluster, entry, fresh));
    [file, other]
        .into_iter()
        .for_each(|node| set_policy(&mut cluster, node, &[1]));
    shrink(&mut cluster, file);
    set_policy(&mut cluster, file, &[]);
    assert_eq!(use_of_blob(&cluster, file), (2, vec![0, 1]));
    unlink(&mut cluster, "other", other, false);
    set_policy(&mut cluster, file, &[]);
    assert_eq!(use_of_blob(&cluster, file), (1, vec![0]));
    cluster.check();
}

#[test]
fn upgrade_frees_what_was_left_to_past_rows_whether_or_not_they_are_pruned() {
    for (is_pruned, is_shared) in [(false, false), (true, false), (false, true)] {
        let mut cluster = with_history(HISTORY_LEVEL);
        let file = file_in_blob(&mut cluster, "f", true);
        set_policy(&mut cluster, file, &[1, 2]);
        if is_shared {
            let other = file_in_blob(&mut cluster, "other", false);
            set_policy(&mut cluster, other, &[1]);
        }
        if !is_pruned {
            snapshot(&mut cluster, "whole", None).unwrap();
        }
        shrink(&mut cluster, file);
        set_policy(&mut cluster, file, &[2]);
        let worn = |cluster: &Cluster| candidates(&cluster.stores[&ROOT.home], InodeId(0)).unwrap().files;
        let files = worn(&cluster)
            .iter()
            .map(|listed| (listed.ino, listed.candidate.wear))
            .collect();
        cluster.submit(S, &FsOp::Compacted { home: ROOT.home, files }).unwrap();
        pass_window(&mut cluster);
        assert_eq!(
            (use_of_blob(&cluster, file).1, worn(&cluster)),
            (vec![0, 1, 2], Vec::new())
        );

        cluster.level = Level::NEWEST;
        pass_window(&mut cluster);
        assert_eq!(
            use_of_blob(&cluster, file),
            if is_shared { (2, vec![0, 1, 2]) } else { (1, vec![0, 2]) }
        );
        assert_eq!(
            Vec::from_iter(worn(&cluster).iter().map(|listed| listed.ino)),
            [file.ino]
        );
    }
}
