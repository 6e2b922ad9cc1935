//! Detects that a waiting caller was interrupted. The kernel's INTERRUPT request does not name the signal, and many
//! signals are no reason to fail. The signal stays pending until the reply, so it can be read from `/proc`.
//!
//! `/proc` also tells a caller's user, and whether it sleeps. A caller outside the mount's container is *invisible*:
//! the kernel gives it the thread id 0.

use std::time::{Duration, Instant};

use backoff::Backoff;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};

/// The delay before the first poll, which quick requests never reach. Later polls are rarer.
const LOOK_FIRST: Duration = Duration::from_millis(250);
/// The longest pause between two polls.
const LOOK_LAST: Duration = Duration::from_millis(500);
const SYSCALL_READ_TIMEOUT: Duration = Duration::from_millis(250);
const SYSCALL_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Signals that ask for termination. Others (timers, profilers, children) are no reason for a file system to fail;
/// fatal ones appear as `SIGKILL`.
const ENDING: [i32; 5] = [libc::SIGHUP, libc::SIGINT, libc::SIGQUIT, libc::SIGTERM, libc::SIGKILL];

/// Returns once the thread has an [`ENDING`] signal. Never returns for thread 0, an invisible caller.
pub async fn interrupted(thread: u32) {
    wait_for_ending_signal(thread, pending_signals).await;
}

/// As [`interrupted`], but only for a signal that the thread does not handle.
pub async fn killed(thread: u32) {
    wait_for_ending_signal(thread, fatal_signals).await;
}

async fn wait_for_ending_signal(thread: u32, signals: fn(u32) -> u64) {
    let mut backoff = Backoff::new(LOOK_FIRST, LOOK_LAST);
    loop {
        tokio::time::sleep(backoff.next_full_pause()).await;
        if wants_end(signals(thread)) {
            return;
        }
    }
}

/// True if the thread has a signal that it does not block, or is gone.
pub fn has_signal(thread: u32) -> bool {
    pending_signals(thread) != 0
}

fn wants_end(signals: u64) -> bool {
    ENDING.iter().any(|signal| signals & (1 << (signal - 1)) != 0)
}

/// Signals that wait for the thread, or its process, and that it does not block: all of them if it is gone.
fn pending_signals(thread: u32) -> u64 {
    masks(thread, |mask| (mask("SigPnd:") | mask("ShdPnd:")) & !mask("SigBlk:"))
}

/// The pending signals that the thread neither blocks, handles nor ignores.
fn fatal_signals(thread: u32) -> u64 {
    masks(thread, |mask| {
        (mask("SigPnd:") | mask("ShdPnd:")) & !(mask("SigBlk:") | mask("SigCgt:") | mask("SigIgn:"))
    })
}

/// Evaluates `of` over the signal masks of `proc_pid_status(5)`.
fn masks(thread: u32, of: impl FnOnce(&dyn Fn(&str) -> u64) -> u64) -> u64 {
    if thread == 0 {
        return 0;
    }
    let Some(status) = status_of(thread) else {
        return if is_gone(thread) { u64::MAX } else { 0 };
    };
    of(&|field| {
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        line.and_then(|rest| u64::from_str_radix(rest.trim(), 16).ok())
            .unwrap_or(0)
    })
}

/// The thread's `proc_pid_status(5)`. Decoded lossily, because the kernel may cut the program's name inside a
/// character.
fn status_of(thread: u32) -> Option<String> {
    Some(String::from_utf8_lossy(&std::fs::read(format!("/proc/{thread}/status")).ok()?).into_owned())
}

/// True if the thread no longer exists. Its absence from `/proc` does not prove that: it may be another user's and
/// hidden, or there may be no `/proc`.
fn is_gone(thread: u32) -> bool {
    let pid = i32::try_from(thread).ok().and_then(Pid::from_raw);
    pid.is_none_or(|pid| test_kill_process(pid) == Err(Errno::SRCH))
}

