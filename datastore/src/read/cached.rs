//! The two local caches as one: the disk, and memory for what the disk does not take.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::block::has_blocks;
use crate::store::StoreInner;
use crate::{BlobRef, BlobStore, Part};

impl BlobStore {
    /// True if a range of a blob can probably be read without a fetch.
    #[must_use]
    pub fn has_cached(&self, blob: &BlobRef, range: Range<u32>) -> bool {
        self.check_range(blob, &range).is_ok()
            && (self.shared.is_cached(blob.into()) || self.shared.cached_blocks(blob, &range).is_some())
    }
}

impl StoreInner {
    /// A range of a blob, if the blob or all blocks of the range are cached. May read the disk.
    pub(crate) async fn read_cached(&self, blob: &BlobRef, range: Range<u32>) -> Option<Bytes> {
        if let Some(data) = self.read_part(blob.into(), range.clone()).await {
            return Some(data);
        }
        let mut pieces = Vec::new();
        for block in self.cached_blocks(blob, &range)? {
            pieces.push(self.read_part(block, block.clip(&range)).await?);
        }
        Some(join(pieces))
    }

    /// As [`StoreInner::read_cached`], without waiting for the disk.
    pub(crate) fn try_read_cached(&self, blob: &BlobRef, range: Range<u32>) -> Option<Bytes> {
        self.try_read_part(blob.into(), range.clone()).or_else(|| {
            let pieces = self.cached_blocks(blob, &range)?.map(|block| self.try_read_part(block, block.clip(&range)));
            pieces.collect::<Option<_>>().map(join)
        })
    }

    /// The blocks of a range, if none of them is missing.
    fn cached_blocks(&self, blob: &BlobRef, range: &Range<u32>) -> Option<impl Iterator<Item = Part> + use<>> {
        let are_cached =
            has_blocks(blob.len_bytes as usize) && Part::blocks(blob, range).all(|block| self.is_cached(block));
        are_cached.then(|| Part::blocks(blob, range))
    }

    async fn read_part(&self, part: Part, range: Range<u32>) -> Option<Bytes> {
        if let Some(data) = self.try_read_part(part, range.clone()) {
            return Some(data);
        }
        let cache = self.cache.as_ref().filter(|cache| cache.contains(part))?.clone();
        // A runtime that shuts down has no threads for it any more; the fetch will say so.
        tokio::task::spawn_blocking(move || cache.read(part, range)).await.ok().flatten()
    }

    fn try_read_part(&self, part: Part, range: Range<u32>) -> Option<Bytes> {
        let on_disk = self.cache.as_ref().and_then(|cache| cache.try_read(part, range.clone()));
        on_disk.or_else(|| self.memory.lock().get(&part, range))
    }

    pub(crate) fn is_cached(&self, part: Part) -> bool {
        self.cache.as_ref().is_some_and(|cache| cache.contains(part)) || self.memory.lock().contains(&part)
    }

    /// Caches a verified blob. `is_wanted`: it was fetched for a reader.
    pub(crate) async fn cache_blob(&self, blob: &BlobRef, data: &Bytes, is_wanted: bool) {
        self.cache_parts(vec![(blob.into(), data.clone())], is_wanted).await;
    }

    /// Caches a blob that this process has written, if its limits say so.
    pub(crate) async fn cache_written(&self, blob: &BlobRef, data: &Bytes) {
        if !self.limits.cache_writes {
            return;
        }
        if blob.len_bytes < self.limits.disk_write_bytes_min {
            return self.memory.lock().insert(blob.into(), data.clone(), self.limits.memory_bytes_max, false);
        }
        self.cache_blob(blob, data, false).await;
    }

    /// Caches verified parts on disk, or failing that in memory.
    pub(crate) fn cache_parts(&self, mut parts: Vec<(Part, Bytes)>, is_wanted: bool) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(cache) = self.cache.clone() {
                let mut refused = parts.clone();
                let insert = move || {
                    refused.retain(|(part, data)| cache.insert(*part, data).is_err() || !cache.contains(*part));
                    refused
                };
                parts = tokio::task::spawn_blocking(insert).await.unwrap_or(parts);
            }
            for (part, data) in parts {
                // A slice would keep its neighbours in memory after their eviction.
                let data = if part.block.is_some() { Bytes::copy_from_slice(&data) } else { data };
                self.memory.lock().insert(part, data, self.limits.memory_bytes_max, is_wanted);
            }
        })
    }
}

fn join(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() == 1 { pieces.swap_remove(0) } else { pieces.concat().into() }
}
