//! `globalfs status`: collects every node's status and derives the health of the groups.
//!
//! `ask` returns one `NodeReport` for each node. The replicas of a group may disagree, so `views` picks each group's
//! *best* report: that of its primary, or else that of the replica that has applied the most. The submodules derive
//! alarms and metrics from the reports and the views.

pub mod alarms;
pub mod backup;
pub mod certificates;
pub mod clocks;
pub mod clones;
pub mod copies;
mod disks;
pub mod following;
pub mod halts;
pub mod imports;
pub mod lag;
pub mod links;
pub mod metrics;
pub mod outage;
pub mod space;

pub mod voters;

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::{Cluster, Group};
use cluster::units::TimeSpan;
use fs_client::connect::members::Members;
use fs_client::{Client, Error};
use multicast::ids::{Incarnation, ReplicaId};
use multicast::{Member, MemberRole, Membership};
use partition_replica::status::{GroupStatus, MemberStatus, MembershipRole, NodeStatus, ReplicaRole};
use serde_json::json;

use crate::names::node_name;

/// A node's status, or the reason it is missing.
pub struct NodeReport<'a> {
    /// The node's name.
    pub name: &'a str,
    /// The node's region.
    pub region: &'a str,
    /// The node's configured address.
    pub address: &'a str,
    /// The status, or why there is none.
    pub answer: std::result::Result<NodeStatus, StatusError>,
}

/// Why a node has not answered.
pub struct StatusError {
    /// A few words, for the table.
    pub brief: &'static str,
    /// The full message.
    pub problem: String,
}

impl StatusError {
    /// Classifies the error of a status request.
    pub fn new(error: &Error) -> Self {
        let brief = match error {
            Error::Net(error) => match **error {
                net::Error::Refused(_) => "rejected by the node",
                net::Error::Resolve { .. } => "address unknown",
                net::Error::Timeout { .. } => "no answer",
                _ => "no connection",
            },
            Error::Timeout { .. } => "no answer",
            _ => "request failed",
        };
        StatusError {
            brief,
            problem: error.to_string(),
        }
    }
}

/// A group as its primary, or else its most advanced replica, sees it.
pub struct GroupView<'a> {
    /// The group.
    pub group: &'a Group,
    /// The status of that replica, if any answers.
    pub best: Option<&'a GroupStatus>,
    /// A primary answers.
    pub has_primary: bool,
    /// Names of the voters: those that `best` reports, or else the founding ones.
    pub voters: Vec<String>,
    /// Names of members that do not vote.
    pub learners: Vec<String>,
    /// The number of voters that answer with the replica that the group knows, and not with a new one on another disk.
    pub voters_up: usize,
    /// No two replicas have different states at the same index.
    pub digests_agree: bool,
}

/// The metrics that one node can serve alone, including those of the groups that it leads.
pub fn node_metrics(cluster: &Cluster, status: &NodeStatus) -> String {
    let nodes = [NodeReport {
        name: &status.name,
        region: &status.region,
        address: &status.listen,
        answer: Ok(status.clone()),
    }];
    let led = cluster
        .groups
        .iter()
        .map(|group| view(cluster, group, &nodes))
        .filter(|view| view.has_primary);
    metrics::of_node(status) + &metrics::details(cluster, &nodes, &led.collect::<Vec<_>>())
}

/// Asks all nodes at once. The reports are in the order of `cluster.nodes`.
pub async fn ask<'a>(client: &Client, cluster: &'a Cluster, timeout: Duration) -> Vec<NodeReport<'a>> {
    let mut asked = Vec::new();
    for node in &cluster.nodes {
        let (client, id) = (client.clone(), node.id);
        asked.push(tokio::spawn(async move {
            let answer = tokio::time::timeout(timeout, client.node_status(id)).await;
            let silent = |_| StatusError {
                brief: "no answer",
                problem: format!("no answer within {}", TimeSpan(timeout)),
            };
            let document = answer.map_err(silent)?.map_err(|error| StatusError::new(&error))?;
            let unreadable = |error| StatusError {
                brief: "incompatible version",
                problem: format!("unreadable answer: {error}"),
            };
            serde_json::from_slice::<NodeStatus>(&document).map_err(unreadable)
        }));
    }

    let mut seen = Vec::new();
    for (node, asked) in cluster.nodes.iter().zip(asked) {
        let unasked = |error: tokio::task::JoinError| StatusError {
            brief: "request failed",
            problem: error.to_string(),
        };
        let answer = asked.await.unwrap_or_else(|error| Err(unasked(error)));
        seen.push(NodeReport {
            name: &node.name,
            region: &node.region,
            address: &node.address,
            answer,
        });
    }
    seen
}