/// True if the thread is known to sleep interruptibly, to be stopped, or to be gone. The kernel does none of that
/// between waking a thread for a reply and applying the reply.
pub fn is_at_rest(thread: u32) -> bool {
    let Ok(status) = std::fs::read(format!("/proc/{thread}/status")) else {
        return thread != 0 && is_gone(thread);
    };
    let state = status
        .split(|byte| *byte == b'\n')
        .find_map(|line| line.strip_prefix(b"State:\t")?.first());
    state.is_some_and(|state| b"STtZX".contains(state))
}

/// Whether a thread that waits for a flush is known to get its error. `dup2`, `exec` and an exit discard it.
pub fn is_in_close(thread: u32) -> bool {
    // `exec` may hold a lock that this read needs until it has the flush's reply, so the reply must not wait for the read.
    let (sender, receiver) = std::sync::mpsc::channel();
    let _detached = std::thread::Builder::new().spawn(move || sender.send(blocking_syscall(thread)));

    // A thread that exits gives up its memory before its files.
    receiver.recv_timeout(SYSCALL_READ_TIMEOUT) == Ok(Some(libc::SYS_close))
        && status_of(thread).is_some_and(|status| status.contains("\nVmSize:"))
}

/// The system call in which the thread sleeps, or soon will. `None` without the right to trace the thread.
fn blocking_syscall(thread: u32) -> Option<libc::c_long> {
    let began = Instant::now();
    while began.elapsed() < SYSCALL_READ_TIMEOUT {
        let call = std::fs::read_to_string(format!("/proc/{thread}/syscall")).ok()?;
        if !call.starts_with("running") {
            return call.split(' ').next()?.parse().ok();
        }
        std::thread::sleep(SYSCALL_POLL_INTERVAL);
    }
    None
}

/// A visible thread's file system uid: the last of the four in `proc_pid_status(5)`.
pub fn user_of(thread: u32) -> Option<u32> {
    let status = status_of(thread)?;
    let line = status.lines().find_map(|line| line.strip_prefix("Uid:"))?;
    line.split_whitespace().nth(3)?.parse().ok()
}

/// True if two threads are known to belong to different processes.
pub fn are_different_programs(one: u32, other: u32) -> bool {
    one != other
        && process_of(one)
            .zip(process_of(other))
            .is_some_and(|(one, other)| one != other)
}

fn process_of(thread: u32) -> Option<u32> {
    let status = status_of(thread)?;
    let line = status.lines().find_map(|line| line.strip_prefix("Tgid:"))?;
    line.trim().parse().ok()
}

/// True if the thread is visible, and belongs to root or to the user who runs the mount.
pub fn is_owner_or_root(thread: u32) -> bool {
    user_of(thread).is_some_and(|user| user == 0 || user == rustix::process::getuid().as_raw())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_is_known_whatever_the_program_is_called() {
        let cut = std::thread::Builder::new().name("программа".into());
        let user = cut.spawn(|| user_of(rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs()));
        assert_eq!(
            user.ok().and_then(|thread| thread.join().ok()),
            Some(Some(rustix::process::geteuid().as_raw()))
        );
    }

    #[test]
    fn only_signals_that_ask_for_an_end_interrupt() {
        let bit = |signal: i32| 1_u64 << (signal - 1);
        for signal in ENDING {
            assert!(wants_end(bit(signal) | bit(libc::SIGCHLD)), "{signal}");
        }
        for signal in [
            libc::SIGCHLD,
            libc::SIGALRM,
            libc::SIGURG,
            libc::SIGPROF,
            libc::SIGWINCH,
        ] {
            assert!(!wants_end(bit(signal)), "{signal}");
        }
    }

    #[test]
    fn own_thread_has_no_signal_and_a_strange_one_is_gone() {
        assert!(!has_signal(std::process::id()));
        assert!(!has_signal(0));
        assert!(has_signal(u32::MAX));
        assert_eq!(user_of(std::process::id()), Some(rustix::process::geteuid().as_raw()));
        assert_eq!(user_of(0), None);
    }

    #[test]
    fn thread_whose_system_call_is_unknown_is_not_in_close() {
        let thread = rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs();
        let observer = std::thread::spawn(move || {
            std::thread::sleep(Duration::from_millis(20));
            is_in_close(thread)
        });
        while !observer.is_finished() {
            std::hint::spin_loop();
        }
        assert_eq!(observer.join().ok(), Some(false));
    }
}
