//! File contents reach the buckets that their group's policy names, and are read there.
#![allow(clippy::unwrap_used, missing_docs)]

mod common;

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use common::cluster::{Cluster, Options, binary, eventually};
use common::files::Random;
use serde_json::Value;

const BLOB: usize = 200_000;
const PATIENCE: Duration = Duration::from_secs(60);

fn bucket(cluster: &Cluster, region: &str) -> PathBuf {
    cluster.data().join("buckets").join(region)
}

/// The paths of the blobs inside a region's bucket.
fn blobs(cluster: &Cluster, region: &str) -> BTreeSet<PathBuf> {
    let root = bucket(cluster, region);
    let shards = fs::read_dir(root.join("blobs")).into_iter().flatten().flatten();
    let objects = shards.flat_map(|shard| fs::read_dir(shard.path()).unwrap().flatten());
    objects.map(|object| object.path().strip_prefix(&root).unwrap().to_owned()).collect()
}

fn write(cluster: &Cluster, path: &str, len: usize) -> Vec<u8> {
    let content = Random::fresh().bytes(len);
    fs::write(cluster.path("us", path), &content).unwrap();
    content
}

fn json(cluster: &Cluster, command: &str) -> (Option<i32>, Value) {
    let output = cluster.globalfs(&command.split(' ').chain(["--json"]).collect::<Vec<_>>());
    let said = String::from_utf8_lossy(&output.stderr);
    (output.status.code(), serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{command}: {said}")))
}

fn total(status: &Value, figure: &str) -> u64 {
    status["copies"].as_array().unwrap().iter().map(|row| row[figure].as_u64().unwrap()).sum()
}

fn await_copies(cluster: &Cluster) {
    let (code, status) = json(cluster, "data status --wait");
    assert!(code == Some(0) && total(&status, "missing") == 0, "{status}");
}

/// A replicator's process, which ends with this value.
struct Replicator(Child);

impl Replicator {
    fn start(cluster: &Cluster, region: &str, rate: &str) -> Replicator {
        let mut command = Command::new(binary());
        command.arg("--config").arg(cluster.data().join("cluster.toml"));
        Replicator(
            command.args(["replicate", "--region", region, "--rate", rate]).stdout(Stdio::null()).spawn().unwrap(),
        )
    }
}

impl Drop for Replicator {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

#[test]
fn old_and_new_contents_are_copied_and_outlive_their_bucket() {
    let cluster = Cluster::up(Options::wan("geo3-fast"));
    let old = write(&cluster, "us/old", 9 << 20);
    write(&cluster, "eu/elsewhere", BLOB);
    cluster.globalfs_ok(&["data", "set", cluster.path("us", "us").to_str().unwrap(), "--regions", "ap,us"]);
    let new = write(&cluster, "us/new", BLOB);
    let arrived = write(&cluster, "eu/arrived", BLOB);
    fs::rename(cluster.path("us", "eu/arrived"), cluster.path("us", "us/arrived")).unwrap();
    await_copies(&cluster);
    assert_eq!([blobs(&cluster, "us").len(), blobs(&cluster, "eu").len(), blobs(&cluster, "ap").len()], [6, 0, 5]);
    assert_eq!(
        json(&cluster, "data list").1["groups"][1],
        serde_json::json!({ "group": "us", "regions": ["us", "ap"] })
    );
    cluster.globalfs_ok(&["fsck", "--online"]);

    cluster.sync_all();
    fs::remove_dir_all(bucket(&cluster, "us").join("blobs")).unwrap();
    for region in ["ap", "eu"] {
        for (name, content) in [("us/old", &old), ("us/new", &new), ("us/arrived", &arrived)] {
            assert!(fs::read(cluster.path(region, name)).unwrap() == *content, "{name} in {region}");
        }
    }
    assert!(fs::read(cluster.path("ap", "eu/elsewhere")).is_err(), "its group has no policy");
}

#[test]
fn a_copy_that_fails_is_named_holds_up_no_other_and_is_made_later() {
    let cluster = Cluster::up(Options::default());
    write(&cluster, "us/damaged", BLOB);
    let damaged = blobs(&cluster, "us").pop_first().unwrap();
    let (original, content) =
        (bucket(&cluster, "us").join(&damaged), fs::read(bucket(&cluster, "us").join(&damaged)).unwrap());
    fs::write(&original, vec![0; BLOB]).unwrap();
    // Somebody has seeded the other file, with the right length and wrong bytes.
    write(&cluster, "us/sound", BLOB);
    let sound = blobs(&cluster, "us").into_iter().find(|blob| *blob != damaged).unwrap();
    let seed = bucket(&cluster, "eu").join(&sound);
    fs::create_dir_all(seed.parent().unwrap()).unwrap();
    fs::write(&seed, vec![0; BLOB]).unwrap();

    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    let (code, status) = json(&cluster, "data status --wait");
    assert_eq!((code, total(&status, "missing"), total(&status, "failed")), (Some(5), 1, 1), "{status}");
    let failure = &status["failures"][0];
    assert!(damaged.ends_with(failure["blob"].as_str().unwrap()) && failure["files"][0] == "/us/damaged", "{failure}");
    assert!(failure["reason"].as_str().unwrap().contains("checksum"), "{failure}");
    assert!(fs::read(&seed).unwrap() == fs::read(bucket(&cluster, "us").join(&sound)).unwrap());
    eventually(PATIENCE, "`status` to tell of it", || {
        let output = cluster.globalfs(&["status", "--metrics"]);
        let is_told = String::from_utf8_lossy(&output.stdout).contains("copies_failed{group=\"us\",region=\"eu\"} 1");
        (is_told && output.status.code() == Some(5)).then_some(())
    });

    fs::write(&original, content).unwrap();
    eventually(PATIENCE, "the second attempt", || {
        (total(&json(&cluster, "data status").1, "missing") == 0).then_some(())
    });
    assert_eq!(blobs(&cluster, "eu"), blobs(&cluster, "us"));
}

#[test]
fn a_region_that_is_cut_off_holds_up_nobody_and_one_without_nodes_is_served_by_others() {
    let cluster = Cluster::up(Options::wan("geo3-fast"));
    let folder = bucket(&cluster, "sa");
    cluster.globalfs_ok(&["region", "add", "sa", "--bucket", folder.to_str().unwrap()]);
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu,ap"]);
    cluster.cut("us", "ap");
    cluster.cut("eu", "ap");
    (0..5).for_each(|number| _ = write(&cluster, &format!("us/{number}"), BLOB));
    eventually(PATIENCE, "the copies in eu", || (blobs(&cluster, "eu").len() == 5).then_some(()));
    assert_eq!(blobs(&cluster, "ap").len(), 0);
    cluster.heal();
    eventually(PATIENCE, "the copies in ap", || (blobs(&cluster, "ap").len() == 5).then_some(()));

    cluster.globalfs_ok(&["data", "set", "/", "--regions", "sa"]);
    let refusal = cluster.globalfs(&["region", "remove", "sa"]);
    assert!(refusal.status.code() == Some(9) && String::from_utf8_lossy(&refusal.stderr).contains("keeps copies"));
    await_copies(&cluster);
    assert_eq!(blobs(&cluster, "sa"), blobs(&cluster, "us"));

    cluster.globalfs_ok(&["group", "create", "later", "--on", "us-1"]);
    assert_eq!(json(&cluster, "data list").1["groups"][4], serde_json::json!({ "group": "later", "regions": ["sa"] }));
}

#[test]
fn processes_and_mounts_replicate_at_their_rate_and_a_killed_one_loses_nothing() {
    let mut cluster = Cluster::up(Options::default());
    cluster.stop();
    let file = cluster.data().join("cluster.toml");
    let mut text = fs::read_to_string(&file).unwrap();
    // Until the session of the killed replicator has ended, unlinked files are kept for it.
    for (key, value) in [("replicate", "0"), ("collect", "12s"), ("session", "10s")] {
        let line = text.lines().find(|line| line.starts_with(&format!("{key} = "))).unwrap().to_owned();
        text = text.replace(&line, &format!("{key} = \"{value}\""));
    }
    fs::write(&file, text).unwrap();
    cluster.start();
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "ap"]);
    (0..20).for_each(|number| _ = write(&cluster, &format!("us/{number}"), BLOB));
    assert_eq!(total(&json(&cluster, "data status").1, "missing"), 20);

    let (started, slow) = (Instant::now(), Replicator::start(&cluster, "ap", "400kB"));
    eventually(PATIENCE, "the first copies", || (blobs(&cluster, "ap").len() >= 3).then_some(()));
    assert!(started.elapsed() >= Duration::from_secs(1), "two blobs per second are allowed");
    drop(slow);
    let missing = total(&json(&cluster, "data status").1, "missing");
    assert!(missing + blobs(&cluster, "ap").len() as u64 >= 20 && missing > 0, "{missing} are missing");

    cluster.second_mount("ap", &["-o", "replicate=10MiB"]);
    await_copies(&cluster);
    assert_eq!(blobs(&cluster, "ap"), blobs(&cluster, "us"));
    (0..20).for_each(|number| fs::remove_file(cluster.path("us", format!("us/{number}"))).unwrap());
    eventually(PATIENCE, "the copies to be collected", || blobs(&cluster, "ap").is_empty().then_some(()));
}

#[test]
fn a_policy_for_a_part_of_a_group_or_an_unknown_region_is_refused() {
    let cluster = Cluster::up(Options::default());
    fs::create_dir(cluster.path("us", "us/part")).unwrap();
    for (path, regions, told) in
        [("/us/part", "eu", "whole group"), ("/us", "eu,mars", "mars"), ("/none", "eu", "No such")]
    {
        let output = cluster.globalfs(&["data", "set", path, "--regions", regions]);
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(told), "{path}: {said}");
    }
    assert!(cluster.globalfs_ok(&["data", "status"]).contains("only in the region that wrote them"));
}
