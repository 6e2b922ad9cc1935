//! The copies of blobs that regions lack, and the scrubs of their buckets.

use std::collections::BTreeMap;
use std::time::Duration;

use cluster::config::Cluster;
use indicatif::HumanBytes;
use maintenance::replicator;
use metadata::types::{BlobId, TimeNs};
use partition_replica::status::{MissingCopies, ScrubStatus};

use super::{GroupView, NodeReport};
use crate::commands::data::region_name;
use crate::output::{red, yellow};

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

/// One line for each region that lacks copies of a group, and for each scrub that has something to say.
pub fn describe(
    cluster: &Cluster,
    nodes: &[NodeReport<'_>],
    groups: &[GroupView<'_>],
    files: &BTreeMap<BlobId, Vec<String>>,
) -> String {
    let line = |(group, missing): (&str, &MissingCopies)| {
        let (region, bytes, age) =
            (region_name(cluster, missing.region), HumanBytes(missing.bytes), age(missing).as_secs());
        let lacks =
            format!("{region} lacks {} blobs ({bytes}) of group {group}, the oldest for {age} s", missing.blobs);
        let Some((blob, reason)) = &missing.failure else { return format!("{lacks}\n") };
        let of = files.get(blob).and_then(|files| files.first()).map_or_else(String::new, |file| format!(" of {file}"));
        red(&format!("{lacks}; `globalfs data status` lists those that fail, such as blob {blob}{of}: {reason}\n"))
    };
    let scrub = |ScrubStatus { region, repairs, unknown, problem, .. }: &ScrubStatus| match problem {
        Some(problem) => Some(yellow(&format!("the scrub of {region} is postponed: {problem}\n"))),
        None => (repairs + unknown > 0).then(|| {
            yellow(&format!(
                "the last scrub of {region} found {repairs} lost or damaged blobs, and {unknown} unknown ones\n"
            ))
        }),
    };
    let lacking = missing(cluster, groups).filter(|(_, missing)| missing.blobs > 0);
    let lines: String = lacking.map(line).chain(scrubs(nodes).filter_map(scrub)).collect();
    if lines.is_empty() { lines } else { format!("\n{lines}") }
}
