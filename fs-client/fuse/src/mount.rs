//! The life of a mount: checking the mount point, mounting, pausing for a handover, the last commit, and unmounting.
//!
//! Root mounts with mount(2). For other users the setuid *helper*, `fusermount3`, mounts and unmounts.
//!
//! A *handover* replaces the mount's process while the mount stays. The *gate* stops the kernel's requests for that,
//! and refuses changes when the mount ends.

use std::ffi::CString;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::activity::{AccessLog, MountReport};
use fs_client::connect::client_failure;
use fs_client::fs::{Fs, Uncommitted};
use metadata::wire::types::InodeId;
use rustix::fs::{Mode, OFlags};
use rustix::mount::{MountFlags, UnmountFlags};
use tokio::runtime::Handle;
use tokio::sync::OnceCell;

use crate::mounts::{FS_TYPE, MountEntry};
use crate::options::MountOptions;
use crate::session::{FuseSession, Target, serve};
use crate::{Control, Inherited, Paused, Reloads, check_nosymfollow, mounts};

const DEVICE: &str = "/dev/fuse";
/// The setuid program that mounts and unmounts for users other than root.
const HELPER: &str = "fusermount3";
/// After an orderly unmount the kernel lets go at once; after a lazy one when the last user is gone.
const LET_GO_PATIENCE: Duration = Duration::from_secs(2);
/// How long a new mount waits for a sign of life from a mount that is in its place.
const OCCUPANT_TIMEOUT: Duration = Duration::from_secs(5);

/// A mounted tree. Dropping it unmounts without waiting for anything; [`Mount::unmount`] is the orderly way.
#[derive(Debug)]
pub struct Mount {
    client: Client,
    filesystem: KernelMount,
    /// Set once the client has all changes that programs have made, and no more can follow.
    drained: OnceCell<()>,
}

/// Watches a mount from inside its process.
#[derive(Clone, Debug)]
pub struct Observer {
    fs: Arc<Fs>,
    requests: Arc<crate::Requests>,
}

impl Observer {
    /// The totals so far.
    #[must_use]
    pub fn report(&self) -> MountReport {
        self.requests.report(&self.fs)
    }

    /// The latest requests.
    #[must_use]
    pub fn accesses(&self) -> &AccessLog {
        &self.requests.log
    }
}

/// The kernel's side of a mount.
#[derive(Debug)]
pub(crate) struct KernelMount {
    mountpoint: PathBuf,
    served: FuseSession,
}

