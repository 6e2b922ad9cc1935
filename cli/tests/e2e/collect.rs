//! What nothing refers to any more leaves the buckets, and nothing else does.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};

use datastore::BlobId;
use test_tier::HANG;

use crate::common::cluster::{Cluster, Options, Part, REGIONS, eventually};
use crate::common::files::Random;

const BLOB: usize = 200_000;

/// The blobs in all buckets.
pub fn blobs(cluster: &Cluster) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut folders: Vec<PathBuf> = REGIONS
        .iter()
        .map(|region| cluster.bucket(region).join("blobs"))
        .collect();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            if entry.path().is_dir() {
                folders.push(entry.path())
            } else {
                found.push(entry.path())
            }
        }
    }
    found
}

fn wait_for_blobs(cluster: &Cluster, count: usize) {
    let started = Instant::now();
    loop {
        let found = blobs(cluster);
        if found.len() == count {
            return;
        }
        assert!(
            started.elapsed() < HANG,
            "{} blobs instead of {count}; {}",
            found.len(),
            cluster.status()["nodes"]
        );
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn check(cluster: &Cluster, files: &BTreeMap<String, Vec<u8>>) {
    cluster.sync_all();
    for region in REGIONS {
        for (path, content) in files {
            let found = fs::read(cluster.path(region, path)).unwrap_or_else(|error| panic!("{region} {path}: {error}"));
            assert!(found == *content, "{region} reads {path} otherwise than it was written");
        }
    }
}

#[test]
fn buckets_shrink_to_what_is_referenced_also_when_a_node_is_killed() {
    let cluster = Cluster::with(Options::default().patient(), &[("collect", "\"2s\"")]);
    cluster.switch_history_off();
    let mut random = Random::new(7);
    let mut files = BTreeMap::new();
    let mut write = |path: &str, region: &str, files: &mut BTreeMap<String, Vec<u8>>| {
        let content = random.bytes(BLOB);
        fs::write(cluster.path(region, path), &content).unwrap();
        files.insert(path.to_owned(), content);
    };
    for (region, other) in [("us", "eu"), ("eu", "ap"), ("ap", "us")] {
        for number in 0..6 {
            write(&format!("{region}/file-{number}"), region, &mut files);
        }
        // Overwritten, removed, moved to another group, and overwritten there.
        write(&format!("{region}/file-0"), region, &mut files);
        fs::remove_file(cluster.path(region, format!("{region}/file-1"))).unwrap();
        files.remove(&format!("{region}/file-1")).unwrap();
        for number in [2, 3] {
            let (from, to) = (
                format!("{region}/file-{number}"),
                format!("{other}/from-{region}-{number}"),
            );
            fs::rename(cluster.path(region, &from), cluster.path(region, &to)).unwrap();
            let content = files.remove(&from).unwrap();
            files.insert(to, content);
        }
        write(&format!("{other}/from-{region}-2"), region, &mut files);
    }
    // Every file is one blob.
    wait_for_blobs(&cluster, files.len());
    check(&cluster, &files);

    for region in REGIONS {
        for number in 4..6 {
            write(&format!("{region}/file-{number}"), region, &mut files);
        }
    }
    // In the middle of it a node dies, and its supervisor starts it again.
    cluster.kill(&cluster.process(&Part::Node("us-1".into())));
    for region in REGIONS {
        write(&format!("{region}/last"), region, &mut files);
    }
    wait_for_blobs(&cluster, files.len());
    check(&cluster, &files);
    cluster.check_digests();
    for (path, _) in std::mem::take(&mut files) {
        fs::remove_file(cluster.path("eu", path)).unwrap();
    }
    wait_for_blobs(&cluster, 0);
    let collected = |node: &serde_json::Value| node["status"]["collector"]["collected"].as_u64().unwrap_or_default();
    let nodes = cluster.status()["nodes"].as_array().unwrap().clone();
    assert!(nodes.iter().map(collected).sum::<u64>() > 0, "{nodes:?}");
}

#[test]
fn a_blob_that_has_moved_stays_for_the_grace_period_of_its_last_group() {
    const GRACE: Duration = Duration::from_secs(6);
    let cluster = Cluster::with(Options::default(), &[("collect", "\"6s\"")]);
    cluster.switch_history_off();
    for (from, to) in [("us/up", "eu/up"), ("eu/down", "us/down")] {
        fs::write(cluster.path("us", from), vec![1; 100_000]).unwrap();
        fs::rename(cluster.path("us", from), cluster.path("us", to)).unwrap();
    }
    std::thread::sleep(GRACE - Duration::from_secs(1));
    let removed = Instant::now();
    ["eu/up", "us/down"]
        .iter()
        .for_each(|path| fs::remove_file(cluster.path("us", path)).unwrap());
    eventually("the first deletion", || (blobs(&cluster).len() < 2).then_some(()));
    assert!(removed.elapsed() >= GRACE, "deleted after {:?}", removed.elapsed());
    wait_for_blobs(&cluster, 0);
}

/// As a client leaves it that dies between upload and update.
fn stray(cluster: &Cluster, region: &str, sequence: u64, age: Duration) -> PathBuf {
    put_blob(cluster, region, BlobId::new(0, 0xdead, sequence), age)
}

fn put_blob(cluster: &Cluster, region: &str, id: BlobId, age: Duration) -> PathBuf {
    let path = cluster.data().join("buckets").join(region).join(id.object_path());
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, b"never referred to").unwrap();
    fs::File::options()
        .write(true)
        .open(&path)
        .unwrap()
        .set_modified(SystemTime::now() - age)
        .unwrap();
    path
}

#[test]
fn sweep_deletes_old_strays_in_every_bucket_by_default_and_neither_young_ones_nor_what_is_in_use() {
    let cluster = Cluster::with(Options::wan("none"), &[("stray", "\"5m\"")]);
    // One region has no node, and the only node of another is down.
    for region in ["bare", "dark"] {
        let bucket = format!(
            "{{ url = {:?}, create = true }}",
            cluster.data().join("buckets").join(region)
        );
        cluster.globalfs_ok(&["region", "add", region, "--bucket", &bucket, "--no-follow"]);
    }
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap().to_string();
    cluster.globalfs_ok(&["node", "add", "dark-1", "--region", "dark", "--address", &address]);
    let mut random = Random::new(8);
    let (used, content) = (cluster.path("us", "us/used"), random.bytes(BLOB));
    fs::write(&used, &content).unwrap();
    for blob in blobs(&cluster) {
        let ago = SystemTime::now() - Duration::from_secs(86_400);
        fs::File::options()
            .write(true)
            .open(&blob)
            .unwrap()
            .set_modified(ago)
            .unwrap();
    }
    let young = stray(&cluster, "us", 9, Duration::ZERO);
    // A blob from an unknown region may not be deleted, and must not keep the sweep from the later shards.
    let in_first_shard = (0..)
        .map(|at| BlobId::new(99, 0xdead, at))
        .find(|id| id.shard() == 0)
        .unwrap();
    let foreign = put_blob(&cluster, "bare", in_first_shard, Duration::from_secs(7200));
    let old = [("us", 5), ("bare", 6), ("dark", 7)]
        .map(|(region, at)| stray(&cluster, region, at, Duration::from_secs(7200)));
    for path in old {
        eventually(&format!("the sweep of {}", path.display()), || {
            (!path.exists()).then_some(())
        });
    }
    assert!(young.exists() && foreign.exists());
    let stored = BLOB as u64 + fs::metadata(&young).unwrap().len();
    let wanted = [
        format!("bucket_stored_bytes{{region=\"us\"}} {stored}\n"),
        format!("used_bytes{{group=\"us\"}} {BLOB}\n"),
    ];
    eventually("the metrics of used and stored bytes", || {
        let metrics = cluster.globalfs(&["status", "--metrics", "--timeout", "1s"]).stdout;
        wanted
            .iter()
            .all(|line| String::from_utf8_lossy(&metrics).contains(line))
            .then_some(())
    });
    assert!(fs::read(cluster.seen("ap", &used)).unwrap() == content);
}

#[test]
fn collection_goes_on_after_a_group_through_which_a_file_has_passed_is_deleted() {
    let cluster = Cluster::with(Options::default(), &[("collect", "\"1s\"")]);
    cluster.switch_history_off();
    fs::create_dir(cluster.path("us", "us/dir")).unwrap();
    for name in ["kept", "removed"] {
        fs::write(cluster.path("us", "us/dir").join(name), Random::fresh().bytes(BLOB)).unwrap();
    }
    cluster.globalfs_ok(&["group", "create", "stop", "--on", "us-1"]);
    for group in ["stop", "eu"] {
        cluster.globalfs_ok(&["place", "set", "/us/dir", "--group", group]);
    }
    cluster.globalfs_ok(&["group", "delete", "stop"]);
    let mount = cluster.second_mount("us", &["-o", "cache_size=0"]);
    fs::remove_file(mount.join("us/dir/removed")).unwrap();
    wait_for_blobs(&cluster, 1);
    assert_eq!(fs::read(mount.join("us/dir/kept")).unwrap().len(), BLOB);
}
