//! Fetches, follows and changes the cluster's [`Topology`].

use std::time::{Duration, Instant};

use bytes::Bytes;
use fs_client::Client;
use metadata::op::FsOp;
use metadata::outcome::{Errno, OpError};
use multicast::Level;
use multicast::ids::GroupId;

use super::client::{self, ClientOptions};
use super::{place, service};
use crate::config::live::LiveConfig;
use crate::config::topology::Topology;
use crate::config::{Cluster, find};
use crate::exit::{Exit, Failure, Result};

/// A read of the topology gives up after this time.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a process checks its configuration file for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The first level at which the cluster stores a topology.
const LEVEL: Level = Level(2);

/// As [`find::cluster_and_region`], with the current topology applied.
pub fn find(globals: &crate::args::Globals) -> Result<(Cluster, Option<String>)> {
    let (file, region) = find::cluster_and_region(globals.config.as_deref(), None)?;
    Ok((current(file), region))
}

/// Applies the current topology. If the cluster does not answer in time, uses the newest one saved by a local node.
pub fn current(file: Cluster) -> Cluster {
    let client_options = ClientOptions::read_only(&file, None, FETCH_TIMEOUT)
        .map(|client_options| ClientOptions { emulated: false, ..client_options });
    match client_options.and_then(|client_options| fetch_blocking(&file, &client_options)) {
        Ok(topology) => file.with_topology(&topology),
        Err(failure) => {
            tracing::debug!(problem = failure.message(), "cannot fetch the topology; using the saved one");
            file.with_saved_topology()
        }
    }
}

/// As [`fetch`], with a client and a runtime of its own.
pub fn fetch_blocking(file: &Cluster, client_options: &ClientOptions) -> Result<Topology> {
    let mut found = Topology::default();
    let asking = place::with_client(file, client_options, async |client| {
        found = fetch(client).await?;
        Ok(Exit::Done)
    });
    service::runtime()?.block_on(asking)?;
    Ok(found)
}

/// Reads the topology within [`FETCH_TIMEOUT`].
pub async fn fetch(client: &Client) -> Result<Topology> {
    let asked = tokio::time::timeout(FETCH_TIMEOUT, latest(client, 0)).await;
    Ok(asked.map_err(|_| Failure::new(Exit::Unavailable, "no answer"))??.unwrap_or_default())
}

/// Reads the topology if its version is newer than `known`.
async fn latest(client: &Client, known: u64) -> Result<Option<Topology>> {
    let found = client.topology(known).await.map_err(client::client_failure)?;
    let parsed = found.map(|found| Topology::parse(&found)).transpose();
    parsed.map_err(|problem| Failure::new(Exit::Config, problem))
}

/// Polls the configuration file and the topology for ever, and calls `changed` after each change.
pub async fn follow(mut live: LiveConfig, client: Client, interval: Duration, mut changed: impl FnMut(&LiveConfig)) {
    let (mut asked, mut warned): (Option<Instant>, _) = (None, String::new());
    loop {
        let mut is_new = live.reload();
        // After a change of the file, fetch at once: the topology may override it.
        if is_new || asked.is_none_or(|asked| asked.elapsed() >= interval) {
            match tokio::time::timeout(interval.max(FETCH_TIMEOUT), latest(&client, live.topology().version)).await {
                Ok(Ok(Some(topology))) => is_new |= live.learn(topology),
                // Warn only once: the error persists until an operator acts.
                Ok(Err(failure)) if failure.exit == Exit::Config && failure.message() != warned => {
                    warned = failure.message();
                    tracing::warn!("{warned}");
                }
                // The next poll tries again.
                Ok(Ok(None) | Err(_)) | Err(_) => {}
            }
            asked = Some(Instant::now());
        }
        if is_new {
            changed(&live);
        }
        tokio::time::sleep(RELOAD_INTERVAL).await;
    }
}

/// Updates the topology by compare-and-swap and returns the result. `change` receives it with the file's additions, and
/// the cluster's level. It is called again after a conflict.
pub async fn change(
    client: &Client,
    file: &Cluster,
    mut change: impl FnMut(&mut Topology, Level) -> Result,
) -> Result<Topology> {
    let level = client.level(GroupId::GLOBAL).await.map_err(client::client_failure)?;
    if level < LEVEL {
        let problem = "the cluster still works as with an older program: run `globalfs upgrade finish` first";
        return Err(Failure::new(Exit::Exists, problem));
    }
    loop {
        let present = latest(client, 0).await?.unwrap_or_default();
        let mut next = present.with_file(file, level).map_err(|problem| Failure::new(Exit::Config, problem))?;
        change(&mut next, level)?;
        if next == present {
            return Ok(present);
        }
        next.version = present.version + 1;
        let document = Bytes::from(serde_json::to_vec(&next).map_err(anyhow::Error::from)?);
        let update = FsOp::SetTopology { after: present.version, document };
        match client.update(update).await.map_err(client::client_failure)? {
            Ok(_) => return Ok(next),
            Err(OpError::Errno(Errno::Exists)) => {}
            Err(OpError::Errno(Errno::NotPermitted)) => {
                return Err(Failure::new(Exit::NotPermitted, metadata::operate::Refusal::NotPermitted));
            }
            Err(error) => {
                return Err(Failure::new(Exit::Failed, format!("the cluster has refused the change: {error:?}")));
            }
        }
    }
}

/// Whether the cluster's level allows storing a topology.
pub async fn is_supported(client: &Client) -> Result<bool> {
    Ok(client.level(GroupId::GLOBAL).await.map_err(client::client_failure)? >= LEVEL)
}
