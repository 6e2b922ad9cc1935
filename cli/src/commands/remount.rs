//! `mount -o remount`: changes the flags that the kernel enforces.

use cluster::error::Result;
use daemons::mount::remount::{self, Flags};
use fs_fuse::mounts::MountEntry;

use super::mount_options::OptionList;
use crate::exit::Exit;
use crate::progress;

/// The flags that a mount has.
pub fn flags_of(entry: &MountEntry) -> OptionList {
    let mut list = OptionList::default();
    // `true` skips unknown options. The kernel shows no option with a value here, so none can be invalid.
    let _ = list.add(&entry.flags, true);
    list
}

/// Gives the mount exactly the flags of `list`. A read-only mount then commits what it has accepted.
pub fn run(entry: &MountEntry, list: &OptionList) -> Result<Exit> {
    let OptionList {
        read_only,
        no_dev,
        no_suid,
        no_exec,
        no_symlinks,
        ..
    } = *list;
    // `false`: print notices and warnings, but no steps or progress bars.
    remount::run(
        entry,
        Flags {
            read_only,
            no_dev,
            no_suid,
            no_exec,
            no_symlinks,
        },
        &progress::on_terminal(false),
    )?;
    Ok(Exit::Done)
}
