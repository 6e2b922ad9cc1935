//! The directory layout of an embedded cluster, which `globalfs up` runs on one machine.

use std::fs;
use std::path::{Path, PathBuf};

use admin::init::FILE_NAME;
use anyhow::Context;
use cluster::error::Result;

/// The directories of `globalfs up`.
#[derive(Clone, Debug)]
pub struct Layout {
    /// The data directory, absolute.
    pub data: PathBuf,
    /// The directory of the mount points, absolute.
    pub mounts: PathBuf,
}

impl Layout {
    /// The directories, created if missing.
    pub fn prepare(data: &Path, mounts: Option<&Path>) -> Result<Layout> {
        fs::create_dir_all(data).with_context(|| format!("data directory {}", data.display()))?;
        let data = fs::canonicalize(data).with_context(|| data.display().to_string())?;
        let mounts = match mounts {
            Some(mounts) => {
                fs::create_dir_all(mounts).with_context(|| format!("mount directory {}", mounts.display()))?;
                fs::canonicalize(mounts).with_context(|| mounts.display().to_string())?
            }
            None => data.join("mnt"),
        };
        let layout = Layout { data, mounts };
        for folder in [layout.data.join("log"), layout.run()] {
            fs::create_dir_all(&folder).with_context(|| folder.display().to_string())?;
        }
        Ok(layout)
    }

    /// `cluster.toml`.
    pub fn config(&self) -> PathBuf {
        self.data.join(FILE_NAME)
    }

    /// A process's log.
    pub fn log(&self, name: &str) -> PathBuf {
        self.data.join("log").join(format!("{name}.log"))
    }

    /// The directory of pid files.
    pub fn run(&self) -> PathBuf {
        self.data.join("run")
    }

    /// A process's pid file.
    pub fn pid_file(&self, name: &str) -> PathBuf {
        self.run().join(format!("{name}.pid"))
    }

    /// A region's mount point.
    pub fn mount_point(&self, region: &str) -> PathBuf {
        self.mounts.join(region)
    }

    /// A mount's disk cache.
    pub fn cache(&self, region: &str) -> PathBuf {
        self.data.join("cache").join(region)
    }
}
