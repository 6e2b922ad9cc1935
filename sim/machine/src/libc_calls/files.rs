//! The intercepted calls on descriptors: files, standard streams, epoll and sockets.
//!
//! Files are real, but `write` gives them virtual times, and a flush of the log takes virtual time. Sockets connect to
//! nothing, because `network` replaces QUIC above them. So a runtime's `epoll_wait` only ever waits for its timeout or
//! for its *waker*, the eventfd to which other threads write to wake the runtime.

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use libc::{c_char, c_int, c_uint, c_void, epoll_event};

use super::fail;
use super::threads::{read_clock, to_timespec};
use crate::kernel::{self, Event, Machine, Process, with};

/// The descriptor of the first waker, above the numbers of all real descriptors.
const FIRST_WAKER: c_int = 1 << 30;
/// The pause between the attempts of a blocking `flock`.
const LOCK_PAUSE: Duration = Duration::from_millis(10);
/// The buffer with which a node preallocates a log segment. `pwrite64` recognises such writes.
static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

/// What the kernel knows about an open descriptor.
#[derive(Clone, Copy)]
pub(crate) enum Descriptor {
    File {
        /// The file was opened with `O_DSYNC`, as log segments are, so each `pwrite64` counts as a flush.
        is_synchronous: bool,
    },
    /// An epoll instance, with the token of its waker if the waker has fired and was not yet reported.
    Poll {
        fired: Option<u64>,
    },
    /// An eventfd, with the epoll instance and the token under which it is registered.
    Waker {
        target: Option<(c_int, u64)>,
    },
    Other,
}

intercept! {
    fn open64(path: *const c_char, flags: c_int, mode: c_uint) -> c_int {
        // `/proc` and `/sys` describe the real machine, and differ from run to run.
        let path = match CStr::from_ptr(path).to_bytes() {
            b"/proc/self/mountinfo" => c"/dev/null".as_ptr(),
            name if name.starts_with(b"/proc/self/fd/") => path,
            name if name.starts_with(b"/proc/") || name.starts_with(b"/sys/") => return fail(libc::ENOENT),
            name if is_on_other_machine(name) => return fail(libc::ENOENT),
            _ => path,
        };

        let opened = real::open64(path, flags & !(libc::O_DIRECT | libc::O_DSYNC), mode);
        register(opened, Descriptor::File { is_synchronous: flags & libc::O_DSYNC != 0 })
    }

    fn fcntl(descriptor: c_int, command: c_int, argument: usize) -> c_int {
        let result = real::fcntl(descriptor, command, argument);
        if command == libc::F_DUPFD_CLOEXEC { register(result, Descriptor::Other) } else { result }
    }

    fn close(descriptor: c_int) -> c_int {
        with(|kernel| kernel.descriptors.remove(&descriptor));
        real::close(descriptor)
    }

    fn read(descriptor: c_int, buffer: *mut c_void, len: usize) -> isize {
        if descriptor != libc::STDIN_FILENO {
            return real::read(descriptor, buffer, len);
        }
        with(|kernel| {
            let input = &mut kernel.process(kernel.caller()).input;
            let len = len.min(input.len());
            let buffer = buffer.cast::<u8>();
            input.drain(..len).enumerate().for_each(|(at, byte)| buffer.add(at).write(byte));
            len as isize
        })
    }

    fn write(descriptor: c_int, bytes: *const c_void, len: usize) -> isize {
        if matches!(descriptor, libc::STDOUT_FILENO | libc::STDERR_FILENO) && Process::current() != Process::FIRST {
            capture(descriptor, std::slice::from_raw_parts(bytes.cast(), len));
            return len as isize;
        }

        let kind = kind_of(descriptor);
        if let Descriptor::Waker { target: Some((poll, token)) } = kind {
            update(poll, Descriptor::Poll { fired: Some(token) });
            with(|kernel| kernel.wake(Event::Poll(poll), 1));
        }
        if descriptor >= FIRST_WAKER {
            return len as isize;
        }

        let written = real::write(descriptor, bytes, len);
        if written > 0 && matches!(kind, Descriptor::File { .. }) {
            libc::futimens(descriptor, [to_timespec(read_clock(libc::CLOCK_REALTIME)); 2].as_ptr());
        }
        written
    }

    fn pwrite64(descriptor: c_int, bytes: *const u8, len: usize, offset: i64) -> isize {
        // Preallocate by extending the file: unlike written zeros, a hole costs neither time nor memory.
        if std::slice::from_raw_parts(bytes, len) == ZEROS && size_of_file(descriptor) == offset {
            return if libc::ftruncate(descriptor, offset + len as i64) == 0 { len as isize } else { -1 };
        }
        if !matches!(kind_of(descriptor), Descriptor::File { is_synchronous: true }) {
            return real::pwrite64(descriptor, bytes, len, offset);
        }

        // Wait on both sides of the write, so that the process can die before the bytes have reached the disk, or
        // afterwards but before it has learnt of that.
        let half = kernel::jittered(Machine::current().state(|machine| machine.flush_time)) / 2;
        kernel::sleep(half);
        let written = real::pwrite64(descriptor, bytes, len, offset);
        kernel::sleep(half);
        written
    }

    fn fsync(descriptor: c_int) -> c_int { 0 }

    fn fdatasync(descriptor: c_int) -> c_int { 0 }

    // A real blocking call would stop the only real thread, and with it the holder of the lock. So this one polls.
    fn flock(descriptor: c_int, operation: c_int) -> c_int {
        loop {
            let result = real::flock(descriptor, operation | libc::LOCK_NB);
            if result == 0 || operation & libc::LOCK_NB != 0 || *libc::__errno_location() != libc::EWOULDBLOCK {
                return result;
            }
            kernel::sleep(LOCK_PAUSE);
        }
    }

    fn isatty(descriptor: c_int) -> c_int { 0 }

    fn epoll_create1(flags: c_int) -> c_int { register(real::epoll_create1(flags), Descriptor::Poll { fired: None }) }

    // A waker is not a real descriptor. Its number is never reused, because a dead process's waker may still be called.
    fn eventfd(value: c_uint, flags: c_int) -> c_int {
        static NEXT: AtomicI32 = AtomicI32::new(FIRST_WAKER);
        register(NEXT.fetch_add(1, Ordering::Relaxed), Descriptor::Waker { target: None })
    }

    fn epoll_ctl(poll: c_int, operation: c_int, descriptor: c_int, event: *mut epoll_event) -> c_int {
        if operation == libc::EPOLL_CTL_ADD && matches!(kind_of(descriptor), Descriptor::Waker { .. }) {
            update(descriptor, Descriptor::Waker { target: Some((poll, (*event).u64)) });
        }
        0
    }

    fn epoll_wait(poll: c_int, events: *mut epoll_event, count_max: c_int, timeout_ms: c_int) -> c_int {
        if matches!(kind_of(poll), Descriptor::Poll { fired: None }) {
            kernel::wait(Some(Event::Poll(poll)), timeout_ms.try_into().ok().map(Duration::from_millis));
        }

        let Descriptor::Poll { fired: Some(token) } = kind_of(poll) else { return 0 };
        update(poll, Descriptor::Poll { fired: None });
        events.write(epoll_event { events: libc::EPOLLIN as u32, u64: token });
        1
    }

    // These stubs suffice for `setup` to find that its port is free. Nothing can leave the simulation.
    fn socket(domain: c_int, kind: c_int, protocol: c_int) -> c_int {
        register(real::socket(libc::AF_UNIX, kind, 0), Descriptor::Other)
    }

    fn bind(descriptor: c_int, address: *const libc::sockaddr, len: libc::socklen_t) -> c_int { 0 }

    fn listen(descriptor: c_int, backlog: c_int) -> c_int { 0 }

    fn connect(descriptor: c_int, address: *const libc::sockaddr, len: libc::socklen_t) -> c_int {
        fail(libc::ENETUNREACH)
    }

    fn getaddrinfo(host: *const c_char, port: *const c_char, hints: *const c_void, found: *mut c_void) -> c_int {
        libc::EAI_NONAME
    }
}

