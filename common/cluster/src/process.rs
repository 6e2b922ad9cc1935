//! Prepares a process for talking to a cluster.

use std::fs;

use anyhow::Context;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::runtime::Runtime;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;

use crate::error::Result;

/// The most threads for blocking file I/O. This many are enough for a disk or a network file system.
const BLOCKING_THREADS_MAX: usize = 64;

/// The runtime for any command that talks to nodes. It has one thread, and passes bulk data to worker threads.
pub fn runtime() -> Result<Runtime> {
    allow_open_files();
    datastore::workers::enable();
    Ok(net::runtime("globalfs").context("starting the runtime")?)
}

/// A runtime on all processors, for commands that move or hash much data.
pub fn parallel_runtime() -> Result<Runtime> {
    allow_open_files();
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(datastore::workers::count());
    builder
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_name("globalfs")
        .enable_all();
    Ok(builder.build().context("starting the runtime")?)
}

/// Raises the limit on open files to the hard limit: logs, tables and caches may exceed the soft one.
fn allow_open_files() {
    let allowed = getrlimit(Resource::Nofile);
    if allowed.current != allowed.maximum
        && let Err(error) = setrlimit(
            Resource::Nofile,
            Rlimit {
                current: allowed.maximum,
                ..allowed
            },
        )
    {
        tracing::warn!(%error, allowed = allowed.current, "cannot raise the limit on open files; use `ulimit -n`");
    }
}

/// Installs handlers for the signals that end a service, and returns their names as they arrive. Needs a runtime.
pub fn signals() -> Result<mpsc::Receiver<&'static str>> {
    let (sender, received) = mpsc::channel(4);
    let ends = [
        (SignalKind::terminate(), "SIGTERM"),
        (SignalKind::interrupt(), "SIGINT"),
        (SignalKind::hangup(), "SIGHUP"),
    ];
    // Under `nohup` SIGHUP is ignored; a handler would undo that.
    let outlives = is_hangup_ignored(&fs::read_to_string("/proc/self/status").unwrap_or_default());
    for (kind, name) in ends
        .into_iter()
        .filter(|(kind, _)| !(outlives && *kind == SignalKind::hangup()))
    {
        let mut stream = signal(kind).with_context(|| format!("handling {name}"))?;
        let sender = sender.clone();
        tokio::spawn(async move {
            while stream.recv().await.is_some() {
                // A full queue already holds enough signals.
                let _ = sender.try_send(name);
            }
        });
    }
    Ok(received)
}

/// Parses `/proc/PID/status`, whose masks have signal 1 in the lowest bit: `proc_pid_status(5)`.
fn is_hangup_ignored(status: &str) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nohup_is_seen_in_the_masks() {
        let status = |ignored: &str| format!("Name:\tglobalfs\nSigBlk:\t0000000000000001\nSigIgn:\t{ignored}\n");
        assert!(is_hangup_ignored(&status("0000000000001001")));
        assert!(!is_hangup_ignored(&status("0000000000001000")));
        assert!(!is_hangup_ignored(""));
    }
}
