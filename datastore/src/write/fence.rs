//! Keeps a region that a failover has given up from deleting blobs.
//!
//! Such a region may only be cut off and still be running. Its garbage collector would then delete blobs that the other
//! regions still refer to. So a failover raises the *epoch*, a number stored in each bucket, in every bucket that it
//! can reach. A deleter first reads the epochs, and deletes nothing if one is later than the epoch that it knows.

use futures::future::join_all;
use object_store::path::Path;

use crate::bucket::failure::{Failure, FailureKind};
use crate::store::bucket_error;
use crate::{BlobId, BlobStore, Bucket, Error, Region, Result};

/// The object's name, beside the stamp. A bucket without it is at epoch zero.
const EPOCH: &str = "globalfs-epoch";

impl BlobStore {
    /// Writes the epoch into a region's bucket, unless it has a later one.
    pub async fn raise_epoch(&self, region: Region, epoch: u64) -> Result<()> {
        let backend = &*self.shared.backends.get(region).ok_or(Error::NoBucket { region })?;
        let write = async {
            backend.bucket.verify().await?;
            if backend.bucket.is_bare() {
                return Err(Failure::new(
                    FailureKind::Foreign,
                    "the directory has never been a bucket",
                ));
            }
            if read_epoch(&backend.bucket).await? >= epoch {
                return Ok(());
            }
            write_epoch(&backend.bucket, epoch).await
        };
        self.shared.ask_once(backend, "fence", 0, write).await
    }

    /// As [`BlobStore::delete`], in all buckets or in one. Deletes nothing if any of them has a later epoch than
    /// `known`, and nothing in one whose epoch cannot be read.
    pub async fn delete_fenced(&self, ids: &[BlobId], only: Option<Region>, known: u64) -> Vec<(BlobId, Error)> {
        let all_fail = |error: Error| ids.iter().map(|id| (*id, error.clone())).collect::<Vec<_>>();
        let mut backends = self.shared.backends.all();
        backends.retain(|backend| !ids.is_empty() && only.is_none_or(|only| only == backend.region));
        let epochs = join_all(
            backends
                .iter()
                .map(|backend| self.shared.ask_once(backend, "delete", 0, read_epoch(&backend.bucket))),
        )
        .await;
        let (mut readable, mut unread) = (Vec::new(), None);
        for (backend, epoch) in backends.into_iter().zip(epochs) {
            match epoch {
                Ok(epoch) if epoch > known => {
                    let reason = "a failover or restore has begun that this process does not know about: see `globalfs region \
                                  list`, and repeat a failover that was interrupted";
                    return all_fail(bucket_error(
                        &backend,
                        "delete",
                        Failure::new(FailureKind::Transient, reason),
                    ));
                }
                Ok(_) => readable.push(backend),
                Err(error) => unread = unread.or(Some(error)),
            }
        }
        let failed = self.delete_in(ids, &readable).await;
        // The blobs may still exist in a bucket that was skipped, so all are reported as failed.
        unread.map_or(failed, all_fail)
    }
}

pub(crate) async fn write_epoch(bucket: &Bucket, epoch: u64) -> Result<(), Failure> {
    bucket
        .put_over(&Path::from(EPOCH), bytes::Bytes::from(format!("{epoch}\n")))
        .await
}

pub(crate) async fn read_epoch(bucket: &Bucket) -> Result<u64, Failure> {
    let text = match bucket.read_small(EPOCH).await {
        Ok(Some(text)) => text,
        Ok(None) => return Ok(0),
        // A denial may hide a later epoch: credentials that may delete need not be able to decrypt.
        Err(failure) if failure.kind == FailureKind::Denied => {
            let advice = "on S3 that needs s3:GetObject and s3:ListBucket, and with SSE-KMS kms:Decrypt";
            let reason = format!("the object `{EPOCH}` must be readable ({advice}): {}", failure.reason);
            return Err(Failure { reason, ..failure });
        }
        Err(failure) => return Err(failure),
    };
    let epoch = std::str::from_utf8(&text)
        .ok()
        .and_then(|text| text.trim().parse().ok());
    epoch.ok_or_else(|| {
        Failure::corrupt(format!(
            "the object `{EPOCH}` does not contain a number: copy it from another bucket"
        ))
    })
}
