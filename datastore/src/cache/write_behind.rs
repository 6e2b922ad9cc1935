//! Writes blobs to the disk cache while their readers and writers go on.
//!
//! A pending write holds its data in memory, so a slow or hanging disk must not collect writes without bound. Their
//! bytes are limited, and a write that gets no room in time is skipped. Only a warmup, which a user has asked for,
//! waits without limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::{Cache, Purpose};
use crate::Part;
use crate::checksummed::Checksummed;

/// A write that cannot begin within this time is skipped: it holds memory that the next fetch needs.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(500);
/// At most this many writes bypass the page cache at once. More mean that the disk is slower than the network, so
/// further fetched blobs go through the page cache, which absorbs the burst.
const DIRECT_WRITES_MAX: usize = 8;

pub(crate) struct WriteBehind {
    /// One permit per byte that is being written. This bounds the memory that a hanging disk can hold.
    byte_permits: Arc<Semaphore>,
    bytes_max: usize,
    /// One permit per direct write.
    direct_permits: Arc<Semaphore>,
    /// Whether the last write was skipped. If so, the next one does not wait for permits.
    is_lagging: AtomicBool,
    skipped_writes: AtomicU64,
}

/// The right to one direct write.
pub(crate) struct DirectTurn {
    _direct: OwnedSemaphorePermit,
    _bytes: OwnedSemaphorePermit,
}

impl DirectTurn {
    /// Blocks on the disk. The cache logs a failure, and the part is then fetched when it is read.
    pub(crate) fn write(self, cache: &Cache, part: &Part, data: &Checksummed) {
        let _ = cache.insert_for(part, data, Purpose::Perhaps);
    }
}

impl WriteBehind {
    pub(crate) fn new(bytes_max: usize) -> WriteBehind {
        WriteBehind {
            byte_permits: Arc::new(Semaphore::new(bytes_max)),
            bytes_max,
            direct_permits: Arc::new(Semaphore::new(DIRECT_WRITES_MAX)),
            is_lagging: false.into(),
            skipped_writes: 0.into(),
        }
    }

    /// Writes `parts` to the cache. Returns those that the disk has not taken.
    pub(crate) async fn write(
        &self,
        cache: &Cache,
        parts: Vec<(Part, Checksummed)>,
        purpose: Purpose,
    ) -> Vec<(Part, Checksummed)> {
        let bytes: usize = parts.iter().map(|(_, data)| data.len()).sum();
        let wait_max = match purpose {
            Purpose::Warmup => Duration::MAX,
            _ if self.is_lagging.load(Ordering::Relaxed) => Duration::ZERO,
            _ => PERMIT_TIMEOUT,
        };
        let permit = timeout(
            wait_max,
            self.byte_permits.acquire_many(bytes.min(self.bytes_max) as u32),
        )
        .await;
        self.is_lagging.store(permit.is_err(), Ordering::Relaxed);
        let Ok(_permit) = permit else {
            self.note_skipped();
            return parts;
        };

        // `Soon` asks for a write through the page cache.
        let direct_permit = purpose.is_written_directly().then(|| self.direct_permits.try_acquire());
        let purpose = if matches!(direct_permit, Some(Err(_))) {
            Purpose::Soon
        } else {
            purpose
        };
        let cache = cache.clone();
        let mut refused = parts.clone();
        let insert = move || {
            refused.retain(|(part, data)| cache.insert_for(part, data, purpose).is_err() || !cache.contains(*part));
            refused
        };
        tokio::task::spawn_blocking(insert).await.unwrap_or(parts)
    }

    /// Waits until a direct write of this many bytes may begin.
    pub(crate) async fn direct_turn(&self, bytes: usize) -> Option<DirectTurn> {
        let direct = self.direct_permits.clone().acquire_owned().await.ok()?;
        let bytes = bytes.min(self.bytes_max) as u32;
        Some(DirectTurn {
            _direct: direct,
            _bytes: self.byte_permits.clone().acquire_many_owned(bytes).await.ok()?,
        })
    }

    /// Warns ever more rarely, because a slow disk stays slow.
    fn note_skipped(&self) {
        let skipped_writes = self.skipped_writes.fetch_add(1, Ordering::Relaxed) + 1;
        if skipped_writes.is_power_of_two() {
            tracing::warn!(
                skipped_writes,
                "the disk cache is too slow to keep all fetched blobs, so some will be fetched again; put the cache \
                 directory on a faster disk"
            );
        }
    }

    /// Makes the disk seem to hang.
    #[cfg(test)]
    pub(crate) fn block(&self) {
        self.byte_permits.forget_permits(self.bytes_max);
    }
}
