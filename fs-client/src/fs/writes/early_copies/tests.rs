//! No update names a blob of a file with `sync` that only the writer's bucket has.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use datastore::faulty::{Fault, Faults, Operation, memory_bucket};
use datastore::{Direct, Owner, StoreLimits};
use metadata::wire::op::NewNode;
use metadata::wire::publish::FinalAttributes;
use metadata::wire::types::{BLOB_BYTES_MAX, InodeId};
use multicast::ids::GroupId;

use super::*;
use crate::config::Durability;
use crate::fs::names::publish::Condition;
use crate::fs::tests::{ROOT, make, make_file, run_paused, write};
use crate::fs::{Fs, NewEntry};
use crate::testing::MemCluster;

const LEN: usize = 50_000;

/// A writer in region 0, and a directory whose files wait for one of the regions 1 and 2.
struct Setup {
    fs: Arc<Fs>,
    /// Another client, which sees only what is committed.
    observer: Arc<Fs>,
    faults: [Faults; 3],
    dir: NodeRef,
}

impl Setup {
    async fn new(durability: Durability) -> Setup {
        let cluster = MemCluster::new(1);
        let mut buckets = ["near", "far", "farther"].map(memory_bucket);
        for (region, (bucket, _)) in (0..).map(Region).zip(&mut buckets) {
            let (cluster, authority, region_name) = ("c".into(), "a".into(), region.to_string());
            *bucket = bucket.clone().owned_by(Owner {
                cluster,
                authority,
                region,
                region_name,
                shared_with: Vec::new(),
                perhaps_shared_with: Vec::new(),
            });
            bucket.check().await.unwrap();
        }
        let start = || {
            let limits = StoreLimits {
                deadline: Duration::from_secs(2),
                ..StoreLimits::default()
            };
            let regions = (0..).map(Region).zip(buckets.iter().map(|(bucket, _)| bucket.clone()));
            let store = BlobStore::new(Region(0), regions, None, Arc::new(Direct), limits).unwrap();
            Fs::start(cluster.client(), &cluster.config(), Some(store))
        };
        let observer = start();
        let dir = make(&observer, ROOT, "synced", NewNode::Directory { placement: None })
            .await
            .node();
        observer
            .writes()
            .set_inode_policy(
                dir,
                &InodePolicy {
                    regions: vec![0, 1, 2],
                    sync: 1,
                    skips_volume: false,
                },
            )
            .await
            .unwrap();
        *cluster.durability.lock() = durability;
        Setup {
            fs: start(),
            observer,
            faults: buckets.clone().map(|(_, faults)| faults),
            dir,
        }
    }

    fn fail(&self, regions: &[usize], fault: Option<Fault>) {
        regions
            .iter()
            .for_each(|region| self.faults[*region].always(Operation::Put, fault));
    }

    /// The number of committed blobs of a file, all of which the bucket of this region must have.
    async fn committed_in(&self, node: NodeRef, region: u16) -> usize {
        self.fs.writes().sync_journals(None).await.unwrap();
        let blobs = self.observer.reads().blobs_of(node).await.unwrap();
        for blob in &blobs {
            let store = &self.observer.blobs.as_ref().unwrap().store;
            assert!(store.verify(blob, Region(region)).await.unwrap(), "{blob:?}");
        }
        blobs.len()
    }
}

/// A client reaches the inodes of past states through the reserved group, which takes no update.
#[test]
fn past_states_neither_pass_their_policy_on_nor_wait_for_copies() {
    run_paused(async {
        let setup = Setup::new(Durability::Call).await;
        let (outsider, _file) = make_file(&setup.fs, ROOT, "outsider").await;
        let past = NodeRef {
            ino: InodeId::new(GroupId::RESERVED, 1),
            home: GroupId::RESERVED,
            ..setup.dir
        };
        assert_eq!(setup.fs.trees().admit(outsider, Some(ROOT), past, None).await, Ok(()));
        assert_eq!(
            setup.fs.writes().inode_policy(outsider).await,
            Ok(InodePolicy::default())
        );
        assert_eq!(setup.fs.writes().may_wait_for_copies(past.ino), Some(false));
    });
}

#[test]
fn flush_commits_nothing_and_keeps_the_data_until_a_second_bucket_has_them() {
    run_paused(async {
        for durability in [Durability::Call, Durability::Fsync] {
            for len in [LEN, BLOB_BYTES_MAX as usize + LEN] {
                let setup = Setup::new(durability).await;
                let (node, file) = make_file(&setup.fs, setup.dir, "file").await;
                setup.fail(&[1, 2], Some(Fault::Full));
                write(&setup.fs, &file, 0, &vec![7; len]).await;
                assert_eq!(setup.fs.writes().write_back(&file).await, Err(Errno::ENOSPC));
                assert_eq!(setup.committed_in(node, 2).await, 0);
                assert!(!setup.fs.writes().is_bucket_failing(), "other files are not concerned");
                assert_eq!(setup.fs.reads().read(node, 5, 2).await.unwrap(), [7, 7][..]);

                setup.fail(&[1], Some(Fault::Hang));
                setup.fail(&[2], None);
                setup.fs.writes().flush(&file).await.unwrap();
                assert_eq!(setup.committed_in(node, 2).await, len.div_ceil(BLOB_BYTES_MAX as usize));
            }
        }
    });
}

