//! The operator's procedures, which create, inspect, change and check a cluster.
//!
//! A procedure takes a plan and a [`Progress`](cluster::progress::Progress), usually inside an [`operator::Operator`],
//! and returns a report. Nothing here parses arguments, prints or chooses an exit code.

pub mod access;
pub mod backup;
mod claim;
pub mod compact;
mod config_file;
pub mod data;
pub mod debug;
pub mod follow;
pub mod fsck;
pub mod group;
pub mod history;
pub mod identity;
pub mod import;
pub mod init;
pub mod nodes;
pub mod operator;
pub mod packed;
mod passes;
pub mod pending_removal;
pub mod place;
pub mod profile;
mod promises;
pub mod region;
pub mod revocation;
pub mod roster;
pub mod rules;
pub mod source;
mod source_follower;
mod spread;
mod steward;
pub mod subvolume;
pub mod tenant;
pub mod unfinished;
pub mod upgrade;
pub mod usage;
pub mod warmup;

pub use source_follower::SourceFollower;
pub use steward::Steward;
