//! Takes a node out of a group without leaving its region without a replica.
//!
//! The departing node may have its region's only replica of the group. If that replica were deleted first, the region
//! would lack the group's log until another node had caught up, and a failover to the region would lose the group.
//!
//! In a region that gets learners automatically, a *successor* (another node of the region) therefore catches up first.
//! The removal is conditional on the version of the membership in which the successor was seen to catch up, so two
//! departing nodes cannot each rely on the other.

use std::time::Duration;

use cluster::config::{Group, Node, Region};
use cluster::error::Result;
use health::status::{self, GroupView};
use multicast::Membership;

use crate::follow;
use crate::operator::{Operator, STATUS_TIMEOUT, TargetRole};
use crate::pending_removal::cancel_removal;

const MEMBERS_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Removes the node from the group, and deletes its replica. Returns the learner that was added in its place, if any.
pub(super) async fn leave<'a>(operator: &Operator<'a>, group: &Group, node: &Node) -> Result<Option<&'a Node>> {
    let mut successor = None;
    loop {
        let (checked, added) = prepare(operator, group, node).await?;
        successor = added.or(successor);

        // This removes nothing if the membership has changed since `prepare`. The loop then checks again.
        let members = operator.remove_from(group, checked.version, node.id).await?;
        if members.member(node.id).is_none() {
            return operator.unhost(group, node.id, members).await.map(|_| successor);
        }
    }
}

/// Waits until another node of the region has the group's log, if any node can take it. Returns the membership in which
/// this was checked, and the learner that was added, if any.
pub(super) async fn prepare<'a>(
    operator: &Operator<'a>,
    group: &Group,
    node: &Node,
) -> Result<(Membership, Option<&'a Node>)> {
    let region = operator.cluster.region(&node.region)?;
    let mut members = operator.members(group).await?;
    // A replica that is down is of no use to a failover, so it needs no successor.
    if !region.gets_learners() || operator.replica(group.id, node.id).await.is_none() {
        return Ok((members, None));
    }

    let mut added = None;
    loop {
        // An error is ignored, because the node must be able to leave anyway. The judge of promises objects if a
        // promise needs the replica, and `follow::hand_over` warns.
        if let Ok(Some(learner)) = follow::add_learner(operator, region, group, &members, Some(node)).await {
            added = Some(learner);
            members = operator.members(group).await?;
            continue;
        }

        let Some(successor) = most_advanced_neighbour(operator, group, node, &members).await else {
            return Ok((members, added));
        };
        if added.is_some() {
            cancel_removal(operator.client, operator.cluster, &successor.name).await?;
        }

        // The successor may itself leave the group meanwhile, so choose again when the membership changes.
        tokio::select! {
            biased;
            caught_up = operator.await_member(group, successor, TargetRole::Learner) => {
                return caught_up.map(|()| (members, added));
            }
            newer = await_newer_members(operator, group, members.version) => members = newer?,
        }
    }
}

/// The names of the groups in which the node is the only member of its region, apart from members that do not answer or
/// have applied nothing yet. A removal that cannot wait for a successor leaves the region without these. Empty for a
/// region that is not in use.
pub(super) async fn sole_replicas(operator: &Operator<'_>, node: &Node) -> Vec<String> {
    if !operator.cluster.region(&node.region).is_ok_and(Region::is_in_use) {
        return Vec::new();
    }

    let reports = status::ask(operator.client, operator.cluster, STATUS_TIMEOUT).await;
    let neighbours = reports
        .iter()
        .filter(|report| report.region == node.region && report.name != node.name);
    let answering = Vec::from_iter(neighbours.filter_map(|report| report.answer.as_ref().ok()));

    let is_sole = |view: &GroupView<'_>| {
        let is_member = |name: &String| view.voters.contains(name) || view.learners.contains(name);
        let neighbours = answering.iter().filter(|neighbour| is_member(&neighbour.name));
        let mut replicas = neighbours.flat_map(|neighbour| &neighbour.groups);
        is_member(&node.name) && !replicas.any(|replica| replica.group == view.group.id.0 && replica.applied_index > 0)
    };
    status::views(operator.cluster, &reports)
        .into_iter()
        .filter(is_sole)
        .map(|view| view.group.name.clone())
        .collect()
}

/// Returns the member with the highest applied index among the other nodes of the region that answer.
async fn most_advanced_neighbour<'a>(
    operator: &Operator<'a>,
    group: &Group,
    node: &Node,
    members: &Membership,
) -> Option<&'a Node> {
    let neighbours = operator.statuses().await.into_iter().filter_map(|(id, status)| {
        let other = operator
            .cluster
            .nodes
            .iter()
            .find(|other| other.id == id && other.region == node.region)?;
        let replica = status.groups.iter().find(|replica| replica.group == group.id.0)?;
        (id != node.id && members.member(id).is_some()).then_some((other, replica.applied_index))
    });
    neighbours.max_by_key(|(_, applied)| *applied).map(|(other, _)| other)
}

async fn await_newer_members(operator: &Operator<'_>, group: &Group, version: u64) -> Result<Membership> {
    loop {
        tokio::time::sleep(MEMBERS_POLL_INTERVAL).await;
        let members = operator.members(group).await?;
        if members.version > version {
            return Ok(members);
        }
    }
}
