//! A file system with `durability=fsync` beside one without.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use datastore::faulty::{Fault, Faults, Operation};
use metadata::wire::op::{NewNode, RenameMode};
use metadata::wire::types::NodeRef;
use multicast::ids::GroupId;

use super::*;
use crate::config::Durability;
use crate::fs::tests::{ROOT, make, make_file, node, run_paused, with_faulty_bucket, write};
use crate::fs::{Fs, asked_by};
use crate::testing::MemCluster;

const DIRECTORY: NewNode = NewNode::Directory { placement: None };

struct Pair {
    cluster: Arc<MemCluster>,
    journaling: Arc<Fs>,
    plain: Arc<Fs>,
    _folder: tempfile::TempDir,
}

async fn pair() -> Pair {
    let (cluster, folder) = (MemCluster::new(2), tempfile::tempdir().unwrap());
    let plain = cluster.fs(folder.path()).await;
    *cluster.durability.lock() = Durability::Fsync;
    Pair {
        journaling: cluster.fs(folder.path()).await,
        plain,
        cluster,
        _folder: folder,
    }
}

/// The journaling file system has a bucket of its own, which fails when told to.
async fn pair_with_faults() -> (Pair, Faults) {
    let pair = pair().await;
    let (journaling, faults) = with_faulty_bucket(&pair.cluster, &pair._folder.path().join("faulty"));
    (Pair { journaling, ..pair }, faults)
}

impl Pair {
    /// Creates, writes and closes a file that is too long to be inline.
    async fn write_blob(&self, name: &'static str) -> FsResult<NodeRef> {
        let (new, file) = make_file(&self.journaling, ROOT, name).await;
        write(&self.journaling, &file, 0, &[7; 50_000]).await;
        let closed = self.journaling.writes().flush(&file).await;
        self.journaling.close_handle(new.ino);
        closed.map(|()| new)
    }

    async fn committed_size(&self, name: &'static str) -> Option<u64> {
        self.plain
            .names()
            .lookup(ROOT, &name.into())
            .await
            .ok()
            .map(|attr| attr.size)
    }

    async fn is_committed(&self, dir: NodeRef, name: &'static str) -> bool {
        self.plain.names().lookup(dir, &name.into()).await.is_ok()
    }

    /// No batch gets an answer until the journal is given up.
    async fn lose_journal(&self) {
        self.cluster.cut.store(true, std::sync::atomic::Ordering::Relaxed);
        assert_eq!(self.journaling.writes().sync_journals(None).await, Err(Errno::EIO));
        self.cluster.cut.store(false, std::sync::atomic::Ordering::Relaxed);
    }
}

#[test]
fn fsync_of_a_clean_file_without_a_data_policy_needs_no_request_even_if_nothing_is_cached() {
    run_paused(async {
        let pair = pair().await;
        let fs = &pair.plain;
        let (new, file) = make_file(fs, ROOT, "clean").await;
        write(fs, &file, 0, b"text").await;
        fs.writes().sync_file(&file, ErrorRecipient::mount()).await.unwrap();
        fs.volume
            .cache()
            .forget(new.home, [metadata::wire::footprint::key_inode(new.ino)]);
        pair.cluster.trips();
        assert!(!fs.writes().needs_sync(&file));
        fs.writes().sync_file(&file, ErrorRecipient::mount()).await.unwrap();
        assert_eq!(pair.cluster.trips(), [""; 0]);
    });
}

#[test]
fn a_new_tree_is_seen_at_once_and_committed_in_batches() {
    run_paused(async {
        let pair = pair().await;
        let fs = &pair.journaling;
        let dir = node(&make(fs, ROOT, "d", DIRECTORY).await);
        for number in 0..100 {
            let (new, file) = make_file(fs, dir, "tmp").await;
            write(fs, &file, 0, format!("file {number}").as_bytes()).await;
            fs.writes().flush(&file).await.unwrap();
            fs.close_handle(new.ino);
            fs.names()
                .rename(
                    (dir, &"tmp".into()),
                    (dir, &number.to_string().into()),
                    RenameMode::Replace,
                )
                .await
                .unwrap();
        }
        let shown = fs.names().lookup(dir, &"99".into()).await.unwrap();
        assert_eq!(fs.reads().read(node(&shown), 0, 100).await.unwrap(), "file 99");
        assert_eq!(fs.names().list(dir).await.unwrap().len(), 100);
        fs.writes().sync_dir(dir.ino).await.unwrap();
        let trips = pair.cluster.trips();
        assert!(
            trips
                .iter()
                .all(|trip| trip.starts_with("Batch") || trip.starts_with("GetAttr")),
            "{trips:?}"
        );
        assert_eq!(pair.plain.names().lookup(dir, &"99".into()).await.unwrap(), shown);
        assert_eq!(pair.plain.reads().read(node(&shown), 0, 100).await.unwrap(), "file 99");
    });
}

