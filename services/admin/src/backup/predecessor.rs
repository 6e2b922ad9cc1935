//! Checks before a restore that the *predecessor*, the cluster that wrote the backup, is no longer running.
//!
//! A restore takes over the predecessor's buckets, so the predecessor must be dead. Its certificates may be lost, and
//! this machine's clock may be wrong, so the checks here need neither valid certificates nor a correct clock.

use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use cluster::error::Result;
use futures::future::join_all;
use multicast::safeguard::Safeguard;
use net::{ClusterCa, Endpoint, EndpointConfig, Role};
use tokio::time::timeout;

use super::STATUS_TIMEOUT;
use super::rebuild::{self, Rebuilt};

/// The largest clock error that cloud object stores tolerate: they refuse a machine whose clock is further off.
const CLOCK_ERROR_MAX: Duration = Duration::from_mins(20);

/// Returns the nodes of the backup's topology at whose addresses a handshake is answered, even with a refusal.
pub(super) async fn answering_nodes(Rebuilt { old, lost, sources, .. }: &Rebuilt) -> Result<Vec<String>> {
    // A trial restore from copies of the buckets takes no bucket away from a running cluster.
    if sources.are_all_copies(lost) || !Safeguard::Predecessors.is_on() {
        return Ok(Vec::new());
    }

    // With a new authority the handshake fails, but any answer shows that the node is up.
    let throwaway_identity = &ClusterCa::create(&lost.name)?.issue(Role::Client, "restore")?;
    let dial_one = async |name: &str, target: SocketAddr| {
        let mut config = EndpointConfig::client(throwaway_identity.clone());
        if target.is_ipv6() {
            config.bind = (Ipv6Addr::UNSPECIFIED, 0).into();
        }
        let endpoint = Endpoint::bind(config).ok()?;
        let _refused = timeout(STATUS_TIMEOUT, endpoint.connect(target, name)).await;
        endpoint.has_heard().then_some(())
    };
    // A name often has an address of each family, and the node listens on one.
    let dial = async |name: &str, address: &str| {
        let targets = tokio::net::lookup_host(address).await.ok()?;
        let answers = join_all(targets.map(|target| dial_one(name, target))).await;
        answers
            .iter()
            .any(Option::is_some)
            .then(|| format!("{name} at {address}"))
    };

    let nodes = old.nodes.iter().filter(|node| !node.removed);
    Ok(join_all(nodes.map(|node| dial(&node.name, &node.address)))
        .await
        .into_iter()
        .flatten()
        .collect())
}

/// Returns how long the restore must watch the backup for new objects, because a running but idle cluster may add
/// nothing for that long. Returns zero if the backup is old even by the clock of an object store.
pub(super) async fn idle_pause(
    Rebuilt {
        cluster,
        sources,
        pause,
        last_written,
        ..
    }: &Rebuilt,
) -> Duration {
    let age = last_written.elapsed().unwrap_or_default();
    if age < CLOCK_ERROR_MAX || pause.is_zero() {
        return *pause;
    }

    // The backup may only seem old because this machine's clock is ahead, so compare that clock with a bucket's.
    for (_, source) in rebuild::buckets(cluster, sources) {
        if let Ok(error) = source.archive.bucket().clock_error().await {
            let is_recent = age.saturating_sub(error) < CLOCK_ERROR_MAX && Safeguard::Predecessors.is_on();
            return if is_recent { *pause } else { Duration::ZERO };
        }
    }
    *pause
}
