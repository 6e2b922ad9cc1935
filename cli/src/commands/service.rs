//! Process handling shared by `node` and `mount`: signals, the ready line, exiting with a supervisor.

use std::fs::OpenOptions;
use std::io::Write;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use cluster::error::{ErrorKind, Failure, Result};
use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};
use sd_notify::NotifyState;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use crate::exit::Exit;

/// The first word of the line that announces a usable service.
pub const READY: &str = "ready";

/// Options that the supervisor gives to its children.
#[derive(Debug, Default, Args)]
pub struct Parent {
    /// Exit when this process, which must be the parent, exits
    #[arg(long, hide = true, value_name = "PID")]
    die_with: Option<i32>,
}

impl Parent {
    /// Options that bind a child to this process.
    pub fn options() -> [String; 2] {
        ["--die-with".into(), std::process::id().to_string()]
    }

    /// From now on this process gets SIGTERM when its parent dies, however that happens.
    pub fn bind(&self) -> Result {
        let Some(parent) = self.die_with else { return Ok(()) };
        set_parent_process_death_signal(Some(Signal::TERM)).context("setting the parent-death signal")?;
        // The parent may have died before the call.
        if getppid().map(Pid::as_raw_pid) != Some(parent) {
            return Err(Failure::new(ErrorKind::Interrupted, "the process that started this one has ended"));
        }
        Ok(())
    }

    /// Lets this process outlive its parent.
    pub fn unbind() -> Result {
        Ok(set_parent_process_death_signal(None).context("leaving the parent")?)
    }
}

/// Signals that end a service.
pub struct Signals {
    received: std::sync::Mutex<mpsc::Receiver<&'static str>>,
}

impl Signals {
    /// Installs handlers: from now on the signals are queued and do not kill the process.
    pub fn install(runtime: &Runtime) -> Result<Signals> {
        let _inside = runtime.enter();
        Ok(Signals { received: cluster::process::signals()?.into() })
    }

    /// The name of the next signal, or `None` on timeout.
    pub fn wait(&self, runtime: &Runtime, timeout: Duration) -> Option<&'static str> {
        let mut received = self.received.lock().ok()?;
        runtime.block_on(async { tokio::time::timeout(timeout, received.recv()).await.ok().flatten() })
    }
}

/// Tells systemd's watchdog, if there is one, that the caller's loop still turns. Call it about once a second.
/// Returns false if there is none.
pub fn feed_watchdog() -> bool {
    let is_enabled = sd_notify::watchdog_enabled().is_some();
    if is_enabled {
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
    }
    is_enabled
}

/// Prints the ready line, and tells systemd. A closed stdout is not an error.
pub fn announce(details: &serde_json::Value) {
    let _ = sd_notify::notify(&[NotifyState::Ready]);
    let mut stdout = std::io::stdout().lock();
    let _ = writeln!(stdout, "{READY} {details}").and_then(|()| stdout.flush());
}

/// Redirects stdin, stdout and stderr to `/dev/null`, so that the parent can go away.
pub fn detach_stdio() -> Result {
    let null = OpenOptions::new().read(true).write(true).open("/dev/null").context("/dev/null")?;
    rustix::stdio::dup2_stdin(&null).context("closing stdin")?;
    rustix::stdio::dup2_stdout(&null).context("closing stdout")?;
    rustix::stdio::dup2_stderr(&null).context("closing stderr")?;
    Ok(())
}

/// Exits the process after `timeout`, so that a stuck shutdown cannot block its caller for ever.
pub fn end_within(timeout: Duration, exit: Exit) {
    let ended = std::thread::Builder::new().name("end-within".into()).spawn(move || {
        std::thread::sleep(timeout);
        tracing::warn!(?timeout, "shutdown timed out; exiting now. Check the disk and the network");
        std::process::exit(exit as i32);
    });
    if let Err(error) = ended {
        tracing::warn!(%error, "cannot start the shutdown timer; kill the process if it does not exit");
    }
}
