//! A running cluster repairs the commands of which one group has lost its part.

use metadata::check::MemHeap;
use metadata::check::damage::ROUNDS_MAX;
use metadata::check::reconcile::repairs_of;
use metadata::wire::op::{Ancestor, Change, FsOp, RenameMode};
use metadata::wire::repair::{Entry, Repair, found_name};
use metadata::wire::types::{Attr, NodeRef};
use multicast::ids::{GroupId, SessionId};

use crate::support::{Cluster, ROOT, name};

const S: SessionId = SessionId(1);

/// `/us` on group 1 and `/ap` on group 2.
fn cluster() -> (Cluster, NodeRef, NodeRef) {
    let mut cluster = Cluster::new(3);
    cluster.open_session(S);
    let us = cluster.mkdir_on(S, ROOT, "us", 1);
    let ap = cluster.mkdir_on(S, ROOT, "ap", 2);
    (cluster, us, ap)
}

fn submit_and_lose(cluster: &mut Cluster, op: &FsOp, group: GroupId) {
    let before = cluster.stores[&group].clone();
    cluster.submit(S, op).unwrap();
    cluster.stores.insert(group, before);
}

fn rename(from_parent: NodeRef, entry: &str, source: NodeRef, to_parent: NodeRef, ancestors: Vec<Ancestor>) -> FsOp {
    let mode = RenameMode::Replace;
    FsOp::Rename {
        from_parent,
        from_name: name(entry),
        source,
        to_parent,
        to_name: name(entry),
        target: None,
        mode,
        ancestors,
        keep_open: false,
    }
}

fn repair_all(cluster: &mut Cluster) -> Vec<(Repair, String)> {
    let mut all = Vec::new();
    for _ in 0..ROUNDS_MAX {
        for (repair, path) in repairs_of::<_, MemHeap>(&cluster.stores).unwrap() {
            cluster.submit(S, &FsOp::Repair(Box::new(repair.clone()))).unwrap();
            all.push((repair, path));
        }
    }
    cluster.check();
    all
}

#[test]
fn lost_arrival_of_a_directory_frees_its_name_and_keeps_its_files() {
    let (mut cluster, us, ap) = cluster();
    let dir = cluster.mkdir(S, us, "d");
    let file = cluster.mkfile(S, dir, "f");
    submit_and_lose(
        &mut cluster,
        &FsOp::MoveInode {
            parent: us,
            name: name("d"),
            node: dir,
            to: ap.home,
        },
        ap.home,
    );

    assert_eq!(repair_all(&mut cluster)[0].1, "/us/d");
    assert_eq!(cluster.lookup(us, "d"), None);
    assert_eq!(cluster.lookup(ROOT, &found_name(file.ino)), Some(file));
    assert_eq!(cluster.attr(file).mode, 0o600);
}

#[test]
fn file_in_two_groups_becomes_one_and_loses_no_write_to_either() {
    for is_written in [false, true] {
        let (mut cluster, us, ap) = cluster();
        let stale = cluster.mkfile(S, ap, "f");
        submit_and_lose(&mut cluster, &rename(ap, "f", stale, us, Vec::new()), ap.home);
        let moved = cluster.lookup(us, "f").unwrap();
        for (node, text) in [(stale, "one"), (moved, "other")].into_iter().filter(|_| is_written) {
            cluster
                .write(
                    S,
                    node,
                    vec![Change::Inline {
                        offset: 0,
                        bytes: name(text),
                    }],
                )
                .unwrap();
        }

        let repairs = repair_all(&mut cluster);
        assert_eq!((cluster.lookup(ap, "f"), cluster.attr(moved).nlink), (Some(moved), 2));
        let found = repairs
            .iter()
            .filter_map(|(repair, _)| cluster.lookup(ROOT, &found_name(repair.ino)));
        let sizes: Vec<u64> = found.chain([moved]).map(|node| cluster.attr(node).size).collect();
        assert_eq!(sizes, if is_written { vec![3, 5] } else { vec![0] });
    }
}

#[test]
fn directory_with_two_names_keeps_the_one_in_its_parent() {
    let (mut cluster, us, ap) = cluster();
    let dir = cluster.mkdir(S, ap, "d");
    submit_and_lose(
        &mut cluster,
        &rename(
            ap,
            "d",
            dir,
            us,
            vec![Ancestor {
                dir: us,
                parent: ROOT.ino,
            }],
        ),
        ap.home,
    );

    repair_all(&mut cluster);
    assert_eq!((cluster.lookup(ap, "d"), cluster.lookup(us, "d")), (Some(dir), None));
}

#[test]
fn findings_of_a_scan_amid_work_change_nothing() {
    let (mut cluster, us, ap) = cluster();
    let node = cluster.mkfile(S, us, "f");
    let outdated = cluster.attr(node);
    cluster
        .submit(
            S,
            &FsOp::Link {
                node,
                parent: ap,
                name: name("g"),
            },
        )
        .unwrap();
    let attr = cluster.attr(node);
    let entry = Entry {
        dir: us,
        name: name("f"),
        node,
    };

    let before = cluster.stores.clone();
    for (copies, names, lost_found_dir) in [
        (vec![], vec![entry.clone()], None),
        (
            vec![
                attr.clone(),
                Attr {
                    home: ap.home,
                    ..attr.clone()
                },
            ],
            vec![],
            None,
        ),
        (vec![attr.clone(), attr.clone()], vec![], None),
        (vec![outdated.clone()], vec![entry.clone()], None),
        (vec![outdated], vec![], Some(ROOT)),
        (vec![attr], vec![entry.clone(), entry], Some(ROOT)),
    ] {
        let op = FsOp::Repair(Box::new(Repair {
            ino: node.ino,
            copies,
            names,
            lost_found_dir,
        }));
        assert!(cluster.submit(S, &op).is_err(), "{op:?}");
        assert!(cluster.stores == before, "{op:?}");
    }
}
