//! Creates and deletes groups.
//!
//! Both are changes of the topology. A new group begins with one voter, its *founder*, and gets the others by changes
//! of membership. A group that is to be deleted is first marked as *closing*, so that nothing more is placed on it. It
//! is then marked as removed if it is empty, and opened again if not.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::topology::{GroupEntry, Topology};
use cluster::config::{Cluster, Group, Node};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use fs_client::connect::{ClientOptions, client_failure, topology};
use metadata::wire::moves::NamedInode;
use metadata::wire::registry::CommandKind;
use multicast::ids::GroupId;
use partition_replica::status::GroupStatus;
use tokio::time::Instant;

use crate::operator::{Operator, TargetRole};
use crate::subvolume::quota;
use crate::usage::{self, Location};
use crate::{backup, data, follow, history, pending_removal, rules};

/// Running nodes learn of a deleted group within this time.
const DELETE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a deletion waits for the files that were just removed.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(8);
const PAUSE: Duration = Duration::from_millis(200);
/// How many directory levels are searched for placements on the group.
const PLACED_DEPTH: usize = 3;

/// Founds the group on the first node, then adds the others and the learners that regions lack. Resumes if run again
/// after an interruption. Returns the cluster with the new group.
pub async fn create(
    operator: &Operator<'_>,
    file: &Cluster,
    name: &str,
    voters: &[String],
    waits: bool,
) -> Result<Cluster> {
    voters
        .iter()
        .try_for_each(|voter| operator.cluster.node(voter).map(drop))?;
    let command = operator
        .unfinished(
            CommandKind::Membership,
            &format!("group {name}"),
            &["group", "create", name, "--on", &voters.join(",")],
        )
        .await;
    let founding = async {
        let cluster = found(operator, file, name, voters, waits).await?;
        let group = cluster.group(name)?;
        if would_planner_add_voters(&cluster, voters)? {
            operator.pin(group).await;
        }
        Ok(cluster)
    };
    // The planner rests while the command is recorded, so it changes nothing before the group is pinned.
    command.run(founding).await
}

/// Whether the planner would overrule this choice of voters: it makes an even number odd, and gives a sole voter two
/// more where the region has the nodes.
fn would_planner_add_voters(cluster: &Cluster, voters: &[String]) -> Result<bool> {
    let [sole] = voters else {
        return Ok(voters.len().is_multiple_of(2));
    };
    let region = &cluster.node(sole)?.region;
    let neighbours = cluster
        .nodes
        .iter()
        .filter(|node| node.region == *region && node.name != *sole);
    Ok(neighbours.count() >= 2)
}

/// As [`create`], within another command.
pub async fn found(
    operator: &Operator<'_>,
    file: &Cluster,
    name: &str,
    voters: &[String],
    waits: bool,
) -> Result<Cluster> {
    net::pki::check_name(name).or_kind(ErrorKind::InvalidInput)?;
    let nodes = voters
        .iter()
        .map(|name| operator.cluster.node(name))
        .collect::<Result<Vec<&Node>>>()?;
    let Some(&founder) = nodes.first() else {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            format!("group {name} needs at least one voter"),
        ));
    };
    let Some(status) = operator.node_status(founder.id).await else {
        let problem = format!(
            "node {} does not answer, and the group must be founded there",
            founder.name
        );
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    };
    // The incarnation of the founder's disk. "0" is that of a disk which the cluster was founded with.
    let disk = status.disk.filter(|disk| disk != "0");
    let add =
        |next: &mut Topology, level: multicast::Level| match next.groups.iter_mut().find(|known| known.name == name) {
            // An earlier run has added the group: resume.
            Some(known) if !known.removed && known.voters == [founder.name.clone()] => {
                // An interrupted deletion may have left the group closing.
                known.closing = false;
                Ok(())
            }
            Some(_) => {
                let problem = format!(
                    "the group name {:?} is already in use or was used before: choose another name",
                    name
                );
                Err(Failure::new(ErrorKind::Conflict, problem))
            }
            None => {
                pending_removal::cancel(next, &founder.name)?;
                let (name, voters) = (name.to_owned(), vec![founder.name.clone()]);
                next.groups.push(GroupEntry {
                    name,
                    voters,
                    disk: disk.clone(),
                    level: level.0,
                    ..GroupEntry::default()
                });
                Ok(())
            }
        };
    let cluster = file
        .clone()
        .with_topology(&topology::change(operator.client, file, add).await?);
    let (group, operator) = (
        cluster.group(name)?,
        &Operator {
            cluster: &cluster,
            ..*operator
        },
    );
    let members = operator.members(group).await?;
    for node in nodes
        .into_iter()
        .filter(|node| members.member(node.id).is_none_or(|member| !member.is_voter()))
    {
        operator.add(group, node, TargetRole::Voter).await?;
        if waits {
            operator.await_member(group, node, TargetRole::Voter).await?;
        }
    }

    data::fence_old_buckets(operator.client, &cluster, group).await?;
    data::inherit(operator.client, &cluster, group).await?;
    history::inherit(operator.client, group).await?;
    backup::await_first(operator.client, &cluster, operator.progress).await?;
    let completion = follow::complete(operator, waits).await;
    for (group, node) in &completion.added {
        operator
            .progress
            .step(format!("{} is a learner of group {}", node.name, group.name));
    }
    // The group works without the missing learners.
    if let Some(problem) = completion.problem {
        operator.progress.warn(problem);
    }
    Ok(cluster)
}

