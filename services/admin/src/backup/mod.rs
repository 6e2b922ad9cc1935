//! Switches the backup on and off, reports on it, verifies it, and restores a cluster from it.
//!
//! The nodes write the backup, not these commands: the node of each group's primary writes the group's log, and now and
//! then a *checkpoint* of its rows, into buckets. A restore also needs the rows that updates have replaced, so the
//! backup requires history.
//!
//! The backup is on when the global group has a record of its progress, and the topology has the id of its key. It is
//! switched on only after the operator has confirmed that the key is saved, and only if all nodes have the key.

mod as_replica;
mod blobs;
mod freshness;
mod imports;
mod predecessor;
mod rebuild;
mod replay;
mod restore;
mod sources;
mod successor;
mod target;

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::config::roster::Chore;
use cluster::config::{self, Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Progress;
use datastore::{Bucket, BucketConfig};
use fs_client::bookmark::format_time;
use fs_client::connect::{self, topology};
use fs_client::{Client, GroupId};
use futures::future::try_join_all;
use health::status;
use maintenance::backup::archive::bucket_failure;
use maintenance::backup::{archive, names, records};
use maintenance::ownership;
use metadata::wire::history::CatalogChange;
use serde::Serialize;
use tokio::time::{Instant, sleep};

pub use as_replica::state_beyond;
pub use rebuild::{Findings, GroupFindings, Plan};
pub use restore::{Restored, restore, verify, verify_beside};
pub use sources::newest_topology;

use crate::access::late_nodes;
use crate::{history, init};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A node that takes longer to report counts as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// A problem with the first checkpoints that lasts longer ends the wait for them.
const PROBLEM_TIMEOUT: Duration = Duration::from_secs(15);

/// The state of the backup.
#[derive(Debug, Serialize)]
pub struct Report {
    /// The nodes write a backup.
    pub on: bool,
    /// The id of its key.
    pub key: Option<String>,
    /// A restore reaches at least this time; `None` until all groups have a backup.
    pub restorable_to: Option<String>,
    /// The age of that state, or else the time since the backup was switched on.
    pub age_seconds: Option<u64>,
    /// The backup is on, but has fallen behind or cannot be written somewhere.
    pub problems: Vec<String>,
    /// The groups that have no backup yet.
    pub waiting_for: Vec<String>,
}

/// Asks the global group for the progress, and all nodes for their problems.
pub async fn status(client: &Client, cluster: &Cluster) -> Result<Report> {
    let (progress, nodes) = (
        maintenance::backup::progress(client).await?,
        status::ask(client, cluster, STATUS_TIMEOUT).await,
    );
    let (views, key) = (
        status::views(cluster, &nodes),
        topology::fetch(client).await?.backup_key,
    );
    let lacks = |group: &&config::Group| {
        progress
            .as_ref()
            .is_some_and(|backup| !backup.groups.contains_key(&group.id))
    };
    let problems = status::backup::delay(cluster, &views)
        .into_iter()
        .chain(status::backup::failures(&nodes));
    let problems = problems.chain(status::backup::lost_checkpoints(cluster, progress.as_ref()).await);
    Ok(Report {
        on: progress.is_some() && key.is_some(),
        key,
        age_seconds: status::backup::age(&views).map(|age| age.seconds),
        problems: problems.collect(),
        waiting_for: cluster
            .groups
            .iter()
            .filter(lacks)
            .map(|group| group.name.clone())
            .collect(),
        restorable_to: progress.and_then(|backup| backup.time).map(|time| format_time(time.0)),
    })
}

/// After a region has moved: leaves the record that leads a restore from its old bucket to the new one. Then waits
/// until the new bucket has a checkpoint of each group that writes to it.
/// Returns the buckets that could not be told of the change.
pub(crate) async fn follow_move(
    client: &Client,
    file: &Cluster,
    bucket: &BucketConfig,
    progress: &Progress,
) -> Result<Vec<BucketConfig>> {
    let topology = topology::fetch(client).await?;
    let mut untold = Vec::new();
    if topology.backup_key.is_none() {
        return Ok(untold);
    }
    // The nodes write the record too, so this machine needs no key file.
    for (failed, why) in records::write(&file.clone().with_topology(&topology), &topology)
        .await
        .unwrap_or_default()
    {
        progress.warn(format!(
            "the bucket {} cannot be told of the change ({}): if it still exists, never restore with a cluster.toml \
             from before",
            failed.url,
            why.message()
        ));
        untold.push(failed);
    }
    progress.step("waiting for the backup to reach the new bucket".to_owned());
    let (mut known, mut changed) = (0, Instant::now());
    loop {
        let objects = archive::list_objects(bucket).await?;
        let whole: BTreeSet<_> = objects
            .iter()
            .filter(|name| name.checkpoint().is_some())
            .map(|name| name.group)
            .collect();
        if objects.iter().all(|name| whole.contains(&name.group)) {
            return Ok(untold);
        }

        // New parts of checkpoints count as progress and restart the timeout. New log segments do not.
        let rows = objects.iter().filter(|name| name.entries().is_none()).count();
        if rows != known {
            (known, changed) = (rows, Instant::now());
        } else if changed.elapsed() > 4 * PROBLEM_TIMEOUT {
            let problem =
                "the backup has no checkpoint there yet: see `globalfs backup status`, and keep the old bucket";
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Switches the backup on, and history with it, and waits until it can be restored. It can be repeated.
pub async fn switch_on(client: &Client, cluster: &Cluster, is_key_saved: bool, progress: &Progress) -> Result {
    let key = prepare(client, cluster, is_key_saved, progress).await?;
    set_key(client, cluster, Some(key)).await?;
    await_first(client, cluster, progress).await
}

/// Does the chore that switches a new cluster's backup on. An operator's `backup off` cancels that chore, also while
/// this runs.
pub async fn switch_on_by_default(client: &Client, cluster: &Cluster, progress: &Progress) -> Result {
    // The command that has written the key has told the operator to save it.
    let is_key_saved = true;
    let key = prepare(client, cluster, is_key_saved, progress).await?;

    let file = Cluster::load(&cluster.file)?;
    let changed = topology::change(client, &file, |next, _| {
        let mut chores = next.roster.iter().flat_map(|roster| &roster.chores);
        if chores.any(|chore| *chore == Chore::StartBackup) {
            next.backup_key = Some(key.clone());
        }
        Ok(())
    })
    .await?;
    if changed.backup_key.is_none() {
        return release_history(client).await;
    }
    await_first(client, cluster, progress).await
}

/// Checks that the nodes can write a backup, and makes history keep what it needs. Returns the id of its key.
async fn prepare(client: &Client, cluster: &Cluster, is_key_saved: bool, progress: &Progress) -> Result<String> {
    // No key file is created for a cluster that does not answer.
    maintenance::backup::progress(client).await?;
    let file = cluster.key_file();
    let is_new = cluster.backup_key.is_none() && !file.exists();
    if is_new {
        init::create_key_file(&cluster.tls)?;
    }
    if cluster.backup_key.is_none() && (is_new || !is_key_saved) {
        let problem = format!(
            "the backup is encrypted with the key in {}{}, and nobody can restore it without that file. Copy it to a \
             safe place away from the nodes and buckets, and into the `tls` directory of every node; then run this \
             command with --key-saved",
            file.display(),
            if is_new { ", which was just created" } else { "" }
        );
        return Err(Failure::new(ErrorKind::InvalidInput, problem));
    }
    let key = match &cluster.backup_key {
        Some(key) => key.clone(),
        None => config::load_keys(&file)?
            .ids()
            .last()
            .map(|id| id.to_string())
            .unwrap_or_default(),
    };
    let lacking = late_nodes(client, cluster, &|status| status.backup.keys.contains(&key)).await;
    if !lacking.is_empty() {
        let problem = format!(
            "these nodes are down, or lack the key {key}: {}. Start them, and copy {} into their `tls` directories; \
             nothing was changed",
            lacking.join(", "),
            file.display()
        );
        return Err(Failure::new(ErrorKind::Config, problem));
    }

    // A backup that is already there may be all that is left of a lost cluster.
    for (region, bucket) in buckets(cluster).await? {
        if cluster.backup_key.is_none()
            && bucket
                .has_named(&names::folder_of(GroupId::GLOBAL))
                .await
                .map_err(bucket_failure)?
        {
            let problem = format!(
                "the bucket of region {} holds a backup that this cluster has not written. If the nodes were founded \
                 anew after a loss, stop them and run `globalfs backup restore`; else delete it with `globalfs backup \
                 off --yes`",
                region.name
            );
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
    }
    history::ensure_on(client, cluster, progress).await?;
    history::change(client, CatalogChange::SetBackup(true))
        .await?
        .map_err(history::refused)?;
    Ok(key)
}

/// Tells history that no backup needs it.
async fn release_history(client: &Client) -> Result {
    history::change(client, CatalogChange::SetBackup(false))
        .await?
        .map_err(history::refused)
}

/// Waits until all groups have a backup, if that is on.
pub(crate) async fn await_first(client: &Client, cluster: &Cluster, progress: &Progress) -> Result {
    let (mut counter, mut fine) = (None, Instant::now());
    while let Some(backup) = maintenance::backup::progress(client).await? {
        let done = cluster
            .groups
            .iter()
            .filter(|group| backup.groups.contains_key(&group.id))
            .count();
        if done == cluster.groups.len() && backup.time.is_some() {
            break;
        }
        let counter = counter.get_or_insert_with(|| progress.count("groups"));
        counter.set_total(cluster.groups.len() as u64);
        counter.set_done(done as u64);
        let nodes = status::ask(client, cluster, STATUS_TIMEOUT).await;
        let leaderless = status::views(cluster, &nodes)
            .into_iter()
            .find(|view| !view.has_primary);
        let leaderless = leaderless.map(|view| format!("group {} has no primary", view.group.name));
        match status::backup::failures(&nodes).next().or(leaderless) {
            None => fine = Instant::now(),
            Some(_) if fine.elapsed() < PROBLEM_TIMEOUT => {}
            Some(why) => {
                let problem = format!("the backup is on, but not complete yet: {why}; see `globalfs backup status`");
                return Err(Failure::new(ErrorKind::Incomplete, problem));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(())
}

/// Switches the backup off and deletes it: its blobs would soon be gone anyway. History stays on.
pub async fn switch_off(client: &Client, cluster: &Cluster, progress: &Progress) -> Result {
    set_key(client, cluster, None).await?;
    release_history(client).await?;
    let late = late_nodes(client, cluster, &|status| !status.backup.is_on).await;
    if !late.is_empty() {
        progress.warn(format!(
            "run this command again once these nodes answer: {}",
            late.join(", ")
        ));
    }
    let buckets = buckets(cluster).await?;

    // Nothing is deleted until this cluster has proved that it owns every bucket with a backup.
    let mut doomed = Vec::new();
    for (region, bucket) in &buckets {
        let names = bucket
            .list_named(names::FOLDER)
            .await
            .map_err(bucket_failure)?
            .into_iter()
            .map(|(name, _)| name);
        let names: Vec<String> = names.filter(|name| names::is_of_backup(name)).collect();
        if !names.is_empty() {
            ownership::prove(client, cluster, region).await?;
            doomed.push((bucket, names));
        }
    }

    for (bucket, names) in doomed {
        bucket.delete_named(&names).await.map_err(bucket_failure)?;
    }
    Ok(())
}

async fn set_key(client: &Client, cluster: &Cluster, key: Option<String>) -> Result {
    let set = |next: &mut config::topology::Topology, _| {
        next.backup_key.clone_from(&key);
        // The servers must not switch on what an operator has switched off.
        if key.is_none()
            && let Some(roster) = &mut next.roster
        {
            roster.finish(&Chore::StartBackup);
        }
        Ok(())
    };
    topology::change(client, &Cluster::load(&cluster.file)?, set)
        .await
        .map(drop)
}

/// The buckets that nodes may write to, checked and stamped.
async fn buckets(cluster: &Cluster) -> Result<Vec<(&Region, Bucket)>> {
    let mut places = BTreeSet::new();
    let is_wanted = |region: &&Region| region.is_in_use() && places.insert(config::place_of(&region.bucket));
    let open = async |region| Ok((region, connect::open_bucket(cluster, region).await?));
    try_join_all(cluster.regions.iter().filter(is_wanted).map(open)).await
}
