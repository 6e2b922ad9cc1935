#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use proptest::prelude::*;

use super::*;
use crate::block::BLOCK_BYTES;
use crate::faulty::{Fault, Faults, Operation, memory_bucket};
use crate::testing::blob;
use crate::{Bucket, BucketConfig, Cache, CacheConfig, Direct, ErrorClass, Region, SharedCache, StoreLimits, Warm};

const LEN: u32 = (4 << 20) - 1000;

/// A bucket with one blob.
struct Stored {
    bucket: Bucket,
    faults: Faults,
    blob: BlobRef,
    data: Bytes,
}

impl Stored {
    async fn new(fault: Option<Fault>) -> Stored {
        let ((bucket, faults), (blob, data)) = (memory_bucket("b"), blob(0, 1, LEN as usize));
        faults.next(Operation::Put, [fault]);
        let stored = Stored {
            bucket,
            faults,
            blob: blob.clone(),
            data,
        };
        stored.store(None).put(blob.id, stored.data.clone()).await.unwrap();
        stored
    }

    fn store(&self, cache: Option<Cache>) -> BlobStore {
        let buckets = [(Region(0), self.bucket.clone())];
        BlobStore::new(Region(0), buckets, cache, Arc::new(Direct), StoreLimits::default()).unwrap()
    }

    async fn read(&self, store: &BlobStore, range: Range<u32>) {
        let got = store.get_scattered(&self.blob, range.clone()).await.unwrap();
        assert!(
            got == self.data[range.start as usize..range.end as usize],
            "wrong bytes in {range:?}"
        );
        store.settle().await;
    }
}

/// Requests, and bytes that were accepted.
fn traffic(store: &BlobStore) -> (u64, u32) {
    let traffic = store.status()[0].traffic;
    (traffic.requests, traffic.read_bytes as u32)
}

#[tokio::test(start_paused = true)]
async fn reads_fetch_their_blocks_until_the_blob_is_popular() {
    let (stored, folder) = (Stored::new(None).await, tempfile::tempdir().unwrap());
    let cache = Cache::open(CacheConfig::new(folder.path())).unwrap();
    for store in [stored.store(None), stored.store(Some(cache.clone()))] {
        stored.read(&store, 100..200).await;
        stored.read(&store, 0..BLOCK_BYTES).await;
        assert_eq!(traffic(&store), (1, BLOCK_BYTES));
        stored.read(&store, 2 * BLOCK_BYTES - 1..2 * BLOCK_BYTES + 1).await;
        stored.read(&store, 10..3 * BLOCK_BYTES).await;
        stored.read(&store, LEN - 1..LEN).await;
        assert_eq!(traffic(&store), (3, 4 * BLOCK_BYTES - 1000));
        stored.read(&store, 1 << 20..(1 << 20) + 1).await;
        assert_eq!(
            traffic(&store),
            (4, 5 * BLOCK_BYTES - 1000),
            "the second miss only went on after the first"
        );
        stored.read(&store, 2 << 20..(2 << 20) + 1).await;
        stored.read(&store, 0..LEN).await;
        assert_eq!(traffic(&store), (5, 5 * BLOCK_BYTES - 1000 + LEN));
    }
    assert_eq!(
        (cache.status().blobs, cache.status().bytes),
        (1, LEN.next_multiple_of(4096).into()),
        "the blob replaces its blocks"
    );
}

#[tokio::test(start_paused = true)]
async fn overlapping_prefetches_and_reads_fetch_each_block_once() {
    let stored = Stored::new(None).await;
    let store = stored.store(None);
    stored
        .faults
        .always(Operation::Get, Some(Fault::Delay(Duration::from_millis(10))));

    let began = Instant::now();
    assert!(
        store.prefetch_range(&stored.blob, 1 << 20..3 << 20) && store.prefetch_range(&stored.blob, 2 << 20..3 << 20)
    );
    stored.read(&store, (1 << 20) - 5..(2 << 20) + 5).await;
    assert!(began.elapsed() < Duration::from_millis(20), "the requests overlap");
    assert_eq!(traffic(&store), (3, (2 << 20) + BLOCK_BYTES));
    assert_eq!(store.unread_bytes(), u64::from((1 << 20) - BLOCK_BYTES));
}