#[test]
fn another_mount_gets_a_leased_directory_with_all_that_was_answered_there() {
    run_paused(async {
        let pair = pair().await;
        make(&pair.journaling, ROOT, "lock", DIRECTORY).await;
        let entry = crate::fs::NewEntry {
            node: DIRECTORY,
            mode: 0o755,
            umask: 0,
            uid: 0,
            gid: 0,
        };
        let second = pair.plain.names().create(ROOT, &"lock".into(), &entry).await.unwrap();
        assert!(matches!(second, crate::fs::CreateOutcome::Taken(_)), "{second:?}");
        make(&pair.plain, ROOT, "theirs", NewNode::File).await;
        assert!(pair.journaling.names().lookup(ROOT, &"theirs".into()).await.is_ok());
        make(&pair.journaling, ROOT, "shared", NewNode::File).await;
        assert!(
            pair.is_committed(ROOT, "shared").await,
            "a contested directory is not leased again"
        );
    });
}

#[test]
fn a_change_in_another_group_follows_the_entries_before_it() {
    run_paused(async {
        let pair = pair().await;
        let far = node(
            &make(
                &pair.plain,
                ROOT,
                "far",
                NewNode::Directory {
                    placement: Some(GroupId(1)),
                },
            )
            .await,
        );
        let fs = &pair.journaling;
        make(fs, far, "first", NewNode::File).await;
        make(fs, ROOT, "cause", NewNode::File).await;
        assert!(pair.is_committed(far, "first").await);
        make(fs, far, "effect", NewNode::File).await;
        assert!(pair.is_committed(ROOT, "cause").await);
        fs.names()
            .rename((far, &"effect".into()), (ROOT, &"moved".into()), RenameMode::Replace)
            .await
            .unwrap();
        assert!(
            pair.is_committed(ROOT, "moved").await,
            "an update of two groups is never answered early"
        );
    });
}

#[test]
fn a_loss_is_told_to_every_handle_to_the_directory_and_to_its_origin() {
    run_paused(asked_by(std::process::id(), async {
        let pair = pair().await;
        let fs = &pair.journaling;
        let (kept, _) = make_file(fs, ROOT, "kept").await;
        fs.close_handle(kept.ino);
        fs.writes().sync_dir(ROOT.ino).await.unwrap();
        let (_, file) = make_file(fs, ROOT, "lost").await;
        fs.names().remove(ROOT, &"kept".into(), false).await.unwrap();
        pair.lose_journal().await;

        let (next, later) = (fs.next_handle(), fs.next_handle().load(Ordering::Relaxed));
        for (handle, told) in [(1, Err(Errno::EIO)), (2, Err(Errno::EIO)), (1, Ok(())), (later, Ok(()))] {
            assert_eq!(
                fs.writes()
                    .sync_file(
                        &file,
                        ErrorRecipient {
                            handle,
                            next: next.clone()
                        }
                    )
                    .await,
                told
            );
        }
        assert_eq!(fs.writes().sync_dir(ROOT.ino).await, Err(Errno::EIO));
        assert_eq!(fs.writes().sync_dir(ROOT.ino).await, Ok(()));
        assert_eq!(fs.names().lookup(ROOT, &"lost".into()).await, Err(Errno::ENOENT));
        assert!(!fs.names().is_gone(kept.ino));
        assert_eq!(fs.names().remove(ROOT, &"kept".into(), false).await, Err(Errno::EIO));
        assert_eq!(fs.names().remove(ROOT, &"kept".into(), false).await, Ok(()));
    }));
}

#[test]
fn fsync_of_a_file_commits_its_name() {
    run_paused(async {
        let pair = pair().await;
        let (_, file) = make_file(&pair.journaling, ROOT, "synced").await;
        assert!(pair.journaling.writes.journaling.as_ref().unwrap().holds(ROOT));
        assert!(!pair.is_committed(ROOT, "synced").await);
        pair.journaling
            .writes()
            .sync_file(&file, ErrorRecipient::mount())
            .await
            .unwrap();
        assert!(pair.is_committed(ROOT, "synced").await);
    });
}

#[test]
fn the_number_of_a_lost_file_is_never_given_to_another() {
    run_paused(async {
        let pair = pair().await;
        let (lost, _still_open) = make_file(&pair.journaling, ROOT, "lost").await;
        pair.lose_journal().await;
        assert!(make(&pair.journaling, ROOT, "next", NewNode::File).await.ino > lost.ino);
    });
}

