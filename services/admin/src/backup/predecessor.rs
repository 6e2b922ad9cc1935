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
/// A younger backup lacks at most the 10 s that any restore may lose, after the 15 s that a change of bucket takes.
const RECENT_AGE_MAX: Duration = Duration::from_secs(25);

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

/// Says what the restore cannot rule out, unless the backup is recent.
///
/// A cluster that has lost touch with all its buckets, or was forced into others while they were down, leaves them exactly
/// as the loss of all nodes does. Only the operator knows when the cluster was lost.
pub(super) async fn doubt(rebuilt: &Rebuilt) -> Option<String> {
    let time = rebuilt.findings.time.as_deref()?;
    let age = rebuilt.last_written.elapsed().unwrap_or_else(|ahead| ahead.duration());
    let age_when_listed = age.saturating_sub(rebuilt.sources.listed_at.elapsed());
    if age_when_listed <= RECENT_AGE_MAX {
        // This machine's clock may be behind.
        let error = clock_error(rebuilt).await;
        if error.is_some_and(|error| age_when_listed + error <= RECENT_AGE_MAX) {
            return None;
        }
    }
    if !Safeguard::OldBackups.is_on() {
        return None;
    }
    Some(format!(
        "the backup ends at {time}. If the cluster has taken updates after that, it had lost touch with these \
         buckets. It may then still run, or have got others with `region set --force`: stop it, or restore from those"
    ))
}

/// The difference between this machine's clock and that of the first bucket that answers.
async fn clock_error(Rebuilt { cluster, sources, .. }: &Rebuilt) -> Option<Duration> {
    for (_, source) in rebuild::buckets(cluster, sources) {
        if let Ok(error) = source.archive.bucket().clock_error().await {
            return Some(error);
        }
    }
    None
}

/// Returns how long the restore must watch the backup for new objects, because a running but idle cluster may add
/// nothing for that long. Returns zero if the backup is old even by the clock of an object store.
pub(super) async fn idle_pause(rebuilt: &Rebuilt) -> Duration {
    let age = rebuilt.last_written.elapsed().unwrap_or_default();
    if age < CLOCK_ERROR_MAX || rebuilt.pause.is_zero() {
        return rebuilt.pause;
    }

    // The backup may only seem old because this machine's clock is ahead, so compare that clock with a bucket's.
    let Some(error) = clock_error(rebuilt).await else {
        return rebuilt.pause;
    };
    if age.saturating_sub(error) < CLOCK_ERROR_MAX && Safeguard::Predecessors.is_on() {
        rebuilt.pause
    } else {
        Duration::ZERO
    }
}
