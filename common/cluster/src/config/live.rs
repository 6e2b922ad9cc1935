//! The configuration of a running process: both the file and the topology can change.
//!
//! The file is this machine's `cluster.toml`. The *topology* is the cluster's own list of its regions, buckets, nodes
//! and groups, which the process learns from the cluster and applies on top of the file.

use super::Cluster;
use super::topology::Topology;
use super::watched::ConfigWatcher;

/// The latest valid file and the newest known topology.
pub struct LiveConfig {
    file: Cluster,
    watcher: ConfigWatcher,
    topology: Topology,
}

impl LiveConfig {
    /// Starts from a freshly read file and the last known topology.
    pub fn new(file: Cluster, topology: Topology) -> LiveConfig {
        LiveConfig {
            watcher: ConfigWatcher::new(&file.file),
            file,
            topology,
        }
    }

    /// The file with the topology applied.
    pub fn cluster(&self) -> Cluster {
        self.file.clone().with_topology(&self.topology)
    }

    /// The newest known topology.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// Reloads the file if it has changed. Returns whether it did.
    pub fn reload(&mut self) -> bool {
        let Some(file) = self.watcher.changed() else {
            return false;
        };
        self.file = file;
        true
    }

    /// Adopts the topology if it is newer. Returns whether it did.
    pub fn learn(&mut self, topology: Topology) -> bool {
        let is_new = topology.rank() > self.topology.rank();
        if is_new {
            // Save the nodes' addresses, so that this machine still finds the cluster once those in its file are gone.
            super::contacts::save(&self.file, &topology);
            self.topology = topology;
        }
        is_new
    }
}
