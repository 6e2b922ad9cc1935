//! Restores of clusters that have changed since their first day.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, SystemTime};

use rustix::fs::RenameFlags;
use rustix::process::Signal;
use serde_json::Value;
use test_tier::HANG;

use super::{RESTORE, await_backup, fails, objects};
use crate::collect::blobs;
use crate::common::cluster::machines::free_address;
use crate::common::cluster::{Cluster, Options, Part, Service, eventually, run_ok};
use crate::common::files::{Random, create, exists, names, rename_with, text};
use crate::history::{catch_up, json};

const ACCEPT: [&str; 4] = ["backup", "restore", "--yes", "--accept-loss"];

fn in_regions(regions: &[&str]) -> Options {
    Options::wan("none").separate().regions(regions)
}

fn content(seed: u64) -> Vec<u8> {
    Random::new(seed).bytes(100_000)
}

fn copy_tree(from: &Path, to: &Path) {
    let mut command = Command::new("cp");
    command.arg("-a").args([from, to]);
    run_ok(command, HANG);
}

/// A new folder, as the value of `--bucket`.
fn new_bucket(cluster: &Cluster, name: &str) -> String {
    fs::create_dir(cluster.bucket(name)).unwrap();
    format!("{{ url = {:?}, create = true }}", cluster.bucket(name))
}

