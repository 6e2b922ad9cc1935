//! Regions that only read.

use std::fs::{self, File};
use std::io::Read;
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;
use serde_json::Value;

use super::{BLOB, await_copies, blobs, json, write};
use crate::common::cluster::{Cluster, Options, eventually, objects_with};
use crate::common::files::{exists, names, refused};

fn make_mirror(cluster: &Cluster) {
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "ap"]);
    cluster.globalfs_ok(&["region", "set", "ap", "--access", "read"]);
}

/// The end of the log of group `us`.
fn logged(cluster: &Cluster) -> u64 {
    let status = cluster.status();
    let replicas = objects_with(&status, &["group", "applied_index"])
        .into_iter()
        .filter(|replica| replica["group"] == 1);
    replicas
        .map(|replica| replica["applied_index"].as_u64().unwrap())
        .max()
        .unwrap()
}

fn lag_of_ap(status: &Value) -> f64 {
    let lags = status["region_lag"].as_array().unwrap();
    lags.iter()
        .find(|lag| lag["group"] == "us" && lag["region"] == "ap")
        .unwrap()["seconds"]
        .as_f64()
        .unwrap()
}

#[test]
fn a_mirror_changes_nothing_and_reads_on_while_its_source_is_cut_off() {
    let cluster = Cluster::with(Options::wan("geo3-fast").separate(), &[("lag", "\"2s\"")]);
    // Its upkeep adds entries to the log by the clock.
    cluster.switch_history_off();
    make_mirror(&cluster);
    let content = write(&cluster, "us/file", BLOB);
    await_copies(&cluster);
    eventually("the mount that was there before to refuse", || {
        let errno = fs::write(cluster.path("ap", "ap/probe"), "x").err()?.raw_os_error();
        (errno == Some(Errno::ROFS.raw_os_error())).then_some(())
    });

    // The node of the mirror registers once, which may fall into an attempt.
    let mirror = eventually(
        "mounting, reading, locking and refusals to log nothing at the source",
        || {
            let before = logged(&cluster);
            let point = cluster.second_mount("ap", &[]);
            let mirror = point.join("us");
            for folder in [&mirror, &cluster.path("ap", "us")] {
                refused(fs::create_dir(folder.join("new")), Errno::ROFS);
                refused(fs::remove_file(folder.join("file")), Errno::ROFS);
                refused(fs::rename(folder.join("file"), folder.join("other")), Errno::ROFS);
                refused(File::options().write(true).open(folder.join("file")), Errno::ROFS);
            }
            flock(File::open(mirror.join("file")).unwrap(), FlockOperation::LockShared).unwrap();
            assert_eq!(names(&mirror), ["file"]);
            if logged(&cluster) == before {
                return Some(mirror);
            }

            cluster.globalfs_ok(&["umount", point.to_str().unwrap()]);
            None
        },
    );
    let file = mirror.join("file");

    cluster.cut("us", "ap");
    cluster.cut("eu", "ap");
    write(&cluster, "us/later", BLOB);
    assert!(fs::read(&file).unwrap() == content && !exists(&mirror.join("later")));
    eventually("the lag to be a problem", || {
        let (code, status) = json(&cluster, "status");
        (lag_of_ap(&status) > 2.0 && code == Some(5)).then_some(())
    });
    cluster.heal();
    eventually("the mirror to catch up", || {
        (exists(&mirror.join("later")) && blobs(&cluster, "ap").len() == 2 && lag_of_ap(&cluster.status()) < 1.0)
            .then_some(())
    });

    cluster.globalfs_ok(&["region", "set", "ap", "--access", "write"]);
    eventually("the region to write again", || {
        fs::write(cluster.path("ap", "us/back"), "x").ok()
    });
}

#[test]
fn a_file_that_is_open_on_a_mirror_stays_whole_when_the_source_removes_it() {
    let cluster = Cluster::with(
        Options::default().separate(),
        &[("collect", "\"1s\""), ("session", "\"10s\"")],
    );
    cluster.switch_history_off();
    make_mirror(&cluster);
    let content = write(&cluster, "us/open", BLOB);
    write(&cluster, "us/closed", BLOB);
    await_copies(&cluster);
    let mirror = cluster.second_mount("ap", &[]);
    let mut open = File::open(mirror.join("us/open")).unwrap();
    // A remounted region would have no such mount, whose session could hold the file instead of the mirror's node.
    rustix::mount::unmount(cluster.mount("ap"), rustix::mount::UnmountFlags::empty()).unwrap();
    std::thread::sleep(Duration::from_secs(1));
    ["open", "closed"]
        .iter()
        .for_each(|name| fs::remove_file(cluster.path("us", "us").join(name)).unwrap());
    eventually("the closed file to go", || {
        (blobs(&cluster, "ap").len() < 2).then_some(())
    });
    // As long as a session.
    std::thread::sleep(Duration::from_secs(10));
    let mut found = Vec::new();
    open.read_to_end(&mut found).unwrap();
    assert!(found == content);
    drop(open);
    eventually("the other to go", || {
        (blobs(&cluster, "ap").len() + blobs(&cluster, "us").len() == 0).then_some(())
    });
}
