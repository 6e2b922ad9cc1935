//! Fetches, follows and changes the cluster's [`Topology`].
//!
//! The topology is the cluster's own list of regions, buckets, nodes and groups, stored in the group `global`. A
//! machine's `cluster.toml`, called *the file* here, may lack later changes, so the topology is applied on top of it.

use std::pin::pin;
use std::time::{Duration, Instant};

use bytes::Bytes;
use cluster::config::live::LiveConfig;
use cluster::config::topology::Topology;
use cluster::config::{Cluster, contacts, denied};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::{Errno, OpError};
use metadata::wire::values;
use multicast::Level;
use multicast::ids::{GroupId, ReplicaId};
use net::Trust;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::{ClientOptions, enrolment};
use crate::Client;

/// A read of the topology gives up after this time.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout of a read of the topology when the caller cannot go on without it.
const REQUIRED_TIMEOUT: Duration = Duration::from_secs(10);
/// After the first answer, other nodes have this long to give a newer one: three round trips between continents.
const STRAGGLER_TIMEOUT: Duration = Duration::from_millis(600);
/// The pause before an unreachable node is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// One in this many polls fetches the topology whatever its version: after a failover, a newer topology may have a
/// lower version.
const POLLS_PER_FETCH: u64 = 10;
/// How often a process checks its configuration file for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// How often a machine of a cluster made by `setup` checks its secrets and certificates, and a server asks another for
/// its topology.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Applies the current topology. If no node tells it in time, uses the newest one that a node on this machine has
/// saved, or else only the file, and sets [`Cluster::is_topology_unknown`].
pub fn current(file: Cluster) -> Cluster {
    match ask(&file, FETCH_TIMEOUT) {
        Ok(topology) => file.with_topology(&topology),
        Err(failure) => {
            tracing::debug!(problem = failure.message(), "cannot fetch the topology");
            Cluster {
                is_topology_unknown: true,
                ..file.with_saved_topology()
            }
        }
    }
}

/// As [`current`], for work that would go wrong with an outdated topology: waits longer, and then fails.
pub fn required(file: &Cluster) -> Result<Cluster> {
    match ask(file, REQUIRED_TIMEOUT) {
        Ok(topology) => Ok(file.clone().with_topology(&topology)),
        Err(failure) if file.tenant.is_some() => Err(failure),
        Err(failure) => Err(Failure::new(
            failure.kind,
            format!("{}: {}", unknown(file), failure.message()),
        )),
    }
}

/// Says that the cluster could not be asked for its topology.
pub fn unknown(cluster: &Cluster) -> String {
    format!(
        "the cluster's topology is unknown, and {} may lack later regions, nodes and groups",
        cluster.file.display()
    )
}

fn ask(file: &Cluster, timeout: Duration) -> Result<Topology> {
    fetch_blocking(
        file,
        &ClientOptions {
            emulated: false,
            ..ClientOptions::read_only(file, None, timeout)?
        },
    )
}

/// The [newest] topology, asked for with a client and a runtime of its own, within the deadline of `client_options`.
pub fn fetch_blocking(file: &Cluster, client_options: &ClientOptions) -> Result<Topology> {
    process::runtime()?.block_on(fetch_newest(file, client_options))
}

/// As [`fetch_blocking`], on the caller's runtime.
pub(crate) fn fetch_newest<'a>(
    file: &'a Cluster,
    client_options: &'a ClientOptions,
) -> BoxFuture<'a, Result<Topology>> {
    Box::pin(async move {
        // Also ask the nodes that the file lacks, and that `contacts::save` has stored on this machine earlier.
        let known = &contacts::with_saved(file);
        let client = super::connect_as_anybody(known, client_options).await?;
        let found = newest(&client, known, client_options.deadline).await;
        let found = super::finish(&client, found).await?;
        contacts::save(file, &found);
        let cluster = file.clone().with_topology(&found);
        // Refuse the peers that the topology revokes or removes.
        denied::learn(&cluster, &found);
        refresh(&cluster).await;
        Ok(found)
    })
}