/// Each group as the nodes' answers show it.
pub fn views<'a>(cluster: &'a Cluster, nodes: &'a [NodeReport<'a>]) -> Vec<GroupView<'a>> {
    cluster.groups.iter().map(|group| view(cluster, group, nodes)).collect()
}

/// The groups' members as the nodes' answers show them, which saves waiting once more for a node that is down.
pub fn members<'a>(cluster: &'a Cluster, nodes: &[NodeReport<'_>]) -> Members<'a> {
    let member = |member: &MemberStatus| {
        let role = if member.role == MembershipRole::Voter {
            MemberRole::Voter
        } else {
            MemberRole::Learner
        };
        Member {
            replica: ReplicaId(member.node),
            incarnation: Incarnation::GENESIS,
            role,
        }
    };
    cluster.groups.iter().fold(Members::founding(cluster), |known, group| {
        match view(cluster, group, nodes).best {
            Some(best) => known.with(
                group.id,
                Membership {
                    version: 0,
                    members: best.members.iter().map(member).collect(),
                },
            ),
            None => known,
        }
    })
}

fn view<'a>(cluster: &Cluster, group: &'a Group, nodes: &'a [NodeReport<'a>]) -> GroupView<'a> {
    let (numbers, replicas): (Vec<u32>, Vec<&GroupStatus>) = nodes
        .iter()
        .filter_map(|node| node.answer.as_ref().ok())
        .flat_map(|status| status.groups.iter().map(|replica| (status.node, replica)))
        .filter(|(_, replica)| replica.group == group.id.0)
        .unzip();

    // A deposed primary may not know it yet, so the highest ballot wins.
    let primary = replicas
        .iter()
        .filter(|replica| replica.role == ReplicaRole::Primary)
        .max_by_key(|replica| replica.ballot_round);
    let best = primary
        .or_else(|| replicas.iter().max_by_key(|replica| replica.applied_index))
        .copied();

    let members = best.map(|best| best.members.as_slice()).unwrap_or_default();
    let names = |is_voter: bool| {
        let found = members
            .iter()
            .filter(|member| (member.role == MembershipRole::Voter) == is_voter);
        found.map(|member| node_name(cluster, member.node)).collect::<Vec<_>>()
    };
    // A member is up only if its node has the same incarnation of the replica. After the loss of a disk it has not.
    let is_up = |member: &&MemberStatus| {
        let mut seen = numbers.iter().zip(&replicas);
        seen.any(|(&node, replica)| node == member.node && replica.incarnation == member.incarnation)
    };
    GroupView {
        group,
        voters: if members.is_empty() {
            group.voters.clone()
        } else {
            names(true)
        },
        learners: names(false),
        voters_up: members
            .iter()
            .filter(|member| member.role == MembershipRole::Voter)
            .filter(is_up)
            .count(),
        best,
        has_primary: primary.is_some(),
        digests_agree: digests_agree(&replicas),
    }
}

/// Replicas that have applied the same log prefix must have the same state.
fn digests_agree(replicas: &[&GroupStatus]) -> bool {
    let mut seen: BTreeMap<u64, &String> = BTreeMap::new();
    replicas
        .iter()
        .flat_map(|replica| &replica.digests)
        .all(|(index, digest)| *seen.entry(*index).or_insert(digest) == digest)
}

