//! What nodes, mounts and tools know about a cluster: `cluster.toml`, the topology, and the error that they share.

pub mod config;
pub mod error;
pub mod hint;
mod machine;
pub mod paths;
pub mod process;
pub mod progress;
pub mod text;
pub mod units;
