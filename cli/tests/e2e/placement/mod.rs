//! Where directories live: rules, advice, moves, and trees that outlive their region.

mod advice;
mod auto;
mod moves;
mod survival;

use std::path::Path;

use serde_json::Value;

use crate::common::cluster::Cluster;

fn json(cluster: &Cluster, command: &str) -> Value {
    serde_json::from_str(&cluster.globalfs_ok(&Vec::from_iter(command.split(' ').chain(["--json"])))).unwrap()
}

/// The group that a file's writes go to.
fn home(cluster: &Cluster, path: &str) -> String {
    let listed = json(cluster, "place list --depth 4");
    let above = listed["placements"].as_array().unwrap().iter();
    let above = above.filter(|placed| Path::new(path).starts_with(placed["path"].as_str().unwrap()));
    let nearest = above
        .max_by_key(|placed| placed["path"].as_str().unwrap().len())
        .unwrap();
    nearest["group"].as_str().unwrap().to_owned()
}

/// The updates that clients have sent to all nodes.
fn updates(cluster: &Cluster) -> u64 {
    let count = |node: &Value| node["status"]["requests"]["update"]["count"].as_u64().unwrap_or(0);
    cluster.status()["nodes"].as_array().unwrap().iter().map(count).sum()
}

/// Asserts that a command fails, and that its message has `cause`.
#[track_caller]
fn refusal(cluster: &Cluster, command: &str, cause: &str) {
    let output = cluster.globalfs(&Vec::from_iter(command.split(' ')));
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && said.contains(cause), "{command}: {said}");
}
