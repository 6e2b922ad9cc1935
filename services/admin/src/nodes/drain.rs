//! Moves all replicas off a node.
//!
//! Each group is handled in turn. A learner just leaves. A voter leaves without a replacement if the group has a spare
//! voter already, as after an interrupted drain; otherwise another node replaces it first. The command records each
//! group's number of voters at its start, so that a repeated drain does not add a second replacement. If the node's
//! region follows the group and would be left without a replica, another of its nodes becomes a learner.
//!
//! A group is *spread* if it must outlive any one region (`place set --survive`). A *vital* region is one without which
//! the voters have no quorum, so a spread group must not get one.

use std::collections::{BTreeMap, BTreeSet};

use cluster::config::{Group, Node, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::members::Members;
use metadata::wire::registry::CommandKind;
use multicast::ids::{GroupId, ReplicaId};
use multicast::{Member, MemberRole};
use serde::Serialize;

use super::departure;
use crate::follow;
use crate::operator::Operator;
use crate::spread::vital_region;

/// The change that a drain has made in one group.
#[derive(Serialize)]
pub struct Moved {
    /// The group's name.
    pub group: String,
    /// The change, in words.
    pub done: String,
}

/// Moves all replicas off a node, to the first suitable node of `to` if any are named. With `shrink`, a group for which
/// there is no replacement continues with one voter fewer.
pub async fn drain(operator: &Operator<'_>, node: &Node, to: &[String], shrink: bool) -> Result<Vec<Moved>> {
    let mut targets = Vec::new();
    for name in to {
        targets.push(operator.cluster.node(name)?);
    }

    // A node of a lost region may have the only copy of updates that the failover has discarded. The drain is then
    // refused, before it has changed any group.
    if operator.cluster.region(&node.region)?.lost.is_some() && operator.node_status(node.id).await.is_some() {
        for group in &operator.cluster.groups {
            operator.check_old_replica(group, node.id).await?;
        }
    }

    let command = operator
        .unfinished(
            CommandKind::Membership,
            &format!("drain {}", node.id),
            &["node", "drain", &node.name],
        )
        .await
        .option(shrink, &["--shrink"]);
    let command = to
        .iter()
        .fold(command, |command, target| command.option(true, &["--to", target]));
    crate::roster::note(operator.client, operator.cluster, |roster| {
        _ = roster.drained.insert(node.name.clone())
    })
    .await?;

    // Keep the numbers of voters that an interrupted drain has recorded, and record the present ones for other groups.
    let before = command.record.borrow().voters.clone();
    let members = Members::ask(operator.client, operator.cluster).await;
    for group in &operator.cluster.groups {
        command
            .record
            .borrow_mut()
            .voters
            .entry(group.id)
            .or_insert(members.voters(group.id).len() as u8);
    }

    let drained = command
        .run(drain_groups(operator, node, &targets, shrink, &before))
        .await;
    if drained
        .as_ref()
        .is_err_and(|failure| !matches!(failure.kind, ErrorKind::Incomplete | ErrorKind::TimedOut))
    {
        // A refused drain must not keep the planner from using the server.
        let cleared = crate::roster::note(operator.client, operator.cluster, |roster| {
            _ = roster.drained.remove(&node.name)
        })
        .await;
        if cleared.is_err() {
            operator.progress.warn(format!(
                "{} gets no new replicas until you run `globalfs group auto`",
                node.name
            ));
        }
    }
    drained
}

/// `before` has each group's number of voters at the start of an interrupted drain.
async fn drain_groups(
    operator: &Operator<'_>,
    node: &Node,
    targets: &[&Node],
    shrink: bool,
    before: &BTreeMap<GroupId, u8>,
) -> Result<Vec<Moved>> {
    let mut moved = Vec::new();
    for group in &operator.cluster.groups {
        let done = drain_group(operator, group, node, targets, shrink, before.get(&group.id).copied()).await;
        match done {
            Ok(Some(what)) => {
                let what = with_learner(what, follow::hand_over(operator, group, node).await);
                operator.progress.step(&what);
                moved.push(Moved {
                    group: group.name.clone(),
                    done: what,
                });
            }
            Ok(None) => {}
            Err(failure) if moved.is_empty() => return Err(failure),
            Err(failure) => {
                let problem = format!("{}; the earlier groups were drained", failure.message());
                return Err(Failure::new(ErrorKind::Incomplete, problem));
            }
        }
    }
    Ok(moved)
}

fn with_learner(change: String, learner: Option<&Node>) -> String {
    match learner {
        Some(learner) => format!("{change}; {} follows", learner.name),
        None => change,
    }
}

/// Takes the node out of one group. Returns the change in words, or `None` if there was none.
async fn drain_group(
    operator: &Operator<'_>,
    group: &Group,
    node: &Node,
    targets: &[&Node],
    shrink: bool,
    voters_before: Option<u8>,
) -> Result<Option<String>> {
    let members = operator.members(group).await?;
    let Some(member) = members.member(node.id) else {
        // An earlier command may have left a replica behind.
        let is_deleted = operator.replica(group.id, node.id).await.is_some() && operator.remove(group, node.id).await?;
        return Ok(is_deleted.then(|| format!("{}: deleted", group.name)));
    };
    let leave = async |change: String| -> Result<Option<String>> {
        Ok(Some(with_learner(
            change,
            departure::leave(operator, group, node).await?,
        )))
    };
    if member.role == MemberRole::Learner {
        return leave(format!("{}: {} is no longer a learner", group.name, node.name)).await;
    }

    // An interrupted drain leaves one extra voter, current or joining. So does an operator who has added the successor
    // by hand, which makes their number even.
    let voting_or_joining = members
        .members
        .iter()
        .filter(|member| member.role != MemberRole::Learner)
        .count();
    let has_grown = voters_before.is_some_and(|before| voting_or_joining > usize::from(before));
    let has_extra_member = has_grown || voting_or_joining.is_multiple_of(2);
    let voters = members.voters().count();
    let has_extra_voter = has_extra_member && voters == voting_or_joining;

    // The others suffice if they are as many as before the drain, at least three, or as many as the group was founded
    // with. That keeps a group that is meant to have two voters from losing one.
    let staying = Vec::from_iter(
        operator
            .voters_of(&members)
            .into_iter()
            .filter(|voter| voter.id != node.id),
    );
    let is_spread = !group.survives.is_empty();
    let is_rest_enough =
        (has_grown || voters >= 4 || group.voters.len() == 1) && !(is_spread && vital_region(&staying).is_some());

    // No replacement is needed if the other voters suffice, or if a node of `--to` votes already.
    if targets.is_empty() && has_extra_voter && is_rest_enough {
        let rest = match voters {
            2 => "one voter remains, as when the group was founded",
            _ => "the remaining voters tolerate as many failures",
        };
        return leave(format!("{}: {} is no longer a voter; {rest}", group.name, node.name)).await;
    }
    let votes =
        |target: &&&Node| target.id != node.id && members.member(target.id).is_some_and(|member| member.is_voter());
    if let Some(successor) = targets.iter().find(votes).filter(|_| has_extra_voter) {
        return leave(format!(
            "{}: {} votes in place of {}",
            group.name, successor.name, node.name
        ))
        .await;
    }

    // With an odd number, a joining member is replacing its own lost disk and cannot replace another voter.
    let is_taken = |member: &&Member| member.is_voter() || (!has_extra_member && member.role == MemberRole::Joining);
    let taken = members.members.iter().filter(is_taken).map(|member| member.replica);
    let taken: BTreeSet<ReplicaId> = taken.chain([node.id]).collect();
    let is_joining = |id| {
        members
            .member(id)
            .is_some_and(|member| member.role == MemberRole::Joining)
    };
    let keeps_spread = |new| !is_spread || vital_region(&[&staying[..], &[new]].concat()).is_none();
    let Some(target) = target(operator, node, targets, &taken, (is_joining, keeps_spread)).await else {
        if shrink {
            return leave(format!("{}: continues with one voter fewer", group.name)).await;
        }
        let problem = format!(
            "group {}: no node can replace {}: name one with --to, or let the group continue with fewer voters with \
             --shrink",
            group.name, node.name
        );
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    };

    let learner = if target.region == node.region {
        None
    } else {
        departure::prepare(operator, group, node).await?.1
    };
    operator.replace(group, node.id, target).await?;
    if is_spread {
        // A new voter comes last, so the group's leader would be in another region.
        let mut voters = operator.voters_of(&operator.members(group).await?);
        voters.sort_by_key(|voter| {
            group
                .survives
                .iter()
                .position(|region| *region == voter.region)
                .unwrap_or(usize::MAX)
        });
        operator.order(group, &voters).await?;
    }
    Ok(Some(with_learner(
        format!("{}: {} votes in place of {}", group.name, target.name, node.name),
        learner,
    )))
}

/// Picks a replacement that is up and not in `taken`: the first such node in `named`, if any are named. Otherwise
/// prefers a joining member left by an interrupted drain, then the same region, then no mirror, then the fewest
/// replicas, of those that keep the group's spread.
async fn target<'a>(
    operator: &Operator<'a>,
    node: &Node,
    named: &[&'a Node],
    taken: &BTreeSet<ReplicaId>,
    (is_joining, keeps_spread): (impl Fn(ReplicaId) -> bool, impl Fn(&'a Node) -> bool),
) -> Option<&'a Node> {
    let up = operator.statuses().await;
    let replicas = |id: ReplicaId| {
        up.iter()
            .find(|(found, _)| *found == id)
            .map(|(_, status)| status.groups.len())
    };
    let is_free = |candidate: &&&Node| !taken.contains(&candidate.id) && replicas(candidate.id).is_some();
    if !named.is_empty() {
        return named.iter().find(is_free).copied();
    }

    let is_in_use = |node: &Node| operator.cluster.region(&node.region).is_ok_and(Region::is_in_use);
    let all: Vec<&Node> = operator
        .cluster
        .nodes
        .iter()
        .filter(|node| is_in_use(node) && keeps_spread(node))
        .collect();
    let is_mirror = |free: &Node| operator.cluster.region(&free.region).is_ok_and(Region::is_read_only);
    let order = |free: &&&Node| {
        (
            !is_joining(free.id),
            free.region != node.region,
            is_mirror(free),
            replicas(free.id),
            free.id,
        )
    };
    all.iter().filter(is_free).min_by_key(order).copied()
}
