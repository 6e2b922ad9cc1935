//! `mount -o remount`: changes the flags that the kernel enforces.

use cluster::error::Result;
use daemons::mount::remount::{self, Flags};
use fs_fuse::mounts::MountEntry;

use super::mount_options::{OptionList, Settings};
use crate::exit::Exit;
use crate::output::tell;
use crate::progress;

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
    let OptionList { read_only, no_dev, no_suid, no_exec, no_symlinks, .. } = *list;
    remount::run(entry, Flags { read_only, no_dev, no_suid, no_exec, no_symlinks }, &progress::on_terminal(false))?;
    Ok(Exit::Done)
}