#[test]
fn a_loss_stops_every_waiting_call_of_its_origin_and_its_next_write() {
    run_paused(asked_by(std::process::id(), async {
        let pair = pair().await;
        let fs = &pair.journaling;
        let far = node(
            &make(
                &pair.plain,
                ROOT,
                "far",
                NewNode::Directory {
                    placement: Some(GroupId(1)),
                },
            )
            .await,
        );
        for name in ["one", "two", "manifest"] {
            make(&pair.plain, far, name, NewNode::File).await;
            fs.names().lookup(far, &name.into()).await.unwrap();
        }
        let manifest = node(&fs.names().lookup(far, &"manifest".into()).await.unwrap());
        make(fs, ROOT, "compressed", NewNode::File).await;
        let remove = async |name: &'static str| fs.names().remove(far, &name.into(), false).await;
        let (one, two, ()) = tokio::join!(remove("one"), remove("two"), pair.lose_journal());
        assert_eq!([one, two], [Err(Errno::EIO); 2]);

        make(fs, ROOT, "copied", NewNode::File).await;
        pair.lose_journal().await;
        fs.table.open(manifest.ino, manifest.kind, manifest.home);
        let file = fs.table.file(manifest.ino).unwrap();
        write(fs, &file, 0, b"copied").await;
        assert_eq!(
            fs.writes().flush_for(&file, ErrorRecipient::mount()).await,
            Err(Errno::EIO)
        );
        fs.writes().write_back(&file).await.unwrap();
        assert_eq!(pair.plain.attrs().attr(manifest).await.unwrap().size, 0);
    }));
}

#[test]
fn close_does_not_wait_for_the_upload_and_no_group_hears_of_the_data_before_it_ends() {
    run_paused(async {
        let (pair, faults) = pair_with_faults().await;
        let fs = &pair.journaling;
        make(fs, ROOT, "lease", NewNode::File).await;
        faults.always(Operation::Put, Some(Fault::Delay(Duration::from_millis(200))));
        let file = pair.write_blob("first").await.unwrap();
        pair.write_blob("second").await.unwrap();
        let uploader = &fs.blobs.as_ref().unwrap().uploader;
        assert_eq!(uploader.status().pending, 2);
        assert_eq!(fs.reads().read(file, 49_998, 10).await.unwrap(), [7, 7][..]);

        let watch = async {
            while pair.committed_size("second").await != Some(50_000) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            assert_eq!(uploader.status().pending, 0);
        };
        assert_eq!(tokio::join!(fs.writes().sync_journals(None), watch).0, Ok(()));
    });
}

#[test]
fn a_failed_upload_loses_what_follows_it_and_later_files_hear_of_the_bucket_at_close() {
    run_paused(async {
        let (pair, faults) = pair_with_faults().await;
        let fs = &pair.journaling;
        pair.write_blob("original").await.unwrap();
        fs.writes().sync_journals(None).await.unwrap();
        faults.next(Operation::Put, [Some(Fault::Hang)]);
        faults.always(Operation::Put, Some(Fault::Deny));
        pair.write_blob("compressed").await.unwrap();
        fs.names().remove(ROOT, &"original".into(), false).await.unwrap();
        assert_eq!(fs.writes().sync_journals(None).await, Err(Errno::EIO));
        assert_eq!(pair.committed_size("compressed").await, Some(0));
        assert_eq!(pair.committed_size("original").await, Some(50_000));
        assert_eq!(pair.write_blob("next").await, Err(Errno::EIO));

        faults.heal();
        pair.write_blob("again").await.unwrap();
        fs.writes().sync_journals(None).await.unwrap();
        assert_eq!(pair.committed_size("again").await, Some(50_000));
    });
}

#[test]
fn a_full_bucket_refuses_later_changes_and_gets_what_was_closed_when_it_has_room() {
    run_paused(async {
        let (pair, faults) = pair_with_faults().await;
        let fs = &pair.journaling;
        pair.write_blob("original").await.unwrap();
        fs.writes().sync_journals(None).await.unwrap();
        faults.always(Operation::Put, Some(Fault::Full));
        let compressed = pair.write_blob("compressed").await.unwrap();
        fs.names().remove(ROOT, &"original".into(), false).await.unwrap();
        // The store is restarted with a larger disk.
        for fault in [Fault::Full, Fault::Deny] {
            faults.always(Operation::Put, Some(fault));
            assert_eq!(fs.writes().sync_journals(None).await, Err(Errno::ENOSPC));
            assert_eq!(
                fs.names().remove(ROOT, &"compressed".into(), false).await,
                Err(Errno::ENOSPC)
            );
        }
        assert_eq!(fs.reads().read(compressed, 49_998, 10).await.unwrap(), [7, 7][..]);
        assert_eq!(pair.committed_size("original").await, Some(50_000));
        let release = metadata::wire::op::FsOp::ReleaseOrphans {
            home: ROOT.home,
            inodes: Vec::new(),
        };
        assert!(
            fs.volume.update(release).await.is_ok(),
            "other mounts' removals would free nothing"
        );

        faults.heal();
        while pair.committed_size("original").await.is_some() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_eq!(pair.committed_size("compressed").await, Some(50_000));
        assert_eq!(fs.writes().sync_journals(None).await, Ok(()));
    });
}