impl Mount {
    /// Mounts the tree. Must be called inside a multi-threaded tokio runtime. Waits for no node; to know that the tree
    /// answers, await [`Client::ready`].
    ///
    /// With `inherited` it continues an existing mount instead. `store` is a callback, called before the first request
    /// is read. It gets the descriptor of the mount's FUSE device, to keep it for the next process in a handover.
    pub async fn start(
        client: Client,
        options: &MountOptions,
        mountpoint: &Path,
        inherited: Option<Inherited>,
        store: impl FnOnce(BorrowedFd<'_>) -> std::io::Result<()> + Send + 'static,
    ) -> Result<Mount> {
        if inherited.is_none() {
            check_mountpoint(mountpoint)?;
        }
        let filesystem = KernelMount::start(client.fs().clone(), options, mountpoint, inherited, store).await?;
        Ok(Mount {
            client,
            filesystem,
            drained: OnceCell::new(),
        })
    }

    /// The requests to replace this process.
    #[must_use]
    pub fn reloads(&self) -> &Reloads {
        &self.filesystem.served.reloads
    }

    /// Brings the mount to a state from which another process can continue without any loss. Safe to cancel.
    pub async fn pause(&self) -> anyhow::Result<Paused> {
        let (FuseSession { gate, kernel, .. }, writes) = (&self.filesystem.served, self.client.fs().writes());
        let commit = async || {
            let committed = tokio::time::timeout(writes.commit_patience(), writes.commit_for_handover()).await;
            committed
                .unwrap_or(Err(fs_client::Errno::ETIMEDOUT))
                .map_err(|errno| anyhow::anyhow!("its changes cannot be committed ({errno}); see `globalfs status`"))
        };
        // Closing the gate waits for the requests under way. One of them may depend on a request that the closed gate
        // holds up, and would never finish. So an attempt has a time limit, after which the gate opens again. The limit
        // starts short and grows.
        for patience in [250, 250, 500, 1000, 2000, 4000].map(Duration::from_millis) {
            // Commit most changes while programs still run, so that the commit during the pause is short.
            commit().await?;
            let closing = gate.close(self.filesystem.mountpoint.clone(), kernel.can_resend);
            if let Ok(paused) = tokio::time::timeout(patience, closing).await {
                return commit().await.map(|()| paused);
            }
            tokio::time::sleep(patience / 4).await;
        }
        let locks = if kernel.can_resend { "" } else { "for a lock, or " };
        anyhow::bail!("a program is waiting {locks}for a slow node or bucket; try again later")
    }

    /// The client behind it.
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// A view of what the mount does.
    #[must_use]
    pub fn observer(&self) -> Observer {
        Observer {
            fs: self.client.fs().clone(),
            requests: self.filesystem.served.requests.clone(),
        }
    }

    /// Limitations of this mount that are due to the kernel, for the user.
    #[must_use]
    pub fn warnings(&self) -> &[String] {
        &self.filesystem.served.warnings
    }

    /// Waits until the kernel has let go of the mount: someone called `umount`, or [`Mount::unmount`] did. Fails if the
    /// connection was aborted instead, and detaches the dead mount that this leaves.
    pub async fn wait(&self) -> Result<()> {
        self.filesystem.wait().await;
        let path = self.filesystem.mountpoint.clone();
        // The check blocks if another mount has taken the place and does not answer. Unlike a blocking task, a thread
        // does not keep the process from ending then.
        let (sender, checked) = tokio::sync::oneshot::channel();
        let check = move || _ = sender.send(clear_aborted(&path));
        std::thread::Builder::new()
            .spawn(check)
            .map_err(kernel_error("checking the mount point"))?;
        match tokio::time::timeout(self.client.fs().writes().commit_patience(), checked).await {
            Ok(Ok(checked)) => checked,
            _ => Ok(()),
        }
    }

    /// Refuses further changes for good, and commits all earlier ones. Each step waits up to `wait`. Safe to cancel.
    pub async fn commit(&self, wait: Duration) -> Option<Uncommitted> {
        let has_pending = tokio::time::timeout(wait, self.drained.get_or_init(|| self.drain()))
            .await
            .is_err();
        let left = self.client.fs().writes().commit_for_unmount(wait).await;
        left.or(has_pending.then(|| Uncommitted {
            cause: fs_client::Cause::Waiting,
            count: 0,
            paths: Vec::new(),
        }))
    }

    /// Refuses further changes, and collects those that the kernel still holds in writable mappings.
    async fn drain(&self) {
        let FuseSession { gate, pages, .. } = &self.filesystem.served;
        gate.end_changes().await;
        pages.recall_mappings(self.client.fs()).await;
        // The kernel may not have waited for the replies to its write-backs, so wait for those here.
        gate.end_changes().await;
    }

    /// False while the kernel may have changes that [`Mount::commit`] has not seen.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.drained.initialized()
    }

    /// The longest wait for [`Mount::commit`] that is worthwhile.
    #[must_use]
    pub fn commit_patience(&self) -> Duration {
        self.client.fs().writes().commit_patience()
    }

    /// Returns once `limit` has passed, not counting the time in which uploads make progress. The future that it passes
    /// on never finishes, so only that time limit ends the wait.
    pub async fn exhaust_patience(&self, limit: Duration) {
        self.client
            .fs()
            .writes()
            .unless_stalled(limit, std::future::pending::<()>())
            .await;
    }

    /// Unmounts (lazily if the mount is in use), flushes, closes the sessions. Ends within the configured time and
    /// drops what is uncommitted then, so call [`Mount::commit`] first.
    pub async fn unmount(self) -> Result<()> {
        let unmounted = self.filesystem.unmount().await;
        unmounted.and(self.client.close().await.map_err(client_failure))
    }
}

