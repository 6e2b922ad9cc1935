//! The regions that are to have a replica of every group, and the replicas that they lack.

use cluster::config::{Cluster, Group, Region};
use serde_json::{Value, json};

use super::GroupView;
use crate::commands::follow;
use crate::output::yellow;

/// Names the following regions, and warns of each one that lacks a replica.
pub fn describe(cluster: &Cluster, groups: &[GroupView<'_>]) -> String {
    let following: Vec<&Region> = cluster.regions.iter().filter(|region| region.follows()).collect();
    if following.is_empty() {
        return String::new();
    }
    let names: Vec<&str> = following.iter().map(|region| region.name.as_str()).collect();
    let mut text = format!("\nregions that follow every group: {}\n", names.join(", "));
    for region in following {
        let missing = missing(cluster, region, groups).join(", ");
        if !missing.is_empty() {
            let name = &region.name;
            text.push_str(&yellow(&format!("{name} has no replica of {missing} yet: run `globalfs place apply`\n")));
        }
    }
    text
}

/// All regions, for `--json`.
pub fn as_json(cluster: &Cluster, groups: &[GroupView<'_>]) -> Vec<Value> {
    let one = |region: &Region| {
        json!({
            "name": region.name, "follow": region.follows(), "missing": missing(cluster, region, groups),
        })
    };
    cluster.regions.iter().map(one).collect()
}

fn missing<'a>(cluster: &'a Cluster, region: &Region, groups: &[GroupView<'_>]) -> Vec<&'a str> {
    let is_here = |name: &String| cluster.nodes.iter().any(|node| node.name == *name && node.region == region.name);
    let has_replica = |group: &Group| {
        // The learners of a group of which no replica answers are unknown.
        let view = groups.iter().find(|view| view.group.id == group.id && view.best.is_some());
        view.is_none_or(|view| view.voters.iter().chain(&view.learners).any(is_here))
    };
    follow::missing(cluster, region, has_replica).into_iter().map(|group| group.name.as_str()).collect()
}
