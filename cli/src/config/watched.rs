//! The configuration's file, looked at while a process runs: nodes and regions that are added to it are known without a restart.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::Cluster;

/// See the module.
pub struct ConfigWatcher {
    file: PathBuf,
    seen: Option<SystemTime>,
}

impl ConfigWatcher {
    /// As it is now, it has been read already.
    pub fn new(file: &Path) -> ConfigWatcher {
        ConfigWatcher { file: file.into(), seen: modified(file) }
    }

    /// As it is now, if it was written since the last call and makes sense.
    pub fn changed(&mut self) -> Option<Cluster> {
        let now = modified(&self.file);
        if now == self.seen || now.is_none() {
            return None;
        }
        self.seen = now;
        match Cluster::load(&self.file) {
            Ok(cluster) => Some(cluster),
            Err(failure) => {
                tracing::warn!(problem = failure.message(), "the configuration has changed, and makes no sense");
                None
            }
        }
    }
}

fn modified(file: &Path) -> Option<SystemTime> {
    std::fs::metadata(file).and_then(|metadata| metadata.modified()).ok()
}
