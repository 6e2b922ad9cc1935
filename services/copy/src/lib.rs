//! Copies trees between local directories, foreign buckets and the file system.
//!
//! `tree` gives all three the same interface. `guard` refuses harmful plans, `job` compares one pair of directories at
//! a time, `compare` says what a file lacks, and `file` copies that. Nothing records progress: files appear whole, so
//! a later run sees what is left.

mod compare;
mod file;
mod filter;
mod guard;
mod job;
mod location;
mod plan;
mod run;
mod state;
mod tree;

pub use filter::{Filter, Pattern};
pub use location::Location;
pub use plan::Plan;
pub use run::run;
pub use state::{Action, FailedPath, OnAction, Options, Report};
