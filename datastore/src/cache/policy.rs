//! The eviction policy of the disk cache. It does no I/O, and reads no clock.
//!
//! Under LRU, a loop over a data set that is a little larger than the cache evicts each blob just before its next use,
//! and one scan evicts everything. So the policy remembers what it has evicted (*ghosts*), and sorts each *part* (a
//! blob, or a block of one) that arrives at a full cache into one of three LRU queues:
//!
//! | the arriving part | its queue | it evicts |
//! | --- | --- | --- |
//! | is no ghost | probation | parts that were read in one pass only, or not for an hour |
//! | is a ghost, used more recently than the oldest parts: a new data set | protected | the oldest parts |
//! | is any other ghost: a loop | overflow | other parts of the overflow queue |
//!
//! So the share of a loop that fits stays cached, and only the rest passes through the overflow queue. A *pass* is a
//! reading of a part from its start. A second pass moves a part from probation to the protected queue.

use std::time::Duration;

use lru::LruCache;

use crate::block::PartId;

/// Arriving parts may always fill the cache's size divided by this, so that they last until they are read.
const TRANSIT_SHARE: u64 = 16;
/// A part that was not read for this long is no longer protected from scans.
const IDLE_MAX: Duration = Duration::from_secs(3600);
/// At most this many ghosts are kept for each cached part.
const GHOSTS_PER_PART: usize = 4;
/// At most this many ghosts are kept in all. Each costs about 100 bytes.
const GHOSTS_MAX: usize = 100_000;

/// One of the policy's queues, each in the order of use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Queue {
    /// New parts that have not had a second pass.
    Probation,
    /// Parts that have had a second pass, belong to a new data set, or were warmed up at a user's request.
    Protected,
    /// The parts of a loop for which there is no room.
    Overflow,
}

const QUEUES: [Queue; 3] = [Queue::Probation, Queue::Protected, Queue::Overflow];

/// A cached part.
#[derive(Clone, Copy, Debug)]
struct Resident {
    bytes: u32,
    /// The passes since the part entered its queue.
    passes: u8,
    /// The [`Policy::tick`] and the time of its last use.
    tick: u64,
    used_at: Duration,
}

#[derive(Debug)]
pub(super) struct Policy {
    queues: [LruCache<PartId, Resident>; 3],
    /// The size of each queue. Like `queues`, it is indexed by `Queue`.
    bytes: [u64; 3],
    /// Evicted parts, with the tick of their last use.
    ghosts: LruCache<PartId, u64>,
    /// The logical clock: it counts arrivals and passes.
    tick: u64,
    /// The last tick at which a part was read that was at least three quarters as old as the oldest. Such a read shows
    /// that the old parts are still in use, as in a loop.
    old_read_tick: u64,
}

impl Policy {
    pub(super) fn new() -> Policy {
        Policy {
            queues: QUEUES.map(|_| LruCache::unbounded()),
            bytes: [0; 3],
            ghosts: LruCache::unbounded(),
            tick: 0,
            old_read_tick: 0,
        }
    }

    /// The queue for a part that arrives at a full cache.
    pub(super) fn classify(&self, id: &PartId) -> Queue {
        match self.ghosts.peek(id) {
            None => Queue::Probation,
            Some(&last_use) if self.oldest_tick().max(self.old_read_tick) < last_use => Queue::Protected,
            Some(_) => Queue::Overflow,
        }
    }

    pub(super) fn insert(&mut self, id: PartId, bytes: u32, queue: Queue, now: Duration) {
        self.remove(&id);
        self.ghosts.pop(&id);
        self.tick += 1;
        self.bytes[queue as usize] += u64::from(bytes);
        self.queues[queue as usize].put(
            id,
            Resident {
                bytes,
                passes: 0,
                tick: self.tick,
                used_at: now,
            },
        );
    }

    /// Notes a read. A pass over a part may take many reads, of which only the first has `is_at_start`.
    pub(super) fn read(&mut self, id: &PartId, is_at_start: bool, now: Duration) {
        let Some(queue) = self.queue_of(id) else { return };
        let oldest_age = self.tick - self.oldest_tick();
        let Some(resident) = self.queues[queue as usize].get_mut(id) else {
            return;
        };
        if queue != Queue::Overflow && 4 * (self.tick - resident.tick) >= 3 * oldest_age {
            self.old_read_tick = self.tick;
        }

        self.tick += u64::from(is_at_start);
        resident.passes = resident.passes.saturating_add(is_at_start.into());
        resident.tick = self.tick;
        resident.used_at = now;

        if queue == Queue::Probation && resident.passes > 1 {
            let bytes = resident.bytes;
            self.insert(*id, bytes, Queue::Protected, now);
        }
    }

    pub(super) fn remove(&mut self, id: &PartId) {
        for (queue, bytes) in self.queues.iter_mut().zip(&mut self.bytes) {
            *bytes -= queue.pop(id).map_or(0, |resident| u64::from(resident.bytes));
        }
    }

