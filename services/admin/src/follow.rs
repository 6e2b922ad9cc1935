//! Gives a region a replica of each group, so that its mounts read nearby: once by `globalfs region follow`, or
//! whenever the cluster changes if the region has `follow = true`.
//!
//! A region *follows* a group if it has a learner (a replica without a vote) of it. With `follow = "auto"`, the
//! *planner*, the servers' task that chooses the members of groups, may leave a region out of some groups; such a
//! region is *selective*. A *promise* is a protection that was asked for. Where it makes writers wait for a region,
//! that region must follow every group.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::config::topology::Topology;
use cluster::config::{Cluster, Follow, Group, Node, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::members::Members;
use fs_client::connect::topology;
use health::status::following;
use multicast::Membership;
use multicast::ids::GroupId;

use crate::operator::{Operator, TargetRole};

/// How long a command waits for the learners that its promise needs.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3600);

/// A region's replica of a group.
pub struct Replica<'a> {
    /// The group.
    pub group: &'a Group,
    /// The node that hosts the replica.
    pub node: &'a Node,
    /// The replica is a learner that [`add_learners`] has just added.
    pub is_added: bool,
}

/// Adds a learner for each of `groups` and `global` that has no member in the region. An empty list means all groups.
/// With `waits`, returns only when the learners have caught up.
pub async fn add_learners<'a>(
    operator: &Operator<'a>,
    region: &str,
    groups: &[String],
    waits: bool,
) -> Result<Vec<Replica<'a>>> {
    let cluster = operator.cluster;
    let region = &cluster.region(region)?.name;
    let named = groups
        .iter()
        .map(|name| Ok(cluster.group(name)?.id))
        .collect::<Result<Vec<_>>>()?;
    let nodes: Vec<&Node> = cluster.nodes.iter().filter(|node| node.region == *region).collect();
    if nodes.is_empty() {
        return Err(without_nodes(region));
    }
    let is_chosen = |group: &&Group| named.is_empty() || named.contains(&group.id) || group.id == GroupId::GLOBAL;
    let (mut replicas, mut learners) = (Vec::new(), Vec::new());
    for group in cluster.groups.iter().filter(is_chosen) {
        let members = operator.members(group).await?;
        let has_voter = |node: &&&Node| members.member(node.id).is_some_and(|member| member.is_voter());
        if let Some(node) = nodes
            .iter()
            .filter(|node| members.member(node.id).is_some())
            .max_by_key(has_voter)
        {
            if !has_voter(&node) {
                learners.push((group, *node));
            }
            replicas.push(Replica {
                group,
                node,
                is_added: false,
            });
            continue;
        }
        let node = choose_node(operator, &nodes, group)
            .await
            .ok_or_else(|| silent(region))?;
        ensure_learner(operator, group, node).await?;
        replicas.push(Replica {
            group,
            node,
            is_added: true,
        });
        learners.push((group, node));
    }
    // Only now, so that all learners catch up at the same time. Those of an interrupted run are among them.
    if waits {
        for (group, node) in learners {
            operator.await_member(group, node, TargetRole::Learner).await?;
        }
    }
    Ok(replicas)
}

/// Makes `regions`, for which writers are about to wait, follow every group: adds the learners that they lack, and
/// changes `follow = "auto"` to `true`. The setting stays when the promise ends, because a file that has left the tree
/// keeps its policy.
///
/// `groups` hold the promise's tree, so a learner that cannot be added to one of them is an error. The planner adds
/// other missing learners when their groups answer again.
pub(crate) async fn prepare_promise(operator: &Operator<'_>, regions: &[&Region], groups: &[GroupId]) -> Result {
    // The setting changes in all regions with `auto`. In a cluster of up to three regions none is selective, but it
    // would become so when the cluster grows.
    let automatic = regions
        .iter()
        .filter(|region| region.is_in_use() && region.follow == Some(Follow::Auto));
    let automatic = Vec::from_iter(automatic.map(|region| &region.name));
    if automatic.is_empty() || operator.cluster.roster.is_none() {
        return Ok(());
    }
    let file = load_without_override(operator, &automatic)?;

    // Learners are added only in the regions that are selective today.
    let mut selective = regions.to_vec();
    selective.retain(|region| region.is_selective && region.is_in_use());
    let has_node = |region: &Region| operator.cluster.nodes.iter().any(|node| node.region == region.name);
    if let Some(region) = selective.iter().find(|region| !has_node(region)) {
        return Err(without_nodes(&region.name));
    }

    let completion = complete_regions(operator, &selective, true).await;
    for (group, node) in &completion.added {
        operator
            .progress
            .step(format!("{} is a learner of group {}", node.name, group.name));
    }

    // Some learner is missing. Try those of `groups` again, and fail only if one of them cannot be added.
    if let Some(problem) = completion.problem {
        let names = Vec::from_iter(groups.iter().map(|group| operator.cluster.group_name(*group)));
        for region in selective {
            add_learners(operator, &region.name, &names, false).await?;
        }
        operator.progress.warn(problem);
    }

    follow_everything(operator, &file, &automatic).await
}

