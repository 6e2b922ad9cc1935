//! Counts the steps of a running command, and can kill it after a given step.
//!
//! The table of promises interrupts a command at each point where it may leave its work half done. A *step* is a run of
//! consecutive updates of one kind, a request to a node, or a wait. Updates and requests are recognised by the client's
//! log events, and waits by the command's standard error. These are not the steps of a seed in `search`.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use parking_lot::Mutex;
use sim_machine::kernel::{self, Process};

use crate::host::{HANG, Running};

/// The target under which the client logs its updates and requests.
pub const TARGET: &str = "globalfs_step";
/// The message of the event that follows a request to a node.
const REQUEST: &str = "operated";
/// The start of the line with which a command announces a wait.
const WAIT: &str = "waiting";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The commands that `follow` is following.
static WATCHED: Mutex<BTreeMap<Process, Progress>> = Mutex::new(BTreeMap::new());

struct Progress {
    /// The number of steps so far.
    count: usize,
    /// The latest event. A repetition belongs to the same step, unless it is a request.
    last: String,
    /// The step, counted from 1, after which the command is killed.
    fatal: Option<usize>,
}

/// Follows a command that has just been started to its end, and kills it after step `fatal`, if given. Returns the
/// number of steps that it has taken.
pub fn follow(command: &Running, fatal: Option<usize>) -> usize {
    let process = command.process;
    WATCHED.lock().insert(
        process,
        Progress {
            count: 0,
            last: String::new(),
            fatal,
        },
    );

    let until = kernel::now() + HANG;
    let mut waits = 0;
    while process.ending().is_none() && kernel::now() < until {
        sleep(POLL_INTERVAL);
        let announced = process
            .output()
            .stderr
            .lines()
            .filter(|line| line.starts_with(WAIT))
            .count();
        if announced > std::mem::replace(&mut waits, announced) {
            observe(process, WAIT);
        }
    }
    WATCHED.lock().remove(&process).map_or(0, |progress| progress.count)
}

/// Counts the event `what` if it begins a new step of a followed command, and kills the command at its fatal step.
pub fn observe(process: Process, what: &str) {
    let mut watched = WATCHED.lock();
    let Some(progress) = watched
        .get_mut(&process)
        .filter(|progress| what == REQUEST || what != progress.last)
    else {
        return;
    };
    progress.last = what.into();
    progress.count += 1;
    if progress.fatal == Some(progress.count) {
        // A *turn* is the run of a simulated thread until it next waits. The command gets no further one.
        process.kill_after_turns(0);
    }
}
