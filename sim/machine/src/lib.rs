//! Simulated machines on which the shipped program runs unchanged: on one thread, in virtual time, from one seed.
//!
//! The program has threads that block, many runtimes, and libraries that read clocks and draw random numbers. Pausing
//! time in one tokio runtime controls none of these. So this crate takes the place of the operating system:
//!
//! * [`kernel`] schedules threads as coroutines, and `libc_calls` redirects calls of the C library to that kernel.
//! * [`network`], [`cloud`] and `row_store` take the places of QUIC, of the object stores, and of RocksDB.
//!
//! A simulation takes over the real process, so each simulation needs a new process.

pub mod cloud;
mod coroutine;
pub mod kernel;
mod libc_calls;
mod listing;
pub mod network;
mod row_store;

/// Runs `main` as the first process of a simulation, and ends the real process with its result. No other thread may
/// exist.
pub fn simulate(seed: u64, main: impl FnOnce() -> u8 + 'static) -> ! {
    net::simulated::install(network::bind);
    datastore::simulate_clouds(cloud::open);
    partition_replica::row_store::simulate(row_store::open);

    libc_calls::prepare();
    let code = kernel::run(seed, main);
    libc_calls::end(code)
}
