//! Finds the [`Origin`] of a calling thread. An *origin* is a set of programs that may depend on each other's changes,
//! such as a script and its commands. If a journal (`durability=fsync`) loses changes that it has already acknowledged,
//! the mount uses origins to tell which programs are affected.
//!
//! A thread's origin is its login, if the kernel's audit system knows one; `sudo` inherits the login. Otherwise it is
//! the thread's process session (`getsid`). All callers that the mount cannot see share origin 0.

use client_core::journal::Origin;
use rustix::process::{Pid, getsid};

use crate::fs::{Thread, known_asker};

/// The content of `/proc/PID/sessionid` outside a login.
const NO_LOGIN: u32 = u32::MAX;
/// Keeps the numbers of logins apart from those of sessions.
const LOGIN: u64 = 1 << 32;

tokio::task_local! {
    /// The thread whose `close` or `fsync` a flush serves. Other tasks record their calling thread as their *asker*. A
    /// flush must not, because its updates would then wait for that thread's *drafts*, the new files that only this
    /// mount knows so far.
    static WRITER: Option<Thread>;
}

/// Runs a flush whose updates count as those of `writer`.
pub(crate) fn written_by<T>(writer: Option<Thread>, flush: impl Future<Output = T>) -> impl Future<Output = T> {
    WRITER.scope(writer, flush)
}

/// The origin of the thread that this task works for; `None` in the mount's background work.
pub(crate) fn of_asker() -> Option<Origin> {
    let thread = known_asker().or_else(|| WRITER.try_with(|writer| *writer).ok()?)?;
    Some(Origin(login(thread).or_else(|| session(thread)).unwrap_or(0)))
}

fn login(thread: Thread) -> Option<u64> {
    let id: u32 = std::fs::read_to_string(format!("/proc/{thread}/sessionid"))
        .ok()?
        .trim()
        .parse()
        .ok()?;
    (id != NO_LOGIN).then_some(LOGIN | u64::from(id))
}

fn session(thread: Thread) -> Option<u64> {
    let thread = Pid::from_raw(i32::try_from(thread).ok()?)?;
    u64::try_from(Pid::as_raw(getsid(Some(thread)).ok())).ok()
}
