//! A queue of blobs to prefetch into the disk cache.
//!
//! A program that reads a data set or a large file in random order, as in a shuffled training epoch, makes thousands of
//! blobs worth prefetching within its first second. That is far more than memory or the limit on requests to the bucket
//! allow at once, and a prefetch that was refused then would never be repeated.
//!
//! So speculative prefetches (*guesses*) wait in this queue if they are [free](BlobStore::is_free), which means that
//! they come from within the region and the cache has room. A few tasks, the *loaders*, move them to the disk cache.
//! The queue is dropped when nothing is read any more, or when unread bytes fill half of the cache.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use crate::cache::{DIRECT_BYTES_MIN, Purpose};
use crate::{BlobRef, BlobStore};

/// At most this many blobs are queued, at about 60 bytes each. Further ones are ignored.
const BLOBS_MAX: usize = 65_536;
/// The program is taken to have ended after this long without a read or a new guess.
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// Says whether a queued blob is still of use, for example because its file is open.
pub type IsWanted = Arc<dyn Fn() -> bool + Send + Sync>;

struct Guess {
    blob: BlobRef,
    is_wanted: Option<IsWanted>,
}

/// Each queue has the oldest guess first.
#[derive(Default)]
pub(crate) struct Backlog {
    /// These come first, so that one program's large file does not hold up another's many small ones.
    short: VecDeque<Guess>,
    long: VecDeque<Guess>,
    last_queued_at: Option<Instant>,
    /// The number of running loaders. There is at least one while a blob is queued.
    loaders: usize,
}

impl Backlog {
    pub(super) fn clear(&mut self) {
        self.short = VecDeque::new();
        self.long = VecDeque::new();
    }

    fn pop(&mut self) -> Option<Guess> {
        self.short.pop_front().or_else(|| self.long.pop_front())
    }
}

fn is_short(blob: &BlobRef) -> bool {
    (blob.len_bytes as usize) < DIRECT_BYTES_MIN
}

impl BlobStore {
    /// [Loads](BlobStore::load) a blob after those that were queued before it, unless it is no longer wanted by then.
    pub fn load_later(&self, blob: &BlobRef, is_wanted: Option<IsWanted>) {
        // Too few loaders to make the store count as busy, which would stop the read-ahead of sequential readers.
        let loaders_max = (self.shared.limits.requests_max * 5 / 8).max(1);

        let mut backlog = self.shared.backlog.lock();
        if backlog.short.len() + backlog.long.len() >= BLOBS_MAX {
            return;
        }
        let guess = Guess {
            blob: blob.clone(),
            is_wanted,
        };
        if is_short(blob) {
            backlog.short.push_back(guess);
        } else {
            backlog.long.push_back(guess);
        }
        backlog.last_queued_at = Some(Instant::now());
        if backlog.loaders >= loaders_max {
            return;
        }
        backlog.loaders += 1;
        drop(backlog);

        tokio::spawn(self.clone().load_backlog());
    }

    async fn load_backlog(self) {
        while let Some(Guess { blob, is_wanted }) = self.next_of_backlog() {
            // A few long blobs would fill the memory that sequential readers need.
            let purpose = if is_short(&blob) {
                Purpose::Later
            } else {
                Purpose::Perhaps
            };
            self.load_for(&blob, purpose, is_wanted).await;
            // A long run of cached blobs would never yield.
            tokio::task::coop::consume_budget().await;
        }
    }

    /// Takes the next blob to load. A loader that gets `None` is no longer counted, and must end.
    fn next_of_backlog(&self) -> Option<Guess> {
        let last_read_at = self.shared.usage.lock().last_read_at;
        let unread_bytes = self.shared.usage.lock().recent_unread_bytes();

        let mut backlog = self.shared.backlog.lock();
        let has_ended = last_read_at
            .max(backlog.last_queued_at)
            .is_none_or(|at| at.elapsed() > PAUSE_MAX);
        if has_ended || unread_bytes >= self.cache_bytes() / 2 {
            backlog.clear();
        }

        let next = backlog.pop();
        backlog.loaders -= usize::from(next.is_none());
        next
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::faulty::{Fault, Operation, memory_bucket};
    use crate::testing::blob;
    use crate::{Cache, CacheConfig, Direct, Region, StoreLimits};

    const LEN: u64 = 8192;

    /// Queues 100 blobs for one loader, and reads none. Returns how many were fetched.
    async fn fetched_of_100(cached_blobs_max: u64, delay: Duration) -> u64 {
        let (bucket, faults) = memory_bucket("origin");
        let buckets = [(Region(0), bucket)];
        let limits = StoreLimits {
            requests_max: 2,
            ..StoreLimits::default()
        };
        let writer = BlobStore::new(Region(0), buckets.clone(), None, Arc::new(Direct), limits.clone()).unwrap();
        let blobs = Vec::from_iter((0..100).map(|number| blob(0, number, LEN as usize)));
        for (blob, data) in &blobs {
            writer.put(blob.id, data.clone()).await.unwrap();
        }
        faults.always(Operation::Get, Some(Fault::Delay(delay)));

        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(CacheConfig {
            bytes_max: cached_blobs_max * LEN,
            ..CacheConfig::new(folder.path())
        });
        let store = BlobStore::new(Region(0), buckets, Some(cache.unwrap()), Arc::new(Direct), limits).unwrap();
        for (blob, _) in &blobs {
            store.load_later(blob, None);
        }
        while store.shared.backlog.lock().loaders > 0 {
            tokio::time::sleep(delay).await;
        }
        store.unread_bytes() / LEN
    }

    #[tokio::test(start_paused = true)]
    async fn queued_guesses_stop_at_half_of_the_cache_and_without_readers() {
        let quick = Duration::from_millis(10);
        assert_eq!(fetched_of_100(1000, quick).await, 100);
        assert_eq!(fetched_of_100(40, quick).await, 20);
        assert_eq!(fetched_of_100(1000, Duration::from_millis(950)).await, 11);
    }
}
