//! A daemon's relation to its process: the ready line, exit codes, systemd, and ending with a parent.
//!
//! The *ready line* is the word `ready` and a JSON object with details. A daemon prints it when it can be used, and a
//! parent process waits for it.

use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use sd_notify::NotifyState;

/// The first word of the line that announces a usable service.
pub(crate) const READY: &str = "ready";
/// Tells a child that is started as `/proc/self/exe` its [`installed_path`].
pub(crate) const INSTALLED_VARIABLE: &str = "GLOBALFS_INSTALLED_AT";

/// What a daemon needs from the program that runs it. Child processes are instances of the same program.
#[derive(Clone)]
pub struct Program {
    /// Receives warnings for the user.
    pub progress: Progress,
    /// Writes the ready line to stdout, where a parent process waits for it.
    pub on_ready: Arc<dyn Fn(&str) + Send + Sync>,
    /// The exit code for a kind of failure.
    pub exit_code: fn(ErrorKind) -> i32,
    /// The kind of failure behind a child's exit code; `None` for success and for unknown codes.
    pub error_kind: fn(i32) -> Option<ErrorKind>,
}

impl Program {
    /// Sends the ready line, and notifies systemd.
    pub(crate) fn announce(&self, details: &serde_json::Value) {
        let _ = sd_notify::notify(&[NotifyState::Ready]);
        (self.on_ready)(&format!("{READY} {details}"));
    }

    /// Exits the process after `timeout`, so that a stuck shutdown cannot block its caller forever. The exit code is
    /// that of `failure`, or zero for `None`.
    pub(crate) fn end_within(&self, timeout: Duration, failure: Option<ErrorKind>) {
        let code = failure.map_or(0, self.exit_code);
        let ended = std::thread::Builder::new().name("end-within".into()).spawn(move || {
            std::thread::sleep(timeout);
            tracing::warn!(
                ?timeout,
                "shutdown timed out; exiting now. Check the disk and the network"
            );
            std::process::exit(code);
        });
        if let Err(error) = ended {
            tracing::warn!(%error, "cannot start the shutdown timer; kill the process if it does not exit");
        }
    }
}

/// The path by which the user has started this program. Its symbolic links are not resolved: an upgrade may change them.
pub(crate) fn installed_path() -> PathBuf {
    let started = Path::new(OsStr::from_bytes(rustix::param::linux_execfn().to_bytes()));
    if !started.starts_with("/proc") {
        return std::path::absolute(started).unwrap_or_else(|_| started.into());
    }
    std::env::var_os(INSTALLED_VARIABLE)
        .map(PathBuf::from)
        .or_else(|| std::env::current_exe().ok())
        .unwrap_or_default()
}

/// The options that make a child call [`bind_to_parent`] with this process.
pub fn child_options() -> [String; 2] {
    ["--die-with".into(), std::process::id().to_string()]
}

/// From now on this process gets SIGTERM when its parent dies, however that happens.
pub fn bind_to_parent(parent: i32) -> Result {
    set_parent_process_death_signal(Some(Signal::TERM)).context("setting the parent-death signal")?;
    // The parent may have died before the call.
    if getppid().map(Pid::as_raw_pid) != Some(parent) {
        return Err(Failure::new(ErrorKind::Interrupted, "the parent process has exited"));
    }
    Ok(())
}

/// Lets this process outlive its parent.
pub(crate) fn unbind_from_parent() -> Result {
    Ok(set_parent_process_death_signal(None).context("clearing the parent-death signal")?)
}

/// Starts a new session, so that no terminal's Ctrl-C reaches this process.
pub fn leave_terminal() -> Result {
    rustix::process::setsid().context("detaching from the terminal")?;
    Ok(())
}

/// Tells systemd's watchdog, if there is one, that the caller's loop is still running. Call it about once a second.
/// Returns false if there is none.
pub(crate) fn feed_watchdog() -> bool {
    let is_enabled = sd_notify::watchdog_enabled().is_some();
    if is_enabled {
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
    }
    is_enabled
}

/// Redirects stdin, stdout and stderr to `/dev/null`, so that the parent can go away.
pub(crate) fn detach_stdio() -> Result {
    let null = OpenOptions::new()
        .read(true)
        .write(true)
        .open("/dev/null")
        .context("/dev/null")?;
    rustix::stdio::dup2_stdin(&null).context("closing stdin")?;
    rustix::stdio::dup2_stdout(&null).context("closing stdout")?;
    rustix::stdio::dup2_stderr(&null).context("closing stderr")?;
    Ok(())
}
