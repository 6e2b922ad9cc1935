//! What can go wrong, and what the caller should do about it.

use std::fmt;
use std::sync::Arc;

use crate::{BlobId, Region};

/// This crate's result.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error's source; shared because a failed fetch is reported to all its waiters.
pub(crate) type Cause = Arc<dyn std::error::Error + Send + Sync>;

/// What the caller should do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorClass {
    /// The environment failed, perhaps for a while: the same call may succeed later.
    Retry,
    /// The caller asked for something that can never work: wrong configuration, credentials, range or name.
    Caller,
    /// Every bucket was asked and none has the blob.
    Missing,
    /// Data was found, but none of it is what the metadata says.
    Corrupt,
}

/// An operation on blobs failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The configuration of a bucket makes no sense; found without asking the bucket.
    #[error("bucket {url}: {reason}")]
    Config {
        /// The bucket as configured, without secrets.
        url: String,
        /// What is wrong and what would be right.
        reason: String,
    },
    /// The bucket was asked and is not usable.
    #[error("bucket {url} is not usable: cannot {step}: {reason}; {advice}")]
    Unusable {
        /// The bucket as configured, without secrets.
        url: String,
        /// Which step of the check failed.
        step: &'static str,
        /// The bucket's error message.
        reason: String,
        /// Advice for the operator.
        advice: String,
        /// Whether trying again later makes sense.
        class: ErrorClass,
    },
    /// The folder has no trace of a bucket, and may not be a new one.
    #[error(
        "bucket {url} is not usable: cannot find a bucket there: the directory has never been one; mount its disk, or \
         correct `url`; to create a new bucket, add `create = true`"
    )]
    Absent {
        /// The folder.
        url: String,
    },
    /// No bucket is configured for a region that this call needs one of.
    #[error("no bucket is configured for {region}")]
    NoBucket {
        /// The region.
        region: Region,
    },
    /// The blob is longer than the limit.
    #[error("blob {id} is {len_bytes} bytes long, more than the limit of {len_bytes_max}")]
    TooLong {
        /// The blob.
        id: BlobId,
        /// Its length.
        len_bytes: u64,
        /// The longest allowed.
        len_bytes_max: u32,
    },
    /// The range is not inside the blob.
    #[error("bytes {start}..{end} are out of range for blob {id} of {len_bytes} bytes")]
    OutOfRange {
        /// The blob.
        id: BlobId,
        /// First byte asked for.
        start: u32,
        /// Exclusive end of the requested range.
        end: u32,
        /// The blob's length.
        len_bytes: u32,
    },
    /// Another blob with this name is in the bucket already. Blobs are immutable, it was left as it is.
    #[error("bucket {url} already holds a different blob {id}")]
    Conflict {
        /// The name.
        id: BlobId,
        /// The bucket.
        url: String,
    },
    /// The bucket did not take the blob.
    #[error("cannot put blob {id} into bucket {url} ({attempts} attempts in {elapsed_ms} ms): {reason}")]
    Put {
        /// The blob.
        id: BlobId,
        /// The bucket.
        url: String,
        /// Number of attempts.
        attempts: u32,
        /// Total time of all attempts.
        elapsed_ms: u64,
        /// Why the last attempt failed.
        reason: String,
        /// Whether trying again later makes sense.
        class: ErrorClass,
        /// The last failure.
        #[source]
        source: Option<Cause>,
    },
    /// The bucket has no room for the blob. Not retried, because the failure lasts until space is freed.
    #[error("bucket {url} is full: {reason}")]
    Full {
        /// The bucket.
        url: String,
        /// A quota was reached, rather than the physical capacity.
        by_quota: bool,
        /// The bucket's error message.
        reason: String,
    },
    /// No bucket returned the blob.
    #[error("cannot read blob {id}: {}", TriedList(tried))]
    Get {
        /// The blob.
        id: BlobId,
        /// The buckets tried, in order, and why each failed.
        tried: Arc<[BucketAttempt]>,
        /// Whether it is missing, corrupt or only out of reach.
        class: ErrorClass,
    },
    /// A deletion or listing failed.
    #[error("cannot {step} in bucket {url}: {reason}")]
    Bucket {
        /// The operation that failed.
        step: &'static str,
        /// The bucket.
        url: String,
        /// The bucket's error message.
        reason: String,
        /// Whether trying again later makes sense.
        class: ErrorClass,
        /// The failure.
        #[source]
        source: Option<Cause>,
    },
    /// The cache's folder cannot be used.
    #[error("cache directory {folder}: cannot {step}: {source}")]
    Cache {
        /// The folder.
        folder: String,
        /// The operation that failed.
        step: &'static str,
        /// The system's error.
        #[source]
        source: Arc<std::io::Error>,
    },
    /// The upload buffer is full and did not become free before the deadline.
    #[error("the upload buffer of {bytes_max} bytes is full ({failed} blobs in it could not be uploaded)")]
    BufferFull {
        /// The buffer's size.
        bytes_max: usize,
        /// How many of the blobs in it failed and wait for a retry.
        failed: usize,
    },
    /// The blob was abandoned while someone waited for its upload.
    #[error("blob {id} was abandoned before it was uploaded")]
    Abandoned {
        /// The blob.
        id: BlobId,
    },
    /// The runtime is shutting down.
    #[error("blob {id}: the runtime is shutting down")]
    ShuttingDown {
        /// The blob.
        id: BlobId,
    },
    /// An encrypted blob has the right checksum, but fails authentication.
    #[error(
        "blob {id} was altered: it fails authentication; restore the object, and check who can write to its bucket"
    )]
    Altered {
        /// The blob.
        id: BlobId,
    },
    /// A request through a [`Relay`](crate::Relay) failed.
    #[error("cannot transfer blob {id} through the cache nodes: {reason}")]
    Relay {
        /// The blob.
        id: BlobId,
        /// Why the last attempt failed.
        reason: String,
        /// Whether trying again later makes sense.
        class: ErrorClass,
    },
}

