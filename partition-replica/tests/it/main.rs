//! Nodes on loopback, with real logs, stores and connections.

#![allow(clippy::unwrap_used, missing_docs)]

mod client;
mod clocks;
mod cluster;
mod collector;
mod crashes;
mod disks;
mod file_times;
mod founding;
mod groups;
mod halts;
mod hostile;
mod measure;
mod members;
mod reads;
mod tenants;
mod upgrades;
