//! Reports on a cluster without changing it: the status of its nodes and groups, and whether its promises are kept.

pub mod doctor;
pub mod explain;
pub mod info;
pub mod metrics;
pub mod names;
pub mod policies;
pub mod promises;
pub mod sources;
pub mod status;
#[cfg(test)]
mod testing;
pub mod top;