/// The exit code and the output of a command.
fn outcome(cluster: &Cluster, arguments: &[&str]) -> (i32, String) {
    let output = cluster.globalfs(arguments);
    (
        output.status.code().unwrap(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

/// `verify` and `restore` both refuse for this reason.
#[track_caller]
fn both_name(cluster: &Cluster, options: &[&str], loss: &str) {
    let (code, said) = outcome(cluster, &[&["backup", "verify"], options].concat());
    assert!(code == 5 && said.contains(loss), "{code} {said}");
    fails(cluster, &[&RESTORE, options].concat(), 5, loss);
}

#[test]
fn files_of_the_first_day_lead_to_the_new_bucket_and_the_missing_key_is_named() {
    let mut cluster = Cluster::up(in_regions(&["us"]));
    let (file, keys) = (
        cluster.data().join("cluster.toml"),
        cluster.data().join("tls/content.keys"),
    );
    cluster.globalfs_ok(&["subvolume", "create", "/us/vault", "--encrypt", "--key-saved"]);
    let (first_file, first_keys) = (text(&file), cluster.folder().join("first.keys"));
    fs::copy(&keys, &first_keys).unwrap();
    cluster.globalfs_ok(&["key", "add"]);
    let of_node = cluster.node_data("us-1").join("../../tls/content.keys");
    fs::copy(&keys, &of_node).unwrap();
    cluster.globalfs_ok(&["key", "activate", "--key-saved"]);
    fs::copy(&first_keys, &of_node).unwrap();
    eventually("status to name the key", || {
        let (code, said) = outcome(&cluster, &["status"]);
        (code == 5 && said.contains("us-1 lacks the master key")).then_some(())
    });
    fs::copy(&keys, &of_node).unwrap();
    cluster.globalfs_ok(&["region", "set", "us", "--bucket", &new_bucket(&cluster, "next")]);
    assert!(text(&file).contains("buckets/next"), "the command edits the file");
    catch_up(&cluster, &cluster.mount("us"));
    create(&cluster.path("us", "us/vault/later"), &content(1)).unwrap();
    await_backup(&cluster);
    cluster.lose_machines();

    fs::write(&file, first_file).unwrap();
    both_name(
        &cluster,
        &["--keys", first_keys.to_str().unwrap()],
        "lacks the master key",
    );
    let (_, said) = outcome(
        &cluster,
        &[&RESTORE[..], &["--keys", first_keys.to_str().unwrap()]].concat(),
    );
    assert!(!said.contains("--accept-loss"), "{said}");
    let away = cluster.folder().join("away");
    fs::rename(cluster.bucket("next"), &away).unwrap();
    both_name(&cluster, &[], "buckets/next");
    both_name(&cluster, &["--keys", first_keys.to_str().unwrap()], "buckets/next");
    fs::rename(&away, cluster.bucket("next")).unwrap();
    cluster.globalfs_ok(&RESTORE);
    fs::remove_dir_all(cluster.bucket("us")).unwrap();
    cluster.start_anew();
    assert!(fs::read(cluster.path("us", "us/vault/later")).unwrap() == content(1));
}

#[test]
fn region_that_is_down_costs_the_other_nothing_and_is_named() {
    let mut cluster = Cluster::up(in_regions(&["us", "eu"]));
    fs::write(cluster.path("eu", "eu/early"), "early").unwrap();
    await_backup(&cluster);
    cluster.process(&Part::Node("eu-1".into())).signal(Signal::STOP);
    let (code, said) = outcome(&cluster, &["backup", "verify"]);
    assert!(
        code == 5 && said.contains("the cluster runs, but"),
        "a young backup that has stalled: {code} {said}"
    );
    create(&cluster.path("us", "us/late"), &content(1)).unwrap();
    let segments = || [0, 1].map(|group| objects(&cluster.bucket("us"), group, ".log").len());
    let before = segments();
    eventually("the logs of us to go on", || {
        segments()
            .iter()
            .zip(before)
            .all(|(now, before)| *now >= before + 3)
            .then_some(())
    });
    assert_eq!(
        outcome(&cluster, &["region", "risk", "eu"]).0,
        5,
        "nobody knows what it has acknowledged"
    );
    cluster.lose_machines();

    both_name(&cluster, &[], "the backup of group eu ends at");
    both_name(&cluster, &["--one-moment"], "the updates of group us from");
    cluster.globalfs_ok(&ACCEPT);
    cluster.start_anew();
    assert!(fs::read(cluster.path("eu", "us/late")).unwrap() == content(1));
    assert_eq!(text(&cluster.path("us", "eu/early")), "early");
    cluster.globalfs_ok(&["fsck", "--online"]);
    await_backup(&cluster);
    cluster.globalfs_ok(&["backup", "verify"]);
}

#[test]
fn name_of_a_file_that_a_stalled_backup_lacks_is_a_named_loss_and_leads_to_no_other_file() {
    let mut cluster = Cluster::up(in_regions(&["us", "eu"]));
    fs::write(cluster.path("us", "us/old"), "old").unwrap();
    await_backup(&cluster);
    let (folder, aside) = (cluster.bucket("eu").join("meta/2"), cluster.folder().join("aside"));
    // The group runs on, but cannot write below a file.
    fs::write(&aside, "").unwrap();
    let exchange = || rename_with(&folder, &aside, RenameFlags::EXCHANGE).unwrap();
    exchange();
    ["moved", "linked"]
        .iter()
        .for_each(|name| create(&cluster.path("eu", format!("eu/{name}")), b"own").unwrap());
    fs::rename(cluster.path("eu", "eu/moved"), cluster.path("eu", "us/moved")).unwrap();
    fs::rename(cluster.path("eu", "us/old"), cluster.path("eu", "eu/old")).unwrap();
    fs::hard_link(cluster.path("eu", "eu/linked"), cluster.path("eu", "us/linked")).unwrap();
    let (code, said) = outcome(&cluster, &["backup", "verify"]);
    assert!(
        code == 5 && said.contains("the cluster runs, but"),
        "the stall has only just begun: {code} {said}"
    );
    cluster.lose_machines();
    exchange();
    both_name(&cluster, &[], "/us/linked");
    cluster.globalfs_ok(&ACCEPT);
    cluster.start_anew();
    (0..20).for_each(|number| create(&cluster.path("eu", format!("eu/{number}")), b"other").unwrap());
    assert_eq!(text(&cluster.path("eu", "us/moved")), "own");
    assert_eq!(names(&cluster.path("eu", "us")), ["moved"]);
    assert_eq!(text(&cluster.path("eu", ".snapshots/last-common-1/us/old")), "old");
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn nodes_on_old_disks_leave_the_newer_backup_and_its_blobs_alone() {
    let mut cluster = Cluster::with(in_regions(&["us"]), &[("stray", "\"1m\""), ("collect", "\"1s\"")]);
    let (node, disk, image) = (
        Part::Node("us-1".into()),
        cluster.node_data("us-1"),
        cluster.folder().join("image"),
    );
    cluster.terminate(&node);
    copy_tree(&disk, &image);
    cluster.start_node("us-1");
    create(&cluster.path("us", "us/newer"), &content(1)).unwrap();
    await_backup(&cluster);
    cluster.kill_all();
    let long_ago = SystemTime::now() - Duration::from_secs(86_400);
    File::options()
        .write(true)
        .open(&blobs(&cluster)[0])
        .unwrap()
        .set_modified(long_ago)
        .unwrap();
    fs::remove_dir_all(&disk).unwrap();
    fs::rename(&image, &disk).unwrap();

    cluster.start_node("us-1");
    eventually("the sweep to refuse", || {
        assert_eq!(blobs(&cluster).len(), 1);
        text(&cluster.log("us-1")).contains("no stray is deleted").then_some(())
    });
    // By now the node's log is the longer one.
    let segments = objects(&cluster.bucket("us"), 1, ".log");
    cluster.terminate(&node);
    cluster.start_node("us-1");
    eventually("the advice to restore", || {
        let (code, said) = outcome(&cluster, &["backup", "status"]);
        (code == 5 && said.contains("group us") && said.contains("globalfs backup restore")).then_some(())
    });
    assert_eq!(objects(&cluster.bucket("us"), 1, ".log"), segments);
    cluster.lose_machines();
    both_name(&cluster, &[], "has run on old or empty disks");
    cluster.globalfs_ok(&ACCEPT);
    cluster.start_anew();
    assert!(fs::read(cluster.path("us", "us/newer")).unwrap() == content(1));
}

#[test]
fn last_segment_with_an_unknown_key_stops_the_writer_and_a_damaged_one_does_not() {
    // The key's id follows the five bytes that mark an encrypted object.
    const KEY_ID_OFFSET: usize = 5;
    let cluster = Cluster::up(in_regions(&["us"]));
    let bucket = cluster.bucket("us");
    create(&cluster.path("us", "us/file"), &content(1)).unwrap();
    await_backup(&cluster);
    cluster.terminate(&Part::Node("us-1".into()));

    let before = objects(&bucket, 1, "");
    let last = objects(&bucket, 1, ".log").pop().unwrap();
    let mut segment = fs::read(&last).unwrap();
    segment[KEY_ID_OFFSET] ^= 1;
    fs::write(&last, &segment).unwrap();
    cluster.start_node("us-1");
    eventually("the status to name the key", || {
        let (code, said) = outcome(&cluster, &["backup", "status"]);
        assert_eq!(
            objects(&bucket, 1, ""),
            before,
            "the writer has continued a log that it could not compare"
        );
        (code == 5 && said.contains("group us") && said.contains("which the key file does not have")).then_some(())
    });

    fs::write(&last, "damaged").unwrap();
    await_backup(&cluster);
    cluster.globalfs_ok(&["backup", "verify"]);
}

#[test]
fn backup_that_was_deleted_is_reported_and_written_again() {
    let cluster = Cluster::with(in_regions(&["us"]), &[("lag", "\"2s\"")]);
    let is_reported = || {
        outcome(&cluster, &["backup", "status"])
            .1
            .contains("no bucket has a checkpoint of group us")
    };
    // The writer may mend it at any time.
    eventually("the report", || {
        objects(&cluster.bucket("us"), 1, ".checkpoint")
            .iter()
            .for_each(|object| fs::remove_file(object).unwrap());
        is_reported().then_some(())
    });
    eventually("a new checkpoint", || (!is_reported()).then_some(()));
    await_backup(&cluster);
    cluster.globalfs_ok(&["backup", "verify"]);
}

#[test]
fn rehearsal_takes_no_bucket_of_the_running_cluster() {
    let cluster = Cluster::up(in_regions(&["us"]));
    cluster.globalfs_ok(&[
        "region",
        "add",
        "cloud",
        "--bucket",
        &new_bucket(&cluster, "cloud"),
        "--no-follow",
    ]);
    let record = |region| cluster.bucket(region).join("meta/buckets");
    eventually("the records", || {
        (exists(&record("us")) && exists(&record("cloud"))).then_some(())
    });
    let stamps = || ["us", "cloud"].map(|region| text(&cluster.bucket(region).join("globalfs-bucket")));
    let (before, trial) = (stamps(), cluster.machine("trial", &["node.us-1"]));
    // Objects appear by renames, which a copy of a directory may trip over.
    let node = cluster.process(&Part::Node("us-1".into()));
    node.signal(Signal::STOP);
    ["us", "cloud"]
        .iter()
        .for_each(|name| copy_tree(&cluster.bucket(name), &cluster.bucket(&format!("copy-{name}"))));
    node.signal(Signal::CONT);
    let rehearse = |cloud: Option<&str>| {
        let mut file = text(&cluster.data().join("cluster.toml")).replace("buckets/us", "buckets/copy-us");
        file.extend(cloud.map(|name| {
            format!(
                "[[region]]\nname = \"cloud\"\nbucket.url = {:?}\n",
                cluster.bucket(name)
            )
        }));
        fs::write(trial.config(), file).unwrap();
        let output = trial.globalfs(&RESTORE);
        (
            output.status.code().unwrap(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    let (code, said) = rehearse(None);
    assert!(
        code == 3 && said.contains("but not the bucket of region cloud"),
        "{code} {said}"
    );
    let (code, said) = rehearse(Some("cloud"));
    assert!(code == 9 && said.contains("still runs"), "{code} {said}");
    let (code, said) = rehearse(Some("copy-cloud"));
    assert_eq!(code, 0, "{said}");
    assert_eq!(stamps(), before);
    await_backup(&cluster);
}

#[test]
fn restore_refills_an_empty_bucket_and_brings_back_cache_nodes_tenants_and_certificates() {
    let mut cluster = Cluster::up(in_regions(&["us", "eu"]));
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "us,eu"]);
    let (address, tenant) = (free_address(), cluster.folder().join("tenant"));
    let add_cache = ["cache", "add", "us-c1", "--region", "us", "--address", &address];
    cluster.globalfs_ok(&add_cache);
    cluster.globalfs_ok(&["identity", "issue", "laptop"]);
    cluster.globalfs_ok(&["subvolume", "create", "/us/team"]);
    let join = |cluster: &Cluster| {
        let token = cluster.folder().join("token");
        fs::write(&token, cluster.globalfs_ok(&["tenant", "token", "acme"])).unwrap();
        let mut command = Command::new(crate::common::cluster::binary());
        command
            .args(["join", "--name", "gpu", "--dir"])
            .arg(&tenant)
            .stdin(File::open(token).unwrap());
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let cache = Service::start(&cluster, "us-c1", &["cache", "--name", "us-c1"]);
    cluster.globalfs_ok(&["tenant", "create", "acme", "--write", "/us/team"]);
    join(&cluster);
    for (seed, region) in (0..).zip(["us", "eu"]) {
        create(&cluster.path(region, format!("{region}/file")), &content(seed)).unwrap();
    }
    cluster.globalfs_ok(&["data", "status", "--wait"]);
    await_backup(&cluster);
    // That speaks of the best bucket, which may be the one that is lost.
    for group in 0..3 {
        let last_segment = |region| {
            let segment = objects(&cluster.bucket(region), group, ".log").pop()?;
            Some(segment.file_name()?.to_owned())
        };
        let in_eu = last_segment("eu");
        eventually("the backup in us to catch up", || {
            (last_segment("us") >= in_eu).then_some(())
        });
    }
    drop(cache);
    cluster.lose_machines();
    fs::remove_dir_all(cluster.bucket("eu")).unwrap();
    fs::create_dir(cluster.bucket("eu")).unwrap();

    let report = json(&cluster, &RESTORE);
    assert_eq!(report["queued_copies"], serde_json::json!({ "eu": 2 }), "{report}");
    assert!(exists(&cluster.data().join("tls/client.laptop.key")));
    cluster.start_anew();
    let _cache = Service::start(&cluster, "us-c1", &["cache", "--name", "us-c1"]);
    join(&cluster);
    cluster.globalfs_ok(&["data", "status", "--wait"]);
    assert_eq!(blobs(&cluster).len(), 4);
    cluster.globalfs_ok(&add_cache);
    assert_eq!(
        json(&cluster, &["cache", "list"])["caches"].as_array().unwrap().len(),
        1
    );
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn removed_node_and_lost_region_leave_nothing_unaccounted() {
    let mut cluster = Cluster::up(in_regions(&["us"]));
    cluster.globalfs_ok(&[
        "region",
        "add",
        "sa",
        "--bucket",
        &new_bucket(&cluster, "sa"),
        "--no-follow",
    ]);
    cluster.globalfs_ok(&["identity", "issue", "sa"]);
    cluster.add_node("us-2", "us");
    cluster.globalfs_ok(&["group", "replace", "us", "us-1", "us-2"]);
    fs::create_dir(cluster.path("us", "us/shared")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/shared", "--regions", "us"]);
    let far = cluster.second_mount("sa", &[]);
    for (seed, name) in (0..).zip(["shared/kept", "removed", "rewritten"]) {
        create(&far.join("us").join(name), &content(seed)).unwrap();
    }
    cluster.globalfs_ok(&["snapshot", "create", "/", "v1"]);
    fs::remove_file(far.join("us/removed")).unwrap();
    catch_up(&cluster, &cluster.mount("us"));
    fs::write(cluster.path("us", "us/rewritten"), "small").unwrap();
    cluster.globalfs_ok(&["umount", far.to_str().unwrap()]);
    cluster.globalfs_ok(&["data", "status", "--wait"]);
    eventually("only the snapshot to be at risk", || {
        let (code, said) = outcome(&cluster, &["region", "risk", "sa", "--json"]);
        let risk: Value = serde_json::from_str(&said).unwrap();
        assert!(code == 5 && risk["files"] == serde_json::json!([]), "{code} {risk}");
        (risk["history"] == serde_json::json!({ "blobs": 2, "snapshots": ["v1"] })).then_some(())
    });

    fs::remove_dir_all(cluster.bucket("sa")).unwrap();
    // A file in its place, so that `create = true` fails too.
    fs::write(cluster.bucket("sa"), "").unwrap();
    let list = cluster.folder().join("lost.json");
    fails(
        &cluster,
        &["region", "failover", "sa", "--yes", "--list", list.to_str().unwrap()],
        6,
        "snapshots v1",
    );
    fails(&cluster, &["region", "remove", "sa"], 9, "snapshots v1");
    let forced = cluster.globalfs(&["region", "remove", "sa", "--force"]);
    let warning = String::from_utf8_lossy(&forced.stderr);
    assert!(
        forced.status.success() && warning.contains("report the lost versions"),
        "{warning}"
    );
    await_backup(&cluster);
    let (code, said) = outcome(&cluster, &["fsck", "--online"]);
    assert!(
        code == 5 && said.contains("not in its bucket") && !said.contains("kept"),
        "{code} {said}"
    );
    cluster.lose_machines();
    fs::remove_file(&blobs(&cluster)[0]).unwrap();
    both_name(&cluster, &[], "/us/shared/kept");
    cluster.globalfs_ok(&ACCEPT);
    let _second = Service::start(&cluster, "us-2", &["node", "--name", "us-2", "--found"]);
    cluster.start_anew();
    let members = cluster.globalfs_ok(&["group", "list", "us"]);
    assert!(
        members
            .lines()
            .any(|line| line.contains("us-2") && line.contains("voter")),
        "{members}"
    );
}

#[test]
fn backup_that_was_switched_off_but_not_deleted_does_not_pass() {
    let cluster = Cluster::up(in_regions(&["us"]));
    let backup = cluster.bucket("us").join("meta");
    let saved = cluster.folder().join("saved");
    // The writers' temporary files must not come and go during the copy.
    cluster.process(&Part::Node("us-1".into())).signal(Signal::STOP);
    copy_tree(&backup, &saved);
    cluster.process(&Part::Node("us-1".into())).signal(Signal::CONT);
    cluster.switch_backup_off();
    fs::remove_dir_all(&backup).unwrap();
    fs::rename(&saved, &backup).unwrap();

    let (code, said) = outcome(&cluster, &["backup", "verify"]);
    assert!(code == 5 && said.contains("its backup is off"), "{code} {said}");
}
