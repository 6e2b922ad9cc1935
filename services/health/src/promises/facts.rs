//! Turns the nodes' status reports into the `Facts` against which promises are judged: the health of each region's
//! bucket, and each group's members and pending copies.
//!
//! A promise must never pass for kept on missing evidence. So a replica counts as up only if its own node has reported
//! it, and a bucket counts as sound only on the report of its *warden*, the node that probes and samples it.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use cluster::config::{Cluster, Node, Region};
use fs_client::Client;
use fs_client::connect::members::Members;
use futures::future::join_all;
use maintenance::bucket_watch::probe_of;
use maintenance_core::promise::{BucketHealth, Facts, Fate, GroupFacts, Member, Promise, RegionFacts, bucket};
use metadata::wire::operate::{Operated, Operation};
use metadata::wire::protocol::Reply;
use metadata::wire::registry::{IntentState, Registry};
use metadata::wire::types::TimeNs;
use multicast::ids::{GroupId, ReplicaId};
use partition_replica::status::{MemberStatus, MembershipRole, NodeStatus};
use tokio::time::{sleep, timeout};

use super::Holder;
use crate::status::{self, GroupView, NodeReport};

/// How long `probe_buckets` waits for the nodes' first statuses.
const NODE_TIMEOUT: Duration = Duration::from_millis(1500);
/// How long a node may take to probe all buckets.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between polls of a node whose probes have not finished.
const PROBE_PAUSE: Duration = Duration::from_millis(100);

