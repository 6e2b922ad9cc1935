//! The group's side of journals: leases, batches, recalls and revocation.

use metadata::execute::leased_copy::LeasedCopy;
use metadata::wire::codec::encode_op;
use metadata::wire::journal::{Batch, BatchOutcome, Entry, JournalEnd, LeaseRequest};
use metadata::wire::op::{Change, FsOp, NewNode, RenameMode};
use metadata::wire::outcome::{Done, Errno, OpError, Outcome};
use metadata::wire::read::ReadOp;
use metadata::wire::types::{FileKind, InodeId, NodeRef, TimeNs};
use multicast::ids::{GroupId, Level, SessionId};

use crate::support::{Cluster, ROOT, create_op, name, node_of, write_op};

const HOLDER: SessionId = SessionId(1);
const OTHER: SessionId = SessionId(2);
const HOME: GroupId = GroupId::GLOBAL;
const LEASED: Outcome = Err(OpError::Stale(Vec::new()));
const MS: i64 = 1_000_000;

/// Two groups and two sessions, with the directory `/d`.
fn cluster() -> (Cluster, NodeRef) {
    let mut cluster = Cluster::new(2);
    cluster.open_session(HOLDER);
    cluster.open_session(OTHER);
    let dir = cluster.mkdir(OTHER, ROOT, "d");
    (cluster, dir)
}

fn batch(journal: u64, ops: &[FsOp]) -> Batch {
    let entries = ops
        .iter()
        .map(|op| Entry {
            time: TimeNs(5000),
            op: encode_op(op),
        })
        .collect();
    Batch {
        home: HOME,
        journal,
        begins: false,
        entries,
        requests: Vec::new(),
        ends: false,
    }
}

fn send(cluster: &mut Cluster, session: SessionId, batch: Batch) -> BatchOutcome {
    let Ok(Done::Batch(outcome)) = cluster.submit(session, &FsOp::Batch(batch)) else {
        panic!("no batch's outcome")
    };
    cluster.check();
    *outcome
}

fn begin(cluster: &mut Cluster, session: SessionId, journal: u64, nodes: &[NodeRef]) -> BatchOutcome {
    let requests = vec![LeaseRequest {
        inodes: nodes.iter().map(|node| node.ino).collect(),
        below: None,
    }];
    send(
        cluster,
        session,
        Batch {
            begins: true,
            requests,
            ..batch(journal, &[])
        },
    )
}

fn file_in(dir: NodeRef, name: &str) -> FsOp {
    create_op(dir, name, NewNode::File, HOME)
}

fn rename(from: (NodeRef, &str), source: NodeRef, to: (NodeRef, &str), target: Option<NodeRef>) -> FsOp {
    let (from_name, to_name, mode) = (name(from.1), name(to.1), RenameMode::Replace);
    let (from_parent, to_parent, ancestors) = (from.0, to.0, Vec::new());
    FsOp::Rename {
        from_parent,
        from_name,
        source,
        to_parent,
        to_name,
        target,
        mode,
        ancestors,
        keep_open: false,
    }
}

#[test]
fn the_group_arrives_at_the_state_that_the_copy_has_shown() {
    let (mut cluster, dir) = cluster();
    let old = cluster.mkfile(OTHER, dir, "old");
    cluster
        .write(
            OTHER,
            old,
            vec![Change::Inline {
                offset: 0,
                bytes: name("old"),
            }],
        )
        .unwrap();
    let mut copy = LeasedCopy::new(HOME, HOLDER, &begin(&mut cluster, HOLDER, 1, &[dir, old])).unwrap();
    let mut ops = Vec::new();
    let mut run = |op: FsOp| {
        assert!(copy.can_execute(&op));
        let attr = node_of(&copy.execute(TimeNs(5000), &op).unwrap());
        ops.push(op);
        NodeRef {
            ino: attr.ino,
            kind: attr.kind,
            home: attr.home,
        }
    };
    let sub = run(create_op(dir, "sub", NewNode::Directory { placement: None }, HOME));
    let file = run(file_in(sub, "new"));
    run(write_op(
        file,
        vec![Change::Inline {
            offset: 0,
            bytes: name("new"),
        }],
    ));
    run(FsOp::Link {
        node: file,
        parent: dir,
        name: name("second"),
    });
    run(rename((sub, "new"), file, (dir, "old"), Some(old)));
    assert_eq!(
        copy.execute(TimeNs(5000), &file_in(dir, "second")).unwrap(),
        Err(OpError::Exists(file))
    );
    assert_eq!(cluster.lookup(dir, "sub"), None);

    let outcome = send(&mut cluster, HOLDER, batch(1, &ops));
    assert_eq!((outcome.executed, outcome.end), (5, None));
    let list = |dir: NodeRef| ReadOp::ReadDir {
        dir: dir.ino,
        after: 0,
        limit: 9,
        plus: true,
    };
    let content = ReadOp::Content {
        ino: file.ino,
        offset: 0,
        len: 9,
    };
    for read in [list(dir), list(sub), ReadOp::GetAttr { ino: dir.ino }, content] {
        assert_eq!(copy.read(&read).unwrap(), cluster.read(HOME, &read), "{read:?}");
    }
}

