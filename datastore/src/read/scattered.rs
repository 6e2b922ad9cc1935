//! Reads that fetch only the blocks which they need, because a small random read would waste most of a whole blob.
//!
//! A *block* is 64 KiB of a blob. It is verified against the blob's *table* of block checksums, which comes with the
//! bucket's response. A *flight* is a fetch under way, which all readers of its blocks share.
//!
//! Each bucket gets at most one ranged request, and the next is asked if the object is missing. Any other problem, from
//! a missing table to a wrong byte, is left to the fetch of the whole blob, which has the retries and the diagnosis.
//!
//! A *slice* is a blob that stands for a range of an object in a *source*, an outside bucket whose objects were
//! imported as files. A source has no table. A slice ends with a *trailer*: four computed bytes that give the blob its
//! checksum, and that the source does not have.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use lru::LruCache;
use object_store::path::Path;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::cached::join;
use super::sources::Holder;
use crate::block::{BLOCK_BYTES, has_blocks, widen};
use crate::bucket::breaker::Admission;
use crate::bucket::failure::{Failure, FailureKind};
use crate::bucket::source::Source;
use crate::cache::Purpose;
use crate::progress::timeout_at;
use crate::store::StoreInner;
use crate::{BlobRef, BlobStore, BlockTable, FULL_BLOB_BYTES, Part, Result, SharedData, workers};

/// A longer range is fetched in several requests at once.
const REQUEST_BYTES_MAX: usize = 1 << 20;
/// A range takes this multiple of its length from the budget of the fetches: its connection has buffers of a like size,
/// and the allocator reuses odd lengths badly.
const BUDGET_FACTOR: u32 = 3;
/// Bounds of the number of blobs in a [`History`]. Each costs up to 400 bytes.
const BLOBS_MIN: u64 = 8;
const BLOBS_MAX: u64 = 16_384;

/// Consecutive blocks that are being fetched, or written to the disk cache.
#[derive(Clone)]
pub(crate) struct BlockFlight {
    blob: BlobRef,
    range: Range<u32>,
    /// Its sender is dropped if the whole blob is to be fetched instead.
    landed: Shared<oneshot::Receiver<Bytes>>,
}

impl BlockFlight {
    fn has(&self, block: Part) -> bool {
        self.blob.id == block.id().0 && self.range.contains(&block.start())
    }
}

/// Removes a [`BlockFlight`] when its task ends, however it ends.
struct BlockFlightGuard(Arc<StoreInner>, BlockFlight);

impl Drop for BlockFlightGuard {
    fn drop(&mut self) {
        let BlockFlightGuard(store, own) = self;
        store
            .block_flights
            .lock()
            .retain(|other| other.blob != own.blob || other.range != own.range);
    }
}

/// The blobs that were recently read in blocks.
pub(crate) struct History {
    blobs: Mutex<LruCache<BlobRef, BlobHistory>>,
    blobs_max: usize,
}

#[derive(Default)]
struct BlobHistory {
    /// The cache misses at new places in the blob, since their number last led to a fetch of the whole blob.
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
        History {
            blobs: Mutex::new(LruCache::unbounded()),
            blobs_max,
        }
    }

    fn with<T>(&self, blob: &BlobRef, change: impl FnOnce(&mut BlobHistory) -> T) -> T {
        let mut blobs = self.blobs.lock();
        let mut history = blobs.pop(blob).unwrap_or_default();
        let result = change(&mut history);
        blobs.put(blob.clone(), history);
        if blobs.len() > self.blobs_max {
            blobs.pop_lru();
        }
        result
    }
}

impl BlobStore {
    /// As [`BlobStore::get`], for a reader that will probably not need the rest of the blob.
    pub async fn get_scattered(&self, blob: &BlobRef, range: Range<u32>) -> Result<Bytes> {
        self.check_range(blob, &range)?;
        if range.is_empty() {
            return Ok(Bytes::new());
        }

        let mut found = self.shared.read_cached(blob, range.clone()).await;
        if found.is_none() && self.prefers_blocks(blob, &range) {
            let flights = self.shared.start_blocks(blob, &range);
            found = self.shared.read_blocks(&flights, blob, &range).await;
        }

        let Some(data) = found else {
            return self.get(blob, range).await;
        };
        self.shared.usage.lock().read(blob, &range);
        Ok(data)
    }

    /// As [`BlobStore::prefetch`], for a reader that will need this range.
    pub fn prefetch_range(&self, blob: &BlobRef, range: Range<u32>) -> bool {
        if range.is_empty() || self.check_range(blob, &range).is_err() {
            return true;
        }
        if !self.prefers_blocks(blob, &range) {
            return self.prefetch(blob) && (!is_most_of(blob, range.len()) || self.preload(blob));
        }

        let may_start = self.shared.fetch_budget.free_bytes() >= range.len() * BUDGET_FACTOR as usize;
        if may_start {
            self.shared.start_blocks(blob, &range);
        }
        may_start
    }

