//! The groups' counts of imported slices, on which the removal of a source rests.

use metadata::read::answer::read_as;
use metadata::read::viewer::Viewer;
use metadata::rows::copies;
use metadata::wire::access::{Grant, Right};
use metadata::wire::copies::{Claim, CopyReport, Direction, PolicyChange};
use metadata::wire::op::{Change, FsOp, SetAttr};
use metadata::wire::outcome::{Done, Errno, OpError, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::sources::{SourceChange, SourceState, SourceUse};
use metadata::wire::types::{BlobId, BlobRef, Content, NodeRef, Slice, SourceObject, Tag};
use multicast::ids::{GroupId, SessionId};

use crate::support::{Cluster, ROOT, name};

pub const S: SessionId = SessionId(7);
pub const HERE: GroupId = GroupId(0);
pub const THERE: GroupId = GroupId(1);
const SIZE: u64 = 1000;

fn slice(sequence: u64) -> BlobRef {
    let object = SourceObject {
        source: "lake".into(),
        key: "key".into(),
        tag: Tag::new("1", None).unwrap(),
        size: SIZE,
    };
    BlobRef::of_slice(
        BlobId::new(0, 5, sequence),
        Slice {
            object,
            offset: 0,
            is_exempt: false,
        },
    )
}

fn refer(cluster: &mut Cluster, file: NodeRef, blob: BlobRef, fresh: bool) -> Outcome {
    cluster.write(
        S,
        file,
        vec![Change::Blob {
            offset: 0,
            len: SIZE,
            source: blob.into(),
            fresh,
        }],
    )
}

/// Two groups, of which the first has the imported file `a`.
fn with_import() -> (Cluster, NodeRef) {
    let mut cluster = Cluster::new(2);
    cluster.open_session(S);
    let file = cluster.mkfile(S, ROOT, "a");
    refer(&mut cluster, file, slice(1), true).unwrap();
    (cluster, file)
}

pub fn set_state(cluster: &mut Cluster, home: GroupId, state: SourceState, version: u64) -> Outcome {
    let change = PolicyChange::Source(SourceChange {
        source: "lake".into(),
        state,
        topology: (0, version),
    });
    cluster.submit(S, &FsOp::Policy { home, change })
}

pub fn used(cluster: &Cluster, group: GroupId) -> SourceUse {
    let Ok(ReadAnswer::Sources(mut all)) = cluster.read(group, &ReadOp::Sources) else {
        panic!()
    };
    all.pop().map(|(_, used)| used).unwrap_or_default()
}

pub fn set_policy(cluster: &mut Cluster, home: GroupId, regions: &[u16]) {
    let expected = copies::status(&cluster.stores[&home])
        .unwrap()
        .policy
        .map(|policy| policy.regions);
    let change = PolicyChange::Replace {
        expected,
        regions: regions.to_vec(),
    };
    cluster.submit(S, &FsOp::Policy { home, change }).unwrap();
    (0..8).for_each(|_| cluster.on(home, |namespace| namespace.tick()));
    cluster.check();
}

/// The regions in which a group knows the slice of `a`.
fn stored(cluster: &Cluster, group: GroupId) -> Vec<u16> {
    let answer = cluster.read(
        group,
        &ReadOp::Places {
            blobs: vec![slice(1).id],
        },
    );
    let Ok(ReadAnswer::Places(mut places)) = answer else {
        panic!("{answer:?}")
    };
    places.remove(0).unwrap().stored
}

pub fn adopt(cluster: &mut Cluster, home: GroupId, failure: Option<&str>) -> usize {
    copy(cluster, home, 0, failure)
}

/// A replicator makes all copies that are pending for a region, or fails in them. Returns their number.
pub fn copy(cluster: &mut Cluster, home: GroupId, target: u16, failure: Option<&str>) -> usize {
    let direction = Direction { target, origin: 0 };
    let claim = Some(Claim {
        bytes_max: 1 << 20,
        lasts_ms: 1000,
        is_in_target: true,
    });
    (0..8).for_each(|_| cluster.on(home, |namespace| namespace.tick()));
    cluster.now += 3600 * 1_000_000_000;
    let claimed = cluster.submit(
        S,
        &FsOp::Replicate {
            home,
            direction,
            reports: Vec::new(),
            claim,
        },
    );
    let Ok(Done::Claimed(tasks)) = claimed else {
        panic!("{claimed:?}")
    };

    let failure = failure.map(String::from);
    let reports = tasks.iter().map(|task| CopyReport {
        blob: task.blob.id,
        number: task.number,
        failure: failure.clone(),
    });
    cluster
        .submit(
            S,
            &FsOp::Replicate {
                home,
                direction,
                reports: reports.collect(),
                claim: None,
            },
        )
        .unwrap();
    cluster.check();
    tasks.len()
}

#[test]
fn source_is_needed_until_a_copy_has_succeeded() {
    let (mut cluster, _) = with_import();
    assert_eq!((used(&cluster, HERE).bytes, adopt(&mut cluster, HERE, None)), (SIZE, 0));

    set_state(&mut cluster, HERE, SourceState::Adopting, 1).unwrap();
    assert_eq!(adopt(&mut cluster, HERE, Some("the object has changed")), 1);
    assert_eq!(
        set_state(&mut cluster, HERE, SourceState::Removed, 2),
        Err(OpError::Errno(Errno::Busy))
    );

    assert_eq!(adopt(&mut cluster, HERE, None), 1);
    set_state(&mut cluster, HERE, SourceState::Removed, 2).unwrap();
    cluster.check();
}

#[test]
fn closed_source_refuses_imports_and_a_late_sender_does_not_open_it() {
    let (mut cluster, file) = with_import();
    set_state(&mut cluster, HERE, SourceState::Closed, 5).unwrap();
    assert_eq!(
        set_state(&mut cluster, HERE, SourceState::Open, 4),
        Err(OpError::Errno(Errno::Exists))
    );
    assert_eq!(
        refer(&mut cluster, file, slice(2), true),
        Err(OpError::Errno(Errno::NotPermitted))
    );
}

#[test]
fn old_group_counts_a_moved_slice_until_it_is_collected() {
    let (mut cluster, node) = with_import();
    cluster
        .submit(
            S,
            &FsOp::MoveInode {
                parent: ROOT,
                name: name("a"),
                node,
                to: THERE,
            },
        )
        .unwrap();
    assert_eq!(
        (
            used(&cluster, HERE).slices,
            used(&cluster, HERE).departed,
            used(&cluster, THERE).slices
        ),
        (0, 1, 1)
    );
    cluster.check();

    cluster
        .submit(
            S,
            &FsOp::Collected {
                home: HERE,
                blobs: vec![slice(1).id],
            },
        )
        .unwrap();
    assert!(!used(&cluster, HERE).is_needed() && used(&cluster, THERE).is_needed());
    cluster.check();
}

#[test]
fn adopted_slice_stays_adopted_when_it_moves() {
    let (mut cluster, node) = with_import();
    set_state(&mut cluster, HERE, SourceState::Adopting, 1).unwrap();
    adopt(&mut cluster, HERE, None);

    cluster
        .submit(
            S,
            &FsOp::MoveInode {
                parent: ROOT,
                name: name("a"),
                node,
                to: THERE,
            },
        )
        .unwrap();
    assert!(!used(&cluster, HERE).is_needed() && !used(&cluster, THERE).is_needed());
    assert_eq!(stored(&cluster, THERE), [0]);
    cluster.check();
}

#[test]
fn last_copy_outlives_its_policy_and_a_move_until_another_is_made() {
    let (mut cluster, node) = with_import();
    set_policy(&mut cluster, HERE, &[1]);
    assert_eq!(copy(&mut cluster, HERE, 1, None), 1);
    set_policy(&mut cluster, HERE, &[]);
    assert_eq!(stored(&cluster, HERE), [1]);

    set_policy(&mut cluster, THERE, &[2]);
    cluster
        .submit(
            S,
            &FsOp::MoveInode {
                parent: ROOT,
                name: name("a"),
                node,
                to: THERE,
            },
        )
        .unwrap();
    assert_eq!(copy(&mut cluster, THERE, 2, Some("the bucket is down")), 1);
    assert_eq!(stored(&cluster, THERE), [1]);

    assert_eq!(copy(&mut cluster, THERE, 2, None), 1);
    assert_eq!((stored(&cluster, THERE), used(&cluster, THERE).slices), (vec![2], 1));
    cluster.check();
}

#[test]
fn copy_that_was_claimed_before_a_change_of_bucket_is_made_again() {
    let (mut cluster, _) = with_import();
    set_policy(&mut cluster, HERE, &[1]);
    let direction = Direction { target: 1, origin: 0 };
    let claim = Some(Claim {
        bytes_max: 1 << 20,
        lasts_ms: 1000,
        is_in_target: true,
    });
    let claimed = cluster.submit(
        S,
        &FsOp::Replicate {
            home: HERE,
            direction,
            reports: Vec::new(),
            claim,
        },
    );
    let Ok(Done::Claimed(tasks)) = claimed else {
        panic!("{claimed:?}")
    };

    cluster
        .submit(
            S,
            &FsOp::Policy {
                home: HERE,
                change: PolicyChange::BucketReplaced(1),
            },
        )
        .unwrap();
    let reports = vec![CopyReport {
        blob: slice(1).id,
        number: tasks[0].number,
        failure: None,
    }];
    cluster
        .submit(
            S,
            &FsOp::Replicate {
                home: HERE,
                direction,
                reports,
                claim: None,
            },
        )
        .unwrap();
    assert!(stored(&cluster, HERE).is_empty());

    assert_eq!(copy(&mut cluster, HERE, 1, None), 1);
    assert_eq!(stored(&cluster, HERE), [1]);
}

#[test]
fn shared_slice_counts_once_and_until_its_last_reference() {
    let (mut cluster, first) = with_import();
    let second = cluster.mkfile(S, ROOT, "b");
    refer(&mut cluster, second, slice(1), false).unwrap();

    for node in [first, second] {
        assert_eq!(used(&cluster, HERE).slices, 1);
        cluster
            .submit(
                S,
                &FsOp::SetAttr {
                    node,
                    set: SetAttr {
                        size: Some(0),
                        ..SetAttr::default()
                    },
                },
            )
            .unwrap();
    }
    assert!(!used(&cluster, HERE).is_needed());
}

#[test]
fn tenant_gets_no_source_and_cannot_share_the_slice() {
    let (mut cluster, file) = with_import();
    let read = ReadOp::Content {
        ino: file.ino,
        offset: 0,
        len: SIZE,
    };
    let grant = Grant {
        rights: [(slice(1).id.label(), Right::Write)].into(),
        ..Grant::default()
    };
    let answer = read_as(&cluster.stores[&HERE], HERE, &read, Viewer::Tenant(&grant)).unwrap();
    let Ok(ReadAnswer::Content {
        content: Content::Extents { mut extents, .. },
        ..
    }) = answer
    else {
        panic!()
    };
    let seen = extents.remove(0).source.unwrap().blob;
    assert_eq!(seen, slice(1).without_source());

    let other = cluster.mkfile(S, ROOT, "b");
    assert!(matches!(
        refer(&mut cluster, other, seen, false),
        Err(OpError::Stale(_))
    ));
}
