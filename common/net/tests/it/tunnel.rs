//! Networks that block UDP, and strangers on the TCP port.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use net::{Endpoint, FrameReceiver, FrameSender};
use test_tier::HANG;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::common::{Cluster, ECHO, LOCAL, serve_echo};

/// Stands between one client and a node.
#[derive(Default)]
struct Firewall {
    passes_requests: AtomicBool,
    passes_answers: AtomicBool,
    cut: Notify,
}

impl Firewall {
    async fn before(node: SocketAddr) -> (Arc<Firewall>, SocketAddr) {
        let firewall = Arc::<Firewall>::default();
        loop {
            let udp = UdpSocket::bind(LOCAL).await.unwrap();
            let address = udp.local_addr().unwrap();
            let Ok(tcp) = TcpListener::bind(address).await else {
                continue;
            };
            tokio::spawn(firewall.clone().relay_udp(udp, node));
            tokio::spawn(firewall.clone().relay_tcp(tcp, node));
            return (firewall, address);
        }
    }

    fn pass_udp(&self, passes: bool) {
        self.passes_requests.store(passes, Ordering::Relaxed);
        self.passes_answers.store(passes, Ordering::Relaxed);
    }

    async fn relay_udp(self: Arc<Self>, socket: UdpSocket, node: SocketAddr) {
        let mut client = node;
        let mut buffer = [0; 1472];
        while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
            client = if from == node { client } else { from };
            let (passes, to) = if from == node {
                (&self.passes_answers, client)
            } else {
                (&self.passes_requests, node)
            };
            if passes.load(Ordering::Relaxed) {
                socket.send_to(&buffer[..len], to).await.unwrap();
            }
        }
    }

    async fn relay_tcp(self: Arc<Self>, listener: TcpListener, node: SocketAddr) {
        while let Ok((mut near, _)) = listener.accept().await {
            let mut far = TcpStream::connect(node).await.unwrap();
            tokio::select! {
                _ = copy_bidirectional(&mut near, &mut far) => {}
                () = self.cut.notified() => {}
            }
        }
    }
}

/// The TCP port of the same number may be another test's.
fn listening(bind: impl Fn() -> Endpoint) -> Endpoint {
    let node = std::iter::repeat_with(bind)
        .take(20)
        .find(|node| node.listen_tcp().is_ok())
        .unwrap();
    serve_echo(node.clone());
    node
}

async fn echo((sender, receiver): &mut (FrameSender, FrameReceiver)) {
    let message = Bytes::from_iter((0..3_000_000u32).map(|at| (at % 251) as u8));
    sender.send(message.clone()).await.unwrap();
    assert!(timeout(HANG, receiver.recv()).await.unwrap().unwrap().unwrap() == message);
}

#[tokio::test]
async fn one_connection_outlives_cut_tunnels_and_moves_between_tcp_and_udp() {
    let cluster = Cluster::new();
    let node = listening(|| cluster.node("a"));
    let (firewall, address) = Firewall::before(node.local_addr()).await;
    let client = cluster.client("c");

    let connection = client.connect(address, "a").await.unwrap();
    let mut channel = connection.open(ECHO).await.unwrap();
    echo(&mut channel).await;
    firewall.cut.notify_one();
    echo(&mut channel).await;
    assert_eq!(client.tunnelled(), ["a"]);

    firewall.pass_udp(true);
    let returned = async {
        while !client.tunnelled().is_empty() {
            sleep(Duration::from_millis(100)).await
        }
    };
    timeout(HANG, returned).await.unwrap();
    echo(&mut channel).await;
    assert!(client.tunnelled().is_empty());

    firewall.pass_udp(false);
    echo(&mut channel).await;
    assert_eq!(client.tunnelled(), ["a"]);
}

#[tokio::test]
async fn udp_that_passes_only_one_way_counts_as_blocked() {
    let cluster = Cluster::new();
    let node = listening(|| cluster.node("a"));
    let (firewall, address) = Firewall::before(node.local_addr()).await;
    firewall.passes_requests.store(true, Ordering::Relaxed);

    let client = cluster.client("c");
    let connection = client.connect(address, "a").await.unwrap();
    echo(&mut connection.open(ECHO).await.unwrap()).await;
}

#[tokio::test]
async fn strangers_get_few_handshakes_and_little_time() {
    let cluster = Cluster::new();
    let limited = |handshake_timeout| {
        let mut config = cluster.node_config("a");
        config.limits = net::Limits {
            handshakes_max: 4,
            handshake_timeout,
            ..config.limits
        };
        listening(|| Endpoint::bind(config.clone()).unwrap())
    };
    let knock = async |node: &Endpoint| TcpStream::connect(node.local_addr()).await.unwrap();
    let is_closed = async |mut stream: TcpStream| timeout(HANG, stream.read_to_end(&mut Vec::new())).await.is_ok();

    let patient = limited(2 * HANG);
    let [mut first, _second, third] = [knock(&patient).await, knock(&patient).await, knock(&patient).await];
    assert!(is_closed(third).await, "one host gets half of the handshakes");
    first.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert!(is_closed(first).await);

    let hasty = limited(Duration::from_millis(100));
    assert!(is_closed(knock(&hasty).await).await);
}
