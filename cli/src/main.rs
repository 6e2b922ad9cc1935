//! The process of the `globalfs` command. The commands are in the library, so that the simulator can run them too.

mod allocator;

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

fn main() -> ExitCode {
    allocator::limit_fragmentation();
    // Children are started as /proc/self/exe, and `ps` would show them as "exe".
    if rustix::thread::name().is_ok_and(|name| name.as_c_str() == c"exe") {
        let _ = rustix::thread::set_name(c"globalfs");
    }

    globalfs::run(&Vec::from_iter(std::env::args_os()))
}
