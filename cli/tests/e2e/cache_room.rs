//! Disk caches give their room back when others fill the disk.

use std::fs;
use std::path::{Path, PathBuf};

use datastore::{BlobId, BlobRef, Cache, CacheConfig};
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};
use tempfile::TempDir;

use crate::common::cluster::eventually;

const MIB: usize = 1 << 20;

/// A file system of 100 MiB.
struct Disk(TempDir);

impl Disk {
    fn new() -> Disk {
        let point = tempfile::tempdir().unwrap();
        mount("disk", point.path(), "tmpfs", MountFlags::empty(), c"size=100m").unwrap();
        Disk(point)
    }

    fn caches(&self) -> PathBuf {
        self.0.path().join("caches")
    }

    /// A cache of a fixed size that the disk could never hold, with this many blobs of 1 MiB.
    fn cache(&self, name: &str, blobs: u64) -> Cache {
        let cache = Cache::open(CacheConfig::new(self.caches().join(name))).unwrap();
        let data = vec![1; MIB];
        for sequence in 0..blobs {
            let id = BlobId {
                origin: 0,
                writer: 1,
                sequence,
            };
            cache.insert(&BlobRef::of(id, &data).unwrap(), &data).unwrap();
        }
        cache
    }

    fn fill(&self, name: &str, mebibytes: usize) {
        fs::write(self.0.path().join(name), vec![1; mebibytes * MIB]).unwrap();
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = unmount(self.0.path(), UnmountFlags::DETACH);
    }
}

fn blobs_in(folder: &Path) -> usize {
    let shards = fs::read_dir(folder).unwrap().map(|shard| shard.unwrap().path());
    shards.filter_map(|shard| Some(fs::read_dir(shard).ok()?.count())).sum()
}

#[test]
fn idle_cache_of_a_fixed_size_shrinks_when_another_program_fills_the_disk() {
    let disk = Disk::new();
    let cache = disk.cache("us/0", 40);
    cache.watch_disk(None).unwrap();
    assert_eq!(blobs_in(cache.folder()), 40);

    disk.fill("other", 56);
    eventually("the cache to shrink", || (blobs_in(cache.folder()) <= 24).then_some(()));
    assert!(blobs_in(cache.folder()) >= 20, "it keeps what fits");
}

#[test]
fn cache_of_an_ended_mount_gives_room_back_first_and_that_of_a_running_one_is_left_alone() {
    let disk = Disk::new();
    let ended = disk.cache("eu/0", 20).folder().to_owned();
    fs::write(ended.join("notes"), "not a blob").unwrap();
    let unwatched = disk.cache("us/1", 20);
    let cache = disk.cache("us/0", 20);
    cache.watch_disk(Some(disk.caches())).unwrap();

    disk.fill("other", 30);
    eventually("the ended cache to shrink", || (blobs_in(&ended) <= 5).then_some(()));
    assert_eq!(blobs_in(cache.folder()), 20);
    assert_eq!(blobs_in(unwatched.folder()), 20);
    assert!(ended.join("notes").exists());
}
