//! Places directories on groups.

pub mod advise;
pub mod auto;
pub mod estimate;
pub mod survive;

use std::sync::atomic::{AtomicBool, Ordering};

use cluster::config::{Cluster, Group, Placement, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions, topology};
use fs_client::{Client, Errno, Error, MoveProgress};
use metadata::wire::types::Attr;

use crate::names::region_names;
use crate::operator::Operator;
use crate::spread::surviving_group;
use crate::subvolume::quota;
use crate::{data, follow};

const DIRECTORY_MODE: u16 = 0o755;

/// Fails if the directory cannot be placed on the group. Needs no connection.
pub fn check(path: &str, group: &Group, moves: bool) -> Result {
    if group.is_closing {
        return Err(Failure::new(ErrorKind::Conflict, format!("group {} is about to be deleted", group.name)));
    }
    let is_root = path.split('/').all(|name| matches!(name, "" | "."));
    if is_root && moves {
        let problem = "the root directory cannot be moved; with --no-move, only its new entries live on that group";
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    Ok(())
}

/// The result of [`set`].
pub struct Report {
    /// What has moved.
    pub progress: MoveProgress,
    /// The regions to which only the tree's old groups copy, and which are in its own data policy now.
    pub kept_regions: Vec<String>,
}

/// Places a directory on a group and, if it `moves`, moves the contents there. See [`check`].
pub async fn set(
    client: &Client,
    cluster: &Cluster,
    path: &str,
    group: &Group,
    moves: bool,
    progress: &Progress,
) -> Result<Report> {
    let dir = client.stat(path).await.map_err(|error| connect::path_failure(path, error))?;
    if group.survives.is_empty() && surviving_group(cluster, &dir).is_some() {
        progress.warn(format!("{} outlives any region now, but on group {} it will not", plain(path), group.name));
    }
    check_replicas(client, cluster, (path, &dir), group, (!moves).then_some(0), progress).await?;
    data::inherit(client, cluster, group).await?;
    let kept =
        client.keep_group_policies(path, group.id, moves).await.map_err(|error| connect::path_failure(path, error))?;
    let (counter, has_begun) = (progress.count("entries"), AtomicBool::new(false));
    let show = |moving: MoveProgress| {
        counter.set_total(moving.found);
        counter.set_done(moving.done);
        has_begun.store(moving.done > 0, Ordering::Relaxed);
    };
    let done = match moves {
        true => client.move_tree(path, group.id, show).await,
        false => client.set_placement(path, group.id).await.map(|()| MoveProgress::default()),
    };
    drop(counter);
    if done.is_err() && has_begun.into_inner() {
        progress.warn(format!("{path} was partly moved and stays usable; repeat the command to move the rest"));
    }
    let done = done.map_err(|error| connect::path_failure(path, error))?;
    give_share(client, &dir, group, progress).await;
    if moves && let Err(failure) = quota::follow_moves(client, cluster, group).await {
        let problem = format!("quotas have not followed the move yet ({}): repeat the command", failure.message());
        // The tree's writers would be down with the old group.
        if !group.survives.is_empty() {
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
        progress.warn(problem);
    }
    Ok(Report { progress: done, kept_regions: region_names(cluster, &Vec::from_iter(kept)) })
}

/// Refuses a group that a region of the tree's `sync` policies does not follow, and warns if a move there leaves the
/// tree's names in fewer regions. With a `level` nothing moves, and the group gets new entries of the directories there.
async fn check_replicas(
    client: &Client,
    cluster: &Cluster,
    (path, dir): (&str, &Attr),
    group: &Group,
    level: Option<u8>,
    progress: &Progress,
) -> Result {
    let members = Members::ask(client, cluster).await;
    let without_replica = |group| {
        let in_use = cluster.regions.iter().filter(|region| region.is_in_use());
        Vec::from_iter(in_use.filter(|region| !members.has_replica_in(group, &region.name)))
    };
    let lacking = without_replica(group.id);
    if lacking.is_empty() {
        return Ok(());
    }

    let awaited =
        client.awaited_regions(dir.node(), level).await.map_err(|error| connect::path_failure(path, error))?;
    let needed = Vec::from_iter(lacking.iter().copied().filter(|region| awaited.contains(&region.number)));
    data::set::require_replicas(cluster, &members, &needed, &[group.id])?;

    if level.is_none() && lacking.len() > without_replica(dir.home).len() {
        progress.warn(format!(
            "the names and small files of {} will be in fewer regions, because fewer have a replica of group {}: \
             `globalfs region follow REGION` adds one",
            plain(path),
            group.name
        ));
    }
    Ok(())
}

/// Without a share of a directory's quota, the group would need other regions for its first write.
async fn give_share(client: &Client, dir: &Attr, group: &Group, progress: &Progress) {
    if dir.label().is_subvolume()
        && let Err(error) = quota::divide(client, dir.label(), Some(group.id)).await
    {
        progress.warn(format!("group {} has no share of the quota yet ({error}): repeat the command", group.name));
    }
}

/// Publishes the file's additions, then creates the placed directories and the learners that are missing. Outputs a
/// line for each.
pub async fn apply(client: &Client, file: &Cluster, client_options: &ClientOptions, progress: &Progress) -> Result {
    let cluster = &match topology::is_supported(client).await? {
        true => file.clone().with_topology(&topology::change(client, file, |_, _| Ok(())).await?),
        false => file.clone(),
    };
    let operator = Operator { cluster, client, timeout: client_options.deadline, progress };
    for placement in &cluster.placements {
        create(&operator, placement).await?;
    }
    if cluster.volume.restored.is_some() {
        quota::repair_or_warn(client, cluster, progress).await;
    }
    if !cluster.regions.iter().any(Region::follows) {
        return Ok(());
    }
    // An emulated cut must not hide nodes from the operator.
    let direct = ClientOptions { emulated: false, ..client_options.clone() };
    connect::with_client(cluster, &direct, async |client| {
        let completion = follow::complete(&Operator { client, ..operator }, true).await;
        for (group, node) in &completion.added {
            progress.output(format!("{} is a learner of group {}", node.name, group.name));
        }
        completion.problem.map_or(Ok(()), |problem| Err(Failure::new(ErrorKind::Incomplete, problem)))
    })
    .await
}

async fn create(operator: &Operator<'_>, placement: &Placement) -> Result {
    let Operator { cluster, client, progress, .. } = *operator;
    if client.stat(&placement.path).await.is_ok() {
        return Ok(());
    }
    if let Some(group) = cluster.groups.iter().find(|group| group.id == placement.group) {
        // A new group may not have a primary yet.
        operator.primary(group).await?;
        data::inherit(client, cluster, group).await?;
    }
    let created = client.mkdir(&placement.path, DIRECTORY_MODE, Some(placement.group)).await;
    match created {
        Ok(_) => {
            progress.output(format!("{} created on group {}", placement.path, cluster.group_name(placement.group)));
            Ok(())
        }
        // Leave an existing directory alone: its placement may have been changed on purpose.
        Err(Error::Posix(Errno::EEXIST)) => Ok(()),
        Err(error) => Err(connect::path_failure(&placement.path, error)),
    }
}
