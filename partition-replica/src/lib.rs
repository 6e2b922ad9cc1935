//! A GlobalFS node: the replicas of several groups over one write-ahead log and one state store, the server that
//! answers clients' updates and reads, and the invalidation streams for clients' caches.
//!
//! * [`Node`], [`NodeConfig`], [`NodeStatus`]: all that a process needs to run a node.
//! * `storage`: the log shared by the node's groups, and RocksDB (named nowhere else).
//! * `group`: one thread per replica that owns the ordering core and the namespace.
//! * `server`: peers' and clients' channels, sessions, reads, invalidation streams.
//! * `request_log`: debug events that follow one request through the node.

pub mod backup;
pub mod config;
mod copy;
pub mod disk_inventory;
pub mod error;
pub mod founding_id;
mod identity;
pub mod inspect;
pub mod ordering_only;
pub mod status;

mod audit;
mod clock;
mod collector;
mod group;
mod lag;
mod members;
mod mirrors;
mod node;
mod nodes;
mod recovery;
mod replicas;
mod request_log;
mod server;
mod storage;
mod writers;

pub use audit::AuditConfig;
pub use collector::BlobDeleter;
pub use config::{FirstStart, Founded, GroupInfo, Limits, NodeConfig, NodeInfo, Timeouts};
pub use disk_inventory::DiskInventory;
pub use error::{Error, ErrorClass, NodeFailure, Result};
pub use group::ROUNDS_MAX;
pub use group::mailbox::{BATCH_DELAY, WAITING_MAX};
pub use node::{LedGroup, Node, Records};
pub use recovery::SPARE_NEAR_MS;
pub use replica::garbage::{CollectorTimes, Deleted};
pub use replicas::APPLY_BATCH_MAX;
pub use server::access::{AccessControl, NodeServices};
pub use status::{
    BucketStatus, CollectorStatus, CopyStatus, GroupStatus, MemberStatus, NodeStatus, PeerStatus, SilentGroup,
    StorageStatus, UnfinishedStatus,
};
pub use storage::disk::{Disk, DiskFile, RealDisk};
pub use storage::folder::{FolderLock, INITIALISE_MARKER, STAMP_FILE};
pub use storage::row_store;

/// An unpredictable number.
pub(crate) fn random_u64() -> u64 {
    use std::hash::{BuildHasher, Hasher, RandomState};
    RandomState::new().build_hasher().finish()
}
