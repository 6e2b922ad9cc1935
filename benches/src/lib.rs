//! Benchmarks. The main one is the *lab* (`globalfs bench geo`), which simulates clusters in virtual time: it runs the
//! shipped cores, and charges their work from a table of [`costs`] that were measured on a machine.
//!
//! An experiment consists of *points*, each the settings of one run. [`world::play`] simulates one point; the same
//! point, costs and seed give the same figures, byte for byte. [`multicast`] measures the ordering protocol alone on
//! real processes, and [`fs`] measures any file system through its system calls.

pub mod calibrate;
pub mod costs;
pub mod distances;
pub mod error;
pub mod experiments;
pub mod fs;
pub mod geo;
mod interrupt;
pub mod merge;
pub mod multicast;
pub mod pace;
pub mod report;
pub mod spec;
pub mod stats;
pub mod sweep;
pub mod world;

pub use error::{Error, Result};
pub use sim_engine::rng;
