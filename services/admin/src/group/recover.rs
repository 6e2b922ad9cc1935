//! Restarts a group from one surviving replica, losing the updates that did not reach it.
//!
//! This is for a group that has lost its quorum for good. `plan` changes nothing: it chooses the members to keep,
//! describes what may be lost, and refuses a group that has a primary. `force` then makes the *survivor* the only
//! voter, without consensus. The kept members follow it, and those that were voters vote again once they have caught
//! up. An *incarnation* distinguishes a replica from earlier ones on the same node.
//!
//! The other voters may only be cut off, or may boot later. Like a failover, `run` therefore claims an epoch first, and
//! leaves marks in the buckets at which those voters stop.

use std::time::Duration;

use cluster::config::{Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::client_failure;
use maintenance::succession::{self, Recovered};
use metadata::wire::operate::{Operated, Operation, Refusal};
use metadata::wire::protocol::Reply;
use multicast::ForceRefused;
use multicast::ids::{Incarnation, LogIndex, ReplicaId};
use partition_replica::status::{GroupStatus, MembershipRole, NodeStatus, ReplicaRole};
use tokio::time::Instant;

use crate::claim::{self, Claim, Replica};
use crate::operator::{Operator, primary_of};

/// A replica that has heard from its primary within this many ms still has one.
pub const SILENCE_MIN_MS: u64 = 1000;
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);

/// A recovery that was checked and not carried out yet. [`run`] carries it out.
pub struct Recovery<'a> {
    /// The replica from which the group continues.
    pub survivor: GroupStatus,
    /// The members that will follow it.
    pub keep: Vec<&'a Node>,
    /// A description of the possible losses.
    pub warning: String,
}