/// Asks all nodes of the file at once, because any replica of `global` may be the last one that runs.
pub async fn newest(client: &Client, file: &Cluster, timeout: Duration) -> Result<Topology> {
    let answers: FuturesUnordered<_> = file.nodes.iter().map(|node| topology_at(client, node.id)).collect();
    let mut answers = answers.filter_map(std::future::ready);
    let silent = "no node with a replica of group global answers; `globalfs status` lists the nodes";
    let mut best = tokio::select! {
        Some(found) = answers.next() => found?,
        // This read also finds replicas on nodes that the file lacks.
        Ok(found) = client.topology(0) => parse(found)?.unwrap_or_default(),
        () = sleep(timeout) => return Err(Failure::new(ErrorKind::Unavailable, silent)),
    };
    let mut others = pin!(answers.take_until(sleep(STRAGGLER_TIMEOUT)));
    while let Some(found) = others.next().await {
        best = std::cmp::max_by_key(best, found?, Topology::rank);
    }
    Ok(best)
}

/// Waits until the node answers. `None` if it has no replica to answer from.
pub async fn topology_at(client: &Client, node: ReplicaId) -> Option<Result<Topology>> {
    loop {
        match client.topology_at(node).await {
            Ok(found) => return Some(parse(found).map(Option::unwrap_or_default)),
            Err(crate::Error::Net(_)) => sleep(RETRY_PAUSE).await,
            Err(_) => return None,
        }
    }
}

/// Reads the topology within `FETCH_TIMEOUT`.
pub async fn fetch(client: &Client) -> Result<Topology> {
    let asked = tokio::time::timeout(FETCH_TIMEOUT, latest(client, 0)).await;
    Ok(asked
        .map_err(|_| Failure::new(ErrorKind::Unavailable, "no answer"))??
        .unwrap_or_default())
}

/// Reads the topology if its version is newer than `known`.
async fn latest(client: &Client, known: u64) -> Result<Option<Topology>> {
    parse(client.topology(known).await.map_err(super::client_failure)?)
}

fn parse(found: Option<values::Topology>) -> Result<Option<Topology>> {
    let parsed = found.map(|found| Topology::parse(&found)).transpose();
    parsed.map_err(|problem| Failure::new(ErrorKind::Config, problem))
}

/// Polls the configuration file and the topology for ever. After each change, enforces its revocations and removals,
/// and calls `changed`.
pub async fn follow(mut live: LiveConfig, client: Client, interval: Duration, mut changed: impl FnMut(&LiveConfig)) {
    enforce(&live);
    let (mut asked, mut warned): (Option<Instant>, _) = (None, String::new());
    let mut polls: u64 = 0;
    let is_enrolled = live.cluster().enrolment.is_some();
    let mut refreshed = Instant::now();
    let mut refreshing: Option<JoinHandle<()>> = None;
    loop {
        let mut is_new = live.reload();
        // After a change of the file, fetch at once: the topology may override it.
        if is_new || asked.is_none_or(|asked| asked.elapsed() >= interval) {
            let known = if polls.is_multiple_of(POLLS_PER_FETCH) {
                0
            } else {
                live.topology().version
            };
            polls += 1;
            match tokio::time::timeout(interval.max(FETCH_TIMEOUT), latest(&client, known)).await {
                Ok(Ok(Some(topology))) => is_new |= live.learn(topology),
                // Warn only once: the error persists until an operator acts.
                Ok(Err(failure)) if failure.kind == ErrorKind::Config && failure.message() != warned => {
                    warned = failure.message();
                    tracing::warn!("{warned}");
                }
                // The next poll tries again.
                Ok(Ok(None) | Err(_)) | Err(_) => {}
            }
            asked = Some(Instant::now());
        }

        if is_enrolled && refreshed.elapsed() >= REFRESH_INTERVAL {
            is_new |= overhear(&mut live, &client).await;
        }
        if is_new {
            enforce(&live);
        }

        // The secrets are refreshed before `changed` is called, because a new region's bucket needs its keys. A slow
        // refresh continues in the background.
        if is_enrolled && (is_new || refreshed.elapsed() >= REFRESH_INTERVAL) {
            let cluster = live.cluster();
            if refreshing.as_ref().is_none_or(JoinHandle::is_finished) {
                let task = refreshing.insert(tokio::spawn(async move { refresh(&cluster).await }));
                let _continues = tokio::time::timeout(RELOAD_INTERVAL, task).await;
            }
            refreshed = Instant::now();
        }
        if is_new {
            changed(&live);
        }
        sleep(RELOAD_INTERVAL).await;
    }
}