/// Deletes a group that is empty, or has only files with several names. It is closed to placements first, so that
/// nothing arrives while it is checked.
pub async fn delete(operator: &Operator<'_>, file: &Cluster, client_options: &ClientOptions, group: &Group) -> Result {
    if group.id == GroupId::GLOBAL {
        return Err(Failure::new(
            ErrorKind::InvalidInput,
            "group global cannot be deleted: it holds the root directory and the topology",
        ));
    }
    operator.check_old_replicas(group).await?;

    let command = operator
        .unfinished(
            CommandKind::Membership,
            &format!("group {}", group.name),
            &["group", "delete", &group.name],
        )
        .await;
    let emptying = async {
        is_empty(operator, client_options, group).await?;
        hand_over_records(operator, group).await
    };
    command.run(close(operator, file, group, emptying)).await?;
    await_deletion(
        operator,
        &file.clone().with_topology(&topology::fetch(operator.client).await?),
        group,
    )
    .await;
    Ok(())
}

/// Closes a group, and marks it as deleted if it then passes the check.
async fn close(operator: &Operator<'_>, file: &Cluster, group: &Group, check: impl Future<Output = Result>) -> Result {
    let mark = async |closing: bool, removed: bool| {
        let mark = |next: &mut Topology, _| {
            for known in next.groups.iter_mut().filter(|known| known.name == group.name) {
                (known.closing, known.removed) = (closing, removed);
            }
            Ok(())
        };
        topology::change(operator.client, file, mark).await
    };

    // Mark the group as closing. Clients may go on placing directories there by a rule until they learn of that.
    if mark(true, false)
        .await?
        .rules
        .iter()
        .any(|rule| rule.groups.values().any(|name| *name == group.name))
    {
        rules::await_clients(operator.progress).await;
    }
    if let Err(failure) = check.await {
        mark(false, false).await?;
        return Err(failure);
    }
    mark(false, true).await.map(drop)
}

/// Repairs the quotas, and waits a limited time for the running nodes to delete their replicas of the group.
async fn await_deletion(operator: &Operator<'_>, remaining: &Cluster, group: &Group) {
    operator.client.forget_groups(&[group.id]);
    quota::repair_or_warn(operator.client, remaining, operator.progress).await;
    let until = Instant::now() + DELETE_TIMEOUT;
    let is_there = |replica: &GroupStatus| replica.group == group.id.0;
    while Instant::now() < until
        && operator
            .statuses()
            .await
            .iter()
            .any(|(_, status)| status.groups.iter().any(is_there))
    {
        tokio::time::sleep(PAUSE).await;
    }
    let statuses = operator.statuses().await;
    let silent = operator
        .cluster
        .nodes
        .iter()
        .filter(|node| statuses.iter().all(|(id, _)| *id != node.id));
    for node in silent {
        operator.progress.step(format!(
            "{} does not answer: any replica of the group there is deleted when the node returns",
            node.name
        ));
    }
}

