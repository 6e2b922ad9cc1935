//! Lists the members of groups with their states.
//!
//! A member is a replica on a node with a certain *incarnation*, a number that distinguishes it from earlier replicas
//! on that node. A replica with another incarnation, as after a change of disk, is not that member. A *quarantined*
//! replica is out of service because its state differs from its group's.

use std::collections::BTreeMap;

use cluster::config::{Cluster, Group};
use cluster::error::Result;
use multicast::Membership;
use multicast::ids::ReplicaId;
use partition_replica::status::{GroupStatus, MembershipRole, NodeStatus, ReplicaRole};
use serde_json::{Value, json};

use crate::operator::Operator;

/// A member, or a leftover replica of a non-member.
pub struct Row {
    /// The node that has, or should have, the replica.
    pub node: ReplicaId,
    /// The role in the membership, or `none`.
    pub role: String,
    /// The replica's own role, or why it is unknown.
    pub state: String,
    /// The incarnation, in hexadecimal.
    pub incarnation: String,
    /// The highest applied index.
    pub applied: Option<u64>,
    /// Committed entries that the replica has not applied.
    pub lag: Option<u64>,
    /// False for a member that is missing or quarantined.
    pub is_well: bool,
}

/// The replicas of some groups.
pub struct Listing<'a> {
    /// Each group with its replicas. A group of which no replica answers has none.
    pub groups: Vec<(&'a Group, Vec<Row>)>,
    /// At least one node has answered.
    pub is_reachable: bool,
    /// No member is missing or quarantined.
    pub is_well: bool,
}

/// Lists the members of one group, or of all.
pub async fn list<'a>(operator: &Operator<'a>, only: Option<&str>) -> Result<Listing<'a>> {
    let groups: Vec<&Group> = match only {
        Some(name) => vec![operator.cluster.group(name)?],
        None => operator.cluster.groups.iter().collect(),
    };
    let nodes: BTreeMap<ReplicaId, NodeStatus> = operator.statuses().await.into_iter().collect();
    let rows: Vec<(&Group, Vec<Row>)> = groups
        .into_iter()
        .map(|group| (group, rows(operator.cluster, group, &nodes)))
        .collect();
    let is_well = rows
        .iter()
        .all(|(_, rows)| !rows.is_empty() && rows.iter().all(|row| row.is_well));
    Ok(Listing {
        groups: rows,
        is_reachable: !nodes.is_empty(),
        is_well,
    })
}

/// The members according to the primary or, without one, the most advanced replica.
fn rows(cluster: &Cluster, group: &Group, nodes: &BTreeMap<ReplicaId, NodeStatus>) -> Vec<Row> {
    let replicas: BTreeMap<ReplicaId, &GroupStatus> = nodes
        .iter()
        .flat_map(|(node, status)| status.groups.iter().map(move |replica| (*node, replica)))
        .filter(|(_, replica)| replica.group == group.id.0)
        .collect();
    let is_primary = |status: &GroupStatus| status.role == ReplicaRole::Primary;
    // Nothing is known about a replica that did not report in time.
    let is_late = |node: u32| {
        replicas
            .get(&ReplicaId(node))
            .is_some_and(|own| own.role == ReplicaRole::Late)
    };
    let best = replicas
        .values()
        .filter(|status| status.role != ReplicaRole::Late)
        .max_by_key(|status| (is_primary(status), status.ballot_round, status.last_index));
    let Some(best) = best else { return Vec::new() };
    let mut rows: Vec<Row> = best
        .members
        .iter()
        .map(|member| {
            let own = replicas
                .get(&ReplicaId(member.node))
                .filter(|own| own.incarnation == member.incarnation);
            // The second value says whether the member's node has answered.
            let state = match (own, nodes.contains_key(&ReplicaId(member.node))) {
                (Some(own), _) => own.role.to_string(),
                (None, true) if is_late(member.node) => "late".into(),
                (None, true) => "has another disk".into(),
                (None, false) => "down".into(),
            };
            Row {
                node: ReplicaId(member.node),
                role: member.role.to_string(),
                is_well: own.is_some_and(|own| own.quarantine.is_none()),
                state,
                incarnation: member.incarnation.clone(),
                applied: own.map(|own| own.applied_index),
                lag: own.map(|own| best.committed_index.saturating_sub(own.applied_index)),
            }
        })
        .collect();
    // Add the leftover replicas, whose nodes are not members.
    for (&node, own) in &replicas {
        if !is_late(node.0) && best.members.iter().all(|member| member.node != node.0) {
            let known = cluster.nodes.iter().find(|known| known.id == node);
            let is_lost = known.is_some_and(|known| cluster.region(&known.region).is_ok_and(|own| own.lost.is_some()));
            let advice = if is_lost {
                "region return saves its files"
            } else {
                "remove-learner deletes it"
            };
            rows.push(Row {
                node,
                role: "none".into(),
                state: format!("is no member: {advice}"),
                incarnation: own.incarnation.clone(),
                applied: None,
                lag: None,
                is_well: true,
            });
        }
    }
    rows
}

/// A group as `group list --json` shows it.
pub fn group_json(operator: &Operator<'_>, group: &Group, rows: &[Row]) -> Value {
    let members: Vec<Value> = rows
        .iter()
        .map(|row| {
            json!({
                "node": operator.name(row.node), "role": row.role, "state": row.state, "incarnation": row.incarnation,
                "applied": row.applied, "lag": row.lag,
            })
        })
        .collect();
    json!({ "id": group.id.0, "name": group.name, "members": members })
}

/// The members, for `--json`.
pub fn members_json(operator: &Operator<'_>, members: &Membership) -> Vec<Value> {
    let member = |member: &multicast::Member| {
        json!({
            "node": operator.name(member.replica), "role": MembershipRole::from(member.role),
            "incarnation": member.incarnation.to_string(),
        })
    };
    members.members.iter().map(member).collect()
}
