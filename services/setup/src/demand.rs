//! Tells the planner which groups a region with `follow = "auto"` (a *selective* region) needs a learner of.
//!
//! Such a region needs the groups that it reads steadily, and all groups if a promise makes writers wait for it.
//! Clients report their reads to a node of their region. This file polls the nodes' counters, and reads the promises
//! from the registry in `global`.

use std::collections::BTreeMap;
use std::time::Duration;

use admin::operator::Operator;
use cluster::config::Cluster;
use cluster::progress::Progress;
use fs_client::{Client, GroupId};
use maintenance::registry::is_running;
use maintenance_core::layout::{Demand, Readers, View, awaited_regions};
use multicast::ids::ReplicaId;
use tokio::time::timeout;

/// How often the nodes' counters of reads are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(8);
const REGISTRY_TIMEOUT: Duration = Duration::from_secs(2);

/// What a server remembers of the reads for as long as it leads.
#[derive(Default)]
pub(crate) struct DemandPoll {
    /// The history of reads, from which the demand follows.
    readers: Option<Readers>,
    /// Each node's total reads at the last poll, by group.
    counters: BTreeMap<ReplicaId, BTreeMap<u16, u64>>,
    /// When the next poll is due, as time since the autopilot started.
    next_poll: Duration,
}

impl DemandPoll {
    /// Fills in [`View::demand`]. If the promises cannot be read, it stays empty, so that no learner is dropped.
    pub(crate) async fn complete(
        &mut self,
        view: &mut View,
        client: &Client,
        cluster: &Cluster,
        own: ReplicaId,
        now: Duration,
    ) {
        if view.selective.is_empty() {
            *self = DemandPoll::default();
            return;
        }
        let Ok(Ok(registry)) = timeout(REGISTRY_TIMEOUT, client.registry_at(own)).await else {
            tracing::warn!(
                "cannot read the promises from group global, so learners do not follow reads; see `globalfs status`"
            );
            return;
        };
        let awaited = awaited_regions(&registry);

        // No learner is dropped while a command runs: it may have counted on that replica, and be about to record its
        // promise.
        let may_drop = !registry.commands().any(is_running);

        let mut reads = BTreeMap::new();
        if now >= self.next_poll {
            self.next_poll = now + POLL_INTERVAL;
            reads = self.new_reads(client, cluster).await;
        }

        let readers = self
            .readers
            .get_or_insert_with(|| Readers::new(cluster.timeouts.unfollow.as_millis() as u64));
        for (&id, group) in &view.groups {
            for &region in &view.selective {
                let is_here = |server| view.servers.get(server).is_some_and(|known| known.region == region);
                let has_replica = group.replicas.keys().any(is_here);
                let count = reads.get(&(id, region)).copied().unwrap_or(0);

                let demand = match readers.observe(id, region, count, has_replica, now.as_millis() as u64) {
                    _ if awaited.contains(&region) => Demand::Steady,
                    Demand::Idle if !may_drop => Demand::Occasional,
                    observed => observed,
                };
                view.demand.insert((id, region), demand);
            }
        }
    }

    /// The reads since the last poll, by group and region.
    async fn new_reads(&mut self, client: &Client, cluster: &Cluster) -> BTreeMap<(GroupId, u16), u64> {
        let operator = Operator {
            cluster,
            client,
            timeout: crate::DEADLINE,
            progress: &Progress::default(),
        };
        let mut reads: BTreeMap<(GroupId, u16), u64> = BTreeMap::new();
        for (node, status) in operator.statuses().await {
            let Some(before) = self.counters.insert(node, status.group_reads.clone()) else {
                continue;
            };
            for (group, total) in status.group_reads {
                // A node's restart resets its counter. Then all of the total is new.
                let new = total
                    .checked_sub(before.get(&group).copied().unwrap_or(0))
                    .unwrap_or(total);
                let sum = reads
                    .entry((GroupId(group), cluster.region_number(&status.region)))
                    .or_default();
                *sum = sum.saturating_add(new);
            }
        }
        reads
    }
}
