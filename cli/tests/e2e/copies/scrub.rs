//! Buckets are compared with the metadata, both ways.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::{BLOB, await_copies, blobs, bucket, json, refusal, write, write_blob};
use crate::common::cluster::{Cluster, Options, eventually};

fn counts(report: &Value) -> [u64; 3] {
    ["lost", "damaged", "unknown"].map(|kind| report["buckets"][0]["found"][kind].as_u64().unwrap())
}

fn put(cluster: &Cluster, region: &str, blob: &Path, content: &[u8], age: Duration) {
    let path = bucket(cluster, region).join(blob);
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(&path, content).unwrap();
    File::open(&path)
        .unwrap()
        .set_modified(SystemTime::now() - age)
        .unwrap();
}

#[test]
fn lost_and_damaged_blobs_are_named_and_restored_and_unknown_ones_only_named() {
    let cluster = Cluster::up(Options::default().separate());
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    let [lost, short, flipped, original] =
        ["lost", "short", "flipped", "original"].map(|name| write_blob(&cluster, &format!("us/{name}")));
    await_copies(&cluster);
    assert_eq!(json(&cluster, "data scrub --content").0, Some(0));

    fs::remove_file(bucket(&cluster, "eu").join(&lost.1)).unwrap();
    fs::remove_file(bucket(&cluster, "us").join(&original.1)).unwrap();
    put(&cluster, "eu", &short.1, b"short", Duration::ZERO);
    put(&cluster, "eu", &flipped.1, &vec![0; BLOB], Duration::ZERO);
    let stray = |sequence| datastore::BlobId::new(0, 0xdead, sequence).object_path();
    put(
        &cluster,
        "eu",
        Path::new(&stray(1)),
        b"old",
        Duration::from_secs(400 * 86_400),
    );
    put(
        &cluster,
        "eu",
        Path::new(&stray(2)),
        b"an upload whose update is under way",
        Duration::ZERO,
    );

    let (code, report) = json(&cluster, "data scrub eu");
    assert_eq!((code, counts(&report)), (Some(5), [1, 1, 1]), "{report}");
    let named = report["buckets"][0]["found"]["named"].as_array().unwrap();
    assert!(
        named
            .iter()
            .any(|one| one["kind"] == "lost" && one["files"] == json!(["/us/lost"])),
        "{report}"
    );
    await_copies(&cluster);
    assert_eq!(counts(&json(&cluster, "data scrub eu --content").1), [0, 1, 1]);
    assert_eq!(counts(&json(&cluster, "data scrub us").1), [1, 0, 0]);
    await_copies(&cluster);
    for (content, blob) in [lost, short, flipped, original] {
        for region in ["us", "eu"] {
            assert!(
                fs::read(bucket(&cluster, region).join(&blob)).unwrap() == content,
                "{blob:?} in {region}"
            );
        }
    }
    assert_eq!(blobs(&cluster, "eu").len(), 6, "a scrub deletes nothing");
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn a_listing_that_fails_leads_to_no_conclusion_and_the_scrub_goes_on_from_there() {
    let cluster = Cluster::up(Options::default().separate());
    let (_, blob) = write_blob(&cluster, "us/file");
    let (shard, aside) = (
        bucket(&cluster, "us").join(blob.parent().unwrap()),
        cluster.folder().join("aside"),
    );
    fs::rename(&shard, &aside).unwrap();
    std::os::unix::fs::symlink(&shard, &shard).unwrap();
    let (code, report) = json(&cluster, "data scrub us --deadline 2s");
    assert_eq!((code, counts(&report)), (Some(6), [0, 0, 0]), "{report}");
    fs::remove_file(&shard).unwrap();
    fs::rename(&aside, &shard).unwrap();
    let (code, report) = json(
        &cluster,
        &format!("data scrub us --from {}", report["buckets"][0]["found"]["next_shard"]),
    );
    assert!(
        code == Some(0) && report["buckets"][0]["found"]["blobs"] == 1,
        "{report}"
    );
    assert!(refusal(&cluster, "data scrub mars").1.contains("mars"));
}

#[test]
fn seeds_are_kept_as_they_are_and_a_trim_spares_the_last_copy() {
    let cluster = Cluster::up(Options::default().separate());
    let [(content, seeded), (_, last)] = ["us/seeded", "us/last"].map(|path| write_blob(&cluster, path));
    put(&cluster, "ap", &seeded, &content, Duration::from_secs(3600));
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "ap"]);
    await_copies(&cluster);
    let age = fs::metadata(bucket(&cluster, "ap").join(&seeded))
        .unwrap()
        .modified()
        .unwrap()
        .elapsed()
        .unwrap();
    assert!(age >= Duration::from_secs(3600), "the seed was written again");

    assert_eq!(
        json(&cluster, "data trim ap").1["buckets"][0]["found"]["trimmed"],
        0,
        "the policy wants them"
    );
    cluster.globalfs_ok(&["data", "set", "/", "--none"]);
    fs::remove_file(bucket(&cluster, "us").join(&last)).unwrap();
    assert_eq!(json(&cluster, "data trim ap").1["buckets"][0]["found"]["trimmed"], 1);
    assert_eq!(blobs(&cluster, "ap"), [last].into());
}

