//! The processes that keep running: nodes, mounts, cache nodes, replicators, gateways, the CSI driver and the embedded
//! cluster.
//!
//! Each takes a *plan*, the struct of its settings, and a [`program::Program`], and runs until a signal arrives. None
//! parses arguments or prints. The *embedded cluster* is the one that `globalfs up` runs on a single machine.

mod access;
pub mod cache;
mod console;
pub mod csi;
pub mod gateway;
pub mod http;
pub mod launch;
pub mod mount;
pub mod node;
pub mod program;
pub mod replicate;
pub mod supervise;
pub mod up;
