//! Resolves the path argument of a command.
//!
//! A path below a mount point is translated into a path in the volume, and also selects that mount's cluster and
//! region. Any other path must be absolute, and is taken as a path in the volume.
//!
//! A command uses a client of its own, which may read a replica that lags behind the mount. `Target::await_seen` waits
//! for that replica.

use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::paths;
use fs_client::connect::topology;
use fs_client::{Client, Errno, Error};
use fs_fuse::mounts;
use tokio::time::Instant;

use crate::args::Globals;
use crate::find;

/// How long to wait for a path just created in a mount to reach the replica that this tool reads.
const CATCH_UP: Duration = Duration::from_secs(5);

const CATCH_UP_PAUSE: Duration = Duration::from_millis(50);

/// A path argument, resolved to a cluster and a path in its volume.
pub struct Target {
    /// The cluster that holds the path.
    pub cluster: Cluster,
    /// The region of the mount through which the cluster was found: the one with the path or the current directory.
    pub region: Option<String>,
    /// The path in the volume, converted to UTF-8 with loss if necessary.
    pub path: String,
    /// The mount point, if the path is in a mount.
    pub mount: Option<PathBuf>,
    /// The path in the volume byte by byte, with a slash at its end if the argument has one.
    pub as_meant: PathBuf,
    /// The path existed in the mount when it was resolved.
    seen_in_mount: bool,
}

impl Target {
    /// Resolves a path in a mount, following symbolic links as the kernel does, or else an absolute path in the volume.
    /// Fails if the path in the volume is not UTF-8.
    pub fn find(globals: &Globals, path: &Path) -> Result<Target> {
        let target = Target::find_any(globals, path)?;
        match target.as_meant.to_str() {
            Some(_) => Ok(target),
            None => Err(Failure::new(
                ErrorKind::InvalidInput,
                format!("{:?} is not UTF-8: name a directory above it", target.as_meant),
            )),
        }
    }

    /// As [`Target::find`], also for a path that is not UTF-8. Then only `as_meant` is exact.
    pub fn find_any(globals: &Globals, path: &Path) -> Result<Target> {
        // `false`: a symbolic link as the last component is not followed, unless the path ends in `/` or `/.`.
        let real = paths::resolve(path, false).or_kind_with(ErrorKind::InvalidInput, || path.display().to_string())?;
        if let Some(entry) = mounts::holding_resolved(&real)? {
            let (region, config) = entry.origin().ok_or_else(|| {
                Failure::new(
                    ErrorKind::Config,
                    "the mount that holds this path does not record its configuration file",
                )
            })?;

            // `GLOBALFS_CONFIG` may name another cluster in which the same path exists.
            let recorded = fs::canonicalize(&config).ok();
            let is_other = |given: &Path| recorded.is_some() && fs::canonicalize(given).ok() != recorded;
            if let Some(given) = globals.config.as_deref().filter(|given| is_other(given)) {
                let problem = format!(
                    "{} is in a mount of {}, but --config or GLOBALFS_CONFIG names {}: omit that setting, or give a \
                     path in the volume",
                    path.display(),
                    config.display(),
                    given.display()
                );
                return Err(Failure::new(ErrorKind::InvalidInput, problem));
            }

            let cluster = topology::current(Cluster::load(globals.config.as_deref().unwrap_or(&config))?);
            let seen_in_mount = real.symlink_metadata().is_ok();
            let inside = mounts::any_volume_path(&entry, &real)?;
            return Ok(Target {
                cluster,
                region: Some(region),
                path: inside.to_string_lossy().into(),
                mount: Some(entry.point),
                as_meant: if paths::names_directory(path) {
                    inside.join("")
                } else {
                    inside
                },
                seen_in_mount,
            });
        }

        if !path.is_absolute() {
            let problem = format!(
                "{} is neither in a mount nor an absolute path in the volume",
                path.display()
            );
            return Err(Failure::new(ErrorKind::InvalidInput, problem));
        }
        let (cluster, region) = find::current(globals)?;
        Ok(Target {
            cluster,
            region,
            path: path.to_string_lossy().into(),
            mount: None,
            as_meant: path.into(),
            seen_in_mount: false,
        })
    }

    /// If the mount shows the path, waits up to [`CATCH_UP`] until this client sees it too.
    pub async fn await_seen(&self, client: &Client) {
        if !self.seen_in_mount {
            return;
        }
        let until = Instant::now() + CATCH_UP;
        while let Err(Error::Posix(Errno::ENOENT)) = client.stat_bytes(self.as_meant.as_os_str().as_bytes()).await {
            if Instant::now() >= until {
                return;
            }
            tokio::time::sleep(CATCH_UP_PAUSE).await;
        }
    }
}
