//! Cache nodes, which keep blobs on their disks for the mounts of a region.

mod server;
mod tenants;

use std::path::PathBuf;

use admin::identity;
use cluster::config::topology::{CacheEntry, Topology};
use cluster::config::{self, Cluster};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use fs_client::Client;
use fs_client::connect::cache_protocol::{Reply, Request, Usage};
use fs_client::connect::cache_ring::Member;
use fs_client::connect::{self, ClientOptions, topology};
use multicast::levels::COPIES_LEVEL;
use net::{ClusterCa, Role};

pub use server::{Plan, run};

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
    let add = |next: &mut Topology, level| {
        if level < COPIES_LEVEL {
            return Err(Failure::new(
                ErrorKind::Conflict,
                format!("cache nodes need level {COPIES_LEVEL}: run `globalfs upgrade finish` first"),
            ));
        }
        // Earlier releases forgot cache nodes in a restore, so scripts add them again.
        if next.restored.is_some() {
            next.caches.retain(|cache| cache.name != *name);
        }
        // A certificate with the name of a node could be used to vote.
        let mut names = next.nodes.iter().map(|node| &node.name).chain(next.caches.iter().map(|cache| &cache.name));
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
        0 => {
            Err(Failure::new(ErrorKind::Config, format!("there is no cache node {name:?}: see `globalfs cache list`")))
        }
        _ => Ok(()),
    };
    topology::change(client, file, remove).await?;
    Ok(())
}

/// The usage of each node in `cluster.caches`, or why it is unknown. Waits up to the deadline of `client_options`.
pub async fn usage(
    cluster: &Cluster,
    client_options: &ClientOptions,
) -> Result<Vec<std::result::Result<Usage, String>>> {
    let (endpoint, _) = connect::endpoint(cluster, client_options)?;
    let ask = async |entry: &CacheEntry| match tokio::time::timeout(
        client_options.deadline,
        Member::new(entry, &endpoint, None).ask(Request::Status),
    )
    .await
    {
        Ok(Ok(Reply::Status(usage))) => Ok(usage),
        Ok(Err(why)) => Err(why),
        Ok(Ok(_)) | Err(_) => Err("no answer".to_owned()),
    };
    let answers = futures::future::join_all(cluster.caches.iter().map(ask)).await;
    endpoint.close().await;
    Ok(answers)
}
