//! Measures how much of what was fetched is read, so that guesses stop when they are mostly wrong.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

use crate::block::BLOCK_BYTES;
use crate::cache::lru::Lru;
use crate::{BlobId, BlobRef};

/// Unread bytes that guesses may always cause, and the bytes that must be read for each further one.
const ALLOWANCE_BYTES: u64 = 16 << 20;
const READ_PER_UNREAD: u64 = 4;
/// The last job's record must neither pay for the next one's guesses, nor prevent them.
const HALF_LIFE: Duration = Duration::from_secs(30);
/// Blobs with unread blocks that are tracked, at about 130 bytes each. Older ones count as unread for good.
const BLOBS_MAX: usize = 32_768;

pub(crate) struct Usage {
    /// A bit for each block that was fetched and not read.
    unread: Lru<BlobId, u128>,
    /// Since the start.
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
            unread: Lru::new(),
            unread_bytes: 0,
            recent_unread_bytes: 0,
            recent_read_bytes: 0,
            halved_at: Instant::now(),
            last_read_at: None,
        }
    }

    pub(crate) fn fetched(&mut self, blob: &BlobRef, range: &Range<u32>) {
        self.age();
        let earlier = self.unread.remove(&blob.id).unwrap_or(0);
        self.unread.insert(blob.id, earlier | blocks_of(range));
        if self.unread.len() > BLOBS_MAX {
            self.unread.pop_oldest();
        }

        self.unread_bytes += range.len() as u64;
        self.recent_unread_bytes += range.len() as u64;
    }

    /// A block counts as read with its first byte.
    pub(crate) fn read(&mut self, blob: &BlobRef, range: &Range<u32>) {
        let Some(unread) = self.unread.get(&blob.id) else { return };
        let fresh = *unread & blocks_of(range);
        *unread &= !fresh;
        if *unread == 0 {
            self.unread.remove(&blob.id);
        }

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

    /// Whether so many more bytes may stay unread.
    pub(crate) fn affords(&mut self, bytes: u64) -> bool {
        self.age();
        self.recent_unread_bytes + bytes <= ALLOWANCE_BYTES + self.recent_read_bytes / READ_PER_UNREAD
    }

    fn age(&mut self) {
        let halvings = (self.halved_at.elapsed().as_secs() / HALF_LIFE.as_secs()).min(63);
        if halvings > 0 {
            self.halved_at = Instant::now();
            self.recent_unread_bytes >>= halvings;
            self.recent_read_bytes >>= halvings;
        }
    }
}

fn blocks_of(range: &Range<u32>) -> u128 {
    let from = |block: u32| u128::MAX.checked_shl(block).unwrap_or(0);
    from(range.start / BLOCK_BYTES) & !from(range.end.div_ceil(BLOCK_BYTES))
}
