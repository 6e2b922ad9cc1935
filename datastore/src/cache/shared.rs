//! The interface to the shared cache, which *cache nodes* and other mounts provide for several machines. Also the
//! warm-up: loading, checking or evicting a blob on request, in the shared cache or the local one.

use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::sync::{AcquireError, OwnedSemaphorePermit};
use tokio::time::Instant;

use super::Purpose;
use crate::store::StoreInner;
use crate::{BlobRef, BlobStore, BlockTable, progress};

/// What to do about a blob in a cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Warm {
    /// Fetch it unless it is there.
    Load,
    /// Only look.
    Check,
    /// Remove it.
    Evict,
}

/// The reply of a [`SharedCache`].
#[derive(Clone, Debug)]
pub enum SharedData {
    /// The whole blob, if no blocks were asked for.
    Whole(Bytes),
    /// The blocks that were asked for.
    Blocks(BlockTable, Bytes),
}

impl SharedData {
    pub(crate) fn into_bytes(self) -> Bytes {
        let (SharedData::Whole(data) | SharedData::Blocks(_, data)) = self;
        data
    }
}

/// Fetches a blob from the buckets and discards it, to see whether that is faster than the shared cache. Its result is
/// true if the blob has arrived.
pub type Trial<'a> = dyn Fn() -> BoxFuture<'a, bool> + Sync + 'a;

/// Asked after the local cache and before the buckets. It is not trusted: its bytes are verified.
#[async_trait]
pub trait SharedCache: Send + Sync + 'static {
    /// The blocks in a range of bytes, or without a range the whole blob; `None` if the buckets are to be asked.
    async fn get(&self, blob: &BlobRef, blocks: Option<Range<u32>>, trial: &Trial<'_>) -> Option<SharedData>;

    /// As [`BlobStore::warm`]; `None` while the cache has no members.
    async fn warm(&self, blob: &BlobRef, action: Warm) -> Option<Result<bool, String>>;

    /// True if this process is one of the cache's nodes.
    fn has_this_process(&self) -> bool;

    /// True if other mounts get this blob from this process, which does not ask any of them for it.
    fn supplies_mounts(&self, blob: &BlobRef) -> bool;
}

impl StoreInner {
    /// The shared cache's reply, if its checksums match. The shared cache gets half of the time until the deadline, so
    /// that the buckets have the rest.
    pub(crate) async fn fetch_shared(&self, blob: &BlobRef, blocks: Option<Range<u32>>) -> Option<SharedData> {
        let trial = || {
            let deadline = Instant::now() + self.limits.deadline;
            self.fetch_verified(blob, None, deadline)
                .map(|fetched| fetched.is_ok())
                .boxed()
        };
        let asking = self.shared_cache.get()?.get(blob, blocks.clone(), &trial);
        let reply = progress::timeout(self.limits.deadline / 2, asking).await.ok()??;
        let is_right = match &reply {
            SharedData::Whole(data) => blocks.is_none() && blob.matches(data),
            SharedData::Blocks(table, data) => {
                table.describes(blob) && blocks.is_some_and(|blocks| table.matches(&blocks, data))
            }
        };
        if !is_right {
            tracing::warn!(blob = %blob.id, "a cache node or another mount returned wrong bytes; check its memory");
        }
        is_right.then_some(reply)
    }

    pub(crate) fn is_cache_node(&self) -> bool {
        self.shared_cache.get().is_some_and(|cache| cache.has_this_process())
    }

    fn supplies_mounts(&self, blob: &BlobRef) -> bool {
        self.shared_cache.get().is_some_and(|cache| cache.supplies_mounts(blob))
    }

    /// True if other processes will probably ask this one for the blob.
    pub(crate) fn has_other_readers(&self, blob: &BlobRef) -> bool {
        self.is_cache_node() || self.supplies_mounts(blob)
    }

    /// Waits for memory in which to fetch `bytes` of a blob.
    ///
    /// Mounts that share their caches may each have spent their whole budget on requests to the others. So the fetches
    /// that answer those requests can also use a reserve, whose holders never wait for a mount.
    pub(crate) async fn acquire_budget(
        &self,
        blob: &BlobRef,
        bytes: u32,
    ) -> Result<OwnedSemaphorePermit, AcquireError> {
        tokio::select! {
            biased;
            permit = self.fetch_budget.acquire(bytes) => permit,
            permit = self.fetch_reserve.acquire(bytes), if self.supplies_mounts(blob) => permit,
        }
    }
}

impl BlobStore {
    /// Sets the shared cache. Later calls change nothing.
    pub fn share_cache(&self, cache: Arc<dyn SharedCache>) {
        let _ = self.shared.shared_cache.set(cache);
    }

