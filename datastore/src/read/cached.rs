//! Reads and fills the two local caches as one. Memory holds a blob for its first reader, and whatever the disk cache
//! does not take. Both hold *parts*: whole blobs, or single blocks.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;

use crate::block::has_blocks;
use crate::cache::{Cache, Purpose};
use crate::checksummed::Checksummed;
use crate::store::StoreInner;
use crate::{BlobRef, BlobStore, Part};

impl BlobStore {
    /// True if a range of a blob can probably be read without a fetch.
    #[must_use]
    pub fn has_cached(&self, blob: &BlobRef, range: Range<u32>) -> bool {
        self.check_range(blob, &range).is_ok()
            && (self.shared.is_cached(blob.into()) || self.shared.cached_blocks(blob, &range).is_some())
    }

    /// Whether a file that is being written, and has this length so far, is worth its room in the disk cache. It is not
    /// if it would push out what is in use, or if its bucket is a directory, and so as quick to read.
    #[must_use]
    pub fn has_room_for_written(&self, file_bytes: u64) -> bool {
        let is_folder = self
            .shared
            .backends
            .get(self.shared.local)
            .is_some_and(|backend| backend.bucket.is_folder());
        !is_folder
            && self
                .cache()
                .is_some_and(|cache| file_bytes <= cache.bytes_max() / 2 && cache.has_room())
    }
}

impl StoreInner {
    /// A range of a blob, if the blob or all blocks of the range are cached. May read the disk.
    pub(crate) async fn read_cached(&self, blob: &BlobRef, range: Range<u32>) -> Option<Bytes> {
        self.await_preload(blob).await;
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
            let pieces = self
                .cached_blocks(blob, &range)?
                .map(|block| self.try_read_part(block, block.clip(&range)));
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
        Box::pin(
            self.disk()
                .filter(|cache| cache.contains(part))?
                .read_in_time(part, range),
        )
        .await
    }

    /// The disk cache, unless it hangs.
    pub(crate) fn disk(&self) -> Option<&Cache> {
        self.cache.as_ref().filter(|cache| !cache.is_stalled())
    }

    fn try_read_part(&self, part: Part, range: Range<u32>) -> Option<Bytes> {
        let in_memory = self.memory.lock().get(&part, range.clone());
        let Some(cache) = self.disk() else { return in_memory };
        let offset = range.start;
        // A blob that is being preloaded from the disk into memory would otherwise be read twice.
        let from_disk = || {
            if self.is_preloading(&part.blob()) {
                None
            } else {
                cache.try_read(part, range)
            }
        };
        // A hit in memory also counts as a use for the disk cache's eviction policy.
        in_memory.inspect(|_| cache.note_hit(&part, offset)).or_else(from_disk)
    }

    pub(crate) fn is_in_memory(&self, blob: &BlobRef) -> bool {
        self.memory.lock().contains(&blob.into())
    }

    pub(crate) fn is_cached(&self, part: Part) -> bool {
        self.disk().is_some_and(|cache| cache.contains(part)) || self.memory.lock().contains(&part)
    }

    /// Caches a verified blob.
    pub(crate) async fn cache_blob(&self, blob: &BlobRef, data: &Checksummed, purpose: Purpose) {
        self.cache_parts(vec![(blob.into(), data.clone())], purpose).await;
    }

    /// `is_wanted`: a reader needs it now or soon.
    pub(crate) fn keep_in_memory(&self, part: Part, data: Bytes, is_wanted: bool) {
        self.memory.lock().insert(part, data, self.spare_bytes(), is_wanted);
    }

    /// Beside a disk cache the memory cache is small, and borrows half of what fetches leave of their budget.
    pub(crate) fn spare_bytes(&self) -> usize {
        if self.cache.is_some() {
            self.fetch_budget.free_bytes() / 2
        } else {
            0
        }
    }

    /// Caches verified parts on disk, or failing that in memory.
    pub(crate) fn cache_parts(&self, mut parts: Vec<(Part, Checksummed)>, purpose: Purpose) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            if let Some(cache) = self.disk() {
                parts = self.write_behind.write(cache, parts, purpose).await;
            }
            for (part, data) in parts {
                // A slice would keep its neighbours in memory after their eviction.
                let data = if part.block.is_some() {
                    Bytes::copy_from_slice(&data)
                } else {
                    data.bytes()
                };
                self.keep_in_memory(part, data, false);
            }
        })
    }
}

pub(super) fn join(mut pieces: Vec<Bytes>) -> Bytes {
    if pieces.len() == 1 {
        pieces.swap_remove(0)
    } else {
        pieces.concat().into()
    }
}
