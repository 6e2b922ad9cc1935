//! The background work on blobs: collecting, compacting, copying and scrubbing them. Each part is a client of the cluster.

pub mod bucket_watch;
pub mod collect;
pub mod compactor;
pub mod mirror;
mod pace;
pub mod replicator;
pub mod retention;
pub mod scrub;
pub mod scrub_schedule;
pub mod spill;
pub mod survey;
