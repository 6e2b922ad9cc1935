//! The caches that the mounts of a region share: cache nodes, and the mounts' own disk caches.
//!
//! A *cache node* is a process that keeps blobs on its disk for the mounts of its region. Cache nodes are listed in the
//! *topology*, the cluster's configuration in the global group. Mounts that share their caches are not: the nodes list
//! them only while they are connected. This file adds and removes cache nodes, and asks both kinds for their usage.

pub(crate) mod peer_lists;
mod peer_server;
mod replies;
mod server;
pub mod sharing;
mod tenants;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use admin::identity;
use cluster::config::topology::{CacheEntry, Topology};
use cluster::config::{self, Cluster};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use fs_client::Client;
use fs_client::connect::cache_member::Member;
use fs_client::connect::cache_protocol::{Peer, Reply, Request, Subscription, Usage};
use fs_client::connect::{self, ClientOptions, topology};
use futures::future::join_all;
use net::{ClusterCa, Endpoint, Role};
use tokio::time::timeout;

use peer_lists::Subscribed;
pub use server::{Plan, run};

/// How long `survey` waits for a node's list of mounts.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// The files that a new cache node needs on its machine.
pub struct Added {
    /// The node's certificate.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
}

/// Issues a cache node's certificate and adds the node to the topology. `cluster` is `file` with that topology.
pub async fn add(client: &Client, file: &Cluster, cluster: &Cluster, entry: &CacheEntry) -> Result<Added> {
    let name = &entry.name;
    net::pki::check_name(name).or_kind(ErrorKind::InvalidInput)?;
    config::check_address(&entry.address)
        .map_err(|problem| Failure::new(ErrorKind::InvalidInput, format!("--address: {problem}")))?;
    cluster.region(&entry.region)?;
    let ca = ClusterCa::load(&cluster.authority_file(), &cluster.tls.join("ca.key"));
    let ca = ca.or_kind_with(ErrorKind::Config, || "loading the cluster's certificate authority")?;
    let (certificate, key) = cluster.identity_files(Role::Node, name);
    let mut is_readmitted = false;
    let add = |next: &mut Topology, _| {
        // Earlier releases forgot cache nodes in a restore, so scripts add them again.
        if next.restored.is_some() {
            next.caches.retain(|cache| cache.name != *name);
        }
        // A certificate with the name of a node could be used to vote.
        let mut names = next
            .nodes
            .iter()
            .map(|node| &node.name)
            .chain(next.caches.iter().map(|cache| &cache.name));
        if names.any(|known| known == name) {
            return Err(Failure::new(
                ErrorKind::Conflict,
                format!("the name {name:?} belongs to a current or former node: choose another name"),
            ));
        }
        if let Some(other) = next.caches.iter().find(|cache| cache.address == entry.address) {
            return Err(Failure::new(
                ErrorKind::Conflict,
                format!("--address: cache node {} already uses this address", other.name),
            ));
        }
        is_readmitted = next.removed_caches.contains(name);
        if is_readmitted {
            identity::readmit(cluster, &ca, name, next)?;
        } else if !certificate.exists() || !key.exists() {
            // The certificate of an earlier attempt is kept: it may have been copied already.
            ca.issue(Role::Node, name)
                .and_then(|identity| identity.save(&certificate, &key))
                .or_kind(ErrorKind::Other)?;
        }
        next.caches.push(entry.clone());
        admin::roster::list_issued(next, cluster, Role::Node, name)
    };
    topology::change(client, file, add).await?;
    if is_readmitted {
        identity::record_replaced(cluster, format!("node.{name}"))?;
    }
    Ok(Added { certificate, key })
}

/// Removes a cache node from the topology.
pub async fn remove(client: &Client, file: &Cluster, name: &str) -> Result {
    let remove = |next: &mut Topology, _| match next.caches.extract_if(.., |cache| cache.name == name).count() {
        0 => Err(Failure::new(
            ErrorKind::Config,
            format!("there is no cache node {name:?}: see `globalfs cache list`"),
        )),
        _ => Ok(()),
    };
    topology::change(client, file, remove).await?;
    Ok(())
}