/// On a server, asks a random node for its topology, and returns true if that one is newer. A server that was away
/// refuses the servers that have joined since, so its own replica may never catch up.
async fn overhear(live: &mut LiveConfig, client: &Client) -> bool {
    let cluster = live.cluster();
    let other = cluster.nodes[rand::random_range(..cluster.nodes.len())].id;
    if cluster.is_server()
        && let Ok(Some(Ok(topology))) = tokio::time::timeout(RELOAD_INTERVAL, topology_at(client, other)).await
    {
        return live.learn(topology);
    }
    false
}

/// Sends this machine's heartbeat if it is due, and updates its keys and certificates. Failures are only logged.
async fn refresh(cluster: &Cluster) {
    if let Err(failure) = Box::pin(super::heartbeat::send_if_due(cluster)).await {
        tracing::warn!(
            problem = failure.message(),
            "no server takes this client's heartbeat; if it expires, run `globalfs join` again"
        );
    }

    if let Err(failure) = enrolment::refresh(cluster).await {
        tracing::warn!(
            problem = failure.message(),
            "cannot update this machine's keys and certificates; trying again later"
        );
    }
}

/// Makes this process refuse the peers that the topology revokes or removes, and saves their list.
fn enforce(live: &LiveConfig) {
    let cluster = live.cluster();
    denied::learn(&cluster, live.topology());
    denied::save(&cluster);
}

/// Updates the topology by compare-and-swap and returns the result. `change` receives it with the file's additions, and
/// the cluster's level. It is called again after a conflict.
pub async fn change(
    client: &Client,
    file: &Cluster,
    mut change: impl FnMut(&mut Topology, Level) -> Result,
) -> Result<Topology> {
    let level = client.level(GroupId::GLOBAL).await.map_err(super::client_failure)?;
    loop {
        let present = latest(client, 0).await?.unwrap_or_default();
        let mut next = present
            .with_file(file, level)
            .map_err(|problem| Failure::new(ErrorKind::Config, problem))?;
        change(&mut next, level)?;
        next.note_removed_caches(&present);
        // This restores revocations that a failover has lost. `identity revoke` reports a full list.
        next.revoke(
            Trust::load(&file.authority_file())
                .or_kind(ErrorKind::Config)?
                .revoked(),
        );
        next.prune_roster();
        if next == present {
            return Ok(present);
        }
        next.version = present.version + 1;
        let document = Bytes::from(serde_json::to_vec(&next).map_err(anyhow::Error::from)?);
        let update = FsOp::SetTopology {
            after: present.version,
            document,
        };
        match client.update(update).await.map_err(super::client_failure)? {
            Ok(_) => return Ok(next),
            // Another change came first.
            Err(OpError::Errno(Errno::Exists)) => {}
            Err(OpError::Errno(Errno::NotPermitted)) => {
                return Err(Failure::new(
                    ErrorKind::NotPermitted,
                    metadata::wire::operate::Refusal::NotPermitted,
                ));
            }
            Err(error) => {
                return Err(Failure::new(
                    ErrorKind::Other,
                    format!("the cluster refused the topology change: {error:?}"),
                ));
            }
        }
    }
}
