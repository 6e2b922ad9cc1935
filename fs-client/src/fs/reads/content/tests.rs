#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::time::Duration;

use datastore::faulty::{Fault, Faults, Operation, with_faults};
use datastore::{BlobStore, Bucket, BucketConfig, Direct, Region, StoreLimits};
use metadata::wire::op::NewNode;
use metadata::wire::types::{FileKind, InodeId};
use multicast::ids::GroupId;
use tokio::task::JoinSet;

use super::*;
use crate::fs::tests::run_paused;
use crate::fs::{CreateOutcome, Fs, NewEntry, Write};
use crate::testing::MemCluster;

const BLOB_BYTES: u64 = 4 << 20;
/// What the kernel asks for at once.
const PIECE_BYTES: u64 = 128 << 10;

/// A store without a disk cache before a bucket that takes a while.
async fn far_store(folder: &Path, memory_bytes_max: usize) -> (BlobStore, Faults) {
    let mut config = BucketConfig::new(folder.join("bucket").to_str().unwrap());
    config.create = true;
    let (bucket, faults) = with_faults(&Bucket::open(&config).await.unwrap());
    faults.always(Operation::Get, Some(Fault::Delay(Duration::from_millis(30))));
    let limits = StoreLimits {
        memory_bytes_max,
        ..StoreLimits::default()
    };
    (
        BlobStore::new(Region(0), [(Region(0), bucket)], None, Arc::new(Direct), limits).unwrap(),
        faults,
    )
}

/// Reads as the kernel does that reads ahead: several pieces at once, which overtake each other.
async fn read_through(fs: &Arc<Fs>, node: NodeRef, blobs: u64) {
    let mut offsets: Vec<u64> = (0..blobs * BLOB_BYTES / PIECE_BYTES)
        .map(|piece| piece * PIECE_BYTES)
        .collect();
    offsets.chunks_mut(3).for_each(|several| several.reverse());
    // The first request comes alone.
    fs.reads().read(node, 0, PIECE_BYTES as u32).await.unwrap();
    for several in offsets.chunks(6) {
        let mut reading = JoinSet::new();
        for &offset in several {
            let fs = fs.clone();
            reading.spawn(async move {
                let at_hand = fs.reads().read_cached(node, offset, PIECE_BYTES as u32);
                let bytes = match at_hand {
                    Some(bytes) => bytes,
                    None => fs.reads().read(node, offset, PIECE_BYTES as u32).await.unwrap(),
                };
                assert_eq!(bytes.len() as u64, PIECE_BYTES);
                assert!(
                    bytes.iter().all(|byte| u64::from(*byte) == 1 + offset / BLOB_BYTES),
                    "at {offset}"
                );
            });
        }
        reading.join_all().await;
    }
}

#[test]
fn readers_without_a_disk_cache_fetch_every_blob_once() {
    const BLOBS: u64 = 12;
    run_paused(async {
        let folder = tempfile::tempdir().unwrap();
        let cluster = MemCluster::new(1);
        let writer = cluster.fs(folder.path()).await;
        let root = NodeRef {
            ino: InodeId::ROOT,
            kind: FileKind::Directory,
            home: GroupId::GLOBAL,
        };
        let mut nodes = Vec::new();
        for name in ["one", "two"] {
            let entry = NewEntry {
                node: NewNode::File,
                mode: 0o644,
                umask: 0,
                uid: 0,
                gid: 0,
            };
            let created = writer
                .names()
                .create(root, &Bytes::from_static(name.as_bytes()), &entry)
                .await
                .unwrap();
            let CreateOutcome::New(attr) = created else {
                panic!("{name} is taken")
            };
            writer.table.open(attr.ino, attr.kind, attr.home);
            let file = writer.table.file(attr.ino).unwrap();
            for blob in 0..BLOBS {
                let bytes = vec![blob as u8 + 1; BLOB_BYTES as usize];
                let write = Write {
                    offset: blob * BLOB_BYTES,
                    bytes: &bytes,
                    append: false,
                    kill_privileges: false,
                };
                writer.writes().write_settled(&file, write).await.unwrap();
            }
            writer.writes().flush(&file).await.unwrap();
            nodes.push(NodeRef {
                ino: attr.ino,
                kind: attr.kind,
                home: attr.home,
            });
        }
        // Room for what two readers have under way, and no more.
        let (store, faults) = far_store(folder.path(), 10 * BLOB_BYTES as usize).await;
        let reader = Fs::start(cluster.client(), &cluster.config(), Some(store));
        nodes
            .iter()
            .for_each(|node| reader.table.open(node.ino, node.kind, node.home));
        tokio::join!(
            read_through(&reader, nodes[0], BLOBS),
            read_through(&reader, nodes[1], BLOBS)
        );
        assert_eq!(faults.requests(Operation::Get), 2 * BLOBS);
    });
}
