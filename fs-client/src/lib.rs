//! The mount: causal cache, routing, write buffering, FUSE.
//!
//! * [`Mount`]: a tree behind a mount point. [`Client`]: the same tree by paths, without FUSE.
//! * `session`: routing, retries until the deadline, clocks and invalidation streams.
//! * `client_core`: the cache and the session's state, without I/O; the simulator drives it, too.
//! * `journaling`: between the two with `durability=fsync`; answers updates early and commits them in batches.
//! * `fs`: POSIX operations over inodes. `fuse` is the only module that names fuser.

#[doc(hidden)]
pub mod activity;
pub mod config;
#[doc(hidden)]
pub mod connect;
pub mod errno;
pub mod error;

#[doc(hidden)]
pub mod counts;
#[doc(hidden)]
pub mod fs;
mod journaling;
mod origin;
pub(crate) mod session;
#[doc(hidden)]
pub mod volume;
pub(crate) mod waiting;

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod testing;

mod client;
mod mirror;
mod policies;
mod relocation;
mod warmup;

pub use client::{Client, Explanation, Placed};
pub use config::{
    ClientConfig, Consistency, Creation, Durability, GroupInfo, Limits, NodeInfo, OnCut, SessionResume, Timeouts,
};
pub use errno::Errno;
pub use error::{Error, ErrorClass, Result};
#[doc(hidden)]
pub use fs::{Cause, UNMOUNT_WINDOW, Uncommitted};
#[doc(hidden)]
pub use mirror::OrphanHolder;
pub use relocation::MoveProgress;
#[doc(hidden)]
pub use warmup::{WARMED_BYTES_MAX, Warmed};
