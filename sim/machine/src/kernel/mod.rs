//! Schedules simulated threads, and keeps virtual time.
//!
//! A failure can be replayed only if the seed decides every interleaving. So threads are never preempted: a thread runs
//! until it waits, which is one *turn*. The seed then chooses among the threads that are ready, and when none is, time
//! jumps to the next timer. Nothing else decides on an order, so a seed gives the same run again.

#![allow(unsafe_code)]

mod process;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::time::Duration;

use corosensei::stack::DefaultStack;
use sim_engine::rng::Rnd;

use self::process::ProcessState;
pub use self::process::{Ending, Machine, MachineState, Output, Process};
use crate::coroutine::{self, Coroutine, Turn};
use crate::libc_calls::{Descriptor, Destructor};

/// The virtual time that a turn takes, so that threads which keep waking each other do not stop time.
const TURN: Duration = Duration::from_micros(2);
/// The stream of random numbers for all that happens inside the machines.
const RANDOM_STREAM: u64 = u64::MAX;

/// An index into `Kernel::threads`. Never reused.
pub(crate) type ThreadId = usize;
/// The time of a timer, and a serial number that orders timers of the same time.
type TimerKey = (Duration, u64);

/// What a thread waits for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Event {
    /// A wake-up at this address.
    Futex(usize),
    /// An event of the epoll instance with this descriptor.
    Poll(i32),
    ThreadEnd(ThreadId),
    ProcessEnd(Process),
}

enum Timer {
    /// Ends this thread's wait.
    Timeout(ThreadId),
    /// The scheduler calls this function, outside any simulated thread.
    Call(Box<dyn FnOnce()>),
}

pub(crate) struct Thread {
    process: Process,
    /// `None` while the thread runs, and after its end.
    coroutine: Option<Coroutine>,
    awaited: Option<Event>,
    /// The timeout of the thread's present wait.
    timer: Option<TimerKey>,
    /// The thread's last wait ended by its timeout.
    has_timed_out: bool,
    pub has_ended: bool,
    /// The destructors of the thread's thread-local variables. They run in reverse order when its body returns.
    pub destructors: Vec<Destructor>,
}

pub(crate) struct Kernel {
    /// The virtual time since the simulation's start.
    pub now: Duration,
    pub random: Rnd,
    pub threads: Vec<Thread>,
    /// The running thread. During a timer's call, the thread that ran last.
    pub current: ThreadId,
    /// The open descriptors, each with the process that opened it. All processes share one range of numbers.
    pub descriptors: BTreeMap<i32, (Process, Descriptor)>,
    ready: Vec<ThreadId>,
    waiting: BTreeSet<(Event, ThreadId)>,
    timers: BTreeMap<TimerKey, Timer>,
    /// The number of timers set so far, which is the serial number of the latest.
    timers_set: u64,
    processes: Vec<ProcessState>,
    machines: Vec<MachineState>,
    /// The stacks of finished threads, for reuse.
    used_stacks: Vec<DefaultStack>,
}

/// Lets the kernel live in a static, although it is neither `Send` nor `Sync`.
struct OneThread(RefCell<Kernel>);

// SAFETY: a simulation has one real thread, and turns all threads that the program starts into coroutines.
unsafe impl Sync for OneThread {}
// SAFETY: as above.
unsafe impl Send for OneThread {}

static KERNEL: OnceLock<OneThread> = OnceLock::new();

/// Whether calls of the C library are simulated. False before a simulation, and while the kernel is borrowed, so that
/// the kernel's own calls reach the real library.
pub(crate) fn is_intercepting() -> bool {
    KERNEL.get().is_some_and(|kernel| kernel.0.try_borrow_mut().is_ok())
}

/// Gives `work` exclusive access to the kernel. `work` must not wait or wake a task.
pub(crate) fn with<T>(work: impl FnOnce(&mut Kernel) -> T) -> T {
    work(&mut KERNEL.get().expect("a simulation runs").0.borrow_mut())
}

/// The true time since the simulation's start. Unlike a machine's clocks, reading it changes nothing.
pub fn now() -> Duration {
    with(|kernel| kernel.now)
}

/// A number that differs between two runs if any thread has taken another turn.
pub fn fingerprint() -> u64 {
    with(|kernel| kernel.random.clone().next() ^ kernel.timers_set ^ kernel.now.as_nanos() as u64)
}

/// Lengthens a delay by up to a quarter.
pub(crate) fn jittered(delay: Duration) -> Duration {
    delay + Duration::from_nanos(with(|kernel| kernel.random.below(delay.as_nanos() as u64 / 4)))
}

/// Has the scheduler call a function at this virtual time. The function must not wait.
pub(crate) fn call_at(time: Duration, call: impl FnOnce() + 'static) {
    with(|kernel| kernel.set_timer(time, Timer::Call(Box::new(call))));
}

