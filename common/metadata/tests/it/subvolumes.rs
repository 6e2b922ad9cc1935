//! Subvolumes: their borders, and quotas that are exact over groups.

use metadata::rows::subvolume;
use metadata::wire::codec::encode_op;
use metadata::wire::journal::{Batch, Entry, LeaseRequest};
use metadata::wire::op::{Change, FsOp, NewNode, RenameMode};
use metadata::wire::outcome::{Done, Errno, OpError, Outcome};
use metadata::wire::subvolume::{Account, Amount, Label, LedgerChange, Quota, Rebalance};
use metadata::wire::types::{NodeRef, TimeNs};
use metadata::{Overlay, Store, StoreMut};
use multicast::ids::{GroupId, SessionId};
use proptest::prelude::*;

use crate::support::{Cluster, ROOT, create_op, name, node_of, write_op};

const S: SessionId = SessionId(1);
const LABEL: Label = Label::MAX;
const FULL: Outcome = Err(OpError::Errno(Errno::QuotaExceeded));

fn bytes(limit: u64) -> Quota {
    Quota {
        bytes: Some(limit),
        inodes: None,
    }
}

/// The subvolume `/s` in group 1, which has a directory in each of three groups.
fn cluster(quota: Quota) -> (Cluster, NodeRef, [NodeRef; 3]) {
    let mut cluster = Cluster::new(3);
    cluster.open_session(S);
    cluster
        .submit(
            S,
            &FsOp::Ledger {
                label: LABEL,
                change: LedgerChange::Open(quota),
            },
        )
        .unwrap();
    let node = NewNode::Subvolume {
        placement: Some(GroupId(1)),
        label: LABEL,
    };
    cluster.submit(S, &create_op(ROOT, "s", node, GroupId(1))).unwrap();
    rebalance(&mut cluster, None);
    let root = cluster.lookup(ROOT, "s").unwrap();
    let dirs = [0, 1, 2].map(|group| cluster.mkdir_on(S, root, &group.to_string(), group));
    rebalance(&mut cluster, None);
    (cluster, root, dirs)
}

fn accounts(cluster: &Cluster) -> impl Iterator<Item = (GroupId, Account)> {
    cluster
        .stores
        .iter()
        .filter_map(|(group, store)| Some((*group, subvolume::status(store, LABEL).unwrap().account?)))
}

fn used(cluster: &Cluster) -> Amount {
    accounts(cluster).map(|(_, account)| account.used).sum()
}

fn plan(cluster: &Cluster, wanting: Option<(GroupId, Amount)>) -> Rebalance {
    let ledger = subvolume::status(&cluster.stores[&GroupId::GLOBAL], LABEL)
        .unwrap()
        .ledger
        .unwrap();
    Rebalance::new(LABEL, ledger, accounts(cluster).collect(), wanting)
}

fn step(cluster: &mut Cluster, round: &mut Rebalance) -> bool {
    round
        .next_step()
        .map(|ops| ops.iter().for_each(|op| round.note(cluster.submit(S, op).unwrap())))
        .is_some()
}

fn rebalance(cluster: &mut Cluster, wanting: Option<(GroupId, Amount)>) {
    let mut round = plan(cluster, wanting);
    while step(cluster, &mut round) {}
}

/// As a client does it.
fn grow(cluster: &mut Cluster, op: &FsOp) -> Outcome {
    let outcome = cluster.submit(S, op);
    if outcome != FULL {
        return outcome;
    }
    rebalance(cluster, op.growth().map(|(node, growth)| (node.home, growth)));
    cluster.submit(S, op)
}

fn allocate(file: NodeRef, len: u64) -> FsOp {
    write_op(file, vec![Change::Allocate { offset: 0, len }])
}

fn rename(from: (NodeRef, &str), source: NodeRef, to: (NodeRef, &str), mode: RenameMode) -> FsOp {
    let (from_parent, from_name, to_parent, to_name) = (from.0, name(from.1), to.0, name(to.1));
    FsOp::Rename {
        from_parent,
        from_name,
        source,
        to_parent,
        to_name,
        target: None,
        mode,
        ancestors: Vec::new(),
        keep_open: false,
    }
}

