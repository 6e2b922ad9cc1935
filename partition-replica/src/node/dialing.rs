//! The node's endpoint and its links to other nodes. Each pair of nodes shares one connection, dialled by the node
//! with the smaller name.
//!
//! A node cannot open that connection to a peer with a smaller name, so it *knocks*: it opens a channel without data,
//! which makes the peer dial at once instead of at its next retry.

use std::net::ToSocketAddrs;
use std::time::Duration;

use multicast::ids::ReplicaId;
use net::wan::WanSide;
use net::{Endpoint, EndpointConfig, LinkConfig, LinkReceiver, PeerLink};

use super::Node;
use crate::config::{NodeConfig, NodeInfo};
use crate::error::{Error, Result};
use crate::server::peers::{KNOCK_CHANNEL, PEER_CHANNEL};

/// The longest frame between nodes: the longest message plus the rest of its frame.
const FRAME_BYTES_MAX: usize = multicast::message::MESSAGE_BYTES_MAX + (1 << 20);
/// A node that does not answer a knock within this time is assumed to be down.
const KNOCK_TIMEOUT: Duration = Duration::from_secs(5);

impl Node {
    /// Also accepts peers by TCP on the same port, for networks that block UDP.
    pub fn listen_tcp(&self) -> Result<()> {
        Ok(self.endpoint.listen_tcp()?)
    }

    /// The names of the nodes that this one reaches only by TCP.
    #[must_use]
    pub fn tunnelled(&self) -> Vec<String> {
        self.endpoint.tunnelled()
    }

    /// Drops the links to nodes that were removed from the cluster.
    pub fn forget_nodes(&self, removed: impl IntoIterator<Item = ReplicaId>) {
        for number in removed
            .into_iter()
            .filter(|number| *number != self.shared.config.number)
        {
            self.shared.nodes.remove(number);
            self.shared.router.disconnect(number);
        }
    }

    /// Opens links to those of `nodes` that are new or have a new address.
    pub fn learn_nodes(&self, nodes: Vec<NodeInfo>) {
        let Some(runtime) = &self.runtime.0 else { return };
        let shared = &self.shared;
        let _inside = runtime.enter();
        let listed: Vec<ReplicaId> = nodes.iter().map(|node| node.number).collect();
        for node in nodes {
            let number = node.number;
            // `add` returns `None` if nothing has changed, and otherwise the node, if any, whose link is now outdated.
            let Some(former) = shared.nodes.add(node.clone(), &listed) else {
                continue;
            };
            // This node's own new address is only recorded: its clients may have no other node to learn it from.
            if number == shared.config.number {
                continue;
            }

            if let Some(former) = former {
                shared.router.disconnect(former);
            }
            if dials(&node.name, &shared.name) {
                runtime.spawn(knock(self.endpoint.clone(), node.clone()));
            }
            let (link, receiver) = peer_link(&self.endpoint, &shared.name, node);
            shared.router.connect(number, link);
            runtime.spawn(shared.router.clone().receive(number, receiver));
        }
    }
}

pub(crate) fn endpoint_config(config: &NodeConfig, me: &NodeInfo) -> Result<EndpointConfig> {
    let limits = &config.limits;
    let mut endpoint = EndpointConfig::node(config.listen, config.identity.clone());
    endpoint.limits.frame_len_bytes_max = FRAME_BYTES_MAX;
    endpoint.limits.queue_frames_max = limits.client_queue_frames_max;
    endpoint.limits.queue_bytes_max = limits.client_queue_bytes_max;
    endpoint.limits.client_connections_max = limits.clients_max;
    // Connections in their handshake count too.
    endpoint.limits.connections_max = limits.clients_max + 4 * config.nodes.len() + endpoint.limits.handshakes_max;
    if let Some(wan) = &config.wan {
        let mut nodes = Vec::new();
        for node in &config.nodes {
            let unknown = |error| Error::Config(format!("node {}: address {}: {error}", node.name, node.address));
            let addresses = node.address.to_socket_addrs().map_err(unknown)?;
            nodes.extend(addresses.map(|address| (address, node.region.clone())));
        }
        endpoint.wan = Some(WanSide::node(wan.clone(), me.region.clone(), nodes));
    }
    Ok(endpoint)
}

/// True if node `name` opens the connection to `other`.
fn dials(name: &str, other: &str) -> bool {
    name < other
}

/// Prompts a node that dials this one to do so now. If that node is down, it dials when it starts.
async fn knock(endpoint: Endpoint, node: NodeInfo) {
    let heard = async {
        let connection = endpoint.dial(&node.address, &node.name).await.ok()?;
        let _channel = connection.open(KNOCK_CHANNEL).await.ok()?;
        connection.closed().await;
        Some(())
    };
    let _ = tokio::time::timeout(KNOCK_TIMEOUT, heard).await;
}

/// Creates the link to another node, dialling or passive, and its receiver.
pub(crate) fn peer_link(endpoint: &Endpoint, own_name: &str, node: NodeInfo) -> (PeerLink, LinkReceiver) {
    // Keep the backlog short: the sender of an old message has already resent it.
    let backlog = LinkConfig {
        backlog_frames_max: 64,
        ..LinkConfig::default()
    };
    if dials(own_name, &node.name) {
        PeerLink::dial(endpoint, node.address, node.name, PEER_CHANNEL, backlog)
    } else {
        PeerLink::passive(node.name, backlog)
    }
}
