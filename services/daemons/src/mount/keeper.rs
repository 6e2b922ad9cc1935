//! A mount's *keeper*: the small process that `globalfs mount` starts. Its child, the *worker*, serves the mount.
//!
//! The keeper holds the descriptors that the worker gives it, among them `/dev/fuse`, so the kernel's requests wait
//! while it replaces a worker that has crashed or asked for that. It passes signals on, and ends with the last worker.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster::error::{ErrorKind, Failure, Result};
use rustix::net::RecvFlags;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::Interest;
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::mpsc;

use super::channel::{Channel, LOG, Message, NEXT_PROGRAM, PROGRAM, Start};
use crate::program::{self, Program};

/// Set for a worker, to its keeper's process id. The worker has the keeper's arguments.
pub(super) const KEEPER_VARIABLE: &str = "GLOBALFS_KEEPER";
const TICK: Duration = Duration::from_millis(500);
/// Programs wait while no worker starts. After this time they get errors instead.
const START_PATIENCE: Duration = Duration::from_secs(60);
/// The exit code of a panic.
const PANICKED: i32 = 101;

struct Keeper<'a> {
    program: &'a Program,
    detached: bool,
    signals: mpsc::Receiver<&'static str>,
    descriptors: BTreeMap<String, OwnedFd>,
    start: Start,
    /// The present worker has reported that the mount answers.
    is_ready: bool,
    is_ending: bool,
    /// A request to stop, which each further worker gets once it is ready.
    stop: Option<Signal>,
}

/// Runs workers until the mount ends, and returns the last one's exit code. `detached` is set in a background process.
pub fn run(detached: bool, program: &Program) -> Result<i32> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    let has_watchdog = sd_notify::watchdog_enabled().is_some();
    // The channel carries only text.
    let installed = program::installed_path().to_string_lossy().into_owned().into();
    let start = Start {
        generation: 0,
        installed,
        has_watchdog,
        is_fallback: false,
    };
    runtime.block_on(async {
        let (signals, descriptors) = (cluster::process::signals()?, BTreeMap::new());
        Keeper {
            program,
            detached,
            signals,
            descriptors,
            start,
            is_ready: false,
            is_ending: false,
            stop: None,
        }
        .run()
        .await
    })
}

