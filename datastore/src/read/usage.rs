//! Measures how much of what was fetched is read, so that speculative prefetches (*guesses*) stop when they are mostly
//! wrong.
//!
//! Fetched bytes count as *unread* until a reader touches their block. Guesses are affordable while the recent unread
//! bytes stay within a fixed allowance plus a share of the bytes that were recently read.

use std::ops::Range;
use std::time::Duration;

use lru::LruCache;
use tokio::time::Instant;

use crate::block::BLOCK_BYTES;
use crate::{BlobId, BlobRef};

/// Guesses may always cause this many unread bytes.
const ALLOWANCE_BYTES: u64 = 16 << 20;
/// Each further unread byte needs this many bytes that were read.
const READ_PER_UNREAD: u64 = 4;
/// The recent counts halve in this time, so that one job's reads neither pay for the next job's guesses, nor its unread
/// bytes prevent them.
const HALF_LIFE: Duration = Duration::from_secs(30);
/// At most this many blobs with unread blocks are tracked, at about 130 bytes each. Older ones count as unread for
/// good.
const BLOBS_MAX: usize = 32_768;

pub(crate) struct Usage {
    /// For each blob, a bit for each block that was fetched and not read.
    unread: LruCache<BlobId, u128>,
    /// The unread bytes since the start. Unlike the recent counts, this one does not decay.
    pub(crate) unread_bytes: u64,
    recent_unread_bytes: u64,
    recent_read_bytes: u64,
    halved_at: Instant,
    /// When a blob with unread blocks was last read.
    pub(crate) last_read_at: Option<Instant>,
}

impl Usage {
    pub(crate) fn new() -> Usage {
        Usage {
            unread: LruCache::unbounded(),
            unread_bytes: 0,
            recent_unread_bytes: 0,
            recent_read_bytes: 0,
            halved_at: Instant::now(),
            last_read_at: None,
        }
    }

    pub(crate) fn fetched(&mut self, blob: &BlobRef, range: &Range<u32>) {
        self.age();
        let earlier = self.unread.pop(&blob.id).unwrap_or(0);
        self.unread.put(blob.id, earlier | blocks_of(range));
        if self.unread.len() > BLOBS_MAX {
            self.unread.pop_lru();
        }

        self.unread_bytes += range.len() as u64;
        self.recent_unread_bytes += range.len() as u64;
    }

    /// Notes a read. A whole block counts as read as soon as any of its bytes is.
    pub(crate) fn read(&mut self, blob: &BlobRef, range: &Range<u32>) {
        let Some(unread) = self.unread.get_mut(&blob.id) else {
            return;
        };
        let fresh = *unread & blocks_of(range);
        *unread &= !fresh;
        if *unread == 0 {
            self.unread.pop(&blob.id);
        }

        // The blob's last block may be short, so what lies beyond the blob's end is subtracted.
        let end = (u128::BITS - fresh.leading_zeros()) * BLOCK_BYTES;
        let bytes = u64::from((fresh.count_ones() * BLOCK_BYTES).saturating_sub(end.saturating_sub(blob.len_bytes)));
        self.unread_bytes = self.unread_bytes.saturating_sub(bytes);
        self.recent_unread_bytes = self.recent_unread_bytes.saturating_sub(bytes);
        self.recent_read_bytes += bytes;
        self.last_read_at = Some(Instant::now());
    }

    pub(crate) fn recent_unread_bytes(&mut self) -> u64 {
        self.age();
        self.recent_unread_bytes
    }

    /// Whether `bytes` more may stay unread.
    pub(crate) fn affords(&mut self, bytes: u64) -> bool {
        self.age();
        self.recent_unread_bytes + bytes <= ALLOWANCE_BYTES + self.recent_read_bytes / READ_PER_UNREAD
    }

    /// Applies `HALF_LIFE` to the recent counts.
    fn age(&mut self) {
        let halvings = (self.halved_at.elapsed().as_secs() / HALF_LIFE.as_secs()).min(63);
        if halvings > 0 {
            self.halved_at = Instant::now();
            self.recent_unread_bytes >>= halvings;
            self.recent_read_bytes >>= halvings;
        }
    }
}

/// A mask with one bit for each block that `range` overlaps.
fn blocks_of(range: &Range<u32>) -> u128 {
    let from = |block: u32| u128::MAX.checked_shl(block).unwrap_or(0);
    from(range.start / BLOCK_BYTES) & !from(range.end.div_ceil(BLOCK_BYTES))
}
