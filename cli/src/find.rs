//! Locates the configuration file for a command.
//!
//! The file may lack regions, nodes and groups that were added later. The cluster keeps its own list of those, the
//! *topology*. `cluster` returns only what the file says, and `current` also asks the nodes for the topology.

use std::path::Path;

pub use admin::init::FILE_NAME;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use daemons::launch::SYSTEM_FILE;
use fs_client::connect::topology;
use fs_fuse::mounts;

use crate::args::Globals;

/// The default data directory of `globalfs up`.
pub const DATA_DEFAULT: &str = "./globalfs-data";

/// Loads the first of these configuration files: `config` (from `--config` or `GLOBALFS_CONFIG`), that of the mount
/// that holds `path`, that of the mount that holds the current directory, the one in `DATA_DEFAULT`, and `SYSTEM_FILE`.
pub fn cluster(config: Option<&Path>, path: Option<&Path>) -> Result<Cluster> {
    cluster_and_region(config, path).map(|(cluster, _)| cluster)
}

/// As [`cluster()`], plus the mount's region if the file was found through a mount.
pub fn cluster_and_region(config: Option<&Path>, path: Option<&Path>) -> Result<(Cluster, Option<String>)> {
    if let Some(config) = config {
        return Ok((Cluster::load(config)?, None));
    }
    for place in path.into_iter().chain([Path::new(".")]) {
        if let Some((region, config)) = mounts::holding(place)?.and_then(|entry| entry.origin()) {
            return Ok((Cluster::load(&config)?, Some(region)));
        }
    }
    let default = Path::new(DATA_DEFAULT).join(FILE_NAME);
    if let Some(found) = [&default, Path::new(SYSTEM_FILE)]
        .into_iter()
        .find(|file| file.exists())
    {
        return Ok((Cluster::load(found)?, None));
    }
    Err(Failure::new(
        ErrorKind::Config,
        format!(
            "no cluster configuration found: pass --config FILE, set GLOBALFS_CONFIG, or run this command \
             inside a mount or in a directory that has {}",
            default.display()
        ),
    ))
}

/// As [`cluster_and_region`], with the current topology applied.
pub fn current(globals: &Globals) -> Result<(Cluster, Option<String>)> {
    let (file, region) = cluster_and_region(globals.config.as_deref(), None)?;
    Ok((topology::current(file), region))
}
