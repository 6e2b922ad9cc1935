//! Watches the configuration file, so that added nodes and regions need no restart.

use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::Cluster;

/// Detects changes of the file by its modification time.
pub struct ConfigWatcher {
    file: PathBuf,
    seen: Option<SystemTime>,
}

impl ConfigWatcher {
    /// Treats the file's current content as already read.
    pub fn new(file: &Path) -> ConfigWatcher {
        ConfigWatcher {
            file: file.into(),
            seen: modified(file),
        }
    }

    /// Returns the new configuration if the file has changed since the last call and is valid.
    pub fn changed(&mut self) -> Option<Cluster> {
        let now = modified(&self.file);
        if now == self.seen || now.is_none() {
            return None;
        }
        self.seen = now;
        match Cluster::load(&self.file) {
            Ok(cluster) => Some(cluster),
            Err(failure) => {
                tracing::warn!(
                    problem = failure.message(),
                    "the changed configuration is invalid; keeping the old one until the file is fixed"
                );
                None
            }
        }
    }
}

fn modified(file: &Path) -> Option<SystemTime> {
    std::fs::metadata(file).and_then(|metadata| metadata.modified()).ok()
}
