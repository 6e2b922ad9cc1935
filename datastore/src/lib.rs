//! Immutable blobs in regions' buckets: cache, upload, verification.
//!
//! The way of a blob: [`Uploader`] takes it from a writer, [`BlobStore`] puts it into the writer's region's [`Bucket`]
//! and into the local [`Cache`]; its [`BlobRef`] (name, length, checksum) goes into the metadata. A reader hands that
//! reference to [`BlobStore::get`], which tries the caches, its own region's bucket and then the other regions', the
//! nearest with a copy first, and believes no bucket: only bytes of the right length and checksum ever leave this
//! crate.
//!
//! Nothing here starts a runtime. Every `async` function must be polled inside a tokio runtime with time (and I/O, for
//! buckets over the network) enabled.

mod ahead;
mod backend;
mod backoff;
mod breaker;
mod bucket;
mod cache;
mod clouds;
mod config;
mod connect;
mod copy;
mod credentials;
mod delete;
mod discard;
mod divert;
mod error;
mod failure;
#[cfg(any(test, feature = "testing"))]
pub mod faulty;
mod fence;
mod fetch;
mod folder;
mod following;
mod id;
mod limiter;
mod link;
mod listing;
mod lru;
mod memory_cache;
mod nearest;
#[cfg(test)]
mod s3_tests;
mod shared_cache;
mod stamp;
mod store;
#[cfg(test)]
mod testing;
mod uploader;

pub use bucket::{Bucket, ListedObject};
pub use cache::{Cache, CacheConfig, CacheStatus};
pub use config::{BucketConfig, Credentials};
pub use connect::install_tls_provider;
pub use divert::Fallback;
pub use error::{BucketAttempt, Error, ErrorClass, Result};
pub use id::{BlobId, BlobRef, InvalidBlobName, Region};
pub use link::{Direct, Link, Unreachable};
pub use shared_cache::{SharedCache, Warm};
pub use stamp::Owner;
pub use store::{BlobStore, BucketStatus, StoreLimits, Traffic};
pub use uploader::{Uploader, UploaderConfig, UploaderStatus};

/// Longest blob that is stored or fetched unless [`StoreLimits`] says otherwise: 4 MiB.
pub const BLOB_LEN_BYTES_MAX: u32 = 4 << 20;
