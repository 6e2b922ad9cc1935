//! A node whose clock is wrong.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use metadata::wire::op::{FsOp, NewNode};
use metadata::wire::outcome::Done;
use multicast::ids::{GroupId, ReplicaId};
use partition_replica::Limits;

use crate::client::{Client, ROOT};
use crate::cluster::{Cluster, timeouts, wait_until};

const MONTH: Duration = Duration::from_secs(30 * 86_400);

/// Node 1 is the preferred primary of the global group, and the only voter of group 1.
#[test]
fn wrong_clock_of_a_primary_or_an_only_voter_is_reported_and_enters_no_log() {
    let limits = Limits {
        state_memory_bytes: 16 << 20,
        log_segment_bytes: 24 << 20,
        ..Limits::default()
    };
    let cluster = Cluster::stopped(timeouts(), limits, 0);
    let start = |node, wall: &dyn Fn() -> SystemTime| {
        let mut config = cluster.config(node);
        config.groups[1].voters = vec![ReplicaId(1)];
        cluster.start_at(node, config, wall);
    };
    start(2, &SystemTime::now);
    start(3, &SystemTime::now);
    for (session, is_ahead) in [(1, true), (2, false)] {
        start(1, &|| {
            if is_ahead {
                SystemTime::now() + MONTH
            } else {
                SystemTime::now() - MONTH
            }
        });
        let skew_days = |node| (cluster.node(node).status().clock.ahead_of_cluster_ms as f64 / 86_400_000.0).round();
        let expected = [if is_ahead { 30.0 } else { -30.0 }, 0.0, 0.0];
        wait_until("the wrong clock is reported, and no other", || {
            [1, 2, 3].map(skew_days) == expected
        });
        let mut client = Client::open(&cluster, session);
        for home in [1, 0, 2].map(GroupId) {
            let (name, node) = (
                format!("{session}-{home}").into(),
                NewNode::Directory { placement: Some(home) },
            );
            let create = FsOp::Create {
                parent: ROOT,
                name,
                node,
                mode: 0o755,
                uid: 0,
                gid: 0,
                home,
            };
            let outcome = client.update(&cluster, &create);
            assert!(matches!(outcome, Ok(Done::Node { .. })), "{outcome:?}");
        }
        // Only group 1 logs this, so no other group's clock lends it a time.
        let before = SystemTime::now();
        Client::connected_nowhere(&cluster, 10 + session).open_session(&cluster, GroupId(1));
        let time = |group| UNIX_EPOCH + Duration::from_nanos(cluster.statuses(GroupId(group))[&1].time_ns);
        assert!((0..3).all(|group| time(group) < SystemTime::now() + Duration::from_secs(11)));
        // The message delay makes other clocks seem earlier, so allow for a busy machine.
        wait_until("the time of group 1 moves on", || {
            Client::connected_nowhere(&cluster, 10 + session).open_session(&cluster, GroupId(1));
            time(1) > before + Duration::from_millis(100)
        });
        cluster.shut_down(1);
    }
}
