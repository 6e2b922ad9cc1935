//! Deletes blobs from all buckets.

use std::collections::BTreeMap;
use std::sync::Arc;

use backoff::Backoff;
use futures::future::{BoxFuture, join_all};
use futures::{StreamExt, stream};
use object_store::path::Path;
use tokio::time::Instant;

use crate::bucket::DELETIONS_AT_ONCE;
use crate::bucket::backend::Backend;
use crate::bucket::failure::{Failure, FailureKind};
use crate::store::{StoreInner, bucket_error};
use crate::{BlobId, BlobStore, Error, ErrorClass, Result};

/// How often a deletion is tried; the collector comes back anyway.
const DELETE_ATTEMPTS_MAX: u32 = 3;

impl BlobStore {
    /// Deletes blobs everywhere: in all regions' buckets and in the cache. A blob that is not there is fine. Returns
    /// those that may still exist somewhere, with the first reason.
    pub async fn delete(&self, ids: &[BlobId]) -> Vec<(BlobId, Error)> {
        self.delete_in(ids, &self.shared.backends.all()).await
    }

    pub(crate) fn delete_in<'a>(
        &'a self,
        ids: &'a [BlobId],
        backends: &'a [Arc<Backend>],
    ) -> BoxFuture<'a, Vec<(BlobId, Error)>> {
        Box::pin(async move {
            let mut failed = BTreeMap::new();
            if let Some(cache) = self.shared.cache.clone() {
                let ids = ids.to_vec();
                let removed =
                    tokio::task::spawn_blocking(move || ids.into_iter().for_each(|id| cache.remove(id))).await;
                if removed.is_err() {
                    tracing::debug!("the cache was not cleaned: the runtime is shutting down");
                }
            }
            let of_buckets = join_all(backends.iter().map(|backend| self.shared.delete_from(backend, ids))).await;
            for (id, error) in of_buckets.into_iter().flatten() {
                failed.entry(id).or_insert(error);
            }
            failed.into_iter().collect()
        })
    }
}

impl StoreInner {
    /// Deletes from one bucket, and returns the blobs that failed. Each batch has its own deadline, so that a slow
    /// bucket still gets through all batches.
    async fn delete_from(&self, backend: &Backend, mut ids: &[BlobId]) -> Vec<(BlobId, Error)> {
        let mut failed = Vec::new();
        while !ids.is_empty() {
            let batch;
            (batch, ids) = ids.split_at(ids.len().min(backend.bucket.deletions_at_once()));
            let left = self.delete_batch(backend, batch).await;
            // A bucket that is down would take the whole deadline again for each batch.
            if left.len() == batch.len() && left.iter().all(|(_, error)| error.class() == ErrorClass::Retry) {
                failed.extend(std::mem::take(&mut ids).iter().map(|id| (*id, left[0].1.clone())));
            }
            failed.extend(left);
        }
        failed
    }

    /// Deletes a batch at once, or one by one when that does not work. Returns those that failed.
    async fn delete_batch(&self, backend: &Backend, ids: &[BlobId]) -> Vec<(BlobId, Error)> {
        if backend.bucket.is_bare() {
            // Nothing has ever been put there, so the region's blobs are elsewhere, and must not count as deleted.
            let reason =
                "the directory has never been a bucket: mount its disk, and use the same directory on every machine";
            let failure = Failure::new(FailureKind::Foreign, reason);
            let own = ids.iter().filter(|id| id.origin == backend.region.0);
            return own
                .map(|id| (*id, bucket_error(backend, "delete", failure.clone())))
                .collect();
        }
        let paths: Vec<Path> = ids.iter().map(|id| Path::from(id.object_path())).collect();
        let deadline = Instant::now() + self.limits.deadline;
        let all = || async {
            // Fails with `Foreign` if the bucket is marked as another region's or another cluster's.
            backend.bucket.verify().await?;
            backend.bucket.delete_all(paths.clone()).await
        };
        let Err(failure) = self.try_to_delete(backend, deadline, all).await else {
            return Vec::new();
        };
        // Single deletions would fail in the same way in these cases.
        if [FailureKind::Unreachable, FailureKind::Foreign].contains(&failure.kind) || ids.len() == 1 {
            return ids
                .iter()
                .map(|id| (*id, bucket_error(backend, "delete", failure.clone())))
                .collect();
        }
        let one = |id: BlobId| async move {
            let path = Path::from(id.object_path());
            let failure = self
                .try_to_delete(backend, deadline, || backend.bucket.delete_one(&path))
                .await
                .err()?;
            Some((id, bucket_error(backend, "delete", failure)))
        };
        let each = stream::iter(ids.to_vec()).map(one).buffer_unordered(DELETIONS_AT_ONCE);
        each.filter_map(std::future::ready).collect().await
    }

    async fn try_to_delete<F: Future<Output = Result<(), Failure>>>(
        &self,
        backend: &Backend,
        deadline: Instant,
        attempt: impl Fn() -> F,
    ) -> Result<(), Failure> {
        let mut backoff = Backoff::new(self.limits.pause_first, self.limits.pause_max);
        let mut attempts = 1;
        loop {
            let Some(deleted) = backend.request(deadline, 0, attempt()).await else {
                return Err(Failure::new(FailureKind::Transient, backend.last_reason()));
            };
            match deleted {
                Err(failure) if failure.kind == FailureKind::Transient && attempts < DELETE_ATTEMPTS_MAX => {
                    attempts += 1;
                    tokio::time::sleep(backoff.next_pause(rand::random())).await;
                }
                other => return other,
            }
        }
    }
}
