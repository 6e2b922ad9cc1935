//! Reads that fetch only the blocks which they need.
//!
//! Each bucket gets one ranged request. Whatever else happens, from a missing table to a wrong byte, is left to the
//! fetch of the whole blob, which has the retries and the diagnosis.

use std::ops::Range;

use bytes::Bytes;
use futures::future::BoxFuture;
use object_store::path::Path;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::block::{has_blocks, widen};
use crate::bucket::breaker::Admission;
use crate::bucket::failure::{Failure, FailureKind};
use crate::cache::lru::Lru;
use crate::progress::timeout_at;
use crate::store::StoreInner;
use crate::{BlobRef, BlobStore, BlockTable, FULL_BLOB_BYTES, Part, Result, SharedData};

/// A blob is fetched whole at the next miss after this many: a request takes about as long as half a blob's bytes.
const MISSES_MAX: u8 = 3;
/// Bounds of the number of blobs in a [`History`]. Each costs up to 400 bytes.
const BLOBS_MIN: u64 = 8;
const BLOBS_MAX: u64 = 16_384;

/// The blobs that were recently read in blocks.
pub(crate) struct History {
    blobs: Mutex<Lru<BlobRef, BlobHistory>>,
    blobs_max: usize,
}

#[derive(Default)]
struct BlobHistory {
    /// Since the blob was last fetched whole.
    misses: u8,
    /// Its object has no valid table.
    lacks_table: bool,
    table: Option<BlockTable>,
}

impl History {
    /// Remembers as many blobs as the cache can hold. Misses that are further apart are no reason to fetch a blob whole:
    /// it would be evicted before its next use.
    pub(crate) fn new(cache_bytes: u64) -> History {
        let blobs_max = (cache_bytes / u64::from(FULL_BLOB_BYTES)).clamp(BLOBS_MIN, BLOBS_MAX) as usize;
        History { blobs: Mutex::new(Lru::new()), blobs_max }
    }

    fn with<T>(&self, blob: &BlobRef, change: impl FnOnce(&mut BlobHistory) -> T) -> T {
        let mut blobs = self.blobs.lock();
        let mut history = blobs.remove(blob).unwrap_or_default();
        let result = change(&mut history);
        blobs.insert(*blob, history);
        if blobs.len() > self.blobs_max {
            blobs.pop_oldest();
        }
        result
    }

    /// Counts a miss. False if the whole blob is the better choice.
    fn prefers_blocks(&self, blob: &BlobRef) -> bool {
        self.with(blob, |history| {
            history.misses = (history.misses + 1) % (MISSES_MAX + 1);
            history.misses > 0 && !history.lacks_table
        })
    }
}

impl BlobStore {
    /// As [`BlobStore::get`], for a reader that will probably not need the rest of the blob.
    pub async fn get_scattered(&self, blob: &BlobRef, range: Range<u32>) -> Result<Bytes> {
        self.check_range(blob, &range)?;
        if !range.is_empty() && has_blocks(blob.len_bytes as usize) {
            if let Some(data) = self.shared.read_cached(blob, range.clone()).await {
                return Ok(data);
            }
            let blocks = widen(blob, &range);
            if let Some(data) = self.shared.fetch_blocks(blob, blocks.clone()).await {
                return Ok(data.slice((range.start - blocks.start) as usize..(range.end - blocks.start) as usize));
            }
        }
        self.get(blob, range).await
    }

    /// As [`BlobStore::get_scattered`], with the table by which another process can verify the bytes.
    pub async fn get_blocks(&self, blob: &BlobRef, blocks: Range<u32>) -> Result<(BlockTable, Bytes)> {
        let data = self.get_scattered(blob, blocks).await?;
        if let Some(table) = self.shared.history.with(blob, |history| history.table.clone()) {
            return Ok((table, data));
        }
        let table = BlockTable::of(&self.get(blob, 0..blob.len_bytes).await?);
        self.shared.history.with(blob, |history| history.table = Some(table.clone()));
        Ok((table, data))
    }
}

impl StoreInner {
    /// Fetches and caches the blocks in a range of bytes. `None` if the whole blob is to be fetched instead.
    async fn fetch_blocks(&self, blob: &BlobRef, blocks: Range<u32>) -> Option<Bytes> {
        if blocks.len() > blob.len_bytes as usize / 2 || self.is_fetching(blob) || !self.history.prefers_blocks(blob) {
            return None;
        }
        let deadline = Instant::now() + self.limits.deadline / 4;
        let _budget =
            timeout_at(deadline, self.fetch_budget.acquire_many(blocks.end - blocks.start)).await.ok()?.ok()?;
        let asking = self.fetches.record(self.fetch_shared(blob, Some(blocks.clone())));
        let shared = timeout_at(deadline, asking).await.ok()?;
        let is_kept_by_peer = shared.is_some() && self.is_cache_node();
        let (table, data) = match shared {
            Some(SharedData::Blocks(table, data)) => (table, data),
            Some(SharedData::Whole(whole)) => {
                self.history.with(blob, |history| history.table = Some(BlockTable::of(&whole)));
                if !is_kept_by_peer {
                    self.cache_blob(blob, &whole, false).await;
                }
                return Some(whole.slice(blocks.start as usize..blocks.end as usize));
            }
            None => self.fetches.record(self.fetch_blocks_from_buckets(blob, &blocks, deadline)).await?,
        };
        self.history.with(blob, |history| history.table = Some(table));
        if !is_kept_by_peer {
            let bytes_of = |block: Part| data.slice((block.start() - blocks.start) as usize..);
            let parts =
                Part::blocks(blob, &blocks).map(|block| (block, bytes_of(block).slice(..block.len_bytes() as usize)));
            self.cache_parts(parts.collect(), false).await;
        }
        Some(data)
    }

    fn fetch_blocks_from_buckets<'a>(
        &'a self,
        blob: &'a BlobRef,
        blocks: &'a Range<u32>,
        deadline: Instant,
    ) -> BoxFuture<'a, Option<(BlockTable, Bytes)>> {
        Box::pin(async move {
            let path = Path::from(blob.id.object_path());
            for backend in self.ranked(blob.id.origin) {
                // A near bucket's whole blob is better than a far one's block.
                if !backend.bucket.serves_blocks() {
                    return None;
                }
                let Admission::Go(permit) = backend.breaker.admit() else { continue };
                let attempt = async {
                    let read = backend.bucket.read_blocks(&path, blob, blocks, self.limits.stall_timeout).await?;
                    match read {
                        Some((table, data)) if !table.matches(blocks, &data) => {
                            Err(Failure::corrupt("the bucket returned a block with a wrong checksum"))
                        }
                        read => Ok(read),
                    }
                };
                match backend.request_admitted(permit, deadline, blocks.len(), attempt).await {
                    Ok(Some(found)) => {
                        backend.bucket.note_read();
                        backend.traffic.lock().read_bytes += blocks.len() as u64;
                        if backend.region != self.local {
                            self.probe(blob.id);
                        }
                        return Some(found);
                    }
                    Ok(None) => {
                        self.history.with(blob, |history| history.lacks_table = true);
                        return None;
                    }
                    Err(failure) if failure.kind == FailureKind::Missing => {
                        backend.sightings.note(blob.id.origin, None)
                    }
                    Err(_) => return None,
                }
            }
            None
        })
    }
}

#[cfg(test)]
mod tests;
