//! Blobs are deleted only when nothing refers to them and nothing will: the steps of a collector, and whoever comes
//! between.

use metadata::read::answer::garbage_after;
use metadata::wire::op::{Change, FsOp, RenameMode};
use metadata::wire::outcome::{Fact, OpError, Outcome};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRange, BlobRef, NodeRef, TimeNs};
use metadata::wire::values::Moves;
use multicast::ids::{GroupId, SessionId};

use crate::support::{Cluster, ROOT, name};

const S: SessionId = SessionId(7);

fn cluster(groups: u16) -> Cluster {
    let mut cluster = Cluster::new(groups);
    cluster.open_session(S);
    cluster
}

fn blob(sequence: u64) -> BlobId {
    BlobId {
        origin: 1,
        writer: 5,
        sequence,
    }
}

fn put(sequence: u64, fresh: bool) -> Vec<Change> {
    let source = BlobRange::from(BlobRef::new(blob(sequence), 1000, 1));
    vec![Change::Blob {
        offset: 0,
        len: 100,
        source,
        fresh,
    }]
}

fn hole() -> Vec<Change> {
    vec![Change::Hole { offset: 0, len: 100 }]
}

fn gone(sequence: u64) -> Outcome {
    Err(OpError::Stale(vec![Fact::BlobGone(blob(sequence))]))
}

fn collect(cluster: &mut Cluster, group: u16, sequence: u64) {
    cluster
        .submit(
            S,
            &FsOp::Collected {
                home: GroupId(group),
                blobs: vec![blob(sequence)],
            },
        )
        .unwrap();
}

fn garbage(cluster: &Cluster, group: u16) -> Vec<u64> {
    match cluster.read(GroupId(group), &ReadOp::Garbage { limit: 10 }) {
        Ok(ReadAnswer::Garbage(blobs)) => blobs.into_iter().map(|blob| blob.sequence).collect(),
        other => panic!("{other:?}"),
    }
}

/// Whether something refers to the blob, whether it is garbage, and the group's moves.
fn in_use(cluster: &Cluster, group: u16, sequence: u64) -> (bool, bool, Moves) {
    match cluster.read(
        GroupId(group),
        &ReadOp::BlobsInUse {
            blobs: vec![blob(sequence)],
        },
    ) {
        Ok(ReadAnswer::BlobsInUse { used, garbage, moves }) => (!used.is_empty(), !garbage.is_empty(), moves),
        other => panic!("{other:?}"),
    }
}

fn move_to(cluster: &mut Cluster, entry: &str, node: NodeRef, group: u16) -> NodeRef {
    let to = GroupId(group);
    cluster
        .submit(
            S,
            &FsOp::MoveInode {
                parent: ROOT,
                name: name(entry),
                node,
                to,
            },
        )
        .unwrap();
    NodeRef { home: to, ..node }
}

#[test]
fn collected_blob_is_never_referred_to_again_and_later_ones_of_its_writer_are_free_to_come() {
    let mut cluster = cluster(1);
    let file = cluster.mkfile(S, ROOT, "f");
    cluster.write(S, file, put(3, true)).unwrap();
    collect(&mut cluster, 0, 3);
    assert_eq!(
        in_use(&cluster, 0, 3),
        (true, false, Moves::default()),
        "a blob in use is not collected"
    );
    cluster.write(S, file, hole()).unwrap();
    assert_eq!(in_use(&cluster, 0, 3), (false, true, Moves::default()));
    collect(&mut cluster, 0, 3);
    assert_eq!(garbage(&cluster, 0), [0; 0]);
    // The flush that wrote it got no answer, and comes again.
    assert_eq!(cluster.write(S, file, put(3, true)), gone(3));
    assert_eq!(
        cluster.write(S, file, put(2, true)),
        gone(2),
        "one number stands for all that came before"
    );
    cluster.write(S, file, put(4, true)).unwrap();
    cluster.close_session(S);
    cluster.open_session(S);
    assert_eq!(
        cluster.write(S, file, put(3, true)),
        gone(3),
        "a session that comes back may still have it in hand"
    );
    cluster.check();
}

#[test]
fn collected_blob_is_refused_in_other_groups_too() {
    let mut cluster = cluster(2);
    let file = cluster.mkfile(S, ROOT, "f");
    cluster.write(S, file, put(1, true)).unwrap();
    cluster.write(S, file, hole()).unwrap();
    let file = move_to(&mut cluster, "f", file, 1);
    assert_eq!(garbage(&cluster, 0), [1]);
    collect(&mut cluster, 1, 1);
    assert_eq!(
        cluster.write(S, file, put(1, true)),
        gone(1),
        "the flush follows the file to its new home"
    );
    collect(&mut cluster, 0, 1);
    cluster.check();
}

