//! The lists through which the mounts that share their caches, the *peers*, find each other. This file has both ends.
//!
//! Machines come and go without an operator, so nothing is configured or stored. A mount *subscribes* at a few nodes,
//! and each of those lists it for as long as that channel is open. The nodes send their lists after every change.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use cluster::config::{Cluster, Node};
use datastore::Region;
use fs_client::connect::cache_protocol::{PEERS_CHANNEL, Peer, REQUEST_BYTES_MAX, Subscription, VERSION};
use net::{Endpoint, FrameReceiver, FrameSender, Incoming, PeerName, Role, codec};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{sleep, timeout};

use super::replies::PEER_TIMEOUT;

/// The number of nodes that list a region's peers.
const NODES_MAX: usize = 3;
/// Each subscription takes one of a node's connections for clients, and must leave most of them to sessions.
const SUBSCRIPTIONS_MAX: usize = 256;
/// The least time between two lists to one subscriber. When many mounts start together, one list covers several.
const UPDATE_PAUSE: Duration = Duration::from_millis(100);
/// The dead process of a mount that has restarted is no longer listed after this time.
const TWIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The largest encoded list. It has room for `SUBSCRIPTIONS_MAX` entries of at most 100 bytes.
const LIST_BYTES_MAX: usize = 64 << 10;

/// The peers of one region, by the sequence numbers of their subscriptions.
type Listed = watch::Sender<BTreeMap<u64, Peer>>;

/// The nodes that list a region's peers: its own, or others if it has none. All its mounts choose the same.
pub(super) fn listing_nodes(cluster: &Cluster, region: &str) -> Vec<Node> {
    let mut nodes = Vec::from_iter(cluster.nodes.iter().filter(|node| node.region == region));
    if nodes.is_empty() {
        // A node of a read-only region must not be able to choose where other regions get their data.
        let is_trusted = |name: &str| {
            cluster
                .region(name)
                .is_ok_and(|other| other.is_in_use() && !other.is_read_only())
        };
        nodes.extend(cluster.nodes.iter().filter(|node| is_trusted(&node.region)));
    }

    nodes.sort_by_key(|node| node.id);
    nodes.into_iter().take(NODES_MAX).cloned().collect()
}

/// Whether a certificate may put data into the caches of a region's mounts. A read-only certificate may do so only in
/// its own region, because checksums detect damage, but not forgery.
pub(super) fn may_share(cluster: &Cluster, peer: &PeerName, region: Region) -> bool {
    peer.role == Role::Client
        && cluster
            .read_only_certificates()
            .get(peer)
            .is_none_or(|own| *own == region.0)
}

/// A subscriber's end of the channel. Dropping it ends the subscription.
pub(super) struct Subscribed {
    _sender: FrameSender,
    receiver: FrameReceiver,
}

impl Subscribed {
    pub(super) async fn at(node: &Node, endpoint: &Endpoint, subscription: Subscription) -> net::Result<Subscribed> {
        let connection = endpoint.dial(&node.address, &node.name).await?;
        let (sender, mut receiver) = connection.open(PEERS_CHANNEL).await?;
        receiver.limit_frames(LIST_BYTES_MAX);
        sender.send(codec::encode(VERSION, &subscription)?).await?;
        Ok(Subscribed {
            _sender: sender,
            receiver,
        })
    }

    /// The next list. `None` follows the first one if the node has no room for another subscription.
    pub(super) async fn next(&mut self) -> net::Result<Option<Vec<Peer>>> {
        let frame = self.receiver.recv().await?;
        frame
            .map(|frame| codec::decode(VERSION, &frame, LIST_BYTES_MAX))
            .transpose()
    }
}

/// A node's lists.
struct Lists {
    cluster: watch::Receiver<Cluster>,
    regions: parking_lot::Mutex<BTreeMap<Region, Listed>>,
    /// One permit for each subscription.
    room: Semaphore,
}

/// Serves the subscriptions that arrive at a node.
pub async fn serve(cluster: watch::Receiver<Cluster>, mut channels: mpsc::Receiver<Incoming>) {
    let lists = Arc::new(Lists {
        cluster,
        regions: Default::default(),
        room: Semaphore::new(SUBSCRIPTIONS_MAX),
    });
    for sequence in 0.. {
        let Some(incoming) = channels.recv().await else { return };
        tokio::spawn(lists.clone().serve(sequence, incoming));
    }
}

