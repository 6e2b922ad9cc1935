//! Changes the flags that the kernel enforces on a running mount.

use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use fs_fuse::mounts::MountEntry;
use fs_fuse::{CommitReport, Control};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};

use super::end::{self, Answer, Wait};

/// The flags that a remount can change.
#[derive(Clone, Copy, Debug)]
pub struct Flags {
    /// `ro`.
    pub read_only: bool,
    /// `nodev`.
    pub no_dev: bool,
    /// `nosuid`.
    pub no_suid: bool,
    /// `noexec`.
    pub no_exec: bool,
    /// `nosymfollow`.
    pub no_symlinks: bool,
}

impl Flags {
    /// The flags that the mount table shows.
    fn of(entry: &MountEntry) -> Flags {
        let has = |name: &str| entry.flags.split(',').any(|flag| flag == name);
        Flags {
            read_only: entry.flags.rsplit(',').find(|flag| ["ro", "rw"].contains(flag)) == Some("ro"),
            no_dev: has("nodev"),
            no_suid: has("nosuid"),
            no_exec: has("noexec"),
            no_symlinks: has("nosymfollow"),
        }
    }
}

/// Gives the mount exactly these flags. A read-only mount then commits what it has accepted.
pub fn run(entry: &MountEntry, wanted: Flags, progress: &Progress) -> Result {
    let shown = entry.point.display();
    set_flags(entry, wanted)?;
    // A kernel that does not know `nosymfollow` ignores it silently. `entry` still has the old flags, which a failure
    // restores.
    if wanted.no_symlinks
        && let Err(failure) = fs_fuse::check_nosymfollow(&entry.point)
    {
        set_flags(entry, Flags::of(entry))?;
        return Err(failure);
    }
    // The kernel does not tell the mount's process of a remount, so this request does.
    if entry.ask(
        Control::Remounted {
            is_read_only: wanted.read_only,
        },
        Wait::Fully.grace(),
    ) == Err(Errno::ROFS)
    {
        set_flags(entry, Flags::of(entry))?;
        let problem = format!("{shown} cannot be made writable: its region is read-only; see `globalfs region set`");
        return Err(Failure::new(ErrorKind::NotPermitted, problem));
    }
    if !wanted.read_only {
        return Ok(());
    }
    let (exit, what) = match end::ask_commit(entry, Wait::Fully, progress) {
        Answer::Report(CommitReport { uncommitted: None, .. }) => return Ok(()),
        Answer::Report(CommitReport {
            uncommitted: Some(left),
            ..
        }) => end::describe(&left),
        Answer::Unable | Answer::Silence => (
            ErrorKind::Other,
            "its process has not confirmed that everything is committed: run `globalfs sync`".into(),
        ),
    };
    Err(Failure::new(exit, format!("{shown} is read-only, but {what}")))
}

fn set_flags(entry: &MountEntry, wanted: Flags) -> Result {
    // The mount's process keeps the access times, so the kernel never does.
    let mut flags = MountFlags::NOATIME;
    flags.set(MountFlags::RDONLY, wanted.read_only);
    flags.set(MountFlags::NODEV, wanted.no_dev);
    flags.set(MountFlags::NOSUID, wanted.no_suid);
    flags.set(MountFlags::NOEXEC, wanted.no_exec);
    flags.set(MountFlags::NOSYMFOLLOW, wanted.no_symlinks);
    let shown = entry.point.display();
    mount_remount(&entry.point, flags, "").map_err(|error| match error {
        Errno::BUSY => Failure::new(
            ErrorKind::Conflict,
            format!("{shown} has files open for writing: close them first"),
        ),
        Errno::PERM => Failure::new(ErrorKind::NotPermitted, format!("only root can remount {shown}")),
        _ => anyhow::Error::from(error).context(format!("remount {shown}")).into(),
    })
}
