//! The copies of blobs that regions lack, and the *scrubs*, which compare a bucket with the metadata.

use std::time::Duration;

use cluster::config::Cluster;
use maintenance::replicator;
use metadata::wire::types::TimeNs;
use partition_replica::status::{MissingCopies, ScrubStatus};

use super::{GroupView, NodeReport};

/// For each group and region, the group's name and the counts of its copies to that region. Removed regions are left
/// out, because nothing is copied to them.
pub fn missing<'a>(
    cluster: &'a Cluster,
    groups: &'a [GroupView<'_>],
) -> impl Iterator<Item = (&'a str, &'a MissingCopies)> {
    let known = groups
        .iter()
        .filter_map(|view| Some((view.group.name.as_str(), view.best?)));
    let all = known.flat_map(|(name, best)| best.missing_copies.iter().map(move |missing| (name, missing)));
    all.filter(|(_, missing)| !cluster.is_removed(missing.region))
}

/// How long the oldest of the missing copies has been pending.
pub fn age(missing: &MissingCopies) -> Duration {
    missing
        .since_ns
        .and_then(|since| replicator::age(TimeNs(since)))
        .unwrap_or_default()
}

/// The scrubs of all nodes.
pub fn scrubs<'a>(nodes: &'a [NodeReport<'_>]) -> impl Iterator<Item = &'a ScrubStatus> {
    nodes
        .iter()
        .flat_map(|node| &node.answer)
        .flat_map(|status| &status.scrubs)
}
