//! Log entries that some replicas, or all, cannot execute.

use metadata::wire::op::{FsOp, NewNode, SetAttr};
use metadata::wire::operate::{OPERATOR, Operated, Operation, Refusal};
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::protocol::{Reply, Request, ToClient};
use metadata::wire::read::ReadOp;
use metadata::wire::types::NodeRef;
use multicast::command::Command;
use multicast::ids::{GroupId, LogIndex, ReplicaId};
use partition_replica::status::{HaltStatus, ReplicaRole};

use crate::client::Client;
use crate::cluster::{Cluster, flushing_timeouts, wait_until};
use crate::disks::change_rows;

const GROUP: GroupId = GroupId(1);
const SKIPPED: OpError = OpError::Errno(Errno::Malformed);

/// Changes the inode's row on these nodes while they are stopped.
fn change_inode(cluster: &Cluster, nodes: &[u32], inode: NodeRef, change: fn(&[u8]) -> Vec<u8>) {
    cluster.check_digests();
    cluster.wait_for_flush(GROUP);
    nodes.iter().for_each(|&node| cluster.shut_down(node));
    for &node in nodes {
        assert_eq!(
            change_rows(&cluster.config(node).data_dir.join("state"), inode.ino, change),
            1
        );
    }
    nodes.iter().for_each(|&node| cluster.start_node(node));
    cluster.wait_for_primaries();
}

fn undecodable(_: &[u8]) -> Vec<u8> {
    b"?".into()
}

/// Sets a directory's last cookie, which precedes three zeros, to the largest number: the next name overflows it.
fn without_cookies(row: &[u8]) -> Vec<u8> {
    let [head @ .., 0..0x80, 0, 0, 0] = row else {
        panic!("not a small directory: {row:?}")
    };
    [head, &[0xff; 9], &[1, 0, 0, 0]].concat()
}

fn chmod(node: NodeRef) -> FsOp {
    FsOp::SetAttr {
        node,
        set: SetAttr {
            mode: Some(0o700),
            ..SetAttr::default()
        },
    }
}

fn create(parent: NodeRef, name: &'static str) -> FsOp {
    FsOp::Create {
        parent,
        name: name.into(),
        node: NewNode::File,
        mode: 0o644,
        uid: 0,
        gid: 0,
        home: parent.home,
    }
}

/// Submits the commands together until a replica has halted. Then waits until all have, and returns their halt.
fn halt_all(cluster: &Cluster, client: &mut Client, commands: &[&Command]) -> HaltStatus {
    wait_until("a replica halts", || {
        let Some(primary) = cluster.primary(GROUP) else {
            return false;
        };
        let updates = commands.iter().map(|&command| Request::Update {
            group: GROUP,
            command: command.clone(),
        });
        client.pipeline(cluster, primary.0, updates.collect());
        cluster.statuses(GROUP).values().any(|status| status.halt.is_some())
    });
    common_halt(cluster)
}

fn common_halt(cluster: &Cluster) -> HaltStatus {
    wait_until("all replicas halt", || {
        cluster
            .statuses(GROUP)
            .values()
            .all(|status| status.role == ReplicaRole::Halted)
    });
    let statuses = cluster.statuses(GROUP);
    let halt = statuses[&1].halt.clone().unwrap();
    for (&node, status) in &statuses {
        assert_eq!(
            (status.halt.as_ref(), status.applied_index),
            (Some(&halt), halt.index - 1)
        );
        assert_eq!(cluster.node(node).failure(), None);
    }
    halt
}

fn ask_to_skip(cluster: &Cluster, certificate: &str, index: u64) -> Reply {
    let skip = Request::Operate(Operation::Skip {
        group: GROUP,
        index: LogIndex(index),
    });
    Client::with_certificate(cluster, 99, certificate).answer(cluster, ReplicaId(1), &skip)
}

fn skip(cluster: &Cluster, index: u64) {
    wait_until("the entry is skipped", || {
        ask_to_skip(cluster, OPERATOR, index);
        cluster.statuses(GROUP).values().all(|status| status.skipped == [index])
    });
}

fn restart_all(cluster: &Cluster) {
    (1..=3).for_each(|node| cluster.crash(node));
    (1..=3).for_each(|node| cluster.start_node(node));
}

