//! Tests of files that go to the log first, on a cluster and a bucket in memory.
//!
//! The first 8 files of a series always wait for their puts, so at most `FILES - 8` become tails.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use bytes::Bytes;
use client_core::content::Source;
use datastore::faulty::{Fault, Faults, Operation, memory_bucket};
use datastore::{BlobStore, Bucket, Direct, Region, StoreLimits};
use metadata::wire::op::{NewNode, RenameMode};
use multicast::ids::GroupId;

use super::*;
use crate::fs::Fs;
use crate::fs::tests::{ROOT, make, make_file, write};
use crate::testing::MemCluster;

/// The number of files in a series.
const FILES: usize = 40;
/// The bytes of each file: above the inline limit, and small enough for a tail.
const LEN: usize = 20_000;

struct World {
    cluster: Arc<MemCluster>,
    bucket: Bucket,
    faults: Faults,
}

impl World {
    fn new() -> World {
        let (bucket, faults) = memory_bucket("near");
        World {
            cluster: MemCluster::new(1),
            bucket,
            faults,
        }
    }

    fn mount(&self, log_first: bool) -> Arc<Fs> {
        let buckets = [(Region(0), self.bucket.clone()), (Region(1), memory_bucket("far").0)];
        let store = BlobStore::new(Region(0), buckets, None, Arc::new(Direct), StoreLimits::default()).unwrap();
        let mut config = self.cluster.config();
        config.settings.log_first = log_first;
        Fs::start(self.cluster.client(), &config, Some(store))
    }

    /// Reads all files through a new mount, and counts those that are tails.
    async fn tails(&self, files: &[NodeRef]) -> usize {
        let reader = self.mount(false);
        let mut tails = 0;
        for (number, node) in files.iter().enumerate() {
            assert!(reader.reads().read(*node, 0, 2 * LEN as u32).await.unwrap() == vec![number as u8; LEN]);
            let map = reader.reads().map(*node, 0, 1, true).await.unwrap();
            tails += map
                .pieces_behind(0)
                .filter(|piece| matches!(piece.source, Source::Inline(_)))
                .count();
        }
        tails
    }
}

/// A world of two groups, a mount that logs first, and a directory in the second group.
async fn with_second_group() -> (World, Arc<Fs>, NodeRef) {
    let world = World {
        cluster: MemCluster::new(2),
        ..World::new()
    };
    let writer = world.mount(true);
    let placed = NewNode::Directory {
        placement: Some(GroupId(1)),
    };
    let other = make(&writer, ROOT, "other", placed).await.node();
    (world, writer, other)
}

/// Creates and flushes a series of small files, one after the other, as `tar` does.
async fn unpack(fs: &Arc<Fs>) -> Vec<NodeRef> {
    let mut files = Vec::new();
    for number in 0..FILES {
        let (node, file) = make_file(fs, ROOT, &number.to_string()).await;
        write(fs, &file, 0, &[number as u8; LEN]).await;
        fs.writes().flush(&file).await.unwrap();
        files.push(node);
    }
    files
}

/// Virtual time stands still while the files are written, so none is uploaded meanwhile.
#[tokio::test(start_paused = true)]
async fn series_of_small_files_waits_for_few_puts_and_ends_in_blobs_by_one_update() {
    let world = World::new();
    let writer = world.mount(true);
    let files = unpack(&writer).await;
    assert_eq!(world.tails(&files).await, FILES - 8);

    world.cluster.trips();
    writer.writes().finish_folds().await;
    let rewrites = world
        .cluster
        .trips()
        .into_iter()
        .filter(|trip| trip.starts_with("Rewrite"))
        .count();
    assert_eq!((rewrites, world.tails(&files).await), (1, 0));
}

#[tokio::test(start_paused = true)]
async fn files_stay_whole_if_their_upload_fails_and_later_ones_wait_for_their_puts() {
    let world = World::new();
    let writer = world.mount(true);
    let files = unpack(&writer).await;

    world.faults.always(Operation::Put, Some(Fault::Deny));
    writer.writes().finish_folds().await;
    assert_eq!(world.tails(&files).await, FILES - 8);

    let (_, file) = make_file(&writer, ROOT, "later").await;
    write(&writer, &file, 0, &[1; LEN]).await;
    assert!(writer.writes().flush(&file).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn upload_stops_trying_a_bucket_that_fails_and_names_all_files_that_are_left() {
    let world = World::new();
    let writer = world.mount(true);
    let files = unpack(&writer).await.split_off(8);
    world.faults.always(Operation::Put, Some(Fault::Deny));
    writer.writes().finish_folds().await;

    let puts_for = async |files: Vec<NodeRef>| {
        let before = world.faults.requests(Operation::Put);
        let folded = writer
            .writes()
            .fold_files(
                files.clone(),
                Origin {
                    region: 0,
                    substitute: None,
                },
                &|_| true,
            )
            .await;
        assert_eq!((folded.bytes, folded.failed.len()), (0, files.len()));
        world.faults.requests(Operation::Put) - before
    };
    let for_one_window = puts_for(files.clone()).await;
    // The number of retries varies a little.
    assert!(puts_for(files.repeat(4)).await < 2 * for_one_window);
}

#[tokio::test(start_paused = true)]
async fn series_waits_for_its_puts_once_many_files_have_changed_before_their_upload() {
    for (changed, tails) in [(FILES - 1..FILES, 1), (0..FILES, 0)] {
        let world = World::new();
        let writer = world.mount(true);
        let files = unpack(&writer).await;
        for node in &files[changed] {
            let file = writer.table.file(node.ino).unwrap();
            write(&writer, &file, LEN as u64, b"more").await;
            writer.writes().flush(&file).await.unwrap();
        }
        writer.writes().finish_folds().await;

        let (node, file) = make_file(&writer, ROOT, "later").await;
        write(&writer, &file, 0, &[0; LEN]).await;
        writer.writes().flush(&file).await.unwrap();
        assert_eq!(world.tails(&[node]).await, tails);
    }
}

#[tokio::test(start_paused = true)]
async fn mount_without_the_setting_commits_no_large_tail() {
    let world = World::new();
    let files = unpack(&world.mount(false)).await;
    assert_eq!(world.tails(&files).await, 0);
}

#[tokio::test(start_paused = true)]
async fn file_is_uploaded_before_a_rename_takes_it_into_another_log() {
    let (world, writer, other) = with_second_group().await;
    let files = unpack(&writer).await;

    let name = Bytes::from((FILES - 1).to_string());
    let names = writer.names();
    names
        .rename((ROOT, &name), (other, &name), RenameMode::Replace)
        .await
        .unwrap();
    assert_eq!(world.tails(&files).await, FILES - 9);
}

#[tokio::test(start_paused = true)]
async fn file_whose_upload_has_failed_stays_in_its_group_when_it_is_renamed() {
    let (world, writer, other) = with_second_group().await;
    let files = unpack(&writer).await;
    world.faults.always(Operation::Put, Some(Fault::Deny));
    writer.writes().finish_folds().await;

    let name = Bytes::from((FILES - 1).to_string());
    let names = writer.names();
    names
        .rename((ROOT, &name), (other, &name), RenameMode::Replace)
        .await
        .unwrap();
    assert_eq!(names.lookup(other, &name).await.unwrap().home, files[FILES - 1].home);
}
