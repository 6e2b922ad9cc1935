//! Files that move to another group in steps.

use metadata::wire::copies::InodePolicy;
use metadata::wire::moves::NamedInode;
use metadata::wire::op::{Change, FsOp, SetAttr};
use metadata::wire::outcome::{Done, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRange, BlobRef, Content, NodeRef};
use multicast::Level;
use multicast::ids::{GroupId, SessionId};
use proptest::prelude::*;

use crate::support::{Cluster, ROOT, name, write_op};

const WRITER: SessionId = SessionId(1);
const MOVER: SessionId = SessionId(2);

fn blob(sequence: u64) -> BlobId {
    BlobId {
        origin: 0,
        writer: 5,
        sequence,
    }
}

fn piece(sequence: u64, offset: u64, len: u64) -> Change {
    let source = BlobRange::from(BlobRef::new(blob(sequence), 1000, 1));
    Change::Blob {
        offset,
        len,
        source,
        fresh: true,
    }
}

/// Three groups, and `/f` with so many extents of 100 bytes.
fn cluster(extents: u64, step_rows: usize) -> Cluster {
    let mut cluster = Cluster::new(3);
    cluster.open_session(WRITER);
    cluster.open_session(MOVER);
    let file = cluster.mkfile(WRITER, ROOT, "f");
    let pieces: Vec<Change> = (0..extents).map(|at| piece(at, at * 100, 100)).collect();
    for some in pieces.chunks(500) {
        cluster.write(WRITER, file, some.to_vec()).unwrap();
    }

    cluster.step_rows = step_rows;
    cluster
}

fn file(cluster: &Cluster) -> NodeRef {
    cluster.lookup(ROOT, "f").unwrap()
}

fn step(cluster: &mut Cluster, to: u16) -> Outcome {
    let inodes = vec![NamedInode {
        node: file(cluster),
        names: vec![(ROOT, name("f"))],
    }];
    cluster.submit_patiently(
        MOVER,
        &FsOp::MoveInodes {
            inodes,
            to: GroupId(to),
        },
    )
}

fn content(cluster: &Cluster, offset: u64) -> Content {
    let node = file(cluster);
    match cluster.read(
        node.home,
        &ReadOp::Content {
            ino: node.ino,
            offset,
            len: 10_000,
        },
    ) {
        // A file without data has this form until the extents that a truncation cut off are deleted.
        Ok(ReadAnswer::Content {
            content: Content::Extents { extents, more: false },
            ..
        }) if extents.is_empty() => Content::Inline(Vec::new().into()),
        Ok(ReadAnswer::Content { content, .. }) => content,
        other => panic!("{other:?}"),
    }
}

fn blobs_in_use(cluster: &Cluster, group: GroupId) -> usize {
    match cluster.read(
        group,
        &ReadOp::BlobsInUse {
            blobs: (0..200).map(blob).collect(),
        },
    ) {
        Ok(ReadAnswer::BlobsInUse { used, .. }) => used.len(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn file_with_more_extents_than_one_command_takes_moves_whole() {
    let mut cluster = cluster(2500, 2048);
    let before = cluster.clone();
    cluster.level = Level(6);
    assert_eq!(step(&mut cluster, 1), Ok(Done::Moved(Vec::new())));

    cluster.level = Level::NEWEST;
    for upto in [102_400, 204_800] {
        assert_eq!(step(&mut cluster, 1), Ok(Done::Staged { upto, end: false }));
    }
    assert_eq!(step(&mut cluster, 1), Ok(Done::Moved(vec![file(&cluster).ino])));

    cluster.drain();
    cluster.check();
    assert_eq!(
        (file(&cluster).home, blobs_in_use(&cluster, GroupId::GLOBAL)),
        (GroupId(1), 0)
    );
    assert!(
        (0..250_000)
            .step_by(10_000)
            .all(|offset| content(&cluster, offset) == content(&before, offset))
    );
}

#[test]
fn new_policy_reaches_the_extents_that_went_ahead() {
    let mut cluster = cluster(10, 8);
    step(&mut cluster, 1).unwrap();
    let policy = InodePolicy {
        regions: vec![0, 1],
        sync: 0,
        skips_volume: false,
    };
    cluster
        .submit(
            WRITER,
            &FsOp::SetInodeData {
                node: file(&cluster),
                policy,
                from: 0,
            },
        )
        .unwrap();
    while let Done::Staged { .. } = step(&mut cluster, 1).unwrap() {}

    let asked = ReadOp::Places {
        blobs: (0..10).map(blob).collect(),
    };
    let Ok(ReadAnswer::Places(places)) = cluster.read(GroupId(1), &asked) else {
        panic!()
    };
    assert_eq!(
        places
            .iter()
            .flatten()
            .filter(|places| places.pending.len() == 1)
            .count(),
        10
    );
}

#[test]
fn truncated_file_is_empty_before_and_after_its_extents_are_deleted() {
    let mut cluster = cluster(40, 6);
    let cut = FsOp::SetAttr {
        node: file(&cluster),
        set: SetAttr {
            size: Some(0),
            ..SetAttr::default()
        },
    };
    cluster.submit(WRITER, &cut).unwrap();
    assert!(blobs_in_use(&cluster, GroupId::GLOBAL) > 0);
    let meanwhile = content(&cluster, 0);

    cluster.drain();
    assert_eq!(blobs_in_use(&cluster, GroupId::GLOBAL), 0);
    assert_eq!(content(&cluster, 0), Content::Inline(Vec::new().into()));
    assert_eq!(meanwhile, content(&cluster, 0));
}

proptest! {
    /// A second cluster, in which the file stays, gets the same writes.
    #[test]
    fn file_keeps_its_content_whatever_happens_between_the_steps(
        actions in prop::collection::vec((0..20_u8, 0..1500_u64, 1..400_u64), 10..60),
    ) {
        let mut moving = cluster(12, 6);
        let mut staying = moving.clone();
        let mut to = 1;
        for (sequence, (action, offset, len)) in (20..).zip(actions) {
            match action {
                0..7 => for cluster in [&mut moving, &mut staying] {
                    let node = file(cluster);
                    let cut = FsOp::SetAttr { node, set: SetAttr { size: Some(offset), ..SetAttr::default() } };
                    let op = if action == 0 { cut } else { write_op(node, vec![piece(sequence, offset, len)]) };
                    cluster.submit_patiently(WRITER, &op).unwrap();
                },
                7 => {
                    moving.close_session(MOVER);
                    moving.open_session(MOVER);
                }
                _ if action == 8 || file(&moving).home == GroupId(to) => to = (offset % 3) as u16,
                9 => {
                    let op = FsOp::MoveInode { parent: ROOT, name: name("f"), node: file(&moving), to: GroupId(to) };
                    let _ = moving.submit(MOVER, &op);
                }
                _ => _ = step(&mut moving, to).unwrap(),
            }
            moving.check();
            prop_assert_eq!(content(&moving, 0), content(&staying, 0));
        }

        moving.close_session(MOVER);
        moving.drain();
        moving.check();
        for group in moving.groups().into_iter().filter(|group| *group != file(&moving).home) {
            prop_assert_eq!(blobs_in_use(&moving, group), 0);
        }
    }
}
