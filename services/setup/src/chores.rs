//! Runs *chores*: work that outlasts the command that asked for it, and is therefore recorded in the roster.
//!
//! Chores apply the defaults of a new cluster, bring a new or returned region into service, and repair quotas after a
//! restore. The autopilot runs each one when it is due. A chore leaves the roster only after it has succeeded, so each
//! must be safe to repeat.
//!
//! The *roster* is the cluster's stored list of its machines and tokens. `View` is what the planner, which chooses the
//! members of groups, has observed. A group is *pinned* if an operator has chosen its members instead.

use admin::group::{founding, relocate};
use admin::operator::Operator;
use admin::subvolume::quota;
use admin::{backup, data, history, place, roster};
use cluster::config::roster::Chore;
use cluster::config::topology::Topology;
use cluster::config::{Cluster, Node, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::connect::{client_failure, topology};
use maintenance_core::layout::{Presence, View};
use metadata::wire::types::InodeId;

/// A group moves back to its region once this many servers are ready there, or all if the region has fewer.
const REDUNDANT_VOTERS: usize = 3;

/// The servers of a region that may vote and answer steadily.
fn ready_in<'a>(cluster: &'a Cluster, view: &View, region: &str) -> Vec<&'a Node> {
    let is_ready = |node: &Node| {
        view.servers
            .get(&node.id)
            .is_some_and(|server| server.may_vote && server.presence == Presence::Steady)
    };
    cluster
        .nodes
        .iter()
        .filter(|node| node.region == region && is_ready(node))
        .collect()
}

/// Whether the servers that a chore needs are ready.
pub fn is_due(chore: &Chore, cluster: &Cluster, view: &View) -> bool {
    match chore {
        // A new group needs one server. After a restore the region's group exists elsewhere, and must not lose voters
        // by moving.
        Chore::CreateRegionGroup(region) => {
            let planned = cluster
                .group(region)
                .ok()
                .filter(|group| !view.pinned.contains(&group.id));
            let group = planned.and_then(|group| view.groups.get(&group.id));
            ready_in(cluster, view, region).len() >= group.map_or(1, |group| group.members.voters().count())
        }
        // Copies must wait for the new region's first server, which writes the *stamp* that marks the bucket as this
        // cluster's.
        Chore::Copy(regions) => regions.iter().all(|region| !ready_in(cluster, view, region).is_empty()),
        Chore::MoveBack { region, .. } => {
            let may_vote = |node: &&Node| {
                node.region == *region && view.servers.get(&node.id).is_some_and(|server| server.may_vote)
            };
            // Wait for several servers, so that the group does not depend on the first one that is up. A region that is
            // rebuilt on new machines has none at its return.
            let awaited = cluster.nodes.iter().filter(may_vote).count().clamp(1, REDUNDANT_VOTERS);
            let takes_groups = cluster.region(region).is_ok_and(|region| !region.is_read_only());
            !takes_groups || ready_in(cluster, view, region).len() >= awaited
        }
        Chore::ApplyDefaults | Chore::StartBackup | Chore::RepairQuotas => true,
    }
}

/// Does a chore, and takes it off the roster.
pub async fn run(operator: &Operator<'_>, chore: &Chore, view: &View) -> Result {
    let Operator {
        client,
        cluster,
        progress,
        ..
    } = *operator;
    match chore {
        Chore::ApplyDefaults => apply_defaults(operator).await?,
        Chore::StartBackup => start_backup(operator).await?,
        Chore::CreateRegionGroup(region) => create_region_group(operator, cluster.region(region)?, view).await?,
        Chore::Copy(add) => {
            let plan = data::set::Plan {
                path: "/",
                regions: &[],
                add,
                remove: &[],
                sync: 0,
                skips_volume: false,
                is_tree: false,
                checks_buckets: true,
            };
            data::set::run(client, cluster, &plan, progress).await?;
        }
        Chore::MoveBack { group, region } => move_back(operator, group, region, view).await?,
        Chore::RepairQuotas => quota::repair(client, cluster, progress).await?,
    }
    roster::note(client, cluster, |roster| roster.finish(chore)).await
}

/// Switches history on, and keeps each new top-level directory in its creator's region.
async fn apply_defaults(operator: &Operator<'_>) -> Result {
    let Operator {
        client,
        cluster,
        progress,
        ..
    } = *operator;
    history::switch_on(client, cluster, None, progress).await?;

    // An operator who has written the file's groups by hand may have left no region a group of its own.
    if !place::auto::has_regional_group(client, cluster).await {
        return Ok(());
    }
    let rule = place::auto::Plan {
        path: "/",
        regions: &[],
        depth: Some(1),
        creates: false,
        is_dry_run: false,
    };
    place::auto::set(client, cluster, &rule, progress).await.map(drop)
}

/// Switches the backup on, with the key that the cluster was founded with.
async fn start_backup(operator: &Operator<'_>) -> Result {
    // Switching it on would make a missing key. Only this node would have that one, and be lost together with it.
    let key_file = operator.cluster.key_file();
    if !key_file.exists() {
        let problem = format!(
            "the node that leads group global lacks {}: copy that file to every node, or run `globalfs backup off`",
            key_file.display()
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }

    backup::switch_on_by_default(operator.client, operator.cluster, operator.progress).await
}

/// Moves a group back to its region, which has returned after a failover. Does nothing if an operator has since
/// removed the region, made it a mirror, deleted the group, spread it over regions, or chosen its members.
async fn move_back(operator: &Operator<'_>, group: &str, region: &str, view: &View) -> Result {
    let cluster = operator.cluster;
    match cluster.group(group) {
        Ok(group)
            if group.survives.is_empty()
                && !view.pinned.contains(&group.id)
                && !ready_in(cluster, view, region).is_empty() =>
        {
            relocate::run(operator, &Cluster::load(&cluster.file)?, group, region, false)
                .await
                .map(drop)
        }
        _ => Ok(()),
    }
}

/// Gives a region a group of the same name, and adds it to the root's placement rule. If the group has been founded in
/// other regions, as after a restore, it is only moved here.
async fn create_region_group(operator: &Operator<'_>, Region { name, .. }: &Region, view: &View) -> Result {
    let Operator { client, cluster, .. } = *operator;
    let file = &Cluster::load(&cluster.file)?;
    let founder = match cluster.group(name) {
        Ok(group) if cluster.voters(group).all(|founder| founder.region != *name) => {
            return relocate::run(operator, file, group, name, false).await.map(drop);
        }
        Ok(group) => group.voters.clone(),
        Err(_) => ready_in(cluster, view, name)
            .iter()
            .take(1)
            .map(|node| node.name.clone())
            .collect(),
    };
    let group = founding::found(operator, file, name, &founder, false)
        .await?
        .group(name)?
        .id;

    // Record the group in the root's *intent*, the stored form of the protection that was asked for the tree. The
    // backup and the checks of that protection read it.
    let root = client.fs().table().directory(InodeId::ROOT);
    client
        .fs()
        .trees()
        .note_groups(root, &[group].into())
        .await
        .map_err(client_failure)?;
    let extend = |next: &mut Topology, _| {
        for rule in next.rules.iter_mut().filter(|rule| rule.directory == InodeId::ROOT.0) {
            rule.groups.insert(name.clone(), name.clone());
        }
        Ok(())
    };
    topology::change(client, file, extend).await.map(drop)
}
