//! Counts the steps of a command, and kills it after one of them. A step is a run of updates of one kind, a request to
//! a node, or a wait.

use std::collections::BTreeMap;
use std::thread::sleep;
use std::time::Duration;

use parking_lot::Mutex;
use sim_machine::kernel::{self, Process};

use crate::host::{HANG, Running};

/// The target under which the client logs its updates and requests.
pub const TARGET: &str = "globalfs_step";
const REQUEST: &str = "operated";
const WAIT: &str = "waiting";
const POLL_INTERVAL: Duration = Duration::from_millis(20);

static WATCHED: Mutex<BTreeMap<Process, Progress>> = Mutex::new(BTreeMap::new());

struct Progress {
    count: usize,
    last: String,
    fatal: Option<usize>,
}

/// Follows a command that has just been started to its end, and returns the number of its steps.
pub fn follow(command: &Running, fatal: Option<usize>) -> usize {
    let process = command.process;
    WATCHED.lock().insert(process, Progress { count: 0, last: String::new(), fatal });

    let until = kernel::now() + HANG;
    let mut waits = 0;
    while process.ending().is_none() && kernel::now() < until {
        sleep(POLL_INTERVAL);
        let announced = process.output().stderr.lines().filter(|line| line.starts_with(WAIT)).count();
        if announced > std::mem::replace(&mut waits, announced) {
            observe(process, WAIT);
        }
    }
    WATCHED.lock().remove(&process).map_or(0, |progress| progress.count)
}

pub fn observe(process: Process, what: &str) {
    let mut watched = WATCHED.lock();
    let Some(progress) = watched.get_mut(&process).filter(|progress| what == REQUEST || what != progress.last) else {
        return;
    };
    progress.last = what.into();
    progress.count += 1;
    if progress.fatal == Some(progress.count) {
        process.kill_after_turns(0);
    }
}
