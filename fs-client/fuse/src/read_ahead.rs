//! Sets the kernel's read-ahead window. The window starts at 128 KiB, and FUSE's handshake can only lower it, so it is
//! set through sysfs.

use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// The kernel also reads this much around each page fault in a mapping, so a larger window slows scattered accesses.
const DEFAULT_BYTES: u64 = 256 << 10;

/// Sets the window of a mount whose handshake is done. Only root can, and only where sysfs is writable; any other
/// mount keeps the kernel's default.
pub fn set_read_ahead(mountpoint: &Path, chosen_bytes: Option<u64>) {
    match write_setting(mountpoint, chosen_bytes.unwrap_or(DEFAULT_BYTES)) {
        Ok(()) => {}
        Err(error) if chosen_bytes.is_some() => tracing::warn!(
            %error,
            "read_ahead= has no effect, because /sys/class/bdi cannot be written; mount as root, with a writable /sys"
        ),
        Err(error) => {
            tracing::info!(%error, "cannot raise read_ahead_kb in /sys/class/bdi; sequential reads take more requests");
        }
    }
}

fn write_setting(mountpoint: &Path, bytes: u64) -> io::Result<()> {
    // With `STATX_DONT_SYNC` the kernel sends no request to the mount, whose groups may not answer yet.
    let root = statx(CWD, mountpoint, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    let setting = format!(
        "/sys/class/bdi/{}:{}/read_ahead_kb",
        root.stx_dev_major, root.stx_dev_minor
    );
    std::fs::write(setting, bytes.div_ceil(1024).to_string())
}
