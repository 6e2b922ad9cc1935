//! Operations, outcomes and the namespace of GlobalFS as a deterministic state machine over a small ordered key-value
//! store.
//!
//! Its layers are [`wire`], [`rows`], [`read`], [`execute`] and [`check`]. Each uses only those before it, and
//! [`error`].
//!
//! This crate is pure: no clock, thread, I/O or ambient randomness.

pub mod check;
pub mod error;
pub mod execute;
pub mod read;
pub mod rows;
pub mod wire;

pub use error::Error;
pub use execute::namespace::{Changes, Namespace};
pub use rows::store::{MemStore, Overlay, Store, StoreMut, WriteSet};