impl KernelMount {
    /// Mounts and serves a file system.
    pub async fn start(
        fs: Arc<Fs>,
        options: &MountOptions,
        mountpoint: &Path,
        inherited: Option<Inherited>,
        store: impl FnOnce(BorrowedFd<'_>) -> std::io::Result<()> + Send + 'static,
    ) -> Result<KernelMount> {
        let mountpoint = locate(mountpoint).map_err(kernel_error("resolving the mount point"))?;
        let (options, path, runtime) = (options.clone(), mountpoint.clone(), Handle::current());
        // A remount may have changed whether an inherited mount is read-only, so the mount table decides.
        let entry = mounts::mounted_at(&path)?.filter(|_| inherited.is_some());
        fs.attrs()
            .suspend_access_times(entry.map_or(options.read_only, |entry| entry.is_read_only));
        // The kernel's handshake blocks.
        let served = tokio::task::spawn_blocking(move || {
            if let Some(inherited) = inherited {
                let served = serve(&fs, runtime, Target::Inherited(inherited), &options, store);
                return served.map_err(kernel_error("taking over the FUSE session"));
            }
            let target = mount(&path, &options, fs.table().top() != InodeId::ROOT)?;
            let by_helper = matches!(target, Target::Helper(_));
            let served = serve(&fs, runtime, target, &options, store)
                .inspect(|_| crate::set_read_ahead(&path, options.read_ahead_bytes));
            served.map_err(|error| {
                if by_helper {
                    return helper_error(&error);
                }
                let _ = unmount(&path, UnmountFlags::DETACH);
                kernel_error("starting the FUSE session")(error)
            })
        });
        let served = served.await.map_err(|_| client_failure(fs_client::Error::Closing))??;
        Ok(KernelMount { mountpoint, served })
    }

    /// Waits until the kernel has let go.
    pub async fn wait(&self) {
        let mut ended = self.served.ended.clone();
        let _ = ended.wait_for(|ended| *ended).await;
    }

    /// Unmounts, lazily if need be.
    pub async fn unmount(mut self) -> Result<()> {
        if *self.served.ended.borrow() {
            return Ok(());
        }
        let path = self.mountpoint.clone();
        let orderly = tokio::task::spawn_blocking(move || unmount(&path, UnmountFlags::empty()));
        let done = matches!(tokio::time::timeout(LET_GO_PATIENCE, orderly).await, Ok(Ok(Ok(()))));
        if !done {
            self.detach();
        }
        let _ = tokio::time::timeout(LET_GO_PATIENCE, self.wait()).await;
        Ok(())
    }

    /// The number of the kernel's requests of this kind.
    #[cfg(all(test, feature = "system-tests"))]
    pub fn asked(&self, asked: crate::RequestKind) -> u64 {
        self.served.counts.get(asked)
    }

    fn detach(&mut self) {
        if !*self.served.ended.borrow()
            && let Err(error) = unmount(&self.mountpoint, UnmountFlags::DETACH)
        {
            tracing::debug!(%error, "lazy unmount failed");
        }
    }
}

impl Drop for KernelMount {
    fn drop(&mut self) {
        self.detach();
    }
}

fn kernel_error(step: &'static str) -> impl Fn(std::io::Error) -> Failure {
    move |error| Failure::new(ErrorKind::Other, format!("{step}: {error}"))
}

fn mountpoint_error(kind: ErrorKind, path: &Path, problem: impl std::fmt::Display) -> Failure {
    Failure::new(kind, format!("mount point {}: {problem}", path.display()))
}

/// Mounts with mount(2). If that is not permitted, leaves the mounting to the helper. `is_partial`: the mounted
/// directory is not the volume's root.
fn mount(path: &Path, options: &MountOptions, is_partial: bool) -> Result<Target> {
    // The helper does not support nosymfollow, and a restriction must not be dropped silently.
    let helper = || match options.symlinks {
        true => Ok(Target::Helper(path.to_owned())),
        false => Err(Failure::new(ErrorKind::Config, "only root can mount with nosymfollow")),
    };
    let device = match open_device() {
        Ok(device) => device,
        // The helper, too, opens the device with the user's rights.
        Err(error @ (rustix::io::Errno::ACCESS | rustix::io::Errno::PERM)) => {
            let step = "this user needs read and write access to /dev/fuse, which usually has mode 0666";
            return Err(kernel_error(step)(error.into()));
        }
        Err(error) => return Err(kernel_error("opening /dev/fuse")(error.into())),
    };
    let mut data = format!(
        "fd={},rootmode=40000,user_id={},group_id={},default_permissions,{}",
        device.as_raw_fd(),
        rustix::process::getuid().as_raw(),
        rustix::process::getgid().as_raw(),
        mounts::read_option(is_partial),
    );
    if options.allow_other {
        data.push_str(",allow_other");
    }
    let mut flags = MountFlags::NOATIME;
    for (unless, flag) in [
        (options.dev, MountFlags::NODEV),
        (options.suid, MountFlags::NOSUID),
        (options.exec, MountFlags::NOEXEC),
        (options.symlinks, MountFlags::NOSYMFOLLOW),
        (!options.read_only, MountFlags::RDONLY),
    ] {
        if !unless {
            flags |= flag;
        }
    }
    let data = CString::new(data).map_err(|error| Failure::new(ErrorKind::Config, error.to_string()))?;
    match rustix::mount::mount(options.source.as_str(), path, FS_TYPE, flags, Some(data.as_c_str())) {
        Ok(()) => {
            if !options.symlinks {
                check_nosymfollow(path).inspect_err(|_| _ = unmount(path, UnmountFlags::DETACH))?;
            }
            Ok(Target::Device(device))
        }
        Err(rustix::io::Errno::PERM) => helper(),
        Err(error) => Err(kernel_error("mounting")(error.into())),
    }
}

/// Adds the remedy to a failure of the helper.
fn helper_error(error: &std::io::Error) -> Failure {
    let said = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
    let remedy = match error.kind() {
        std::io::ErrorKind::NotFound => "; install the package fuse3, or mount as root",
        _ if said.contains("user_allow_other") => "; ask root to add that line, or mount with -o only_me",
        _ => "",
    };
    kernel_error("mounting as a user other than root")(std::io::Error::new(error.kind(), format!("{said}{remedy}")))
}

/// As umount2(2), also for a user other than root who has made the mount.
pub fn unmount(point: &Path, flags: UnmountFlags) -> std::io::Result<()> {
    match rustix::mount::unmount(point, flags | UnmountFlags::NOFOLLOW) {
        Err(rustix::io::Errno::PERM) => {}
        unmounted => return Ok(unmounted?),
    }
    let options = if flags.contains(UnmountFlags::DETACH) {
        "-uz"
    } else {
        "-u"
    };
    let output = Command::new(HELPER)
        .args([options, "--"])
        .arg(point)
        .env("LC_ALL", "C")
        .output()
        .map_err(|error| {
            std::io::Error::other(format!(
                "users other than root need {HELPER}, from the package fuse3: {error}"
            ))
        })?;
    match String::from_utf8_lossy(&output.stderr).trim() {
        _ if output.status.success() => Ok(()),
        said if said.ends_with("resource busy") => Err(rustix::io::Errno::BUSY.into()),
        said => {
            let problem = format!("only root and the user who has mounted it can unmount it ({said})");
            Err(std::io::Error::new(std::io::ErrorKind::PermissionDenied, problem))
        }
    }
}

/// After the end of a connection: fails if that has left a dead mount, and detaches it.
fn clear_aborted(point: &Path) -> Result<()> {
    // A forced unmount aborts the connection a moment before it removes the mount.
    let until = Instant::now() + LET_GO_PATIENCE;
    while let Ok(Some(entry)) = mounts::mounted_at_resolved(point)
        && is_ours_and_dead(&entry)
    {
        if Instant::now() >= until {
            let why = match unmount(point, UnmountFlags::DETACH) {
                Ok(()) => "the FUSE connection was aborted, for example by `umount -f`; remount it".into(),
                Err(error) => format!("the FUSE connection was aborted, and the mount cannot be detached: {error}"),
            };
            return Err(mountpoint_error(ErrorKind::Other, point, why));
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

fn open_device() -> rustix::io::Result<OwnedFd> {
    rustix::fs::open(DEVICE, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty())
}

/// Refuses a mount point that does not exist, is not an empty directory, or has something mounted on it. A dead
/// GlobalFS mount is detached first.
pub fn check_mountpoint(path: &Path) -> Result<()> {
    let fail = |why: String| mountpoint_error(ErrorKind::Conflict, path, why);
    let failed = |error: std::io::Error| mountpoint_error(ErrorKind::Other, path, error);
    let at = locate(path).map_err(failed)?;
    if let Some(mounted) = mounts::mounted_at_resolved(&at)? {
        if is_ours(&mounted) && is_unresponsive(&mounted) {
            let problem =
                "a GlobalFS mount there does not answer; if that lasts, remove it with `globalfs umount --force`";
            return Err(fail(problem.into()));
        }
        if !is_ours_and_dead(&mounted) {
            return Err(fail(format!(
                "{} ({}) is mounted there already",
                mounted.source.display(),
                mounted.fs_type
            )));
        }
        tracing::info!(path = %at.display(), "detaching a dead mount");
        unmount(&at, UnmountFlags::DETACH).map_err(failed)?;
        // There may be another one below it.
        return check_mountpoint(path);
    }
    let metadata = std::fs::metadata(&at).map_err(failed)?;
    if !metadata.is_dir() {
        return Err(fail("not a directory".into()));
    }
    if std::fs::read_dir(&at).map_err(failed)?.next().is_some() {
        return Err(fail("the directory is not empty".into()));
    }
    Ok(())
}

/// True if the mount's connection is open, but no process answers it. Any call on such a mount would wait for ever.
fn is_unresponsive(entry: &MountEntry) -> bool {
    entry.ask(Control::Process, OCCUPANT_TIMEOUT) == Err(rustix::io::Errno::TIMEDOUT)
}

/// The absolute path without symlinks. Sends no request to a mount at that path, which may have no process.
fn locate(path: &Path) -> std::io::Result<PathBuf> {
    let found = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    std::fs::read_link(format!("/proc/self/fd/{}", found.as_raw_fd()))
}

/// True for a GlobalFS mount whose connection has ended.
fn is_ours_and_dead(entry: &MountEntry) -> bool {
    // Not stat(2), which the kernel may answer from its cache.
    is_ours(entry)
        && rustix::fs::statfs(&entry.point)
            .is_err_and(|error| matches!(error, rustix::io::Errno::NOTCONN | rustix::io::Errno::CONNABORTED))
}

fn is_ours(entry: &MountEntry) -> bool {
    // The helper of some systems leaves the subtype out.
    entry.fs_type == FS_TYPE || (entry.fs_type == "fuse" && entry.source.as_bytes().starts_with(b"globalfs"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn mount_is_ours_also_without_its_subtype() {
        for (kind, expected) in [
            ("fuse.globalfs eu@/c.toml", true),
            ("fuse globalfs", true),
            ("fuse other", false),
            ("tmpfs globalfs", false),
        ] {
            let table = format!("42 22 0:38 / /mnt rw - {kind} rw");
            let entry = mounts::uppermost(table.as_bytes(), Path::new("/mnt")).unwrap();
            assert_eq!(is_ours(&entry), expected, "{kind}");
        }
    }

    #[test]
    fn mountpoint_must_be_an_empty_directory() {
        let folder = tempfile::tempdir().unwrap();
        check_mountpoint(folder.path()).unwrap();
        let file = folder.path().join("file");
        std::fs::write(&file, "").unwrap();
        let why = |path: &Path| check_mountpoint(path).unwrap_err().message();
        assert!(why(folder.path()).contains("not empty"));
        assert!(why(&file).contains("not a directory"));
        assert!(why(&folder.path().join("none")).contains("No such file"));
        assert!(why(Path::new("/proc")).contains("mounted there already"));
    }
}
