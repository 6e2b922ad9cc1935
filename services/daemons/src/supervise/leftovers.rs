//! Cleans up the processes and dead mounts left by a killed supervisor.
//!
//! The *supervisor* is the process of `globalfs up`, which runs a cluster's nodes and mounts as its children.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster::progress::Progress;
use fs_fuse::mounts::{self, MountEntry};
use rustix::fs::statfs;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

/// How long to wait before SIGKILL. Children of a dead supervisor have had SIGTERM and are exiting already.
const EXIT_TIMEOUT: Duration = Duration::from_secs(8);
const PAUSE: Duration = Duration::from_millis(50);

/// How long to wait for `statfs` on a mount.
const SIGN_OF_LIFE: Duration = Duration::from_secs(1);

/// Stops this configuration's processes and removes its mounts: those at `points`, and dead ones elsewhere. The caller
/// must hold the data directory's lock, so that no other supervisor owns them. `run` is the directory of pid files.
pub fn clear(run: &Path, points: &[PathBuf], config: &Path, progress: &Progress) {
    let left: Vec<Pid> = fs::read_dir(run)
        .into_iter()
        .flatten()
        .filter_map(|entry| {
            let path = entry.ok()?.path();
            let is_pid_file = path.extension().is_some_and(|extension| extension == "pid");
            // `up.pid` is the lock file, which has the present supervisor's own pid.
            if !is_pid_file || path.file_stem().is_some_and(|stem| stem == "up") {
                return None;
            }
            let pid = fs::read_to_string(&path)
                .ok()?
                .trim()
                .parse()
                .ok()
                .and_then(Pid::from_raw);
            let _ = fs::remove_file(&path);
            pid.filter(|pid| is_ours(*pid, config))
        })
        .collect();
    if !left.is_empty() {
        progress.warn(format!(
            "stopping {} processes left over from an earlier `globalfs up`",
            left.len()
        ));
        end(&left, config);
    }
    let stale = mounts::table().unwrap_or_default();
    let is_ours = |entry: &&MountEntry| entry.origin().is_some_and(|(_, file)| file == config);
    // Spare live mounts that `globalfs mount` made elsewhere: they resume when the nodes are back.
    for entry in stale
        .iter()
        .filter(is_ours)
        .filter(|entry| points.contains(&entry.point) || is_dead(&entry.point))
    {
        progress.warn(format!("unmounting the leftover mount {}", entry.point.display()));
        detach(&entry.point, progress);
    }
}

/// Unmounts all GlobalFS mounts at this point, and reports any error.
pub fn detach(point: &Path, progress: &Progress) {
    if let Err(error) = mounts::detach_all(point) {
        progress.warn(cluster::error::message(&error));
    }
}

/// Whether the mount's process is gone. A mount that does not answer may just be waiting for its nodes.
fn is_dead(point: &Path) -> bool {
    let (sender, answer) = std::sync::mpsc::channel();
    let point = point.to_owned();
    std::thread::spawn(move || {
        // Not `stat`, which the kernel may answer from its cache.
        let _nobody_waits = sender.send(statfs(&point).err() == Some(Errno::NOTCONN));
    });
    answer.recv_timeout(SIGN_OF_LIFE).unwrap_or(false)
}

/// Sends SIGTERM, and SIGKILL after `EXIT_TIMEOUT`. SIGCONT lets a stopped process act on the SIGTERM.
fn end(left: &[Pid], config: &Path) {
    for pid in left {
        let _ = kill_process(*pid, Signal::TERM).and_then(|()| kill_process(*pid, Signal::CONT));
    }
    let until = Instant::now() + EXIT_TIMEOUT;
    let alive = |pid: &&Pid| test_kill_process(**pid).is_ok() && is_ours(**pid, config);
    while left.iter().any(|pid| alive(&pid)) {
        if Instant::now() >= until {
            for pid in left.iter().filter(alive) {
                let _ = kill_process(*pid, Signal::KILL);
            }
            std::thread::sleep(PAUSE);
            return;
        }
        std::thread::sleep(PAUSE);
    }
}

/// Pids are reused, so check that the process is this program with this configuration.
fn is_ours(pid: Pid, config: &Path) -> bool {
    let Ok(command) = fs::read(format!("/proc/{}/cmdline", pid.as_raw_nonzero())) else {
        return false;
    };
    let mut words = command.split(|&byte| byte == 0);
    let program = words.next().unwrap_or_default();
    let config = config.as_os_str().as_encoded_bytes();
    program.ends_with(b"globalfs") && words.any(|word| word == config)
}
