//! Reads the mount table, sends requests to the processes of GlobalFS mounts, and unmounts them.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::Context;
use cluster::paths::absolute;
use rustix::io::Errno;
use rustix::mount::UnmountFlags;
use rustix::process::{Gid, Uid};

use crate::{Control, ProcessReport, unmount};

/// The type that the mount table shows.
pub const FS_TYPE: &str = "fuse.globalfs";
/// Most stacked mounts that are removed from one mount point.
const STACKED_MAX: usize = 64;
/// A mount may have to look its top up in a far region.
const TOP_TIMEOUT: Duration = Duration::from_secs(30);
/// The kernel's limit for the value of an extended attribute.
const ANSWER_BYTES_MAX: usize = 64 << 10;

/// One line of the mount table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// The mount point.
    pub point: PathBuf,
    /// The directory of the file system that it shows: `/`, unless it is a bind mount.
    pub root: PathBuf,
    /// The source: `REGION@CONFIG` for GlobalFS.
    pub source: OsString,
    /// The type, [`FS_TYPE`] for ours.
    pub fs_type: String,
    /// Minor device number: FUSE's connection number.
    pub minor: u32,
    /// The options of this mount point, such as `ro,nosuid`.
    pub flags: String,
    /// The user and group that have made a FUSE mount.
    pub owner: Option<(u32, u32)>,
    /// The mount has `subvolume=` or `subdir=`.
    pub is_partial: bool,
    /// This mount point or the whole file system is read-only.
    pub is_read_only: bool,
}

impl MountEntry {
    /// Sends a request to the mount's process. Fails with `ETIMEDOUT` if that does not answer within `timeout`; the
    /// unanswered request keeps the mount busy.
    pub fn ask(&self, control: Control, timeout: Duration) -> Result<Vec<u8>, Errno> {
        let (point, owner, attribute) = (self.point.clone(), self.owner, control.attribute());
        let ask = move || {
            let mut answer = vec![0; ANSWER_BYTES_MAX];
            let mut read = || rustix::fs::lgetxattr(&point, &attribute, &mut answer[..]);
            let length = match (read(), owner) {
                // A mount with `only_me` refuses even root, who unmounts it at shutdown.
                (Err(Errno::ACCESS), Some((user, group))) => {
                    let (user, group) = (Uid::from_raw(user), Gid::from_raw(group));
                    rustix::thread::set_thread_res_gid(group, group, group)?;
                    rustix::thread::set_thread_res_uid(user, user, user)?;
                    read()?
                }
                (length, _) => length?,
            };
            answer.truncate(length);
            Ok(answer)
        };

        // A thread of its own, because the call may block for ever, and may change the thread's ids.
        let (sender, answered) = std::sync::mpsc::channel();
        std::thread::Builder::new()
            .spawn(move || sender.send(ask()))
            .map_err(|_| Errno::AGAIN)?;
        answered.recv_timeout(timeout).unwrap_or(Err(Errno::TIMEDOUT))
    }

    /// True for one of our mounts that has the option `snapshot=`.
    pub fn is_snapshot(&self) -> bool {
        let report = || serde_json::from_slice::<ProcessReport>(&self.ask(Control::Process, TOP_TIMEOUT).ok()?).ok();
        self.fs_type == FS_TYPE && self.is_read_only && report().is_some_and(|report| report.is_snapshot)
    }

    /// True if both show the same running file system, as a bind mount and its source do.
    pub fn is_same_mount(&self, other: &MountEntry) -> bool {
        (self.minor, &self.fs_type, &self.source) == (other.minor, &other.fs_type, &other.source)
    }

    /// Region and configuration of one of our mounts.
    pub fn origin(&self) -> Option<(String, PathBuf)> {
        if self.fs_type != FS_TYPE {
            return None;
        }
        parse_source(self.source.to_str()?)
    }

    /// True for one of our mounts that was made with this configuration file.
    pub fn is_of(&self, config: &Path) -> bool {
        let own = self.origin().and_then(|(_, own)| own.canonicalize().ok());
        own.is_some() && own == config.canonicalize().ok()
    }
}

