//! Discards the replicas that a force has left behind with nothing to save, so that the planner can use their nodes
//! again. [`admin::region::old_replicas`] decides which those are.

use std::time::Duration;

use admin::operator::Operator;
use admin::region::old_replicas::Discarder;
use cluster::config::Cluster;
use cluster::progress::Progress;
use fs_client::Client;
use fs_client::connect::{ClientOptions, with_client};
use tokio::time::Instant;

use crate::DEADLINE;

/// The pause between two looks at the nodes' replicas.
const INTERVAL: Duration = Duration::from_secs(5);

/// The planner's watch over old replicas.
#[derive(Default)]
pub(crate) struct OldReplicas {
    discarder: Discarder,
    last_look: Option<Instant>,
}

impl OldReplicas {
    /// Looks at the replicas through `observer` if that is due, and acts with the rights of `options` if it must.
    pub(crate) async fn tend(&mut self, cluster: &Cluster, observer: &Client, options: &ClientOptions) {
        if self.last_look.is_some_and(|last| last.elapsed() < INTERVAL) {
            return;
        }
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