#[tokio::test(start_paused = true)]
async fn damaged_or_leftover_blocks_on_disk_are_not_used() {
    let (stored, folder) = (Stored::new(None).await, tempfile::tempdir().unwrap());
    let open = || Cache::open(CacheConfig::new(folder.path())).unwrap();
    let files = || std::fs::read_dir(folder.path().join(format!("{:02x}", stored.blob.id.shard()))).unwrap();
    let store = stored.store(Some(open()));
    stored.read(&store, 0..10).await;
    std::fs::write(files().next().unwrap().unwrap().path(), vec![0; BLOCK_BYTES as usize]).unwrap();
    stored.read(&store, 0..10).await;
    assert_eq!(traffic(&store), (2, 2 * BLOCK_BYTES));
    drop(store);
    assert_eq!((files().count(), open().status().torn, files().count()), (1, 0, 0));
}

#[tokio::test(start_paused = true)]
async fn object_without_a_table_is_fetched_whole() {
    let stored = Stored::new(Some(Fault::DropMetadata)).await;
    let limits = StoreLimits {
        memory_bytes_max: 0,
        ..StoreLimits::default()
    };
    let store = BlobStore::new(
        Region(0),
        [(Region(0), stored.bucket.clone())],
        None,
        Arc::new(Direct),
        limits,
    )
    .unwrap();
    stored.read(&store, 0..10).await;
    assert_eq!(traffic(&store), (2, LEN));
    stored.read(&store, 0..10).await;
    assert_eq!(traffic(&store), (3, 2 * LEN), "it is not asked for a range again");
}

