//! The bytes that files use, and those that buckets store for them.

use std::collections::BTreeMap;

use super::{GroupView, NodeReport};
use crate::metrics::{Sample, put};

/// The name of each group and the bytes of its files, where a replica has reported them.
pub fn used<'a>(groups: &'a [GroupView<'_>]) -> impl Iterator<Item = (&'a str, u64)> {
    groups
        .iter()
        .filter_map(|view| Some((view.group.name.as_str(), view.best?.used_bytes?)))
}

/// The bytes of all blobs in each region's bucket, with copies and garbage, by the region's name. They were counted by
/// the latest *sweep*, the task that lists a bucket to delete blobs that were never referenced.
pub fn stored<'a>(nodes: &'a [NodeReport<'_>]) -> BTreeMap<&'a str, u64> {
    let swept = nodes
        .iter()
        .flat_map(|node| &node.answer)
        .flat_map(|status| &status.swept);
    swept
        .map(|bucket| (bucket.region.as_str(), bucket.stored_bytes))
        .collect()
}

pub(super) fn put_metrics(text: &mut String, nodes: &[NodeReport<'_>], groups: &[GroupView<'_>]) {
    let used = used(groups).map(|(group, bytes)| Sample::new(&[("group", group)], bytes as f64));
    put(
        text,
        "group_used_bytes",
        "Bytes of a group's files, without holes",
        used,
    );
    let stored = stored(nodes)
        .into_iter()
        .map(|(region, bytes)| Sample::new(&[("region", region)], bytes as f64));
    put(
        text,
        "bucket_stored_bytes",
        "Bytes of all blobs in a region's bucket at its latest sweep",
        stored,
    );
}
