#![allow(clippy::unwrap_used)]
//! The bucket answers after [`DELAY`] of a paused clock, so elapsed time counts the requests that a reader waits for.

use datastore::faulty::{Fault, Faults, Operation, memory_bucket};
use datastore::{Bucket, Cache, CacheConfig, Direct, Region, StoreLimits};
use metadata::wire::op::NewNode;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;

use super::*;
use crate::fs::tests::{ROOT, make, make_file, node, write};
use crate::fs::{Directory, Fs};
use crate::testing::MemCluster;

const DELAY: Duration = Duration::from_millis(10);
const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

struct Volume {
    cluster: Arc<MemCluster>,
    bucket: Bucket,
    faults: Faults,
}

fn content(range: Range<u64>) -> Vec<u8> {
    range.map(|at| (at ^ at >> 8 ^ at >> 16) as u8).collect()
}

impl Volume {
    /// Files that are named by their numbers, each with a flush after every `step` bytes.
    async fn with_files(count: u64, size: u64, step: u64) -> Volume {
        let (bucket, faults) = memory_bucket("b");
        let volume = Volume {
            cluster: MemCluster::new(1),
            bucket,
            faults,
        };
        let writer = volume.mount(true);
        for name in 0..count {
            let file = make_file(&writer, ROOT, &name.to_string()).await.1;
            for offset in (0..size).step_by(step as usize) {
                write(&writer, &file, offset, &content(offset..offset + step)).await;
                writer.writes().flush(&file).await.unwrap();
            }
        }
        volume.faults.always(Operation::Get, Some(Fault::Delay(DELAY)));
        volume
    }

    fn mount(&self, prefetch: bool) -> Arc<Fs> {
        self.mount_with(prefetch, None)
    }

    fn mount_with(&self, prefetch: bool, cache: Option<Cache>) -> Arc<Fs> {
        let buckets = [(Region(0), self.bucket.clone())];
        let store = BlobStore::new(Region(0), buckets, cache, Arc::new(Direct), StoreLimits::default()).unwrap();
        let mut config = self.cluster.config();
        config.settings.prefetch = prefetch;
        Fs::start(self.cluster.client(), &config, Some(store))
    }
}

/// Opens a file as the mount does, and reads ranges of it. Returns the number of delays that this took.
async fn read(fs: &Arc<Fs>, name: u64, ranges: impl IntoIterator<Item = (u64, u64)>) -> u128 {
    let (name, began) = (name.to_string(), tokio::time::Instant::now());
    let attr = fs.names().lookup(ROOT, &name.clone().into()).await.unwrap();
    fs.table.remember(&attr);
    fs.table.note_name(attr.ino, ROOT.ino, name.as_bytes());
    fs.table.open(attr.ino, attr.kind, attr.home);
    for (offset, len) in ranges {
        let node = fs.node(attr.ino);
        let bytes = match fs.reads().read_cached(node, offset, len as u32) {
            Some(bytes) => bytes,
            None => fs.reads().read(node, offset, len as u32).await.unwrap(),
        };
        assert!(
            bytes == content(offset..offset + len),
            "wrong bytes at {offset} of {name}"
        );
    }
    fs.close_handle(attr.ino);
    began.elapsed().as_millis() / DELAY.as_millis()
}

fn fetched_bytes(fs: &Fs) -> u64 {
    fs.report().buckets[0].traffic.read_bytes
}

#[tokio::test(start_paused = true)]
async fn scattered_reads_fetch_blocks_and_a_stream_overlaps_blobs() {
    let volume = Volume::with_files(1, 16 * MIB, 4 * MIB).await;
    let fs = volume.mount(true);
    assert_eq!(
        read(&fs, 0, [(0, 16 * KIB), (16 * MIB - 8, 8), (5 * MIB, 512 * KIB)]).await,
        3
    );
    assert_eq!(fetched_bytes(&fs), 640 * KIB);
    let fs = volume.mount(true);
    assert_eq!(read(&fs, 0, (0..32).map(|at| (at * 512 * KIB, 512 * KIB))).await, 1);
    assert_eq!(fetched_bytes(&fs), 16 * MIB);
}

