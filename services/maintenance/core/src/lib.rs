//! The garbage collector's decision on which blobs may be deleted, as a state machine without I/O, clock or randomness.
//! Nodes and tools drive it over the network; the simulator drives it, too.
//!
//! The proof that the decision is safe is in `metadata`, where `Collected` is executed: all groups first promise never
//! to add a first reference to a blob, and are then queried twice. When a blob is due is decided earlier, by
//! `replica::garbage`.
//!
//! [`backup`] makes the same decision for the objects of the backup, [`fork`] says when they must be left alone,
//! [`rest`] when none need be written, and [`recovery_point`] what a restore keeps of them.
//! [`ownership`] says whether a bucket is the cluster's at all, and [`promise`] whether data are safe.
//! [`layout`] says which server gets which replica.

pub mod backup;
mod decision;
pub mod fork;
pub mod layout;
pub mod ownership;
pub mod promise;
pub mod recovery_point;
pub mod rest;

pub use decision::{Answer, ClusterView, Decision, Request, Step, Verdict};
