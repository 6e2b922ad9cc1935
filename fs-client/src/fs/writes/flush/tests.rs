//! What flushes leave in the bucket.
#![allow(clippy::unwrap_used)]

use datastore::faulty::{Fault, Faults, Operation};
use futures::TryStreamExt;
use metadata::wire::op::{NewNode, SetAttr};
use metadata::wire::types::NodeRef;

use super::*;
use crate::config::Durability;
use crate::fs::tests::{ROOT, make, make_file, run_paused, until, with_faulty_bucket, write};
use crate::fs::{Fs, Write};
use crate::testing::{Fate, MemCluster};

const BLOB: usize = BLOB_BYTES_MAX as usize;

struct Mount {
    cluster: Arc<MemCluster>,
    fs: Arc<Fs>,
    faults: Faults,
    _folder: tempfile::TempDir,
}

fn mount(durability: Durability) -> Mount {
    let (cluster, folder) = (MemCluster::new(1), tempfile::tempdir().unwrap());
    *cluster.durability.lock() = durability;
    let (fs, faults) = with_faulty_bucket(&cluster, folder.path());
    Mount {
        cluster,
        fs,
        faults,
        _folder: folder,
    }
}

impl Mount {
    fn blobs(&self) -> &Blobs {
        self.fs.blobs.as_ref().unwrap()
    }

    /// The number of objects in the bucket, once the mount has deleted what it wants to.
    async fn objects(&self) -> usize {
        self.blobs().uploader.delete_abandoned().await;
        self.blobs()
            .store
            .list(datastore::Region(0), None)
            .try_collect::<Vec<_>>()
            .await
            .map_or(usize::MAX, |all| all.len())
    }

    /// A new file whose first blob is in the bucket, and not flushed.
    async fn uploaded(&self, name: &str) -> (NodeRef, Arc<OpenFile>) {
        let (node, file) = make_file(&self.fs, ROOT, name).await;
        write(&self.fs, &file, 0, &vec![1; BLOB]).await;
        until("the blob is uploaded", async || {
            self.blobs().uploader.status().pending == 0
        })
        .await;
        (node, file)
    }
}

#[test]
fn blobs_that_are_overwritten_truncated_refused_or_given_up_before_their_commit_are_deleted() {
    run_paused(async {
        let mount = mount(Durability::Call);
        let fs = &mount.fs;
        let (node, file) = mount.uploaded("overwritten").await;
        write(fs, &file, 0, &vec![2; BLOB]).await;
        fs.writes().flush(&file).await.unwrap();
        assert_eq!(mount.objects().await, 1);
        assert_eq!(fs.reads().read(node, 5, 2).await.unwrap(), [2, 2][..]);

        let (node, _) = mount.uploaded("truncated").await;
        fs.attrs()
            .set_attr(
                node,
                SetAttr {
                    size: Some(0),
                    ..SetAttr::default()
                },
            )
            .await
            .unwrap();
        assert_eq!(mount.objects().await, 1);

        let (node, file) = mount.uploaded("refused").await;
        fs.names().remove(ROOT, &"refused".into(), false).await.unwrap();
        fs.names().release_orphans(node.home, vec![node.ino]).await;
        assert!(fs.writes().flush(&file).await.is_err());
        assert_eq!(mount.objects().await, 1);

        // Its puts arrive, but none is answered.
        let (node, file) = make_file(fs, ROOT, "failed").await;
        mount.faults.always(Operation::Put, Some(Fault::LoseAnswer));
        mount.faults.always(Operation::Get, Some(Fault::Fail));
        write(fs, &file, 0, &[3; 50_000]).await;
        assert_eq!(fs.writes().flush(&file).await, Err(Errno::EIO));
        mount.faults.heal();
        fs.close_handle(node.ino);
        until("the unused blobs are deleted", async || mount.objects().await == 1).await;
    });
}