impl Error {
    /// Whether the object is in an archive tier, where it cannot be read.
    #[must_use]
    pub fn is_archived(&self) -> bool {
        matches!(self, Error::Bucket { reason, .. } if reason.ends_with(crate::bucket::failure::ARCHIVED))
    }

    /// Whether a slice could not be read because its source no longer has the imported bytes, and no bucket has a copy.
    #[must_use]
    pub fn is_object_gone(&self) -> bool {
        let Error::Get {
            tried,
            class: ErrorClass::Missing,
            ..
        } = self
        else {
            return false;
        };
        tried
            .iter()
            .any(|attempt| attempt.region.is_none() && attempt.attempts > 0)
    }

    /// What the caller should do about it.
    #[must_use]
    pub fn class(&self) -> ErrorClass {
        match self {
            Error::Config { .. }
            | Error::Absent { .. }
            | Error::NoBucket { .. }
            | Error::TooLong { .. }
            | Error::OutOfRange { .. }
            | Error::Abandoned { .. } => ErrorClass::Caller,
            Error::Conflict { .. } | Error::Altered { .. } => ErrorClass::Corrupt,
            Error::Cache { .. } | Error::BufferFull { .. } | Error::Full { .. } | Error::ShuttingDown { .. } => {
                ErrorClass::Retry
            }
            Error::Unusable { class, .. }
            | Error::Put { class, .. }
            | Error::Relay { class, .. }
            | Error::Get { class, .. }
            | Error::Bucket { class, .. } => *class,
        }
    }
}

/// A bucket that did not return a blob.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketAttempt {
    /// The bucket's region; `None` for a bucket outside the cluster, from which the object was imported.
    pub region: Option<Region>,
    /// The bucket, or the imported object.
    pub url: String,
    /// Number of attempts.
    pub attempts: u32,
    /// Why the last attempt failed.
    pub reason: String,
}

struct TriedList<'a>(&'a [BucketAttempt]);

impl fmt::Display for TriedList<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            return f.write_str("no bucket was available");
        }
        for (position, tried) in self.0.iter().enumerate() {
            let comma = if position == 0 { "" } else { "; " };
            let owner = tried.region.map_or("imported".to_owned(), |region| region.to_string());
            write!(f, "{comma}{} ({owner}): {}", tried.url, tried.reason)?;
            if tried.attempts > 1 {
                write!(f, " ({} attempts)", tried.attempts)?;
            }
        }
        Ok(())
    }
}
