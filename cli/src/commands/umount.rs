//! `globalfs umount`, and `umount.fuse.globalfs`, the helper that umount(8) calls.

use std::ffi::OsString;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, Parser};
use cluster::error::{ErrorKind, Result};
use daemons::mount::umount::{self, Mode};
use fs_fuse::mounts;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::mount::helper_code;
use super::mount_options::OptionList;
use super::remount;
use crate::exit::Exit;
use crate::output::tell;
use crate::progress;

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs umount /mnt/globalfs
  globalfs umount --force /mnt/globalfs      even if it is in use, or its process is dead or hangs

The command first commits the mount's pending changes, waiting up to the mount's deadline. If changes remain, for \
example because the bucket is full, it lists them, leaves the mount in place and exits with code 4. If the mount has \
lost changes, it lists them, unmounts and exits with code 1.")]
pub struct UmountArgs {
    /// The mount point
    mountpoint: PathBuf,
    /// Unmount even if the mount is in use or still has uncommitted changes after a few seconds; calls in progress fail
    #[arg(long, short)]
    force: bool,
}

/// The arguments that umount(8) passes to its helper.
#[derive(Debug, Parser)]
#[command(
    name = "umount.fuse.globalfs",
    about = "Commits and unmounts a GlobalFS mount; umount(8) calls it"
)]
struct HelperCall {
    /// The mount point
    mountpoint: PathBuf,
    /// Same as `globalfs umount --force`
    #[arg(short)]
    force: bool,
    /// Detach the mount even if it is in use; open files keep working
    #[arg(short)]
    lazy: bool,
    /// If the mount is in use, make it read-only instead
    #[arg(short)]
    read_only: bool,
    /// The file of the mount namespace to work in
    #[arg(short = 'N')]
    namespace: Option<PathBuf>,
    #[arg(short = 'n', hide = true)]
    _no_mtab: bool,
    #[arg(short = 'v', hide = true)]
    _verbose: bool,
    #[arg(short = 't', hide = true)]
    _fs_type: Option<String>,
}

/// Commits and unmounts.
pub fn run(args: &UmountArgs) -> Result<Exit> {
    unmount(
        &args.mountpoint,
        if args.force { Mode::Forced } else { Mode::Orderly },
        false,
    )
}

/// Entry point as `umount.fuse.globalfs DIR [-flnrv] [-N NAMESPACE]`.
pub fn helper(arguments: &[OsString]) -> ExitCode {
    let call = match HelperCall::try_parse_from(arguments) {
        Ok(call) => call,
        Err(error) => {
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { helper_code::USAGE } else { 0 });
        }
    };
    match unmount_for_helper(&call) {
        Ok(_) => ExitCode::SUCCESS,
        Err(failure) => {
            tell!("umount.fuse.globalfs: {}", failure.message());
            ExitCode::from(helper_code::MOUNT)
        }
    }
}

fn unmount_for_helper(call: &HelperCall) -> Result<Exit> {
    if let Some(path) = &call.namespace {
        let enter = |namespace: std::fs::File| {
            Ok(move_into_link_name_space(
                namespace.as_fd(),
                Some(LinkNameSpaceType::Mount),
            )?)
        };
        let entered = std::fs::File::open(path).and_then(enter);
        entered.with_context(|| format!("entering the mount namespace {}", path.display()))?;
    }

    let mode = match (call.force, call.lazy) {
        (true, _) => Mode::Forced,
        (false, true) => Mode::Lazy,
        (false, false) => Mode::Orderly,
    };
    unmount(&call.mountpoint, mode, call.read_only)
}

// With `or_read_only`, a mount that is in use (`ErrorKind::Conflict`) is made read-only instead.
fn unmount(point: &Path, mode: Mode, or_read_only: bool) -> Result<Exit> {
    let entry = mounts::ours_at(point)?;
    match umount::run(&entry, point, mode, &progress::on_terminal(false)) {
        Err(failure) if failure.kind == ErrorKind::Conflict && or_read_only => {
            tell!(
                "umount.fuse.globalfs: {} is in use; making it read-only",
                point.display()
            );
            remount::run(
                &entry,
                &OptionList {
                    read_only: true,
                    ..remount::flags_of(&entry)
                },
            )
        }
        unmounted => unmounted.map(|()| Exit::Done),
    }
}
