//! The intercepted calls on threads, processes, futexes, clocks and random numbers.

use std::time::Duration;

use libc::{c_int, c_long, c_uint, c_void, clockid_t, pthread_t, timespec};

use super::fail;
use crate::kernel::{self, Ending, Event, Process, with};

/// The uptime of all machines at the start, so that a program can subtract from an `Instant`.
const UPTIME: Duration = Duration::from_secs(1_000_000);
/// The wall clock at the start, in seconds since 1970.
const START_UNIX_S: u64 = 1_800_000_000;
/// The virtual time that reading a clock takes, so that a loop which spins on a clock ends.
const CLOCK_READ: Duration = Duration::from_nanos(20);
/// The virtual time that `sched_yield` takes.
const YIELD: Duration = Duration::from_micros(5);

pub(crate) type Destructor = Box<dyn FnOnce()>;
type ThreadMain = extern "C" fn(*mut c_void) -> *mut c_void;

intercept! {
    fn pthread_create(
        id: *mut pthread_t,
        attributes: *const libc::pthread_attr_t,
        main: ThreadMain,
        argument: *mut c_void,
    ) -> c_int {
        *id = with(|kernel| kernel.spawn(kernel.caller(), move || _ = main(argument))) as pthread_t;
        0
    }

    fn pthread_join(id: pthread_t, result: *mut *mut c_void) -> c_int {
        if !with(|kernel| kernel.threads[id as usize].has_ended) {
            kernel::wait(Some(Event::ThreadEnd(id as usize)), None);
        }
        0
    }

    fn pthread_detach(id: pthread_t) -> c_int { 0 }

    // The real function would describe the stack of the real thread that gave the coroutine its storage and has ended.
    // It would succeed only if another thread has since taken the ended thread's id.
    fn pthread_getattr_np(id: pthread_t, attributes: *mut libc::pthread_attr_t) -> c_int { libc::ESRCH }

    fn pthread_setname_np(id: pthread_t, name: *const libc::c_char) -> c_int { 0 }

    // Registers the destructor of a thread-local variable.
    fn __cxa_thread_atexit_impl(
        destroy: extern "C" fn(*mut c_void),
        object: *mut c_void,
        library: *mut c_void,
    ) -> c_int {
        with(|kernel| kernel.threads[kernel.current].destructors.push(Box::new(move || destroy(object))));
        0
    }

    fn sched_yield() -> c_int {
        kernel::sleep(YIELD);
        0
    }

    // Report one processor, so that a seed runs alike on every real machine.
    fn sched_getaffinity(process: libc::pid_t, len: usize, set: *mut libc::cpu_set_t) -> c_int {
        set.cast::<u8>().write_bytes(0, len);
        libc::CPU_SET(0, &mut *set);
        0
    }

    fn getpid() -> libc::pid_t { Process::current().id() }

    // Only the default action may be set: a handler would keep Ctrl-C from ending the simulator.
    fn sigaction(signal: c_int, new: *const libc::sigaction, old: *mut libc::sigaction) -> c_int {
        let is_default = new.as_ref().is_some_and(|new| new.sa_sigaction == libc::SIG_DFL);
        real::sigaction(signal, if is_default { new } else { std::ptr::null() }, old)
    }

    fn exit(code: c_int) -> ! { end_caller(code as u8) }

    // Rust lets only one thread of the real process call `exit`, and sends all later callers to `pause`. So this too
    // ends a simulated process, but its exit code is lost.
    fn pause() -> c_int { end_caller(1) }

    fn clock_gettime(clock: clockid_t, time: *mut timespec) -> c_int {
        *time = to_timespec(read_clock(clock));
        0
    }

    fn nanosleep(time: *const timespec, left: *mut timespec) -> c_int {
        kernel::sleep(to_duration(&*time));
        0
    }

    fn clock_nanosleep(clock: clockid_t, flags: c_int, time: *const timespec, left: *mut timespec) -> c_int {
        let origin = if flags == libc::TIMER_ABSTIME { read_clock(clock) } else { Duration::ZERO };
        kernel::sleep(to_duration(&*time).saturating_sub(origin));
        0
    }

    fn getrandom(buffer: *mut u8, len: usize, flags: c_uint) -> isize {
        with(|kernel| (0..len).for_each(|at| buffer.add(at).write(kernel.random.next() as u8)));
        len as isize
    }

    fn syscall(number: c_long, a: usize, b: usize, c: usize, d: usize, e: usize, f: usize) -> c_long {
        match number {
            libc::SYS_futex => futex(a as *const u32, b as c_int, c as u32, d as *const timespec).into(),
            libc::SYS_getrandom => getrandom(a as *mut u8, b, 0) as c_long,
            _ => real::syscall(number, a, b, c, d, e, f),
        }
    }
}

unsafe fn futex(word: *const u32, operation: c_int, value: u32, timeout: *const timespec) -> c_int {
    let event = Event::Futex(word.addr());
    // The timeout of `FUTEX_WAIT` is relative, and that of `FUTEX_WAIT_BITSET` is absolute.
    let origin = match operation & !libc::FUTEX_PRIVATE_FLAG {
        libc::FUTEX_WAKE => return with(|kernel| kernel.wake(event, value as usize)) as c_int,
        libc::FUTEX_WAIT => Duration::ZERO,
        libc::FUTEX_WAIT_BITSET => read_clock(libc::CLOCK_MONOTONIC),
        other => panic!("futex operation {other} is not simulated"),
    };
    if unsafe { *word } != value {
        return fail(libc::EAGAIN);
    }

    let timeout = unsafe { timeout.as_ref() }.map(|time| to_duration(time).saturating_sub(origin));
    if kernel::wait(Some(event), timeout) {
        0
    } else {
        fail(libc::ETIMEDOUT)
    }
}

/// Ends the calling thread's process. The thread then waits forever.
fn end_caller(code: u8) -> ! {
    with(|kernel| kernel.end_process(kernel.caller(), Ending::Exited(code)));
    kernel::wait(None, None);
    unreachable!("a thread of an ended process has run")
}

/// The time that the caller's machine sees. Only the wall clock has the machine's error. Advances virtual time.
pub(super) fn read_clock(clock: clockid_t) -> Duration {
    with(|kernel| {
        kernel.now += CLOCK_READ;
        if clock != libc::CLOCK_REALTIME {
            return UPTIME + kernel.now;
        }
        let error_s = kernel.machine_of(kernel.caller()).clock_error_s;
        Duration::from_secs(START_UNIX_S.saturating_add_signed(error_s)) + kernel.now
    })
}

fn to_duration(time: &timespec) -> Duration {
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

pub(super) fn to_timespec(time: Duration) -> timespec {
    timespec {
        tv_sec: time.as_secs() as libc::time_t,
        tv_nsec: time.subsec_nanos().into(),
    }
}