    /// Acts on the shared cache if there is one, else on the local one. Returns whether the blob is in it afterwards;
    /// after [`Warm::Evict`], whether it was.
    pub async fn warm(&self, blob: &BlobRef, action: Warm) -> Result<bool, String> {
        let Some(shared) = self.shared.shared_cache.get() else {
            return self.warm_here(blob, action).await;
        };
        match shared.warm(blob, action).await {
            Some(done) if action == Warm::Evict => Ok(self.warm_here(blob, action).await.unwrap_or(false) | done?),
            Some(done) => done,
            None => self.warm_here(blob, action).await,
        }
    }

    /// As [`BlobStore::warm`], always on the local disk cache.
    pub async fn warm_here(&self, blob: &BlobRef, action: Warm) -> Result<bool, String> {
        let cache = self.cache().ok_or("there is neither a disk cache nor a cache node")?;
        self.shared.await_stored(blob).await;

        let checked = cache.clone();
        let wanted = blob.clone();
        let was_there = tokio::task::spawn_blocking(move || checked.is_on_disk(&wanted));
        let was_there = was_there.await.map_err(|error| error.to_string())?;
        match action {
            Warm::Load if !was_there => {
                self.check_range(blob, &(0..blob.len_bytes))
                    .map_err(|error| error.to_string())?;
                let flight = self.shared.fetch(blob, Purpose::Warmup);
                let data = flight.clone().wait().await.map_err(|error| error.to_string())?;
                flight.wait_until_stored().await;
                self.shared.usage.lock().read(blob, &(0..blob.len_bytes));

                // The fetch does not write a blob to the disk if it has come from memory, or from another cache node.
                if !cache.contains(blob) {
                    self.shared.cache_blob(blob, &data.into(), Purpose::Warmup).await;
                }
                Ok(cache.contains(blob))
            }
            Warm::Evict => {
                self.shared.memory.lock().remove(&blob.into());
                let (cache, id) = (cache.clone(), blob.id);
                tokio::task::spawn_blocking(move || cache.remove(id))
                    .await
                    .map_err(|error| error.to_string())?;
                Ok(was_there)
            }
            Warm::Load => {
                cache.protect(&blob.into());
                Ok(true)
            }
            Warm::Check => Ok(was_there),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::faulty::memory_bucket;
    use crate::testing::blob;
    use crate::{Cache, CacheConfig, Direct, Region, StoreLimits};

    struct OneBlob {
        data: Bytes,
        has_this_process: bool,
    }

    #[async_trait]
    impl SharedCache for OneBlob {
        async fn get(&self, _: &BlobRef, _: Option<Range<u32>>, _: &Trial<'_>) -> Option<SharedData> {
            Some(SharedData::Whole(self.data.clone()))
        }

        async fn warm(&self, _: &BlobRef, _: Warm) -> Option<Result<bool, String>> {
            None
        }

        fn has_this_process(&self) -> bool {
            self.has_this_process
        }

        fn supplies_mounts(&self, blob: &BlobRef) -> bool {
            blob.matches(&self.data)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_blob_that_other_mounts_wait_for_is_fetched_when_the_budget_is_spent() {
        let (supplied, data) = blob(0, 1, 1000);
        let (other, other_data) = blob(0, 2, 2000);
        let buckets = [(Region(0), memory_bucket("b").0)];
        let limits = StoreLimits {
            cache_writes: false,
            ..StoreLimits::default()
        };
        let store = BlobStore::new(Region(0), buckets, None, Arc::new(Direct), limits).unwrap();
        store.put(other.id, other_data).await.unwrap();
        store.share_cache(Arc::new(OneBlob {
            data: data.clone(),
            has_this_process: false,
        }));

        store.shared.fetch_budget.spend();
        assert_eq!(store.get(&supplied, 0..1000).await.unwrap(), data);
        assert!(store.get(&other, 0..2000).await.is_err());
    }

    #[tokio::test]
    async fn a_mount_keeps_what_a_cache_node_has_sent_and_another_cache_node_does_not() {
        for has_this_process in [false, true] {
            let (folder, (blob, data)) = (tempfile::tempdir().unwrap(), blob(0, 1, 1000));
            let (buckets, cache) = (
                [(Region(0), memory_bucket("b").0)],
                Cache::open(CacheConfig::new(folder.path())),
            );
            let store =
                BlobStore::new(Region(0), buckets, cache.ok(), Arc::new(Direct), StoreLimits::default()).unwrap();
            store.share_cache(Arc::new(OneBlob {
                data: data.clone(),
                has_this_process,
            }));
            assert_eq!(store.get(&blob, 0..1000).await.unwrap(), data);
            assert_eq!(store.warm_here(&blob, Warm::Check).await, Ok(!has_this_process));
        }
    }
}
