//! A replicator that hosts no replica, and so asks the groups for their backlogs.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::config::live::LiveConfig;
use cluster::config::topology::Topology;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::units::ByteSize;
use fs_client::connect::{self, ClientOptions, topology};
use maintenance::replicator::Replicator;
use serde_json::json;
use tokio::sync::watch;

use crate::program::Program;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A group that takes longer is asked again in the next round.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The settings of a replicator process.
pub struct Plan {
    /// The cluster as `cluster.toml` describes it.
    pub file: Cluster,
    /// The region whose bucket receives the copies.
    pub region: String,
    /// The name of the client certificate; by default the region's name.
    pub identity: Option<String>,
    /// The maximum number of bytes per second.
    pub rate: ByteSize,
}

/// Copies until a signal arrives.
pub fn run(plan: Plan, program: &Program) -> Result {
    let file = plan.file;
    let cluster = topology::current(file.clone());
    let client_options = ClientOptions {
        identity: plan
            .identity
            .clone()
            .unwrap_or_else(|| cluster.program_identity(&plan.region)),
        label: format!("replicator, pid {}", std::process::id()),
        ..ClientOptions::tool(&cluster, Some(&plan.region), cluster.timeouts.deadline)?
    };
    process::runtime()?.block_on(async {
        let mut signals = process::signals()?;
        connect::open_bucket(&cluster, cluster.region(&plan.region)?).await?;
        let serving = start(file, cluster, client_options, plan.rate)?;
        program.announce(&json!({ "replicator": plan.region, "pid": std::process::id() }));
        tokio::select! {
            () = serving => Err(Failure::new(ErrorKind::Other, "the replicator has stopped; please report this bug")),
            _ = signals.recv() => Ok(()),
        }
    })
}

/// A replicator for the region of `client_options`, which works while the result is polled. Needs a runtime.
pub(crate) fn start(
    file: Cluster,
    cluster: Cluster,
    client_options: ClientOptions,
    rate: ByteSize,
) -> Result<impl Future<Output = ()> + Send + use<>> {
    let client = connect::connect(&cluster, &client_options)?;
    let replicator = Replicator::new(client_options, rate);
    let (changes, present) = watch::channel(cluster);
    let changed = move |live: &LiveConfig| _ = changes.send(live.cluster());
    let following = topology::follow(
        LiveConfig::new(file, Topology::default()),
        client.clone(),
        POLL_INTERVAL,
        changed,
    );
    let polling = async move {
        loop {
            let cluster = present.borrow().clone();
            let polls = cluster.groups.iter().map(|group| async {
                if let Ok(Ok(status)) = tokio::time::timeout(POLL_TIMEOUT, client.copies(group.id)).await {
                    // `false`: this replicator does not stand in for other regions that have none at work.
                    replicator.consider(&cluster, group.id, &status, false);
                }
            });
            futures::future::join_all(polls.collect::<Vec<_>>()).await;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    Ok(async {
        tokio::select! {
            () = following => {}
            () = polling => {}
        }
    })
}
