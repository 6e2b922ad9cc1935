//! The [`Origin`] of a calling thread: its login if the kernel's audit system knows one, which `sudo` inherits, else
//! its session. Callers that the mount cannot see are one origin.

use client_core::journal::Origin;
use rustix::process::{Pid, getsid};

use crate::fs::{Thread, known_asker};

/// The content of `/proc/PID/sessionid` outside a login.
const NO_LOGIN: u32 = u32::MAX;
/// Keeps the numbers of logins apart from those of sessions.
const LOGIN: u64 = 1 << 32;

tokio::task_local! {
    /// The thread whose `close` or `fsync` a flush serves. A flush has no asker, which would make it wait for drafts.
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
    let id: u32 = std::fs::read_to_string(format!("/proc/{thread}/sessionid")).ok()?.trim().parse().ok()?;
    (id != NO_LOGIN).then_some(LOGIN | u64::from(id))
}

fn session(thread: Thread) -> Option<u64> {
    let thread = Pid::from_raw(i32::try_from(thread).ok()?)?;
    u64::try_from(Pid::as_raw(getsid(Some(thread)).ok())).ok()
}
