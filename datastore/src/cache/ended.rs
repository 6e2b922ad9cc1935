//! Gives back the room of caches whose mounts have ended.
//!
//! Such a cache stays on the disk for the next mount, but no process of its own watches the disk. So the running caches
//! do that for it: while the disk is crowded, they remove its files, and only then their own.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::capacity::Disk;
use super::directory::{Directory, LOCK, Listing};

/// Removes blobs from the unused caches two levels below `root`, for as long as the disk of `own` is crowded.
pub(super) fn give_room_back(root: &Path, own: &Path) {
    if !is_crowded(own) {
        return;
    }
    let disk = device_of(own);
    for folder in entries(root).flat_map(|place| entries(&place)) {
        let is_cache = folder.join(LOCK).is_file();
        if is_cache && folder != own && device_of(&folder) == disk {
            empty_while_crowded(&Directory(folder));
        }
    }
}

fn empty_while_crowded(directory: &Directory) {
    // A running cache holds this lock.
    let Ok(lock) = directory.lock_file() else { return };
    if lock.acquire().is_err() {
        return;
    }

    for shard in directory.shards() {
        if !is_crowded(&directory.0) {
            return;
        }
        let mut listing = Listing::default();
        directory.scan(shard, &mut listing);
        let mut parts = listing.blocks;
        parts.extend(listing.blobs.into_iter().map(|(_, part)| part));
        directory.unlink(&parts);
        // The next look then has nothing to list.
        directory.remove_empty_shard(shard);
    }
}

fn is_crowded(folder: &Path) -> bool {
    Disk::of(folder).is_ok_and(Disk::is_crowded)
}

fn device_of(folder: &Path) -> Option<u64> {
    Some(fs::metadata(folder).ok()?.dev())
}

fn entries(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten();
    entries.map_while(Result::ok).map(|entry| entry.path())
}