#[test]
fn the_copy_leaves_content_that_it_lacks_to_the_group() {
    let (mut cluster, dir) = cluster();
    let file = cluster.mkfile(OTHER, dir, "f");
    let write = vec![Change::Inline {
        offset: 0,
        bytes: name("x"),
    }];
    cluster.write(OTHER, file, write.clone()).unwrap();
    let copy = LeasedCopy::new(HOME, HOLDER, &begin(&mut cluster, HOLDER, 1, &[file])).unwrap();
    assert!(copy.can_answer(&ReadOp::GetAttr { ino: file.ino }));
    assert!(!copy.can_answer(&ReadOp::Content {
        ino: file.ino,
        offset: 0,
        len: 1
    }));
    assert!(!copy.can_execute(&write_op(file, write)));
}

#[test]
fn an_update_recalls_a_lease_and_the_inode_then_rests() {
    let (mut cluster, dir) = cluster();
    begin(&mut cluster, HOLDER, 1, &[dir]);
    assert!(!send(&mut cluster, HOLDER, batch(1, &[])).is_recalled);
    assert_eq!(cluster.submit(OTHER, &file_in(dir, "theirs")), LEASED);
    assert_eq!(
        cluster.submit(HOLDER, &file_in(dir, "theirs")),
        LEASED,
        "the update would bypass the holder's local rows"
    );
    assert!(send(&mut cluster, HOLDER, batch(1, &[])).is_recalled);
    let last = send(
        &mut cluster,
        HOLDER,
        Batch {
            ends: true,
            ..batch(1, &[file_in(dir, "mine")])
        },
    );
    assert_eq!((last.executed, last.end), (1, Some(JournalEnd::Returned)));
    assert!(cluster.submit(OTHER, &file_in(dir, "theirs")).is_ok());

    assert_eq!(begin(&mut cluster, HOLDER, 2, &[dir]).granted, []);
    cluster.now += 10_000 * MS;
    assert_eq!(begin(&mut cluster, HOLDER, 3, &[dir]).granted, [dir.ino]);
}

/// Recalls with this pause until the update executes, and returns their number.
fn recalls_until_free(cluster: &mut Cluster, dir: NodeRef, pause: i64, mut between: impl FnMut(&mut Cluster)) -> usize {
    let mut try_once = |_: &usize| {
        cluster.now += pause;
        between(cluster);
        cluster.submit(OTHER, &file_in(dir, "lock")) == LEASED
    };
    (0..1000).take_while(&mut try_once).count()
}

#[test]
fn a_silent_holder_is_revoked_and_its_late_batch_does_nothing() {
    let (mut cluster, dir) = cluster();
    begin(&mut cluster, HOLDER, 1, &[dir]);
    let mut revoked = Vec::new();
    let note = |cluster: &mut Cluster| revoked.extend(cluster.changes[&HOME].revoked.clone());
    assert_eq!(
        recalls_until_free(&mut cluster, dir, 50 * MS, note),
        41,
        "only every fourth counts"
    );
    assert_eq!(revoked, [HOLDER]);
    let late = send(&mut cluster, HOLDER, batch(1, &[file_in(dir, "late")]));
    assert_eq!((late.executed, late.end), (0, Some(JournalEnd::Revoked)));
    assert_eq!(
        begin(&mut cluster, HOLDER, 1, &[ROOT]).end,
        Some(JournalEnd::Revoked),
        "an old first batch"
    );
}

#[test]
fn a_holder_that_sends_batches_has_longer_but_not_for_ever() {
    let (mut cluster, dir) = cluster();
    begin(&mut cluster, HOLDER, 1, &[dir]);
    let beat = |cluster: &mut Cluster| _ = send(cluster, HOLDER, batch(1, &[]));
    assert_eq!(recalls_until_free(&mut cluster, dir, 200 * MS, beat), 51);
}

#[test]
fn a_holder_that_waits_for_room_keeps_its_leases_until_it_falls_silent() {
    let (mut cluster, dir) = cluster();
    begin(&mut cluster, HOLDER, 1, &[dir]);
    let renewal = Batch {
        requests: vec![LeaseRequest::RENEWAL],
        ..batch(1, &[])
    };
    assert_eq!(send(&mut cluster, HOLDER, renewal.clone()).end, None);
    let renew = |cluster: &mut Cluster| _ = send(cluster, HOLDER, renewal.clone());
    assert_eq!(recalls_until_free(&mut cluster, dir, 200 * MS, renew), 1000);
    assert_eq!(recalls_until_free(&mut cluster, dir, 200 * MS, |_| {}), 10);
}

