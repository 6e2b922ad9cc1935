//! Helps to restore a path whose parent directory is gone too: finds the directories that must be restored with it.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use fs_client::{Bytes, Client, Errno, Error};

/// The topmost missing directory above `path`, and the names from there to `path`. `None` if the parent is not known to
/// be missing.
pub(super) async fn first_missing<'a>(client: &Client, path: &'a Path) -> Option<(&'a Path, Vec<Bytes>)> {
    let mut missing = None;
    for dir in path.ancestors().skip(1) {
        match client.stat_bytes(dir.as_os_str().as_bytes()).await {
            Err(Error::Posix(Errno::ENOENT)) => missing = Some(dir),
            _ => break,
        }
    }
    let below = path
        .strip_prefix(missing?)
        .ok()?
        .iter()
        .map(|name| Bytes::copy_from_slice(name.as_bytes()));
    Some((missing?, below.collect()))
}