/// A new file can take exactly so many bytes.
fn assert_room(cluster: &Cluster, dir: NodeRef, room: u64) {
    let cluster = &mut cluster.clone();
    grow(cluster, &create_op(dir, "probe", NewNode::File, dir.home)).unwrap();
    let file = cluster.lookup(dir, "probe").unwrap();
    assert_eq!(grow(cluster, &allocate(file, room + 1)), FULL);
    assert!(room == 0 || grow(cluster, &allocate(file, room)).is_ok());
    cluster.check();
}

proptest! {
    #[test]
    fn growth_is_refused_exactly_at_the_quota(steps in prop::collection::vec((0..8, 0..3usize, 0..3usize, 1..500u64), 1..120)) {
        let (mut cluster, _, dirs) = cluster(Quota { bytes: Some(1000), inodes: Some(9) });
        let mut rounds: Vec<Rebalance> = Vec::new();
        for (kind, here, other, len) in steps {
            let (dir, entry, before) = (dirs[here], &(len % 3).to_string(), used(&cluster));
            match (kind, cluster.lookup(dir, entry)) {
                // Other clients' rounds, which go on much later or never.
                (0, _) => rounds.push(plan(&cluster, Some((dir.home, Amount::new(len.into(), 1))))),
                (1 | 2, _) => _ = rounds.iter_mut().rev().nth(other).map(|round| step(&mut cluster, round)),
                (_, None) => {
                    let outcome = grow(&mut cluster, &create_op(dir, entry, NewNode::File, dir.home));
                    prop_assert_eq!(outcome.is_ok(), before.inodes < 9);
                }
                (3, Some(target)) => {
                    cluster.submit(S, &FsOp::Unlink { parent: dir, name: name(entry), target, keep_open: false }).unwrap();
                }
                (4, Some(file)) => {
                    let outcome = cluster.submit(S, &rename((dir, entry), file, (dirs[other], entry), RenameMode::NoReplace));
                    prop_assert!(outcome != FULL && used(&cluster) == before);
                }
                (_, Some(file)) => {
                    let after = before.bytes + i128::from(len.saturating_sub(cluster.attr(file).allocated));
                    prop_assert_eq!(grow(&mut cluster, &allocate(file, len)).is_ok(), after <= 1000);
                    prop_assert_eq!(used(&cluster).bytes, if after <= 1000 { after } else { before.bytes });
                }
            }
            prop_assert!(Amount::new(1000, 9).covers(accounts(&cluster).map(|(_, account)| account.share()).sum()));
        }
        cluster.check();
    }
}

#[test]
fn names_do_not_cross_the_border_and_the_root_is_protected() {
    let (mut cluster, root, dirs) = cluster(Quota::default());
    let refusal = |errno| Err(OpError::Errno(errno));
    let outside = cluster.mkfile(S, ROOT, "f");
    for dir in dirs {
        let inside = cluster.create(S, dir, "f", NewNode::CharDevice { rdev: u32::MAX });
        assert_eq!(
            (cluster.attr(inside).label(), cluster.attr(inside).rdev),
            (LABEL, u32::MAX)
        );
        for (from, node, parent) in [(ROOT, outside, dir), (dir, inside, ROOT)] {
            for op in [
                FsOp::Link {
                    node,
                    parent,
                    name: name("g"),
                },
                rename((from, "f"), node, (parent, "g"), RenameMode::Replace),
            ] {
                assert_eq!(cluster.submit(S, &op), refusal(Errno::AccessDenied));
            }
        }
        cluster
            .submit(
                S,
                &FsOp::Link {
                    node: inside,
                    parent: root,
                    name: name(&inside.ino.to_string()),
                },
            )
            .unwrap();
        cluster
            .submit(
                S,
                &rename((dir, "f"), inside, (dir, "g"), RenameMode::Whiteout { uid: 0, gid: 0 }),
            )
            .unwrap();
    }
    cluster
        .submit(S, &rename((ROOT, "s"), root, (ROOT, "t"), RenameMode::Replace))
        .unwrap();
    let second = NewNode::Subvolume {
        placement: None,
        label: Label(1),
    };
    assert_eq!(
        cluster.submit(S, &create_op(root, "e", second.clone(), root.home)),
        refusal(Errno::NotSupported)
    );
    let target = cluster.create(S, ROOT, "e", second);
    let rmdir = FsOp::Rmdir {
        parent: ROOT,
        name: name("e"),
        target,
        keep_open: false,
    };
    assert_eq!(cluster.submit(S, &rmdir), refusal(Errno::Busy));
    cluster.submit(S, &FsOp::Unprotect { dir: target }).unwrap();
    cluster.submit(S, &rmdir).unwrap();
    cluster.check();
}

