//! Provides the client for a *tool*: a command that does one job and exits, as opposed to a daemon.

use cluster::config::Cluster;
use cluster::error::Result;
use fs_client::Client;
use fs_client::connect::{self, ClientOptions, topology};

use crate::exit::Exit;
use crate::output::tell;

/// As [`with_any_client`], for a command that tenants may not use.
pub async fn with_client(
    cluster: &Cluster,
    client_options: &ClientOptions,
    work: impl AsyncFnOnce(&Client) -> Result<Exit>,
) -> Result<Exit> {
    connect::refuse_tenant(cluster)?;
    with_any_client(cluster, client_options, work).await
}

/// As [`connect::with_any_client`], and warns if the result rests on a topology that may be outdated.
pub async fn with_any_client(
    cluster: &Cluster,
    client_options: &ClientOptions,
    work: impl AsyncFnOnce(&Client) -> Result<Exit>,
) -> Result<Exit> {
    let done = connect::with_any_client(cluster, client_options, work).await;
    // A command that has reached no node says so itself.
    if cluster.is_topology_unknown && done.as_ref().is_ok_and(|exit| *exit != Exit::Unavailable) {
        tell!("globalfs: {}", topology::unknown(cluster));
    }
    done
}