/// Closes the file of a process that has ended, which frees its locks. The descriptor's number stays taken, because it
/// may be closed again: whoever drops the last waker of that process's runtime closes the runtime's descriptors.
pub(crate) fn release(descriptor: c_int) {
    unsafe { libc::dup2(libc::STDIN_FILENO, descriptor) };
}

/// Whether the path lies in a sibling of the calling machine's directory, which is another machine's disk.
fn is_on_other_machine(path: &[u8]) -> bool {
    let path = Path::new(OsStr::from_bytes(path));
    Machine::current().state(|own| {
        !path.starts_with(&own.folder)
            && own
                .folder
                .parent()
                .is_some_and(|all| path != all && path.starts_with(all))
    })
}

/// Records a new descriptor as the calling process's, and returns it. A negative result of a call is only passed on.
fn register(descriptor: c_int, kind: Descriptor) -> c_int {
    if descriptor >= 0 {
        with(|kernel| kernel.descriptors.insert(descriptor, (kernel.caller(), kind)));
    }
    descriptor
}

fn kind_of(descriptor: c_int) -> Descriptor {
    with(|kernel| {
        kernel
            .descriptors
            .get(&descriptor)
            .map_or(Descriptor::Other, |(_, kind)| *kind)
    })
}

fn update(descriptor: c_int, kind: Descriptor) {
    with(|kernel| {
        _ = kernel
            .descriptors
            .entry(descriptor)
            .and_modify(|(_, known)| *known = kind)
    });
}

fn size_of_file(descriptor: c_int) -> i64 {
    unsafe {
        let mut status = std::mem::zeroed();
        libc::fstat(descriptor, &raw mut status);
        status.st_size
    }
}

/// Appends to the calling process's recorded standard output or standard error.
fn capture(descriptor: c_int, bytes: &[u8]) {
    with(|kernel| {
        let output = &mut kernel.process(kernel.caller()).output;
        let text = if descriptor == libc::STDOUT_FILENO {
            &mut output.stdout
        } else {
            &mut output.stderr
        };
        text.push_str(&String::from_utf8_lossy(bytes));
    });
}
