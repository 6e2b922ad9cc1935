//! One metadata service, and two S3 servers with keys of their own.

use std::fs;
use std::sync::atomic::Ordering;

use super::{BLOB, await_copies, blobs_in, json, total};
use crate::common::cloud::Cloud;
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{Random, create, exists};

#[test]
fn each_client_writes_to_its_own_cloud_and_reads_the_other_at_once() {
    let cluster = Cluster::up(Options::wan("none").separate());
    let [(east, in_east), (west, in_west)] = ["east", "west"].map(|name| {
        let cloud = Cloud::start(cluster.folder(), name);
        cluster.globalfs_ok(&["region", "add", name, "--bucket", &cloud.table, "--no-follow"]);
        cluster.globalfs_ok(&["identity", "issue", name]);
        let mount = cluster.second_mount(name, &["-o", "consistency=close-to-open"]);
        (cloud, mount.join("us"))
    });
    let [one, two, three] = [0; 3].map(|_| Random::fresh().bytes(BLOB));
    create(&in_east.join("one"), &one).unwrap();
    create(&in_west.join("two"), &two).unwrap();
    eventually("the name", || exists(&in_east.join("two")).then_some(()));
    assert!(fs::read(in_west.join("one")).unwrap() == one && fs::read(in_east.join("two")).unwrap() == two);
    let (of_east, of_west) = (blobs_in(&east.folder), blobs_in(&west.folder));
    assert!(
        of_east.len() == 1 && of_west.len() == 1 && of_east != of_west,
        "{of_east:?} {of_west:?}"
    );

    west.state.is_full.store(true, Ordering::Relaxed);
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "east,west", "--no-check"]);
    let (code, status) = json(&cluster, "data status --wait");
    let failure = &status["failures"][0];
    assert!(code == Some(5) && failure["files"][0] == "/us/one", "{status}");
    assert!(
        failure["reason"].as_str().unwrap().contains("QuotaExceeded"),
        "{status}"
    );
    west.state.is_full.store(false, Ordering::Relaxed);
    eventually("the second attempt", || {
        (total(&json(&cluster, "data status").1, "missing") == 0).then_some(())
    });

    let reads = || east.state.blob_reads.load(Ordering::Relaxed);
    let before = reads();
    create(&in_east.join("three"), &three).unwrap();
    await_copies(&cluster);
    assert_eq!(
        (blobs_in(&west.folder).len(), blobs_in(&west.folder)),
        (3, blobs_in(&east.folder))
    );
    assert!(fs::read(in_west.join("three")).unwrap() == three);
    assert_eq!(reads() - before, 1, "the blob leaves its cloud once, for the copy");
    assert_eq!(json(&cluster, "data scrub east west --content").0, Some(0));
}

#[test]
fn blob_leaves_its_cloud_once_for_two_regions_of_another() {
    let cluster = Cluster::up(Options::wan("none").separate());
    let east = Cloud::start(cluster.folder(), "east");
    cluster.globalfs_ok(&["region", "add", "east", "--bucket", &east.table, "--no-follow"]);
    cluster.globalfs_ok(&["identity", "issue", "east"]);
    for region in ["eu", "ap"] {
        cluster.globalfs_ok(&["region", "set", region, "--cloud", "other"]);
        cluster.globalfs_ok(&["region", "follow", region]);
    }
    cluster.globalfs_ok(&["data", "set", "/eu", "--regions", "eu,ap"]);

    let writer = cluster.second_mount("east", &[]);
    for number in 0..10 {
        create(&writer.join(format!("eu/{number}")), &Random::fresh().bytes(BLOB)).unwrap();
    }
    await_copies(&cluster);
    assert_eq!(east.state.blob_reads.load(Ordering::Relaxed), 10);
    assert_eq!(json(&cluster, "data scrub eu ap --content").0, Some(0));
}
