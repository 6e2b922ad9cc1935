//! Runs one child process and restarts it with backoff.
//!
//! The *supervisor*, the process of `globalfs up`, runs one such task for each child. A child says that it can be used
//! by printing its *ready line*, which begins with `ready`.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use backoff::Backoff;
use cluster::error::ErrorKind;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::program::{self, Program, READY};

const PAUSE_FIRST: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// A child that ran this long is not in a crash loop, so its backoff is reset.
const LIFE_LONG: Duration = Duration::from_secs(20);
/// A longer log is rotated when the child starts.
const LOG_BYTES_MAX: u64 = 64 << 20;
const TAIL_BYTES_MAX: u64 = 8 << 10;
/// Prefix of the program's error messages.
const MESSAGE_PREFIX: &str = "globalfs: ";

/// The role of a child.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Hosts replicas.
    Node,
    /// Serves S3.
    Gateway,
    /// Mounts the volume.
    Mount {
        /// The mount point.
        point: PathBuf,
    },
}

/// How to start a child.
#[derive(Clone, Debug)]
pub struct Spec {
    /// The name in messages and file names: `us-1`, `mount-us`.
    pub name: String,
    /// Its role.
    pub kind: Kind,
    /// Its region.
    pub region: String,
    /// Arguments of this program.
    pub args: Vec<OsString>,
    /// The file that receives its stderr.
    pub log: PathBuf,
    /// Where its pid is written.
    pub pid_file: PathBuf,
}

/// The supervisor's stop request to a child.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stop {
    /// Keep running.
    Run,
    /// Stop with SIGTERM.
    Term,
    /// Stop with SIGKILL.
    Kill,
}

/// A change in a child's state.
#[derive(Debug)]
pub(crate) struct Event {
    /// The child's index in the supervisor.
    pub child: usize,
    /// The change.
    pub kind: EventKind,
}

/// The stages of a child's life.
#[derive(Debug)]
pub(crate) enum EventKind {
    /// The process was spawned.
    Started {
        /// The process id.
        pid: u32,
    },
    /// The process printed its ready line.
    Ready,
    /// The process exited without a stop request.
    Ended {
        /// A description of the exit status.
        how: String,
        /// The kind of failure, if the exit code is one of ours.
        failure: Option<ErrorKind>,
        /// The last message in its log.
        last_error: String,
        /// The pause before the restart.
        retry_in: Duration,
    },
}

/// Keeps a child running until a stop is requested. Returns the path of its log if it then fails or has to be killed.
/// `child` is its index in the supervisor, which the events carry.
pub(crate) async fn keep(
    child: usize,
    spec: Spec,
    events: mpsc::Sender<Event>,
    mut stop: watch::Receiver<Stop>,
    program: Program,
) -> Option<PathBuf> {
    let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    let mut again = false;
    while *stop.borrow_and_update() == Stop::Run {
        let born = Instant::now();
        // Before a restart, remove the dead mount that the previous process may have left.
        if let (true, Kind::Mount { point }) = (again, &spec.kind) {
            super::leftovers::detach(point, &program.progress);
        }
        let ended = match spawn(&spec) {
            Ok(process) => {
                let pid = process.id().unwrap_or(0);
                // The child runs already, so it is supervised in any case.
                if let Err(error) = fs::write(&spec.pid_file, format!("{pid}\n")) {
                    let file = spec.pid_file.display();
                    program.progress.warn(format!(
                        "cannot write the pid file {file} ({error}); continuing without it"
                    ));
                }

                let _ = events
                    .send(Event {
                        child,
                        kind: EventKind::Started { pid },
                    })
                    .await;
                watch_over(child, process, &events, &mut stop).await
            }
            Err(error) => Err(error),
        };
        let _ = fs::remove_file(&spec.pid_file);
        if *stop.borrow() != Stop::Run {
            return ended.is_ok_and(|status| !status.success()).then_some(spec.log);
        }
        again = true;
        if born.elapsed() >= LIFE_LONG {
            backoff.reset();
        }
        let pause = backoff.next_full_pause();
        let kind = exit_report(&spec, ended, pause, &program);
        let _ = events.send(Event { child, kind }).await;
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            _ = stop.changed() => return None,
        }
    }
    None
}

