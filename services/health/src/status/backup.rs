//! The age of the backup, and what holds it up.

use cluster::config::Cluster;
use partition_replica::status::BackupAge;

use super::{GroupView, NodeReport};
use crate::metrics::{Sample, put};

/// `None` if the backup is off, or the global group does not answer.
pub fn age(groups: &[GroupView<'_>]) -> Option<BackupAge> {
    groups.iter().find_map(|view| view.best?.backup)
}

/// The age in words.
pub fn describe(age: BackupAge) -> String {
    match age.is_restorable {
        true => format!("the backup is {} s old", age.seconds),
        false => format!("the backup was switched on {} s ago, and cannot be restored yet", age.seconds),
    }
}

/// The same, if the backup is further behind than a region may be.
pub fn delay(cluster: &Cluster, groups: &[GroupView<'_>]) -> Option<String> {
    age(groups).filter(|age| age.seconds > cluster.timeouts.lag.as_secs()).map(describe)
}

/// What the nodes cannot write.
pub fn failures<'a>(nodes: &'a [NodeReport<'_>]) -> impl Iterator<Item = String> + 'a {
    nodes.iter().flat_map(|node| &node.answer).flat_map(|status| {
        status.backup.problems.iter().map(|problem| format!("{} cannot write the backup: {problem}", status.name))
    })
}

pub(super) fn put_metrics(text: &mut String, groups: &[GroupView<'_>]) {
    let sample = age(groups).map(|age| Sample::new(&[], age.seconds as f64));
    put(text, "backup_age_seconds", "Age of the state that a restore from the buckets reaches at least", sample);
}
