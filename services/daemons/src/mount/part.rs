//! The options that mount only a part of the volume.
//!
//! `subvolume=` names a directory tree that has its own totals and quota, and `subdir=` names any directory. The chosen
//! directory becomes the mount's *top*, which appears at the mount point.

use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use fs_client::connect::path_failure;
use fs_client::{Client, Errno};

/// The directory that a mount shows. The default is the volume's root.
#[derive(Debug, Default)]
pub struct Part {
    /// The path of a subvolume's root.
    pub subvolume: Option<String>,
    /// A path below that, or below the volume's root.
    pub subdir: Option<String>,
}

impl Part {
    /// Makes the directory the top of the client's mount.
    pub(super) async fn select(&self, client: &Client) -> Result {
        let (mut path, mut top) = (String::new(), None);
        for (option, value) in [("subvolume", &self.subvolume), ("subdir", &self.subdir)] {
            let Some(value) = value else { continue };
            path = format!("{}/{}", path.trim_end_matches('/'), value.trim_matches('/'));
            // A process that takes over a running mount inherits the top. It must not look up the path, because the
            // directory may have moved since the mount began.
            if client.fs().handover().is_successor() {
                continue;
            }
            let refuse = |kind, problem| Err(Failure::new(kind, format!("{option}: {} {problem}", plain(&path))));
            top = match client.fs().find_directory(&path).await {
                Ok(dir) if option == "subdir" || dir.is_subvolume_root() => Some(dir),
                Ok(_) => {
                    return refuse(
                        ErrorKind::InvalidInput,
                        "is not a subvolume: use subdir= for other directories",
                    );
                }
                Err(Errno::ENOENT | Errno::ENOTDIR | Errno::EINVAL) => {
                    return refuse(
                        ErrorKind::InvalidInput,
                        "is no directory in the volume: create it, or give a path without `..` and symbolic links",
                    );
                }
                Err(Errno::EACCES) => {
                    return refuse(
                        ErrorKind::NotPermitted,
                        "is not one of the tenant's directories: ask the cluster's operator",
                    );
                }
                Err(errno) => return Err(path_failure(&path, errno.into())),
            };
        }
        if !path.is_empty() {
            client.fs().set_top(&path, top.as_deref());
        }
        Ok(())
    }
}
