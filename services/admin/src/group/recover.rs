//! `group recover`: a failover of fewer servers, which gives up the silent members of one group.
//!
//! This is for a group that has lost its quorum for good. `plan` changes nothing: it chooses the members to keep,
//! describes what may be lost, and refuses a group that has a primary. `run` then [forces](super::force) the group. An
//! *incarnation* distinguishes a replica from earlier ones on the same node.

use std::time::Duration;

use cluster::config::{Cluster, Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::topology;
use multicast::ids::{GroupId, Level, ReplicaId};
use partition_replica::status::{GroupStatus, MembershipRole, NodeStatus, ReplicaRole};
use tokio::time::{Instant, timeout};

use super::force::{self, Force, Waivers};
use crate::claim::{self, Claim, Replica};
use crate::operator::old_replicas::log_end;
use crate::operator::{Operator, primary_of};
use crate::roster;

const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// `global` may be the next group that is to be recovered.
const ROSTER_TIMEOUT: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);

/// A recovery that was checked and not carried out yet. [`run`] carries it out.
pub struct Recovery<'a> {
    /// How the group continues.
    pub force: Force<'a>,
    /// A description of the possible losses.
    pub warning: String,
}

/// The result of a recovery.
pub struct Outcome {
    /// The last log entry that the group has kept.
    pub last_index: u64,
    /// The number of log entries that the survivor has taken from the backup.
    pub from_backup: u64,
    /// The names of the voters that were given up, if no bucket has recorded that yet, or if they may run the previous
    /// release.
    pub unfenced: Vec<String>,
}

/// Plans the recovery of a group without a primary. If no members are `named`, it keeps those that answer.
pub async fn plan<'a>(
    operator: &Operator<'a>,
    group: &'a Group,
    from: &'a Node,
    named: &[String],
) -> Result<Recovery<'a>> {
    let statuses = complete_statuses(operator, group).await?;
    let survivor = survivor(group, from, &statuses)?;
    let keep = keep(operator, named, group, from, &survivor, &statuses)?;
    let mut warning = warning(operator, group, from, &survivor, &keep, &statuses);
    if primary_of(group.id, &statuses).is_some() {
        let problem = format!(
            "group {} has a primary and needs no recovery. Replace lost voters with `globalfs group replace`; nothing \
             was changed",
            group.name
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    if let Some(doubt) = claim::doubt(operator.cluster).await {
        warning += &format!("\nAlso, {doubt}.");
    }
    let force = Force {
        group,
        from,
        survivor,
        keep,
    };
    Ok(Recovery { force, warning })
}

/// Carries out a recovery.
pub async fn run(operator: &Operator<'_>, recovery: &Recovery<'_>, waivers: &Waivers) -> Result<Outcome> {
    let mut forces = [recovery.force.clone()];
    let Force {
        group,
        from,
        survivor,
        keep,
    } = &recovery.force;
    let winners = Vec::from_iter(keep.iter().chain([from]));
    let mut claim = Claim::of_command(format!("group recover {}", group.name));
    claim.winners.extend(winners.iter().map(|node| node.name.clone()));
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
            lost_voters.push(operator.name(ReplicaId(member.node)));
        }
    }

    let prepared = force::prepare(operator, &mut forces, Some(claim), waivers).await?;
    let [force] = forces;
    let is_marked = force::carry_out(operator, &force).await?;
    if let Some(epoch) = prepared.epoch
        && group.id == GroupId::GLOBAL
        && let Err(failure) = raise_epoch(operator, epoch).await
    {
        operator.progress.warn(format!(
            "machines that know a later topology than {} may keep that until they restart: {}",
            from.name,
            failure.message()
        ));
    }

    if let Some(home) = roster::home_region(operator.cluster, group, survivor)
        && home != from.region
        && !matches!(
            timeout(
                ROSTER_TIMEOUT,
                roster::request_move_back(operator.client, operator.cluster, group, home)
            )
            .await,
            Ok(Ok(()))
        )
    {
        operator.progress.warn(format!(
            "group global does not answer, so group {0} stays in {1} until its old voter is back, or until \
             `globalfs group move {0} --to {home}`",
            group.name, from.region
        ));
    }

    // The previous release reads no marks of forces.
    let is_fenced = is_marked && survivor.level >= Level::NEWEST.0;
    Ok(Outcome {
        last_index: force.survivor.last_index,
        from_backup: prepared.from_backup.into_values().sum(),
        unfenced: if is_fenced { Vec::new() } else { lost_voters },
    })
}

/// Makes the recovered topology outrank the later versions that the force has dropped, as a failover does.
async fn raise_epoch(operator: &Operator<'_>, epoch: u64) -> Result {
    let file = Cluster::load(&operator.cluster.file)?;
    topology::change(operator.client, &file, |next, _| {
        next.epoch = next.epoch.max(epoch);
        Ok(())
    })
    .await?;
    Ok(())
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
/// survivor knows, and can follow it without a loss.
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
        replica.zip(member).is_some_and(|(replica, member)| {
            // A follower cuts off the entries that it does not know to be committed, which may have been acknowledged.
            let would_lose_entries =
                log_end(replica) > log_end(survivor) && replica.last_index > replica.committed_index;
            replica.incarnation == member.incarnation && !would_lose_entries
        })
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
  - every update of group {group} that was acknowledged and reached neither {from} nor the backup: a voter may
    lack a few, and a learner lacks all within its lag;
  - this group's part of multi-group updates that other groups have already executed: those are repaired and listed;
  - snapshots lose those updates too.
Members that follow: {kept}. Voters that are given up: {given_up}.
Those voters stop when they see the recovery in a bucket. If they come back, `globalfs region return` saves what only
they have."
    )
}
