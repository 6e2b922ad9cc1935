//! A worker's relation to its [keeper](super::keeper): what it inherits, and what it leaves to its successor.
//!
//! The keeper is the parent process, which outlives workers and holds descriptors for them. A *successor* is a worker
//! that continues the mount after a crash or a reload. It inherits `/dev/fuse` and the *records*: shared memory with
//! the session and with all that the kernel knows of the mount.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::handover::{FORMAT, Handover, Record};
use fs_fuse::{Inherited, Mount, Paused};
use net::Fingerprint;
use parking_lot::Mutex;
use rustix::net::RecvFlags;
use rustix::process::{Pid, Signal, getppid, kill_process, set_parent_process_death_signal};

use super::channel::{Channel, LOG, Message, NEXT_PROGRAM, PROGRAM, Start};
use super::keeper::KEEPER_VARIABLE;

const DEVICE: &str = "device";
const RECORDS: &str = "records";
/// The time in which a new program must have read the configuration.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// The process that serves a mount.
#[derive(Debug)]
pub struct Worker {
    /// For the mount's client.
    pub handover: Handover,
    channel: Arc<Channel>,
    start: Start,
    began: Instant,
    inherited: Mutex<BTreeMap<String, OwnedFd>>,
}

impl Worker {
    /// `None` unless a keeper has started this process.
    pub fn of_this_process() -> Result<Option<Worker>> {
        let Ok(keeper) = std::env::var(KEEPER_VARIABLE) else {
            return Ok(None);
        };
        Ok(Some(
            Worker::connect(&keeper).context("starting the mount's worker process")?,
        ))
    }