#[test]
fn a_blob_stays_while_its_update_is_in_doubt_and_goes_when_that_is_refused() {
    run_paused(async {
        let mount = mount(Durability::Call);
        let fs = &mount.fs;
        let (node, file) = mount.uploaded("late").await;
        mount.cluster.doom([Fate::Late]);
        assert_eq!(fs.writes().flush(&file).await, Err(Errno::ETIMEDOUT));
        fs.close_handle(node.ino);
        assert_eq!(mount.objects().await, 1);
        mount.cluster.deliver_late();
        assert_eq!(fs.reads().read(node, 5, 2).await.unwrap(), [1, 1][..]);

        // The repeated update finds its blob retired, so the data go out under a new name.
        for append in [false, true] {
            let before = mount.objects().await;
            let (node, file) = make_file(fs, ROOT, &format!("repeated-{append}")).await;
            let write = Write {
                offset: 0,
                bytes: &[4; 50_000],
                append,
                kill_privileges: false,
            };
            fs.writes().write_settled(&file, write).await.unwrap();
            mount.cluster.doom([Fate::Late]);
            assert_eq!(fs.writes().flush(&file).await, Err(Errno::ETIMEDOUT));
            let sequence = mount.blobs().sequence.issue() - 1;
            let blobs = vec![BlobId {
                origin: 0,
                writer: fs.volume.session().0,
                sequence,
            }];
            fs.volume
                .update(FsOp::Collected { home: node.home, blobs })
                .await
                .unwrap()
                .unwrap();
            fs.writes().flush(&file).await.unwrap();
            assert_eq!(mount.objects().await, before + 1, "append: {append}");
            assert_eq!(fs.reads().read(node, 49_998, 9).await.unwrap(), [4, 4][..]);
        }
    });
}

#[test]
fn a_mount_that_may_not_delete_writes_on_and_leaves_its_unused_blobs_to_the_sweep() {
    run_paused(async {
        let mount = mount(Durability::Call);
        mount.faults.always(Operation::Delete, Some(Fault::Deny));
        let (_, file) = mount.uploaded("overwritten").await;
        write(&mount.fs, &file, 0, &vec![2; BLOB]).await;
        mount.fs.writes().flush(&file).await.unwrap();
        assert_eq!([mount.objects().await, mount.objects().await], [2, 2]);
        assert_eq!(mount.faults.requests(Operation::Delete), 1, "a denial is not repeated");
    });
}

#[test]
fn the_blobs_of_a_lost_journal_are_deleted_unless_their_batch_may_yet_arrive() {
    // On one thread nothing is sent until the test waits.
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime
        .max_blocking_threads(1)
        .enable_all()
        .start_paused(true)
        .build()
        .unwrap()
        .block_on(async {
            let mount = mount(Durability::Fsync);
            let fs = &mount.fs;
            let close = async |name| {
                let (node, file) = make_file(fs, ROOT, name).await;
                write(fs, &file, 0, &[7; 50_000]).await;
                fs.writes().flush(&file).await.unwrap();
                fs.close_handle(node.ino);
            };
            make(fs, ROOT, "lease", NewNode::File).await;
            mount.faults.next(Operation::Put, [Some(Fault::Deny)]);
            // Uploads end with their writes to the cache. One that failed before its close would be repeated, and succeed.
            let (release, held) = std::sync::mpsc::channel::<()>();
            tokio::task::spawn_blocking(move || held.recv());
            close("denied").await;
            close("behind it").await;
            drop(release);
            assert_eq!(fs.writes().sync_journals(None).await, Err(Errno::EIO));
            until("the unused blobs are deleted", async || mount.objects().await == 0).await;

            let (_, file) = mount.uploaded("unanswered").await;
            // If the cut met the batch with the create, the write behind it would never be sent.
            fs.writes().sync_journals(None).await.unwrap();
            fs.writes().flush(&file).await.unwrap();
            mount.cluster.cut.store(true, Ordering::Relaxed);
            assert_eq!(fs.writes().sync_journals(None).await, Err(Errno::EIO));
            assert_eq!(mount.objects().await, 1);
        });
}

#[test]
fn data_for_which_no_close_has_failed_wait_for_room() {
    run_paused(async {
        let mount = mount(Durability::Call);
        let fs = &mount.fs;
        mount.faults.always(Operation::Put, Some(Fault::Full));
        let (node, file) = make_file(fs, ROOT, "mapped").await;
        write(fs, &file, 0, &[1; 50_000]).await;
        let handle = ErrorRecipient {
            handle: 1,
            ..ErrorRecipient::mount()
        };
        assert_eq!(fs.writes().flush_for(&file, handle).await, Err(Errno::ENOSPC));
        assert_eq!(fs.writes().await_room(&file, Errno::ENOSPC).await, Err(Errno::ENOSPC));

        write(fs, &file, 0, &[2; 100]).await;
        assert_eq!(fs.writes().flush_all().await, Err(Errno::ENOSPC));
        mount.faults.heal();
        fs.writes().await_room(&file, Errno::ENOSPC).await.unwrap();
        fs.close_handle(node.ino);
        assert_eq!(fs.reads().read(node, 99, 2).await.unwrap(), [2, 1][..]);
    });
}
