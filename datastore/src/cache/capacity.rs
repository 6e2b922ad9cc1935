//! The room that a disk cache may take.
//!
//! Other programs need room too, and may fill the disk at any time. Whatever its configured size, a cache therefore
//! limits itself to what leaves a fifth of the disk free. That is more than the free share at which a Kubernetes node
//! begins to evict pods. The cache looks before each write, and every second.

use std::io;
use std::path::Path;

use rustix::fs::statvfs;

/// The disk's size divided by this stays free.
const FREE_SHARE: u64 = 5;
/// A disk is crowded if less than its size divided by this is free. That is reached before a cache must stop growing.
const CROWDED_SHARE: u64 = 4;
/// A cache may have this much even on a fuller disk, if that is at most half of the room that is left.
const BYTES_MIN: u64 = 1 << 30;

/// The size of a disk, and the part that is free, in bytes.
#[derive(Clone, Copy, Debug)]
pub(super) struct Disk {
    total_bytes: u64,
    free_bytes: u64,
}

impl Disk {
    /// Measures the disk that has this folder.
    pub(super) fn of(folder: &Path) -> io::Result<Disk> {
        let disk = statvfs(folder)?;
        // Some file systems without a limit report no size.
        if disk.f_blocks == 0 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(Disk {
            total_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
        })
    }

    /// The most that a cache without a configured size takes of this disk.
    pub(super) fn default_cache_bytes(self) -> u64 {
        self.total_bytes / 2
    }

    /// Whether caches that nobody uses must give their room back.
    pub(super) fn is_crowded(self) -> bool {
        self.free_bytes < self.total_bytes / CROWDED_SHARE
    }

    /// The present capacity, in bytes, of a cache that holds `cached_bytes` on this disk.
    pub(super) fn capacity(self, cached_bytes: u64) -> u64 {
        let room = self.free_bytes.saturating_add(cached_bytes);
        let above_reserve = room.saturating_sub(self.total_bytes / FREE_SHARE);
        above_reserve.max(BYTES_MIN.min(room / 2))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_leaves_a_fifth_of_the_disk_free_and_shrinks_as_others_fill_it() {
        let capacity_mib = |free_gib: u64, cached_gib: u64| {
            Disk {
                total_bytes: 100 << 30,
                free_bytes: free_gib << 30,
            }
            .capacity(cached_gib << 30)
                >> 20
        };
        assert_eq!([capacity_mib(100, 0), capacity_mib(50, 50)], [80 << 10; 2]);
        assert_eq!(capacity_mib(10, 50), 40 << 10);
        assert_eq!(
            [capacity_mib(15, 0), capacity_mib(1, 0), capacity_mib(0, 1)],
            [1024, 512, 512]
        );
    }
}
