//! Read-ahead from the disk cache into memory.
//!
//! Without it, a sequential reader of a cached file would take each piece from the disk separately. Every request would
//! cost a change of threads, a new buffer and a wait. The page cache would also hold the bytes twice: for the cache's
//! file and for the reader's.
//!
//! The blobs ahead of such a reader are therefore *preloaded*: read whole into reused buffers, with direct I/O, and
//! verified once. The reader then finds them in memory, like blobs that were fetched from a bucket.

use std::collections::HashMap;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::Shared;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::store::StoreInner;
use crate::{BlobRef, BlobStore, Part};

/// A shorter blob is not preloaded, because it takes few reads anyway.
const LEN_BYTES_MIN: u32 = 1 << 20;

/// The blobs that are being read from the disk cache. Each receiver wakes when its read has ended, however it ends.
pub(crate) type Preloads = Mutex<HashMap<Part, Shared<oneshot::Receiver<()>>>>;

impl BlobStore {
    /// Starts moving a blob from the disk cache into memory, if it is only there. Returns false if that has to wait
    /// until readers have freed some memory.
    pub fn preload(&self, blob: &BlobRef) -> bool {
        let shared = &self.shared;
        let is_wanted = blob.len_bytes >= LEN_BYTES_MIN && !shared.is_preloading(blob) && !shared.is_in_memory(blob);
        let Some(cache) = shared.disk().filter(|cache| is_wanted && cache.contains(blob)).cloned() else {
            return true;
        };
        if !shared.has_room(blob.len_bytes as usize) {
            return false;
        }

        let (ending, ended) = oneshot::channel();
        shared.preloads.lock().insert(blob.into(), ended.shared());
        let preload = Preload {
            shared: shared.clone(),
            blob: blob.without_source(),
            _ending: ending,
        };
        tokio::spawn(async move {
            // The task owns the whole guard, so the blob counts as preloading until the task ends.
            let preload = preload;
            if let Some(data) = cache.read_direct_in_time(preload.blob.clone()).await {
                preload.shared.keep_in_memory((&preload.blob).into(), data, true);
            }
        });
        true
    }
}

impl StoreInner {
    /// While this is true, a reader must not ask the disk for the blob, which would read it twice.
    pub(crate) fn is_preloading(&self, blob: &BlobRef) -> bool {
        self.preloads.lock().contains_key(&blob.into())
    }

    pub(crate) async fn await_preload(&self, blob: &BlobRef) {
        let ended = self.preloads.lock().get(&blob.into()).cloned();
        if let Some(ended) = ended {
            let _ = ended.await;
        }
    }

    pub(crate) fn preloading_bytes(&self) -> usize {
        self.preloads.lock().keys().map(|part| part.len_bytes() as usize).sum()
    }
}

/// Removes a read from [`Preloads`] when its task ends, and then wakes its readers.
struct Preload {
    shared: Arc<StoreInner>,
    blob: BlobRef,
    /// Nothing is sent: dropping the sender wakes the readers.
    _ending: oneshot::Sender<()>,
}

impl Drop for Preload {
    fn drop(&mut self) {
        self.shared.preloads.lock().remove(&Part::from(&self.blob));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::{self, File};
    use std::path::PathBuf;

    use bytes::Bytes;
    use rustix::fs::{Advice, fadvise};

    use super::*;
    use crate::faulty::{Operation, memory_bucket};
    use crate::{BlobId, Cache, CacheConfig, Direct, Region, StoreLimits};

    /// Not a multiple of the disk's blocks.
    const LEN: u32 = (2 << 20) + 1234;

    fn only_blob_in(folder: &std::path::Path) -> PathBuf {
        let shards = fs::read_dir(folder)
            .unwrap()
            .flat_map(|shard| fs::read_dir(shard.unwrap().path()))
            .flatten();
        shards.map(|file| file.unwrap().path()).next().unwrap()
    }

    #[tokio::test]
    async fn blob_is_read_from_the_disk_once_and_from_the_bucket_if_it_is_damaged_there() {
        for is_damaged in [false, true] {
            // Beside the test's program, because the temporary directory may be in memory.
            let folder = tempfile::tempdir_in(std::env::current_exe().unwrap().parent().unwrap()).unwrap();
            let cache = Cache::open(CacheConfig::new(folder.path())).unwrap();
            let (bucket, faults) = memory_bucket("b");
            let buckets = [(Region(0), bucket)];
            let store = BlobStore::new(
                Region(0),
                buckets,
                Some(cache),
                Arc::new(Direct),
                StoreLimits::default(),
            )
            .unwrap();
            let data = Bytes::from_iter((0..LEN).map(|at| (at % 251) as u8));
            let blob = store.describe(BlobId::new(0, 1, 1), &data).unwrap();
            store.put(blob.id, data.clone()).await.unwrap();

            let path = only_blob_in(folder.path());
            if is_damaged {
                fs::write(&path, vec![0; LEN as usize]).unwrap();
            }
            let file = File::open(&path).unwrap();
            file.sync_all().unwrap();
            fadvise(&file, 0, None, Advice::DontNeed).unwrap();

            let gets = faults.requests(Operation::Get);
            assert!(store.preload(&blob));
            assert!(store.try_get(&blob, 0..100).is_none());
            assert_eq!(store.get(&blob, 0..100).await.unwrap(), data[..100]);
            assert!(store.shared.is_in_memory(&blob));
            assert!(store.get(&blob, 100..LEN).await.unwrap() == data[100..]);
            assert_eq!(faults.requests(Operation::Get) - gets, u64::from(is_damaged));
        }
    }
}