#[test]
fn the_absence_of_the_group_revokes_nobody() {
    let (mut cluster, dir) = cluster();
    begin(&mut cluster, HOLDER, 1, &[dir]);
    for _ in 0..2 {
        assert_eq!(cluster.submit(OTHER, &file_in(dir, "theirs")), LEASED);
        cluster.now += 60_000 * MS;
    }
    assert_eq!(
        send(&mut cluster, HOLDER, batch(1, &[file_in(dir, "mine")])).executed,
        1
    );
}

#[test]
fn updates_of_several_groups_respect_and_recall_leases() {
    let (mut cluster, dir) = cluster();
    let (far, file) = (cluster.mkdir_on(OTHER, ROOT, "far", 1), cluster.mkfile(OTHER, dir, "f"));
    let link = FsOp::Link {
        node: file,
        parent: far,
        name: name("f"),
    };
    let moved = FsOp::MoveInode {
        parent: dir,
        name: name("f"),
        node: file,
        to: GroupId(1),
    };
    for (journal, (leased, op)) in (1..).zip([
        (file, link),
        (dir, rename((dir, "f"), file, (far, "f"), None)),
        (dir, moved),
    ]) {
        cluster.now += 10_000 * MS;
        assert_eq!(begin(&mut cluster, HOLDER, journal, &[leased]).granted, [leased.ino]);
        assert_eq!(cluster.submit(OTHER, &op), LEASED, "{op:?}");
        assert!(send(&mut cluster, HOLDER, batch(journal, &[])).is_recalled);
    }
}

#[test]
fn a_refused_entry_ends_the_journal_before_those_behind_it() {
    let (mut cluster, dir) = cluster();
    let nested = FsOp::Batch(batch(1, &[]));
    let refused = [
        (file_in(ROOT, "unleased"), Errno::NotPermitted),
        (nested, Errno::Malformed),
    ];
    for (journal, (op, errno)) in (1..).zip(refused) {
        begin(&mut cluster, HOLDER, journal, &[dir]);
        let ops = [file_in(dir, &format!("before{journal}")), op, file_in(dir, "behind")];
        let outcome = send(&mut cluster, HOLDER, batch(journal, &ops));
        assert_eq!(
            (outcome.executed, outcome.end),
            (1, Some(JournalEnd::Refused(OpError::Errno(errno))))
        );
        assert_eq!(cluster.changes[&HOME].revoked, [HOLDER]);
        assert_eq!(
            send(&mut cluster, HOLDER, batch(journal, &ops[2..])).end,
            Some(JournalEnd::Revoked)
        );
    }
    assert_eq!((cluster.attr(dir).size, cluster.lookup(ROOT, "unleased")), (2, None));
}

#[test]
fn a_request_is_granted_whole_and_a_tree_as_far_as_it_is_free() {
    let (mut cluster, dir) = cluster();
    let sub = cluster.mkdir(OTHER, dir, "sub");
    let [free, taken] = ["free", "taken"].map(|name| cluster.mkfile(OTHER, sub, name));
    cluster.mkdir_on(OTHER, dir, "far", 1);
    begin(&mut cluster, OTHER, 1, &[taken]);
    let refused = begin(&mut cluster, HOLDER, 1, &[sub, taken]);
    assert_eq!((refused.granted, refused.end), (vec![], Some(JournalEnd::Returned)));
    let missing = NodeRef {
        ino: InodeId(999_999),
        kind: FileKind::File,
        home: HOME,
    };
    assert_eq!(begin(&mut cluster, HOLDER, 2, &[sub, missing]).granted, []);

    let requests = vec![LeaseRequest {
        inodes: vec![dir.ino],
        below: Some(dir.ino),
    }];
    let tree = send(
        &mut cluster,
        HOLDER,
        Batch {
            begins: true,
            requests,
            ..batch(3, &[])
        },
    );
    assert_eq!(tree.granted, [dir.ino, sub.ino, free.ino]);
}

#[test]
fn leases_end_with_their_session() {
    let (mut cluster, dir) = cluster();
    begin(&mut cluster, HOLDER, 1, &[dir]);
    cluster.close_session(HOLDER);
    assert_eq!(cluster.changes[&HOME].revoked, [HOLDER]);
    assert!(cluster.submit(OTHER, &file_in(dir, "f")).is_ok());
    assert_eq!(begin(&mut cluster, HOLDER, 2, &[dir]).end, Some(JournalEnd::Revoked));
    cluster.open_session(HOLDER);
    assert_eq!(send(&mut cluster, HOLDER, batch(1, &[])).end, Some(JournalEnd::Revoked));
}

#[test]
fn a_group_below_level_three_knows_no_batches() {
    let (mut cluster, _) = cluster();
    let command = cluster.command(
        HOLDER,
        &FsOp::Batch(Batch {
            begins: true,
            ..batch(1, &[])
        }),
    );
    let outcome = cluster.on(HOME, |namespace| {
        namespace.set_level(Level(2));
        namespace.execute(TimeNs(9), &command, &multicast::Contributions::new())
    });
    assert_eq!(
        metadata::wire::codec::decode_outcome(&outcome).unwrap(),
        Err(OpError::Errno(Errno::Malformed))
    );
}
