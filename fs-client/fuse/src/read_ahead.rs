//! The kernel's read-ahead window. It starts at 128 KiB, and FUSE's handshake can only lower it.

use std::io;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, StatxFlags, statx};

/// The kernel also reads this much around each page fault in a mapping, so a larger window slows scattered accesses.
const READ_AHEAD_KIB: u32 = 256;

/// Raises the window of a mount whose handshake is done. Only root can, and only where sysfs is writable; any other
/// mount keeps the kernel's default.
pub fn raise_read_ahead(mountpoint: &Path) {
    if let Err(error) = set_read_ahead(mountpoint) {
        tracing::info!(%error, "cannot raise read_ahead_kb in /sys/class/bdi; sequential reads take more requests");
    }
}

fn set_read_ahead(mountpoint: &Path) -> io::Result<()> {
    // Sends no request to the mount, whose groups may not answer yet.
    let root = statx(CWD, mountpoint, AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    let setting = format!("/sys/class/bdi/{}:{}/read_ahead_kb", root.stx_dev_major, root.stx_dev_minor);
    std::fs::write(setting, READ_AHEAD_KIB.to_string())
}