/// A mount's source in the mount table and in fstab.
pub fn source(region: &str, config: &Path) -> String {
    format!("{region}@{}", config.display())
}

/// The kernel's option `max_read`, which doubles as the mark of a partial mount. Values above the size of a request
/// have no effect, so a partial mount uses twice that size. The mount table shows the mark even when the mount's
/// process is dead. The table has no other free field but the source, which must match fstab.
pub(crate) fn read_option(is_partial: bool) -> String {
    format!("max_read={}", crate::REQUEST_BYTES_MAX << u32::from(is_partial))
}

/// Reads `REGION@CONFIG`.
pub fn parse_source(text: &str) -> Option<(String, PathBuf)> {
    let (region, config) = text.split_once('@')?;
    net::pki::check_name(region).ok()?;
    Some((region.into(), config.into()))
}

/// Everything mounted in this namespace.
pub fn table() -> anyhow::Result<Vec<MountEntry>> {
    Ok(parse_table(&read_table()?).collect())
}

fn read_table() -> anyhow::Result<Vec<u8>> {
    fs::read("/proc/self/mountinfo").context("/proc/self/mountinfo")
}

fn parse_table(text: &[u8]) -> impl DoubleEndedIterator<Item = MountEntry> {
    text.split(|&byte| byte == b'\n').filter_map(parse_line)
}

/// The mount at exactly this point, the uppermost if there are several.
pub fn mounted_at(point: &Path) -> anyhow::Result<Option<MountEntry>> {
    mounted_at_resolved(&absolute(point))
}

/// As [`mounted_at`], for an absolute path without links. Sends no request to any mount.
pub(crate) fn mounted_at_resolved(point: &Path) -> anyhow::Result<Option<MountEntry>> {
    Ok(uppermost(&read_table()?, point))
}

/// The last mount at this point in the text of a mount table.
pub(crate) fn uppermost(text: &[u8], point: &Path) -> Option<MountEntry> {
    parse_table(text).rfind(|entry| entry.point == point)
}

/// As [`mounted_at`], and fails unless it is a GlobalFS mount.
pub fn ours_at(point: &Path) -> anyhow::Result<MountEntry> {
    let entry = mounted_at(point)?.filter(|entry| entry.fs_type == FS_TYPE);
    entry.with_context(|| format!("no GlobalFS is mounted at {}", point.display()))
}

/// Our mount that holds a path: the one with the longest mount point.
pub fn holding(path: &Path) -> anyhow::Result<Option<MountEntry>> {
    holding_resolved(&absolute(path))
}

/// As [`holding`], for an absolute path in which no link is to be followed.
pub fn holding_resolved(path: &Path) -> anyhow::Result<Option<MountEntry>> {
    let table = table()?;
    let held = table.into_iter().filter(|entry| path.starts_with(&entry.point));
    Ok(held
        .max_by_key(|entry| entry.point.as_os_str().len())
        .filter(|entry| entry.fs_type == FS_TYPE))
}

/// Unmounts every GlobalFS mount at this point, even dead and busy ones, and makes the calls on them fail. Returns
/// their number.
pub fn detach_all(point: &Path) -> anyhow::Result<usize> {
    detach_each(point, abort_and_detach)
}

/// As [`detach_all`], for bind mounts: their connection is that of the whole mount, which must go on.
pub fn detach_bound(point: &Path) -> anyhow::Result<usize> {
    detach_each(point, |entry| unmount(&entry.point, UnmountFlags::DETACH))
}

/// Removes each of the GlobalFS mounts that are stacked at this point with `detach`.
fn detach_each(point: &Path, detach: fn(&MountEntry) -> io::Result<()>) -> anyhow::Result<usize> {
    let mut detached = 0;
    let mut misses = 0;
    while let Some(entry) = mounted_at(point)? {
        if entry.fs_type != FS_TYPE || detached == STACKED_MAX {
            break;
        }
        match detach(&entry) {
            Ok(()) => detached += 1,
            // Another process has unmounted it. If it stays in the table, the path does not lead to it.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                misses += 1;
                anyhow::ensure!(
                    misses <= STACKED_MAX,
                    "cannot unmount {} ({error}); if another mount covers it, unmount that one first",
                    entry.point.display()
                );
            }
            Err(error) => return Err(error).with_context(|| format!("unmount {}", entry.point.display())),
        }
    }
    Ok(detached)
}

