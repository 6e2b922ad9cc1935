//! The disk cache of a mount without `cache_dir=`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use datastore::{Cache, CacheConfig};
use rustix::fs::StatFs;

/// Mounts of one user, cluster and region that get a cache at the same time. Each has a folder of its own.
const FOLDERS_MAX: usize = 8;
/// The statfs(2) types of FUSE, NFS, SMB, SMB2, Ceph and tmpfs. A cache there saves nothing or takes memory, and one
/// inside a GlobalFS mount could wait for itself.
const NOT_DISKS: [u32; 6] = [0x6573_5546, 0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0102_1994];
/// The statfs(2) type of a container's own files.
const OVERLAY: u32 = 0x794c_7630;

/// The folder that holds all of this user's caches, if the user has a home.
pub fn root() -> Option<PathBuf> {
    let caches = if rustix::process::geteuid().is_root() {
        PathBuf::from("/var/cache")
    } else {
        let absolute = |name| {
            std::env::var_os(name)
                .map(PathBuf::from)
                .filter(|path| path.is_absolute())
        };
        absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")))?
    };
    Some(caches.join("globalfs/blobs"))
}

/// The folder that holds this user's caches for a cluster and region.
pub fn place(cluster: &str, region: &str) -> Option<PathBuf> {
    Some(root()?.join(format!("{region}@{cluster}").replace('/', "_")))
}

/// Whether a cache without a configured size may take half of its disk. Among a container's own files it may not, because
/// those often have a smaller limit than their disk shows.
pub fn may_take_half_of_disk(folder: &Path) -> bool {
    file_system_of(folder).is_some_and(|disk| is_local_disk(&disk) && disk.f_type as u32 != OVERLAY)
}

/// Opens the first cache below the configured folder that no other mount uses.
pub fn open(config: &CacheConfig) -> anyhow::Result<Cache> {
    let place = &config.folder;
    let disk = file_system_of(place).context("cannot determine the directory's file system")?;
    if !is_local_disk(&disk) {
        bail!("the directory is not on a local disk");
    }

    let open = |number: usize| {
        Cache::open(CacheConfig {
            folder: place.join(number.to_string()),
            ..config.clone()
        })
    };
    Ok((1..FOLDERS_MAX).fold(open(0), |opened, number| opened.or_else(|_| open(number)))?)
}

/// The folder need not exist yet.
fn file_system_of(folder: &Path) -> Option<StatFs> {
    std::path::absolute(folder)
        .ok()?
        .ancestors()
        .find_map(|folder| rustix::fs::statfs(folder).ok())
}

fn is_local_disk(disk: &StatFs) -> bool {
    !NOT_DISKS.contains(&(disk.f_type as u32))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn cache_in_memory_does_not_take_half_of_it() {
        assert!(!may_take_half_of_disk(Path::new("/dev/shm/new/cache")));
    }

    #[test]
    fn each_mount_gets_a_folder_of_its_own_and_a_free_one_is_used_again() {
        // Beside the test's program, because the temporary directory may be in memory.
        let folder = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let place = folder.path().join("new");
        let config = CacheConfig::new(&place);
        let mut caches: Vec<Cache> = (0..FOLDERS_MAX).map(|_| open(&config).unwrap()).collect();
        assert!(format!("{:#}", open(&config).unwrap_err()).contains("another process is using"));
        caches.remove(3);
        open(&config).unwrap();
        assert_eq!(std::fs::read_dir(&place).unwrap().count(), FOLDERS_MAX);
    }
}