/// A cache's usage, or why it is unknown.
pub type Answer = std::result::Result<Usage, String>;

/// A mount that shares its cache.
pub struct SharingMount {
    /// The mount's region.
    pub region: String,
    /// The nodes' entry for the mount.
    pub peer: Peer,
    /// What the mount has said.
    pub answer: Answer,
}

/// The state of all shared caches.
pub struct Survey {
    /// One answer for each cache node in `cluster.caches`.
    pub nodes: Vec<Answer>,
    /// The mounts that share their caches, by region and address.
    pub mounts: Vec<SharingMount>,
    /// The regions for which no node has listed the mounts.
    pub unlisted_regions: Vec<String>,
}

/// The answer of each node in `cluster.caches`. Waits up to the deadline of `client_options`.
pub async fn usage(cluster: &Cluster, client_options: &ClientOptions) -> Result<Vec<Answer>> {
    let (endpoint, _) = connect::endpoint(cluster, client_options)?;
    let ask = |entry: &CacheEntry| ask_usage(Member::new(entry, &endpoint, None), client_options.deadline);
    let answers = join_all(cluster.caches.iter().map(ask)).await;
    endpoint.close().await;
    Ok(answers)
}

async fn ask_usage(member: Arc<Member>, deadline: Duration) -> Answer {
    match timeout(deadline, member.ask(Request::Status)).await {
        Ok(Ok(Reply::Status(usage))) => Ok(usage),
        Ok(Err(why)) => Err(why),
        Ok(Ok(_)) | Err(_) => Err("no answer".to_owned()),
    }
}

/// As [`usage`], and also asks the mounts that the nodes list.
pub async fn survey(cluster: &Cluster, client_options: &ClientOptions) -> Result<Survey> {
    let (endpoint, _) = connect::endpoint(cluster, client_options)?;
    let ask_mounts = async |region: &config::Region| {
        let peers = listed_peers(cluster, region, &endpoint)
            .await
            .ok_or_else(|| region.name.clone())?;
        let ask_mount = async |peer: Peer| {
            let answer = ask_usage(Member::of_peer(&peer, &endpoint), client_options.deadline).await;
            SharingMount {
                region: region.name.clone(),
                peer,
                answer,
            }
        };
        Ok(join_all(peers.into_iter().map(ask_mount)).await)
    };

    let regions = join_all(
        cluster
            .regions
            .iter()
            .filter(|region| region.is_in_use())
            .map(ask_mounts),
    );
    let (nodes, regions) = tokio::join!(usage(cluster, client_options), regions);
    endpoint.close().await;

    let mut survey = Survey {
        nodes: nodes?,
        mounts: Vec::new(),
        unlisted_regions: Vec::new(),
    };
    for region in regions {
        match region {
            Ok(mounts) => survey.mounts.extend(mounts),
            Err(name) => survey.unlisted_regions.push(name),
        }
    }
    Ok(survey)
}

/// The mounts that share their caches in a region, by address. `None` if no node lists them.
async fn listed_peers(cluster: &Cluster, region: &config::Region, endpoint: &Endpoint) -> Option<Vec<Peer>> {
    // Without an offer of a cache, this process reads the list but is not added to it.
    let subscription = Subscription {
        region: datastore::Region(region.number),
        offer: None,
    };
    let ask = async |node: &config::Node| {
        let first_list = async {
            Subscribed::at(node, endpoint, subscription)
                .await
                .ok()?
                .next()
                .await
                .ok()?
        };
        timeout(LIST_TIMEOUT, first_list).await.ok()?
    };

    let lists = join_all(peer_lists::listing_nodes(cluster, &region.name).iter().map(ask)).await;
    let mut peers = peer_lists::latest_of_each(lists.iter().flatten().flatten());
    peers.sort_by_key(|peer| peer.offer.address);
    lists.iter().any(Option::is_some).then_some(peers)
}
