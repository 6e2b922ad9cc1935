#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use async_trait::async_trait;
use futures::StreamExt;
use object_store::memory::InMemory;
use proptest::prelude::*;

use super::*;
use crate::bucket::clouds::ServerTraits;
use crate::cache::CacheConfig;
use crate::faulty::{Fault, Faults, Operation, memory_bucket, with_faults};
use crate::testing::blob;
use crate::{BucketAttempt, Direct, ListedObject, Unreachable};

const US: Region = Region(0);
const EU: Region = Region(1);
const AP: Region = Region(2);

/// Three regions' buckets in memory and stores that look at them.
struct World {
    buckets: Vec<Bucket>,
    faults: Vec<Faults>,
}

impl World {
    fn new() -> World {
        let (buckets, faults) = ["us", "eu", "ap"].into_iter().map(memory_bucket).unzip();
        World { buckets, faults }
    }

    /// A store without a disk cache.
    fn store(&self, local: Region) -> BlobStore {
        self.store_with(local, None, Arc::new(Direct), limits())
    }

    fn store_with(&self, local: Region, cache: Option<Cache>, link: Arc<dyn Link>, limits: StoreLimits) -> BlobStore {
        let buckets = (0..).map(Region).zip(self.buckets.iter().cloned());
        BlobStore::new(local, buckets, cache, link, limits).unwrap()
    }

    fn gets(&self) -> [u64; 3] {
        [0, 1, 2].map(|region: usize| self.faults[region].requests(Operation::Get))
    }

    /// Puts a blob into the bucket of `region`, whatever its origin.
    async fn place(&self, region: Region, blob: &BlobRef, data: &Bytes) {
        self.store(region).put(blob.id, data.clone()).await.unwrap();
    }
}

/// Nothing stays in memory, so every get shows what the buckets do.
fn limits() -> StoreLimits {
    StoreLimits {
        memory_bytes_max: 0,
        ..StoreLimits::default()
    }
}

fn whole(blob: &BlobRef) -> Range<u32> {
    0..blob.len_bytes
}

fn get_error(error: &Error) -> (&[BucketAttempt], ErrorClass) {
    match error {
        Error::Get { tried, class, .. } => (tried, *class),
        other => panic!("{other}"),
    }
}

#[tokio::test(start_paused = true)]
async fn put_then_get_round_trip_and_ranges() {
    let world = World::new();
    let store = world.store(US);
    let (blob, data) = blob(0, 1, 50_000);
    assert_eq!(store.put(blob.id, data.clone()).await.unwrap(), blob.crc32c);
    assert_eq!(store.get(&blob, whole(&blob)).await.unwrap(), data);
    assert_eq!(store.get(&blob, 49_999..50_000).await.unwrap(), data[49_999..]);
    assert_eq!(store.get(&blob, 7..7).await.unwrap(), "");
    for (start, end) in [(0, 50_001), (50_001, 50_001), (2, 1)] {
        let error = store.get(&blob, Range { start, end }).await.unwrap_err();
        assert!(matches!(error, Error::OutOfRange { .. }), "{error}");
        assert_eq!(store.try_get(&blob, Range { start, end }), None);
    }
    let empty = BlobRef::of(BlobId::new(US.0, 1, 1), b"").unwrap();
    store.put(empty.id, Bytes::new()).await.unwrap();
    assert_eq!(store.get(&empty, 0..0).await.unwrap(), "");
}

