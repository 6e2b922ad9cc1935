//! The regions that are to have a replica of every group, and the replicas that they lack.

use cluster::config::{Cluster, Group, Region};
use serde_json::{Value, json};

use super::GroupView;

/// All regions, for `--json`.
pub(super) fn as_json(cluster: &Cluster, groups: &[GroupView<'_>]) -> Vec<Value> {
    let one = |region: &Region| {
        json!({
            "name": region.name, "follow": region.follows(), "mirror": region.is_read_only(),
            "missing": missing(cluster, region, groups),
        })
    };
    cluster.regions.iter().map(one).collect()
}

/// The names of the groups of which the region has no replica. Empty unless it is to have a replica of every group.
pub fn missing<'a>(cluster: &'a Cluster, region: &Region, groups: &[GroupView<'_>]) -> Vec<&'a str> {
    let is_here = |name: &String| {
        cluster
            .nodes
            .iter()
            .any(|node| node.name == *name && node.region == region.name)
    };
    let has_replica = |group: &Group| {
        // The learners of a group of which no replica answers are unknown.
        let view = groups
            .iter()
            .find(|view| view.group.id == group.id && view.best.is_some());
        view.is_none_or(|view| view.voters.iter().chain(&view.learners).any(is_here))
    };
    lacking(cluster, region, has_replica)
        .into_iter()
        .filter(|_| region.follows())
        .map(|group| group.name.as_str())
        .collect()
}

/// The groups for which `has_replica` is false, except those that are being deleted. Empty for a region without nodes,
/// which cannot have any replica.
pub fn lacking<'a>(cluster: &'a Cluster, region: &Region, has_replica: impl Fn(&Group) -> bool) -> Vec<&'a Group> {
    let can_follow = cluster.nodes.iter().any(|node| node.region == region.name);
    cluster
        .groups
        .iter()
        .filter(|group| can_follow && !group.is_closing && !has_replica(group))
        .collect()
}
