//! Changes the access document, and waits until nodes and cache nodes enforce the change.
//!
//! The *access document* is stored in the global group. It lists the tenants (teams whose machines may use only certain
//! subvolumes), their rights, and the ids of the master keys in use. A subvolume is named by its number, its *label*.

pub mod keys;

use std::time::Duration;

use cluster::config::topology::CacheEntry;
use cluster::config::{Cluster, Node, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::cache_member::Member;
use fs_client::connect::cache_protocol::{Reply, Request};
use fs_client::connect::{self, ClientOptions, client_failure};
use fs_client::{Client, GroupId};
use futures::future::join_all;
use metadata::wire::access::{Access, AccessChange, Secret};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::subvolume::Label;
use partition_replica::NodeStatus;
use tokio::time::{sleep, timeout};

/// A process that has not confirmed a change after this time is reported.
const NOTICE_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The present document.
pub(crate) async fn read(client: &Client) -> Result<Access> {
    // This read is linearizable, so the one after it sees all that the group has acknowledged.
    client.history(GroupId::GLOBAL).await.map_err(client_failure)?;
    // The argument is the version that the caller has already. No stored document has version 0.
    Ok(client.access(0).await.map_err(client_failure)?.unwrap_or_default())
}

/// The names of the tenants that have a right in a subvolume.
pub(crate) fn tenants_of(access: &Access, label: Label) -> impl Iterator<Item = &String> {
    access
        .tenants
        .iter()
        .filter(move |(_, tenant)| tenant.grant.may_read(label))
        .map(|(name, _)| name)
}

/// Edits the document by compare-and-swap. Returns the nodes and cache nodes that have not confirmed the result.
pub(crate) async fn change(
    client: &Client,
    cluster: &Cluster,
    summary: &str,
    edit: &mut dyn FnMut(&mut Access) -> Result,
) -> Result<Vec<String>> {
    loop {
        let mut next = read(client).await?;
        // The first change creates the document, with the secret from which tenants' sessions are derived.
        if next.version == 0 {
            next.secret = Secret(rand::random());
        }
        edit(&mut next)?;
        let op = FsOp::Access(Box::new(AccessChange::Replace {
            next,
            summary: summary.into(),
        }));
        let (kind, problem) = match client.update(op).await.map_err(client_failure)? {
            Ok(_) => break,
            // Another command has changed the document since it was read.
            Err(OpError::Errno(Errno::Exists)) => continue,
            Err(OpError::Errno(Errno::TooBig)) => (
                ErrorKind::Conflict,
                "the cluster has too many tenants, machines and tokens: revoke those that are not needed",
            ),
            Err(_) => (
                ErrorKind::NotPermitted,
                "only the certificate `admin` may change tenants and keys",
            ),
        };
        return Err(Failure::new(kind, problem));
    }
    let version = read(client).await?.version;
    let is_enforced = |status: &NodeStatus| status.access.version >= version;
    let (nodes, caches) = tokio::join!(late_nodes(client, cluster, &is_enforced), late_caches(cluster, version));
    Ok([nodes, caches?].concat())
}

/// Polls `check`. Returns `name` if the check has not succeeded within `NOTICE_TIMEOUT`.
async fn unless_soon(name: &str, check: impl AsyncFn() -> bool) -> Option<String> {
    let wait = async {
        while !check().await {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(NOTICE_TIMEOUT, wait).await.is_err().then(|| name.to_owned())
}

/// The names of the nodes, in regions that are in use, whose status does not satisfy `is_ready` within
/// `NOTICE_TIMEOUT`.
pub(crate) async fn late_nodes(
    client: &Client,
    cluster: &Cluster,
    is_ready: &dyn Fn(&NodeStatus) -> bool,
) -> Vec<String> {
    let ask = async |node: &Node| {
        let check = async || {
            serde_json::from_slice(&client.node_status(node.id).await.unwrap_or_default())
                .is_ok_and(|status| is_ready(&status))
        };
        unless_soon(&node.name, check).await
    };
    let nodes = cluster
        .nodes
        .iter()
        .filter(|node| cluster.region(&node.region).is_ok_and(Region::is_in_use));
    join_all(nodes.map(ask)).await.into_iter().flatten().collect()
}

/// The names of the cache nodes that do not report at least this version of the document within `NOTICE_TIMEOUT`.
async fn late_caches(cluster: &Cluster, version: u64) -> Result<Vec<String>> {
    let options = ClientOptions {
        emulated: false,
        ..ClientOptions::tool(cluster, None, NOTICE_TIMEOUT)?
    };
    let (endpoint, _) = connect::endpoint(cluster, &options)?;
    let ask = async |entry: &CacheEntry| {
        let member = Member::new(entry, &endpoint, None);
        let check = async || {
            let reply = member.ask(Request::AccessVersion).await;
            matches!(reply, Ok(Reply::AccessVersion(known)) if known >= version)
        };
        unless_soon(&entry.name, check).await
    };
    Ok(join_all(cluster.caches.iter().map(ask))
        .await
        .into_iter()
        .flatten()
        .collect())
}