    /// Whether a read of this range would have to start a request: some of it is neither cached nor under way.
    #[must_use]
    pub fn needs_request(&self, blob: &BlobRef, range: &Range<u32>) -> bool {
        if !self.lacks(blob) || self.shared.is_fetching(blob) || self.check_range(blob, range).is_err() {
            return false;
        }
        let flights = self.shared.block_flights.lock();
        !has_blocks(blob.len_bytes as usize) || !self.shared.missing_blocks(&flights, blob, range).is_empty()
    }

    /// Counts a miss. False if the whole blob is the better choice: it is short, cached or in flight, has missed often
    /// or has no table, or more than three quarters of it are needed.
    fn prefers_blocks(&self, blob: &BlobRef, range: &Range<u32>) -> bool {
        if !has_blocks(blob.len_bytes as usize) || !self.lacks(blob) || self.shared.is_fetching(blob) {
            return false;
        }
        let missing = |range: &Range<u32>| {
            self.shared
                .missing_blocks(&self.shared.block_flights.lock(), blob, range)
        };
        let needed: usize = missing(range).iter().map(Range::len).sum();
        if needed == 0 {
            return true;
        }

        // A read next to blocks that are cached or in flight continues an earlier one, and says nothing about the rest
        // of the blob. So it does not count as a miss.
        let around = widen(blob, &(range.start.saturating_sub(BLOCK_BYTES)..range.end));
        let is_new_place = missing(&around).iter().map(Range::len).sum::<usize>() == around.len();
        // Fetching the rest is speculative, so it is allowed only if it is cheap or most fetched bytes get read.
        let may_guess = self.may_guess(blob);
        self.shared.history.with(blob, |history| {
            history.misses = history.misses.saturating_add(is_new_place.into());
            let is_popular = blob::blobs_paid_by(history.misses.into()) > 0 && may_guess;
            if is_popular {
                history.misses = 0;
            }
            !is_popular && !history.lacks_table && !is_most_of(blob, needed)
        })
    }

    /// As [`BlobStore::get_scattered`], with the table by which another process can verify the bytes.
    pub async fn get_blocks(&self, blob: &BlobRef, blocks: Range<u32>) -> Result<(BlockTable, Bytes)> {
        let data = self.get_scattered(blob, blocks).await?;
        if let Some(table) = self.shared.history.with(blob, |history| history.table.clone()) {
            return Ok((table, data));
        }
        let table = BlockTable::of(&self.get(blob, 0..blob.len_bytes).await?.into());
        self.shared
            .history
            .with(blob, |history| history.table = Some(table.clone()));
        Ok((table, data))
    }
}

/// Whether so many of a blob's bytes are needed that moving all of it costs less.
fn is_most_of(blob: &BlobRef, needed_bytes: usize) -> bool {
    needed_bytes > blob.len_bytes as usize / 4 * 3
}

impl StoreInner {
    /// The requests for the blocks of a range that are neither cached nor under way.
    fn missing_blocks(&self, flights: &[BlockFlight], blob: &BlobRef, range: &Range<u32>) -> Vec<Range<u32>> {
        let is_missing = |block: &Part| !flights.iter().any(|flight| flight.has(*block)) && !self.is_cached(*block);
        let mut requests: Vec<Range<u32>> = Vec::new();
        for block in Part::blocks(blob, range).filter(is_missing) {
            let end = block.start() + block.len_bytes();
            match requests.last_mut() {
                Some(last) if last.end == block.start() && last.len() < REQUEST_BYTES_MAX => last.end = end,
                _ => requests.push(block.start()..end),
            }
        }
        requests
    }

    /// Starts to fetch what is missing of a range. Returns all the blob's flights.
    fn start_blocks(self: &Arc<Self>, blob: &BlobRef, range: &Range<u32>) -> Vec<BlockFlight> {
        let mut flights = self.block_flights.lock();
        let mut started = Vec::new();
        for range in self.missing_blocks(&flights, blob, range) {
            let (sender, receiver) = oneshot::channel();
            let flight = BlockFlight {
                blob: blob.clone(),
                range,
                landed: receiver.shared(),
            };
            flights.push(flight.clone());
            started.push((BlockFlightGuard(self.clone(), flight), sender));
        }
        let of_blob = flights.iter().filter(|flight| flight.blob == *blob).cloned().collect();
        // A runtime that is shutting down drops a task at once, and its guard then takes the lock.
        drop(flights);

        for (guard, sender) in started {
            workers::spawn(guard.1.range.len(), async move {
                let guard = guard;
                guard.0.fetch_blocks(&guard.1.blob, guard.1.range.clone(), sender).await
            });
        }
        of_blob
    }

    /// A range of which every block is cached or under way. `None` if the whole blob is to be fetched instead.
    pub(crate) async fn read_arriving(&self, blob: &BlobRef, range: &Range<u32>) -> Option<Bytes> {
        let flights = Vec::from_iter(
            self.block_flights
                .lock()
                .iter()
                .filter(|flight| flight.blob == *blob)
                .cloned(),
        );
        if !has_blocks(blob.len_bytes as usize) || !self.missing_blocks(&flights, blob, range).is_empty() {
            return None;
        }
        self.read_blocks(&flights, blob, range).await
    }

