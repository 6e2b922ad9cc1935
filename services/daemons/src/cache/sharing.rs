//! A mount's part in the cache that the mounts of a region share: `share_cache`.
//!
//! The mount opens a UDP socket of its own, on which it serves its disk cache (`peer_server.rs`), asks the other mounts
//! (`fs_client::connect::cache_peers`), and subscribes to the nodes' lists of them (`peer_lists.rs`). A mount without a
//! disk cache only asks.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use cluster::config::{Cluster, Node};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::units::ByteSize;
use datastore::{BlobStore, workers};
use fs_client::connect::ClientOptions;
use fs_client::connect::attachment::Attachment;
use fs_client::connect::cache_peers::Peers;
use fs_client::connect::cache_protocol::{Offer, Peer, Subscription};
use fs_client::connect::renewal::CertificateWatcher;
use futures::future::join_all;
use net::{Endpoint, EndpointConfig};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use xxhash_rust::xxh3::Xxh3;

use super::peer_lists::{Subscribed, latest_of_each, listing_nodes};
use super::peer_server::PeerServer;

/// The file in a machine's directory with the setting that `setup` or `join` was given.
const MACHINE_FILE: &str = "share-cache.json";
/// Replies may take the client's memory divided by this.
const REPLIES_SHARE: u64 = 7;
/// A silent peer counts as dead after this time. Its readers wait that long, and so do the replies that it has asked for.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// A new mount waits this long for its first list of peers, so that its first reads are shared too.
const FIRST_LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failure to subscribe, or to open the socket.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The pause before a node that had no room for a subscription is asked again.
const FULL_PAUSE: Duration = Duration::from_secs(30);
/// A connection to a peer is closed after one to two of these intervals without a request.
const DISCONNECT_INTERVAL: Duration = Duration::from_secs(30);

/// The value of `share_cache`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ShareCache {
    /// The mount neither serves nor asks other mounts.
    #[default]
    Off,
    /// The mount listens here.
    On {
        /// `None` for the address from which the machine reaches the nodes.
        ip: Option<IpAddr>,
        /// 0 for any that is free.
        port: u16,
    },
}

impl FromStr for ShareCache {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<ShareCache, String> {
        let specified = |ip: IpAddr| (!ip.is_unspecified()).then_some(ip);
        match (text, text.parse(), text.parse::<SocketAddr>()) {
            ("off", ..) => Ok(ShareCache::Off),
            ("on", ..) => Ok(ShareCache::On { ip: None, port: 0 }),
            (_, Ok(port), _) => Ok(ShareCache::On { ip: None, port }),
            (_, _, Ok(address)) => Ok(ShareCache::On {
                ip: specified(address.ip()),
                port: address.port(),
            }),
            _ => Err("must be on, off, a UDP port, or an address such as 10.0.3.7:4600".into()),
        }
    }
}

impl fmt::Display for ShareCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            ShareCache::Off => f.write_str("off"),
            ShareCache::On { ip: None, port: 0 } => f.write_str("on"),
            ShareCache::On { ip: None, port } => port.fmt(f),
            ShareCache::On { ip: Some(ip), port } => SocketAddr::new(ip, port).fmt(f),
        }
    }
}

impl ShareCache {
    /// The default for the mounts of this machine.
    pub fn of_machine(cluster: &Cluster) -> Result<ShareCache> {
        let saved: Option<String> = if cluster.enrolment.is_some() {
            cluster.home().read(MACHINE_FILE)?
        } else {
            None
        };
        let Some(text) = saved else { return Ok(ShareCache::Off) };

        let file = cluster.home().0.join(MACHINE_FILE);
        text.parse()
            .map_err(|problem| Failure::new(ErrorKind::Config, format!("{}: {problem}", file.display())))
    }

    /// What remains of a mount's memory for its client, beside the replies to other mounts.
    pub fn client_memory(self, total: ByteSize) -> ByteSize {
        match self {
            ShareCache::Off => total,
            ShareCache::On { .. } => ByteSize(total.0 / (REPLIES_SHARE + 1) * REPLIES_SHARE),
        }
    }

    /// Makes this the default for the mounts of a machine that has joined.
    pub fn save(self, cluster: &Cluster) -> Result {
        cluster
            .home()
            .write(MACHINE_FILE, serde_json::to_vec(&self.to_string())?)
    }
}

/// What a mount needs to take part.
#[derive(Clone)]
pub struct Sharing {
    ip: Option<IpAddr>,
    port: u16,
    /// Tells this cache from others on the machine. `None` if the mount has no cache to offer.
    folder: Option<PathBuf>,
    options: ClientOptions,
    store: BlobStore,
    peers: Arc<Peers>,
    cluster: watch::Receiver<Cluster>,
}

