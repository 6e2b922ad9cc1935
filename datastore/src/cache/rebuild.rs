//! Rebuilds the disk cache's in-memory index from the files that an earlier process has left.
//!
//! Listing millions of files takes minutes, and a mount must not keep its programs waiting for that. So the start lists
//! only as many as a small cache has. A thread adds the others while the cache is in use; until then they are misses.
//!
//! The files are spread over 256 sub-folders, the *shards*. Each file holds a *part*: a whole blob, or one block of it.

use std::ops::RangeInclusive;
use std::sync::{Arc, Weak};

use lru::LruCache;

use super::directory::Listing;
use super::policy::{Policy, Queue};
use super::{BLOBS_MIN, Cache, CacheInner, Entry, footprint};

/// The blobs that are added under one hold of the index's lock, which readers need too.
const BLOBS_PER_LOCK: usize = 1024;

impl Cache {
    pub(super) fn rebuild_index(&self) {
        let left = self.begin_rebuild(BLOBS_MIN);
        if left.is_empty() {
            return;
        }

        let cache = Arc::downgrade(&self.shared);
        let thread = std::thread::Builder::new().name("cache-index".into());
        let shards = left.clone();
        if thread.spawn(move || finish_rebuild(&cache, shards)).is_err() {
            finish_rebuild(&Arc::downgrade(&self.shared), left);
        }
    }

    /// Empties the index, and adds whole sub-folders until it has `blobs_max` blobs. Returns the other sub-folders.
    fn begin_rebuild(&self, blobs_max: usize) -> RangeInclusive<u8> {
        let mut shards = 0..=u8::MAX;
        let mut listing = Listing::default();
        while listing.blobs.len() < blobs_max
            && let Some(shard) = shards.next()
        {
            self.shared.directory.scan(shard, &mut listing);
        }

        self.with_index(|index, _| {
            index.open = LruCache::unbounded();
            index.policy = Policy::new();
            let forgotten = index
                .blobs
                .drain()
                .map(|(_, entry)| u64::from(footprint(&entry.part, index.block_bytes)));
            index.status.bytes -= forgotten.sum::<u64>();
        });
        self.add_listed(listing);
        shards
    }

    /// Adds the blobs that the index lacks, oldest first, and removes the blocks of earlier processes.
    fn add_listed(&self, mut listing: Listing) {
        let config = &self.shared.config;
        listing
            .blobs
            .sort_unstable_by_key(|(time, part)| (*time, part.blob().id));
        for batch in listing.blobs.chunks(BLOBS_PER_LOCK) {
            self.with_index(|index, victims| {
                for &(_, part) in batch {
                    if index.entry(&part).is_some() {
                        continue;
                    }
                    // The capacity adapts to the disk's free space, and has so far counted this file as another
                    // program's. So it grows by the file's size.
                    let len = u64::from(footprint(&part, index.block_bytes));
                    index.capacity = index.capacity.saturating_add(len).min(config.bytes_max);
                    index.status.bytes += len;
                    // `Probation` is the eviction queue for parts that are not known to be reused.
                    index.add(Entry { part, checksums: None }, Queue::Probation, config, victims);
                }
            });
        }

        self.with_index(|index, victims| {
            // `torn` counts damaged files. `with_index` deletes the files of the `victims`.
            index.status.torn += listing.torn;
            victims.extend(listing.blocks.iter().filter(|block| index.entry(block).is_none()));
        });
    }
}

/// Adds the remaining sub-folders, unless the cache is closed meanwhile.
fn finish_rebuild(cache: &Weak<CacheInner>, shards: RangeInclusive<u8>) {
    for shard in shards {
        let Some(shared) = cache.upgrade() else { return };
        let mut listing = Listing::default();
        shared.directory.scan(shard, &mut listing);
        Cache { shared }.add_listed(listing);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::CacheConfig;
    use crate::testing::blob;

    #[test]
    fn cache_is_usable_before_all_its_files_are_listed() {
        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(CacheConfig::new(folder.path())).unwrap();
        let blobs = Vec::from_iter((0..100).map(|sequence| blob(0, sequence, 100)));
        blobs[..90]
            .iter()
            .for_each(|(blob, data)| cache.insert(blob, data).unwrap());

        let left = cache.begin_rebuild(10);
        assert!((10..20).contains(&cache.status().blobs));
        // Some of these have files that are not listed yet, and some have none.
        blobs[80..]
            .iter()
            .for_each(|(blob, data)| cache.insert(blob, data).unwrap());

        finish_rebuild(&Arc::downgrade(&cache.shared), left);
        assert_eq!((cache.status().blobs, cache.status().bytes), (100, 100 * 4096));
        assert!(blobs.iter().all(|(blob, _)| cache.is_on_disk(blob)));
    }
}
