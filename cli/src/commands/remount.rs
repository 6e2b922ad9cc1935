//! `mount -o remount`: changes the flags that the kernel enforces.

use cluster::error::{ErrorKind, Failure, Result};
use fs_fuse::mounts::MountEntry;
use fs_fuse::{CommitReport, Control};
use rustix::io::Errno;
use rustix::mount::{MountFlags, mount_remount};

use super::mount_end::{self, Answer, Wait};
use super::mount_options::{OptionList, Settings};
use crate::exit::Exit;
use crate::output::tell;

/// The flags that a mount has.
pub fn flags_of(entry: &MountEntry) -> OptionList {
    let mut list = OptionList::default();
    // The kernel shows no option with a value here, so none can be invalid.
    let _ = list.add(&entry.flags, true);
    list
}

/// Gives the mount exactly the flags of `list`. A read-only mount then commits what it has accepted.
pub fn run(entry: &MountEntry, list: &OptionList) -> Result<Exit> {
    let shown = entry.point.display();
    // No refusal, because mount(8) passes on all options from fstab, changed or not.
    let settings = Settings { region: None, ..list.settings.clone() };
    if settings != Settings::default() || list.sync || list.dirsync || list.only_me {
        tell!(
            "globalfs: a remount changes only ro, nodev, nosuid, noexec and nosymfollow; to change other options of \
             {shown}, unmount it and mount it again"
        );
    }
    set_flags(entry, list)?;
    if entry.ask(Control::Remounted { is_read_only: list.read_only }, Wait::Fully.grace()) == Err(Errno::ROFS) {
        set_flags(entry, &flags_of(entry))?;
        let problem = format!("{shown} cannot be made writable: its region is read-only; see `globalfs region set`");
        return Err(Failure::new(ErrorKind::NotPermitted, problem));
    }
    if !list.read_only {
        return Ok(Exit::Done);
    }
    let (exit, what) = match mount_end::ask_commit(entry, Wait::Fully) {
        Answer::Report(CommitReport { uncommitted: None, .. }) => return Ok(Exit::Done),
        Answer::Report(CommitReport { uncommitted: Some(left), .. }) => mount_end::describe(&left),
        Answer::Unable | Answer::Silence => {
            (ErrorKind::Other, "its process has not confirmed that everything is committed: run `globalfs sync`".into())
        }
    };
    Err(Failure::new(exit, format!("{shown} is read-only, but {what}")))
}

fn set_flags(entry: &MountEntry, list: &OptionList) -> Result {
    // The mount's process keeps the access times, so the kernel never does.
    let mut flags = MountFlags::NOATIME;
    flags.set(MountFlags::RDONLY, list.read_only);
    flags.set(MountFlags::NODEV, list.no_dev);
    flags.set(MountFlags::NOSUID, list.no_suid);
    flags.set(MountFlags::NOEXEC, list.no_exec);
    flags.set(MountFlags::NOSYMFOLLOW, list.no_symlinks);
    let shown = entry.point.display();
    mount_remount(&entry.point, flags, "").map_err(|error| match error {
        Errno::BUSY => {
            Failure::new(ErrorKind::Conflict, format!("{shown} has files open for writing: close them first"))
        }
        Errno::PERM => Failure::new(ErrorKind::NotPermitted, format!("only root can remount {shown}")),
        _ => anyhow::Error::from(error).context(format!("remount {shown}")).into(),
    })
}
