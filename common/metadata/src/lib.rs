//! Operations, outcomes and the namespace of GlobalFS as a deterministic state machine over a small ordered key-value
//! store.
//!
//! This crate is pure: no clock, thread, I/O or ambient randomness.

pub mod access;
pub mod acl;
pub mod answer;
pub mod backup;
pub mod birth;
pub mod check;
pub mod codec;
pub mod compaction;
pub mod copies;
pub mod error;
pub mod file_time;
pub mod footprint;
mod genesis;
pub mod history;
pub mod holders;
pub mod journal;
pub mod keys;
pub mod leased_copy;
pub mod namespace;
pub mod op;
pub mod operate;
mod ops;
pub mod outcome;
pub mod outline;
pub mod protocol;
pub mod publish;
pub mod read;
pub mod rows;
pub mod store;
pub mod subvolume;
pub mod survey;
pub mod types;
pub mod validate;
mod verdict;

pub use error::Error;
pub use namespace::{Changes, Namespace};
pub use store::{MemStore, Overlay, Store, StoreMut, WriteSet};
