use std::sync::Arc;
use std::time::{Duration, Instant};

use metadata::wire::op::{Change, FsOp, NewNode, WriteAt};
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::{BlobId, BlobRange, BlobRef, NodeRef};
use multicast::ids::GroupId;
use parking_lot::Mutex;
use partition_replica::{BlobDeleter, CollectorTimes, Deleted};
use test_tier::HANG;

use crate::client::{Client, ROOT};
use crate::cluster::{Cluster, wait_until};

#[derive(Default)]
struct Bucket {
    deleted: Mutex<Vec<BlobId>>,
    /// It keeps these whatever it is told.
    kept: Vec<BlobId>,
}

impl BlobDeleter for Bucket {
    fn delete(&self, _: GroupId, blobs: &[BlobId]) -> Deleted {
        let (kept, gone): (Vec<BlobId>, Vec<BlobId>) = blobs.iter().partition(|blob| self.kept.contains(blob));
        self.deleted.lock().extend(&gone);
        let problem = (!kept.is_empty()).then(|| "the bucket keeps some".to_owned());
        Deleted {
            gone,
            problem,
            again: false,
        }
    }
}

fn write_blob(cluster: &Cluster, client: &mut Client, node: NodeRef, blob: BlobId) {
    let source = BlobRange::from(BlobRef::new(blob, 10_000, 1));
    let changes = vec![Change::Blob {
        offset: 0,
        len: 10_000,
        source,
        fresh: true,
    }];
    let op = FsOp::Write {
        node,
        at: WriteAt::Offsets,
        changes,
        size_min: 0,
        mtime: None,
        kill_privileges: false,
    };
    assert!(client.update(cluster, &op).is_ok());
}

#[test]
fn blobs_are_deleted_once_nothing_refers_to_them_and_then_forgotten() {
    let cluster = Cluster::start_steady();
    let mut client = Client::open(&cluster, 1);
    let bucket = Arc::new(Bucket::default());
    let times = CollectorTimes {
        lag_max: HANG,
        interval: Duration::from_millis(100),
        grace: Duration::from_millis(300),
        blobs_per_second: 100,
    };
    for node in 1..=3 {
        cluster.node(node).collect(bucket.clone(), times).unwrap();
    }
    let file = client.create(&cluster, ROOT, "a", NewNode::File, GroupId::GLOBAL);
    let blob = |sequence| BlobId {
        origin: 0,
        writer: 1,
        sequence,
    };
    write_blob(&cluster, &mut client, file, blob(1));
    write_blob(&cluster, &mut client, file, blob(2));
    wait_until("the overwritten blob is deleted", || !bucket.deleted.lock().is_empty());
    wait_until("the blob has left the garbage list on all nodes", || {
        (1..=3).all(|node| {
            let list = client.read(&cluster, node, GroupId::GLOBAL, ReadOp::Garbage { limit: 10 });
            matches!(list, Ok(ReadAnswer::Garbage(blobs)) if blobs.is_empty())
        })
    });
    assert_eq!(*bucket.deleted.lock(), [blob(1)]);
    wait_until("the status reports the deletion", || {
        (1..=3).any(|node| {
            cluster
                .node(node)
                .status()
                .collector
                .is_some_and(|status| status.collected == 1)
        })
    });
    // A session of the collector's own must not outlive its round, or an unlinked file would wait for it.
    wait_until("only the client's session is left", || {
        cluster
            .statuses(GroupId::GLOBAL)
            .values()
            .all(|status| status.sessions == 1)
    });
    cluster.check_digests();
}