#[test]
fn far_put_does_not_wait_for_the_near_one() {
    run_paused(async {
        let setup = Setup::new(Durability::Call).await;
        let (_, file) = make_file(&setup.fs, setup.dir, "file").await;
        setup.fail(&[0], Some(Fault::Hang));
        write(&setup.fs, &file, 0, &vec![7; BLOB_BYTES_MAX as usize]).await;
        let (blob, head_start) = file.unsynced.lock().early.head_starts.pop_first().unwrap();
        let (holders, copied) = head_start.await.unwrap();
        assert!(copied.is_ok() && holders.len() == 1, "{copied:?} {holders:?}");
        let store = &setup.fs.blobs.as_ref().unwrap().store;
        assert!(!store.verify(&blob, Region(0)).await.unwrap());
    });
}

#[test]
fn diverted_blob_gets_a_second_bucket_under_its_new_name() {
    run_paused(async {
        let setup = Setup::new(Durability::Call).await;
        let (node, file) = make_file(&setup.fs, setup.dir, "file").await;
        setup.fail(&[0], Some(Fault::Deny));
        write(&setup.fs, &file, 0, &[7; LEN]).await;
        setup.fs.writes().flush(&file).await.unwrap();
        assert_eq!(
            [setup.committed_in(node, 1).await, setup.committed_in(node, 2).await],
            [1, 1]
        );
    });
}

#[test]
fn blob_of_another_file_is_copied_before_it_is_shared() {
    run_paused(async {
        let setup = Setup::new(Durability::Call).await;
        let (source, plain) = make_file(&setup.fs, ROOT, "plain").await;
        setup.fail(&[1, 2], Some(Fault::Full));
        write(&setup.fs, &plain, 0, &[7; LEN]).await;
        let (node, file) = make_file(&setup.fs, setup.dir, "file").await;
        let share = || setup.fs.writes().copy_range((source, 0), (&file, 0), LEN as u64, false);
        assert_eq!(share().await, Err(Errno::ENOSPC));
        assert_eq!(setup.committed_in(node, 1).await, 0);
        setup.fail(&[1], None);
        assert_eq!(share().await, Ok(LEN as u64));
        assert_eq!(setup.committed_in(node, 1).await, 1);
    });
}

#[test]
fn whole_file_gets_its_name_only_with_a_second_copy() {
    run_paused(async {
        for len in [LEN, 2 << 20] {
            let setup = Setup::new(Durability::Call).await;
            let (parent, name) = (setup.fs.attrs().attr(setup.dir).await.unwrap(), Bytes::from("whole"));
            let publish = async || {
                let entry = NewEntry {
                    node: NewNode::File,
                    mode: 0o644,
                    umask: 0,
                    uid: 0,
                    gid: 0,
                };
                let mut file = setup.fs.writes().unpublished(setup.dir, entry).unwrap();
                file.write_at(0, &vec![7; len]).await.unwrap();
                file.publish((&parent, &name), Condition::Always, &FinalAttributes::default())
                    .await
            };
            setup.fail(&[1, 2], Some(Fault::Full));
            assert_eq!(publish().await, Err(Errno::ENOSPC));
            assert_eq!(
                setup.observer.names().lookup(setup.dir, &name).await.err(),
                Some(Errno::ENOENT)
            );
            setup.fail(&[2], None);
            let node = publish().await.unwrap().node();
            assert_eq!(setup.committed_in(node, 2).await, 1);
        }
    });
}

#[test]
fn blob_from_the_only_other_region_is_copied_into_the_own_bucket() {
    run_paused(async {
        let setup = Setup::new(Durability::Call).await;
        let (node, file) = make_file(&setup.fs, setup.dir, "file").await;
        let policy = |sync| InodePolicy {
            regions: vec![0, 1],
            sync,
            skips_volume: false,
        };
        setup.fs.writes().set_inode_policy(node, &policy(0)).await.unwrap();
        setup.fail(&[0], Some(Fault::Deny));
        write(&setup.fs, &file, 0, &[7; LEN]).await;
        setup.fs.writes().flush(&file).await.unwrap();
        setup.fs.writes().set_inode_policy(node, &policy(1)).await.unwrap();

        setup.fail(&[0], None);
        setup.observer.writes().copy_whole_file(node).await.unwrap();
        assert_eq!(setup.committed_in(node, 0).await, 1);
    });
}
