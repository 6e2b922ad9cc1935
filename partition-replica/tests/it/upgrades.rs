//! Groups of old levels, and nodes and clients of the previous release.

use metadata::wire::op::NewNode;
use metadata::wire::operate::{OPERATOR, Operated, Operation, Refusal};
use metadata::wire::protocol::{OUTDATED, Reply, Request};
use metadata::wire::read::ReadOp;
use multicast::Level;
use multicast::ids::{GroupId, ReplicaId};
use net::{Endpoint, EndpointConfig, LinkConfig, PREVIOUS_DIALECT, PeerLink};
use partition_replica::{Limits, NodeConfig};

use crate::client::{Client, ROOT};
use crate::cluster::{Cluster, GROUPS, timeouts, wait_for, wait_until};

const GLOBAL: GroupId = GroupId::GLOBAL;
const OLD_LEVEL: Level = Level(7);

fn start_at_level(cluster: &Cluster, node: u32, founding_level: Level) {
    let config = NodeConfig {
        founding_level,
        ..cluster.config(node)
    };
    cluster.start_configured(node, config);
}

/// A cluster that these of its three nodes have founded at `level`.
fn founded_at(level: Level, nodes: &[u32]) -> Cluster {
    let limits = Limits {
        state_memory_bytes: 16 << 20,
        log_segment_bytes: 24 << 20,
        ..Limits::default()
    };
    let cluster = Cluster::stopped(timeouts(), limits, 0);
    for node in nodes {
        start_at_level(&cluster, *node, level);
    }
    await_level(&cluster, level);
    cluster
}

fn await_level(cluster: &Cluster, level: Level) {
    for group in (0..GROUPS).map(GroupId) {
        wait_until("all replicas have the level", || {
            cluster.statuses(group).values().all(|replica| replica.level == level.0)
        });
    }
}

fn raise_global(cluster: &Cluster, operation: Operation) -> Operated {
    let mut operator = Client::with_certificate(cluster, 9, OPERATOR);
    let request = Request::Operate(operation);
    wait_for("the primary decides", || {
        let primary = cluster.wait_for_primary(GLOBAL);
        match operator.answer(cluster, primary, &request) {
            Reply::Operated(Operated::Refused(Refusal::Change(_))) => None,
            Reply::Operated(operated) => Some(operated),
            other => panic!("{other:?}"),
        }
    })
}

const RAISE: Operation = Operation::RaiseLevel {
    group: GLOBAL,
    level: Level::NEWEST,
};
const FORCE: Operation = Operation::ForceLevel {
    group: GLOBAL,
    level: Level::NEWEST,
};

fn read_root(cluster: &Cluster, client: &mut Client) -> Reply {
    let request = client.read_request(GLOBAL, ReadOp::GetAttr { ino: ROOT.ino }, false);
    client.answer(cluster, ReplicaId(1), &request)
}

#[test]
fn old_groups_serve_nobody_until_the_missing_node_has_started() {
    let cluster = founded_at(OLD_LEVEL, &[1, 2]);
    let mut client = Client::connected_nowhere(&cluster, 1);
    let reply = read_root(&cluster, &mut client);
    assert!(
        matches!(&reply, Reply::Unavailable { why, .. } if why.contains("node-3") && why.contains("--force")),
        "{reply:?}"
    );
    assert!(cluster.node(1).led_groups().is_empty() && cluster.node(2).led_groups().is_empty());

    start_at_level(&cluster, 3, OLD_LEVEL);
    await_level(&cluster, Level::NEWEST);
    client.open_session(&cluster, GLOBAL);
    client.create(&cluster, ROOT, "file", NewNode::File, GLOBAL);
    assert_eq!(cluster.status(1).upgrade_obstacle, None);
    cluster.check_digests();
}

#[test]
fn forced_raise_of_one_group_spreads_to_the_others_and_to_the_missing_node() {
    let cluster = founded_at(OLD_LEVEL, &[1, 2]);
    assert!(matches!(raise_global(&cluster, RAISE), Operated::Refused(_)));
    assert!(matches!(raise_global(&cluster, FORCE), Operated::Logged(_)));
    await_level(&cluster, Level::NEWEST);

    start_at_level(&cluster, 3, OLD_LEVEL);
    await_level(&cluster, Level::NEWEST);
    cluster.check_digests();
}

#[test]
fn older_client_is_listed_and_served_until_the_raise() {
    let cluster = founded_at(Level::PREVIOUS, &[1, 2, 3]);
    let mut endpoint = cluster.client_endpoint("old");
    endpoint.tuning.newest_dialect = PREVIOUS_DIALECT;
    let mut older = Client::with_endpoint(endpoint, 1, None);
    older.open_session(&cluster, GLOBAL);
    older.create(&cluster, ROOT, "before", NewNode::File, GLOBAL);
    let mut newer = Client::open(&cluster, 2);

    let listed = cluster.status(older.primary(GLOBAL)).older_clients;
    assert_eq!(listed.len(), 1, "{listed:?}");
    assert_eq!(listed[0].certificate, "client.old");
    assert_eq!(listed[0].label.as_deref(), Some("test"));

    wait_until("the raise is logged", || {
        matches!(raise_global(&cluster, RAISE), Operated::Logged(_))
    });
    await_level(&cluster, Level::NEWEST);
    wait_until("the node ends the connection", || {
        cluster.status(older.primary(GLOBAL)).older_clients.is_empty()
    });
    assert_eq!(read_root(&cluster, &mut older), Reply::Invalid(OUTDATED.into()));
    newer.create(&cluster, ROOT, "after", NewNode::File, GLOBAL);
}

#[test]
fn older_node_holds_up_the_raise_and_is_refused_after_a_forced_one() {
    // Node 1 dials the others. It is played by a link that sends nothing.
    let cluster = founded_at(OLD_LEVEL, &[2, 3]);
    let mut config = EndpointConfig::client(cluster.config(1).identity);
    config.bind = "127.0.0.1:0".parse().unwrap();
    config.tuning.newest_dialect = PREVIOUS_DIALECT;
    let runtime = net::runtime("older").unwrap();
    let _inside = runtime.enter();
    let endpoint = Endpoint::bind(config).unwrap();

    let link = dial_node_2(&cluster, &endpoint);
    wait_until("node 2 names the older node", || {
        let obstacle = cluster.status(2).upgrade_obstacle;
        obstacle.is_some_and(|obstacle| obstacle.older_nodes == ["node-1"])
    });
    drop(link);

    wait_until("the raise is logged", || {
        matches!(raise_global(&cluster, FORCE), Operated::Logged(_))
    });
    await_level(&cluster, Level::NEWEST);

    let link = dial_node_2(&cluster, &endpoint);
    wait_until("the older node is told why it is refused", || {
        link.status().last_error.is_some_and(|error| error.contains(OUTDATED))
    });
    assert!(!cluster.status(2).peers["node-1"].connected);
}

fn dial_node_2(cluster: &Cluster, endpoint: &Endpoint) -> PeerLink {
    let address = cluster.address(ReplicaId(2)).to_string();
    let peer_channel = net::ChannelKind::new(2, 1);
    PeerLink::dial(endpoint, address, "node-2", peer_channel, LinkConfig::default()).0
}
