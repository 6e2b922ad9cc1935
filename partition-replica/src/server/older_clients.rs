//! The connected clients of the previous release.
//!
//! The operator must find and upgrade them before the cluster's upgrade is finished, because they are refused from then
//! on. Sessions would not show them all: mounts of mirrors, cache nodes and idle libraries may have none.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use metadata::wire::protocol::OUTDATED;
use multicast::Level;
use parking_lot::Mutex;
use replica::Connection;

use super::client::Client;
use crate::status::OlderClient;

struct Connected {
    client: Arc<Client>,
    address: SocketAddr,
    label: Option<String>,
}

/// The clients, by the numbers of their connections. The node's limit on clients bounds them.
#[derive(Default)]
pub struct OlderClients(Mutex<BTreeMap<u64, Connected>>);

impl OlderClients {
    /// Records a client that has connected, if it runs the previous release.
    pub fn add(&self, client: &Arc<Client>, address: SocketAddr) {
        if client.level() >= Level::NEWEST {
            return;
        }
        let connected = Connected {
            client: client.clone(),
            address,
            label: None,
        };
        self.0.lock().insert(client.number(), connected);
    }

    /// Records how a client has described itself.
    pub fn describe(&self, client: &Client, label: &str) {
        if let Some(connected) = self.0.lock().get_mut(&client.number()) {
            connected.label = Some(label.to_owned());
        }
    }

    /// Forgets a client whose connection has ended.
    pub fn remove(&self, client: &Client) {
        self.0.lock().remove(&client.number());
    }

    /// Disconnects the clients that do not know this level, which ends their subscriptions and parked reads.
    pub fn end_below(&self, level: Level) {
        for Connected { client, .. } in self.0.lock().values() {
            if client.level() < level {
                client.end(OUTDATED);
            }
        }
    }

    /// All of them, for the node's status.
    pub fn list(&self) -> Vec<OlderClient> {
        self.0.lock().values().map(Connected::status).collect()
    }
}

impl Connected {
    fn status(&self) -> OlderClient {
        OlderClient {
            certificate: self.client.identity(),
            address: self.address.to_string(),
            label: self.label.clone(),
        }
    }
}