/// The cluster's file, unless it would override a change of these regions' setting.
fn load_without_override(operator: &Operator<'_>, names: &[&String]) -> Result<Cluster> {
    let file = Cluster::load(&operator.cluster.file)?;
    if let Some(name) = names
        .iter()
        .find(|name| file.region(name).is_ok_and(|own| own.follow.is_some()))
    {
        let problem = format!(
            "writers are to wait for region {name}, so it must follow every group: remove its `follow = \"auto\"` \
             from {} and from every copy of that file",
            file.file.display()
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }

    Ok(file)
}

async fn follow_everything(operator: &Operator<'_>, file: &Cluster, names: &[&String]) -> Result {
    let set = |next: &mut Topology, _| {
        for entry in next.regions.iter_mut().filter(|entry| names.contains(&&entry.name)) {
            entry.set_following(Follow::All);
        }
        Ok(())
    };
    topology::change(operator.client, file, set).await?;

    for name in names {
        operator.progress.step(format!(
            "region {name} follows every group from now on, because writers wait for it"
        ));
    }
    Ok(())
}

/// The result of [`complete`].
#[derive(Default)]
pub struct Completion<'a> {
    /// The new learners.
    pub added: Vec<(&'a Group, &'a Node)>,
    /// The groups whose new learner could not be added, or was not seen to catch up.
    pub unfinished: BTreeSet<GroupId>,
    /// The first obstacle, with what to do about it.
    pub problem: Option<String>,
}

/// Adds the learners that regions with `follow = true` lack.
pub async fn complete<'a>(operator: &Operator<'a>, waits: bool) -> Completion<'a> {
    let following = Vec::from_iter(operator.cluster.regions.iter().filter(|region| region.follows()));
    complete_regions(operator, &following, waits).await
}

/// Adds the learners that one region with `follow = true` lacks, and waits for them. A failure is only a warning.
/// Returns the groups for which it has failed.
pub(crate) async fn complete_region(operator: &Operator<'_>, region: &Region) -> BTreeSet<GroupId> {
    let completion = complete_regions(operator, &[region], true).await;
    for (group, node) in &completion.added {
        operator
            .progress
            .step(format!("{} is a learner of group {}", node.name, group.name));
    }
    if let Some(problem) = completion.problem {
        operator.progress.warn(problem);
    }
    completion.unfinished
}

/// Adds the learners that `regions` lack. A region or group that is down does not stop the others.
async fn complete_regions<'a>(operator: &Operator<'a>, regions: &[&Region], waits: bool) -> Completion<'a> {
    let cluster = operator.cluster;
    let mut completion = Completion::default();
    if regions.is_empty() {
        return completion;
    }
    let known = Members::ask(operator.client, cluster).await;
    // Each attempt at a group without a primary would wait for one again.
    let mut failed: Vec<GroupId> = Vec::new();
    for region in regions {
        let has_replica = |group: &Group| known.readable(group.id).iter().any(|node| node.region == region.name);
        for group in following::lacking(cluster, region, has_replica) {
            if failed.contains(&group.id) {
                continue;
            }
            let added = match operator.members(group).await {
                Ok(members) => add_learner(operator, region, group, &members, None).await,
                Err(failure) => {
                    failed.push(group.id);
                    Err(failure)
                }
            };
            match added {
                Ok(node) => completion.added.extend(node.map(|node| (group, node))),
                Err(failure) => {
                    completion.unfinished.insert(group.id);
                    completion.problem.get_or_insert_with(|| lack(region, group, &failure));
                }
            }
        }
    }
    if !waits {
        return completion;
    }

    // Only now, so that all learners catch up at the same time.
    for (position, (group, node)) in completion.added.iter().enumerate() {
        if let Err(failure) = operator.await_member(group, node, TargetRole::Learner).await {
            completion
                .unfinished
                .extend(completion.added[position..].iter().map(|(group, _)| group.id));
            completion.problem.get_or_insert(failure.message());
            break;
        }
    }
    completion
}

