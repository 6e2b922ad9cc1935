use std::{
    net::{SocketAddr, UdpSocket},
    time::{Duration, Instant},
};

use bytes::Bytes;
use net::wan::{Matrix, Wan, WanSide};
use net::{Endpoint, EndpointConfig, LinkConfig, PeerLink};
use test_tier::HANG;
use tokio::time::{sleep, timeout};

use crate::common::{Cluster, ECHO, bind_again, frame, serve_echo, until};

async fn restart(cluster: &Cluster, name: &str, bind: SocketAddr) -> Endpoint {
    bind_again(EndpointConfig {
        bind,
        ..cluster.node_config(name)
    })
    .await
}

/// For a peer that accepts only one connection, so that the first attempt must not time out.
fn patient() -> LinkConfig {
    LinkConfig {
        connect_timeout: HANG,
        ..LinkConfig::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_reconnects_after_peer_restarts_and_keeps_order() {
    let cluster = Cluster::new();
    let node = cluster.echo("us-2");
    let address = node.local_addr();
    let own = cluster.node("us-1");
    let (link, mut receiver) = PeerLink::dial(&own, address.to_string(), "us-2", ECHO, LinkConfig::default());
    assert!(link.send(frame("before the connection")));
    assert_eq!(
        timeout(HANG, receiver.recv()).await.unwrap().unwrap(),
        frame("before the connection")
    );
    assert!(link.is_connected() && link.status().rtt.is_some());

    node.close().await;
    drop(node);
    until("the loss is noticed", async || !link.is_connected()).await;
    assert!(link.send(frame("meanwhile")));
    let status = link.status();
    assert!(
        status.connected_since.is_none() && status.queued == (1, 9),
        "{status:?}"
    );
    sleep(Duration::from_millis(300)).await;
    assert!(link.status().last_error.is_some());

    serve_echo(restart(&cluster, "us-2", address).await);
    assert_eq!(
        timeout(HANG, receiver.recv()).await.unwrap().unwrap(),
        frame("meanwhile")
    );
    for at in 0..1000u32 {
        assert!(link.send(Bytes::copy_from_slice(&at.to_le_bytes())));
    }
    for at in 0..1000u32 {
        assert_eq!(
            timeout(HANG, receiver.recv()).await.unwrap().unwrap(),
            at.to_le_bytes()[..]
        );
    }
    assert_eq!((link.status().connects, link.status().dropped), (2, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_without_peer_drops_the_oldest_and_counts() {
    let cluster = Cluster::new();
    let own = cluster.node("us-1");
    let address = {
        let gone = cluster.node("us-2");
        let address = gone.local_addr();
        gone.close().await;
        address
    };
    let config = LinkConfig {
        backlog_frames_max: 3,
        ..LinkConfig::default()
    };
    let (link, mut receiver) = PeerLink::dial(&own, address.to_string(), "us-2", ECHO, config);
    let kept: Vec<bool> = ["a", "b", "c", "d", "e"].map(|text| link.send(frame(text))).into();
    assert_eq!(kept, [true, true, true, false, false]);
    assert_eq!(link.status().dropped, 2);
    serve_echo(restart(&cluster, "us-2", address).await);
    for expected in ["c", "d", "e"] {
        assert_eq!(timeout(HANG, receiver.recv()).await.unwrap().unwrap(), frame(expected));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_that_is_told_that_its_peer_is_there_dials_at_once() {
    let cluster = Cluster::new();
    let own = cluster.node("us-1");
    let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    let hour = Duration::from_secs(3600);
    let config = LinkConfig {
        connect_timeout: Duration::from_millis(100),
        pause_min: hour,
        pause_max: hour,
        ..LinkConfig::default()
    };
    let (link, _receiver) = PeerLink::dial(&own, address.to_string(), "us-2", ECHO, config);
    until("an attempt fails", async || link.status().last_error.is_some()).await;
    drop(silent);
    serve_echo(restart(&cluster, "us-2", address).await);
    // One attempt may be too short on a busy machine.
    let begun = Instant::now();
    while !link.is_connected() {
        assert!(begun.elapsed() < HANG);
        link.redial();
        sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_to_wrong_node_or_silent_address_never_connects() {
    let cluster = Cluster::new();
    let own = cluster.node("us-1");
    let imposter = cluster.echo("us-3");
    let config = LinkConfig::default();
    let (link, _receiver) = PeerLink::dial(&own, imposter.local_addr().to_string(), "us-2", ECHO, config.clone());
    until("an error is shown", async || link.status().last_error.is_some()).await;
    assert!(!link.is_connected());
    let (nowhere, _receiver) = PeerLink::dial(&own, "no-such-host.invalid:1", "us-2", ECHO, config);
    until("an error is shown", async || nowhere.status().last_error.is_some()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passive_link_uses_the_connection_of_the_dialling_side() {
    let cluster = Cluster::new();
    let (first, second) = (cluster.node("us-1"), cluster.node("us-2"));
    let (dialling, mut at_first) = PeerLink::dial(&first, second.local_addr().to_string(), "us-2", ECHO, patient());
    let (passive, mut at_second) = PeerLink::passive("us-1", LinkConfig::default());
    assert!(passive.send(frame("early")));
    assert!(passive.attach(second.accept().await.unwrap()));
    assert!(dialling.send(frame("ping")));
    assert_eq!(timeout(HANG, at_second.recv()).await.unwrap().unwrap(), frame("ping"));
    assert_eq!(timeout(HANG, at_first.recv()).await.unwrap().unwrap(), frame("early"));
    assert!(passive.send(frame("pong")));
    assert_eq!(timeout(HANG, at_first.recv()).await.unwrap().unwrap(), frame("pong"));

    drop(dialling);
    until("the passive side notices", async || !passive.is_connected()).await;
    assert!(timeout(HANG, at_first.recv()).await.unwrap().is_none());
    let (again, _at_first) = PeerLink::dial(&first, second.local_addr().to_string(), "us-2", ECHO, patient());
    assert!(passive.attach(timeout(HANG, second.accept()).await.unwrap().unwrap()));
    assert!(again.send(frame("again")));
    assert_eq!(timeout(HANG, at_second.recv()).await.unwrap().unwrap(), frame("again"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_whose_frames_nobody_reads_still_reconnects() {
    let cluster = Cluster::new();
    let mut node = cluster.echo("us-2");
    let own = cluster.node("us-1");
    let address = node.local_addr();
    let (link, _receiver) = PeerLink::dial(&own, address.to_string(), "us-2", ECHO, LinkConfig::default());
    for connects in 1..4 {
        until("it connects", async || {
            link.status().connects == connects && link.is_connected()
        })
        .await;
        link.send(frame("x"));
        node.close().await;
        drop(node);
        until("the loss is noticed", async || !link.is_connected()).await;
        node = restart(&cluster, "us-2", address).await;
        serve_echo(node.clone());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passive_link_refuses_another_member() {
    let cluster = Cluster::new();
    let (own, other) = (cluster.node("us-1"), cluster.node("us-3"));
    let (passive, _receiver) = PeerLink::passive("us-2", LinkConfig::default());
    let (dialling, _frames) = PeerLink::dial(&other, own.local_addr().to_string(), "us-1", ECHO, patient());
    assert!(!passive.attach(own.accept().await.unwrap()));
    assert!(!passive.is_connected());
    until("the other side hears of it", async || {
        dialling.status().last_error.is_some()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn link_to_crashed_node_returns_as_soon_as_the_node_does() {
    let cluster = Cluster::new();
    let node_config = cluster.node_config("us-2");
    let mut config = cluster.node_config("us-1");
    config.tuning.keep_alive = Duration::from_millis(200);
    let own = Endpoint::bind(config).unwrap();
    let doomed = net::runtime("doomed").unwrap();
    let first = node_config.clone();
    let node = doomed
        .spawn(async move {
            let node = Endpoint::bind(first).unwrap();
            serve_echo(node.clone());
            node
        })
        .await
        .unwrap();
    let address = node.local_addr();
    let (link, mut receiver) = PeerLink::dial(&own, address.to_string(), "us-2", ECHO, LinkConfig::default());
    link.send(frame("a"));
    timeout(HANG, receiver.recv()).await.unwrap().unwrap();
    // Nobody is told: the sockets are closed with the runtime's tasks.
    doomed.shutdown_background();
    drop(node);
    sleep(Duration::from_millis(300)).await;
    assert!(link.is_connected(), "the link has not noticed the failure yet");
    serve_echo(
        bind_again(EndpointConfig {
            bind: address,
            ..node_config
        })
        .await,
    );
    until("the reset is heard", async || link.status().connects == 2).await;
    link.send(frame("b"));
    assert_eq!(timeout(HANG, receiver.recv()).await.unwrap().unwrap(), frame("b"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_and_other_lanes_overtake_a_backlog_on_a_thin_line() {
    const BACKLOG: u8 = 40;
    let (cluster, regions) = (Cluster::new(), ["us", "ap"].map(String::from));
    let far = cluster.node("ap-1");
    let matrix = Matrix::parse("regions us ap\nbandwidth us ap 8\nloss us ap 1").unwrap();
    let side = WanSide::node(
        Wan::fixed(matrix),
        &regions[0],
        vec![(far.local_addr(), regions[1].clone())],
    );
    let own = Endpoint::bind(EndpointConfig {
        wan: Some(side),
        ..cluster.node_config("us-1")
    })
    .unwrap();
    let (link, _answers) = PeerLink::dial(&own, far.local_addr().to_string(), "ap-1", ECHO, patient());
    let (passive, mut receiver) = PeerLink::passive("us-1", LinkConfig::default());
    assert!(passive.attach(far.accept().await.unwrap()));
    until("the link is up", async || link.is_connected()).await;

    (0..BACKLOG).for_each(|number| assert!(link.send_bulk(1, vec![number; 64 << 10].into())));
    let mut order = vec![receiver.recv().await.unwrap()[0]];
    assert!(link.send_bulk(2, vec![100].into()) && link.send(vec![200].into()));
    while order.len() < usize::from(BACKLOG) + 2 {
        order.push(timeout(HANG, receiver.recv()).await.unwrap().unwrap()[0]);
    }
    assert_eq!(order.last(), Some(&(BACKLOG - 1)), "{order:?}");
    order.retain(|number| *number < BACKLOG);
    assert!(order.is_sorted());

    // The meter covers only the last seconds, so the line stays in use.
    until("the loss is measured", async || {
        assert!(link.send_bulk(1, vec![0; 64 << 10].into()));
        timeout(HANG, receiver.recv()).await.unwrap().unwrap();
        link.status()
            .line
            .is_some_and(|line| line.loss > 0.0 && line.bytes_per_second > 0)
    })
    .await;
}
