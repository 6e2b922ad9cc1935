//! The CPU scheduler of the simulated machines.
//!
//! Each thread has a queue of jobs, and the threads of a machine get its CPUs first come, first served. A job is never
//! interrupted, but between two jobs a thread yields its CPU if its time slice is over. The caller decides how long a
//! job takes.

use std::collections::VecDeque;

/// A thread's time slice while others wait: Linux's `base_slice_ns` on two CPUs, 0.7 ms × (1 + log2(CPUs)).
pub const SLICE_NS: u64 = 1_400_000;

/// A thread's number.
pub type ThreadId = usize;

/// The kind of wake-up that a job needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// None: the thread is running.
    Awake,
    /// The thread wakes on an idle CPU.
    Idle,
    /// The thread wakes on a busy CPU.
    Busy,
}

struct Machine {
    /// The number of idle CPUs.
    idle: usize,
    /// The threads that wait for a CPU, in order.
    ready: VecDeque<ThreadId>,
}

struct Thread<J> {
    machine: usize,
    /// The queued jobs, each with the kind of wake-up that it needs.
    jobs: VecDeque<(J, Wake)>,
    is_running: bool,
    /// The thread is in its machine's `ready` queue.
    is_ready: bool,
    /// The start of the current time slice.
    runs_since: Option<u64>,
}

/// All machines. A thread runs one job at a time; a machine as many threads as it has CPUs.
pub struct Machines<J> {
    machines: Vec<Machine>,
    threads: Vec<Thread<J>>,
}

impl<J> Default for Machines<J> {
    fn default() -> Self {
        Machines {
            machines: Vec::new(),
            threads: Vec::new(),
        }
    }
}

impl<J> Machines<J> {
    /// Adds a machine and returns its index.
    pub fn add_machine(&mut self, cpus: usize) -> usize {
        self.machines.push(Machine {
            idle: cpus,
            ready: VecDeque::new(),
        });
        self.machines.len() - 1
    }

    /// Adds a thread to a machine.
    pub fn add_thread(&mut self, machine: usize) -> ThreadId {
        let jobs = VecDeque::new();
        self.threads.push(Thread {
            machine,
            jobs,
            is_running: false,
            is_ready: false,
            runs_since: None,
        });
        self.threads.len() - 1
    }

    /// Queues a job for a thread.
    pub fn submit(&mut self, thread: ThreadId, job: J) {
        let found = &mut self.threads[thread];
        let machine = &mut self.machines[found.machine];
        let wake = match found.is_running || !found.jobs.is_empty() {
            true => Wake::Awake,
            // An idle CPU is left even after the threads that wait already have taken theirs.
            false if machine.idle > machine.ready.len() => Wake::Idle,
            false => Wake::Busy,
        };
        found.jobs.push_back((job, wake));
        if !found.is_running && !found.is_ready {
            found.is_ready = true;
            machine.ready.push_back(thread);
        }
    }

    /// True if the thread has queued jobs.
    pub fn has_more(&self, thread: ThreadId) -> bool {
        !self.threads[thread].jobs.is_empty()
    }

    /// True if a CPU of the thread's machine has nothing to do.
    pub fn has_idle(&self, thread: ThreadId) -> bool {
        self.machines[self.threads[thread].machine].idle > 0
    }

    /// Starts the next job on `thread`'s machine, if a CPU is idle. Returns the job with its own thread, which may be
    /// another one, and its kind of wake-up.
    pub fn begin(&mut self, now: u64, thread: ThreadId) -> Option<(ThreadId, J, Wake)> {
        let machine = &mut self.machines[self.threads[thread].machine];
        if machine.idle == 0 {
            return None;
        }
        let next = machine.ready.pop_front()?;
        let found = &mut self.threads[next];
        found.is_ready = false;
        let (job, wake) = found.jobs.pop_front()?;
        found.is_running = true;
        found.runs_since.get_or_insert(now);
        machine.idle -= 1;
        Some((next, job, wake))
    }

    /// Ends the thread's job. If `stays` (it does not sleep between jobs), it keeps the CPU until its slice is over.
    pub fn end(&mut self, now: u64, thread: ThreadId, stays: bool) {
        let found = &mut self.threads[thread];
        let machine = &mut self.machines[found.machine];
        machine.idle += 1;
        found.is_running = false;
        let has_more = !found.jobs.is_empty();
        found.runs_since = found
            .runs_since
            .filter(|since| has_more && stays && now - since < SLICE_NS);
        if !has_more {
            return;
        }
        found.is_ready = true;
        match found.runs_since {
            Some(_) => machine.ready.push_front(thread),
            None => machine.ready.push_back(thread),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thread_that_is_ready_gets_the_next_free_cpu_and_keeps_it_for_a_slice() {
        let mut machines = Machines::default();
        let machine = machines.add_machine(1);
        let (a, b) = (machines.add_thread(machine), machines.add_thread(machine));
        machines.submit(a, "first");
        machines.submit(a, "second");
        assert_eq!(machines.begin(0, a), Some((a, "first", Wake::Idle)));
        machines.submit(b, "other");
        assert_eq!(machines.begin(0, b), None);
        machines.end(1_000, a, true);
        assert_eq!(machines.begin(1_000, a), Some((a, "second", Wake::Awake)));
        machines.submit(a, "third");
        machines.end(SLICE_NS, a, true);
        assert_eq!(machines.begin(SLICE_NS, a), Some((b, "other", Wake::Busy)));
        machines.end(2 * SLICE_NS, b, true);
        assert_eq!(machines.begin(2 * SLICE_NS, b), Some((a, "third", Wake::Awake)));
    }
}