impl Keeper<'_> {
    async fn run(mut self) -> Result<i32> {
        let mut served_until = Instant::now();
        loop {
            let next = self.descriptors.remove(NEXT_PROGRAM);
            self.is_ready = false;
            let status = match self.spawn(next.as_ref()) {
                Ok((child, channel)) => self.watch(child, &channel).await?,
                Err(error) if self.start.generation == 0 => return Err(error.into()),
                Err(error) => {
                    tracing::error!("{error:#}");
                    ExitStatus::from_raw((self.program.exit_code)(ErrorKind::Other) << 8)
                }
            };

            // `None` stands for a crash: a signal or a panic.
            let code = status.code().filter(|code| *code != PANICKED);
            let is_reload = self.descriptors.contains_key(NEXT_PROGRAM);

            // A worker that has served is replaced for a reload, or after a crash unless the mount was ending. A
            // successor that has failed to start is replaced if it was a new program, and otherwise while there is
            // time. If the very first worker fails to start, the mount fails.
            let goes_on = if self.is_ready {
                served_until = Instant::now();
                is_reload || (code.is_none() && !self.is_ending)
            } else {
                let has_time = self.stop.is_none() && served_until.elapsed() < START_PATIENCE;
                self.start.generation > 0 && (next.is_some() || has_time)
            };
            if !goes_on {
                let kind = if self.stop.is_some() && !self.is_ready {
                    ErrorKind::Interrupted
                } else {
                    ErrorKind::Other
                };
                return code
                    .ok_or_else(|| Failure::new(kind, format!("the mount's worker process has died ({status})")));
            }
            if !is_reload {
                tracing::error!(%status, "the mount's worker process has died; starting another");
            }
            if !self.is_ready && next.is_none() {
                tokio::time::sleep(TICK).await;
            }
            self.start.is_fallback = !self.is_ready && (next.is_some() || self.start.is_fallback);
            self.start.generation += 1;
        }
    }

    /// Starts a worker from the program `next`, or else from the one that has last served. Its stdin is the channel, in
    /// which the descriptors and `Start` already wait.
    fn spawn(&self, next: Option<&OwnedFd>) -> anyhow::Result<(Child, Channel)> {
        let (channel, theirs) = Channel::pair()?;
        for (name, descriptor) in &self.descriptors {
            channel.send_descriptor(name, descriptor.as_fd())?;
        }
        channel.send(&Message::Start(self.start.clone()))?;
        let program = next.or(self.descriptors.get(PROGRAM));
        let mut command = Command::new(program.map_or("/proc/self/exe".into(), |file| {
            format!("/proc/self/fd/{}", file.as_raw_fd())
        }));
        command.arg0("globalfs-worker").args(std::env::args_os().skip(1));
        let child = command
            .env(KEEPER_VARIABLE, std::process::id().to_string())
            .stdin(theirs)
            .spawn();
        Ok((child.context("starting the mount's worker process")?, channel))
    }

    /// Returns when the worker has died.
    async fn watch(&mut self, mut child: Child, channel: &Channel) -> Result<ExitStatus> {
        let pid = child
            .id()
            .and_then(|id| Pid::from_raw(id.try_into().ok()?))
            .context("the worker has no process id")?;
        let socket = watchable(channel).context("watching the mount's worker process")?;
        // Counted in ticks, because both processes may be stopped for a while.
        let (mut silence, mut is_open, mut ticks) = (Duration::ZERO, true, tokio::time::interval(TICK));
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut was_zombie = false;
        let status = loop {
            tokio::select! {
                biased;
                status = child.wait() => break status.context("waiting for the mount's worker process")?,
                Ok(()) = socket.readable(), if is_open => {
                    // Clears the readiness.
                    let _ = socket.try_io(Interest::READABLE, || Err::<(), _>(io::ErrorKind::WouldBlock.into()));
                    (is_open, silence) = (self.receive(channel, Some(pid))?, Duration::ZERO);
                }
                Some(name) = self.signals.recv() => self.pass_on(name, pid),
                _ = ticks.tick() => {
                    if self.is_ready || self.start.generation > 0 {
                        program::feed_watchdog();
                    }
                    silence += TICK;
                    if self.has_hung(silence) {
                        tracing::error!(?silence, "the mount's worker process hangs; killing it");
                        let _ = kill_process(pid, Signal::KILL);
                    }
                    // A thread may wait in the kernel for a request that only the next worker can answer.
                    match zombie_status(pid) {
                        Some(status) if was_zombie => break status,
                        Some(_) => {
                            was_zombie = true;
                            ticks.reset_after(TICK / 5);
                        }
                        None => {}
                    }
                }
            }
        };
        self.receive(channel, None)?;
        tokio::spawn(async move { child.wait().await });
        Ok(status)
    }

    fn has_hung(&self, silence: Duration) -> bool {
        match self.is_ready {
            true => sd_notify::watchdog_enabled().is_some_and(|limit| silence > limit),
            false => self.start.generation > 0 && silence > START_PATIENCE,
        }
    }

    fn pass_on(&mut self, name: &str, worker: Pid) {
        let signal = match name {
            "SIGHUP" => Signal::HUP,
            "SIGINT" => Signal::INT,
            _ => Signal::TERM,
        };
        // In the background, SIGHUP reopens the log.
        if signal != Signal::HUP || !self.detached {
            self.stop = Some(signal);
        }
        // A successor that is still starting could not unmount.
        if self.is_ready || self.start.generation == 0 {
            let _ = kill_process(worker, signal);
        }
    }

    /// Handles the messages that have arrived. False if no more can come.
    fn receive(&mut self, channel: &Channel, worker: Option<Pid>) -> Result<bool> {
        loop {
            match channel.receive(RecvFlags::DONTWAIT) {
                Ok((Message::Descriptor(name), Some(log))) if name == LOG => _ = rustix::stdio::dup2_stderr(log),
                Ok((Message::Descriptor(name), Some(descriptor))) => _ = self.descriptors.insert(name, descriptor),
                Ok((Message::Ready(details), _)) => {
                    self.is_ready = true;
                    if self.start.generation == 0 {
                        self.announce(details)?;
                    } else if let Some((worker, signal)) = worker.zip(self.stop) {
                        let _ = kill_process(worker, signal);
                    }
                }
                Ok((Message::Ending, _)) => self.is_ending = true,
                Ok(_) => {}
                Err(error) => return Ok(error.kind() == io::ErrorKind::WouldBlock),
            }
        }
    }

    fn announce(&self, mut details: serde_json::Value) -> Result {
        details["pid"] = std::process::id().into();
        if self.detached {
            program::unbind_from_parent()?;
        }
        self.program.announce(&details);
        if self.detached { program::detach_stdio() } else { Ok(()) }
    }
}

fn watchable(channel: &Channel) -> io::Result<UnixStream> {
    let socket = std::os::unix::net::UnixStream::from(channel.0.try_clone()?);
    socket.set_nonblocking(true).and_then(|()| UnixStream::from_std(socket))
}

/// The status of a process whose first thread has exited, even if others have not: `proc_pid_stat(5)`.
fn zombie_status(pid: Pid) -> Option<ExitStatus> {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    // In a container, `/proc` may be that of another namespace.
    let is_our_zombie = fields.get(..2)? == ["Z", &std::process::id().to_string()];
    Some(ExitStatus::from_raw(
        fields.get(49).filter(|_| is_our_zombie)?.parse().ok()?,
    ))
}