/// The intact voter needs the votes of the halted ones.
#[test]
fn majority_with_a_bad_row_halts_and_gets_copies_from_the_intact_voter() {
    let cluster = Cluster::start_with(flushing_timeouts());
    let mut client = Client::open(&cluster, 1);
    let dir = client.placed_directory(&cluster, GROUP.0);
    let file = client.create(&cluster, dir, "file", NewNode::File, GROUP);
    change_inode(&cluster, &[2, 3], file, undecodable);
    let mut reader = Client::open(&cluster, 2);
    reader.subscribe(&cluster, 2, GROUP);
    assert!(client.update(&cluster, &chmod(file)).is_ok());
    wait_until("the reader's cache is invalidated", || {
        reader
            .received(2)
            .iter()
            .any(|told| matches!(told, ToClient::Event(event) if event.invalidate_all))
    });
    cluster.check_digests();
    for node in 1..=3 {
        assert_eq!(cluster.node(node).failure(), None);
        assert_eq!(cluster.statuses(GROUP)[&node].halt, None);
        assert!(
            client
                .read(&cluster, node, GROUP, ReadOp::GetAttr { ino: file.ino })
                .is_ok()
        );
    }
}

#[test]
fn entry_that_panics_everywhere_halts_only_its_group_until_it_is_skipped() {
    let cluster = Cluster::start_with(flushing_timeouts());
    let mut client = Client::open(&cluster, 1);
    let (dir, elsewhere) = (
        client.placed_directory(&cluster, GROUP.0),
        client.placed_directory(&cluster, 2),
    );
    let bad = client.create(&cluster, dir, "bad", NewNode::Directory { placement: None }, GROUP);
    change_inode(&cluster, &[1, 2, 3], bad, without_cookies);
    let mut commands =
        [create(dir, "before"), create(bad, "fatal"), create(dir, "after")].map(|op| client.command(&op));
    commands.iter_mut().for_each(|command| command.acknowledged_below = 0);
    let halt = halt_all(&cluster, &mut client, &commands.each_ref());
    assert_eq!(
        (&*halt.operation, halt.command.clone()),
        ("Create", Some(commands[1].id.to_string()))
    );
    assert!(
        halt.problem.contains("overflow") && halt.subjects[0].contains("fatal"),
        "{halt}"
    );
    let read = client.read_request(GROUP, ReadOp::GetAttr { ino: dir.ino }, false);
    assert!(matches!(
        client.answer(&cluster, ReplicaId(1), &read),
        Reply::UnknownGroup { .. }
    ));

    restart_all(&cluster);
    assert_eq!(common_halt(&cluster), halt, "the replay meets the same entry");
    let mut other = Client::connected_nowhere(&cluster, 2);
    other.open_session(&cluster, elsewhere.home);
    other.create(&cluster, elsewhere, "file", NewNode::File, elsewhere.home);
    let refusal = |certificate, index| match ask_to_skip(&cluster, certificate, index) {
        Reply::Operated(Operated::Refused(refusal)) => refusal,
        other => panic!("{other:?}"),
    };
    assert_eq!(refusal("somebody", halt.index), Refusal::NotPermitted);
    assert!(
        refusal(OPERATOR, halt.index - 1)
            .to_string()
            .contains("not halted at that entry")
    );

    cluster.crash(3);
    skip(&cluster, halt.index);
    let outcomes = commands.map(|command| client.submit(&cluster, &command).0.map(|_| ()));
    assert_eq!(outcomes, [Ok(()), Err(SKIPPED), Ok(())]);
    cluster.start_node(3);
    cluster.check_digests();
    restart_all(&cluster);
    cluster.wait_for_primaries();
    cluster.check_digests();
    for node in 1..=3 {
        let has = |client: &mut Client, dir, name| client.lookup(&cluster, node, dir, name).is_some();
        assert!(has(&mut client, dir, "before") && has(&mut client, dir, "after") && !has(&mut client, bad, "fatal"));
    }
}

#[test]
fn skipped_contribution_is_refused_by_all_destinations_and_unlocks_their_keys() {
    let cluster = Cluster::start_with(flushing_timeouts());
    let mut client = Client::open(&cluster, 1);
    let (dir, far) = (
        client.placed_directory(&cluster, GROUP.0),
        client.placed_directory(&cluster, 2),
    );
    let file = client.create(&cluster, dir, "file", NewNode::File, GROUP);
    change_inode(&cluster, &[1, 2, 3], file, undecodable);
    let link = client.command(&FsOp::Link {
        node: file,
        parent: far,
        name: "link".into(),
    });
    let halt = halt_all(&cluster, &mut client, &[&link]);
    assert_eq!(
        (&*halt.operation, &halt.destinations[..], halt.is_decided),
        ("Link", &[1, 2][..], false)
    );
    skip(&cluster, halt.index);
    assert_eq!(client.submit(&cluster, &link).0, Err(SKIPPED));
    client.create(&cluster, far, "link", NewNode::File, far.home);
    cluster.check_digests();
}
