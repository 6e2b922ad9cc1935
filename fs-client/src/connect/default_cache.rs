//! The disk cache of a mount without `cache_dir=`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use datastore::{Cache, CacheConfig};

/// Mounts of one user, cluster and region that get a cache at the same time. Each has a folder of its own.
const FOLDERS_MAX: usize = 8;
/// The statfs(2) types of FUSE, NFS, SMB, SMB2, Ceph and tmpfs. A cache there saves nothing or takes memory, and one
/// inside a GlobalFS mount could wait for itself.
const NOT_DISKS: [u32; 6] = [0x6573_5546, 0x6969, 0xff53_4d42, 0xfe53_4d42, 0x00c3_6400, 0x0102_1994];

/// The folder that holds this user's caches for a cluster and region, if the user has a home.
pub fn place(cluster: &str, region: &str) -> Option<PathBuf> {
    let root = if rustix::process::geteuid().is_root() {
        PathBuf::from("/var/cache")
    } else {
        let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
        absolute("XDG_CACHE_HOME").or_else(|| Some(absolute("HOME")?.join(".cache")))?
    };
    Some(root.join("globalfs/blobs").join(format!("{region}@{cluster}").replace('/', "_")))
}

/// Opens the first cache in `place` that no other mount uses. It takes at most half of the disk's free space.
pub fn open(place: &Path, bytes_max: u64) -> anyhow::Result<Cache> {
    let disk = place.ancestors().find_map(|folder| rustix::fs::statfs(folder).ok()).context(
        "cannot determine the \
     directory's file system",
    )?;
    if NOT_DISKS.contains(&(disk.f_type as u32)) {
        bail!("the directory is not on a local disk");
    }
    let bytes_max = bytes_max.min(disk.f_bavail.saturating_mul(disk.f_bsize as u64) / 2);
    let open =
        |number: usize| Cache::open(CacheConfig { bytes_max, ..CacheConfig::new(place.join(number.to_string())) });
    Ok((1..FOLDERS_MAX).fold(open(0), |opened, number| opened.or_else(|_| open(number)))?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn each_mount_gets_a_folder_of_its_own_and_a_free_one_is_used_again() {
        // Beside the test's program, because the temporary directory may be in memory.
        let folder = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
        let place = folder.path().join("new");
        let mut caches: Vec<Cache> = (0..FOLDERS_MAX).map(|_| open(&place, 1 << 20).unwrap()).collect();
        assert!(format!("{:#}", open(&place, 1 << 20).unwrap_err()).contains("another process is using"));
        caches.remove(3);
        open(&place, 1 << 20).unwrap();
        assert_eq!(std::fs::read_dir(&place).unwrap().count(), FOLDERS_MAX);
    }
}