/// A command for the running executable, even if its file has since been replaced.
pub(crate) fn this_program() -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("globalfs");
    command
}

fn spawn(spec: &Spec) -> io::Result<Child> {
    let mut command = this_program();
    command.args(&spec.args).args(program::child_options());
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(open_log(&spec.log)?);
    // In a process group of its own, the child gets no Ctrl-C from the terminal. Only the supervisor does, and it ends
    // the children in order.
    command.process_group(0);
    // The allocator's default of eight arenas per CPU costs memory and does not speed these processes up.
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        command.env("MALLOC_ARENA_MAX", "2");
    }
    command.spawn()
}

fn open_log(log: &Path) -> io::Result<File> {
    if fs::metadata(log).is_ok_and(|metadata| metadata.len() > LOG_BYTES_MAX) {
        fs::rename(log, log.with_extension("log.1"))?;
    }
    OpenOptions::new().create(true).append(true).open(log)
}

/// Forwards the ready line and stop requests until the process exits.
async fn watch_over(
    child: usize,
    mut process: Child,
    events: &mpsc::Sender<Event>,
    stop: &mut watch::Receiver<Stop>,
) -> io::Result<ExitStatus> {
    let pid = process.id().and_then(|pid| Pid::from_raw(pid.cast_signed()));
    let mut lines = process.stdout.take().map(|stdout| BufReader::new(stdout).lines());
    loop {
        tokio::select! {
            status = process.wait() => return status,
            line = next_line(&mut lines) => match line {
                Some(line) if line.starts_with(READY) => {
                    let _ = events.send(Event { child, kind: EventKind::Ready }).await;
                }
                Some(_) => {}
                None => lines = None,
            },
            changed = stop.changed() => {
                let stop_mode = if changed.is_err() { Stop::Kill } else { *stop.borrow_and_update() };
                if let Some(pid) = pid {
                    signal(pid, stop_mode);
                }
            }
        }
    }
}

/// Never completes once there is nothing more to read.
async fn next_line(lines: &mut Option<tokio::io::Lines<BufReader<tokio::process::ChildStdout>>>) -> Option<String> {
    match lines {
        Some(lines) => lines.next_line().await.ok().flatten(),
        None => std::future::pending().await,
    }
}

fn signal(pid: Pid, stop_mode: Stop) {
    // The child has not been waited for, so its pid cannot have been reused. It may have exited already.
    let _ = match stop_mode {
        Stop::Run => Ok(()),
        // A stopped process needs SIGCONT to shut down cleanly.
        Stop::Term => kill_process(pid, Signal::TERM).and_then(|()| kill_process(pid, Signal::CONT)),
        Stop::Kill => kill_process(pid, Signal::KILL),
    };
}

fn exit_report(spec: &Spec, ended: io::Result<ExitStatus>, retry_in: Duration, program: &Program) -> EventKind {
    let (how, failure) = match &ended {
        Err(error) => (format!("could not be started: {error}"), None),
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => (format!("exited with code {code}"), (program.error_kind)(code)),
            (None, signal) => (format!("was killed by signal {}", signal.unwrap_or(0)), None),
        },
    };
    // A killed process has printed no error; one in the log would be stale.
    let last_error = if failure.is_some() {
        stderr_tail(&spec.log).unwrap_or_default()
    } else {
        String::new()
    };
    EventKind::Ended {
        how,
        failure,
        last_error,
        retry_in,
    }
}

/// The last message with [`MESSAGE_PREFIX`] near the end of the log.
fn stderr_tail(log: &Path) -> io::Result<String> {
    let mut file = File::open(log)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES_MAX)))?;
    let mut tail = Vec::new();
    file.take(TAIL_BYTES_MAX).read_to_end(&mut tail)?;
    let tail = String::from_utf8_lossy(&tail);
    let words = tail.lines().rev().find_map(|line| line.strip_prefix(MESSAGE_PREFIX));
    Ok(words.unwrap_or_default().trim().to_owned())
}
