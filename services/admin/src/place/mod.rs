//! Places directories on groups.
//!
//! Each inode is stored in one group, its *home*. A directory's *placement* is the home that it gives to the inodes
//! created in it. `set` changes the placement, and can also move the existing inodes. `apply` creates the placed
//! directories that the configuration lists.
//!
//! A *data policy* names the regions that keep copies of blobs. It belongs to the volume or to an inode, so no move changes
//! it. An *intent* is the stored form of the protection that was asked for a tree. A change that rewrites intents ends by
//! *settling* them, which makes the trees follow them. With `sync` in a policy, `close` and `fsync` wait for other regions,
//! so those need a replica of the new group.
//!
//! `begin_change` locks and writes nothing: it reads a tree's top and the intents as they are now. Each step of `set`
//! calls it anew, because the step before may have taken long or rewritten an intent.

pub mod advise;
pub mod auto;
pub mod estimate;
pub mod survive;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use cluster::config::{Cluster, Group, Placement, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use cluster::text::plain;
use fs_client::connect::members::Members;
use fs_client::connect::{self, ClientOptions, topology};
use fs_client::{Client, Errno, Error, FileKind, GroupId, MoveProgress, User};
use metadata::wire::registry::CommandKind;
use metadata::wire::types::{Attr, InodeId};

use crate::operator::Operator;
use crate::promises::Enforcer;
use crate::subvolume::quota;
use crate::unfinished::Unfinished;
use crate::{data, follow};

const DIRECTORY_MODE: u16 = 0o755;

/// Fails if the directory cannot be placed on the group. Needs no connection.
pub fn check(path: &str, group: &Group, moves: bool) -> Result {
    if group.is_closing {
        return Err(Failure::new(
            ErrorKind::Conflict,
            format!("group {} is about to be deleted", group.name),
        ));
    }
    let is_root = path.split('/').all(|name| matches!(name, "" | "."));
    if is_root && moves {
        let problem = "the root directory cannot be moved; with --no-move, only its new entries live on that group";
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    Ok(())
}

/// Places a directory on a group and, if it `moves`, moves the contents there. See [`check`].
pub async fn set(
    client: &Client,
    cluster: &Cluster,
    path: &str,
    group: &Group,
    moves: bool,
    progress: &Progress,
) -> Result<MoveProgress> {
    let enforcer = Enforcer {
        client,
        cluster,
        progress,
    };
    enforcer.await_equal_policies().await?;
    let change = enforcer.begin_change(path).await?;
    let dir = &change.top.attr;
    if dir.kind != FileKind::Directory {
        return Err(connect::path_failure(path, Errno::ENOTDIR.into()));
    }
    // Without a move, the group gets only the new entries of the directory itself, which is at depth 0.
    let new_entries_depth = (!moves).then_some(0);
    let is_dry_run = false;
    check_replicas(
        client,
        cluster,
        (path, dir),
        group,
        new_entries_depth,
        is_dry_run,
        progress,
    )
    .await?;

    // Record the command line in `global`, so that `status` can show what to repeat after an interruption.
    let command = Unfinished::new(
        client,
        progress,
        CommandKind::Data,
        &format!("place {}", dir.ino),
        &["place", "set", path, "--group", &group.name],
    )
    .await;
    let placing = async {
        let (moved, rewritten) = move_tree(&enforcer, path, group, moves).await?;
        enforcer.settle_all(rewritten).await?;
        Ok(moved)
    };
    command.option(!moves, &["--no-move"]).run(placing).await
}

/// Creates the directory of a group's name in the root, unless it exists. Any other missing path may be a mistake.
pub async fn create_own_directory(client: &Client, path: &str, group: &Group) -> Result {
    if path.trim_matches('/') == group.name && matches!(client.stat(path).await, Err(Error::Posix(Errno::ENOENT))) {
        make_directory(client, path, Some(group.id))
            .await
            .map_err(|error| connect::path_failure(path, error))?;
    }
    Ok(())
}

/// A new directory is root's, unless this process's user owns the volume and may create it, as after `globalfs up`.
pub async fn make_directory(client: &Client, path: &str, placement: Option<GroupId>) -> fs_client::Result<Attr> {
    let user = rustix::process::geteuid();
    if !user.is_root() && client.stat("/").await?.uid == user.as_raw() {
        let owner = client.as_user(User::new(user.as_raw(), rustix::process::getegid().as_raw()));
        match owner.mkdir(path, DIRECTORY_MODE, placement).await {
            Err(Error::Posix(Errno::EACCES)) => {}
            created => return created,
        }
    }

    client.mkdir(path, DIRECTORY_MODE, placement).await
}

/// Changes the placement and, if `moves`, moves the inodes. Returns what has moved, and the roots of the trees whose
/// intents are yet to be settled.
async fn move_tree(
    enforcer: &Enforcer<'_>,
    path: &str,
    group: &Group,
    moves: bool,
) -> Result<(MoveProgress, BTreeSet<InodeId>)> {
    let Enforcer {
        client,
        cluster,
        progress,
    } = *enforcer;
    data::inherit(client, cluster, group).await?;

    let change = enforcer.begin_change(path).await?;
    let counter = progress.count("entries");
    let has_begun = AtomicBool::new(false);
    let show = |moving: MoveProgress| {
        counter.set_total(moving.found);
        counter.set_done(moving.done);
        has_begun.store(moving.done > 0, Ordering::Relaxed);
    };
    let done = change.place(group.id, moves, show).await;
    drop(counter);
    if done.is_err() && has_begun.into_inner() {
        progress.warn(format!(
            "{path} was partly moved and stays usable; repeat the command to move the rest"
        ));
    }
    let done = done.map_err(|error| connect::path_failure(path, error))?;
    give_share(client, &change.top.attr, group, progress).await;
    if moves && let Err(failure) = quota::follow_moves(client, cluster, group).await {
        let problem = format!(
            "quotas have not followed the move yet ({}): repeat the command",
            failure.message()
        );
        // The new group is meant to outlive a region, but the tree's writers would still need the old group for their
        // quota. So this is an error, not a warning.
        if !group.survives.is_empty() {
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
        progress.warn(problem);
    }
    Ok((done, change.rewritten()))
}

/// Refuses a group that has no replica in a region of the tree's `sync` policies, and warns if a move there leaves the
/// tree's names in fewer regions.
///
/// Unless `is_dry_run`, it also changes the cluster. A `sync` region that lacks a replica and has `follow = "auto"` is
/// not left to the planner: `prepare_promise` sets it to follow every group, and adds the learners that it lacks.
///
/// `new_entries_depth` is `None` if the whole tree moves to the group. With `Some(depth)` nothing moves: the group gets
/// only the new entries of the directories at that depth below `dir`.
async fn check_replicas(
    client: &Client,
    cluster: &Cluster,
    (path, dir): (&str, &Attr),
    group: &Group,
    new_entries_depth: Option<u8>,
    is_dry_run: bool,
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

    let awaited = client
        .awaited_regions(dir.node(), new_entries_depth)
        .await
        .map_err(|error| connect::path_failure(path, error))?;
    let needed = Vec::from_iter(
        lacking
            .iter()
            .copied()
            .filter(|region| awaited.contains(&region.number)),
    );
    data::set::require_replicas(cluster, &members, &needed, &[group.id])?;
    if !is_dry_run {
        let operator = Operator {
            cluster,
            client,
            timeout: follow::CATCH_UP_TIMEOUT,
            progress,
        };
        follow::prepare_promise(&operator, &needed, &[group.id]).await?;
    }

    // Where the planner chooses, the readers' replicas follow the tree.
    let chosen_by_hand = |regions: Vec<&Region>| regions.iter().filter(|region| !region.is_selective).count();
    let moves = new_entries_depth.is_none();
    if moves && chosen_by_hand(lacking) > chosen_by_hand(without_replica(dir.home)) {
        progress.warn(format!(
            "the names and small files of {} will be in fewer regions, because fewer have a replica of group {}: \
             `globalfs region follow REGION` adds one",
            plain(path),
            group.name
        ));
    }
    Ok(())
}

/// Gives the group a *share* of the directory's quota: a part that it may use without asking. Without one, the group
/// would need other regions for its first write.
async fn give_share(client: &Client, dir: &Attr, group: &Group, progress: &Progress) {
    if dir.label().is_subvolume()
        && let Err(error) = quota::divide(client, dir.label(), Some(group.id)).await
    {
        progress.warn(format!(
            "group {} has no share of the quota yet ({error}): repeat the command",
            group.name
        ));
    }
}

/// Publishes the file's additions, then creates the placed directories and the learners that are missing. Outputs a
/// line for each.
pub async fn apply(client: &Client, file: &Cluster, client_options: &ClientOptions, progress: &Progress) -> Result {
    // `topology::change` itself publishes what the file adds. Its closure is for further edits, and there are none.
    let published = topology::change(client, file, |_, _| Ok(())).await?;
    let cluster = &file.clone().with_topology(&published);
    let operator = Operator {
        cluster,
        client,
        timeout: client_options.deadline,
        progress,
    };
    warn_of_local_addresses(client, cluster, progress).await;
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
    let direct = ClientOptions {
        emulated: false,
        ..client_options.clone()
    };
    connect::with_client(cluster, &direct, async |client| {
        // Add the learners that following regions lack; `true` waits for them.
        let completion = follow::complete(&Operator { client, ..operator }, true).await;
        for (group, node) in &completion.added {
            progress.output(format!("{} is a learner of group {}", node.name, group.name));
        }
        completion
            .problem
            .map_or(Ok(()), |problem| Err(Failure::new(ErrorKind::Incomplete, problem)))
    })
    .await
}

/// Warns of nodes whose address in this machine's `cluster.toml` differs from the published one. The file's address may
/// be this machine's own way to the node, so it is never published.
async fn warn_of_local_addresses(client: &Client, cluster: &Cluster, progress: &Progress) {
    for entry in topology::fetch(client).await.unwrap_or_default().nodes {
        if let Some(own) = cluster
            .node(&entry.name)
            .ok()
            .filter(|own| own.address != entry.address)
        {
            progress.warn(format!(
                "other machines reach {0} at {1}; if it has moved, run `globalfs node set {0} --address {2}`",
                own.name, entry.address, own.address
            ));
        }
    }
}

async fn create(operator: &Operator<'_>, placement: &Placement) -> Result {
    let Operator {
        cluster,
        client,
        progress,
        ..
    } = *operator;
    if client.stat(&placement.path).await.is_ok() {
        return Ok(());
    }
    if let Some(group) = cluster.groups.iter().find(|group| group.id == placement.group) {
        // A new group may not have a primary yet.
        operator.primary(group).await?;
        data::inherit(client, cluster, group).await?;
    }
    let created = make_directory(client, &placement.path, Some(placement.group)).await;
    match created {
        Ok(_) => {
            progress.output(format!(
                "{} created on group {}",
                placement.path,
                cluster.group_name(placement.group)
            ));
            Ok(())
        }
        // Leave an existing directory alone: its placement may have been changed on purpose.
        Err(Error::Posix(Errno::EEXIST)) => Ok(()),
        Err(error) => Err(connect::path_failure(&placement.path, error)),
    }
}