#[test]
fn blob_that_moved_is_in_use_where_it_went_and_its_garbage_is_listed_there() {
    let mut cluster = cluster(2);
    let file = cluster.mkfile(S, ROOT, "f");
    cluster.write(S, file, put(1, true)).unwrap();
    let file = move_to(&mut cluster, "f", file, 1);
    let first = in_use(&cluster, 0, 1).2.departed;
    assert_ne!(first, 0);
    assert_eq!(
        in_use(&cluster, 0, 1),
        (
            false,
            false,
            Moves {
                departed: first,
                arrived: 0
            }
        )
    );
    assert_eq!(
        in_use(&cluster, 1, 1),
        (
            true,
            false,
            Moves {
                departed: 0,
                arrived: first
            }
        )
    );
    // Retired where nothing refers to it: coming back with its file is another matter.
    collect(&mut cluster, 0, 1);
    let file = move_to(&mut cluster, "f", file, 0);
    let second = in_use(&cluster, 1, 1).2.departed;
    assert!(second != 0 && second != first, "each move has a mark of its own");
    assert_eq!(
        in_use(&cluster, 0, 1),
        (
            true,
            false,
            Moves {
                departed: first,
                arrived: second
            }
        )
    );
    let file = move_to(&mut cluster, "f", file, 1);
    cluster.write(S, file, hole()).unwrap();
    assert_eq!(
        garbage(&cluster, 1),
        [1],
        "blobs that other groups may reference are listed too"
    );
    collect(&mut cluster, 1, 1);
    assert_eq!(garbage(&cluster, 1), [0; 0]);
    cluster.check();
}

#[test]
fn file_without_blobs_counts_as_no_move() {
    let mut cluster = cluster(2);
    let file = cluster.mkfile(S, ROOT, "f");
    move_to(&mut cluster, "f", file, 1);
    assert_eq!(in_use(&cluster, 0, 1).2, Moves::default());
    assert_eq!(in_use(&cluster, 1, 1).2, Moves::default());
}

/// One group has executed an exchange, the other not yet: a file has arrived that has not departed, and one has
/// departed that has not arrived. Nothing refers to the blob of the latter.
#[test]
fn half_of_an_exchange_does_not_pass_for_a_whole_one() {
    let mut cluster = cluster(2);
    let there = cluster.mkdir_on(S, ROOT, "there", 1);
    let (one, other) = (cluster.mkfile(S, ROOT, "one"), cluster.mkfile(S, there, "other"));
    cluster.write(S, one, put(1, true)).unwrap();
    cluster.write(S, other, put(2, true)).unwrap();
    let exchange = FsOp::Rename {
        from_parent: ROOT,
        from_name: name("one"),
        source: one,
        to_parent: there,
        to_name: name("other"),
        target: Some(other),
        mode: RenameMode::Exchange,
        ancestors: Vec::new(),
        keep_open: false,
    };
    let command = cluster.command(S, &exchange);
    let mut contributions = multicast::Contributions::new();
    for group in [GroupId(0), GroupId(1)] {
        contributions.insert(group, cluster.on(group, |namespace| namespace.contribute(&command)));
    }
    let moves = |cluster: &Cluster| {
        let [here, there] = [0, 1].map(|group| in_use(cluster, group, 2).2);
        (
            here.departed.wrapping_add(there.departed),
            here.arrived.wrapping_add(there.arrived),
        )
    };
    let execute = |cluster: &mut Cluster, group: u16| {
        let outcome = cluster.on(GroupId(group), |namespace| {
            namespace.execute(TimeNs(5000), &command, &contributions)
        });
        assert!(metadata::wire::codec::decode_outcome(&outcome).unwrap().is_ok());
    };
    execute(&mut cluster, 1);
    assert!(
        !in_use(&cluster, 0, 2).0 && !in_use(&cluster, 1, 2).0,
        "nothing refers to it at present"
    );
    let (departed, arrived) = moves(&cluster);
    assert_ne!(departed, arrived);
    execute(&mut cluster, 0);
    let (departed, arrived) = moves(&cluster);
    assert_eq!(departed, arrived);
    assert!(in_use(&cluster, 0, 2).0);
    cluster.check();
}

/// What another group uses stays in the list for as long as it does; what comes behind it is found nevertheless.
#[test]
fn doubtful_garbage_is_listed_page_by_page() {
    let mut cluster = cluster(2);
    for sequence in 1..=3 {
        let (entry, stays) = (format!("f{sequence}"), format!("g{sequence}"));
        let (file, other) = (cluster.mkfile(S, ROOT, &entry), cluster.mkfile(S, ROOT, &stays));
        cluster.write(S, file, put(sequence, true)).unwrap();
        cluster.write(S, other, put(sequence, false)).unwrap();
        move_to(&mut cluster, &entry, file, 1);
        cluster.write(S, other, hole()).unwrap();
    }
    let mut after = 0;
    let mut found = Vec::new();
    loop {
        let (page, last) = garbage_after(&cluster.stores[&GroupId(0)], true, after, 1).unwrap();
        found.extend(page.iter().map(|blob| blob.sequence));
        let Some(last) = last else { break };
        assert!(last > after);
        after = last;
    }
    assert_eq!(found, [1, 2, 3]);
    assert_eq!(
        garbage_after(&cluster.stores[&GroupId(0)], false, 0, 10).unwrap(),
        (Vec::new(), None)
    );
}