#[tokio::test(start_paused = true)]
async fn put_again_equal_is_fine_and_different_is_refused() {
    let world = World::new();
    let store = world.store(US);
    let (blob, data) = blob(0, 1, 1000);
    store.put(blob.id, data.clone()).await.unwrap();
    store.put(blob.id, data.clone()).await.unwrap();
    let mut other = data.to_vec();
    other[500] ^= 1;
    for other in [other.into(), data.slice(..999), Bytes::new()] {
        let error = store.put(blob.id, other).await.unwrap_err();
        assert!(matches!(error, Error::Conflict { .. }), "{error}");
        assert_eq!(error.class(), ErrorClass::Corrupt);
    }
    assert_eq!(store.get(&blob, whole(&blob)).await.unwrap(), data);
    // An equal object behind a line that spoils an answer now and then is no conflict.
    world.faults[0].next(Operation::Get, [Some(Fault::Flip)]);
    store.put(blob.id, data).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn too_long_is_refused_before_anything_is_asked() {
    let world = World::new();
    let store = world.store_with(
        US,
        None,
        Arc::new(Direct),
        StoreLimits {
            blob_len_bytes_max: 100,
            ..limits()
        },
    );
    let (blob, data) = blob(0, 1, 101);
    assert!(matches!(
        store.put(blob.id, data).await.unwrap_err(),
        Error::TooLong { .. }
    ));
    assert!(matches!(
        store.get(&blob, 0..1).await.unwrap_err(),
        Error::TooLong { .. }
    ));
    store.prefetch(&blob);
    assert_eq!(world.gets(), [0; 3]);
}

#[tokio::test(start_paused = true)]
async fn get_asks_own_region_then_origin_then_the_others() {
    let world = World::new();
    let store = world.store(AP);
    let (own, data) = blob(1, 1, 1000);
    world.place(AP, &own, &data).await;
    let (at_origin, _) = blob(1, 2, 1000);
    world.place(EU, &at_origin, &blob(1, 2, 1000).1).await;
    let (elsewhere, _) = blob(1, 3, 1000);
    world.place(US, &elsewhere, &blob(1, 3, 1000).1).await;
    let mut before = world.gets();
    // The first blob from far away is followed by one probe of each far bucket.
    for (blob, expected) in [(own, [0, 0, 1]), (at_origin, [1, 2, 1]), (elsewhere, [1, 1, 1])] {
        store.get(&blob, 0..10).await.unwrap();
        tokio::time::sleep(Duration::from_millis(1)).await;
        let after = world.gets();
        assert_eq!([0, 1, 2].map(|region: usize| after[region] - before[region]), expected);
        before = after;
    }
}

#[tokio::test(start_paused = true)]
async fn pending_probe_does_not_lock_a_dropped_stores_cache() {
    let (world, folder) = (World::new(), tempfile::tempdir().unwrap());
    let open = || Cache::open(CacheConfig::new(folder.path()));
    let store = world.store_with(EU, Some(open().unwrap()), Arc::new(Direct), limits());
    let (blob, data) = blob(0, 1, 1000);
    world.place(US, &blob, &data).await;
    world.faults[2].always(Operation::Get, Some(Fault::Delay(Duration::from_secs(60))));
    store.get(&blob, 0..10).await.unwrap();
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(world.gets()[2], 1, "the probe is in progress");
    drop(store);
    open().unwrap();
}

#[tokio::test(start_paused = true)]
async fn get_of_a_blob_that_is_nowhere_says_so_at_once() {
    let world = World::new();
    let (blob, _) = blob(1, 1, 1000);
    let started = Instant::now();
    let error = world.store(US).get(&blob, 0..10).await.unwrap_err();
    assert!(started.elapsed() < Duration::from_secs(1));
    let (tried, class) = get_error(&error);
    assert_eq!(class, ErrorClass::Missing);
    assert_eq!(
        tried.iter().map(|tried| tried.region).collect::<Vec<_>>(),
        [US, EU, AP].map(Some)
    );
    let text = error.to_string();
    assert!(
        text.contains(&blob.id.to_string()) && text.contains("memory://eu"),
        "{text}"
    );
    assert!(text.contains("object not found"), "{text}");
}

const BAD_ANSWERS: [Fault; 11] = [
    Fault::Fail,
    Fault::LoseAnswer,
    Fault::Deny,
    Fault::Lose,
    Fault::Delay(Duration::from_secs(60)),
    Fault::Hang,
    Fault::Truncate,
    Fault::Cut,
    Fault::Stall,
    Fault::Flip,
    Fault::Grow,
];

#[tokio::test(start_paused = true)]
async fn get_from_a_faulty_bucket_takes_the_next_one() {
    for fault in BAD_ANSWERS {
        let world = World::new();
        let (blob, data) = blob(1, 1, 10_000);
        world.place(US, &blob, &data).await;
        world.place(EU, &blob, &data).await;
        world.faults[0].always_all(Some(fault));
        let started = Instant::now();
        assert_eq!(
            world.store(US).get(&blob, 5..9_000).await.unwrap(),
            data[5..9_000],
            "{fault:?}"
        );
        assert!(
            started.elapsed() <= Duration::from_secs(10),
            "{fault:?} {:?}",
            started.elapsed()
        );
    }
}

#[tokio::test(start_paused = true)]
async fn faulty_get_ends_by_the_deadline_without_wrong_data() {
    for fault in BAD_ANSWERS {
        let world = World::new();
        let (blob, data) = blob(1, 1, 10_000);
        for region in [US, EU, AP] {
            world.place(region, &blob, &data).await;
            world.faults[usize::from(region.0)].always_all(Some(fault));
        }
        let started = Instant::now();
        let error = world.store(US).get(&blob, 5..9_000).await.unwrap_err();
        assert!(
            started.elapsed() <= limits().deadline,
            "{fault:?} {:?}",
            started.elapsed()
        );
        let (tried, class) = get_error(&error);
        assert_eq!(tried.len(), 3, "{error}");
        let expected = match fault {
            Fault::Lose => ErrorClass::Missing,
            Fault::Deny => ErrorClass::Caller,
            Fault::Truncate | Fault::Cut | Fault::Flip | Fault::Grow => ErrorClass::Corrupt,
            _ => ErrorClass::Retry,
        };
        assert_eq!(class, expected, "{fault:?} {error}");
    }
}

#[tokio::test(start_paused = true)]
async fn get_started_in_a_short_outage_succeeds_when_it_ends() {
    let world = World::new();
    let (blob, data) = blob(0, 1, 10_000);
    world.place(US, &blob, &data).await;
    let store = world.store(US);
    for faults in &world.faults {
        faults.always_all(Some(Fault::Fail));
    }
    let healing = world.faults.clone();
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs(15)).await;
        healing.iter().for_each(Faults::heal);
    });
    let started = Instant::now();
    assert_eq!(store.get(&blob, whole(&blob)).await.unwrap(), data);
    assert!(started.elapsed() < Duration::from_secs(21), "{:?}", started.elapsed());
    assert!(
        store
            .status()
            .iter()
            .all(|status| status.region != US || status.failures == 0)
    );
}

