//! File contents in several regions: policies, mirrors, scrubs, clouds, caches, and the loss of a region.

mod alone;
mod backup;
mod buckets;
mod caches;
mod clouds;
mod discarded;
mod links;
mod log_first;
mod loss;
mod mirrors;
mod moves;
mod only;
mod outage;
mod policies;
mod regions;
mod scrub;
mod sync;
mod upgraded;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::common::cluster::Cluster;
use crate::common::files::Random;

/// The length of a file that has one blob.
const BLOB: usize = 200_000;

fn bucket(cluster: &Cluster, region: &str) -> PathBuf {
    cluster.bucket(region)
}

/// The paths of the blobs inside a region's bucket.
fn blobs(cluster: &Cluster, region: &str) -> BTreeSet<PathBuf> {
    blobs_in(&bucket(cluster, region))
}

fn blobs_in(root: &Path) -> BTreeSet<PathBuf> {
    let shards = fs::read_dir(root.join("blobs")).into_iter().flatten().flatten();
    let objects = shards.flat_map(|shard| fs::read_dir(shard.path()).unwrap().flatten());
    objects
        .map(|object| object.path().strip_prefix(root).unwrap().to_owned())
        .collect()
}

/// Writes random bytes through the mount of `us`.
fn write(cluster: &Cluster, path: &str, len: usize) -> Vec<u8> {
    let content = Random::fresh().bytes(len);
    fs::write(cluster.path("us", path), &content).unwrap();
    content
}

/// As [`write`], for a file of one blob; also returns that.
fn write_blob(cluster: &Cluster, path: &str) -> (Vec<u8>, PathBuf) {
    let before = blobs(cluster, "us");
    (
        write(cluster, path, BLOB),
        (&blobs(cluster, "us") - &before).pop_first().unwrap(),
    )
}

fn json(cluster: &Cluster, command: &str) -> (Option<i32>, Value) {
    let output = cluster.globalfs(&command.split(' ').chain(["--json"]).collect::<Vec<_>>());
    let said = String::from_utf8_lossy(&output.stderr);
    (
        output.status.code(),
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{command}: {said}")),
    )
}

/// The exit code and the message of a command that must fail.
fn refusal(cluster: &Cluster, command: &str) -> (i32, String) {
    let output = cluster.globalfs(&command.split(' ').collect::<Vec<_>>());
    assert!(
        !output.status.success(),
        "{command}: {}",
        String::from_utf8_lossy(&output.stdout)
    );
    (
        output.status.code().unwrap(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

fn total(status: &Value, figure: &str) -> u64 {
    status["copies"]
        .as_array()
        .unwrap()
        .iter()
        .map(|row| row[figure].as_u64().unwrap())
        .sum()
}

/// The regions whose buckets have a file's only blob, once all copies are made.
fn holders(cluster: &Cluster, blob: &Path) -> Vec<&'static str> {
    await_copies(cluster);
    let regions = ["us", "eu", "ap"].into_iter();
    regions.filter(|region| blobs(cluster, region).contains(blob)).collect()
}

fn await_copies(cluster: &Cluster) {
    let (code, status) = json(cluster, "data status --wait");
    assert!(code == Some(0) && total(&status, "missing") == 0, "{status}");
}
