//! Caches the blobs that this process writes, at the least cost to their writer.
//!
//! Most long blobs are never read by their writer, and the kernel's pages would cost it more than the upload. So such a
//! blob is written to the disk directly. That write may begin at any time during the upload, and the upload does not wait
//! for its end. If the disk is too busy for all that time, the blob is left out.

use std::pin::pin;
use std::sync::Arc;

use crate::cache::write_behind::DirectTurn;
use crate::cache::{DIRECT_BYTES_MIN, Purpose};
use crate::checksummed::Checksummed;
use crate::store::StoreInner;
use crate::{BlobRef, Cache};

impl StoreInner {
    /// Awaits the `put` of a new blob, and caches the blob meanwhile if the store's limits say so.
    pub(crate) async fn cache_during<T>(
        self: &Arc<Self>,
        blob: &BlobRef,
        data: &Checksummed,
        put: impl Future<Output = T>,
    ) -> T {
        if !self.limits.cache_writes {
            return put.await;
        }
        if blob.len_bytes < self.limits.disk_write_bytes_min {
            // No reader is waiting for the blob, so it is among the first to be evicted.
            self.keep_in_memory(blob.into(), data.bytes(), false);
            return put.await;
        }

        let mut put = pin!(put);
        match self.disk() {
            Some(cache) if data.len() >= DIRECT_BYTES_MIN => tokio::select! {
                biased;
                Some(turn) = self.write_behind.direct_turn(data.len()) => {
                    self.write_directly(cache.clone(), turn, blob, data.clone());
                    put.await
                }
                result = &mut put => result,
            },
            _ => tokio::join!(put, self.cache_blob(blob, data, Purpose::Soon)).0,
        }
    }

    /// The bytes may outlast the upload, so they count as a fetch does. Readers get them from that fetch meanwhile.
    fn write_directly(self: &Arc<Self>, cache: Cache, turn: DirectTurn, blob: &BlobRef, data: Checksummed) {
        let Some(budget) = self.fetch_budget.try_acquire(blob.len_bytes) else {
            return;
        };
        let Some(flight) = self.land(blob, data.bytes()) else {
            return;
        };
        let part = blob.into();
        tokio::task::spawn_blocking(move || {
            turn.write(&cache, &part, &data);
            drop(budget);
            drop(flight);
        });
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::faulty::{Operation, memory_bucket};
    use crate::testing::blob;
    use crate::{BlobStore, CacheConfig, Direct, Region, StoreLimits, Uploader, UploaderConfig};

    #[tokio::test(start_paused = true)]
    async fn long_blob_is_cached_if_the_disk_is_free_and_its_upload_never_waits_for_that() {
        for is_disk_busy in [false, true] {
            let folder = tempfile::tempdir().unwrap();
            let cache = Cache::open(CacheConfig::new(folder.path())).unwrap();
            let (bucket, faults) = memory_bucket("b");
            let buckets = [(Region(0), bucket)];
            let limits = StoreLimits::default();
            let store = BlobStore::new(Region(0), buckets, Some(cache.clone()), Arc::new(Direct), limits).unwrap();
            if is_disk_busy {
                store.shared.write_behind.block();
            }

            let began = tokio::time::Instant::now();
            let uploader = Uploader::new(store.clone(), UploaderConfig::default());
            let (blob, data) = blob(0, 1, 2 << 20);
            uploader.submit(blob.id, data.clone()).await.unwrap();
            uploader.flush(&[blob.id]).await.unwrap();
            assert!(began.elapsed().is_zero());

            let gets = faults.requests(Operation::Get);
            assert!(store.get(&blob, 0..blob.len_bytes).await.unwrap() == data);
            assert_eq!(faults.requests(Operation::Get) - gets, u64::from(is_disk_busy));
            store.settle().await;
            assert_eq!(cache.contains(&blob), !is_disk_busy);
            assert_eq!(store.shared.fetch_budget.used_bytes(), 0);
        }
    }
}