/// The document of `status --json`, without the lists of promises and commands.
pub(crate) fn as_json(
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    groups: &[GroupView<'_>],
    of_promises: Vec<alarms::Alarm>,
) -> serde_json::Value {
    let backup = backup::age(groups);
    let (unreachable, alarms) = (
        links::as_json(&links::broken(nodes)),
        alarms::all(cluster, nodes, groups, of_promises),
    );
    let (regions, lags) = (
        following::as_json(cluster, groups),
        lag::as_json(&lag::all(cluster, nodes, groups)),
    );

    let reports: Vec<_> = nodes
        .iter()
        .map(|node| {
            let (status, problem) = match &node.answer {
                Ok(status) => (Some(status), None),
                Err(down) => (None, Some(&down.problem)),
            };
            json!({
                "name": node.name, "region": node.region, "address": node.address, "up": status.is_some(),
                "pid": status.map(|status| status.pid), "problem": problem, "status": status,
            })
        })
        .collect();

    let groups: Vec<_> = groups
        .iter()
        .map(|view| {
            let best = view.best;
            json!({
                "id": view.group.id.0, "name": view.group.name, "voters": view.voters,
                "members": best.map(|best| &best.members),
                "primary": primary_name(cluster, view), "ballot": best.map(|best| best.ballot_round),
                "committed": best.map(|best| best.committed_index), "executed": best.map(|best| best.applied_index),
                "lag": entries_behind(cluster, view), "voters_up": view.voters_up, "digests_agree": view.digests_agree,
                "unfinished": best.map(|best| &best.unfinished),
                "held": best.map(|best| &best.held), "held_count": best.map(|best| best.held_count),
                "silent_groups": best.map(|best| &best.silent_groups), "halted": halts::as_json(nodes, view.group.id.0),
            })
        })
        .collect();
    json!({
        "schema": 1, "cluster": cluster.name, "regions": regions, "nodes": reports, "groups": groups,
        "unreachable": unreachable, "region_lag": lags, "alarms": alarms,
        "topology_unknown": cluster.is_topology_unknown, "backup": backup,
    })
}

/// Regions whose buckets do not work, and why.
pub fn broken_buckets<'a>(nodes: &'a [NodeReport<'_>]) -> impl Iterator<Item = (&'a str, &'a str)> {
    let buckets = nodes
        .iter()
        .filter_map(|node| node.answer.as_ref().ok()?.bucket.as_ref());
    buckets.filter_map(|bucket| Some((bucket.region.as_str(), bucket.problem.as_deref()?)))
}

/// The node's quarantined replicas, as group name and reason. Halted and old replicas have alarms of their own.
pub fn quarantined<'a>(node: &'a NodeReport<'_>) -> Vec<(&'a str, &'a str)> {
    let groups = node
        .answer
        .iter()
        .flat_map(|status| &status.groups)
        .filter(|group| group.halt.is_none() && !group.keeps_old_state);
    groups
        .filter_map(|group| Some((group.name.as_str(), group.quarantine.as_deref()?)))
        .collect()
}

/// The name of the group's primary, if it answers.
pub fn primary_name(cluster: &Cluster, view: &GroupView<'_>) -> Option<String> {
    let primary = view.best.filter(|_| view.has_primary)?.primary?;
    Some(node_name(cluster, primary))
}

/// Entries behind the primary, by voter; those that are not behind are left out.
pub fn entries_behind(cluster: &Cluster, view: &GroupView<'_>) -> BTreeMap<String, u64> {
    let lags = view.best.map(|best| &best.lag).into_iter().flatten();
    lags.filter(|(_, lag)| **lag > 0)
        .map(|(node, lag)| (node_name(cluster, *node), *lag))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(digests: &[(u64, &str)]) -> GroupStatus {
        let digests = digests
            .iter()
            .map(|(index, digest)| (*index, (*digest).to_owned()))
            .collect();
        GroupStatus {
            digests,
            ..GroupStatus::default()
        }
    }

    #[test]
    fn digests_are_compared_at_common_indexes_only() {
        let (a, b) = (
            replica(&[(1000, "aa"), (2000, "bb")]),
            replica(&[(2000, "bb"), (3000, "cc")]),
        );
        assert!(digests_agree(&[&a, &b]));
        let c = replica(&[(1000, "ab")]);
        assert!(!digests_agree(&[&a, &b, &c]));
        assert!(digests_agree(&[]));
    }
}
