//! The manual's cold backup of the metadata, and its restore.

use std::fs;
use std::process::Command;

use test_tier::HANG;

use super::{BLOB, write};
use crate::common::cluster::{Cluster, Options, Part, Service, eventually, run_ok};
use crate::common::files::{create, exists};

#[test]
fn a_stopped_followers_directory_brings_the_volume_back_after_all_disks_are_lost() {
    let mut cluster = Cluster::up(Options::wan("none").separate().regions(&["us", "eu"]));
    let files = [("top", BLOB), ("us/small", 100), ("us/large", BLOB), ("eu/large", BLOB)];
    let files = files.map(|(path, len)| (path, write(&cluster, path, len)));
    cluster.sync_all();
    files
        .iter()
        .for_each(|(path, _)| assert!(exists(&cluster.path("eu", path))));
    let (data, archive) = (cluster.node_data("eu-1"), cluster.folder().join("metadata.tar.gz"));
    let tar = |arguments: &[&str]| {
        let mut command = Command::new("tar");
        command.arg("-C").arg(&data).arg("-f").arg(&archive).args(arguments);
        run_ok(command, HANG);
    };
    cluster.terminate(&Part::Node("eu-1".into()));
    tar(&["-cz", "."]);
    write(&cluster, "us/later", BLOB);

    cluster.kill_all();
    ["us-1", "eu-1"]
        .iter()
        .for_each(|node| fs::remove_dir_all(cluster.node_data(node)).unwrap());
    fs::create_dir(&data).unwrap();
    tar(&["-x"]);
    cluster.start_node("eu-1");
    // The node was the only voter of the group `eu`, which therefore goes on by itself.
    for group in ["global", "us"] {
        cluster.globalfs_ok(&["group", "recover", group, "--from", "eu-1", "--yes", "--ignore-backup"]);
    }
    let _empty = Service::start(&cluster, "us-1", &["node", "--name", "us-1", "--initialise"]);
    for group in ["global", "eu"] {
        cluster.await_role(group, "us-1", "learner");
    }
    cluster.await_role("us", "us-1", "voter");
    eventually("a complete and clean check", || {
        cluster.globalfs(&["fsck", "--online"]).status.success().then_some(())
    });
    let mount = cluster.second_mount("us", &[]);
    for (path, content) in &files {
        assert!(fs::read(mount.join(path)).unwrap() == *content, "{path}");
    }
    assert!(!exists(&mount.join("us/later")));
    create(&mount.join("us/after"), &files[0].1).unwrap();
}
