//! Redirects to the simulated kernel the calls of the C library by which a program waits, reads clocks or draws random
//! numbers.
//!
//! A function that a program defines takes precedence over the C library's function of the same name, also for Rust's
//! standard library and all crates. Outside a simulation each function here forwards its call to the library. `rustix`
//! bypasses the C library, so the product must not use it to wait or to read a clock.
//!
//! Safety: every function here has the contract of the C function that it replaces, and uses its pointers only as that
//! function would. Variadic functions are defined with fixed integer arguments, which Linux passes in the same way as
//! variadic ones on x86-64 and AArch64.

#![allow(unsafe_code)]

/// Defines each function under its C name, with a body that runs only while the kernel intercepts calls. Also defines
/// the module `real`, whose functions of the same names call the C library's originals.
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
                    std::mem::transmute::<*mut c_void, unsafe extern "C" fn($($type),*) -> $result>(address)(
                        $($argument),*
                    )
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

/// Checks that the process has only one thread. Keeps the allocator from creating an arena for each simulated thread,
/// and from returning memory to the system.
pub(crate) fn prepare() {
    let threads = std::fs::read_dir("/proc/self/task").map(Iterator::count);
    assert!(
        matches!(threads, Ok(1)),
        "a simulation needs a process without other threads"
    );

    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, 1);
        libc::mallopt(libc::M_TRIM_THRESHOLD, 1 << 30);
    }
}

/// Ends the real process without its exit handlers, which could wait for simulated threads.
pub(crate) fn end(code: u8) -> ! {
    unsafe { libc::_exit(code.into()) }
}

/// Sets `errno`, and returns the result of a failed call.
fn fail(errno: libc::c_int) -> libc::c_int {
    unsafe { *libc::__errno_location() = errno };
    -1
}
