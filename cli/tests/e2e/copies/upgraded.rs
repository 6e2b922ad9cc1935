//! The policies that groups have had before an upgrade become those of trees, and no file gains or loses a copy.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use fs_client::{Client, ConnectOptions};
use metadata::wire::op::FsOp;
use serde_json::json;

use super::{holders, json, refusal, write_blob};
use crate::common::cluster::{Cluster, Options, Part, eventually};

const FOLDERS: [(&str, &[&str]); 5] = [
    ("us/plain", &["us", "eu"]),
    ("eu/plain", &["us", "ap"]),
    ("eu/own", &["us", "eu", "ap"]),
    ("eu/placed", &["us", "eu"]),
    ("ap/plain", &["us"]),
];

/// Sets the policies as the previous release's `data set` did on placed subtrees.
fn set_group_policies(cluster: &Cluster) {
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let config = cluster.data().join("cluster.toml");
        let client = Client::from_config(config, ConnectOptions::new("us")).await.unwrap();
        for (group, region) in [("global", "eu"), ("us", "eu"), ("eu", "ap")] {
            let op = FsOp::SetData {
                home: client.group_id(group).unwrap(),
                regions: vec![client.region_number(region).unwrap()],
            };
            client.update(op).await.unwrap().unwrap();
        }
        client.close().await.unwrap();
    });
}

fn write_everywhere(cluster: &Cluster, name: &str) -> Vec<PathBuf> {
    cluster.sync_all();
    let written = FOLDERS.map(|(folder, _)| write_blob(cluster, &format!("{folder}/{name}")).1);
    written.into()
}

fn check(cluster: &Cluster, blobs: &[PathBuf]) {
    for (blob, (folder, regions)) in blobs.iter().zip(FOLDERS) {
        assert_eq!(holders(cluster, blob), regions, "{folder}");
    }
}

#[test]
fn old_past_and_new_files_keep_exactly_their_copies() {
    let cluster = Cluster::with(Options::default().separate(), &[("level", "8")]);
    for (folder, _) in FOLDERS {
        fs::create_dir(cluster.path("us", folder)).unwrap();
    }
    cluster.globalfs_ok(&["place", "set", "/eu/placed", "--group", "us"]);
    cluster.globalfs_ok(&["data", "set", "/eu/own", "--regions", "eu"]);
    set_group_policies(&cluster);
    let old = write_everywhere(&cluster, "old");
    let past = write_everywhere(&cluster, "past");
    cluster.globalfs_ok(&["snapshot", "create", "/", "before"]);
    for (folder, _) in FOLDERS {
        fs::remove_file(cluster.path("us", format!("{folder}/past"))).unwrap();
    }
    check(&cluster, &old);
    for command in ["place set /eu/plain --group us", "data set /us/plain --only us"] {
        let (code, said) = refusal(&cluster, command);
        assert!(code == 9 && said.contains("upgrade finish"), "{said}");
    }

    cluster.globalfs_ok(&["upgrade", "finish"]);
    let meanwhile = write_everywhere(&cluster, "meanwhile");
    cluster.terminate(&Part::Node("us-1".into()));
    std::thread::sleep(Duration::from_secs(1));
    cluster.start_node("us-1");
    eventually("all groups to have the volume's policy", || {
        let listed = cluster.globalfs(&["data", "list"]);
        let is_unified = listed.status.success() && !String::from_utf8_lossy(&listed.stdout).contains("group");
        is_unified.then_some(())
    });

    cluster.globalfs_ok(&["place", "set", "/eu/plain", "--group", "us"]);
    let new = write_everywhere(&cluster, "new");
    for region in ["us", "eu", "ap"] {
        cluster.globalfs_ok(&["data", "trim", region]);
    }
    for blobs in [old, past, meanwhile, new] {
        check(&cluster, &blobs);
    }
    assert_eq!(json(&cluster, "data list").1["volume"], json!(["eu"]));
    cluster.globalfs_ok(&["fsck", "--online"]);
    eventually("`doctor` to be content", || {
        cluster.globalfs(&["doctor"]).status.success().then_some(())
    });
}
