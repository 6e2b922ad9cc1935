//! A failover discards an update that was committed, and not synced yet.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::json;
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{create, text};
use crate::workers::crash;

fn every_handle_hears_of_the_loss(before_failover: fn(&Path), after_failover: fn(&Cluster, &Path)) {
    let cluster = Cluster::up(Options::default().separate());
    fs::create_dir(cluster.path("us", "us/safe")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/safe", "--regions", "us,eu,ap", "--sync", "1"]);
    create(&cluster.path("us", "us/safe/file"), b"old").unwrap();
    cluster.sync_all();

    // Its `close` waits for nothing, so the children of this test do not hear of the loss first.
    let mount = cluster.second_mount("eu", &["--durability", "fsync"]);
    let path = mount.join("us/safe/file");
    let handles = [(); 2].map(|()| File::options().write(true).open(&path).unwrap());
    let directories = [(); 2].map(|()| File::open(mount.join("us/safe")).unwrap());
    cluster.kill_for_good(&["eu-1", "ap-1"]);
    fs::create_dir(mount.join("us/safe/lost")).unwrap();
    handles[0].write_all_at(b"new", 0).unwrap();
    drop(handles[0].try_clone());
    eventually("the commit", || {
        (text(&cluster.path("us", "us/safe/file")) == "new").then_some(())
    });
    before_failover(&mount);

    cluster.kill_for_good(&["us-1"]);
    cluster.start_node("eu-1");
    cluster.start_node("ap-1");
    // The backup may have the updates that are to be lost.
    let failover = format!(
        "region failover us --yes --ignore-backup --list {}",
        cluster.folder().join("lost.json").display()
    );
    eventually("the plan", || {
        cluster
            .globalfs(&["region", "failover", "us"])
            .status
            .success()
            .then_some(())
    });
    assert_eq!(json(&cluster, &failover).0, Some(0));
    eventually("the mount to go on", || create(&mount.join("us/after"), b"x").ok());
    after_failover(&cluster, &mount);

    for handle in handles.iter().chain(&directories) {
        assert_eq!(
            handle.sync_all().map_err(|error| error.raw_os_error()),
            Err(Some(rustix::io::Errno::IO.raw_os_error()))
        );
    }
    assert_eq!(text(&path), "old");
    create(&mount.join("us/safe/next"), b"x").unwrap();
}

#[test]
fn fsync_of_each_handle_fails() {
    every_handle_hears_of_the_loss(|_| (), |_, _| ());
}

#[test]
fn fsync_fails_if_the_worker_was_replaced_before_the_failover() {
    every_handle_hears_of_the_loss(crash, |_, _| ());
}

#[test]
fn fsync_fails_if_the_worker_was_replaced_after_the_failover() {
    every_handle_hears_of_the_loss(|_| (), |_, mount| crash(mount));
}

#[test]
fn fsync_fails_if_the_policy_is_gone_too() {
    every_handle_hears_of_the_loss(
        |_| (),
        |cluster, mount| {
            cluster.globalfs_ok(&["data", "set", "/us/safe", "--tree", "--none"]);
            create(&mount.join("us/safe/unprotected"), b"x").unwrap();
        },
    );
}