#[tokio::test(start_paused = true)]
async fn long_outage_is_reported_and_ends_by_itself() {
    let world = World::new();
    let (blob, data) = blob(0, 1, 10_000);
    world.place(US, &blob, &data).await;
    let store = world.store(US);
    world.faults[0].always_all(Some(Fault::Hang));
    for _ in 0..20 {
        store.get(&blob, 0..1).await.unwrap_err();
        store.put(blob.id, data.clone()).await.unwrap_err();
    }
    assert!(store.status()[0].paused);
    assert!(store.status()[0].last_failure.as_ref().unwrap().contains("no answer"));
    world.faults[0].heal();
    let started = Instant::now();
    assert_eq!(store.get(&blob, whole(&blob)).await.unwrap(), data);
    store.put(blob.id, data.clone()).await.unwrap();
    assert!(started.elapsed() <= Duration::from_secs(6), "{:?}", started.elapsed());
    assert!(!store.status()[0].paused);
}

#[tokio::test(start_paused = true)]
async fn blobs_arrive_over_a_line_that_takes_long_for_all_of_them() {
    let world = World::new();
    let store = world.store(US);
    // 4 MiB at 10, 6 and 4 Mbit/s.
    for (round, alone_ms) in [3_400, 5_600, 8_400].into_iter().enumerate() {
        world.faults[0].always(Operation::Put, Some(Fault::Share(Duration::from_millis(alone_ms))));
        let puts = (0..8).map(|number| {
            let (store, (blob, data)) = (store.clone(), blob(0, round as u64 * 8 + number, 1000));
            async move { store.put(blob.id, data).await }
        });
        for put in futures::future::join_all(puts).await {
            put.unwrap();
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slow_bucket_is_left_alone_while_others_answer() {
    let world = World::new();
    let store = world.store(US);
    world.faults[0].always_all(Some(Fault::Hang));
    let mut slow = 0;
    for sequence in 0..100 {
        let (blob, data) = blob(1, sequence, 1000);
        world.place(EU, &blob, &data).await;
        let started = Instant::now();
        assert_eq!(store.get(&blob, whole(&blob)).await.unwrap(), data);
        slow += u32::from(started.elapsed() > Duration::from_secs(1));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(slow <= 8, "{slow} of 100 reads waited for the hanging bucket");
}

#[tokio::test(start_paused = true)]
async fn readers_share_one_fetch_that_survives_a_cancellation() {
    let world = World::new();
    let (blob, data) = blob(0, 1, 10_000);
    world.place(US, &blob, &data).await;
    let store = world.store(US);
    world.faults[0].always(Operation::Get, Some(Fault::Delay(Duration::from_secs(1))));
    let before = world.gets()[0];
    let first = tokio::spawn({
        let store = store.clone();
        let blob = blob.clone();
        async move { store.get(&blob, 0..1).await }
    });
    tokio::time::sleep(Duration::from_millis(100)).await;
    let readers: Vec<_> = (0..50_u32)
        .map(|n| {
            let store = store.clone();
            let blob = blob.clone();
            tokio::spawn(async move { store.get(&blob, n * 100..n * 100 + 100).await })
        })
        .collect();
    first.abort();
    for (n, reader) in readers.into_iter().enumerate() {
        assert_eq!(reader.await.unwrap().unwrap(), data[n * 100..n * 100 + 100]);
    }
    assert_eq!(world.gets()[0] - before, 1);
    assert!(store.shared.flights.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn fetches_wait_for_their_share_of_memory() {
    let world = World::new();
    let limits = StoreLimits {
        blob_len_bytes_max: 1000,
        fetch_bytes_max: 2000,
        ..limits()
    };
    let store = world.store_with(US, None, Arc::new(Direct), limits);
    for sequence in 0..10 {
        let (blob, data) = blob(0, sequence, 1000);
        world.place(US, &blob, &data).await;
    }
    world.faults[0].always(Operation::Get, Some(Fault::Delay(Duration::from_secs(1))));
    let started = Instant::now();
    let gets = (0..10).map(|sequence| {
        let store = store.clone();
        async move { store.get(&blob(0, sequence, 1000).0, 0..1).await }
    });
    for got in futures::future::join_all(gets).await {
        got.unwrap();
    }
    assert_eq!(started.elapsed().as_secs(), 5);
}

#[tokio::test(start_paused = true)]
async fn fetched_blob_is_kept_and_prefetch_brings_it_ahead() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let cache = Cache::open(CacheConfig::new(folder.path())).unwrap();
    for cache in [None, Some(cache)] {
        let store = world.store_with(EU, cache, Arc::new(Direct), StoreLimits::default());
        let (blob, data) = blob(0, 1, 10_000);
        world.place(US, &blob, &data).await;
        let before = world.gets();
        assert_eq!(store.try_get(&blob, 5..100), None);
        store.prefetch(&blob);
        store.prefetch(&blob);
        while store.try_get(&blob, 5..100).is_none() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        store.prefetch(&blob);
        assert_eq!(store.get(&blob, 5..100).await.unwrap(), data[5..100]);
        assert_eq!(world.gets()[0] - before[0], 2, "one fetch, and one probe");
    }
}

#[tokio::test(start_paused = true)]
async fn written_blob_is_read_from_the_cache() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let cache = Cache::open(CacheConfig::new(folder.path())).unwrap();
    let store = world.store_with(US, Some(cache), Arc::new(Direct), limits());
    let (blob, data) = blob(0, 1, 10_000);
    store.put(blob.id, data.clone()).await.unwrap();
    let before = world.gets();
    assert_eq!(store.get(&blob, whole(&blob)).await.unwrap(), data);
    assert_eq!(world.gets(), before);
}

#[tokio::test(start_paused = true)]
async fn broken_cache_disk_does_not_stop_reads() {
    let world = World::new();
    let folder = tempfile::tempdir().unwrap();
    let cache = Cache::open(CacheConfig::new(folder.path())).unwrap();
    let store = world.store_with(US, Some(cache), Arc::new(Direct), StoreLimits::default());
    std::fs::remove_dir_all(folder.path()).unwrap();
    let (blob, data) = blob(0, 1, 10_000);
    store.put(blob.id, data.clone()).await.unwrap();
    for _ in 0..3 {
        assert_eq!(store.get(&blob, whole(&blob)).await.unwrap(), data);
    }
    assert!(world.gets()[0] <= 2, "memory serves instead of the disk");
}

#[tokio::test(start_paused = true)]
async fn put_survives_lost_answers_and_short_outages() {
    for fault in [Fault::Fail, Fault::LoseAnswer, Fault::Hang, Fault::Claim] {
        let world = World::new();
        let store = world.store(US);
        world.faults[0].next(Operation::Put, [Some(fault), Some(fault), None]);
        let (blob, data) = blob(0, 1, 1000);
        store.put(blob.id, data.clone()).await.unwrap();
        assert_eq!(
            world.store(US).get(&blob, whole(&blob)).await.unwrap(),
            data,
            "{fault:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn put_that_stored_too_little_is_put_over() {
    let world = World::new();
    let store = world.store(US);
    world.faults[0].next(Operation::Put, [Some(Fault::Truncate)]);
    let (blob, data) = blob(0, 1, 1000);
    store.put(blob.id, data.clone()).await.unwrap();
    assert_eq!(store.get(&blob, whole(&blob)).await.unwrap(), data);
}

#[tokio::test(start_paused = true)]
async fn put_that_failed_does_not_stand_in_the_way_of_the_next() {
    let world = World::new();
    let store = world.store(US);
    world.faults[0].always(Operation::Put, Some(Fault::Grow));
    let (blob, data) = blob(0, 1, 1000);
    assert_eq!(
        store.put(blob.id, data.clone()).await.unwrap_err().class(),
        ErrorClass::Corrupt
    );
    world.faults[0].heal();
    store.put(blob.id, data).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn put_into_a_faulty_bucket_ends_by_the_deadline() {
    for fault in [
        Fault::Fail,
        Fault::LoseAnswer,
        Fault::Deny,
        Fault::Hang,
        Fault::Truncate,
        Fault::Grow,
    ] {
        let world = World::new();
        let store = world.store(US);
        world.faults[0].always_all(Some(fault));
        let (blob, data) = blob(0, 1, 1000);
        let started = Instant::now();
        let error = store.put(blob.id, data).await.unwrap_err();
        assert!(
            started.elapsed() <= limits().deadline,
            "{fault:?} {:?}",
            started.elapsed()
        );
        let expected = match fault {
            Fault::Deny => ErrorClass::Caller,
            Fault::Truncate | Fault::Grow => ErrorClass::Corrupt,
            _ => ErrorClass::Retry,
        };
        assert_eq!(error.class(), expected, "{fault:?}: {error}");
        assert!(error.to_string().contains("memory://us"), "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn slow_bucket_without_bulk_deletes_gets_through_all_and_a_dead_one_is_given_up() {
    let traits = ServerTraits {
        checks_uploads: Some(true),
        checks_crc: Some(false),
        deletes_singly: true,
    };
    let (bucket, faults) = with_faults(&Bucket::from_store("gs://slow", Arc::new(InMemory::new()), traits));
    let store = BlobStore::new(US, [(US, bucket)], None, Arc::new(Direct), limits()).unwrap();
    let ids: Vec<BlobId> = (0..700).map(|sequence| blob(0, sequence, 1).0.id).collect();
    faults.always(Operation::Delete, Some(Fault::Delay(Duration::from_secs(2))));
    assert!(store.delete(&ids).await.is_empty());
    assert_eq!(faults.requests(Operation::Delete), 700);
    faults.always(Operation::Delete, Some(Fault::Hang));
    let began = tokio::time::Instant::now();
    assert_eq!(store.delete(&ids).await.len(), 700);
    assert!(began.elapsed() < 2 * limits().deadline);
}

#[tokio::test(start_paused = true)]
async fn listing_from_a_shard_is_one_request() {
    let world = World::new();
    let blobs: Vec<_> = (0..100).map(|sequence| blob(0, sequence, 1)).collect();
    for (blob, data) in &blobs {
        world.place(US, blob, data).await;
    }
    let first = blobs[0].0.id.shard();
    let later = blobs.iter().filter(|(blob, _)| blob.id.shard() >= first).count();
    assert_eq!(
        world.store(US).list_from(US, first).map(Result::unwrap).count().await,
        later
    );
    assert_eq!(world.faults[0].requests(Operation::List), 1);
}

#[tokio::test(start_paused = true)]
async fn delete_covers_all_buckets_and_reports_failures() {
    let world = World::new();
    let store = world.store(US);
    let blobs: Vec<_> = (0..30).map(|sequence| blob(0, sequence, 100)).collect();
    for (blob, data) in &blobs {
        world.place(US, blob, data).await;
        world.place(AP, blob, data).await;
    }
    let ids: Vec<BlobId> = blobs.iter().map(|(blob, _)| blob.id).collect();
    world.faults[2].always(Operation::Delete, Some(Fault::Fail));
    let failed = store.delete(&ids[..10]).await;
    assert_eq!(failed.iter().map(|(id, _)| *id).collect::<Vec<_>>(), ids[..10]);
    assert!(failed[0].1.to_string().contains("memory://ap"), "{}", failed[0].1);
    world.faults[2].heal();
    world.faults[2].next(Operation::Delete, [Some(Fault::LoseAnswer)]);
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert!(store.delete(&ids).await.is_empty());
    assert!(store.delete(&ids).await.is_empty(), "again");
    for region in [US, EU, AP] {
        assert_eq!(store.list(region, None).count().await, 0);
    }
}

#[tokio::test(start_paused = true)]
async fn list_names_blobs_and_strangers_by_shard() {
    let world = World::new();
    let store = world.store(US);
    for sequence in 0..200 {
        let (blob, data) = blob(0, sequence, 10);
        world.place(US, &blob, &data).await;
    }
    let stranger = Path::from("blobs/00/stranger");
    world.buckets[0]
        .put_new(&stranger, Bytes::from_static(b"?"))
        .await
        .unwrap();
    world.buckets[0]
        .put_new(&Path::from("probe/other"), Bytes::from_static(b"?"))
        .await
        .unwrap();
    let mut all = Vec::new();
    for shard in 0..=u8::MAX {
        let listed: Vec<_> = store.list(US, Some(shard)).collect().await;
        for listed in listed {
            match listed.unwrap() {
                ListedObject::Blob { id, len_bytes, .. } => {
                    assert_eq!((id.shard(), len_bytes), (shard, 10));
                    all.push(id);
                }
                ListedObject::Foreign { path } => assert_eq!((path.as_str(), shard), ("blobs/00/stranger", 0)),
            }
        }
    }
    assert_eq!(all.len(), 200);
    assert_eq!(store.list(US, None).count().await, 201);
    for fault in [Fault::Fail, Fault::Hang, Fault::LoseAnswer] {
        world.faults[0].always(Operation::List, Some(fault));
        let listed: Vec<_> = store.list(US, None).collect().await;
        assert!(listed.last().unwrap().is_err(), "{fault:?}");
    }
    let listed: Vec<_> = store.list(Region(9), None).collect().await;
    assert!(matches!(listed[..], [Err(Error::NoBucket { .. })]));
}

#[tokio::test(start_paused = true)]
async fn temporary_denial_after_success_is_retried() {
    let world = World::new();
    let store = world.store(US);
    let (first, data) = blob(0, 1, 1000);
    world.faults[0].always_all(Some(Fault::Deny));
    let started = Instant::now();
    assert_eq!(
        store.put(first.id, data.clone()).await.unwrap_err().class(),
        ErrorClass::Caller
    );
    assert!(
        started.elapsed() < Duration::from_secs(1),
        "a denial without earlier success is reported at once"
    );
    world.faults[0].heal();
    store.put(first.id, data.clone()).await.unwrap();
    store.get(&first, 0..10).await.unwrap();
    world.faults[0].always_all(Some(Fault::Deny));
    let faults = world.faults[0].clone();
    tokio::spawn(async move {
        tokio::time::sleep(Duration::from_secs(20)).await;
        faults.heal();
    });
    let (second, other) = blob(0, 2, 1000);
    let (put, got) = tokio::join!(store.put(second.id, other), store.get(&first, whole(&first)));
    put.unwrap();
    assert_eq!(got.unwrap(), data);
    world.faults[0].always_all(Some(Fault::Deny));
    let error = store
        .put(blob(0, 3, 10).0.id, Bytes::from_static(b"0123456789"))
        .await
        .unwrap_err();
    assert_eq!(error.class(), ErrorClass::Retry, "kept like in an outage: {error}");
    assert_eq!(
        store.delete(&[first.id]).await[0].1.class(),
        ErrorClass::Caller,
        "the collector comes back anyway"
    );
}

#[tokio::test(start_paused = true)]
async fn bucket_that_is_asked_too_much_is_asked_less() {
    let world = World::new();
    let store = world.store(US);
    let requests = || store.shared.backends.get(US).unwrap().requests.now();
    assert_eq!(requests(), 64);
    world.faults[0].next(Operation::Put, (0..4).map(|_| Some(Fault::Throttle)));
    world.faults[0].always(Operation::Put, Some(Fault::Delay(Duration::from_secs(1))));
    let puts = (0..32).map(|sequence| {
        let (store, (blob, data)) = (store.clone(), blob(0, sequence, 10));
        async move { store.put(blob.id, data).await }
    });
    let all = futures::future::join_all(puts);
    let (all, fewest) = tokio::join!(all, async {
        tokio::time::sleep(Duration::from_millis(500)).await;
        requests()
    });
    assert!(all.iter().all(|put| put.is_ok()), "{all:?}");
    assert!(fewest <= 32, "{fewest}");
    assert!(requests() > fewest, "more again with each answer");
}

#[tokio::test(start_paused = true)]
async fn slow_request_has_a_second_one_beside_it() {
    let world = World::new();
    let (blob, data) = blob(0, 1, 1000);
    world.place(US, &blob, &data).await;
    world.faults[0].next(Operation::Get, [Some(Fault::Hang)]);
    let store = world.store(US);
    let started = Instant::now();
    assert_eq!(store.get(&blob, whole(&blob)).await.unwrap(), data);
    assert!(
        started.elapsed() < Duration::from_millis(2100),
        "{:?}",
        started.elapsed()
    );
    assert!(!store.status()[0].paused);
}

#[tokio::test(start_paused = true)]
async fn list_resumes_after_an_error() {
    let world = World::new();
    let store = world.store(US);
    for sequence in 0..300 {
        let (blob, data) = blob(0, sequence, 10);
        world.place(US, &blob, &data).await;
    }
    // The first of them come after one name of their shard.
    world.faults[0].next(Operation::List, (0..100).map(|_| Some(Fault::LoseAnswer)));
    let listed: Vec<_> = store.list(US, None).map(|listed| listed.unwrap()).collect().await;
    let names: std::collections::BTreeSet<_> = listed.iter().map(|listed| format!("{listed:?}")).collect();
    assert_eq!((listed.len(), names.len()), (300, 300));
    assert_eq!(world.faults[0].requests(Operation::List), 356);
}

/// A link that can be cut and counts.
#[derive(Default)]
struct TestLink {
    cut: AtomicBool,
    crossings: AtomicU32,
}

#[async_trait]
impl Link for TestLink {
    async fn cross(&self, from: Region, to: Region, _bytes: usize) -> Result<(), Unreachable> {
        assert_ne!(from, to);
        self.crossings.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(70)).await;
        if self.cut.load(Ordering::Relaxed) {
            Err(Unreachable { from, to })
        } else {
            Ok(())
        }
    }
}

#[tokio::test(start_paused = true)]
async fn link_delays_other_regions_only_and_a_healed_cut_is_noticed() {
    let world = World::new();
    let link = Arc::new(TestLink::default());
    let store = world.store_with(US, None, Arc::clone(&link) as Arc<dyn Link>, limits());
    let (local, data) = blob(0, 1, 1000);
    let started = Instant::now();
    store.put(local.id, data).await.unwrap();
    store.get(&local, 0..10).await.unwrap();
    assert!(started.elapsed() < Duration::from_millis(10));
    assert_eq!(link.crossings.load(Ordering::Relaxed), 0);
    let (remote, data) = blob(1, 2, 1000);
    world.place(EU, &remote, &data).await;
    store.get(&remote, 0..10).await.unwrap();
    assert_eq!(
        link.crossings.load(Ordering::Relaxed),
        3,
        "one fetch, and a probe of each far bucket"
    );
    link.cut.store(true, Ordering::Relaxed);
    let error = store.get(&remote, 0..10).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Retry);
    assert!(
        error.to_string().contains("region 1 is unreachable from region 0"),
        "{error}"
    );
    assert!(!store.status()[1].paused);
    assert!(store.list(EU, None).next().await.unwrap().is_err());
    assert_eq!(store.delete(&[remote.id]).await.len(), 1);
    link.cut.store(false, Ordering::Relaxed);
    let started = Instant::now();
    store.get(&remote, 0..10).await.unwrap();
    assert!(started.elapsed() < Duration::from_millis(500));
}

#[tokio::test(start_paused = true)]
async fn attempt_cut_short_by_deadline_does_not_blame_the_bucket() {
    let world = World::new();
    let link = Arc::new(TestLink::default());
    // A crossing takes 70 ms; the second one has at most 20.
    let (deadline, pause_first) = (Duration::from_millis(100), Duration::from_millis(20));
    let limits = StoreLimits {
        deadline,
        pause_first,
        ..limits()
    };
    let store = world.store_with(US, None, Arc::clone(&link) as Arc<dyn Link>, limits);
    link.cut.store(true, Ordering::Relaxed);
    let error = store.get(&blob(1, 1, 1000).0, 0..10).await.unwrap_err();
    let (tried, _) = get_error(&error);
    assert_eq!(tried[1].reason, "region 1 is unreachable from region 0", "{error}");
    assert!(
        store
            .status()
            .iter()
            .all(|bucket| !bucket.paused && bucket.failures == 0),
        "{:?}",
        store.status()
    );
}

#[tokio::test(start_paused = true)]
async fn put_cut_short_by_deadline_reports_the_earlier_failure() {
    let world = World::new();
    // The second attempt begins, if at all, when at most 40 ms are left.
    let (deadline, pause_first) = (Duration::from_millis(100), Duration::from_millis(120));
    for sequence in 0..20 {
        // Another one each time: failures of earlier ones would have it leave the bucket alone.
        let store = world.store_with(
            US,
            None,
            Arc::new(Direct),
            StoreLimits {
                deadline,
                pause_first,
                ..limits()
            },
        );
        world.faults[0].next(Operation::Put, [Some(Fault::Fail), Some(Fault::Hang)]);
        let (blob, data) = blob(0, sequence, 1000);
        let error = store.put(blob.id, data).await.unwrap_err();
        assert!(!error.to_string().contains("no answer within"), "{error}");
        assert_eq!(error.class(), ErrorClass::Retry);
        world.faults[0].heal();
    }
    let second_attempts = world.faults[0].requests(Operation::Put) - 20;
    assert!(second_attempts > 0, "none of them was cut short");
}

#[test]
fn store_without_a_bucket_of_its_own_region_is_refused() {
    let (bucket, _) = memory_bucket("eu");
    let made = BlobStore::new(US, [(EU, bucket)], None, Arc::new(Direct), limits());
    assert!(matches!(made, Err(Error::NoBucket { region: US })));
}

#[test]
fn runtime_that_shuts_down_leaves_no_flight_behind() {
    let world = World::new();
    let store = world.store(US);
    world.faults[0].always_all(Some(Fault::Hang));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .unwrap();
    let flight = {
        let _inside = runtime.enter();
        store.shared.fetch(&blob(0, 1, 10).0, Purpose::Later).wait()
    };
    runtime.block_on(tokio::task::yield_now());
    drop(runtime);
    let error = futures::executor::block_on(flight).unwrap_err();
    assert!(matches!(error, Error::ShuttingDown { .. }), "{error}");
    assert!(store.shared.flights.lock().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn folder_put_throughput() {
    for with_cache in [false, true] {
        let (folder, cache_folder) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let bucket = Bucket::open(&crate::BucketConfig::new(folder.path().to_str().unwrap()))
            .await
            .unwrap();
        let cache = with_cache.then(|| Cache::open(CacheConfig::new(cache_folder.path())).unwrap());
        let store = BlobStore::new(US, [(US, bucket)], cache, Arc::new(Direct), limits()).unwrap();
        let uploader = crate::Uploader::new(store, crate::UploaderConfig::default());
        let data = blob(0, 0, 4 << 20).1;
        let started = std::time::Instant::now();
        let ids: Vec<BlobId> = (0..64).map(|sequence| BlobId::new(US.0, 1, sequence)).collect();
        for id in &ids {
            uploader.submit(*id, data.clone()).await.unwrap();
        }
        uploader.flush(&ids).await.unwrap();
        println!(
            "with cache {with_cache}: {:.0} MiB/s",
            256.0 / started.elapsed().as_secs_f64()
        );
    }
}

mod model;

#[tokio::test(start_paused = true)]
async fn read_asks_a_bucket_that_was_added_while_it_asked_the_others() {
    let (blob, data) = blob(EU.0, 1, 1000);
    let (local, faults) = memory_bucket("us");
    let (origin, _) = memory_bucket("eu");
    let open = |region, bucket| {
        BlobStore::new(
            region,
            [(region, bucket)],
            None,
            Arc::new(Direct),
            StoreLimits::default(),
        )
        .unwrap()
    };
    open(EU, origin.clone()).put(blob.id, data.clone()).await.unwrap();

    let store = open(US, local);
    faults.always_all(Some(Fault::Delay(Duration::from_millis(200))));
    let adding = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        store.add(EU, origin);
    };
    let (read, ()) = tokio::join!(store.get(&blob, 0..1000), adding);
    assert_eq!(read.unwrap(), data);
}