/// Builds the facts. Without the registry, which records what each bucket should be, all buckets count as unseen.
pub(super) fn observe(cluster: &Cluster, nodes: &[NodeReport<'_>], registry: Option<&Registry>) -> Facts {
    let nanoseconds = |span: Duration| i64::try_from(span.as_nanos()).unwrap_or(i64::MAX);
    let region = |region: &Region| {
        let bucket = registry.map_or(BucketHealth::Unseen, |registry| of_bucket(region, nodes, registry));
        (
            region.number,
            RegionFacts {
                bucket_host: cluster.host_of_bucket(region).number,
                bucket,
            },
        )
    };
    let is_silent = |region: &&Region| {
        nodes
            .iter()
            .all(|node| node.region != region.name || node.answer.is_err())
    };

    Facts {
        now: TimeNs(nanoseconds(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default())),
        lag_max_ns: nanoseconds(cluster.timeouts.lag),
        regions: cluster
            .regions
            .iter()
            .filter(|region| region.is_in_use())
            .map(region)
            .collect(),
        groups: status::views(cluster, nodes)
            .iter()
            .map(|view| (view.group.id, of_group(cluster, nodes, view)))
            .collect(),
        suspensions: cluster.suspensions(),
        silent_regions: cluster
            .regions
            .iter()
            .filter(is_silent)
            .map(|region| region.number)
            .collect(),
    }
}

/// Judges a region's present bucket by a warden's report, preferring a warden in that region.
fn of_bucket(region: &Region, nodes: &[NodeReport<'_>], registry: &Registry) -> BucketHealth {
    let reports = nodes
        .iter()
        .flat_map(|node| &node.answer)
        .flat_map(|status| &status.observations.buckets);
    let current = reports
        .filter(|report| report.region == region.name && report.generation as usize == region.history.replaced.len());
    let report = current
        .filter(|report| report.is_warden)
        .max_by_key(|report| report.is_own);
    bucket::health(registry.bucket(region.number), report.map(probe_of).as_ref())
}

/// Takes the members from the group's best report, and checks each against the status of its own node.
fn of_group(cluster: &Cluster, nodes: &[NodeReport<'_>], view: &GroupView<'_>) -> GroupFacts {
    let Some(best) = view.best else {
        return GroupFacts::default();
    };
    let member = |member: &MemberStatus| {
        let node = cluster
            .nodes
            .iter()
            .chain(&cluster.removed)
            .find(|node| node.id.0 == member.node);
        let hosted = nodes
            .iter()
            .flat_map(|node| &node.answer)
            .filter(|status| status.node == member.node)
            .flat_map(|status| &status.groups);
        let mut sound = hosted
            .filter(|replica| replica.quarantine.is_none() && replica.halt.is_none() && replica.applied_index > 0);
        // A member is up if its node reports a working replica of the same incarnation, and that does not lag too far.
        let is_current = best
            .lag_ms
            .get(&member.node)
            .is_none_or(|lag| u128::from(*lag) <= cluster.timeouts.lag.as_millis());
        let is_up = sound.any(|replica| {
            replica.group == best.group
                && replica.incarnation == member.incarnation
                && (is_current || replica.applied_index >= best.committed_index)
        });
        let region = node.map_or(u16::MAX, |node| cluster.region_number(&node.region));
        Member {
            node: ReplicaId(member.node),
            region,
            is_voter: member.role == MembershipRole::Voter,
            is_up,
        }
    };
    let members = Vec::from_iter(best.members.iter().map(member));

    // A region is trailing if it has a replica that answers but lags, and no replica that is up to date.
    let answers = |member: &&Member| {
        nodes
            .iter()
            .flat_map(|node| &node.answer)
            .any(|status| status.node == member.node.0)
    };
    let is_late = |member: &&Member| {
        best.lag_ms
            .get(&member.node.0)
            .is_some_and(|lag| u128::from(*lag) > cluster.timeouts.lag.as_millis())
    };
    let has_current = |region: &u16| members.iter().any(|member| member.region == *region && member.is_up);
    let late = members
        .iter()
        .filter(answers)
        .filter(is_late)
        .map(|member| member.region);
    GroupFacts {
        trailing: late.filter(|region| !has_current(region)).collect(),
        members,
        obligations: best.obligations.clone().filter(|_| view.has_primary),
    }
}

/// What becomes of a group without the region `lost`, if all its other members run.
pub fn fate_without(members: &Members<'_>, group: GroupId, lost: &str) -> Fate {
    let voters = members.voters(group);
    // The lost members are marked as down, so the region numbers do not matter.
    let member = |node: &Node| Member {
        node: node.id,
        region: 0,
        is_voter: voters.iter().any(|voter| voter.id == node.id),
        is_up: node.region != lost,
    };
    GroupFacts {
        members: members.readable(group).into_iter().map(member).collect(),
        ..GroupFacts::default()
    }
    .fate(|_| false)
}

/// The promises of the volume's data policy, one for each group.
///
/// A tree's promise is stored as an *intent* in the registry, but older releases recorded none. Until the upgrade has
/// derived them, the regions of a group's `place set --survive` stand in for the promises of its trees.
pub(super) fn group_promises(
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    registry: &Registry,
) -> Vec<(Holder, Promise)> {
    let views = status::views(cluster, nodes);
    let policy_of = |view: &GroupView<'_>| Some(view.best?.obligations.as_ref()?.policy.clone());

    let mut volume = None;
    if crate::policies::is_unified(cluster, registry) {
        // `global` is the first group. If it is down, any other stands in for it.
        volume = views.iter().find_map(policy_of);
    }

    let mut all = Vec::new();
    for view in &views {
        let id = view.group.id;
        let reported = policy_of(view);
        let promise = match &volume {
            Some(volume) => promise_of_volume(id, volume, reported),
            None => promise_before_unification(id, registry, reported),
        };
        all.push((Holder::Group(id), promise));

        if !super::is_derived(cluster, registry) {
            let survives = Vec::from_iter(view.group.survives.iter().map(|name| cluster.region_number(name)));
            let mut promise = Promise {
                state: None,
                groups_above: [GroupId::GLOBAL].into(),
                ..Promise::of_group(id, &survives)
            };
            promise.policy.sync = 1;
            all.push((Holder::Group(id), Promise { survives, ..promise }));
        }
    }
    all
}

/// The volume's promise for one group. `reported` are the regions in the group's copy of the policy.
fn promise_of_volume(id: GroupId, volume: &[u16], reported: Option<Vec<u16>>) -> Promise {
    let Some(reported) = reported else {
        return Promise::of_group(id, volume);
    };
    let regions = BTreeSet::from_iter(reported.iter().chain(volume).copied());
    let lacks_some = regions.len() > reported.len();
    let mut promise = Promise::of_group(id, &Vec::from_iter(regions));
    if lacks_some {
        promise.state = Some(IntentState::Applying);
    }
    promise
}

/// The promise of a policy that a group has from an earlier release, which has also recorded it in the registry.
fn promise_before_unification(id: GroupId, registry: &Registry, reported: Option<Vec<u16>>) -> Promise {
    let Some(recorded) = registry.group(id) else {
        return Promise::of_group(id, &reported.unwrap_or_default());
    };
    let mut promise = Promise::of_group(id, reported.as_ref().unwrap_or(&recorded.regions));
    // *Guests* are other groups that have had inodes below this group's directories, as after a rename.
    promise.groups.extend(&recorded.guests);
    promise
}

/// The nodes' statuses after each has probed all buckets anew. Probes that take too long are left out. With `samples`,
/// the wardens also look for a sample of the blobs.
pub async fn probe_buckets<'a>(client: &Client, cluster: &'a Cluster, samples: bool) -> Vec<NodeReport<'a>> {
    let refresh = async |status: &mut NodeStatus| {
        let node = ReplicaId(status.node);
        // The number that the node gives to this request. Without an answer, no report counts as fresh.
        let mut round = u64::MAX;
        let asking = async {
            let answer = client.operate(node, Operation::ProbeBuckets { samples }).await;
            let Ok(Reply::Operated(Operated::Probing(asked))) = answer else {
                return None;
            };
            round = asked;

            let is_probed = |status: &NodeStatus, region: &Region| {
                status
                    .observations
                    .buckets
                    .iter()
                    .any(|report| report.region == region.name && report.round >= asked)
            };
            while cluster
                .regions
                .iter()
                .any(|region| region.is_in_use() && !is_probed(status, region))
            {
                sleep(PROBE_PAUSE).await;
                *status = serde_json::from_slice(&client.node_status(node).await.ok()?).ok()?;
            }
            Some(())
        };
        let _ = timeout(PROBE_TIMEOUT, asking).await;
        // An older report is kept only if it shows a problem: an old success proves nothing about the present.
        status
            .observations
            .buckets
            .retain(|report| report.round >= round || report.problem.is_some());
    };

    let mut nodes = status::ask(client, cluster, NODE_TIMEOUT).await;
    let statuses = nodes.iter_mut().flat_map(|node| &mut node.answer);
    join_all(statuses.map(refresh)).await;
    nodes
}
