//! The discrete-event engine of the fault simulator (`sim`) and the benchmark lab (`benches`).
//!
//! The lab is part of the `globalfs` binary, which must not link the simulator's planted bugs and checkers; hence
//! this crate. Virtual time is a `u64`: nanoseconds since the start of a run.

mod links;
mod queue;
pub mod rng;

pub use links::FifoLinks;
pub use queue::EventQueue;

/// A microsecond of virtual time.
pub const US: u64 = 1_000;
/// A millisecond of virtual time.
pub const MS: u64 = 1_000_000;
/// The wall-clock time at the start of a run, in nanoseconds since 1970.
pub const EPOCH_NS: u64 = 1_700_000_000_000_000_000;
