//! Simulated machines, their faults, and their processes.
//!
//! A kill acts like SIGKILL: the process gets no further turn from the scheduler and runs no destructor. Its files are
//! closed, and its connections fall silent.

use std::collections::VecDeque;
use std::net::Ipv4Addr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::time::Duration;

use super::{Event, Kernel, ThreadId, Timer, wait, with};
use crate::libc_calls;

/// How often the ready threads of a frozen machine check whether they may run again.
const THAW_INTERVAL: Duration = Duration::from_millis(500);
/// The exit code of a Rust program whose main thread has panicked.
const PANICKED: u8 = 101;

/// A simulated computer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Machine(usize);

/// A machine's location, and its present faults.
#[derive(Clone, Debug, Default)]
pub struct MachineState {
    /// The machine's name in the timeline of a run.
    pub name: String,
    /// The number of the machine's region.
    pub region: usize,
    /// The machine's disk, a real directory. Its siblings belong to other machines, and cannot be opened from this one.
    pub folder: PathBuf,
    /// By how many seconds the machine's wall clock is ahead.
    pub clock_error_s: i64,
    /// How long a synchronous write to the log takes, before jitter.
    pub flush_time: Duration,
    /// No thread of the machine runs.
    pub is_frozen: bool,
    /// The machine reaches no other machine and no bucket.
    pub is_isolated: bool,
    /// The machine's connections stay alive, but deliver no stream data to it.
    pub is_stalled: bool,
    /// The buckets refuse the machine's credentials.
    pub is_denied: bool,
}

impl Machine {
    /// Adds a machine on which nothing runs.
    pub fn new(name: &str, region: usize) -> Machine {
        let state = MachineState {
            name: name.into(),
            region,
            flush_time: Duration::from_micros(300),
            ..MachineState::default()
        };
        with(|kernel| {
            kernel.machines.push(state);
            Machine(kernel.machines.len() - 1)
        })
    }

    /// The caller's machine.
    pub fn current() -> Machine {
        Process::current().machine()
    }

    /// The machine's address, from the range that is reserved for tests of networks.
    pub fn address(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + self.0 as u32)
    }

    /// Reads or changes the machine's state. `work` must not call the simulation.
    pub fn state<T>(self, work: impl FnOnce(&mut MachineState) -> T) -> T {
        with(|kernel| work(&mut kernel.machines[self.0]))
    }

    /// Starts a process with this standard input. It ends with all its threads when `main` returns.
    pub fn start(self, input: &str, main: impl FnOnce() -> u8 + 'static) -> Process {
        with(|kernel| {
            let process = Process(kernel.processes.len());
            kernel.processes.push(ProcessState {
                machine: self,
                input: input.bytes().collect(),
                output: Output::default(),
                ending: None,
                turns_left: None,
            });
            kernel.spawn(process, move || {
                let code = catch_unwind(AssertUnwindSafe(main)).unwrap_or(PANICKED);
                with(|kernel| kernel.end_process(process, Ending::Exited(code)));
            });
            process
        })
    }

    /// Kills all processes of the machine.
    pub fn halt(self) {
        let all = (0..with(|kernel| kernel.processes.len())).map(Process);
        all.filter(|process| process.machine() == self).for_each(Process::kill);
    }
}

/// A simulated process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Process(usize);

/// How a process has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// By itself, with this code.
    Exited(u8),
    /// As by SIGKILL.
    Killed,
}

impl Ending {
    /// The code that a shell would show.
    pub fn code(self) -> u8 {
        match self {
            Ending::Exited(code) => code,
            Ending::Killed => 137,
        }
    }
}

/// What a process has printed.
#[derive(Clone, Debug, Default)]
pub struct Output {
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
}

pub(crate) struct ProcessState {
    machine: Machine,
    /// The unread part of the standard input.
    pub input: VecDeque<u8>,
    pub output: Output,
    pub ending: Option<Ending>,
    /// The process is killed when its threads have taken this many more turns. `None` sets no limit.
    turns_left: Option<u64>,
}

impl Process {
    /// The process that steers the simulation. Only its output is printed; that of others is captured.
    pub(crate) const FIRST: Process = Process(0);

    /// The caller's process.
    pub fn current() -> Process {
        with(|kernel| kernel.caller())
    }

    /// What `getpid` returns in this process.
    pub fn id(self) -> i32 {
        self.0 as i32 + 100
    }

    /// The machine on which the process runs.
    pub fn machine(self) -> Machine {
        with(|kernel| kernel.process(self).machine)
    }

    /// How the process has ended, or `None` while it runs.
    pub fn ending(self) -> Option<Ending> {
        with(|kernel| kernel.process(self).ending)
    }

    /// All that the process has printed so far.
    pub fn output(self) -> Output {
        with(|kernel| kernel.process(self).output.clone())
    }

    /// Ends another process now. End the caller's own with [`Process::kill_after_turns`].
    pub fn kill(self) {
        with(|kernel| kernel.end_process(self, Ending::Killed));
    }

    /// Kills the process after this many further turns of its threads, wherever they then wait.
    pub fn kill_after_turns(self, turns: u64) {
        with(|kernel| kernel.process(self).turns_left = Some(turns));
    }

    /// Waits for the end of the process. Returns `None` if the timeout comes first.
    pub fn wait(self, timeout: Duration) -> Option<Ending> {
        if self.ending().is_none() {
            wait(Some(Event::ProcessEnd(self)), Some(timeout));
        }
        self.ending()
    }
}

impl Kernel {
    pub fn caller(&self) -> Process {
        self.threads[self.current].process
    }

    pub fn process(&mut self, process: Process) -> &mut ProcessState {
        &mut self.processes[process.0]
    }

    pub fn machine_of(&self, process: Process) -> &MachineState {
        &self.machines[self.processes[process.0].machine.0]
    }

    /// Whether a ready thread may run now. False if its process has ended, or if its machine is frozen; then the
    /// thread becomes ready again later.
    pub(super) fn begin_turn(&mut self, id: ThreadId) -> bool {
        let process = self.threads[id].process;
        if self.machine_of(process).is_frozen {
            self.set_timer(
                self.now + THAW_INTERVAL,
                Timer::Call(Box::new(move || with(|kernel| kernel.ready.push(id)))),
            );
            return false;
        }

        match &mut self.process(process).turns_left {
            Some(0) => self.end_process(process, Ending::Killed),
            Some(turns) => *turns -= 1,
            None => {}
        }
        self.process(process).ending.is_none()
    }

    /// Ends a process and closes its descriptors. A process that has already ended keeps its first ending.
    pub fn end_process(&mut self, process: Process, ending: Ending) {
        if self.process(process).ending.is_some() {
            return;
        }
        self.process(process).ending = Some(ending);
        self.wake(Event::ProcessEnd(process), usize::MAX);

        // A dead thread that kept waiting would consume a wake-up meant for a later user of its address or descriptor.
        self.waiting.retain(|(_, id)| self.threads[*id].process != process);
        for (descriptor, _) in self.descriptors.extract_if(.., |_, (owner, _)| *owner == process) {
            libc_calls::release(descriptor);
        }
    }
}