/// A mount that takes part.
pub struct Participant {
    sharing: Sharing,
    endpoint: Endpoint,
    offer: Option<Offer>,
    /// The latest list of each node that can be reached, by the node's name.
    lists: watch::Sender<BTreeMap<String, Vec<Peer>>>,
    /// Why the latest subscription has failed, until one succeeds.
    problem: parking_lot::Mutex<Option<String>>,
}

impl Sharing {
    /// `None` if the setting is off. `folder` is that of the mount's disk cache.
    pub fn new(
        setting: ShareCache,
        attachment: &Attachment,
        options: &ClientOptions,
        folder: Option<&Path>,
    ) -> Option<Sharing> {
        let ShareCache::On { ip, port } = setting else {
            return None;
        };
        Some(Sharing {
            ip,
            port,
            folder: folder.map(cluster::paths::absolute),
            options: options.clone(),
            store: attachment.store.clone(),
            peers: attachment.peers(),
            cluster: attachment.watch_cluster(),
        })
    }

    /// Takes part from now on. Fails if the socket cannot be opened.
    pub fn start(self) -> Result<Arc<Participant>> {
        // The mount's own thread is kept free for metadata.
        let runtime = workers::handle().cloned().unwrap_or_else(Handle::current);
        let _inside = runtime.enter();
        let (endpoint, offer) = self.bind()?;

        let memory = usize::try_from(self.options.memory.0 / REPLIES_SHARE).unwrap_or(usize::MAX);
        let server = PeerServer::new(self.store.clone(), self.peers.clone(), self.cluster.clone(), memory);
        runtime.spawn(accept(endpoint.clone(), Arc::new(server)));

        let lists = watch::Sender::default();
        let participant = Arc::new(Participant {
            sharing: self,
            endpoint,
            offer,
            lists,
            problem: Default::default(),
        });
        runtime.spawn(participant.clone().follow_nodes());
        runtime.spawn(disconnect_idle(participant.sharing.peers.clone()));
        Ok(participant)
    }