/// Suspends the calling thread until the event or the timeout. Returns false if the timeout has ended the wait.
pub(crate) fn wait(event: Option<Event>, timeout: Option<Duration>) -> bool {
    with(|kernel| {
        let id = kernel.current;
        kernel.waiting.extend(event.map(|event| (event, id)));
        kernel.threads[id].awaited = event;
        kernel.threads[id].has_timed_out = false;
        kernel.threads[id].timer =
            timeout.map(|timeout| kernel.set_timer(kernel.now.saturating_add(timeout), Timer::Timeout(id)));
    });

    coroutine::suspend();
    with(|kernel| !kernel.threads[kernel.current].has_timed_out)
}

pub(crate) fn sleep(time: Duration) {
    wait(None, Some(time));
}

/// What the scheduler does next. The kernel must not be borrowed while a thread or a timer's function runs.
enum Next {
    Resume(Coroutine),
    Call(Box<dyn FnOnce()>),
    End(Ending),
}

/// Runs `main` as the first process, schedules until that process ends, and returns its exit code.
pub(crate) fn run(seed: u64, main: impl FnOnce() -> u8 + 'static) -> u8 {
    let kernel = Kernel {
        now: Duration::ZERO,
        random: Rnd::new(seed, RANDOM_STREAM),
        threads: Vec::new(),
        current: 0,
        descriptors: BTreeMap::new(),
        ready: Vec::new(),
        waiting: BTreeSet::new(),
        timers: BTreeMap::new(),
        timers_set: 0,
        processes: Vec::new(),
        machines: Vec::new(),
        used_stacks: Vec::new(),
    };
    assert!(
        KERNEL.set(OneThread(RefCell::new(kernel))).is_ok(),
        "a process runs one simulation"
    );
    Machine::new("simulator", 0).start("", main);

    loop {
        match with(Kernel::next) {
            Next::Resume(coroutine) => {
                let turn = coroutine.resume();
                with(|kernel| kernel.end_turn(turn));
            }
            Next::Call(call) => call(),
            Next::End(ending) => return ending.code(),
        }
    }
}

impl Kernel {
    /// Chooses the next step. Timers that are due go before ready threads.
    fn next(&mut self) -> Next {
        loop {
            if let Some(ending) = self.process(Process::FIRST).ending {
                return Next::End(ending);
            }

            let is_due = self
                .timers
                .first_key_value()
                .is_some_and(|((time, _), _)| *time <= self.now);
            if is_due || self.ready.is_empty() {
                let ((time, _), timer) = self
                    .timers
                    .pop_first()
                    .expect("a deadlock: all threads wait for each other");
                self.now = self.now.max(time);
                match timer {
                    Timer::Call(call) => return Next::Call(call),
                    Timer::Timeout(id) => {
                        self.threads[id].has_timed_out = true;
                        self.threads[id].timer = None;
                        self.make_ready(id);
                    }
                }
                continue;
            }

            let id = self.ready.swap_remove(self.random.index(self.ready.len()));
            if self.begin_turn(id) {
                self.now += TURN;
                self.current = id;
                return Next::Resume(self.threads[id].coroutine.take().expect("a ready thread is suspended"));
            }
        }
    }

    fn end_turn(&mut self, turn: Turn) {
        match turn {
            Turn::Suspended(coroutine) => self.threads[self.current].coroutine = Some(coroutine),
            Turn::Finished(stack) => {
                self.used_stacks.push(stack);
                self.threads[self.current].has_ended = true;
                self.wake(Event::ThreadEnd(self.current), usize::MAX);
            }
        }
    }

    fn set_timer(&mut self, time: Duration, timer: Timer) -> TimerKey {
        self.timers_set += 1;
        self.timers.insert((time, self.timers_set), timer);
        (time, self.timers_set)
    }

    /// Ends a thread's wait, so that neither its event nor its timeout wakes it a second time.
    fn make_ready(&mut self, id: ThreadId) {
        if let Some(event) = self.threads[id].awaited.take() {
            self.waiting.remove(&(event, id));
        }
        if let Some(timer) = self.threads[id].timer.take() {
            self.timers.remove(&timer);
        }
        self.ready.push(id);
    }

    /// Wakes up to `count_max` threads that wait for the event, and returns their number.
    pub fn wake(&mut self, event: Event, count_max: usize) -> usize {
        let mut count = 0;
        while count < count_max
            && let Some(&(_, id)) = self.waiting.range((event, 0)..=(event, ThreadId::MAX)).next()
        {
            self.make_ready(id);
            count += 1;
        }
        count
    }

    pub fn spawn(&mut self, process: Process, body: impl FnOnce() + 'static) -> ThreadId {
        let coroutine = Coroutine::new(self.used_stacks.pop(), || {
            body();
            while let Some(destructor) = with(|kernel| kernel.threads[kernel.current].destructors.pop()) {
                destructor();
            }
        });

        let id = self.threads.len();
        self.threads.push(Thread {
            process,
            coroutine: Some(coroutine),
            awaited: None,
            timer: None,
            has_timed_out: false,
            has_ended: false,
            destructors: Vec::new(),
        });
        self.ready.push(id);
        id
    }
}
