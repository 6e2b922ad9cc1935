//! `globalfs umount` and `umount.fuse.globalfs`.

use std::ffi::OsString;
use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::{Args, Parser};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::{Cause, UNMOUNT_WINDOW};
use fs_fuse::CommitReport;
use fs_fuse::mounts::{self, MountEntry};
use rustix::mount::UnmountFlags;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::mount::helper_code;
use super::mount_end::{self, Answer, Wait};
use super::mount_options::OptionList;
use crate::exit::Exit;
use crate::output::tell;

/// How long a process that has given no report may take to commit its journals and end.
const FINISH_TIMEOUT: Duration = Duration::from_secs(15);
/// The same for a process that has nothing left to commit, or is not worth a long wait.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(4);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(after_help = "Examples:
  globalfs umount /mnt/globalfs
  globalfs umount --force /mnt/globalfs      even if it is in use, or its process is dead or hangs

It first commits what the mount has accepted, and waits for that up to the mount's deadline. If changes remain, as \
with a full bucket, it names them, leaves the mount in place and exits with 4. If the mount has lost changes, it \
names them, unmounts and exits with 1.")]
pub struct UmountArgs {
    /// The mount point
    mountpoint: PathBuf,
    /// Unmount even if in use or not committed after a few seconds; calls in progress fail
    #[arg(long, short)]
    force: bool,
}

/// The arguments that umount(8) passes to its helper.
#[derive(Debug, Parser)]
#[command(name = "umount.fuse.globalfs", about = "Commits and unmounts a GlobalFS mount; umount(8) calls it")]
struct HelperCall {
    /// The mount point
    mountpoint: PathBuf,
    /// As `globalfs umount --force`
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    /// Refuses a mount that is in use or has uncommitted changes.
    Orderly,
    /// Detaches the mount, which goes on serving its open files.
    Lazy,
    /// Also makes the calls on it fail.
    Forced,
}

/// Commits and unmounts.
pub fn run(args: &UmountArgs) -> Result<Exit> {
    unmount(&args.mountpoint, if args.force { Mode::Forced } else { Mode::Orderly }, false)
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
            Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Mount))?)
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

fn unmount(point: &Path, mode: Mode, or_read_only: bool) -> Result<Exit> {
    let (entry, shown) = (mounts::ours_at(point)?, point.display());
    let report = match mount_end::ask_commit(&entry, if mode == Mode::Orderly { Wait::Fully } else { Wait::Briefly }) {
        Answer::Report(report) => Some(report),
        Answer::Silence if mode == Mode::Orderly => {
            let problem = format!(
                "{shown} stays mounted: its process does not answer, and may have uncommitted changes; `globalfs \
                 umount --force` unmounts it nevertheless"
            );
            return Err(Failure::new(ErrorKind::TimedOut, problem));
        }
        Answer::Silence | Answer::Unable => None,
    };
    let answered = Instant::now();
    if let Some(CommitReport { uncommitted: Some(left), pid, .. }) = &report {
        let (exit, what) = mount_end::describe(left);
        let problem = if left.cause != Cause::Lost && mode == Mode::Orderly {
            format!("{shown} stays mounted: {what}, then unmount again; `globalfs umount --force` does not wait")
        } else {
            // A loss is reported only once, so no other failure may hide it.
            match (detach(&entry, mode), left.cause) {
                (Err(failure), _) => format!("{}. Also, {what}", failure.message()),
                (Ok(()), Cause::Lost) => format!("{shown} is unmounted, but {what}"),
                (Ok(()), _) => format!("{shown} is unmounted, but {what}. They are lost if process {pid} ends first"),
            }
        };
        return Err(Failure::new(exit, problem));
    }
    match detach(&entry, mode) {
        Err(failure) if failure.kind == ErrorKind::Conflict && or_read_only => {
            tell!("umount.fuse.globalfs: {shown} is in use; making it read-only");
            return super::remount::run(&entry, &OptionList { read_only: true, ..super::remount::flags_of(&entry) });
        }
        detached => detached?,
    }
    // The process goes on while the file system is in use elsewhere.
    if mode == Mode::Lazy || mounts::table()?.iter().any(|other| other.is_same_mount(&entry)) {
        return Ok(Exit::Done);
    }
    let is_committed = report.is_some() && answered.elapsed() < UNMOUNT_WINDOW;
    let timeout = if is_committed || mode == Mode::Forced { CLOSE_TIMEOUT } else { FINISH_TIMEOUT };
    if mounts::wait_finished(&entry.point, timeout) || is_committed {
        return Ok(Exit::Done);
    }
    let problem = format!(
        "{shown} is unmounted, but its process still runs and may have uncommitted changes: keep the machine running \
         until it ends, and check its log"
    );
    Err(Failure::new(ErrorKind::TimedOut, problem))
}

fn detach(entry: &MountEntry, mode: Mode) -> Result {
    let flags = match mode {
        Mode::Orderly => UnmountFlags::empty(),
        Mode::Lazy => UnmountFlags::DETACH,
        Mode::Forced => return Ok(mounts::detach_all(&entry.point).map(|_| ())?),
    };
    let shown = entry.point.display();
    fs_fuse::unmount(&entry.point, flags).map_err(|error| match error.kind() {
        io::ErrorKind::ResourceBusy => Failure::new(
            ErrorKind::Conflict,
            format!("{shown} is in use; `globalfs umount --force` unmounts it nevertheless"),
        ),
        _ => anyhow::Error::from(error).context(format!("unmount {shown}")).into(),
    })
}
