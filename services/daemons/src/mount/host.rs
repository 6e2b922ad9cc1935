//! Fits a mount into its machine: the log file's location, access by other users, umount(8), and indexers that would
//! crawl the volume.

use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use fs_fuse::mounts::{self, FS_TYPE};
use rustix::thread::CapabilitySet;

const UPDATEDB_CONF: &str = "/etc/updatedb.conf";
const FUSE_CONF: &str = "/etc/fuse.conf";

/// The log file of a background mount without `log=`.
pub fn default_log(region: &str) -> Option<PathBuf> {
    if rustix::process::geteuid().is_root() {
        return Some(PathBuf::from(format!("/var/log/globalfs-{region}.log")));
    }
    let home = || std::env::var_os("HOME").map(|home| PathBuf::from(home).join(".local/state"));
    let state = std::env::var_os("XDG_STATE_HOME")
        .map(PathBuf::from)
        .filter(|path| path.is_absolute())
        .or_else(home)?;
    Some(state.join(format!("globalfs/mount-{region}.log")))
}

/// Opens a log for appending, creating its directory if needed.
pub(super) fn open_log(log: &Path) -> std::io::Result<std::fs::File> {
    if let Some(folder) = log.parent() {
        std::fs::create_dir_all(folder)?;
    }
    std::fs::OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o640)
        .open(log)
}

/// A mount's entry in libmount's own table, `/run/mount/utab`. Without one, a plain `umount DIR` by root takes the type
/// from statfs(2), which only says `fuse`, and never calls `umount.fuse.globalfs`.
pub(super) struct UtabEntry(pub PathBuf);

impl UtabEntry {
    /// Adds the entry of an existing mount. Only root can, and only root's umount(8) takes that shortcut.
    pub fn add(source: &str, point: &Path) -> Option<UtabEntry> {
        let arguments = ["-t", FS_TYPE, "-o", "_netdev", "--", source];
        (rustix::process::geteuid().is_root() && update_utab("mount", &arguments, point))
            .then(|| UtabEntry(point.into()))
    }
}

impl Drop for UtabEntry {
    fn drop(&mut self) {
        // Another mount may have taken the place.
        if matches!(mounts::mounted_at(&self.0), Ok(None)) {
            update_utab("umount", &["--"], &self.0);
        }
    }
}

/// Runs mount(8) or umount(8) without its system call and helpers, so that it only updates the table. Returns whether
/// the program succeeded.
fn update_utab(program: &str, arguments: &[&str], point: &Path) -> bool {
    let mut command = Command::new(program);
    let output = command
        .args(["--fake", "--internal-only", "--no-canonicalize"])
        .args(arguments)
        .arg(point)
        .output();
    tracing::debug!(program, ?output, "updating /run/mount/utab");
    output.is_ok_and(|output| output.status.success())
}

/// True if this user may make a mount that other users can access.
pub fn may_allow_other() -> bool {
    let is_admin = |sets: rustix::thread::CapabilitySets| sets.effective.contains(CapabilitySet::SYS_ADMIN);
    let allows = |conf: String| conf.lines().any(|line| line.trim() == "user_allow_other");
    rustix::process::getuid().is_root()
        || rustix::thread::capabilities(None).is_ok_and(is_admin)
        || std::fs::read_to_string(FUSE_CONF).is_ok_and(allows)
}

/// The warning for a mount that is private only because of [`may_allow_other`].
pub(super) fn private_warning() -> String {
    format!(
        "only you can access this mount, because {FUSE_CONF} lacks the line user_allow_other; -o only_me avoids this \
         warning"
    )
}

/// Warnings about this machine's setup.
pub(super) fn warnings() -> Vec<String> {
    std::fs::read_to_string(UPDATEDB_CONF)
        .ok()
        .and_then(|conf| updatedb_warning(&conf))
        .into_iter()
        .collect()
}

/// updatedb(8), which indexes for locate(1), skips only the file system types in `PRUNEFS`.
fn updatedb_warning(conf: &str) -> Option<String> {
    let list = conf.lines().find_map(|line| {
        line.trim_start()
            .strip_prefix("PRUNEFS")?
            .trim_start()
            .strip_prefix('=')
    });
    let mut types = list.unwrap_or_default().split(|c: char| c.is_whitespace() || c == '"');
    let is_known = types.any(|fs_type| fs_type.eq_ignore_ascii_case(FS_TYPE));
    (!is_known).then(|| {
        format!(
            "updatedb will scan the files of all regions every night: add {FS_TYPE} to PRUNEFS in \
             {UPDATEDB_CONF} to prevent that"
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn updatedb_is_known_to_leave_the_mount_out_or_not() {
        let conf =
            |types: &str| format!("PRUNE_BIND_MOUNTS=\"yes\"\n# PRUNEFS=\"fuse.globalfs\"\nPRUNEFS = \"{types}\"\n");
        assert_eq!(updatedb_warning(&conf("NFS fuse.sshfs fuse.GlobalFS tmpfs")), None);
        for conf in [conf("NFS fuse.sshfs fuse.globalfs2"), String::new()] {
            assert!(updatedb_warning(&conf).is_some_and(|warning| warning.contains("add fuse.globalfs to PRUNEFS")));
        }
    }
}
