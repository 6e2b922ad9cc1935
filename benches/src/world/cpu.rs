//! Machines: a number of CPUs, threads with queues of jobs, first come first served.

use std::collections::VecDeque;

/// So long a thread keeps its CPU while others wait for one: what Linux grants on two CPUs (`base_slice_ns`: 0.7 ms, and as much
/// for each time that one can halve their number).
const SLICE_NS: u64 = 1_400_000;

/// A thread's number.
pub type ThreadId = usize;

/// What it takes until a thread runs its next job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wake {
    /// It runs already.
    Awake,
    /// It sleeps, and so does a processor.
    Idle,
    /// It sleeps; a processor that is busy comes to it.
    Busy,
}

struct Machine {
    /// CPUs that have nothing to do.
    idle: usize,
    /// Threads that wait for one.
    ready: VecDeque<ThreadId>,
}

struct Thread<J> {
    machine: usize,
    /// Jobs, each with what waking the thread for it takes.
    jobs: VecDeque<(J, Wake)>,
    is_running: bool,
    is_ready: bool,
    /// Since when it has had a CPU that it keeps for its next job.
    runs_since: Option<u64>,
}

/// All machines. A thread runs one job at a time; a machine as many threads as it has CPUs.
pub struct Machines<J> {
    machines: Vec<Machine>,
    threads: Vec<Thread<J>>,
}

impl<J> Default for Machines<J> {
    fn default() -> Self {
        Machines { machines: Vec::new(), threads: Vec::new() }
    }
}

impl<J> Machines<J> {
    /// Another machine.
    pub fn add_machine(&mut self, cpus: usize) -> usize {
        self.machines.push(Machine { idle: cpus, ready: VecDeque::new() });
        self.machines.len() - 1
    }

    /// Another thread.
    pub fn add_thread(&mut self, machine: usize) -> ThreadId {
        let jobs = VecDeque::new();
        self.threads.push(Thread { machine, jobs, is_running: false, is_ready: false, runs_since: None });
        self.threads.len() - 1
    }

    /// Gives a thread something to do.
    pub fn submit(&mut self, thread: ThreadId, job: J) {
        let found = &mut self.threads[thread];
        let machine = &mut self.machines[found.machine];
        let wake = match found.is_running || !found.jobs.is_empty() {
            true => Wake::Awake,
            false if machine.idle > machine.ready.len() => Wake::Idle,
            false => Wake::Busy,
        };
        found.jobs.push_back((job, wake));
        if !found.is_running && !found.is_ready {
            found.is_ready = true;
            machine.ready.push_back(thread);
        }
    }

    /// True if a thread has something to do beside what it does now.
    pub fn has_more(&self, thread: ThreadId) -> bool {
        !self.threads[thread].jobs.is_empty()
    }

    /// True if a CPU of the thread's machine has nothing to do.
    pub fn has_idle(&self, thread: ThreadId) -> bool {
        self.machines[self.threads[thread].machine].idle > 0
    }

    /// The next job that a CPU of the thread's machine can begin: thread, job, whether the thread was asleep.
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

    /// The thread has done its job. It goes on with its next one, unless others have waited for long.
    /// `stays`: it has not slept in between, as one does that takes turns with a program.
    pub fn end(&mut self, now: u64, thread: ThreadId, stays: bool) {
        let found = &mut self.threads[thread];
        let machine = &mut self.machines[found.machine];
        machine.idle += 1;
        found.is_running = false;
        let has_more = !found.jobs.is_empty();
        found.runs_since = found.runs_since.filter(|since| has_more && stays && now - since < SLICE_NS);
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