#[test]
fn trim_of_a_path_counts_first_and_spares_other_files_and_the_copies_of_damaged_originals() {
    let cluster = Cluster::up(Options::default().separate());
    fs::create_dir(cluster.path("us", "us/models")).unwrap();
    let [sound, damaged, beside] =
        ["us/models/sound", "us/models/damaged", "us/beside"].map(|path| write_blob(&cluster, path).1);
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "ap"]);
    await_copies(&cluster);
    cluster.globalfs_ok(&["data", "set", "/", "--none"]);
    put(&cluster, "us", &damaged, &vec![0; BLOB], Duration::ZERO);
    // The copy that goes is not read.
    put(&cluster, "ap", &sound, &vec![0; BLOB], Duration::ZERO);

    let found = |command: &str| {
        let (code, report) = json(&cluster, command);
        assert_eq!(code, Some(0), "{report}");
        ["unwanted_bytes", "trimmed_bytes"]
            .map(|figure| report["buckets"][0]["found"][figure].as_u64().unwrap() as usize)
    };
    eventually("the policy's end", || {
        (found("data trim ap --dry-run") == [3 * BLOB, 0]).then_some(())
    });
    assert_eq!(found("data trim ap --path /us/models --dry-run"), [2 * BLOB, 0]);
    assert_eq!(blobs(&cluster, "ap").len(), 3);

    assert_eq!(found("data trim ap --path /us/models"), [2 * BLOB, BLOB]);
    assert_eq!(blobs(&cluster, "ap"), [damaged.clone(), beside].into());
    assert_eq!(found("data trim ap"), [2 * BLOB, BLOB]);
    assert_eq!(blobs(&cluster, "ap"), [damaged].into());
}

#[test]
fn trim_downloads_nothing_from_a_region_whose_node_is_down() {
    let cluster = Cluster::up(Options::default().separate());
    fs::write(cluster.path("ap", "eu/file"), vec![1; BLOB]).unwrap();
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    await_copies(&cluster);
    cluster.globalfs_ok(&["data", "set", "/", "--none"]);
    cluster.globalfs_ok(&["group", "move", "ap", "--to", "eu", "--yes"]);
    cluster.kill_for_good(&["ap-1"]);

    let output = cluster.globalfs(&["data", "trim", "eu"]);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("no node of its region answers"), "{said}");
    assert_eq!(blobs(&cluster, "eu").len(), 1);
}

#[test]
fn a_bucket_does_not_vouch_for_itself_under_another_spelling() {
    let cluster = Cluster::up(Options::default().separate());
    cluster.globalfs_ok(&["region", "add", "sa", "--bucket-of", "us", "--no-follow"]);
    cluster.globalfs_ok(&["identity", "issue", "sa"]);
    fs::write(cluster.second_mount("sa", &[]).join("us/file"), vec![1; BLOB]).unwrap();
    let (file, spelled) = (
        cluster.data().join("cluster.toml"),
        format!("file://{}", bucket(&cluster, "us").display()),
    );
    fs::write(
        &file,
        fs::read_to_string(&file)
            .unwrap()
            .replace(&spelled["file://".len()..], &spelled),
    )
    .unwrap();
    let found = &json(&cluster, "data trim us").1["buckets"][0]["found"];
    assert!(
        found["unwanted"] == 1 && found["trimmed"] == 0 && blobs(&cluster, "us").len() == 1,
        "{found}"
    );
}

#[test]
fn a_blob_without_any_copy_stays_lost_and_is_no_other_regions_risk() {
    let cluster = Cluster::up(Options::default().separate());
    let (_, blob) = write_blob(&cluster, "us/file");
    fs::remove_file(bucket(&cluster, "us").join(blob)).unwrap();
    for _ in 0..2 {
        let (code, report) = json(&cluster, "data scrub us");
        assert_eq!((code, counts(&report)), (Some(5), [1, 0, 0]), "{report}");
    }
    cluster.sync_all();
    assert_eq!(json(&cluster, "region risk eu").0, Some(0));
}

#[test]
fn nodes_scrub_by_themselves() {
    let cluster = Cluster::with(Options::default().separate(), &[("scrub", "\"2s\"")]);
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    write(&cluster, "us/file", BLOB);
    await_copies(&cluster);
    fs::remove_dir_all(bucket(&cluster, "eu").join("blobs")).unwrap();
    eventually("the copy to be made again", || {
        (blobs(&cluster, "eu") == blobs(&cluster, "us")).then_some(())
    });
    eventually("the metric", || {
        let metrics = cluster.globalfs(&["status", "--metrics"]).stdout;
        String::from_utf8_lossy(&metrics)
            .contains("scrub_finished_unix_seconds{region=\"eu\"}")
            .then_some(())
    });
}
