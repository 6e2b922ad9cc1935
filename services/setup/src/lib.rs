//! How a cluster runs itself, and how machines get into it by `globalfs setup`, `token` and `join`.
//!
//! Adding a machine takes many steps, and a command can be interrupted at any of them. So a command only writes its
//! machine's directory and the [roster](cluster::config::roster). The [`Autopilot`] on the servers does the rest, and
//! an interrupted command leaves nothing undone in the cluster.
//!
//! - The *topology* is the cluster's description of its regions, nodes and groups. The group `global` stores it.
//! - The *roster* is the part of the topology that lists the accepted machines and tokens, by the ids of their keys.
//! - A *server* runs a node and has all of the cluster's keys. A *client* only mounts, and has the buckets' keys.
//! - A *secret* is a versioned file of keys that machines pass to each other.
//! - A *chore* is work that the roster records for the servers to do.
//!
//! A `Cluster` named `file` is a machine's `cluster.toml` alone, without the topology applied to it.

mod admission;
mod autopilot;
mod candidate;
mod checks;
mod chores;
mod demand;
mod expiry;
mod files;
pub mod first_roster;
pub mod found;
pub mod import;
pub mod join;
pub mod new_address;
mod old_replicas;
mod reception;
pub mod recovery;
mod recovery_keys;
pub mod rehearsal;
pub mod rotation;
pub mod secrets;
pub mod token;
mod waiting;

use std::time::{Duration, UNIX_EPOCH};

use cluster::config::Cluster;
use cluster::config::topology::Topology;
use cluster::error::Result;
use fs_client::connect::{ClientOptions, client_failure, topology, with_client};
use fs_client::{Client, GroupId};

pub use autopilot::Autopilot;
pub use checks::Site;
pub use files::STARTING;
pub use reception::Reception;
pub use waiting::{await_defaults, await_history_and_rule, await_layout};

/// How long a request to the cluster may wait.
const DEADLINE: Duration = Duration::from_secs(10);

fn since_epoch() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Runs `work` with this server's certificate as an operator.
async fn as_operator<T>(cluster: &Cluster, work: impl AsyncFnOnce(&Client) -> Result<T>) -> Result<T> {
    let options = ClientOptions::tool(cluster, None, DEADLINE)?;
    with_client(cluster, &options, work).await
}

/// The topology as a quorum of `global` has it. Unlike `topology::fetch` alone, this waits long enough if the first
/// server that it asks is dead.
async fn agreed_topology(client: &Client) -> Result<Topology> {
    client.catch_up_with(GroupId::GLOBAL).await.map_err(client_failure)?;
    topology::fetch(client).await
}
