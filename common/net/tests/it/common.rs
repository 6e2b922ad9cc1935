//! A small cluster on loopback.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use net::{
    ChannelKind, ClusterCa, Connection, Endpoint, EndpointConfig, Error, FrameReceiver, FrameSender, Identity, Role,
};
use test_tier::HANG;
use tokio::time::sleep;

pub const ECHO: ChannelKind = ChannelKind::new(7, 1);
pub const LOCAL: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 0);

pub struct Cluster {
    pub ca: ClusterCa,
}

impl Cluster {
    pub fn new() -> Self {
        Cluster {
            ca: ClusterCa::create("test").unwrap(),
        }
    }

    pub fn identity(&self, role: Role, name: &str) -> Identity {
        self.ca.issue(role, name).unwrap()
    }

    pub fn node_config(&self, name: &str) -> EndpointConfig {
        node_config(self.identity(Role::Node, name))
    }

    pub fn client_config(&self, name: &str) -> EndpointConfig {
        client_config(self.identity(Role::Client, name))
    }

    pub fn node(&self, name: &str) -> Endpoint {
        Endpoint::bind(self.node_config(name)).unwrap()
    }

    pub fn client(&self, name: &str) -> Endpoint {
        Endpoint::bind(self.client_config(name)).unwrap()
    }

    /// A node that echoes every frame.
    pub fn echo(&self, name: &str) -> Endpoint {
        let node = self.node(name);
        serve_echo(node.clone());
        node
    }
}

pub fn node_config(identity: Identity) -> EndpointConfig {
    patient(EndpointConfig::node(LOCAL, identity))
}

pub fn client_config(identity: Identity) -> EndpointConfig {
    patient(EndpointConfig {
        bind: LOCAL,
        ..EndpointConfig::client(identity)
    })
}

/// No stall of the machine ends a connection, and no timeout can pass for the event that a test waits for.
fn patient(mut config: EndpointConfig) -> EndpointConfig {
    config.limits.handshake_timeout = 2 * HANG;
    config.tuning.idle_timeout = 2 * HANG;
    config
}

/// Binds an address whose last socket may linger a moment.
pub async fn bind_again(config: EndpointConfig) -> Endpoint {
    let begun = Instant::now();
    loop {
        match Endpoint::bind(config.clone()) {
            Ok(node) => return node,
            Err(Error::Socket { .. }) if begun.elapsed() < HANG => sleep(Duration::from_millis(10)).await,
            Err(error) => panic!("{error}"),
        }
    }
}

/// Waits for a condition, or repeats a trial that a busy machine can spoil.
pub async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let begun = Instant::now();
    while !condition().await {
        assert!(begun.elapsed() < HANG, "not in time: {what}");
        sleep(Duration::from_millis(5)).await;
    }
}

pub fn serve_echo(node: Endpoint) {
    tokio::spawn(async move {
        while let Some(incoming) = node.accept().await {
            tokio::spawn(async move {
                let (sender, mut receiver) = (incoming.sender, incoming.receiver);
                let mut frames = Vec::new();
                while receiver.recv_many(&mut frames, 1024).await.is_ok_and(|count| count > 0) {
                    for frame in frames.drain(..) {
                        if sender.send(frame).await.is_err() {
                            return;
                        }
                    }
                }
            });
        }
    });
}

pub async fn open(client: &Endpoint, node: &Endpoint, name: &str) -> (Connection, FrameSender, FrameReceiver) {
    let connection = client.connect(node.local_addr(), name).await.unwrap();
    let (sender, receiver) = connection.open(ECHO).await.unwrap();
    (connection, sender, receiver)
}

pub fn frame(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}
