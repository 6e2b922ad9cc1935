#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use datastore::faulty::{Fault, Faults, Operation, memory_bucket};
use datastore::{Bucket, Direct, StoreLimits};

use super::*;
use crate::fs::file::OpenFile;
use crate::fs::tests::{ROOT, make_file, write};
use crate::fs::{Fs, Write};
use crate::testing::MemCluster;

const PAGE: usize = 8 << 10;
const ALL: Compaction<'_> = Compaction {
    scope: Scope::All,
    is_dry_run: false,
    is_in_use: &|_| true,
    pace: &|_| Duration::ZERO,
};

/// One file in a volume with two regions, and the bytes that it should have.
struct World {
    cluster: Arc<MemCluster>,
    buckets: [(Bucket, Faults); 2],
    writer: Arc<Fs>,
    node: NodeRef,
    file: Arc<OpenFile>,
    content: Vec<u8>,
}

fn mount(cluster: &Arc<MemCluster>, buckets: &[(Bucket, Faults)]) -> Arc<Fs> {
    let buckets = (0..).map(Region).zip(buckets.iter().map(|(bucket, _)| bucket.clone()));
    let store = BlobStore::new(Region(0), buckets, None, Arc::new(Direct), StoreLimits::default()).unwrap();
    Fs::start(cluster.client(), &cluster.config(), Some(store))
}

impl World {
    async fn new() -> World {
        let (cluster, buckets) = (MemCluster::new(1), ["near", "far"].map(memory_bucket));
        let writer = mount(&cluster, &buckets);
        let (node, file) = make_file(&writer, ROOT, "f").await;
        World {
            cluster,
            buckets,
            writer,
            node,
            file,
            content: Vec::new(),
        }
    }

    /// A file of 1 MiB in which 40 pages were overwritten one by one.
    async fn worn() -> World {
        let mut world = World::new().await;
        world.write(0, 128 * PAGE, 255).await;
        for page in 0..40 {
            world.write(page * 3 * PAGE, PAGE, page as u8).await;
        }
        world
    }

    async fn write(&mut self, offset: usize, len: usize, seed: u8) {
        let bytes: Vec<u8> = (0..len).map(|at| seed ^ (at % 251) as u8).collect();
        write(&self.writer, &self.file, offset as u64, &bytes).await;
        self.writer.writes().flush(&self.file).await.unwrap();
        self.content.resize(self.content.len().max(offset + len), 0);
        self.content[offset..offset + len].copy_from_slice(&bytes);
    }

    fn mount(&self) -> Arc<Fs> {
        mount(&self.cluster, &self.buckets)
    }

    /// Compares the content on a new mount, and returns the number of pieces.
    async fn check(&self) -> usize {
        let (fs, mut node) = (self.mount(), self.node);
        assert!(
            fs.reads().read(node, 0, 8 << 20).await.unwrap() == self.content,
            "wrong bytes"
        );
        fs.writes().layout(&mut node, 0).await.unwrap().pieces.len()
    }

    async fn garbage(&self) -> usize {
        let garbage = self
            .writer
            .volume
            .read(self.node.home, ReadOp::Garbage { limit: 1000 })
            .await
            .unwrap();
        let Ok(ReadAnswer::Garbage(blobs)) = garbage else {
            panic!("{garbage:?}")
        };
        blobs.len()
    }
}

#[tokio::test(start_paused = true)]
async fn worn_file_becomes_one_piece_with_the_same_attributes() {
    let world = World::worn().await;
    let attr = world.mount().attrs().attr(world.node).await.unwrap();
    let planned = world
        .mount()
        .writes()
        .compact(
            world.node,
            &Compaction {
                is_dry_run: true,
                ..ALL
            },
        )
        .await
        .unwrap();
    assert_eq!(
        (planned.bytes, planned.pieces, world.check().await),
        (128 * PAGE as u64, 80, 80)
    );
    assert_eq!(world.mount().writes().compact(world.node, &ALL).await.unwrap(), planned);
    assert_eq!((world.check().await, world.garbage().await), (1, 41));
    assert_eq!(world.mount().attrs().attr(world.node).await.unwrap(), attr);
    assert_eq!(
        world.mount().writes().compact(world.node, &ALL).await.unwrap(),
        Compacted::default()
    );
}

#[tokio::test(start_paused = true)]
async fn write_during_a_compaction_wins_and_the_rest_moves() {
    let mut world = World::worn().await;
    world.buckets[0]
        .1
        .next(Operation::Put, [Some(Fault::Delay(Duration::from_secs(1)))]);
    let (compactor, node) = (world.mount(), world.node);
    let compacting = tokio::spawn(async move { compactor.writes().compact(node, &ALL).await });
    tokio::time::sleep(Duration::from_millis(500)).await;
    world.write(PAGE / 2, 5 * PAGE, 77).await;
    assert_eq!(compacting.await.unwrap().unwrap().bytes, 123 * PAGE as u64);
    assert_eq!(world.check().await, 3);
}

#[tokio::test(start_paused = true)]
async fn nothing_moves_until_every_region_of_the_policy_has_the_blob() {
    let world = World::worn().await;
    world
        .writer
        .volume
        .update(FsOp::SetData {
            home: world.node.home,
            regions: vec![1],
        })
        .await
        .unwrap()
        .unwrap();
    world.buckets[1].1.always(Operation::Put, Some(Fault::Full));
    let error = world.mount().writes().compact(world.node, &ALL).await.unwrap_err();
    assert!(error.to_string().contains("memory://far"), "{error}");
    assert_eq!((world.check().await, world.garbage().await), (80, 1));
    world.buckets[1].1.heal();
    world.mount().writes().compact(world.node, &ALL).await.unwrap();
    world.buckets[0].1.always_all(Some(Fault::Lose));
    assert_eq!(world.check().await, 1);
}

#[tokio::test(start_paused = true)]
async fn damaged_source_is_not_rewritten() {
    let world = World::worn().await;
    world.buckets[0].1.always(Operation::Get, Some(Fault::Flip));
    let error = world.mount().writes().compact(world.node, &ALL).await.unwrap_err();
    assert_eq!(error.class(), crate::ErrorClass::Corrupt, "{error}");
    world.buckets[0].1.heal();
    assert_eq!((world.check().await, world.garbage().await), (80, 0));
}

#[tokio::test(start_paused = true)]
async fn small_appends_cost_few_uploads_also_if_folding_fails() {
    for fault in [None, Some(Fault::Deny)] {
        let mut world = World::new().await;
        world.buckets[0].1.next(Operation::Put, [fault]);
        for line in 0..1000_u32 {
            let bytes = [line as u8; 300];
            let append = Write {
                offset: 0,
                bytes: &bytes,
                append: true,
                kill_privileges: false,
            };
            world.writer.writes().write_settled(&world.file, append).await.unwrap();
            world.writer.writes().flush(&world.file).await.unwrap();
            world.content.extend(bytes);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let puts = world.buckets[0].1.requests(Operation::Put);
        assert!((5..=12).contains(&puts), "{puts} puts with {fault:?}");
        assert!(world.check().await < 120);
    }
}
