//! Immutable blobs in regions' buckets: cache, upload, verification.
//!
//! The way of a blob: [`Uploader`] takes it from a writer, [`BlobStore`] puts it into the writer's region's [`Bucket`]
//! and into the local [`Cache`]; its [`BlobRef`] (name, length, checksum) goes into the metadata. A reader hands that
//! reference to [`BlobStore::get`], which tries the caches, its own region's bucket and then the other regions', the
//! nearest with a copy first, and believes no bucket: only bytes of the right length and checksum ever leave this
//! crate. [`BlobStore::get_scattered`] does the same for some blocks of a blob.
//!
//! Only [`workers`] start a runtime, and only if asked. Every `async` function must be polled inside a tokio runtime
//! with time (and I/O, for buckets over the network) enabled.

mod block;
mod bucket;
mod budget;
mod cache;
mod checksummed;
mod encryption;
mod error;
#[cfg(any(test, feature = "testing"))]
pub mod faulty;
mod keyring;
pub mod progress;
mod read;
mod region;
mod relay;
mod store;
#[cfg(test)]
mod testing;
pub mod workers;
mod write;

use blob::FRAME_BYTES;

pub use blob::{BlobId, BlobKind, BlobRef};
pub use block::{BlockTable, Part};
pub use bucket::amendment::Amendment;
pub use bucket::buffers::Buffer;
pub use bucket::config::{BucketConfig, Credentials};
pub use bucket::connect::install_tls_provider;
pub use bucket::description::Description;
pub use bucket::foreign::{ForeignBucket, ForeignObject, ForeignPiece, ForeignUpload, PutCondition};
pub use bucket::keys::BucketKeys;
pub use bucket::link::{Direct, Link, Unreachable};
pub use bucket::object_checksum::ChecksumTest;
pub use bucket::simulated::{OpenBucket, simulate_clouds};
pub use bucket::source_listing::{ListedSourceObject, RequestCounts, SourceListing};
pub use bucket::stamp::Owner;
pub use bucket::{Bucket, ListedObject};
pub use cache::shared::{SharedCache, SharedData, Trial, Warm};
pub use cache::{Cache, CacheConfig, CacheStatus};
pub use encryption::{ContentKey, Frames};
pub use error::{BucketAttempt, Error, ErrorClass, Result};
pub use keyring::{KeyId, Keyring, OpenError};
pub use read::backlog::IsWanted;
pub use read::nearest::Locality;
pub use region::Region;
pub use relay::{Relay, RelayError};
pub use store::{BlobStore, BucketStatus, StoreLimits, Traffic};
pub use write::divert::Fallback;
pub use write::uploader::{Uploader, UploaderConfig, UploaderStatus};

/// The content of a full blob.
const FULL_BLOB_BYTES: u32 = blob::CONTENT_BYTES_MAX;
/// Longest blob that is stored or fetched unless [`StoreLimits`] says otherwise: 4 MiB, encrypted.
pub const BLOB_LEN_BYTES_MAX: u32 = FULL_BLOB_BYTES / FRAME_BYTES.0 * (FRAME_BYTES.0 + FRAME_BYTES.1);
