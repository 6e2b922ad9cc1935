//! Tests of reads across regions: the limit on speculative fetches, a hanging cache disk, and the choice of bucket.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use crate::faulty::memory_bucket;
use crate::testing::blob;
use crate::{BlobRef, BlobStore, Bucket, Cache, CacheConfig, Direct, Locality, Region, StoreLimits};

const LEN: u32 = (1 << 20) - 100;

/// Three regions, of which the first has blobs.
struct Regions {
    buckets: [(Region, Bucket); 3],
    blobs: Vec<BlobRef>,
    caches: tempfile::TempDir,
}

impl Regions {
    async fn with_blobs(count: u64) -> Regions {
        let buckets = [0, 1, 2].map(|number| (Region(number), memory_bucket("b").0));
        let writer = BlobStore::new(
            Region(0),
            buckets.clone(),
            None,
            Arc::new(Direct),
            StoreLimits::default(),
        )
        .unwrap();
        let mut blobs = Vec::new();
        for (blob, data) in (0..count).map(|number| blob(0, number, LEN as usize)) {
            writer.put(blob.id, data).await.unwrap();
            blobs.push(blob);
        }
        Regions {
            buckets,
            blobs,
            caches: tempfile::tempdir().unwrap(),
        }
    }

    fn store(&self, region: u16) -> BlobStore {
        let cache = Cache::open(CacheConfig::new(self.caches.path().join(region.to_string()))).unwrap();
        BlobStore::new(
            Region(region),
            self.buckets.clone(),
            Some(cache),
            Arc::new(Direct),
            StoreLimits::default(),
        )
        .unwrap()
    }
}

/// How many blobs the store has fetched from each region's bucket.
fn fetched(store: &BlobStore) -> Vec<u64> {
    store
        .status()
        .iter()
        .map(|bucket| bucket.traffic.read_bytes / u64::from(LEN))
        .collect()
}

#[tokio::test(start_paused = true)]
async fn guesses_at_a_far_bucket_stop_until_they_are_read() {
    let regions = Regions::with_blobs(40).await;
    for (region, unread, later) in [(0, 40, 40), (1, 16, 36)] {
        let store = regions.store(region);
        for blob in &regions.blobs {
            store.load(blob).await;
        }
        assert_eq!(
            (fetched(&store)[0], store.unread_bytes()),
            (unread, unread * u64::from(LEN))
        );

        for blob in &regions.blobs[..unread as usize] {
            assert!(blob.matches(&store.get(blob, 0..LEN).await.unwrap()));
        }
        assert_eq!(store.unread_bytes(), 0);
        for blob in &regions.blobs {
            store.load(blob).await;
        }
        assert_eq!(fetched(&store)[0], later);
    }
}

#[tokio::test(start_paused = true)]
async fn reader_does_not_wait_for_a_hanging_disk() {
    let regions = Regions::with_blobs(200).await;
    let store = regions.store(0);
    store.shared.write_behind.block();

    let began = tokio::time::Instant::now();
    for (at, blob) in regions.blobs.iter().enumerate() {
        let halves = [
            store.get(blob, 0..LEN / 2).await.unwrap(),
            store.get(blob, LEN / 2..LEN).await.unwrap(),
        ];
        assert!(blob.matches(&halves.concat()));
        // The reader waits only once, when the pending disk writes have used up the fetches' memory budget.
        assert!(
            began.elapsed().as_millis() <= if at < 60 { 0 } else { 700 },
            "blob {at}: {:?}",
            began.elapsed()
        );
    }
    assert_eq!(fetched(&store), [200, 0, 0]);
}

#[tokio::test(start_paused = true)]
async fn readers_and_copies_prefer_a_bucket_in_their_cloud() {
    let regions = Regions::with_blobs(3).await;
    let first = regions.store(1);
    for blob in &regions.blobs[1..] {
        first.copy(blob, Region(1), false).await.unwrap();
    }

    let second = regions.store(2);
    second.set_locality(Locality {
        same_cloud: [Region(1), Region(2)].into(),
        is_bucket_borrowed: false,
    });
    second.get(&regions.blobs[0], 0..LEN).await.unwrap();
    second.get(&regions.blobs[1], 0..LEN).await.unwrap();
    second.copy(&regions.blobs[2], Region(2), false).await.unwrap();
    assert_eq!(fetched(&second), [1, 2, 0]);
}
