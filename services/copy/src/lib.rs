//! Copies trees between local directories, foreign buckets (object stores that are not the cluster's) and the volume
//! (the GlobalFS file system).
//!
//! `tree` gives all three the same interface. `guard` refuses harmful plans, `job` compares one pair of directories at
//! a time, `compare` says what a file lacks, and `file` copies that. Nothing records progress: files appear whole, so a
//! later run sees what is left. Files that go into a folder that the cluster has `imported` take another way,
//! `send_back`.
//!
//! Source and target are the two *ends* of a copy. The *top* of an end is the directory at which the copy starts there.
//! An *original* is an entry of the source, and its *copy* is the entry of the target with the same path.

mod compare;
mod file;
mod filter;
mod guard;
mod imported;
mod job;
mod location;
mod plan;
mod run;
mod send_back;
mod state;
mod tree;

pub use filter::{Filter, Pattern};
pub use location::Location;
pub use plan::Plan;
pub use run::run;
pub use state::{Action, FailedPath, OnAction, Options, Report};