    /// Removes and returns the part that is to make room for a part of the queue `arriving`. `total_bytes` includes
    /// parts that are being written, and so are in no queue yet.
    pub(super) fn evict_for(&mut self, arriving: Queue, total_bytes: u64, now: Duration) -> Option<PartId> {
        let [probation, protected, _] = self.bytes;
        let transit = total_bytes / TRANSIT_SHARE;
        // Overflow parts replace each other once they have their transit share, and so do the unprotected parts
        // together. Until then they take room from the other queues.
        let sources: &[Queue] = match arriving {
            Queue::Protected => &QUEUES,
            Queue::Overflow if total_bytes >= probation + protected + transit => &[Queue::Overflow],
            Queue::Overflow => &[Queue::Probation, Queue::Protected],
            Queue::Probation if self.is_idle(Queue::Protected, now) => &QUEUES,
            Queue::Probation if total_bytes >= protected + transit => &[Queue::Probation, Queue::Overflow],
            Queue::Probation => &[Queue::Protected],
        };
        let (id, tick) = self.oldest(sources).or_else(|| self.oldest(&QUEUES))?;

        let parts: usize = self.queues.iter().map(LruCache::len).sum();
        self.remove(&id);
        self.ghosts.put(id, tick);
        while self.ghosts.len() > GHOSTS_MAX.min(parts * GHOSTS_PER_PART) {
            self.ghosts.pop_lru();
        }
        Some(id)
    }

    /// Whether to leave an arriving part uncached: it is for the overflow queue, and parts that are being written have
    /// taken the whole transit share. A refused part stays a ghost.
    pub(super) fn refuses(&mut self, id: &PartId, queue: Queue, total_bytes: u64) -> bool {
        let in_queues: u64 = self.bytes.iter().sum();
        let is_refused = queue == Queue::Overflow && total_bytes >= in_queues + total_bytes / TRANSIT_SHARE;
        if is_refused {
            self.ghosts.put(*id, self.tick);
        }
        is_refused
    }

    /// Whether unknown parts could fill half of a cache of this size, and no loop is overflowing it.
    pub(super) fn has_room(&self, capacity: u64, now: Duration) -> bool {
        self.is_idle(Queue::Overflow, now)
            && (self.bytes[Queue::Protected as usize] <= capacity / 2 || self.is_idle(Queue::Protected, now))
    }

    /// Whether the queue is empty, or its oldest part has not been used for `IDLE_MAX`.
    fn is_idle(&self, queue: Queue, now: Duration) -> bool {
        self.queues[queue as usize]
            .peek_lru()
            .is_none_or(|(_, oldest)| now.saturating_sub(oldest.used_at) >= IDLE_MAX)
    }

    fn queue_of(&self, id: &PartId) -> Option<Queue> {
        QUEUES
            .into_iter()
            .find(|queue| self.queues[*queue as usize].contains(id))
    }

    /// The least recently used part of these queues, with the tick of that use.
    fn oldest(&self, queues: &[Queue]) -> Option<(PartId, u64)> {
        let heads = queues
            .iter()
            .filter_map(|queue| self.queues[*queue as usize].peek_lru());
        heads
            .map(|(id, resident)| (*id, resident.tick))
            .min_by_key(|(_, tick)| *tick)
    }

    /// The tick of the least recently used part outside the overflow queue.
    fn oldest_tick(&self) -> u64 {
        self.oldest(&[Queue::Probation, Queue::Protected])
            .map_or(0, |(_, tick)| tick)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;
    use rand::seq::SliceRandom;

    use super::*;
    use crate::BlobId;

    const CAPACITY: u64 = 800;

    fn misses(policy: &mut Policy, blobs: impl IntoIterator<Item = u64>, now: Duration) -> usize {
        let is_miss = |number: &u64| {
            let id = (BlobId::new(0, 1, *number), None);
            let is_miss = policy.queue_of(&id).is_none();
            if is_miss {
                let queue = policy.classify(&id);
                if policy.bytes.iter().sum::<u64>() == CAPACITY {
                    policy.evict_for(queue, CAPACITY, now);
                }
                policy.insert(id, 1, queue, now);
            }
            policy.read(&id, true, now);
            policy.read(&id, false, now);
            is_miss
        };
        blobs.into_iter().filter(is_miss).count()
    }

    #[test]
    fn loops_keep_what_fits_and_a_new_data_set_is_in_after_two_epochs() {
        for is_shuffled in [false, true] {
            let mut policy = Policy::new();
            let mut chance = StdRng::seed_from_u64(1);
            for (set, misses_max) in [(0..1000, 300), (5000..5700, 0), (10_000..12_000, 1400)] {
                let mut blobs = Vec::from_iter(set);
                let epochs = [(); 6].map(|()| {
                    if is_shuffled {
                        blobs.shuffle(&mut chance);
                    }
                    misses(&mut policy, blobs.clone(), Duration::ZERO)
                });
                assert!(
                    epochs[2..].iter().all(|misses| *misses <= misses_max),
                    "{is_shuffled}: {epochs:?}"
                );
            }
        }
    }

    #[test]
    fn scan_spares_what_was_read_twice_within_the_hour() {
        let mut policy = Policy::new();
        misses(&mut policy, (0..700).chain(0..700).chain(1000..20_000), Duration::ZERO);
        assert_eq!(misses(&mut policy, 0..700, Duration::ZERO), 0);
        assert!(!policy.has_room(CAPACITY, Duration::ZERO) && policy.has_room(CAPACITY, IDLE_MAX));
        assert_eq!(
            misses(&mut policy, (30_000..30_700).chain(30_000..30_700), IDLE_MAX),
            700
        );
    }
}
