//! Makes a group skip a log entry that none of its replicas can execute.
//!
//! A replica *halts* at an entry that it cannot execute. The skip is requested from the halted voter with the most
//! advanced log. It is refused if any replica that answers has executed the entry.

use std::time::Duration;

use cluster::config::Group;
use cluster::error::{ErrorKind, Failure, Result};
use metadata::wire::operate::{Operated, Operation, Refusal};
use metadata::wire::protocol::Reply;
use multicast::ids::{LogIndex, ReplicaId};
use partition_replica::status::{GroupStatus, HaltStatus, ReplicaRole};
use tokio::time::Instant;

use super::recover::complete_statuses;
use crate::operator::Operator;
use crate::operator::old_replicas::log_end;

/// How long the group may take to elect a primary and commit the skip.
const TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(200);

/// The replicas of one group that answer, by node.
type Replicas = Vec<(ReplicaId, GroupStatus)>;

/// Fails if the entry must not be skipped. Describes the possible losses, unless the group has skipped it already.
pub async fn check(operator: &Operator<'_>, group: &Group, entry: u64) -> Result<Option<String>> {
    let replicas = replicas(operator, group).await?;
    if is_skipped(&replicas, entry) {
        return Ok(None);
    }
    let (_, voter, halt) = candidate(operator, group, &replicas, entry)?;
    Ok(Some(warning(operator, group, &replicas, voter, halt)))
}

/// Repeats the request until the group has a primary past the entry. Returns the next halt, if one comes first.
pub async fn skip(operator: &Operator<'_>, group: &Group, entry: u64) -> Result<Option<HaltStatus>> {
    let until = Instant::now() + TIMEOUT;
    let mut obstacle = "no primary is elected: start a quorum of its voters".to_owned();
    while Instant::now() < until {
        let replicas = replicas(operator, group).await?;
        let mut past = replicas
            .iter()
            .map(|(_, replica)| replica)
            .filter(|replica| replica.skipped.contains(&entry));
        if past.clone().any(|replica| replica.role == ReplicaRole::Primary) {
            return Ok(None);
        }
        if let Some(halt) = past.find_map(|replica| replica.halt.clone()) {
            return Ok(Some(halt));
        }
        // Without a halted voter, the skip has been committed and is about to be applied.
        if !is_skipped(&replicas, entry) && halted_voter(&replicas, entry).is_some() {
            let (node, ..) = candidate(operator, group, &replicas, entry)?;
            match operator
                .client
                .operate(
                    node,
                    Operation::Skip {
                        group: group.id,
                        index: LogIndex(entry),
                    },
                )
                .await
            {
                Ok(Reply::Operated(Operated::Refused(refusal @ Refusal::NotPermitted))) => {
                    return Err(Failure::new(ErrorKind::NotPermitted, refusal.to_string()));
                }
                Ok(Reply::Operated(Operated::Refused(why))) => obstacle = format!("{}: {why}", operator.name(node)),
                Err(error) => obstacle = format!("{}: {error}", operator.name(node)),
                Ok(_) => {}
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
    let problem = format!(
        "group {} has not skipped entry {entry}: {obstacle}; then repeat this command",
        group.name
    );
    Err(Failure::new(ErrorKind::Unavailable, problem))
}

async fn replicas(operator: &Operator<'_>, group: &Group) -> Result<Replicas> {
    let statuses = complete_statuses(operator, group).await?;
    if statuses.is_empty() {
        return Err(Failure::new(
            ErrorKind::Unavailable,
            "no node answers: see `globalfs status`",
        ));
    }
    let replicas = statuses
        .into_iter()
        .flat_map(|(node, status)| status.groups.into_iter().map(move |one| (node, one)));
    Ok(replicas.filter(|(_, replica)| replica.group == group.id.0).collect())
}

fn is_skipped(replicas: &Replicas, entry: u64) -> bool {
    replicas.iter().any(|(_, replica)| replica.skipped.contains(&entry))
}

/// Of the voters that are halted at the entry, the one with the best log.
fn halted_voter(replicas: &Replicas, entry: u64) -> Option<(ReplicaId, &GroupStatus, &HaltStatus)> {
    let halted = replicas
        .iter()
        .filter_map(|(node, replica)| Some((*node, replica, replica.halt.as_ref()?)));
    let voters = halted.filter(|(node, replica, halt)| halt.index == entry && replica.voters.contains(&node.0));
    voters.max_by_key(|(_, replica, _)| log_end(replica))
}

/// The voter to ask, unless the entry must not be skipped.
fn candidate<'a>(
    operator: &Operator<'_>,
    group: &Group,
    replicas: &'a Replicas,
    entry: u64,
) -> Result<(ReplicaId, &'a GroupStatus, &'a HaltStatus)> {
    let name = &group.name;
    let refuse = |problem: String| {
        Err(Failure::new(
            ErrorKind::Conflict,
            format!("{problem}; nothing was changed"),
        ))
    };
    let Some(voter) = halted_voter(replicas, entry) else {
        return refuse(format!(
            "no voter of group {name} is halted at entry {entry}: see `globalfs status`"
        ));
    };
    match replicas.iter().find(|(_, replica)| replica.has_executed(entry)) {
        Some((node, _)) => refuse(format!(
            "{} has executed entry {entry} of group {name}, so it must not be skipped: `globalfs status` shows how \
             the halted replicas can recover",
            operator.name(*node)
        )),
        None => Ok(voter),
    }
}

fn warning(
    operator: &Operator<'_>,
    group: &Group,
    replicas: &Replicas,
    voter: &GroupStatus,
    halt: &HaltStatus,
) -> String {
    let mut lines = vec![
        format!("Group {} is halted: {halt}", group.name),
        "If the group skips that entry:".to_owned(),
    ];
    lines.push(match (&halt.command, halt.is_decided) {
        (Some(_), false) => "  - the update fails with EIO and changes nothing".to_owned(),
        (Some(_), true) => {
            "  - the update fails with EIO in this group, while its other groups execute their parts: a \
                            file that it moves into this group is lost"
                .to_owned()
        }
        (None, _) => "  - the entry has no effect: a session that it closes keeps its locks and orphans".to_owned(),
    });
    let members = voter.members.iter().map(|member| ReplicaId(member.node));
    let absent: Vec<String> = members
        .filter(|id| replicas.iter().all(|(node, _)| node != id))
        .map(|id| operator.name(id))
        .collect();
    if !absent.is_empty() {
        lines.push(format!(
            "  - the update is lost even if an unreachable member ({}) has executed and acknowledged it; start those \
             members first if you can",
            absent.join(", ")
        ));
    }
    lines.join("\n")
}