    /// As [`Sharing::start`], for a process that continues a mount. That must not fail, and its predecessor may still
    /// have the port.
    pub async fn start_eventually(self) -> Arc<Participant> {
        let mut has_warned = false;
        loop {
            let sharing = self.clone();
            // Resolving the nodes' names may take long, and programs are waiting for the mount.
            match tokio::task::spawn_blocking(|| sharing.start()).await {
                Ok(Ok(participant)) => return participant,
                Ok(Err(failure)) if !has_warned => {
                    tracing::warn!(problem = failure.message(), "cannot share the cache yet; trying again");
                    has_warned = true;
                }
                Ok(Err(_)) | Err(_) => {}
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn bind(&self) -> Result<(Endpoint, Option<Offer>)> {
        let cluster = self.cluster.borrow().clone();
        let ClientOptions {
            role, identity, region, ..
        } = &self.options;
        let ip = self.ip.or_else(|| own_address(&listing_nodes(&cluster, region))).ok_or_else(|| {
            let problem = "share_cache: this machine has no route to the nodes, so its address is unknown; give it, \
                           as in share_cache=10.0.3.7:4600";
            Failure::new(ErrorKind::Unavailable, problem)
        })?;

        let certificates = CertificateWatcher::watch(&cluster, *role, identity);
        let mut config = EndpointConfig::node(SocketAddr::new(ip, self.port), cluster.identity(*role, identity)?);
        config.accepts = self.folder.is_some();
        config.tuning.idle_timeout = IDLE_TIMEOUT;
        let endpoint = Endpoint::bind(config).or_kind_with(
            ErrorKind::Conflict,
            || "share_cache needs an address of this machine and a free UDP port",
        )?;
        certificates.follow(endpoint.clone())?;

        let address = endpoint.local_addr();
        let offer = self.folder.as_ref().map(|folder| Offer {
            id: id_of(ip, folder),
            address,
        });
        Ok((endpoint, offer))
    }
}

/// Only one mount can use a folder, so the id is unique. After a restart the mount supplies the blobs that it has.
fn id_of(ip: IpAddr, folder: &Path) -> u64 {
    let mut hash = Xxh3::new();
    hash.update(ip.to_string().as_bytes());
    hash.update(folder.as_os_str().as_encoded_bytes());
    hash.digest()
}

/// The address from which this machine reaches the nodes. That of its loopback interface is the last resort, because a
/// server may know its own name by it.
fn own_address(nodes: &[Node]) -> Option<IpAddr> {
    let source_for = |node: SocketAddr| {
        let any: IpAddr = if node.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        // This only looks up the route, and sends nothing.
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect(node).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };

    let addresses = nodes.iter().flat_map(|node| node.resolve().unwrap_or_default());
    addresses
        .filter_map(source_for)
        .min_by_key(|ip| (ip.is_loopback(), ip.is_ipv6()))
}

async fn accept(endpoint: Endpoint, server: Arc<PeerServer>) {
    while let Some(incoming) = endpoint.accept().await {
        tokio::spawn(server.clone().serve(incoming));
    }
}

async fn disconnect_idle(peers: Arc<Peers>) {
    loop {
        sleep(DISCONNECT_INTERVAL).await;
        peers.disconnect_idle();
    }
}

impl Participant {
    /// The address at which other mounts reach this one, unless it has no cache to offer.
    pub fn address(&self) -> Option<SocketAddr> {
        self.offer.map(|offer| offer.address)
    }

    /// Waits a moment for the first list of peers. Returns a warning for the user if none arrives.
    pub async fn await_first_list(&self) -> Option<String> {
        let mut lists = self.lists.subscribe();
        if timeout(FIRST_LIST_TIMEOUT, lists.wait_for(|lists| !lists.is_empty()))
            .await
            .is_ok()
        {
            return None;
        }

        let problem = self.problem.lock().clone().unwrap_or_else(|| "no answer".into());
        Some(format!(
            "this mount shares no cache until a node lists the region's mounts: {problem}"
        ))
    }

    /// Tells the nodes and the other mounts that this one is gone, which spares them their timeouts.
    pub async fn leave(&self) {
        self.endpoint.close().await;
    }

    /// Keeps a subscription at each of the nodes that list the region's peers.
    async fn follow_nodes(self: Arc<Self>) {
        let mut cluster = self.sharing.cluster.clone();
        let region = &self.sharing.options.region;
        let places =
            |nodes: &[Node]| Vec::from_iter(nodes.iter().map(|node| (node.name.clone(), node.address.clone())));
        loop {
            let nodes = listing_nodes(&cluster.borrow(), region);
            let subscriptions = async {
                join_all(nodes.iter().map(|node| self.follow_node(node))).await;
                std::future::pending::<()>().await;
            };
            let has_changed = |cluster: &Cluster| places(&listing_nodes(cluster, region)) != places(&nodes);
            let is_followed = tokio::select! {
                () = subscriptions => false,
                changed = cluster.wait_for(has_changed) => changed.is_ok(),
            };
            if !is_followed {
                return;
            }
            self.lists.send_replace(BTreeMap::new());
        }
    }

    async fn follow_node(&self, node: &Node) {
        loop {
            let Err(error) = self.subscribe(node).await else {
                // No error: the node is full. It has sent one list, but has no room for the subscription.
                sleep(FULL_PAUSE).await;
                continue;
            };

            let problem = format!("node {}: {error}", node.name);
            tracing::debug!(problem, "no list of the mounts that share their caches");
            *self.problem.lock() = Some(problem);
            self.update(|lists| _ = lists.remove(&node.name));
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Adopts a node's lists until the subscription ends. It ends with `Ok` only if the node has no room for it.
    async fn subscribe(&self, node: &Node) -> net::Result<()> {
        let subscription = Subscription {
            region: self.sharing.store.local(),
            offer: self.offer,
        };
        let mut subscribed = Subscribed::at(node, &self.endpoint, subscription).await?;
        while let Some(list) = subscribed.next().await? {
            self.update(|lists| _ = lists.insert(node.name.clone(), list));
        }
        Ok(())
    }

    /// Changes the lists, and makes their union the mount's peers. While no node can be reached, the last peers stay.
    fn update(&self, change: impl FnOnce(&mut BTreeMap<String, Vec<Peer>>)) {
        self.lists.send_modify(|lists| {
            change(lists);
            if !lists.is_empty() {
                let listed = latest_of_each(lists.values().flatten());
                self.sharing
                    .peers
                    .set(&listed, self.offer.map(|offer| offer.id), &self.endpoint);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_read_back_as_they_were_given() {
        for text in ["on", "off", "4600", "10.0.3.7:4600", "[fd00::7]:0"] {
            assert_eq!(
                text.parse::<ShareCache>().map(|setting| setting.to_string()).as_deref(),
                Ok(text)
            );
        }
        assert_eq!("0.0.0.0:4600".parse(), Ok(ShareCache::On { ip: None, port: 4600 }));
        assert!(
            ["", "yes", "65536", "gpu-1:4600"]
                .iter()
                .all(|text| text.parse::<ShareCache>().is_err())
        );
    }
}
