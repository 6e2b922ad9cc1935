//! What a node and its groups are founded with is written once, and counts from then on.

use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::InodeId;
use multicast::ids::{GroupId, Incarnation, ReplicaId};
use multicast::{Founded, Level};
use partition_replica::{Error, ErrorClass, FirstStart, GroupInfo, Node, NodeConfig};

use crate::client::Client;
use crate::cluster::{Cluster, GROUPS, wait_for, wait_until};

/// A group that the cluster was not founded with.
const YOUNG: GroupId = GroupId(GROUPS);

fn refused(cluster: &Cluster, change: impl FnOnce(&mut partition_replica::NodeConfig)) -> Error {
    let mut config = cluster.config(1);
    change(&mut config);

    wait_for("the node before it has let go", || match Node::start(config.clone()) {
        Ok(_) => panic!("the node must not start"),
        Err(Error::Locked { .. } | Error::Net(_)) => None,
        Err(error) => Some(error),
    })
}

#[test]
fn volume_is_what_it_was_founded_with_whatever_is_configured_later() {
    let cluster = Cluster::start();
    cluster.shut_down(1);
    // Nothing has been applied and flushed in groups without a command, which is when this mattered.
    let mut config = cluster.config(1);
    config.genesis.mode = 0o700;
    config.genesis.inline_bytes_max = 1;
    cluster.start_configured(1, config);
    cluster.wait_for_primaries();
    let mut client = Client::open(&cluster, 1);
    let attr = client.read(&cluster, 1, GroupId::GLOBAL, ReadOp::GetAttr { ino: InodeId::ROOT });
    assert!(matches!(attr, Ok(ReadAnswer::Attr(attr)) if attr.mode == 0o755));
    cluster.check_digests();
}

#[test]
fn node_whose_group_has_other_voters_in_the_configuration_is_refused() {
    let cluster = Cluster::start();
    cluster.crash(1);
    let error = refused(&cluster, |config| config.groups[0].voters = vec![ReplicaId(1)]);
    assert_eq!(error.class(), ErrorClass::Caller);
    assert!(error.to_string().contains("group-0"), "{error}");
    // In another order they are the same voters.
    let mut config = cluster.config(1);
    config.groups[0].voters.reverse();
    cluster.start_configured(1, config);
}

#[test]
fn node_that_lost_its_disk_is_refused_unless_it_is_told_to_begin_anew() {
    let cluster = Cluster::start();
    cluster.crash(1);
    std::fs::remove_dir_all(cluster.config(1).data_dir).unwrap();
    let error = refused(&cluster, |config| config.first_start = FirstStart::No);
    assert!(matches!(error, Error::NotInitialised { .. }), "{error}");
}

#[test]
fn data_of_a_cluster_of_the_same_name_with_another_authority_are_refused() {
    let cluster = Cluster::start();
    cluster.crash(1);
    let other = net::ClusterCa::create("test").unwrap();
    let identity = other.issue(net::Role::Node, "node-1").unwrap();
    let error = refused(&cluster, |config| config.identity = identity);
    assert!(matches!(error, Error::ForeignData { .. }), "{error}");
}

/// On node 2 alone.
fn young(disk: Option<Incarnation>) -> GroupInfo {
    let founded = Some(Founded {
        disk,
        level: Level::NEWEST,
    });
    GroupInfo {
        id: YOUNG,
        name: "young".into(),
        voters: vec![ReplicaId(2)],
        founded,
    }
}

fn learn(cluster: &Cluster, group: &GroupInfo) {
    (1..=3).for_each(|node| cluster.node(node).learn_groups(vec![group.clone()], &[]).unwrap());
}

fn is_led(cluster: &Cluster) -> bool {
    cluster.primary(YOUNG) == Some(ReplicaId(2))
}

#[test]
fn group_is_founded_and_deleted_while_its_nodes_run() {
    let cluster = Cluster::start();
    let group = young(None);
    learn(&cluster, &group);
    wait_until("the new group has a primary", || is_led(&cluster));
    let founded = cluster.statuses(YOUNG)[&2].clone();
    assert_eq!((founded.name.as_str(), founded.level), ("young", Level::NEWEST.0));
    // The group is there whether or not the node's configuration has it by the next start.
    cluster.crash(2);
    cluster.start_node(2);
    assert!(cluster.statuses(YOUNG).is_empty());
    learn(&cluster, &group);
    wait_until("the group has a primary again", || is_led(&cluster));
    assert!(
        cluster.statuses(YOUNG)[&2].last_index > founded.last_index,
        "the replica continues its log"
    );
    // It is deleted while the node does not know of it, and a late word does not bring it back.
    cluster.crash(2);
    cluster.start_node(2);
    (1..=3).for_each(|node| cluster.node(node).learn_groups(vec![group.clone()], &[YOUNG]).unwrap());
    cluster.crash(2);
    cluster.start_node(2);
    learn(&cluster, &group);
    assert!(cluster.statuses(YOUNG).is_empty());
    cluster.wait_for_primaries();
    cluster.check_digests();
}

#[test]
fn group_begins_on_the_disk_that_was_meant_and_on_no_other() {
    let cluster = Cluster::start();
    cluster.crash(2);
    std::fs::remove_dir_all(cluster.config(2).data_dir).unwrap();
    cluster.start_configured(
        2,
        NodeConfig {
            first_start: FirstStart::NewDisk,
            ..cluster.config(2)
        },
    );
    let disk = cluster.node(2).status().disk.unwrap();
    let disk = Incarnation(u64::from_str_radix(&disk, 16).unwrap());
    learn(&cluster, &young(Some(disk)));
    wait_until("the new group has a primary", || is_led(&cluster));
    // The next disk has forgotten what this one has promised.
    cluster.crash(2);
    std::fs::remove_dir_all(cluster.config(2).data_dir).unwrap();
    cluster.start_configured(
        2,
        NodeConfig {
            first_start: FirstStart::NewDisk,
            ..cluster.config(2)
        },
    );
    learn(&cluster, &young(Some(disk)));
    std::thread::sleep(4 * cluster.timeouts.election);
    assert_eq!(
        (cluster.statuses(YOUNG).len(), is_led(&cluster)),
        (1, false),
        "the replica exists, but does not vote"
    );
}
