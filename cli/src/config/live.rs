//! The configuration of a process that runs: its file and what the cluster says may both change meanwhile.

use super::Cluster;
use super::topology::Topology;
use super::watched::ConfigWatcher;

/// See the module.
pub struct LiveConfig {
    file: Cluster,
    watcher: ConfigWatcher,
    topology: Topology,
}

impl LiveConfig {
    /// What a file says, which was read just now, and what the cluster has said last.
    pub fn new(file: Cluster, topology: Topology) -> LiveConfig {
        LiveConfig { watcher: ConfigWatcher::new(&file.file), file, topology }
    }

    /// As it is now.
    pub fn cluster(&self) -> Cluster {
        self.file.clone().with_topology(&self.topology)
    }

    /// What the cluster has said last.
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    /// True if the file has changed.
    pub fn reload(&mut self) -> bool {
        let Some(file) = self.watcher.changed() else { return false };
        self.file = file;
        true
    }

    /// True if that is news.
    pub fn learn(&mut self, topology: Topology) -> bool {
        let is_new = topology.version > self.topology.version;
        if is_new {
            self.topology = topology;
        }
        is_new
    }
}
