//! `globalfs csi`: the storage driver for Kubernetes.

use std::path::PathBuf;

use clap::Args;
use cluster::error::Result;
use daemons::csi::{self, Plan};

use super::service;
use crate::exit::Exit;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs csi --endpoint unix:///csi/csi.sock --mount /var/lib/globalfs-csi/mount --node-id worker-1

The manifests in packaging/kubernetes start the driver and its mount. A volume's ID is its path in the file \
system.")]
pub struct CsiArgs {
    /// The socket to listen on
    #[arg(long, value_name = "unix://PATH", env = "CSI_ENDPOINT", hide_env_values = true)]
    endpoint: String,
    /// The directory at which GlobalFS is or will be mounted
    #[arg(long, value_name = "DIR")]
    mount: PathBuf,
    /// This machine's name in Kubernetes [default: its host name]
    #[arg(long, value_name = "NAME")]
    node_id: Option<String>,
    /// Serve nothing, and only check that the mount answers
    #[arg(long)]
    check: bool,
}

/// Serves until a signal arrives.
pub fn run(args: &CsiArgs) -> Result<Exit> {
    if args.check {
        return csi::check(&args.mount, &service::program()).map(|()| Exit::Done);
    }
    let plan = Plan {
        endpoint: args.endpoint.clone(),
        mount: args.mount.clone(),
        node_id: args.node_id.clone(),
    };
    csi::run(&plan, &service::program())?;
    Ok(Exit::Done)
}