/// Plans the recovery of a group without a primary. If no members are `named`, it keeps those that answer.
pub async fn plan<'a>(operator: &Operator<'a>, group: &Group, from: &Node, named: &[String]) -> Result<Recovery<'a>> {
    let statuses = complete_statuses(operator, group).await?;
    let survivor = survivor(group, from, &statuses)?;
    let keep = keep(operator, named, group, from, &survivor, &statuses)?;
    let mut warning = warning(operator, group, from, &survivor, &keep, &statuses);
    if primary_of(group.id, statuses).is_some() {
        let problem = format!(
            "group {} has a primary and needs no recovery. Replace lost voters with `globalfs group replace`; nothing \
             was changed",
            group.name
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    if claim::reachable_buckets(operator.cluster).await.is_empty() {
        warning +=
            "\nNo bucket answers. Another recovery may therefore be under way, and nothing will stop those voters.";
    }
    Ok(Recovery {
        survivor,
        keep,
        warning,
    })
}

/// Carries out a recovery. Returns the names of the voters that it has given up and could not fence. `given_up` names
/// the nodes whose own failover or recovery the operator overrules.
pub async fn run(
    operator: &Operator<'_>,
    group: &Group,
    from: &Node,
    recovery: &Recovery<'_>,
    given_up: &[String],
) -> Result<Vec<String>> {
    let Recovery { survivor, keep, .. } = recovery;
    let winners = Vec::from_iter(keep.iter().copied().chain([from]));
    let mut claim = Claim {
        command: format!("group recover {}", group.name),
        winners: winners.iter().map(|node| node.name.clone()).collect(),
        survivors: [replica(from, survivor)].into(),
        ..Claim::default()
    };
    let mut lost_voters = Vec::new();
    for member in &survivor.members {
        if winners.iter().any(|node| node.id.0 == member.node) {
            continue;
        }
        claim.lost_replicas.insert(Replica {
            group: group.id.0,
            node: member.node,
            incarnation: member.incarnation.clone(),
        });
        if member.role == MembershipRole::Voter {
            lost_voters.push(ReplicaId(member.node));
        }
    }
    let epoch = claim::next_epoch(operator, &claim, given_up).await?;

    // The marks follow the force, which a group that lives refuses. They would stop its voters for good.
    request_force(operator, group, from, survivor, keep).await?;
    let mut is_fenced = false;
    if let Some(epoch) = epoch {
        let mark = Recovered {
            group: group.id,
            epoch,
            before_fork: LogIndex(survivor.committed_index),
        };
        is_fenced = succession::mark_recovered(operator.cluster, &lost_voters, mark).await;
    }
    await_primary(operator, group, from).await?;

    if is_fenced {
        return Ok(Vec::new());
    }
    Ok(lost_voters.into_iter().map(|voter| operator.name(voter)).collect())
}

/// A node's replica, as claims name it.
pub(crate) fn replica(node: &Node, status: &GroupStatus) -> Replica {
    Replica {
        group: status.group,
        node: node.id.0,
        incarnation: status.incarnation.clone(),
    }
}

/// Makes the `survivor` on `from` the only voter, and waits until it is the primary.
pub(crate) async fn force(
    operator: &Operator<'_>,
    group: &Group,
    from: &Node,
    survivor: &GroupStatus,
    keep: &[&Node],
) -> Result {
    request_force(operator, group, from, survivor, keep).await?;
    await_primary(operator, group, from).await
}

async fn request_force(
    operator: &Operator<'_>,
    group: &Group,
    from: &Node,
    survivor: &GroupStatus,
    keep: &[&Node],
) -> Result {
    let incarnation = u64::from_str_radix(&survivor.incarnation, 16).map(Incarnation);
    let incarnation = incarnation
        .map_err(|_| Failure::new(ErrorKind::Other, "the surviving replica reports no valid incarnation"))?;
    let force = Operation::Force {
        group: group.id,
        replica: from.id,
        incarnation,
        keep: keep.iter().map(|n| n.id).collect(),
    };
    // A replica counts on its primary for an election timeout after the last message.
    let until = Instant::now() + 2 * operator.cluster.timeouts.election + PAUSE;
    let reply = loop {
        let reply = operator
            .client
            .operate(from.id, force.clone())
            .await
            .map_err(client_failure)?;
        let hears_primary = matches!(
            reply,
            Reply::Operated(Operated::Refused(Refusal::Force(ForceRefused::GroupLives)))
        );
        if !hears_primary || Instant::now() >= until {
            break reply;
        }
        tokio::time::sleep(PAUSE).await;
    };
    match reply {
        Reply::Operated(Operated::Logged(_)) => Ok(()),
        Reply::Operated(Operated::Refused(refusal)) => Err(Failure::new(
            ErrorKind::Conflict,
            format!("group {}: {refusal}; nothing was changed", group.name),
        )),
        other => Err(Failure::new(
            ErrorKind::Other,
            format!("unexpected reply to the recovery request: {other:?}"),
        )),
    }
}

/// The statuses of all nodes that answer, once none reports its replica as late: a busy one may have the longest log.
pub async fn complete_statuses(operator: &Operator<'_>, group: &Group) -> Result<Vec<(ReplicaId, NodeStatus)>> {
    let until = Instant::now() + RETRY_TIMEOUT;
    loop {
        let statuses = operator.statuses().await;
        let is_late = |status: &NodeStatus| {
            status
                .groups
                .iter()
                .any(|replica| replica.group == group.id.0 && replica.role == ReplicaRole::Late)
        };
        let Some(late) = statuses.iter().find(|(_, status)| is_late(status)).map(|(id, _)| *id) else {
            return Ok(statuses);
        };
        if Instant::now() >= until {
            let problem = format!(
                "{} does not report the length of its log of group {}, which may be the longest: wait, or stop that \
                 node; nothing was changed",
                operator.name(late),
                group.name
            );
            return Err(Failure::new(ErrorKind::Unavailable, problem));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn survivor(group: &Group, from: &Node, statuses: &[(ReplicaId, NodeStatus)]) -> Result<GroupStatus> {
    let Some((_, status)) = statuses.iter().find(|(id, _)| *id == from.id) else {
        return Err(Failure::new(
            ErrorKind::Unavailable,
            format!("node {} does not answer", from.name),
        ));
    };
    let found = status.groups.iter().find(|found| found.group == group.id.0);
    let problem = || format!("{} has no replica of group {}", from.name, group.name);
    found
        .cloned()
        .ok_or_else(|| Failure::new(ErrorKind::Conflict, problem()))
}

/// The members that stay in the group: the `named` ones, or else those that answer with the incarnation that the
/// survivor knows.
fn keep<'a>(
    operator: &Operator<'a>,
    named: &[String],
    group: &Group,
    from: &Node,
    survivor: &GroupStatus,
    statuses: &[(ReplicaId, NodeStatus)],
) -> Result<Vec<&'a Node>> {
    let mut keep = Vec::new();
    if !named.is_empty() {
        for name in named {
            let node = operator.cluster.node(name)?;
            // A non-member would be ignored silently, while the operator assumes that it follows.
            if survivor.members.iter().all(|member| member.node != node.id.0) {
                let problem = format!(
                    "{name} is not a member of group {}: add it after the recovery; nothing was changed",
                    group.name
                );
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
            keep.push(node);
        }
        return Ok(keep);
    }
    let answers = |node: &Node| {
        let status = statuses.iter().find(|(id, _)| *id == node.id).map(|(_, status)| status);
        let replica = status.and_then(|status| status.groups.iter().find(|found| found.group == group.id.0));
        let member = survivor.members.iter().find(|member| member.node == node.id.0);
        replica
            .zip(member)
            .is_some_and(|(replica, member)| replica.incarnation == member.incarnation)
    };
    keep.extend(
        operator
            .cluster
            .nodes
            .iter()
            .filter(|node| node.id != from.id && answers(node)),
    );
    Ok(keep)
}

/// Describes what the recovery may lose, and names any replica whose log is more advanced than the survivor's.
fn warning(
    operator: &Operator<'_>,
    group: &Group,
    from: &Node,
    survivor: &GroupStatus,
    keep: &[&Node],
    statuses: &[(ReplicaId, NodeStatus)],
) -> String {
    let GroupStatus {
        last_index,
        committed_index,
        ..
    } = survivor;
    let own_end = log_end(survivor);
    let names = |names: Vec<String>| {
        if names.is_empty() {
            "none".to_owned()
        } else {
            names.join(", ")
        }
    };
    let voters = survivor
        .members
        .iter()
        .filter(|member| member.role == MembershipRole::Voter);
    let given_up = voters
        .map(|voter| ReplicaId(voter.node))
        .filter(|voter| *voter != from.id && keep.iter().all(|kept| kept.id != *voter));
    let kept = names(keep.iter().map(|node| node.name.clone()).collect());
    let given_up = names(given_up.map(|voter| operator.name(voter)).collect());
    let further = statuses.iter().filter_map(|(id, status)| {
        let replica = status.groups.iter().find(|found| found.group == group.id.0)?;
        (*id != from.id && log_end(replica) > own_end).then(|| {
            let (name, end) = (operator.name(*id), replica.last_index);
            format!("\n  {name} has a log up to {end}, which is more advanced: use it with --from to lose less.")
        })
    });
    let further: String = further.collect();
    let (group, from) = (&group.name, &from.name);
    format!(
        "Group {group} will continue from the replica on {from}, whose log ends at entry {last_index} (committed up \
         to {committed_index}).{further}
What may be lost:
  - every update of group {group} that was acknowledged and did not reach {from}: a voter may lack a few, and a
    learner lacks all within its lag;
  - this group's part of multi-group updates that other groups have already executed: those are repaired and listed;
  - snapshots lose those updates too.
Members that follow: {kept}. Voters that are given up: {given_up}.
Those voters stop when they see the recovery in a bucket; updates that only they have are lost."
    )
}

/// Orders logs: the greater one has every entry committed in the other. A longer log of an earlier ballot may end in
/// abandoned entries.
pub fn log_end(replica: &GroupStatus) -> (u64, Option<u32>, u64) {
    (replica.last_ballot_round, replica.last_ballot_owner, replica.last_index)
}

async fn await_primary(operator: &Operator<'_>, group: &Group, from: &Node) -> Result {
    let until = Instant::now() + RETRY_TIMEOUT;
    while Instant::now() < until {
        if operator
            .replica(group.id, from.id)
            .await
            .is_some_and(|status| status.role == ReplicaRole::Primary)
        {
            return Ok(());
        }
        tokio::time::sleep(PAUSE).await;
    }
    let problem = format!(
        "group {} was recovered from {}, but has no primary yet",
        group.name, from.name
    );
    Err(Failure::new(ErrorKind::Unavailable, problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_of_a_later_ballot_is_ahead_of_a_longer_one() {
        let end = |last_ballot_round, last_index| {
            log_end(&GroupStatus {
                last_ballot_round,
                last_index,
                ..GroupStatus::default()
            })
        };
        assert!(end(3, 90) > end(2, 100));
        assert!(end(3, 91) > end(3, 90));
    }
}
