//! A policy with `--sync` while regions are cut off or die.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use super::{BLOB, bucket, json, write};
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{Random, create, exists, names};

#[test]
fn a_synced_file_has_its_old_or_its_new_bytes_when_its_region_dies_amid_an_overwrite() {
    let cluster = Cluster::with(
        Options::default().separate(),
        &[("replicate", "\"0\""), ("deadline", "\"10s\"")],
    );
    fs::create_dir(cluster.path("us", "us/db")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/db", "--regions", "us,eu,ap", "--sync", "1"]);
    cluster.sync_all();
    let (mut content, new) = (write(&cluster, "us/db/table", BLOB), Random::fresh().bytes(BLOB));
    // In this process, each child would close the descriptor, and so wait for the copies.
    let mut writer = Command::new("dd")
        .arg(format!("of={}", cluster.path("us", "us/db/table").display()))
        .args([
            format!("bs={}", BLOB / 2).as_str(),
            "seek=1",
            "conv=notrunc",
            "iflag=fullblock",
            "status=none",
        ])
        .stdin(Stdio::piped())
        .spawn()
        .unwrap();
    writer.stdin.as_mut().unwrap().write_all(&new).unwrap();
    // Nobody waits for this flush, which `stat` or the mount's timer causes.
    eventually("another region to see the overwrite", || {
        fs::metadata(cluster.path("us", "us/db/table")).unwrap();
        (fs::metadata(cluster.path("eu", "us/db/table")).unwrap().len() == BLOB as u64 * 3 / 2).then_some(())
    });
    cluster.kill_for_good(&["us-1"]);
    fs::remove_dir_all(bucket(&cluster, "us")).unwrap();

    let list = cluster.folder().join("lost.json");
    let (code, report) = json(&cluster, &format!("region failover us --yes --list {}", list.display()));
    assert_eq!(code, Some(0), "{report}");
    content.splice(BLOB / 2.., new);
    assert!(fs::read(cluster.second_mount("eu", &[]).join("us/db/table")).unwrap() == content);
    writer.wait().unwrap();
}

#[test]
fn a_dead_third_region_does_not_stop_synced_writes() {
    let cluster = Cluster::up(Options::wan("geo3-fast").separate());
    fs::create_dir(cluster.path("eu", "eu/orders")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/eu/orders", "--regions", "eu,ap", "--sync", "1"]);
    cluster.sync_all();
    cluster.cut("us", "ap");
    write(&cluster, "us/last", 1);
    eventually("eu to see it", || exists(&cluster.path("eu", "us/last")).then_some(()));
    cluster.kill_for_good(&["us-1"]);
    create(&cluster.path("eu", "eu/orders/first"), &Random::fresh().bytes(BLOB)).unwrap();
    create(&cluster.path("eu", "eu/orders/second"), b"small").unwrap();
    assert_eq!(names(&cluster.path("ap", "eu/orders")), ["first", "second"]);
}

#[test]
fn a_third_region_is_waited_for_only_while_it_lives() {
    let cluster = Cluster::with(
        Options::wan("geo3-fast").separate().no_follow(),
        &[("deadline", "\"8s\"")],
    );
    cluster.globalfs_ok(&["region", "follow", "ap"]);
    fs::create_dir(cluster.path("eu", "eu/orders")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/eu/orders", "--regions", "eu,ap", "--sync", "1"]);
    cluster.sync_all();
    // The writer sees an entry of `us` that no other region gets.
    cluster.cut("us", "ap");
    create(&cluster.path("eu", "us/last"), b"x").unwrap();
    assert!(create(&cluster.path("eu", "eu/orders/early"), b"x").is_err());
    cluster.kill_for_good(&["us-1"]);
    create(&cluster.path("eu", "eu/orders/late"), &Random::fresh().bytes(BLOB)).unwrap();
}
