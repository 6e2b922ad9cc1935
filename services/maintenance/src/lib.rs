//! The background work on buckets: collecting, compacting, copying and scrubbing blobs, and the backup.
//! Each part is a client of the cluster.

pub mod backup;
pub mod bucket_watch;
mod cloud_entry;
pub mod collect;
pub mod compactor;
mod copy_round;
pub mod mirror;
pub mod old_replicas;
pub mod ownership;
mod pace;
mod places;
pub mod refill;
pub mod registry;
pub mod replicator;
pub mod retention;
pub mod scrub;
pub mod scrub_schedule;
pub mod spill;
pub mod succession;
pub mod survey;
pub mod trim;
