//! The groups' counts of imported slices, on which the removal of a source rests.

use metadata::read::answer::read_as;
use metadata::read::viewer::Viewer;
use metadata::wire::copies::{Claim, CopyReport, Direction, PolicyChange};
use metadata::wire::op::{Change, FsOp, SetAttr};
use metadata::wire::outcome::{Done, Errno, OpError, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::sources::{SourceChange, SourceState, SourceUse};
use metadata::wire::types::{BlobId, BlobRef, Content, NodeRef, Slice, SourceObject};
use multicast::ids::{GroupId, SessionId};

use crate::support::{Cluster, ROOT, name};

const S: SessionId = SessionId(7);
const HERE: GroupId = GroupId(0);
const THERE: GroupId = GroupId(1);
const SIZE: u64 = 1000;

fn slice(sequence: u64) -> BlobRef {
    let object = SourceObject { source: "lake".into(), key: "key".into(), etag: "1".into(), size: SIZE };
    BlobRef::of_slice(BlobId::new(0, 5, sequence), Slice { object, offset: 0 })
}

fn refer(cluster: &mut Cluster, file: NodeRef, blob: BlobRef, fresh: bool) -> Outcome {
    cluster.write(S, file, vec![Change::Blob { offset: 0, len: SIZE, source: blob.into(), fresh }])
}

/// Two groups, of which the first has the imported file `a`.
fn with_import() -> (Cluster, NodeRef) {
    let mut cluster = Cluster::new(2);
    cluster.open_session(S);
    let file = cluster.mkfile(S, ROOT, "a");
    refer(&mut cluster, file, slice(1), true).unwrap();
    (cluster, file)
}

fn set_state(cluster: &mut Cluster, home: GroupId, state: SourceState, version: u64) -> Outcome {
    let change = PolicyChange::Source(SourceChange { source: "lake".into(), state, topology: (0, version) });
    cluster.submit(S, &FsOp::Policy { home, change })
}

fn used(cluster: &Cluster, group: GroupId) -> SourceUse {
    let Ok(ReadAnswer::Sources(mut all)) = cluster.read(group, &ReadOp::Sources) else { panic!() };
    all.pop().map(|(_, used)| used).unwrap_or_default()
}

/// A replicator makes all pending adoptions, or fails in them. Returns their number.
fn adopt(cluster: &mut Cluster, home: GroupId, failure: Option<&str>) -> usize {
    let direction = Direction { target: 0, origin: 0 };
    let claim = Some(Claim { bytes_max: 1 << 20, lasts_ms: 1000, is_in_target: true });
    (0..8).for_each(|_| cluster.on(home, |namespace| namespace.tick()));
    cluster.now += 3600 * 1_000_000_000;
    let claimed = cluster.submit(S, &FsOp::Replicate { home, direction, reports: Vec::new(), claim });
    let Ok(Done::Claimed(tasks)) = claimed else { panic!("{claimed:?}") };

    let failure = failure.map(String::from);
    let reports =
        tasks.iter().map(|task| CopyReport { blob: task.blob.id, number: task.number, failure: failure.clone() });
    cluster.submit(S, &FsOp::Replicate { home, direction, reports: reports.collect(), claim: None }).unwrap();
    tasks.len()
}

#[test]
fn source_is_needed_until_a_copy_has_succeeded() {
    let (mut cluster, _) = with_import();
    assert_eq!((used(&cluster, HERE).bytes, adopt(&mut cluster, HERE, None)), (SIZE, 0));

    set_state(&mut cluster, HERE, SourceState::Adopting, 1).unwrap();
    assert_eq!(adopt(&mut cluster, HERE, Some("the object has changed")), 1);
    assert_eq!(set_state(&mut cluster, HERE, SourceState::Removed, 2), Err(OpError::Errno(Errno::Busy)));

    assert_eq!(adopt(&mut cluster, HERE, None), 1);
    set_state(&mut cluster, HERE, SourceState::Removed, 2).unwrap();
    cluster.check();
}

#[test]
fn closed_source_refuses_imports_and_a_late_sender_does_not_open_it() {
    let (mut cluster, file) = with_import();
    set_state(&mut cluster, HERE, SourceState::Closed, 5).unwrap();
    assert_eq!(set_state(&mut cluster, HERE, SourceState::Open, 4), Err(OpError::Errno(Errno::Exists)));
    assert_eq!(refer(&mut cluster, file, slice(2), true), Err(OpError::Errno(Errno::NotPermitted)));
}

#[test]
fn old_group_counts_a_moved_slice_until_it_is_collected() {
    let (mut cluster, node) = with_import();
    cluster.submit(S, &FsOp::MoveInode { parent: ROOT, name: name("a"), node, to: THERE }).unwrap();
    assert_eq!((used(&cluster, HERE).slices, used(&cluster, HERE).departed, used(&cluster, THERE).slices), (0, 1, 1));
    cluster.check();

    cluster.submit(S, &FsOp::Collected { home: HERE, blobs: vec![slice(1).id] }).unwrap();
    assert!(!used(&cluster, HERE).is_needed() && used(&cluster, THERE).is_needed());
    cluster.check();
}

#[test]
fn shared_slice_counts_once_and_until_its_last_reference() {
    let (mut cluster, first) = with_import();
    let second = cluster.mkfile(S, ROOT, "b");
    refer(&mut cluster, second, slice(1), false).unwrap();

    for node in [first, second] {
        assert_eq!(used(&cluster, HERE).slices, 1);
        cluster.submit(S, &FsOp::SetAttr { node, set: SetAttr { size: Some(0), ..SetAttr::default() } }).unwrap();
    }
    assert!(!used(&cluster, HERE).is_needed());
}

#[test]
fn older_client_gets_no_source_and_cannot_share_the_slice() {
    let (mut cluster, file) = with_import();
    let read = ReadOp::Content { ino: file.ino, offset: 0, len: SIZE };
    let answer = read_as(&cluster.stores[&HERE], HERE, &read, Viewer::WithoutSources).unwrap();
    let Ok(ReadAnswer::Content { content: Content::Extents { mut extents, .. }, .. }) = answer else { panic!() };
    let seen = extents.remove(0).source.unwrap().blob;
    assert_eq!(seen, slice(1).without_source());

    let other = cluster.mkfile(S, ROOT, "b");
    assert!(matches!(refer(&mut cluster, other, seen, false), Err(OpError::Stale(_))));
}