#[tokio::test(start_paused = true)]
async fn directory_serves_blocks_until_a_tool_drops_the_table() {
    let (folder, (blob, data)) = (tempfile::tempdir().unwrap(), blob(0, 1, LEN as usize));
    let bucket = Bucket::open(&BucketConfig::new(folder.path().to_str().unwrap()))
        .await
        .unwrap();
    let stored = Stored {
        bucket,
        faults: Faults::default(),
        blob: blob.clone(),
        data,
    };
    stored.store(None).put(blob.id, stored.data.clone()).await.unwrap();
    let path = folder.path().join(blob.id.object_path());
    // Not every file system has extended attributes.
    let has_xattrs = rustix::fs::setxattr(folder.path(), "user.test", b"", rustix::fs::XattrFlags::empty()).is_ok();
    for bytes in [if has_xattrs { BLOCK_BYTES } else { LEN }, LEN] {
        let store = stored.store(None);
        stored.read(&store, 70_000..80_000).await;
        assert_eq!(traffic(&store).1, bytes);
        std::fs::remove_file(&path)
            .and_then(|()| std::fs::write(&path, &stored.data))
            .unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn other_blob_with_its_own_table_is_refused() {
    let stored = Stored::new(None).await;
    let path = Path::from(stored.blob.id.object_path());
    stored.bucket.put_over(&path, blob(0, 2, LEN as usize).1).await.unwrap();
    let error = stored.store(None).get_scattered(&stored.blob, 0..10).await.unwrap_err();
    assert_eq!(error.class(), ErrorClass::Corrupt, "{error}");
}

#[tokio::test(start_paused = true)]
async fn copy_in_another_bucket_serves_blocks_too() {
    let (stored, far) = (Stored::new(None).await, memory_bucket("far").0);
    let buckets = [(Region(0), stored.bucket.clone()), (Region(1), far)];
    let open = || {
        BlobStore::new(
            Region(1),
            buckets.clone(),
            None,
            Arc::new(Direct),
            StoreLimits::default(),
        )
        .unwrap()
    };
    let bytes_read = async || {
        let store = open();
        stored.read(&store, 0..10).await;
        store
            .status()
            .iter()
            .map(|bucket| bucket.traffic.read_bytes as u32)
            .collect::<Vec<_>>()
    };
    assert_eq!(bytes_read().await, [BLOCK_BYTES, 0]);
    open().copy(&stored.blob, Region(1), false).await.unwrap();
    assert_eq!(bytes_read().await, [0, BLOCK_BYTES]);
}

/// How a cache node replies.
#[derive(Clone, Copy, Debug)]
enum Node {
    Correct,
    WholeBlob,
    WrongBlock,
    WrongTable,
}

#[async_trait]
impl SharedCache for (Node, BlobStore) {
    async fn get(&self, blob: &BlobRef, blocks: Option<Range<u32>>, _: &crate::Trial<'_>) -> Option<SharedData> {
        let (Some(blocks), false) = (blocks, matches!(self.0, Node::WholeBlob)) else {
            return self.1.get(blob, 0..blob.len_bytes).await.ok().map(SharedData::Whole);
        };
        let (table, data) = self.1.get_blocks(blob, blocks).await.ok()?;
        let zeros = Bytes::from(vec![0; data.len()]);
        Some(match self.0 {
            Node::WrongBlock => SharedData::Blocks(table, zeros),
            Node::WrongTable => SharedData::Blocks(BlockTable::of(&Bytes::from(vec![0; LEN as usize]).into()), zeros),
            Node::Correct | Node::WholeBlob => SharedData::Blocks(table, data),
        })
    }

    async fn warm(&self, _: &BlobRef, _: Warm) -> Option<std::result::Result<bool, String>> {
        None
    }

    fn has_this_process(&self) -> bool {
        false
    }

    fn supplies_mounts(&self, _: &BlobRef) -> bool {
        false
    }
}

#[tokio::test(start_paused = true)]
async fn blocks_from_cache_nodes_are_verified() {
    let stored = Stored::new(None).await;
    for (node, by_node, by_mount) in [
        (Node::Correct, BLOCK_BYTES, 0),
        (Node::WholeBlob, LEN, BLOCK_BYTES),
        (Node::WrongBlock, BLOCK_BYTES, BLOCK_BYTES),
        (Node::WrongTable, BLOCK_BYTES, BLOCK_BYTES),
    ] {
        let shared = stored.store(None);
        for _ in 0..2 {
            let mount = stored.store(None);
            mount.share_cache(Arc::new((node, shared.clone())));
            stored.read(&mount, 70_000..80_000).await;
            assert_eq!((traffic(&shared).1, traffic(&mount).1), (by_node, by_mount), "{node:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn faulty_bucket_gives_the_right_bytes_or_an_error(
        reads in prop::collection::vec((0..LEN, 0..300_000_u32), 1..8),
        faults in prop::collection::vec(prop::option::of(prop::sample::select(vec![
            Fault::Fail, Fault::Lose, Fault::Truncate, Fault::Cut, Fault::Stall, Fault::Flip, Fault::Grow, Fault::Hang,
            Fault::DropMetadata, Fault::Delay(Duration::from_secs(4)),
        ])), 0..8),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
        runtime.block_on(async {
            let stored = Stored::new(None).await;
            let store = stored.store(None);
            stored.faults.next(Operation::Get, faults);
            let ranges = || reads.iter().map(|&(start, len)| start..(start + len).min(LEN));
            for range in ranges() {
                if let Ok(got) = store.get_scattered(&stored.blob, range.clone()).await {
                    assert!(got == stored.data[range.start as usize..range.end as usize], "wrong bytes in {range:?}");
                }
            }
            stored.faults.heal();
            for range in ranges() {
                stored.read(&store, range).await;
            }
        });
    }
}