#[test]
fn blobs_that_a_bucket_keeps_do_not_hold_up_others() {
    let cluster = Cluster::start_steady();
    let mut client = Client::open(&cluster, 1);
    let blob = |sequence| BlobId {
        origin: 0,
        writer: 1,
        sequence,
    };
    // More than are deleted at once, and before all others.
    let count = 600;
    let kept: Vec<BlobId> = (1..=count).map(blob).collect();
    let bucket = Arc::new(Bucket {
        kept,
        ..Bucket::default()
    });
    let times = CollectorTimes {
        lag_max: HANG,
        interval: Duration::from_millis(100),
        grace: Duration::from_millis(300),
        blobs_per_second: 100_000,
    };
    let file = client.create(&cluster, ROOT, "a", NewNode::File, GroupId::GLOBAL);
    for sequence in 1..=count + 2 {
        write_blob(&cluster, &mut client, file, blob(sequence));
    }
    for node in 1..=3 {
        cluster.node(node).collect(bucket.clone(), times).unwrap();
    }
    wait_until("the one that may go is deleted", || {
        *bucket.deleted.lock() == [blob(count + 1)]
    });
}

/// Two files share a blob. One leaves the group and the other drops the blob; then the first returns and drops it too.
/// So the blob is in the garbage list at every round.
#[test]
fn a_blob_that_becomes_garbage_again_between_two_rounds_gets_a_new_grace_period() {
    let cluster = Cluster::start_steady();
    let mut client = Client::open(&cluster, 1);
    let bucket = Arc::new(Bucket::default());
    let (interval, grace) = (Duration::from_secs(1), Duration::from_secs(6));
    let times = CollectorTimes {
        interval,
        grace,
        ..CollectorTimes::default()
    };
    for node in 1..=3 {
        cluster.node(node).collect(bucket.clone(), times).unwrap();
    }
    let (here, there) = (
        client.placed_directory(&cluster, 1),
        client.placed_directory(&cluster, 2),
    );
    let file = client.create(&cluster, here, "a", NewNode::File, here.home);
    let blob = |sequence| BlobId {
        origin: 0,
        writer: 1,
        sequence,
    };
    write_blob(&cluster, &mut client, file, blob(1));
    let twin = client.create(&cluster, here, "b", NewNode::File, here.home);
    write_blob(&cluster, &mut client, twin, blob(1));
    client.rename(&cluster, (here, "a"), file, (there, "a")).unwrap();
    write_blob(&cluster, &mut client, twin, blob(3));
    std::thread::sleep(grace / 2 + interval / 2);
    let returned = Instant::now();
    client
        .rename(
            &cluster,
            (there, "a"),
            NodeRef {
                home: there.home,
                ..file
            },
            (here, "a"),
        )
        .unwrap();
    write_blob(&cluster, &mut client, file, blob(2));
    wait_until("the blob is deleted", || !bucket.deleted.lock().is_empty());
    assert!(returned.elapsed() >= grace, "deleted after {:?}", returned.elapsed());
}

/// Each batch takes round trips to all groups and buckets, so a backlog cannot wait for them one by one.
#[test]
fn backlog_is_deleted_in_concurrent_batches() {
    struct Meeting(std::sync::Barrier, Bucket);
    impl BlobDeleter for Meeting {
        fn delete(&self, group: GroupId, blobs: &[BlobId]) -> Deleted {
            self.0.wait();
            self.1.delete(group, blobs)
        }
    }
    let cluster = Cluster::start_steady();
    let mut client = Client::open(&cluster, 1);
    let file = client.create(&cluster, ROOT, "a", NewNode::File, GroupId::GLOBAL);
    (0..=600).for_each(|sequence| {
        write_blob(
            &cluster,
            &mut client,
            file,
            BlobId {
                origin: 0,
                writer: 1,
                sequence,
            },
        )
    });
    let bucket = Arc::new(Meeting(std::sync::Barrier::new(3), Bucket::default()));
    let (interval, grace) = (Duration::from_secs(1), Duration::from_millis(300));
    let times = CollectorTimes {
        interval,
        grace,
        blobs_per_second: 3000,
        ..CollectorTimes::default()
    };
    for node in 1..=3 {
        cluster.node(node).collect(bucket.clone(), times).unwrap();
    }
    wait_until("all three batches are logged", || {
        (1..=3).any(|node| {
            cluster
                .node(node)
                .status()
                .collector
                .is_some_and(|status| status.collected == 600)
        })
    });
    assert_eq!(bucket.1.deleted.lock().len(), 600);
}
