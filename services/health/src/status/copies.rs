//! The copies of blobs that regions lack, and the scrubs of their buckets.

use std::time::Duration;

use cluster::config::Cluster;
use maintenance::replicator;
use metadata::wire::types::TimeNs;
use partition_replica::status::{MissingCopies, ScrubStatus};

use super::{GroupView, NodeReport};

/// Each group's name with what one region lacks of it. Nothing is copied to a removed region.
pub fn missing<'a>(
    cluster: &'a Cluster,
    groups: &'a [GroupView<'_>],
) -> impl Iterator<Item = (&'a str, &'a MissingCopies)> {
    let known = groups.iter().filter_map(|view| Some((view.group.name.as_str(), view.best?)));
    let all = known.flat_map(|(name, best)| best.missing_copies.iter().map(move |missing| (name, missing)));
    all.filter(|(_, missing)| !cluster.is_removed(missing.region))
}

/// For how long the oldest copy has been wanted.
pub fn age(missing: &MissingCopies) -> Duration {
    missing.since_ns.and_then(|since| replicator::age(TimeNs(since))).unwrap_or_default()
}

/// The scrubs of all nodes.
pub fn scrubs<'a>(nodes: &'a [NodeReport<'_>]) -> impl Iterator<Item = &'a ScrubStatus> {
    nodes.iter().flat_map(|node| &node.answer).flat_map(|status| &status.scrubs)
}