#[test]
fn over_a_lowered_quota_no_group_reuses_what_it_frees() {
    let (mut cluster, _, dirs) = cluster(Quota::default());
    let files = dirs.map(|dir| cluster.mkfile(S, dir, "f"));
    files
        .iter()
        .for_each(|file| _ = cluster.submit(S, &allocate(*file, 400)).unwrap());
    cluster
        .submit(
            S,
            &FsOp::Ledger {
                label: LABEL,
                change: LedgerChange::SetQuota(bytes(500)),
            },
        )
        .unwrap();
    rebalance(&mut cluster, None);
    cluster
        .write(S, files[2], vec![Change::Zero { offset: 0, len: 400 }])
        .unwrap();
    for (file, room) in files.into_iter().zip([0, 100, 500]) {
        cluster
            .write(S, file, vec![Change::Hole { offset: 0, len: 400 }])
            .unwrap();
        dirs.iter().for_each(|dir| assert_room(&cluster, *dir, room));
    }
}

#[test]
fn shares_are_valid_again_after_a_group_has_lost_updates_and_after_a_recount() {
    let (mut cluster, _, dirs) = cluster(bytes(1000));
    let (file, old) = (cluster.mkfile(S, dirs[1], "f"), cluster.stores.clone());
    grow(&mut cluster, &allocate(file, 900)).unwrap();
    for (lost, room) in [(0, 100), (1, 1000), (2, 100)] {
        let mut cluster = cluster.clone();
        cluster.stores.insert(GroupId(lost), old[&GroupId(lost)].clone());
        let mut recounted = cluster.clone();
        for store in recounted.stores.values_mut() {
            let mut overlay = Overlay::new(store).unwrap();
            subvolume::recount(&mut overlay).unwrap();
            let writes = overlay.into_writes();
            store.apply(writes);
        }
        rebalance(&mut cluster, None);
        for dir in dirs {
            assert_room(&cluster, dir, room);
            assert_room(&recounted, dir, room);
        }
    }
}

#[test]
fn journals_need_a_new_mount_and_ample_room_and_are_never_refused() {
    let (mut cluster, root, _) = cluster(bytes(300 << 20));
    let file = cluster.mkfile(S, root, "f");
    let mut send = |journal, requests: &[LeaseRequest], entry: Option<FsOp>| {
        let entries = entry
            .iter()
            .map(|op| Entry {
                time: TimeNs(5),
                op: encode_op(op),
            })
            .collect();
        let batch = Batch {
            home: root.home,
            journal,
            begins: entry.is_none(),
            entries,
            requests: requests.into(),
            ends: false,
        };
        let Ok(Done::Batch(outcome)) = cluster.submit(S, &FsOp::Batch(batch)) else {
            panic!("no batch's outcome")
        };
        (outcome.granted.len(), outcome.executed, outcome.is_recalled)
    };
    let requests = [
        LeaseRequest {
            inodes: vec![file.ino],
            below: None,
        },
        LeaseRequest::SUBVOLUMES,
    ];
    assert_eq!(send(1, &requests[..1], None), (0, 0, false));
    assert_eq!(send(2, &requests, None), (1, 0, false));
    assert_eq!(send(2, &[], Some(allocate(file, 30 << 20))), (0, 1, false));
    assert_eq!(send(2, &[], Some(allocate(file, 110 << 20))), (0, 1, true));
    assert_eq!(send(3, &requests, None), (0, 0, false));
    assert_room(&cluster, root, 190 << 20);
}

#[test]
fn check_finds_an_inode_with_a_wrong_label() {
    let (mut cluster, _, dirs) = cluster(Quota::default());
    // The same inode number, outside.
    let mut other = cluster.clone();
    let ino = node_of(&other.submit(S, &create_op(ROOT, "f", NewNode::File, ROOT.home))).ino;
    assert_eq!(cluster.mkfile(S, dirs[0], "f").ino, ino);
    let key = [&[4][..], &ino.0.to_be_bytes()].concat();
    let row = other.stores[&ROOT.home].get(&key).unwrap().unwrap();
    cluster.stores.get_mut(&ROOT.home).unwrap().put(key, row).unwrap();
    let found = format!("{:?}", metadata::check::check(&cluster.stores).unwrap());
    assert!(
        found.contains("across the border") && found.contains("records the usage"),
        "{found}"
    );
}
