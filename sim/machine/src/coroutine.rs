//! A simulated thread: a coroutine with its own stack and its own thread-local storage.
//!
//! Runtimes, locks and the allocator keep their state in thread-local variables, which plain coroutines would share.
//! Only the C library can set such storage up. So a real thread, the *donor*, is started for each coroutine, and exits
//! at once without any cleanup. The coroutine then runs with the donor's *thread pointer*, the register through which
//! code finds its thread-local variables.

#![allow(unsafe_code)]

use std::arch::asm;
use std::cell::Cell;
use std::ffi::c_void;
use std::mem::{ManuallyDrop, MaybeUninit};
use std::ptr;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};

use corosensei::stack::DefaultStack;
use corosensei::{CoroutineResult, Yielder};

use crate::libc_calls::real;

/// Unoptimised futures are large. Only the pages that are touched take memory.
const STACK_BYTES: usize = 16 << 20;
/// The size of the donor's stack, which also holds its thread-local storage.
const DONOR_STACK_BYTES: usize = 256 << 10;

thread_local! {
    /// The handle by which this coroutine suspends itself. Null outside a coroutine.
    static YIELDER: Cell<*const Yielder<(), ()>> = const { Cell::new(ptr::null()) };
}

/// A suspended simulated thread. Dropping it runs no destructor, as after SIGKILL. Its stack is leaked, because lists
/// of waiters may point into it.
pub struct Coroutine {
    inner: ManuallyDrop<corosensei::Coroutine<(), (), ()>>,
    thread_pointer: usize,
}

/// How a turn has ended. A turn is the run of a coroutine from one resumption to its next wait or its end.
pub enum Turn {
    Suspended(Coroutine),
    /// The body has returned, and another coroutine may reuse its stack.
    Finished(DefaultStack),
}

impl Coroutine {
    pub fn new(used_stack: Option<DefaultStack>, body: impl FnOnce() + 'static) -> Coroutine {
        let stack = used_stack.unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("address space for a stack"));
        let inner = corosensei::Coroutine::with_stack(stack, |yielder, ()| {
            YIELDER.set(yielder);
            body();
        });
        Coroutine {
            inner: ManuallyDrop::new(inner),
            thread_pointer: new_thread_storage(),
        }
    }

    /// Runs the coroutine until it suspends or ends. Not inlined, so that no address of a thread-local variable is
    /// computed between the two switches of the thread pointer.
    #[inline(never)]
    pub fn resume(mut self) -> Turn {
        let scheduler_pointer = thread_pointer();
        // SAFETY: the donor's storage is never freed, and only this coroutine uses it.
        unsafe { set_thread_pointer(self.thread_pointer) };
        let result = self.inner.resume(());
        // SAFETY: this restores the caller's thread pointer.
        unsafe { set_thread_pointer(scheduler_pointer) };

        match result {
            CoroutineResult::Yield(()) => Turn::Suspended(self),
            CoroutineResult::Return(()) => Turn::Finished(ManuallyDrop::into_inner(self.inner).into_stack()),
        }
    }
}

/// Suspends the calling coroutine, and returns to the scheduler.
pub fn suspend() {
    // SAFETY: the yielder lives on this coroutine's stack until its body ends.
    unsafe { YIELDER.get().as_ref() }
        .expect("only a simulated thread waits")
        .suspend(());
}

/// Starts a donor thread, waits for its exit, and returns its thread pointer.
fn new_thread_storage() -> usize {
    static THREAD_POINTER: AtomicUsize = AtomicUsize::new(0);
    static IS_RUNNING: AtomicU32 = AtomicU32::new(0);

    extern "C" fn donate(_: *mut c_void) -> *mut c_void {
        THREAD_POINTER.store(thread_pointer(), Ordering::SeqCst);
        // SAFETY: at the exit Linux clears `IS_RUNNING` instead of the C library's word for this thread. The library
        // therefore believes that the thread is alive, and keeps its storage.
        unsafe {
            real::syscall(libc::SYS_set_tid_address, IS_RUNNING.as_ptr() as usize, 0, 0, 0, 0, 0);
            real::syscall(libc::SYS_exit, 0, 0, 0, 0, 0, 0);
        }
        unreachable!("the thread has exited")
    }

    IS_RUNNING.store(1, Ordering::SeqCst);
    let mut attributes = MaybeUninit::uninit();
    // SAFETY: the attributes are initialised before their use, and the futex is a static.
    unsafe {
        libc::pthread_attr_init(attributes.as_mut_ptr());
        libc::pthread_attr_setstacksize(attributes.as_mut_ptr(), DONOR_STACK_BYTES);
        libc::pthread_attr_setguardsize(attributes.as_mut_ptr(), 0);
        let error = real::pthread_create(&mut 0, attributes.as_ptr(), donate, ptr::null_mut());
        assert_eq!(error, 0, "cannot start a thread: check `ulimit -u`");

        while IS_RUNNING.load(Ordering::SeqCst) == 1 {
            real::syscall(
                libc::SYS_futex,
                IS_RUNNING.as_ptr() as usize,
                libc::FUTEX_WAIT as usize,
                1,
                0,
                0,
                0,
            );
        }
    }
    THREAD_POINTER.load(Ordering::SeqCst)
}

fn thread_pointer() -> usize {
    let pointer;
    // SAFETY: it only reads the register, or its copy in the thread's control block.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!("mov {}, fs:0", out(reg) pointer, options(nostack, preserves_flags));
        #[cfg(target_arch = "aarch64")]
        asm!("mrs {}, tpidr_el0", out(reg) pointer, options(nostack, preserves_flags));
    }
    pointer
}

#[cfg(target_arch = "x86_64")]
unsafe fn set_thread_pointer(pointer: usize) {
    const HWCAP2_FSGSBASE: libc::c_ulong = 2;
    const ARCH_SET_FS: usize = 0x1002;

    unsafe {
        // Linux allows the instruction since 5.9.
        if libc::getauxval(libc::AT_HWCAP2) & HWCAP2_FSGSBASE != 0 {
            asm!("wrfsbase {}", in(reg) pointer, options(nostack, preserves_flags));
        } else {
            real::syscall(libc::SYS_arch_prctl, ARCH_SET_FS, pointer, 0, 0, 0, 0);
        }
    }
}

#[cfg(target_arch = "aarch64")]
unsafe fn set_thread_pointer(pointer: usize) {
    unsafe { asm!("msr tpidr_el0, {}", in(reg) pointer, options(nostack, preserves_flags)) };
}
