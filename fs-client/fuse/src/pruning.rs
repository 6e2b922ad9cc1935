//! Keeps the inode table within its share of the mount's memory, by having the kernel forget inodes.
//!
//! The table needs an entry for each inode that the kernel knows. `FUSE_NOTIFY_PRUNE` drops only inodes that nothing
//! uses. Open files, working directories, mount points and the directories above them stay, which invalidating their
//! names would not ensure. So a kernel without that notification is not asked to forget at all.

use std::sync::Arc;

use fs_client::fs::Fs;

use crate::device::Device;

/// Inodes per notification.
const BATCH_MAX: usize = 1024;

/// Starts the thread, which ends with the file system. Evicting an inode may wait for a request to this mount, so no
/// thread that answers requests can do it.
pub fn start(fs: &Arc<Fs>, device: Device, bytes_max: usize) -> std::io::Result<()> {
    // An empty request tests whether the kernel knows the notification.
    if let Err(error) = device.prune(&[]) {
        tracing::info!(%error, "this kernel cannot evict inodes on request, so `memory=` does not limit the inode table");
        return Ok(());
    }
    // `growth` yields each time the table has grown by a step. The *surplus* is the least recently used inodes that
    // must go for the table to stay within `bytes_max`.
    let (growth, fs) = (fs.table().watch_growth(bytes_max), Arc::downgrade(fs));
    let run = move || {
        for () in growth {
            let Some(surplus) = fs.upgrade().map(|fs| fs.table().take_surplus(bytes_max)) else {
                return;
            };
            if let Err(error) = surplus.chunks(BATCH_MAX).try_for_each(|numbers| device.prune(numbers)) {
                tracing::debug!(%error, "asking the kernel to evict inodes failed");
            }
        }
    };
    std::thread::Builder::new()
        .name("fuse-prune".into())
        .spawn(run)
        .map(|_| ())
}
