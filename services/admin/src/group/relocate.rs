//! Moves a whole group to another region, by changing its voters. No inode changes its home.
//!
//! The new voters are an odd number of the target region's nodes that answer. The operator first confirms the *losses*:
//! the ways in which the move weakens the group or the protection that was promised for its trees. A group whose voters
//! were spread over regions by `place set --survive` no longer outlives any one region after the move, so that setting
//! is removed from the group and its trees.

use cluster::config::topology::Topology;
use cluster::config::{Cluster, Group, Node};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Loss;
use fs_client::connect::{client_failure, topology};
use maintenance_core::promise::{Facts, Member};
use metadata::wire::registry::{CommandKind, Intent, Record};
use multicast::ids::GroupId;
use serde::Serialize;

use crate::operator::Operator;
use crate::spread::vital_region;

const VOTERS_MAX: usize = 5;

/// The voters before and after a move, the preferred primary first.
#[derive(Serialize)]
pub struct Report {
    /// The names of the old voters.
    pub from: Vec<String>,
    /// The names of the new ones.
    pub voters: Vec<String>,
}

/// Gives the group as many voters in `region` as it has now, if the region has the nodes. Resumes if run again after an
/// interruption.
pub async fn run(
    operator: &Operator<'_>,
    file: &Cluster,
    group: &Group,
    region: &str,
    is_dry_run: bool,
) -> Result<Report> {
    let target = operator.cluster.region(region)?;
    if !target.is_in_use() || target.is_read_only() {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("region {region} is read-only, lost or being removed"),
        ));
    }
    let members = operator.members(group).await?;
    let (old, mut new) = (
        operator.voters_of(&members),
        operator.candidates(Some(&members), region).await,
    );
    let command = operator
        .unfinished(
            CommandKind::Membership,
            &format!("move {}", group.id),
            &["group", "move", &group.name, "--to", region],
        )
        .await;
    // The command's record keeps the number from the first attempt, so a resumed move aims at the same number.
    let count = usize::from(
        *command
            .record
            .borrow_mut()
            .voters
            .entry(group.id)
            .or_insert(voters_wanted(&old) as u8),
    );
    // `(n - 1) | 1` is the largest odd number up to `n`.
    new.truncate(count.min(new.len().saturating_sub(1) | 1));
    if new.is_empty() {
        let problem = format!("no node of region {region} answers: see `globalfs status`; nothing was changed");
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    let of_voters = losses(operator.cluster, group, &old, (region, new.len()));
    let mut losses = Vec::from_iter(of_voters.into_iter().map(Loss::from));
    let relocate = |members: &mut Vec<Member>| {
        members.iter_mut().for_each(|member| member.is_voter = false);
        members.extend(new.iter().map(|node| Member {
            node: node.id,
            region: target.number,
            is_voter: true,
            is_up: true,
        }));
    };
    losses.extend(operator.breaches(group, relocate).await);
    let names = |nodes: &[&Node]| nodes.iter().map(|node| node.name.clone()).collect();
    let report = Report {
        from: names(&old),
        voters: names(&new),
    };
    if is_dry_run {
        losses.iter().for_each(|loss| operator.progress.announce(loss));
        return Ok(report);
    }
    operator.progress.confirm(losses).await?;
    // The planner chooses the members of groups, and could undo this move. Pinning
    // `global` prevents that. The planner keeps any other group where its voters are.
    if group.id == GroupId::GLOBAL {
        operator.pin(group).await;
    }
    command.run(move_voters(operator, file, group, &new)).await?;
    check_new_promises(operator, group, &old).await?;
    Ok(report)
}

