//! `globalfs replicate`: runs a *replicator*, which copies blobs from other regions' buckets into that of its own
//! region. Unlike a node's replicator, this process hosts no replica, so it asks the groups which copies are pending.

use clap::Args;
use cluster::config::REPLICATE_MIN;
use cluster::error::Result;
use cluster::units::ByteSize;
use daemons::replicate::{self, Plan};

use super::service::{self, Parent};
use crate::args::Globals;
use crate::exit::Exit;
use crate::find;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs replicate --region ap
  globalfs replicate --region ap --rate 500MiB

Every node runs a replicator. Start more if the nodes' machines are too slow or lack a bucket's credentials. Stopping \
or killing a replicator loses no data. `globalfs data status` shows the progress.")]
pub struct ReplicateArgs {
    /// The region of this machine, whose bucket receives the copies
    #[arg(long, env = "GLOBALFS_REGION", hide_env_values = true)]
    region: String,
    /// Maximum bytes per second
    #[arg(long, value_name = "SIZE", default_value = "64MiB", value_parser = rate)]
    rate: ByteSize,
    /// Name of the client certificate to use [default: a joined machine's, else the region's]
    #[arg(long, value_name = "NAME", env = "GLOBALFS_IDENTITY", hide_env_values = true)]
    identity: Option<String>,
    #[command(flatten)]
    parent: Parent,
}

/// Parses a replicator's bytes per second.
pub fn rate(text: &str) -> std::result::Result<ByteSize, String> {
    let rate = text.parse::<ByteSize>().map_err(|error| error.to_string())?;
    if rate.0 < REPLICATE_MIN.0 {
        Err(format!("the rate must be at least {REPLICATE_MIN} per second"))
    } else {
        Ok(rate)
    }
}

/// Copies until a signal arrives.
pub fn run(globals: &Globals, args: &ReplicateArgs) -> Result<Exit> {
    // If `--die-with` is given, this process ends with its parent.
    args.parent.bind()?;
    let file = find::cluster(globals.config.as_deref(), None)?;
    let plan = Plan {
        file,
        region: args.region.clone(),
        identity: args.identity.clone(),
        rate: args.rate,
    };
    replicate::run(plan, &service::program())?;
    Ok(Exit::Done)
}