    async fn read_blocks(&self, flights: &[BlockFlight], blob: &BlobRef, range: &Range<u32>) -> Option<Bytes> {
        let mut pieces = Vec::new();
        let mut at = range.start;
        while at < range.end {
            let piece = match flights.iter().find(|flight| flight.range.contains(&at)) {
                Some(BlockFlight {
                    range: fetched, landed, ..
                }) => {
                    let data = self.fetches.follow(landed.clone()).await.ok()?;
                    data.slice((at - fetched.start) as usize..(range.end.min(fetched.end) - fetched.start) as usize)
                }
                None => {
                    self.read_cached(blob, at..range.end.min((at + 1).next_multiple_of(BLOCK_BYTES)))
                        .await?
                }
            };
            at += piece.len() as u32;
            pieces.push(piece);
        }
        Some(join(pieces))
    }

    /// Fetches the blocks in a range of bytes, passes them to their readers, and caches them.
    async fn fetch_blocks(&self, blob: &BlobRef, blocks: Range<u32>, readers: oneshot::Sender<Bytes>) -> Option<()> {
        let deadline = Instant::now() + self.limits.deadline / 4;
        let budget = self.acquire_budget(blob, (blocks.end - blocks.start) * BUDGET_FACTOR);
        let _budget = timeout_at(deadline, budget).await.ok()?.ok()?;
        self.memory.lock().trim(self.spare_bytes());

        let asking = self.fetches.record(self.fetch_shared(blob, Some(blocks.clone())));
        let shared = timeout_at(deadline, asking).await.ok()?;
        // A cache node does not keep what another cache node has sent: a second copy would waste the shared cache.
        let is_kept_by_peer = shared.is_some() && self.is_cache_node();
        let (table, data) = if let Some(SharedData::Blocks(table, data)) = shared {
            (Some(table), data)
        } else {
            let fetching = self.fetch_blocks_from_buckets(blob, &blocks, deadline);
            self.fetches.record(fetching).await?
        };

        self.history.with(blob, |history| history.table = table);
        self.usage.lock().fetched(blob, &blocks);
        let _ = readers.send(data.clone());
        if is_kept_by_peer {
            return Some(());
        }

        let mut parts = Vec::new();
        for block in Part::blocks(blob, &blocks) {
            let start = (block.start() - blocks.start) as usize;
            parts.push((block, data.slice(start..start + block.len_bytes() as usize).into()));
        }
        self.cache_parts(parts, Purpose::Soon).await;
        Some(())
    }

    /// Also returns the blob's table, unless the blocks are from a source.
    fn fetch_blocks_from_buckets<'a>(
        &'a self,
        blob: &'a BlobRef,
        blocks: &'a Range<u32>,
        deadline: Instant,
    ) -> BoxFuture<'a, Option<(Option<BlockTable>, Bytes)>> {
        Box::pin(async move {
            let path = Path::from(blob.id.object_path());
            for holder in self.holders(blob) {
                let backend = match holder {
                    Holder::Bucket(backend) => backend,
                    Holder::Source(source) => {
                        return Some((
                            None,
                            self.fetch_blocks_from_source(&source, blob, blocks, deadline).await?,
                        ));
                    }
                };
                // A near bucket's whole blob is better than a far one's block.
                if !backend.bucket.serves_blocks() {
                    return None;
                }
                let Admission::Go(permit) = backend.breaker.admit() else {
                    continue;
                };
                let attempt = async {
                    let read = backend
                        .bucket
                        .read_blocks(&path, blob, blocks, self.limits.stall_timeout)
                        .await?;
                    match read {
                        Some((table, data)) if !table.matches(blocks, &data) => {
                            Err(Failure::corrupt("the bucket returned a block with a wrong checksum"))
                        }
                        read => Ok(read),
                    }
                };
                match backend.request_admitted(permit, deadline, blocks.len(), attempt).await {
                    Ok(Some((table, data))) => {
                        backend.bucket.note_read();
                        backend.traffic.lock().read_bytes += blocks.len() as u64;
                        self.note_answer(blob, &backend, true);
                        self.note_sender(blob.id, backend.region);
                        return Some((Some(table), data));
                    }
                    Ok(None) => {
                        self.history.with(blob, |history| history.lacks_table = true);
                        return None;
                    }
                    Err(failure) if failure.kind == FailureKind::Missing => self.note_answer(blob, &backend, false),
                    Err(_) => return None,
                }
            }
            None
        })
    }

    /// The trailer depends on the whole content, so a slice's last block is never fetched alone. A process that
    /// serves others fetches whole slices too, because those need their tables.
    async fn fetch_blocks_from_source(
        &self,
        source: &Source,
        blob: &BlobRef,
        blocks: &Range<u32>,
        deadline: Instant,
    ) -> Option<Bytes> {
        let slice = blob
            .slice()
            .filter(|_| blocks.end <= blob.content_len() && !self.has_other_readers(blob))?;
        let Admission::Go(permit) = source.admit() else {
            return None;
        };
        source
            .read(permit, (slice, blocks.clone()), deadline, self.limits.stall_timeout)
            .await
            .ok()
    }
}

#[cfg(test)]
mod tests;
