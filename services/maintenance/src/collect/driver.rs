//! Makes the requests of a [`Decision`] through a client, one at a time.
//!
//! A decision is the garbage collector's state machine that finds out which blobs no group refers to. It does no I/O
//! itself, and its *verdict* says what may be deleted.

use std::collections::BTreeSet;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::{Client, connect};
use maintenance_core::{Answer, ClusterView, Decision, Request, Step, Verdict};
use metadata::wire::op::FsOp;
use metadata::wire::read::{ReadAnswer, ReadOp};
use multicast::ids::GroupId;
use partition_replica::status::{GroupStatus, ReplicaRole};
use tokio::time::timeout;

use super::STATUS_TIMEOUT;

/// The part of the configuration that a decision depends on.
pub(super) fn view(cluster: &Cluster) -> ClusterView {
    ClusterView {
        groups: cluster.groups.iter().map(|group| group.id).collect(),
        deleted_groups: cluster.deleted_groups.iter().copied().collect(),
        epoch: cluster.epoch,
        has_lost_region: super::pause(cluster).is_some(),
    }
}

/// Drives `decision` to its verdict, or to the first request that fails.
pub(super) async fn decide(mut decision: Decision<'_>, client: &Client, cluster: &Cluster) -> Result<Verdict> {
    loop {
        match decision.step() {
            Step::Ask(request) => decision.answer(serve(request, client, cluster).await?),
            Step::Done(verdict) => return Ok(verdict),
        }
    }
}

async fn serve(request: Request, client: &Client, cluster: &Cluster) -> Result<Answer> {
    let unexpected = |group, answer: &dyn std::fmt::Debug| {
        Failure::new(
            ErrorKind::Other,
            format!("group {group} sent the collector an unexpected reply: {answer:?}"),
        )
    };
    match request {
        Request::Groups => Ok(Answer::Groups(reported_groups(client, cluster).await)),
        Request::Usage { group, blobs } => {
            match client
                .query(group, ReadOp::BlobsInUse { blobs })
                .await
                .map_err(connect::client_failure)?
            {
                Ok(ReadAnswer::BlobsInUse { used, garbage, moves }) => Ok(Answer::Usage { used, garbage, moves }),
                other => Err(unexpected(group, &other)),
            }
        }
        Request::Log { group, blobs } => {
            match client
                .update(FsOp::Collected { home: group, blobs })
                .await
                .map_err(connect::client_failure)?
            {
                Ok(_) => Ok(Answer::Logged),
                Err(error) => Err(unexpected(group, &error)),
            }
        }
        Request::Clock => Ok(Answer::Clock(client.clock().iter().map(|(group, _)| group).collect())),
        Request::Quiet => Ok(Answer::Quiet(quiet_groups(client, cluster).await)),
    }
}

/// The groups that any node knows. Nodes that fail or do not answer in time are skipped.
async fn reported_groups(client: &Client, cluster: &Cluster) -> BTreeSet<GroupId> {
    let asked = cluster
        .nodes
        .iter()
        .map(|node| timeout(STATUS_TIMEOUT, client.node_directory(node.id)));
    let reported = futures::future::join_all(asked).await.into_iter().flatten().flatten();
    reported
        .flat_map(|directory| directory.groups)
        .map(|known| known.group)
        .collect()
}

/// The groups whose primary has applied all that this client has seen, and has no unfinished update. No move of a file
/// is under way in such a group.
async fn quiet_groups(client: &Client, cluster: &Cluster) -> BTreeSet<GroupId> {
    let clock = client.clock();
    let statuses = crate::ownership::statuses(client, cluster).await.into_iter();
    let is_quiet = |replica: &GroupStatus| {
        let has_caught_up = replica.applied_index >= clock.index(GroupId(replica.group)).0;
        replica.role == ReplicaRole::Primary && has_caught_up && replica.unfinished.is_empty()
    };
    let quiet = statuses
        .flat_map(|status| status.groups)
        .filter(is_quiet)
        .map(|replica| GroupId(replica.group));
    quiet.collect()
}
