//! Leads the calls of the C library by which a program waits, reads clocks or draws random numbers to the kernel.
//!
//! A function that a program defines takes precedence over the C library's of the same name, also for Rust's standard
//! library and all crates. Outside a simulation each one passes its call on. `rustix` bypasses the C library, so the
//! product must not use it to wait or to read a clock.
//!
//! Safety: every function here has the contract of its namesake, and uses its pointers only as that would. Variadic
//! ones are defined with fixed integer arguments, which Linux passes alike on x86-64 and AArch64.

#![allow(unsafe_code)]

/// Defines the functions, and in the module `real` the C library's own.
macro_rules! intercept {
    ($(fn $name:ident($($argument:ident: $type:ty),* $(,)?) -> $result:ty $body:block)*) => {
        pub(crate) mod real {
            use std::sync::atomic::{AtomicPtr, Ordering};

            use super::*;

            $(pub unsafe fn $name($($argument: $type),*) -> $result {
                static ADDRESS: AtomicPtr<c_void> = AtomicPtr::new(std::ptr::null_mut());
                unsafe {
                    if ADDRESS.load(Ordering::Relaxed).is_null() {
                        let name = concat!(stringify!($name), "\0");
                        ADDRESS.store(libc::dlsym(libc::RTLD_NEXT, name.as_ptr().cast()), Ordering::Relaxed);
                    }
                    let address = ADDRESS.load(Ordering::Relaxed);
                    std::mem::transmute::<*mut c_void, unsafe extern "C" fn($($type),*) -> $result>(address)($($argument),*)
                }
            })*
        }

        $(#[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> $result {
            unsafe { if crate::kernel::is_intercepting() $body else { real::$name($($argument),*) } }
        })*
    };
}

mod files;
mod threads;

pub(crate) use files::{Descriptor, release};
pub(crate) use threads::{Destructor, real};

/// Spares the allocator an arena for each simulated thread, and the returning of memory.
pub(crate) fn prepare() {
    let threads = std::fs::read_dir("/proc/self/task").map(Iterator::count);
    assert!(matches!(threads, Ok(1)), "a simulation needs a process without other threads");

    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 1 << 30);
    }
}

/// Ends the real process without its exit handlers, which could wait for simulated threads.
pub(crate) fn end(code: u8) -> ! {
    unsafe { libc::_exit(code.into()) }
}

/// The result of a call that has failed.
fn fail(errno: libc::c_int) -> libc::c_int {
    unsafe { *libc::__errno_location() = errno };
    -1
}
