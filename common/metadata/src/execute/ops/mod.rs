//! The operations, one file per family. An operation that may involve several groups has two halves. Its `check_`
//! function gives each group's refusals and facts, and writes nothing. If no group has refused, its `apply_` function
//! writes each group's own part.
//!
//! Five files have names that need a word:
//!
//! - `birth`: the counters that number a new inode whose name lives in another group.
//! - `census`: counts the references to blobs that only history keeps.
//! - `detaching`: gets an imported file bytes of its own when a user changes it.
//! - `folding`: moves the content of a small new file from the metadata into a blob.
//! - `numbers`: reserves inode numbers, which clients assign to files before the group knows of them.

mod access;
mod batch;
mod birth;
mod buckets;
mod bundle;
mod catalog;
mod census;
mod collect;
mod compaction;
mod content;
mod copies;
mod coverage;
mod create;
mod deferred;
mod detaching;
mod entry;
mod file_transfer;
mod folding;
mod grant;
mod imports;
mod indexing;
mod lease;
mod link;
mod lock;
mod numbers;
mod orphan;
mod placement;
mod publish;
mod reconciling;
mod recording;
mod registry;
mod rename;
mod rewinding;
mod scope;
mod setattr;
mod skip_volume;
mod sources;
mod subvolume;
mod topology;
mod transfer;
mod write;
mod xattr;

pub(crate) use deferred::can_drain;
pub use rewinding::rewind;
pub(crate) use subvolume::crosses_border;
