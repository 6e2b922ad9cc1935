//! `globalfs replicate`: a replicator that hosts no replica, and so asks the groups for their backlogs.

use std::time::Duration;

use clap::Args;
use cluster::config::live::LiveConfig;
use cluster::config::topology::Topology;
use cluster::config::{Cluster, REPLICATE_MIN};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::units::ByteSize;
use fs_client::connect::{self, ClientOptions, topology};
use maintenance::replicator::Replicator;
use serde_json::json;
use tokio::sync::watch;

use super::service::{self, Parent};
use crate::args::Globals;
use crate::exit::Exit;
use crate::find;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A group that takes longer is asked again in the next round.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs replicate --region ap
  globalfs replicate --region ap --rate 500MiB

Every node is a replicator, too. Start more where the nodes' machines are too slow, or lack a bucket's credentials. \
Stopping or killing one loses nothing. `globalfs data status` shows the progress.")]
pub struct ReplicateArgs {
    /// The region of this machine, whose bucket gets the copies
    #[arg(long, env = "GLOBALFS_REGION", hide_env_values = true)]
    region: String,
    /// Most bytes per second
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = rate)]
    rate: ByteSize,
    /// Name of the client certificate to use [default: the region's name]
    #[arg(long, value_name = "NAME", env = "GLOBALFS_IDENTITY", hide_env_values = true)]
    identity: Option<String>,
    #[command(flatten)]
    parent: Parent,
}

/// Parses a replicator's bytes per second.
pub fn rate(text: &str) -> std::result::Result<ByteSize, String> {
    let rate = text.parse::<ByteSize>().map_err(|error| error.to_string())?;
    if rate.0 < REPLICATE_MIN.0 { Err(format!("at least {REPLICATE_MIN} per second are required")) } else { Ok(rate) }
}

/// Copies until a signal arrives.
pub fn run(globals: &Globals, args: &ReplicateArgs) -> Result<Exit> {
    args.parent.bind()?;
    let file = find::cluster(globals.config.as_deref(), None)?;
    let cluster = topology::current(file.clone());
    let client_options = ClientOptions {
        identity: args.identity.clone().unwrap_or_else(|| args.region.clone()),
        label: format!("replicator, pid {}", std::process::id()),
        ..ClientOptions::tool(&cluster, Some(&args.region), cluster.timeouts.deadline)?
    };
    process::runtime()?.block_on(async {
        let mut signals = process::signals()?;
        connect::open_bucket(&cluster, cluster.region(&args.region)?).await?;
        let serving = start(file, cluster, client_options, args.rate)?;
        service::announce(&json!({ "replicator": args.region, "pid": std::process::id() }));
        tokio::select! {
            () = serving => Err(Failure::new(ErrorKind::Other, "the replicator has stopped; please report this bug")),
            _ = signals.recv() => Ok(Exit::Done),
        }
    })
}

/// A replicator for the region of `client_options`, which works while the result is polled. Needs a runtime.
pub fn start(
    file: Cluster,
    cluster: Cluster,
    client_options: ClientOptions,
    rate: ByteSize,
) -> Result<impl Future<Output = ()> + Send + use<>> {
    let client = connect::connect(&cluster, &client_options)?;
    let replicator = Replicator::new(client_options, rate);
    let (changes, present) = watch::channel(cluster);
    let changed = move |live: &LiveConfig| _ = changes.send(live.cluster());
    let following =
        topology::follow(LiveConfig::new(file, Topology::default()), client.clone(), POLL_INTERVAL, changed);
    let polling = async move {
        loop {
            let cluster = present.borrow().clone();
            let polls = cluster.groups.iter().map(|group| async {
                if let Ok(Ok(Some(status))) = tokio::time::timeout(POLL_TIMEOUT, client.copies(group.id)).await {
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