/// Moves each file to the group of one of its names, and returns how many have moved.
async fn move_linked(operator: &Operator<'_>, files: Vec<NamedInode>) -> Result<u64> {
    let mut by_target: BTreeMap<GroupId, Vec<NamedInode>> = BTreeMap::new();
    for file in files {
        // A file with a name in a tree of `place set --survive` must go on surviving, so prefer that tree's group.
        let survives = |id: &GroupId| {
            operator
                .cluster
                .groups
                .iter()
                .any(|one| one.id == *id && !one.survives.is_empty())
        };
        if let Some(target) = file.names.iter().map(|(dir, _)| dir.home).max_by_key(survives) {
            by_target.entry(target).or_default().push(file);
        }
    }
    let mut all = 0;
    for (target, files) in by_target {
        let moved = operator
            .client
            .move_files(files, target)
            .await
            .map_err(client_failure)?
            .moved;
        operator.progress.step(format!(
            "{moved} hard-linked files have moved to group {}",
            operator.cluster.group_name(target)
        ));
        all += moved;
    }
    Ok(all)
}

/// Fails if anything needs the group.
async fn is_empty(operator: &Operator<'_>, client_options: &ClientOptions, group: &Group) -> Result {
    let placed = operator.client.placements(PLACED_DEPTH).await.map_err(client_failure)?;
    if let Some(placed) = placed.iter().find(|placed| placed.placement == group.id) {
        let problem = format!(
            "{} is placed on group {}: `globalfs place set` moves it to another one; nothing was removed",
            placed.path, group.name
        );
        return Err(Failure::new(ErrorKind::Conflict, problem));
    }
    let until = Instant::now() + RELEASE_TIMEOUT;
    let usage = loop {
        let mut usage = usage::scan(operator, client_options, Location::Group(group.id)).await?;

        // Stop if the group is empty, or has more than hard-linked and removed files, which alone can still go away.
        if usage.count == 0 || usage.linked_count + usage.nameless_count < usage.count {
            break usage;
        }
        // `place set` leaves a file that has names outside its tree.
        if move_linked(operator, std::mem::take(&mut usage.linked)).await? > 0 {
            continue;
        }
        if usage.linked_count > 0 || Instant::now() > until {
            break usage;
        }
        operator.progress.step("waiting for mounts to release removed files");
        tokio::time::sleep(RELEASE_TIMEOUT / 4).await;
    };
    if usage.count > 0 {
        let what = format!("group {} has", group.name);
        return Err(usage.refuse(
            operator.progress,
            &what,
            "`globalfs place set` moves directories to another group",
        ));
    }
    history::check_unused(operator.client, group).await?;
    let statuses = operator.statuses().await;
    let unfinished = statuses
        .iter()
        .flat_map(|(_, status)| &status.groups)
        .flat_map(|replica| &replica.unfinished);
    if unfinished
        .flat_map(|command| &command.destinations)
        .any(|destination| *destination == group.id.0)
    {
        let problem = format!(
            "group {} is involved in unfinished updates: try again; nothing was removed",
            group.name
        );
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    }
    Ok(())
}

/// Directories that have left the group may have left the records of their imports there. Without those, a repeated
/// import would bring removed files back.
async fn hand_over_records(operator: &Operator<'_>, group: &Group) -> Result {
    let client = operator.client;
    // The client must know the level, by which it tells whether there can be records.
    client.level(group.id).await.map_err(client_failure)?;
    let handing_over = client.fs().names().hand_over_records(group.id);
    handing_over.await.map_err(|errno| {
        let problem = format!(
            "group {} cannot pass on its records of imports ({errno}): try again; nothing was removed",
            group.name
        );
        Failure::new(ErrorKind::Unavailable, problem)
    })
}
