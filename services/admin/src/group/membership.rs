//! Changes a running group's members, one at a time.
//!
//! The *planner* is the servers' task that chooses the members of groups. `Operator::pin` takes a group from it, so
//! that it does not undo the operator's change.
//!
//! `Operator::check_old_replica` fails if the node has a replica from before a failover, which may hold updates that no
//! other node has. A *promise* is the protection that a user has asked for a tree.

use cluster::config::{Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use maintenance_core::promise::Member;
use metadata::wire::registry::CommandKind;
use multicast::MemberRole;

use crate::operator::{Operator, TargetRole};

/// Adds a member and, if `waits`, waits until it has caught up.
pub async fn add(operator: &Operator<'_>, group: &Group, node: &Node, wanted: TargetRole, waits: bool) -> Result {
    // This check comes first, so that a refusal leaves the group with the planner.
    operator.check_old_replica(group, node.id).await?;

    match wanted {
        TargetRole::Voter => add_voter(operator, group, node).await?,
        // The planner leaves further learners alone.
        TargetRole::Learner => operator.add(group, node, wanted).await?,
    }
    if waits {
        operator.await_member(group, node, wanted).await?;
    }
    Ok(())
}

/// Adds a voter once the operator has confirmed the promises that this breaks. They are checked again if another change
/// comes first: two new voters together may give one region the majority.
async fn add_voter(operator: &Operator<'_>, group: &Group, node: &Node) -> Result {
    let region = operator.cluster.region_number(&node.region);
    let join = |members: &mut Vec<Member>| {
        members.retain(|member| member.node != node.id);
        members.push(Member {
            node: node.id,
            region,
            is_voter: true,
            is_up: true,
        });
    };

    loop {
        let version = operator.members(group).await?.version;
        operator.progress.confirm(operator.breaches(group, join).await).await?;
        operator.pin(group).await;
        if operator.add_from(group, Some(version), node, TargetRole::Voter).await? {
            return Ok(());
        }
    }
}

/// Makes a learner a voter.
pub async fn promote(operator: &Operator<'_>, group: &Group, node: &Node, waits: bool) -> Result {
    let members = operator.members(group).await?;
    match members.member(node.id).map(|member| member.role) {
        Some(MemberRole::Learner | MemberRole::Joining) => add(operator, group, node, TargetRole::Voter, waits).await,
        Some(MemberRole::Voter) => Err(Failure::new(
            ErrorKind::Conflict,
            format!("{} is already a voter of group {}", node.name, group.name),
        )),
        None => {
            let problem = format!(
                "{} is not a learner of group {}; use `globalfs group add-voter` for a node that is not a member",
                node.name, group.name
            );
            Err(Failure::new(ErrorKind::Conflict, problem))
        }
    }
}

/// Removes a member that has the given role, or a replica that an earlier removal has left behind.
pub async fn remove(operator: &Operator<'_>, group: &Group, node: &Node, kind: TargetRole) -> Result {
    let members = operator.members(group).await?;
    match (members.member(node.id).map(|member| member.role), kind) {
        (Some(MemberRole::Voter), TargetRole::Learner) => {
            let problem = format!(
                "{} is a voter of group {}: use `globalfs group remove-voter`",
                node.name, group.name
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        (Some(MemberRole::Learner), TargetRole::Voter) => {
            let problem = format!(
                "{} is a learner of group {}: use `globalfs group remove-learner`",
                node.name, group.name
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        (Some(_), _) => {}
        (None, _) => {
            operator.check_old_replica(group, node.id).await?;
            // An earlier command may have left a replica behind.
            if operator.replica(group.id, node.id).await.is_none() {
                let problem = format!("{} is not a member of group {}", node.name, group.name);
                return Err(Failure::new(ErrorKind::Conflict, problem));
            }
        }
    }
    operator.pin(group).await;
    let is_deleted = operator.remove(group, node.id).await?;
    note_left(operator, group, node, is_deleted);

    if let Ok(region) = operator.cluster.region(&node.region)
        && region.is_selective
    {
        operator.progress.warn(format!(
            "region {0} gets a learner of group {1} again when it reads there, or when the group needs a third region; \
             `globalfs region set {0} --follow false` ends that",
            region.name, group.name
        ));
    }
    Ok(())
}

fn note_left(operator: &Operator<'_>, group: &Group, node: &Node, is_deleted: bool) {
    if !is_deleted {
        operator.progress.step(format!(
            "{} does not answer: its inactive replica of group {} remains; repeat the command when the node is back \
             to delete the replica",
            node.name, group.name
        ));
    }
}

/// Replaces the voter `old` with `new`. Unless it `waits`, it only adds `new`.
pub async fn replace(operator: &Operator<'_>, group: &Group, old: &Node, new: &Node, waits: bool) -> Result {
    if old.id == new.id {
        return Err(Failure::new(ErrorKind::InvalidInput, "a node cannot replace itself"));
    }
    for node in [old, new] {
        operator.check_old_replica(group, node.id).await?;
    }

    let members = operator.members(group).await?;
    // An interrupted run may have done half of the work.
    let known = members.member(new.id);
    // A learner may merely follow, unless it waits for the place that `old` has left in a full group.
    let has_room_for_one = members.voters().count() + 1 == multicast::membership::VOTERS_MAX;
    let command = operator
        .unfinished(
            CommandKind::Membership,
            &format!("replace {} {}", group.id, old.id),
            &["group", "replace", &group.name, &old.name, &new.name],
        )
        .await;
    let is_begun =
        command.is_resumed() || known.is_some_and(|known| known.role != MemberRole::Learner || has_room_for_one);
    if members.member(old.id).is_none() && !is_begun {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("{} is not a member of group {}", old.name, group.name),
        ));
    }
    if !waits && members.is_full() && known.is_none_or(|known| !known.is_voter()) {
        let problem = format!(
            "group {} has the maximum number of voters: {} must leave before {} can vote, so --no-wait is not \
             possible; nothing was changed",
            group.name, old.name, new.name
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    operator.pin(group).await;
    if !waits {
        if known.is_none_or(|known| !known.is_voter()) {
            operator.add(group, new, TargetRole::Voter).await?;
        }
        return Ok(());
    }
    let is_deleted = command.run(operator.replace(group, old.id, new)).await?;
    note_left(operator, group, old, is_deleted);
    Ok(())
}
