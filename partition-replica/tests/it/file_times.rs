//! File times after all clocks were wrong.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::types::{NodeRef, TimeNs};
use multicast::ids::GroupId;
use partition_replica::Limits;
use test_tier::HANG;

use crate::client::{Client, ROOT};
use crate::cluster::{Cluster, timeouts, wait_until};

#[test]
fn times_of_new_and_changed_inodes_follow_the_corrected_clocks() {
    let limits = Limits {
        state_memory_bytes: 16 << 20,
        log_segment_bytes: 24 << 20,
        ..Limits::default()
    };
    let cluster = Cluster::stopped(timeouts(), limits, 0);
    let (mut far, mut count) = (None, 0);
    // The last clocks have caught up with the timestamps.
    for (session, days) in (1..).zip([30, 0, 1, 31]) {
        let wall = || SystemTime::now() + Duration::from_secs(days * 86_400);
        (1..=3).for_each(|node| cluster.start_at(node, cluster.config(node), &wall));
        let mut client = Client::open(&cluster, session);
        let mut mkdir = |parent: NodeRef, home| {
            count += 1;
            let (name, node) = (count.to_string().into(), NewNode::Directory { placement: Some(home) });
            let done = client
                .update(
                    &cluster,
                    &FsOp::Create {
                        parent,
                        name,
                        node,
                        mode: 0o755,
                        uid: 0,
                        gid: 0,
                        home,
                    },
                )
                .unwrap();
            let new = done.inodes().next().unwrap();
            let off = wall()
                .duration_since(UNIX_EPOCH)
                .unwrap()
                .abs_diff(Duration::from_nanos(new.mtime.0 as u64));
            assert!(off < HANG, "day {days}: off by {off:?}");
            if parent.home == home {
                let dir = &done.directories()[0];
                assert_eq!((dir.mtime, dir.ctime), (new.mtime, new.mtime), "day {days}");
            }
            (
                NodeRef {
                    ino: new.ino,
                    kind: new.kind,
                    home,
                },
                new.mtime,
            )
        };
        let (_, first) = mkdir(ROOT, ROOT.home);
        assert!(mkdir(ROOT, ROOT.home).1 > first);
        let far = *far.get_or_insert(mkdir(ROOT, GroupId(1)).0);
        wait_until("time moves on", || {
            mkdir(far, far.home).1 > TimeNs(first.0 + 1_500_000_000)
        });
        (1..=3).for_each(|node| cluster.shut_down(node));
    }
}
