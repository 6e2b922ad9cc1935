//! Discards the replicas that a force has left behind with nothing to save, so that the planner can use their nodes
//! again. [`admin::region::old_replicas`] decides which those are.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::operator::Operator;
use admin::region::old_replicas::Discarder;
use cluster::config::Cluster;
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::connect::{ClientOptions, with_client};
use metadata::wire::operate::Directory;
use multicast::ids::ReplicaId;
use tokio::time::Instant;

use crate::DEADLINE;

/// The pause between two looks at the nodes' replicas, after a node has answered again or a group's members have changed.
const BUSY_INTERVAL: Duration = Duration::from_secs(5);
/// That holds for this long, in which a replica hears of the force. Later the looks are this far apart.
const SETTLING: Duration = Duration::from_mins(2);

/// The planner's watch over old replicas.
#[derive(Default)]
pub(crate) struct OldReplicas {
    discarder: Discarder,
    last_look: Option<Instant>,
    /// The nodes that have answered last, each with the sum of the versions of the memberships that it knows.
    versions: BTreeMap<ReplicaId, u64>,
    last_change: Option<Instant>,
}

impl OldReplicas {
    /// Whether [`tend`](Self::tend) is due, given the nodes' `answers`. Their statuses cost more, and only those show
    /// whether a force has left replicas behind.
    pub(crate) fn is_due(&mut self, answers: &BTreeMap<ReplicaId, Directory>) -> bool {
        let mut versions = BTreeMap::new();
        let mut was_forced = false;
        for (node, directory) in answers {
            let sum = versions.entry(*node).or_insert(0_u64);
            for report in &directory.groups {
                *sum = sum.wrapping_add(report.members.version);
                was_forced |= report.members.follows_force();
            }
        }
        if versions != self.versions {
            self.versions = versions;
            self.last_change = Some(Instant::now());
        }

        let is_settled = self.last_change.is_none_or(|change| change.elapsed() > SETTLING);
        let interval = if is_settled { SETTLING } else { BUSY_INTERVAL };
        was_forced && self.last_look.is_none_or(|last| last.elapsed() >= interval)
    }

    /// Looks at the replicas through `observer`, and acts with the rights of `options` if it must.
    pub(crate) async fn tend(&mut self, cluster: &Cluster, observer: &Client, options: &ClientOptions) {
        let observing = Operator {
            cluster,
            client: observer,
            timeout: DEADLINE,
            progress: &Progress::default(),
        };

        if self.discarder.has_work(cluster, &observing.statuses().await) {
            let discarding = with_client(cluster, options, async |client| {
                self.discarder.run(&Operator { client, ..observing }).await
            });
            if let Err(failure) = discarding.await {
                tracing::warn!(
                    problem = failure.message(),
                    "cannot examine the old replicas; trying again later"
                );
            }
        }
        self.last_look = Some(Instant::now());
    }
}