/// After `leaving` has left a group, gives its region a learner on another node if it follows and has no replica left.
/// Only warns on failure, because the node must be able to leave anyway.
pub(crate) async fn hand_over<'a>(operator: &Operator<'a>, group: &Group, leaving: &Node) -> Option<&'a Node> {
    let region = operator
        .cluster
        .region(&leaving.region)
        .ok()
        .filter(|region| region.gets_learners())?;
    let add = async { add_learner(operator, region, group, &operator.members(group).await?, Some(leaving)).await };
    add.await
        .inspect_err(|failure| operator.progress.warn(lack(region, group, failure)))
        .ok()?
}

/// Returns the node of the new learner; `None` if the region has a member already, or no node other than `except`.
pub(crate) async fn add_learner<'a>(
    operator: &Operator<'a>,
    region: &Region,
    group: &Group,
    members: &Membership,
    except: Option<&Node>,
) -> Result<Option<&'a Node>> {
    let is_candidate = |node: &&Node| node.region == region.name && except.is_none_or(|except| except.id != node.id);
    let nodes: Vec<&Node> = operator.cluster.nodes.iter().filter(is_candidate).collect();
    if nodes.is_empty() || nodes.iter().any(|node| members.member(node.id).is_some()) {
        return Ok(None);
    }
    let node = choose_node(operator, &nodes, group)
        .await
        .ok_or_else(|| silent(&region.name))?;
    ensure_learner(operator, group, node).await?;
    Ok(Some(node))
}

/// Adds a learner, and succeeds also if the planner has added the same one meanwhile.
async fn ensure_learner(operator: &Operator<'_>, group: &Group, node: &Node) -> Result {
    match operator.add(group, node, TargetRole::Learner).await {
        Err(failure) if failure.kind == ErrorKind::Conflict => {
            operator.members(group).await?.member(node.id).map(drop).ok_or(failure)
        }
        added => added,
    }
}

fn lack(region: &Region, group: &Group, cause: &Failure) -> String {
    format!(
        "region {} has no learner of group {} yet ({}); `globalfs place apply` adds the missing ones",
        region.name,
        group.name,
        cause.message()
    )
}

fn without_nodes(region: &str) -> Failure {
    let problem = format!("region {region} has no node that could hold replicas: see `globalfs node add --help`");
    Failure::new(ErrorKind::Config, problem)
}

fn silent(region: &str) -> Failure {
    Failure::new(
        ErrorKind::Unavailable,
        format!("no node of region {region} answers: see `globalfs status`"),
    )
}

/// The live node with the least work, unless an interrupted run has left a replica of the group on another. As for the
/// planner, a primary counts twice and the global group does not. A drained node comes last.
async fn choose_node<'a>(operator: &Operator<'_>, nodes: &[&'a Node], group: &Group) -> Option<&'a Node> {
    let live = operator.statuses().await.into_iter().filter_map(|(id, status)| {
        let lacks_group = status.groups.iter().all(|hosted| hosted.group != group.id.0);
        let node = *nodes.iter().find(|node| node.id == id)?;
        let is_drained = operator
            .cluster
            .roster
            .as_ref()
            .is_some_and(|roster| roster.drained.contains(&node.name));
        let regional = status.groups.iter().filter(|hosted| hosted.group != GroupId::GLOBAL.0);
        // A group's first voter is its preferred primary.
        let work: usize = regional
            .map(|hosted| 1 + usize::from(hosted.voters.first() == Some(&id.0)))
            .sum();
        Some((node, (is_drained, lacks_group, work, status.groups.len())))
    });
    live.min_by_key(|(_, rank)| *rank).map(|(node, _)| node)
}
