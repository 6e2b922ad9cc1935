//! Restores a path whose directory is gone too, together with the directories that lead to it.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use fs_client::{Bytes, Client, Errno, Error};

/// The first directory on the way to `path` that does not exist, and the names from there to `path`.
pub(super) async fn first_missing<'a>(client: &Client, path: &'a Path) -> Option<(&'a Path, Vec<Bytes>)> {
    let mut missing = None;
    for dir in path.ancestors().skip(1) {
        match client.stat_bytes(dir.as_os_str().as_bytes()).await {
            Err(Error::Posix(Errno::ENOENT)) => missing = Some(dir),
            _ => break,
        }
    }
    let below = path.strip_prefix(missing?).ok()?.iter().map(|name| Bytes::copy_from_slice(name.as_bytes()));
    Some((missing?, below.collect()))
}