/// Fails if the move has broken a promise that was made while it ran, and that the operator has therefore not given up.
///
/// A promise and a group's members are in different logs. So both commands look again after their own change, and at
/// least one of them sees the other's.
async fn check_new_promises(operator: &Operator<'_>, group: &Group, old_voters: &[&Node]) -> Result {
    let undo = |facts: &mut Facts| {
        let members = &mut facts.groups.entry(group.id).or_default().members;
        members.iter_mut().for_each(|member| member.is_voter = false);
        members.extend(old_voters.iter().map(|node| Member {
            node: node.id,
            region: operator.cluster.region_number(&node.region),
            is_voter: true,
            is_up: true,
        }));
    };
    let assessment = operator.assess().await;
    if assessment.registry.is_none() {
        let problem = format!(
            "group {} has moved, but group global has not said whether that breaks a promise: see `globalfs doctor`",
            group.name
        );
        return Err(Failure::new(ErrorKind::Incomplete, problem));
    }
    let mut breaches = assessment.past_breaches(undo);
    let confirmed = operator.progress.ended_promises();
    breaches.retain(|breach| {
        breach
            .promise
            .as_ref()
            .is_some_and(|subject| !confirmed.contains(subject))
    });
    if breaches.is_empty() {
        return Ok(());
    }

    breaches.iter().for_each(|breach| operator.progress.announce(breach));
    let problem = format!(
        "group {} has moved, but a promise that was made meanwhile is broken by that: see `globalfs doctor`",
        group.name
    );
    Err(Failure::new(ErrorKind::Incomplete, problem))
}

async fn move_voters(operator: &Operator<'_>, file: &Cluster, group: &Group, new: &[&Node]) -> Result {
    if !group.survives.is_empty() {
        // The move ends `--survive` for the group's trees. Remove it from their intents (the stored form of the
        // protection that was asked for a tree), and then from the topology.
        let registry = operator.client.registry().await.map_err(client_failure)?;
        for intent in registry.all_intents().filter(|intent| {
            intent
                .survival
                .as_ref()
                .is_some_and(|survival| survival.group == group.id)
        }) {
            let ended = Record::Tree(Intent {
                survival: None,
                ..intent.clone()
            });
            operator
                .client
                .fs()
                .trees()
                .record(ended, None)
                .await
                .map_err(client_failure)?;
        }

        let unmark = |next: &mut Topology, _| {
            next.groups
                .iter_mut()
                .filter(|known| known.name == group.name)
                .for_each(|known| known.survives.clear());
            Ok(())
        };
        topology::change(operator.client, file, unmark).await?;
    }
    operator.set_voters(group, new).await?;
    // The old primary has handed over, and the command ends when updates go on.
    operator.primary(group).await.map(drop)
}

/// The number of voters that the group should have afterwards. It is odd, and the same at each step of a move, during
/// which a group has the voters of both regions.
fn voters_wanted(voters: &[&Node]) -> usize {
    let in_region = |node: &&Node| voters.iter().filter(|voter| voter.region == node.region).count();
    let most = voters.iter().map(in_region).max().unwrap_or(1);
    (most | 1).max(if voters.len() > 2 { 3 } else { 1 }).min(VOTERS_MAX)
}

/// One sentence for each way in which a move to `count` voters in `region` weakens the group or its placement.
fn losses(cluster: &Cluster, group: &Group, old: &[&Node], (region, count): (&str, usize)) -> Vec<String> {
    let (name, mut losses) = (&group.name, Vec::new());
    if vital_region(old).is_none() {
        let who = if group.id == GroupId::GLOBAL {
            "the whole file system"
        } else {
            "its directories"
        };
        losses.push(format!(
            "group {name} outlives any region now; afterwards {who} will be down with {region}"
        ));
    }
    if count < voters_wanted(old) {
        losses.push(format!(
            "too few nodes of {region} answer, so group {name} gets {count} instead of {} voters",
            voters_wanted(old)
        ));
    }
    let named = cluster
        .rules
        .iter()
        .flat_map(|rule| &rule.groups)
        .find(|(of, id)| **id == group.id && *of != region);
    losses.extend(named.map(|(of, _)| {
        format!("a rule puts new directories of {of} on group {name}, which will be far: repeat `globalfs place auto`")
    }));
    losses
}
