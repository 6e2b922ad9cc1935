use std::time::Duration;

use bytes::Bytes;
use net::{ChannelKind, ClusterCa, Endpoint, EndpointConfig, Error, PeerName, Role, TrySendError};
use test_tier::HANG;
use tokio::time::timeout;

use crate::common::{Cluster, ECHO, LOCAL, client_config, frame, node_config, open, serve_echo};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ping_pong_over_loopback_returns_each_frame() {
    let cluster = Cluster::new();
    let (node, client) = (cluster.echo("us-1"), cluster.client("laptop"));
    let (connection, sender, mut receiver) = open(&client, &node, "us-1").await;
    assert_eq!(connection.peer(), &PeerName::node("us-1"));
    for round in 0..200u32 {
        sender.send(Bytes::copy_from_slice(&round.to_le_bytes())).await.unwrap();
        assert_eq!(receiver.recv().await.unwrap().unwrap(), round.to_le_bytes()[..]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_echo_keeps_order_over_all_sizes() {
    let cluster = Cluster::new();
    let (node, client) = (cluster.echo("us-1"), cluster.client("laptop"));
    let (_connection, sender, mut receiver) = open(&client, &node, "us-1").await;
    let length = |at: usize| match at % 100 {
        0 => 100_000,
        n if n < 5 => 0,
        n => n * 50,
    };
    let sending = tokio::spawn(async move {
        for at in 0..5000 {
            sender.send(Bytes::from(vec![at as u8; length(at)])).await.unwrap();
        }
        sender
    });
    for at in 0..5000 {
        let frame = timeout(HANG, receiver.recv()).await.unwrap().unwrap().unwrap();
        assert_eq!(frame, vec![at as u8; length(at)], "frame {at}");
    }
    drop(sending.await.unwrap());
    assert!(
        timeout(HANG, receiver.recv()).await.unwrap().unwrap().is_none(),
        "the echo ends with us"
    );
}

#[tokio::test]
async fn acceptor_sees_verified_peer_and_kind() {
    let cluster = Cluster::new();
    let (node, other, client) = (cluster.node("us-1"), cluster.node("us-2"), cluster.client("laptop"));
    let (_first, sender, _receiver) = open(&client, &node, "us-1").await;
    sender.send(frame("hello")).await.unwrap();
    let mut incoming = node.accept().await.unwrap();
    assert_eq!(
        (incoming.peer.clone(), incoming.kind),
        (PeerName::client("laptop"), ECHO)
    );
    assert_eq!(incoming.receiver.recv().await.unwrap().unwrap(), frame("hello"));
    let second = other.connect(node.local_addr(), "us-1").await.unwrap();
    let _channel = second.open(ChannelKind::new(1, 2)).await.unwrap();
    let incoming = node.accept().await.unwrap();
    assert_eq!(
        (incoming.peer.to_string(), incoming.kind.version),
        ("node.us-2.globalfs".into(), 2)
    );
}

#[tokio::test]
async fn sender_to_slow_peer_is_bounded_and_goes_on_when_read() {
    let cluster = Cluster::new();
    let (node, mut config) = (cluster.node("us-1"), cluster.client_config("laptop"));
    config.limits.queue_frames_max = 10;
    config.tuning.send_window_bytes = 100_000;
    let client = Endpoint::bind(config).unwrap();
    let (_connection, sender, _receiver) = open(&client, &node, "us-1").await;
    sender.send(frame("first")).await.unwrap();
    let mut incoming = node.accept().await.unwrap();
    let mut sent = 1;
    let large = Bytes::from(vec![1; 50_000]);
    let pause = Duration::from_millis(500);
    loop {
        match sender.try_send(large.clone()) {
            Ok(()) => sent += 1,
            Err(TrySendError::Full(_)) if timeout(pause, sender.send(large.clone())).await.is_err() => break,
            Err(TrySendError::Full(_)) => sent += 1,
            Err(error) => panic!("{error:?}"),
        }
    }
    assert!(
        sent < 1000,
        "a client's receive window bounds the data that the node holds"
    );
    let waiting = tokio::spawn({
        let sender = sender.clone();
        async move { sender.send(frame("last")).await }
    });
    for _ in 0..sent {
        timeout(HANG, incoming.receiver.recv()).await.unwrap().unwrap().unwrap();
    }
    waiting.await.unwrap().unwrap();
    assert_eq!(incoming.receiver.recv().await.unwrap().unwrap(), frame("last"));
}

#[tokio::test]
async fn frame_above_limit_is_refused_on_both_sides() {
    let cluster = Cluster::new();
    let mut config = cluster.node_config("us-1");
    config.limits.frame_len_bytes_max = 1000;
    let node = Endpoint::bind(config).unwrap();
    let client = cluster.client("laptop");
    let (_connection, sender, _receiver) = open(&client, &node, "us-1").await;
    sender.send(Bytes::from(vec![0; 1001])).await.unwrap();
    let mut incoming = node.accept().await.unwrap();
    let error = incoming.receiver.recv().await.unwrap_err();
    assert!(
        matches!(
            error,
            Error::FrameTooLong {
                len_bytes: 1001,
                len_bytes_max: 1000
            }
        ),
        "{error}"
    );
    assert_eq!(
        incoming.sender.try_send(Bytes::from(vec![0; 1001])),
        Err(TrySendError::TooLong)
    );
    assert!(incoming.sender.send(Bytes::from(vec![0; 1001])).await.is_err());
}

#[tokio::test]
async fn sender_after_peer_dropped_receiver_fails() {
    let cluster = Cluster::new();
    let (node, client) = (cluster.node("us-1"), cluster.client("laptop"));
    let (connection, sender, mut receiver) = open(&client, &node, "us-1").await;
    sender.send(frame("x")).await.unwrap();
    drop(node.accept().await.unwrap());
    timeout(HANG, async {
        while sender.send(frame("y")).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    })
    .await
    .unwrap();
    assert!(sender.is_closed());
    assert!(receiver.recv().await.unwrap().is_none());
    assert!(!connection.is_closed(), "the connection outlives its channels");
}

#[tokio::test]
async fn endpoint_closed_tells_peers_at_once() {
    let cluster = Cluster::new();
    let (node, client) = (cluster.echo("us-1"), cluster.client("laptop"));
    let (connection, sender, mut receiver) = open(&client, &node, "us-1").await;
    sender.send(frame("x")).await.unwrap();
    receiver.recv().await.unwrap().unwrap();
    node.close().await;
    timeout(HANG, connection.closed()).await.unwrap();
    assert!(receiver.recv().await.is_err());
    assert!(node.accept().await.is_none());
}

#[tokio::test]
async fn second_endpoint_on_same_address_fails_naming_it() {
    let cluster = Cluster::new();
    let node = cluster.node("us-1");
    let config = EndpointConfig {
        bind: node.local_addr(),
        ..cluster.node_config("us-2")
    };
    let error = Endpoint::bind(config).unwrap_err().to_string();
    assert!(error.contains(&node.local_addr().to_string()), "{error}");
    let joiner = EndpointConfig::node(LOCAL, cluster.identity(Role::Joiner, "laptop"));
    assert!(Endpoint::bind(joiner).is_err(), "a token's certificate may not serve");
}

#[tokio::test]
async fn many_clients_are_served_up_to_the_limit() {
    let cluster = Cluster::new();
    let mut config = cluster.node_config("us-1");
    config.limits.client_connections_max = 3;
    let node = Endpoint::bind(config).unwrap();
    serve_echo(node.clone());
    let client = cluster.client("laptop");
    let mut open_channels = Vec::new();
    for _ in 0..3 {
        let (connection, sender, mut receiver) = open(&client, &node, "us-1").await;
        sender.send(frame("x")).await.unwrap();
        receiver.recv().await.unwrap().unwrap();
        open_channels.push((connection, sender, receiver));
    }
    assert_eq!(node.connections(), 3);
    let fourth = client.connect(node.local_addr(), "us-1").await.unwrap();
    let reason = timeout(HANG, fourth.closed()).await.unwrap().to_string();
    assert!(reason.contains("too many clients"), "{reason}");
    let peer = cluster.node("us-2");
    let (_connection, sender, mut receiver) = open(&peer, &node, "us-1").await;
    sender.send(frame("nodes still get in")).await.unwrap();
    receiver.recv().await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn certificates_change_without_a_restart_and_revoked_ones_end_connections() {
    let cluster = Cluster::new();
    let folder = tempfile::tempdir().unwrap();
    let file = |name: &str| folder.path().join(name);
    cluster.ca.save(&file("ca.crt"), &file("ca.key")).unwrap();
    let load = |certificate: &net::Identity| {
        certificate.save(&file("node.crt"), &file("node.key")).unwrap();
        net::Identity::load(&file("node.crt"), &file("node.key"), &file("ca.crt")).unwrap()
    };
    let own = cluster.identity(Role::Node, "us-1");
    let node = Endpoint::bind(node_config(load(&own))).unwrap();
    serve_echo(node.clone());
    let (laptop, phone) = (
        cluster.identity(Role::Client, "laptop"),
        cluster.identity(Role::Client, "phone"),
    );
    let [stolen, kept] = [&laptop, &phone].map(|identity| Endpoint::bind(client_config(identity.clone())).unwrap());
    let (lost, ..) = open(&stolen, &node, "us-1").await;
    let (connection, sender, mut receiver) = open(&kept, &node, "us-1").await;
    sender.send(frame("one")).await.unwrap();
    receiver.recv().await.unwrap().unwrap();

    // A new certificate of the node itself, from another authority, and one client that counts no more.
    let mut trust = net::Trust::load(&file("ca.crt")).unwrap();
    trust.revoke(laptop.facts().unwrap().serial, "client.laptop");
    trust.save_revoked(&file("ca.crt")).unwrap();
    let successor = ClusterCa::succeed(net::Trust::load(&file("ca.crt")).unwrap()).unwrap();
    successor.trust().save_authorities(&file("ca.crt")).unwrap();
    node.renew(&load(&successor.issue(Role::Node, "us-1").unwrap()))
        .unwrap();
    assert!(
        node.renew(&load(&successor.issue(Role::Node, "us-2").unwrap()))
            .is_err(),
        "another member's"
    );

    tokio::time::timeout(HANG, lost.closed()).await.unwrap();
    let refused = async {
        let connection = stolen.connect(node.local_addr(), "us-1").await?;
        let (_sender, mut receiver) = connection.open(ECHO).await?;
        receiver.recv().await
    };
    assert!(
        tokio::time::timeout(HANG, refused).await.unwrap().is_err(),
        "the refused peer cannot reconnect"
    );
    sender.send(frame("two")).await.unwrap();
    assert_eq!(receiver.recv().await.unwrap().unwrap(), frame("two"));
    assert!(!connection.is_closed(), "other connections stay open");
    // Who does not know the new authority yet does not believe the node; who does, does.
    assert!(kept.connect(node.local_addr(), "us-1").await.is_err());
    phone.save(&file("phone.crt"), &file("phone.key")).unwrap();
    kept.renew(&net::Identity::load(&file("phone.crt"), &file("phone.key"), &file("ca.crt")).unwrap())
        .unwrap();
    kept.connect(node.local_addr(), "us-1").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn denylist_ends_connections_in_both_directions_until_an_entry_is_lifted() {
    let (cluster, denylist) = (Cluster::new(), net::Denylist::default());
    let bind = |identity: net::Identity| Endpoint::bind(node_config(identity)).unwrap();
    let other = cluster.identity(Role::Node, "us-2");
    let serial = other.facts().unwrap().serial;
    let (node, other) = (
        bind(cluster.identity(Role::Node, "us-1").with_denylist(denylist.clone())),
        bind(other),
    );
    serve_echo(node.clone());
    serve_echo(other.clone());
    let echo = async |from: &Endpoint, to: &Endpoint| {
        let connection = from.connect(to.local_addr(), &to.peer_name().name).await?;
        let (sender, mut receiver) = connection.open(ECHO).await?;
        sender.send(frame("hello")).await?;
        receiver.recv().await.map(|_| connection)
    };
    let by_name = net::Denied {
        nodes: ["us-2".to_owned()].into(),
        ..net::Denied::default()
    };
    let by_serial = net::Denied {
        serials: [serial].into(),
        ..net::Denied::default()
    };
    let namesake = cluster.identity(Role::Client, "us-2");
    let keys = [net::PeerName::node("us-2"), net::PeerName::client("us-2")]
        .map(|peer| (peer, [namesake.facts().unwrap().serial].into()));
    let by_key = net::Denied {
        unless_listed: Some(net::Listed {
            keys: keys.into(),
            ..net::Listed::default()
        }),
        ..net::Denied::default()
    };
    for (denied, reason) in [(by_name, "removed"), (by_serial, "revoked"), (by_key, "roster")] {
        denylist.set(net::Denied::default());
        let connections = [echo(&node, &other).await.unwrap(), echo(&other, &node).await.unwrap()];
        let namesake = echo(&Endpoint::bind(client_config(namesake.clone())).unwrap(), &node)
            .await
            .unwrap();
        denylist.set(denied);
        for connection in connections {
            tokio::time::timeout(HANG, connection.closed()).await.unwrap();
        }
        assert!(echo(&node, &other).await.unwrap_err().to_string().contains(reason));
        assert!(echo(&other, &node).await.is_err());
        assert!(!namesake.is_closed(), "a client is not the node of the same name");
    }
}

#[tokio::test]
async fn clients_after_the_first_are_served_by_the_other_runtime() {
    let (cluster, other) = (Cluster::new(), net::runtime("other").unwrap());
    let overflow = Some((1, other.handle().clone()));
    let node = Endpoint::bind(EndpointConfig {
        overflow,
        ..cluster.node_config("us-1")
    })
    .unwrap();
    let (mut kept, mut is_other) = (Vec::new(), Vec::new());
    for name in ["first", "second", "third"] {
        let (connection, sender, _receiver) = open(&cluster.client(name), &node, "us-1").await;
        sender.send(frame(name)).await.unwrap();
        let mut incoming = node.accept().await.unwrap();
        assert_eq!(incoming.receiver.recv().await.unwrap().unwrap(), name);
        is_other.push(incoming.connection.runtime().id() == other.handle().id());
        kept.push((connection, incoming));
    }
    other.shutdown_background();
    assert_eq!(is_other, [false, true, true]);
}