    fn connect(keeper: &str) -> anyhow::Result<Worker> {
        // To its users the keeper is the mount, so killing it must not leave half of one.
        set_parent_process_death_signal(Some(Signal::KILL))?;
        ensure!(keeper.parse() == Ok(Pid::as_raw(getppid())), "its keeper has exited");
        // The kernel names a process after its file, here a descriptor's number.
        rustix::thread::set_name(c"globalfs")?;
        // A thread that serves the kernel is not replaced, but the whole process is.
        let report = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            report(panic);
            if std::thread::current()
                .name()
                .is_some_and(|name| name == "main" || name.starts_with("fuse"))
            {
                std::process::abort();
            }
        }));
        let (began, channel) = (Instant::now(), Channel(io::stdin().as_fd().try_clone_to_owned()?));
        rustix::stdio::dup2_stdin(File::open("/dev/null")?)?;
        let mut inherited = BTreeMap::new();
        let start = loop {
            match channel.receive(RecvFlags::empty())? {
                (Message::Start(start), _) => break start,
                (Message::Descriptor(name), Some(descriptor)) => _ = inherited.insert(name, descriptor),
                _ => {}
            }
        };
        let handover = Handover::create(start.generation, inherited.remove(RECORDS))?;
        Ok(Worker {
            handover,
            channel: Arc::new(channel),
            start,
            began,
            inherited: Mutex::new(inherited),
        })
    }

    /// A mount of a mirror has no sessions, so it stays what it was at first. Call this once.
    pub(super) fn is_mirror(&self, is_mirror_now: bool) -> bool {
        let was_mirror = self.handover.inherited().any(|record| record == Record::Mirror);
        let is_mirror = if self.handover.is_successor() {
            was_mirror
        } else {
            is_mirror_now
        };
        if is_mirror {
            self.handover.record_permanently(Record::Mirror);
        }
        is_mirror
    }

    /// Ends a mount that began with another cluster, whose inode numbers would name other files here. Call this once.
    pub(super) fn bind_to_cluster(&self, Fingerprint(now): Fingerprint, mut restore: Option<u64>) -> Result {
        for record in self.handover.inherited() {
            let Record::Cluster { fingerprint, restored } = record else {
                continue;
            };
            // Only the topology and the operator's file are sure to have the restore's number, so it is compared only
            // if both sides know it.
            if fingerprint != now || restored.zip(restore).is_some_and(|(then, now)| then != now) {
                // Otherwise the keeper would try further workers for a minute, while programs wait.
                let _ = getppid().map(|keeper| kill_process(keeper, Signal::TERM));
                return Err(Failure::new(ErrorKind::Conflict, super::reload::OTHER_CLUSTER));
            }
            restore = restore.or(restored);
        }
        self.handover.record_permanently(Record::Cluster {
            fingerprint: now,
            restored: restore,
        });
        Ok(())
    }

    /// A descriptor that an earlier worker has stored.
    pub(super) fn take(&self, name: &str) -> Option<OwnedFd> {
        self.inherited.lock().remove(name)
    }

    /// Has the keeper hold a descriptor. If that fails, the keeper is dead, and this process is about to be killed.
    pub(super) fn store(&self, name: &str, descriptor: impl AsFd) {
        let _ = self.channel.send_descriptor(name, descriptor.as_fd());
    }

    pub(super) fn share_log(&self) {
        self.store(LOG, io::stderr());
    }

    pub(super) fn inherited_mount(&self) -> Option<Inherited> {
        self.take(DEVICE).map(|device| Inherited {
            device,
            ended: self.began,
        })
    }

    /// For [`Mount::start`]. The program goes with the records, because an older one may not be able to read them.
    pub(super) fn mount_store(&self) -> impl FnOnce(BorrowedFd<'_>) -> io::Result<()> + use<> {
        let (channel, handover) = (self.channel.clone(), self.handover);
        move |device| {
            channel.send_descriptor(DEVICE, device)?;
            channel.send_descriptor(PROGRAM, open_program("/proc/self/exe".as_ref())?.as_fd())?;
            channel.send_descriptor(RECORDS, handover.descriptor().ok_or(io::ErrorKind::OutOfMemory)?)
        }
    }

    /// Must be called inside the runtime whose progress the watchdog is to check.
    pub(super) fn announce(&self, details: serde_json::Value) {
        self.inherited.lock().clear();
        let (channel, has_watchdog) = (self.channel.clone(), self.start.has_watchdog);
        let _ = channel.send(&Message::Ready(details));
        tokio::spawn(async move {
            while has_watchdog && channel.send(&Message::Alive).is_ok() {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
        });
    }

    pub(super) fn announce_end(&self) {
        let _ = self.channel.send(&Message::Ending);
    }

    /// Returns when a reload was requested and all is ready for it. The process must then exit without cleaning up.
    pub(super) async fn await_reload(&self, mount: &Mount) -> Paused {
        let installed = self.start.installed.display();
        let failure = self
            .start
            .is_fallback
            .then(|| format!("{installed} has failed to take over; see the mount's log"));
        mount.reloads().conclude(failure);
        loop {
            mount.reloads().requested().await;
            let prepared = async {
                let next = self
                    .check_installed()
                    .await
                    .with_context(|| format!("{installed} cannot take over"))?;
                let paused = mount.pause().await?;
                ensure!(
                    self.handover.descriptor().is_some(),
                    "it has had too many inodes; unmount and mount it instead"
                );
                self.store(NEXT_PROGRAM, next);
                Ok(paused)
            };
            match prepared.await {
                Ok(paused) => return paused,
                Err(error) => mount.reloads().conclude(Some(format!("{error:#}"))),
            }
        }
    }

    /// Opens the installed program, once it has accepted this mount's arguments, configuration and records.
    async fn check_installed(&self) -> anyhow::Result<OwnedFd> {
        let program = open_program(&self.start.installed)?;
        let mut arguments = Vec::from_iter(std::env::args_os().skip(1));
        let end_of_options = arguments
            .iter()
            .position(|argument| argument == "--")
            .unwrap_or(arguments.len());
        arguments.insert(end_of_options, format!("--check-handover={FORMAT}").into());
        let mut command = tokio::process::Command::new(format!("/proc/self/fd/{}", program.as_raw_fd()));
        command
            .args(arguments)
            .env_remove(KEEPER_VARIABLE)
            .env("RUST_LOG", "off")
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let output = tokio::time::timeout(CHECK_TIMEOUT, command.output())
            .await
            .context("it does not start")??;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(
            !said.contains("--check-handover"),
            "it is an older release; unmount and mount again instead"
        );
        let said = said
            .lines()
            .next()
            .map_or(output.status.to_string(), |line| line.replacen("globalfs: ", "", 1));
        ensure!(output.status.success(), said);
        Ok(program)
    }
}

fn open_program(path: &std::path::Path) -> io::Result<OwnedFd> {
    Ok(rustix::fs::open(
        path,
        rustix::fs::OFlags::PATH | rustix::fs::OFlags::CLOEXEC,
        rustix::fs::Mode::empty(),
    )?)
}
