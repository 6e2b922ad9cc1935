//! Reports on the backup: its age, checkpoints that are missing from the buckets, and the nodes' failures to write it.

use std::collections::BTreeSet;
use std::time::Duration;

use cluster::config::{Cluster, Group};
use cluster::error::Result;
use futures::future::join_all;
use maintenance::backup::{archive, names};
use metadata::wire::backup::Backup;
use partition_replica::status::BackupAge;
use tokio::time::timeout;

use super::{GroupView, NodeReport};
use crate::metrics::{Sample, put};

/// The limit for listing the backup's objects in all buckets.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);

/// The age of the backup; `None` if the backup is off, or the global group does not answer.
pub fn age(groups: &[GroupView<'_>]) -> Option<BackupAge> {
    groups.iter().find_map(|view| view.best?.backup)
}

/// A sentence for each group that has reported a backup, but has no checkpoint in any bucket. Empty unless all buckets
/// answer in time, because a silent bucket may have the checkpoint.
pub async fn lost_checkpoints(cluster: &Cluster, progress: Option<&Backup>) -> Vec<String> {
    let Some(progress) = progress else { return Vec::new() };
    let listings = cluster.regions.iter().filter(|region| region.is_in_use());
    let listings = join_all(listings.map(|region| archive::list_objects(&region.bucket)));
    let Ok(Ok(listings)) = timeout(LISTING_TIMEOUT, listings)
        .await
        .map(Result::<Vec<_>>::from_iter)
    else {
        return Vec::new();
    };

    // Checkpoints from before the cluster's last restore do not count.
    let restore = cluster.volume.restored.unwrap_or_default();
    let checkpoints = listings.iter().flatten().filter(|name| name.checkpoint().is_some());
    let found: BTreeSet<_> = checkpoints
        .filter(|name| name.lineage.restore == restore)
        .map(|name| name.group)
        .collect();

    let lost = cluster
        .groups
        .iter()
        .filter(|group| progress.groups.contains_key(&group.id) && !found.contains(&group.id));
    let describe = |group: &Group| {
        format!(
            "no bucket has a checkpoint of group {}; its primary writes a new one within minutes. Find out who deletes \
             objects below `{}/`",
            group.name,
            names::FOLDER
        )
    };
    lost.map(describe).collect()
}

/// The age in words.
pub fn describe(age: BackupAge) -> String {
    match age.is_restorable {
        true => format!("the backup is {} s old", age.seconds),
        false => format!(
            "the backup was switched on {} s ago, and cannot be restored yet",
            age.seconds
        ),
    }
}

/// The age in words, if the backup is further behind than `timeouts.lag` allows a region to be.
pub fn delay(cluster: &Cluster, groups: &[GroupView<'_>]) -> Option<String> {
    age(groups)
        .filter(|age| age.seconds > cluster.timeouts.lag.as_secs())
        .map(describe)
}

/// A sentence for each problem that a node has with writing the backup.
pub fn failures<'a>(nodes: &'a [NodeReport<'_>]) -> impl Iterator<Item = String> + 'a {
    nodes.iter().flat_map(|node| &node.answer).flat_map(|status| {
        status
            .backup
            .problems
            .iter()
            .map(|problem| format!("{} cannot write the backup: {problem}", status.name))
    })
}

pub(super) fn put_metrics(text: &mut String, groups: &[GroupView<'_>]) {
    let sample = age(groups).map(|age| Sample::new(&[], age.seconds as f64));
    put(
        text,
        "backup_age_seconds",
        "Age of the state that a restore from the buckets reaches at least",
        sample,
    );
}