/// Takes a shared lock on the directory that a mount is about to cover. A process that still has work after the unmount
/// keeps the returned file open until it ends, so that [`wait_finished`] can wait for the lock.
pub fn note_unfinished(point: &Path) -> io::Result<fs::File> {
    let covered = fs::File::open(point)?;
    covered.try_lock_shared()?;
    Ok(covered)
}

/// Waits until the process of an unmounted mount has finished its work. Returns false on timeout.
pub fn wait_finished(point: &Path, timeout: Duration) -> bool {
    let (Ok(covered), until) = (fs::File::open(point), Instant::now() + timeout) else {
        return true;
    };
    while matches!(covered.try_lock(), Err(fs::TryLockError::WouldBlock)) {
        if Instant::now() >= until {
            return false;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    true
}

/// Ends the kernel's connection to the mount's process, so that calls stuck in it fail, and unmounts lazily.
///
/// Killing the process does not always end the connection. A thread that invalidates a page waits in the kernel until a
/// read of that page is answered, and meanwhile keeps `/dev/fuse` open and the disk cache locked.
fn abort_and_detach(entry: &MountEntry) -> io::Result<()> {
    let forced = UnmountFlags::FORCE | UnmountFlags::DETACH | UnmountFlags::NOFOLLOW;
    if rustix::mount::unmount(&entry.point, forced).is_ok() {
        return Ok(());
    }

    // Only root may force an unmount. Others need FUSE's control file system, which a container may lack.
    let _ = fs::write(format!("/sys/fs/fuse/connections/{}/abort", entry.minor), b"1");
    unmount(&entry.point, UnmountFlags::DETACH)
}

/// Parses a line in the format of `proc_pid_mountinfo(5)`.
fn parse_line(line: &[u8]) -> Option<MountEntry> {
    let mut fields = line.split(|&byte| byte == b' ');
    let device = std::str::from_utf8(fields.nth(2)?).ok()?;
    let (root, point) = (unescape(fields.next()?), unescape(fields.next()?));
    let flags = String::from_utf8_lossy(fields.next()?).into_owned();
    let mut rest = fields.skip_while(|field| *field != b"-").skip(1);
    let fs_type = String::from_utf8_lossy(rest.next()?).into_owned();
    let source = unescape(rest.next()?);
    let options = String::from_utf8_lossy(rest.next()?);
    let id = |key: &str| {
        options
            .split(',')
            .find_map(|option| option.strip_prefix(key)?.parse().ok())
    };
    let owner = id("user_id=").zip(id("group_id="));
    let is_partial = options.split(',').any(|option| option == read_option(true));
    let is_read_only = flags.starts_with("ro") || options.starts_with("ro");
    let minor = device.split_once(':')?.1.parse().ok()?;
    Some(MountEntry {
        point: point.into(),
        root: root.into(),
        source,
        fs_type,
        minor,
        flags,
        owner,
        is_partial,
        is_read_only,
    })
}

/// The kernel writes blanks, tabs, newlines and backslashes as three octal digits.
fn unescape(field: &[u8]) -> OsString {
    let mut bytes = Vec::with_capacity(field.len());
    let mut at = 0;
    while at < field.len() {
        let digits = field.get(at + 1..at + 4).filter(|_| field[at] == b'\\');
        let digits = digits.and_then(|digits| std::str::from_utf8(digits).ok());
        match digits.and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
            Some(byte) => {
                bytes.push(byte);
                at += 4;
            }
            None => {
                bytes.push(field[at]);
                at += 1;
            }
        }
    }
    OsString::from_vec(bytes)
}

/// True if nothing is in the folder.
pub fn is_empty(folder: &Path) -> io::Result<bool> {
    Ok(fs::read_dir(folder)?.next().is_none())
}

/// The path of something inside a mount, as the volume names it (`/eu/photos`). `path` is absolute, and no link
/// in it is followed.
pub fn volume_path(entry: &MountEntry, path: &Path) -> anyhow::Result<String> {
    let inside = any_volume_path(entry, path)?;
    Ok(inside
        .to_str()
        .with_context(|| format!("{inside:?} is not UTF-8"))?
        .into())
}

/// As [`volume_path`], also for one that is not UTF-8.
pub fn any_volume_path(entry: &MountEntry, path: &Path) -> anyhow::Result<PathBuf> {
    let top = match entry.is_partial.then(|| entry.ask(Control::Top, TOP_TIMEOUT)) {
        None => "/".into(),
        Some(Ok(top)) => PathBuf::from(OsString::from_vec(top)),
        Some(Err(errno)) => anyhow::bail!(
            "cannot tell which directory is mounted at {} ({errno}): mount it again, or give --config and \
             a path in the volume",
            entry.point.display()
        ),
    };
    let inside: PathBuf = top
        .iter()
        .chain(entry.root.iter().skip(1))
        .chain(path.strip_prefix(&entry.point).unwrap_or(Path::new("")))
        .collect();
    Ok(inside)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn mountinfo_line_with_blanks_is_read() {
        let line =
            br"36 35 0:57 / /mnt/a\040b rw,nosuid shared:1 - fuse.globalfs eu@/etc/x\040y.toml rw,user_id=7,group_id=8";
        let entry = parse_line(line).unwrap();
        assert_eq!(entry.point, Path::new("/mnt/a b"));
        assert_eq!(
            (entry.minor, entry.flags.as_str(), entry.owner),
            (57, "rw,nosuid", Some((7, 8)))
        );
        assert_eq!(entry.origin().unwrap(), ("eu".into(), PathBuf::from("/etc/x y.toml")));
        assert!(parse_line(b"garbage").is_none());
    }

    #[test]
    fn mount_is_found_under_a_name_that_is_no_text() {
        let text = b"40 22 0:36 / /mnt/donn\xe9es rw - fuse.globalfs globalfs rw\n";
        let point = PathBuf::from(OsString::from_vec(b"/mnt/donn\xe9es".into()));
        assert_eq!(uppermost(text, &point).unwrap().fs_type, FS_TYPE);
    }

    #[test]
    fn mount_is_found_by_its_exact_path_and_the_uppermost_counts() {
        let text = br"22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/vda1 rw
40 22 0:36 / /mnt/a\040b rw,nosuid - fuse.globalfs globalfs rw,user_id=0
41 40 0:37 / /mnt/a\040b rw - tmpfs none rw
";
        let entry = uppermost(text, Path::new("/mnt/a b")).unwrap();
        assert_eq!(entry.source, "none");
        assert_eq!(entry.fs_type, "tmpfs");
        assert_eq!(uppermost(text, Path::new("/mnt")), None);
    }

    #[test]
    fn source_reads_back() {
        let source = source("eu", Path::new("/etc/globalfs/cluster.toml"));
        assert_eq!(
            parse_source(&source),
            Some(("eu".into(), "/etc/globalfs/cluster.toml".into()))
        );
        assert_eq!(parse_source("no-region"), None);
        assert_eq!(parse_source("/x@y"), None);
    }

    #[test]
    fn volume_path_counts_from_the_mount() {
        let entry = parse_line(b"36 35 0:57 / / rw - fuse.globalfs eu@/c.toml rw").unwrap();
        assert_eq!(volume_path(&entry, Path::new("/usr/share")).unwrap(), "/usr/share");
        assert_eq!(volume_path(&entry, Path::new("/")).unwrap(), "/");
        let bound = parse_line(b"36 35 0:57 /volumes/a /usr rw - fuse.globalfs eu@/c.toml rw").unwrap();
        assert_eq!(
            volume_path(&bound, Path::new("/usr/share")).unwrap(),
            "/volumes/a/share"
        );
        assert_eq!(volume_path(&bound, Path::new("/usr")).unwrap(), "/volumes/a");
    }
}