#[tokio::test(start_paused = true)]
async fn waits_of_scattered_reads_pay_for_the_file_while_it_is_open() {
    const BLOBS: u64 = 40;
    let volume = Volume::with_files(1, BLOBS * 4 * MIB, 4 * MIB).await;
    let scattered = async |reads: u64, prefetch: bool| {
        let folder = tempfile::tempdir().unwrap();
        let fs = volume.mount_with(prefetch, Some(Cache::open(CacheConfig::new(folder.path())).unwrap()));
        let places = (0..reads).map(|at| (at * 7 % BLOBS * 4 * MIB + MIB, 4 * KIB));
        let delays = read(&fs, 0, places).await;
        tokio::time::sleep(100 * DELAY).await;
        (delays, fetched_bytes(&fs))
    };

    let (delays, _) = scattered(BLOBS, true).await;
    assert!(delays <= 8, "{delays} delays");
    assert_eq!(scattered(BLOBS, false).await, (BLOBS.into(), BLOBS * 64 * KIB));
    assert_eq!(scattered(3, true).await, (3, 3 * 64 * KIB));
    // The fourth wait pays for the file, which is closed right afterwards.
    let (_, bytes) = scattered(4, true).await;
    assert!((4 * MIB..=BLOBS * 4 * MIB * 2 / 3).contains(&bytes), "{bytes} bytes");
}

#[tokio::test(start_paused = true)]
async fn pieces_of_a_fragmented_file_are_fetched_together() {
    let volume = Volume::with_files(1, 200 * 8 * KIB, 8 * KIB).await;
    let delays = read(&volume.mount(true), 0, (0..5).map(|at| (at * 320 * KIB, 320 * KIB))).await;
    assert!(delays <= 6, "{delays} delays for 200 blobs");
}

#[tokio::test(start_paused = true)]
async fn scan_gets_the_next_files_unless_prefetch_is_off() {
    let volume = Volume::with_files(100, 100 * KIB, 100 * KIB).await;
    for (prefetch, stride, expected) in [(true, 1, 4..=12), (true, 37, 10..=20), (false, 1, 100..=100)] {
        let (fs, mut delays) = (volume.mount(prefetch), 0);
        for name in (0..100).map(|at| at * stride % 100) {
            delays += read(&fs, name, [(0, 100 * KIB)]).await;
        }
        assert!(
            expected.contains(&delays),
            "{delays} delays with prefetch {prefetch} and stride {stride}"
        );
        assert_eq!(fetched_bytes(&fs), 100 * 100 * KIB);
    }
}

#[tokio::test(start_paused = true)]
async fn shuffled_epoch_that_exceeds_the_memory_waits_for_few_files() {
    const FILES: usize = 600;
    let picture = content(0..20 * KIB);
    for classes in [20, 300] {
        let volume = Volume::with_files(0, 0, 1).await;
        let writer = volume.mount(true);
        let mut dirs = Vec::new();
        for class in 0..classes {
            dirs.push(node(
                &make(
                    &writer,
                    ROOT,
                    &class.to_string(),
                    NewNode::Directory { placement: None },
                )
                .await,
            ));
        }
        let mut files = Vec::new();
        for number in 0..FILES {
            let dir = dirs[number % classes];
            let file = make_file(&writer, dir, &number.to_string()).await.1;
            write(&writer, &file, 0, &picture).await;
            writer.writes().flush(&file).await.unwrap();
            files.push(node(
                &writer.names().lookup(dir, &number.to_string().into()).await.unwrap(),
            ));
        }

        files.shuffle(&mut StdRng::seed_from_u64(1));

        let folder = tempfile::tempdir().unwrap();
        let cache = Cache::open(CacheConfig::new(folder.path())).unwrap();
        let limits = StoreLimits {
            fetch_bytes_max: 1 << 20,
            memory_bytes_max: 1 << 18,
            ..StoreLimits::default()
        };
        let buckets = [(Region(0), volume.bucket.clone())];
        let store = BlobStore::new(Region(0), buckets, Some(cache), Arc::new(Direct), limits).unwrap();
        let fs = Fs::start(volume.cluster.client(), &volume.cluster.config(), Some(store));
        for dir in &dirs {
            fs.names().read_dir(&Directory::new(dir.ino), 0, true).await.unwrap();
        }

        let began = tokio::time::Instant::now();
        for file in files {
            assert!(fs.reads().read(file, 0, picture.len() as u32).await.unwrap() == picture);
        }
        let delays = began.elapsed().as_millis() / DELAY.as_millis();
        assert!(
            delays <= 80,
            "{delays} delays for {FILES} files in {classes} directories"
        );
        assert_eq!(fetched_bytes(&fs), (FILES * picture.len()) as u64);
    }
}
