//! A *candidate* is a bucket with its keys that the user has named, and that the cluster has not committed to yet.
//!
//! A bucket that works in the operator's shell may fail in a service, so it must be tried in several places. But the
//! keys may come from a pipe, which can be read only once. So the user's input is read into one value. That value is
//! tried wherever it will be used, and the same value is committed.

use std::fs::File;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::path::Path;

use cluster::config::home::Secret;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::{Bucket, BucketConfig, BucketKeys, Owner};
use fs_client::connect::enrolment::BucketWithKeys;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::{checks, files};

/// A bucket and its keys, before they are committed.
pub(crate) struct Candidate {
    /// Its `credentials_file` is a copy of the keys in this process's memory, so an interruption leaves none behind.
    pub config: BucketConfig,
    /// The text of the keys, and the memory file that must stay open for as long as `config` names it.
    keys: Option<(String, File)>,
}

impl Candidate {
    /// Reads the credentials file of a new bucket, which may also allow HTTP.
    pub fn read(mut bucket: BucketConfig) -> Result<Candidate> {
        let keys = bucket
            .credentials_file
            .as_ref()
            .map(|file| read_keys(&bucket, file))
            .transpose()?;
        bucket.allow_http |= keys.as_ref().is_some_and(|keys| keys.allows_http);
        Candidate::new(BucketWithKeys {
            bucket,
            keys: keys.map(|keys| keys.text),
        })
    }

    /// A known bucket with other keys.
    pub fn with_keys(bucket: &BucketConfig, keys: &BucketKeys) -> Result<Candidate> {
        Candidate::new(BucketWithKeys {
            bucket: bucket.clone(),
            keys: Some(keys.text.clone()),
        })
    }

    pub fn new(BucketWithKeys { bucket, keys }: BucketWithKeys) -> Result<Candidate> {
        let Some(text) = keys else {
            return Ok(Candidate {
                config: bucket,
                keys: None,
            });
        };
        let mut file = File::from(memfd_create("keys", MemfdFlags::CLOEXEC)?);
        file.write_all(text.as_bytes())?;

        let credentials_file = Some(format!("/proc/self/fd/{}", file.as_raw_fd()).into());
        Ok(Candidate {
            config: BucketConfig {
                credentials_file,
                ..bucket
            },
            keys: Some((text, file)),
        })
    }

    /// The candidate as it is sent to another process. If the bucket is a directory, that process must find it, and not
    /// create one of its own.
    pub fn for_service(&self) -> BucketWithKeys {
        let bucket = BucketConfig {
            create: false,
            credentials_file: None,
            ..self.config.clone()
        };
        BucketWithKeys {
            bucket,
            keys: self.keys.as_ref().map(|(text, _)| text.clone()),
        }
    }

    /// The bucket as all machines will know it, and its keys as the secret at `path`.
    pub fn shared(&self, path: String) -> (BucketConfig, Option<Secret>) {
        let keys = self
            .keys
            .as_ref()
            .map(|(text, _)| checks::secret(path, text.clone().into()));
        let credentials_file = keys.as_ref().map(|keys| keys.path.clone().into());
        (
            BucketConfig {
                credentials_file,
                ..self.config.clone()
            },
            keys,
        )
    }

    /// Tries each kind of request that a server makes. With an `owner`, the bucket must also have that owner's stamp,
    /// the object that says which cluster and region the bucket belongs to.
    pub async fn check(&self, owner: Option<&Owner>) -> Result {
        let bucket = Bucket::configure(&self.config).or_kind(ErrorKind::Config)?;
        if let Some(owner) = owner
            && bucket.stamp_id(owner).await.or_kind(ErrorKind::Config)?.is_none()
        {
            return Err(Failure::new(
                ErrorKind::Config,
                "the keys lead to a bucket without this region's stamp",
            ));
        }

        bucket.check().await.or_kind(ErrorKind::Config)?;
        bucket.has_blobs().await.or_kind(ErrorKind::Config)?;
        bucket.check_missing_object().await.or_kind(ErrorKind::Config)
    }
}

/// Reads a file of keys, and keeps only the part that this bucket needs.
pub(crate) fn read_keys(bucket: &BucketConfig, file: &Path) -> Result<BucketKeys> {
    BucketKeys::extract(bucket, file, &files::read_input(file)?).or_kind(ErrorKind::Config)
}