impl Lists {
    async fn serve(
        self: Arc<Self>,
        sequence: u64,
        Incoming {
            peer,
            sender,
            mut receiver,
            connection,
            ..
        }: Incoming,
    ) {
        receiver.limit_frames(REQUEST_BYTES_MAX);
        let Ok(Ok(Some(frame))) = timeout(PEER_TIMEOUT, receiver.recv()).await else {
            return;
        };
        let Ok(subscription) = codec::decode::<Subscription>(VERSION, &frame, REQUEST_BYTES_MAX) else {
            return connection.close("malformed request");
        };
        if let Err(why) = self.check(&peer, subscription) {
            return connection.close(why);
        }

        let listed = self.regions.lock().entry(subscription.region).or_default().clone();
        let Ok(_room) = self.room.try_acquire() else {
            // There is no room to list this mount. It gets the list once, so that it can still read from the listed
            // peers.
            let _ = send(&sender, &mut listed.subscribe()).await;
            return;
        };

        // Only a subscriber that offers its own cache is listed.
        if let Some(offer) = subscription.offer {
            listed.send_modify(|peers| {
                _ = peers.insert(
                    sequence,
                    Peer {
                        client: peer.name,
                        offer,
                    },
                )
            });
        }
        // The subscription ends when a list cannot be sent, or the subscriber closes the channel or sends anything
        // more.
        tokio::select! {
            _ = send_updates(&sender, listed.subscribe()) => {}
            _ = receiver.recv() => {}
            () = warn_of_twin(&listed, sequence) => {}
        }
        listed.send_if_modified(|peers| peers.remove(&sequence).is_some());
    }

    fn check(&self, peer: &PeerName, Subscription { region, offer }: Subscription) -> Result<(), &'static str> {
        let cluster = self.cluster.borrow();
        if !matches!(peer.role, Role::Client | Role::Node) {
            return Err("this certificate may not list the mounts that share their caches");
        }
        if cluster.numbered_region(region.0).is_none() {
            return Err("this node does not know the region");
        }
        if offer.is_some() && !may_share(&cluster, peer, region) {
            return Err("this certificate may not share a cache in this region");
        }
        Ok(())
    }
}

/// Warns if another mount keeps offering the same cache as the subscription `sequence`. Never returns.
async fn warn_of_twin(listed: &Listed, sequence: u64) {
    sleep(TWIN_TIMEOUT).await;
    if let Some(address) = address_with_twin(&listed.borrow(), sequence) {
        tracing::warn!(
            %address,
            "two mounts have this address and the same cache directory, as containers on two hosts may, so they share \
             nothing; give each an address at which the others reach it, with share_cache=ADDRESS:PORT"
        );
    }
    std::future::pending().await
}

fn address_with_twin(peers: &BTreeMap<u64, Peer>, sequence: u64) -> Option<IpAddr> {
    let offer = peers.get(&sequence)?.offer;
    let (_, twin) = peers.range(..sequence).find(|(_, other)| other.offer.id == offer.id)?;
    Some(twin.offer.address.ip())
}

async fn send_updates(sender: &FrameSender, mut listed: watch::Receiver<BTreeMap<u64, Peer>>) -> net::Result<()> {
    loop {
        send(sender, &mut listed).await?;
        sleep(UPDATE_PAUSE).await;
        if listed.changed().await.is_err() {
            return Ok(());
        }
    }
}

async fn send(sender: &FrameSender, listed: &mut watch::Receiver<BTreeMap<u64, Peer>>) -> net::Result<()> {
    let peers = latest_of_each(listed.borrow_and_update().values());
    sender.send(codec::encode(VERSION, &peers)?).await
}

/// Keeps the last entry for each id. A mount that has restarted thus replaces its dead process at once.
pub(super) fn latest_of_each<'a>(peers: impl Iterator<Item = &'a Peer>) -> Vec<Peer> {
    let mut by_id = BTreeMap::new();
    for peer in peers {
        by_id.insert(peer.offer.id, peer);
    }
    by_id.into_values().cloned().collect()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use fs_client::connect::cache_protocol::Offer;

    use super::*;

    #[test]
    fn later_of_two_mounts_with_one_id_has_a_twin() {
        let address = SocketAddr::from(([172, 17, 0, 2], 4600));
        let peer = |id| Peer {
            client: "eu".into(),
            offer: Offer { id, address },
        };
        let peers = BTreeMap::from([(1, peer(7)), (2, peer(8)), (3, peer(7))]);
        let twins = [1, 2, 3].map(|sequence| address_with_twin(&peers, sequence));
        assert_eq!(twins, [None, None, Some(address.ip())]);
    }
}
