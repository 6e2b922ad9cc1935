//! The backup in the buckets, on machines that share no files.

mod lived;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant, SystemTime};

use fs_client::{Client, ConnectOptions};
use metadata::wire::history::CatalogChange;
use metadata::wire::op::FsOp;
use rustix::io::Errno;
use rustix::process::Signal;

use crate::collect::blobs;
use crate::common::cloud::Cloud;
use crate::common::cluster::{Cluster, Options, Part, REGIONS, eventually};
use crate::common::files::{Random, StopAtEnd, create, exists, names, refused, text};
use crate::common::tree::full_summary;
use crate::history::{catch_up, failure, json};

const RESTORE: [&str; 3] = ["backup", "restore", "--yes"];

fn switch_on(cluster: &Cluster) {
    cluster.globalfs_ok(&["backup", "on", "--key-saved"]);
}

/// Whether the backup has all that was acknowledged until then.
fn has_passed(cluster: &Cluster, time: SystemTime) -> bool {
    let time = fs_client::bookmark::format_time(time.duration_since(SystemTime::UNIX_EPOCH).unwrap().as_nanos() as i64);
    let output = cluster.globalfs(&["backup", "status", "--json"]);
    let status: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    status["restorable_to"]
        .as_str()
        .is_some_and(|restorable| restorable > time.as_str())
}

/// Waits until the backup has all that was acknowledged so far.
pub fn await_backup(cluster: &Cluster) {
    let now = SystemTime::now();
    eventually("the backup to pass the present", || {
        has_passed(cluster, now).then_some(())
    });
}

/// The objects of a group in a bucket whose names end so, in the order of their indexes.
fn objects(bucket: &Path, group: u16, suffix: &str) -> Vec<PathBuf> {
    let lineages = fs::read_dir(bucket.join(format!("meta/{group}")))
        .into_iter()
        .flatten()
        .flatten();
    let all = lineages
        .flat_map(|lineage| fs::read_dir(lineage.path()).unwrap())
        .map(|object| object.unwrap().path());
    Vec::from_iter(
        all.filter(|path| path.to_str().unwrap().ends_with(suffix))
            .collect::<BTreeSet<_>>(),
    )
}

#[track_caller]
fn fails(cluster: &Cluster, arguments: &[&str], code: i32, words: &str) {
    let (found, message) = failure(cluster, arguments);
    assert!(
        found == code && message.contains(words),
        "{arguments:?}: {found} {message}"
    );
}

#[test]
fn all_nodes_are_lost_under_load_and_s3_has_every_file_of_ten_seconds_before() {
    const MOVED: u8 = 9;
    let folder = tempfile::tempdir().unwrap();
    let clouds = REGIONS.map(|region| Cloud::start(folder.path(), region));
    let extra = clouds
        .iter()
        .flat_map(|cloud| ["--bucket".to_owned(), cloud.table.clone()])
        .collect();
    let options = Options {
        extra,
        ..Options::wan("geo3-fast").separate()
    };
    let mut cluster = Cluster::with(options, &[("collect", "\"1s\"")]);
    let content = |number: usize| Random::new(number as u64).bytes([10, 3000, 70_000][number % 3]);
    let mounts = REGIONS.map(|region| cluster.mount(region));
    let pool = |mount: usize, region: usize| mounts[mount].join(REGIONS[region]).join("pool");
    (0..3).for_each(|region| fs::create_dir(pool(1, region)).unwrap());
    (0..MOVED).for_each(|number| create(&pool(1, 1).join(number.to_string()), &[number; 6000]).unwrap());
    create(&mounts[1].join("eu/only-in-v1"), &content(2)).unwrap();
    cluster.globalfs_ok(&["snapshot", "create", "/", "v1"]);
    fs::remove_file(mounts[1].join("eu/only-in-v1")).unwrap();
    cluster.sync_all();

    let (stop, acknowledged) = (AtomicBool::new(false), Mutex::new(Vec::new()));
    let lost_at = scope(|threads| {
        let _stop = StopAtEnd(&stop);
        for (at, mount) in mounts.iter().enumerate() {
            let (stop, acknowledged, pool, content) = (&stop, &acknowledged, &pool, &content);
            let mut random = Random::new(at as u64);
            threads.spawn(move || {
                for number in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                    let path = format!("{}/file-{number}", REGIONS[at]);
                    if create(&mount.join(&path), &content(number)).is_ok() {
                        acknowledged.lock().unwrap().push((Instant::now(), path, number));
                    }
                    let name = random.below(MOVED.into()).to_string();
                    let [from, to] = [(); 2].map(|()| pool(at, random.below(3) as usize).join(&name));
                    let _ = fs::rename(from, to);
                    sleep(Duration::from_millis(20));
                }
            });
        }
        // Another primary of `global` continues its backup, and the group of eu continues its own after a restart.
        for node in ["us-1", "eu-1"] {
            sleep(Duration::from_secs(3));
            cluster.kill(&cluster.process(&Part::Node(node.into())));
            sleep(Duration::from_secs(2));
            cluster.start_node(node);
        }
        clouds[2].state.is_full.store(true, Ordering::Relaxed);
        eventually("a warning about the full bucket", || {
            cluster.status()["alarms"]
                .to_string()
                .contains("ap-1 cannot write the backup")
                .then_some(())
        });
        clouds[2].state.is_full.store(false, Ordering::Relaxed);
        sleep(Duration::from_secs(14));
        eventually("enough files", || {
            (acknowledged.lock().unwrap().len() > 60).then_some(())
        });

        // A stalled node writes no backup, so the machines are lost at a moment when the nodes keep up.
        let lost_at = eventually("the backup to be less than ten seconds old", || {
            let now = Instant::now();
            has_passed(&cluster, SystemTime::now() - Duration::from_secs(10)).then_some(now)
        });
        cluster.lose_machines();
        lost_at
    });
    for (cloud, group) in clouds.iter().zip(1..) {
        assert_eq!(
            objects(&cloud.folder, group, ".checkpoint").len(),
            1,
            "no restart has needed a new checkpoint"
        );
        let is_plain = |path: &PathBuf| fs::read(path).unwrap().windows(5).any(|part| part == b"file-");
        assert!(!objects(&cloud.folder, group, "").iter().any(is_plain));
    }

    // Of the operator's files only the configuration and a copy of the key are left.
    let (tls, saved) = (cluster.data().join("tls"), folder.path().join("saved.keys"));
    fs::copy(tls.join("content.keys"), &saved).unwrap();
    fs::remove_dir_all(&tls).unwrap();
    let report = json(&cluster, &[&RESTORE[..], &["--keys", saved.to_str().unwrap()]].concat());
    assert!(
        report["losses"] == serde_json::json!([]) && report["snapshots"] == 1,
        "{report}"
    );
    cluster.start_anew();

    let (mut newest_kept, acknowledged) = (None, acknowledged.into_inner().unwrap());
    for (at, path, number) in &acknowledged {
        match fs::read(mounts[0].join(path)) {
            Ok(found) if found == content(*number) => newest_kept = Some(lost_at.saturating_duration_since(*at)),
            _ => assert!(
                lost_at.saturating_duration_since(*at) < Duration::from_secs(10),
                "{path} is lost"
            ),
        }
    }
    println!(
        "the newest of {} files is from {:?} before the loss",
        acknowledged.len(),
        newest_kept.unwrap()
    );
    let mut moved: Vec<String> = (0..3).flat_map(|region| names(&pool(2, region))).collect();
    moved.sort();
    assert_eq!(moved, Vec::from_iter((0..MOVED).map(|number| number.to_string())));
    assert!(fs::read(mounts[2].join(".snapshots/v1/eu/only-in-v1")).unwrap() == content(2));
    create(&mounts[2].join("ap/after"), &content(5)).unwrap();
    cluster.globalfs_ok(&["fsck", "--online"]);
    cluster.check_digests();
    await_backup(&cluster);
    cluster.globalfs_ok(&["backup", "verify"]);
}

#[test]
fn bad_days_of_a_restore_get_an_error_and_change_nothing() {
    let mut cluster = Cluster::up(Options::wan("none").separate().regions(&["us", "eu"]));
    cluster.switch_backup_off();
    fails(&cluster, &["backup", "verify"], 3, "that the backup was on");
    fails(&cluster, &["backup", "on"], 2, "--key-saved");
    let of_node = cluster.node_data("eu-1").join("../../tls/content.keys");
    fs::remove_file(&of_node).unwrap();
    sleep(Duration::from_secs(1));
    fails(&cluster, &["backup", "on", "--key-saved"], 3, "lack the key");
    fs::copy(cluster.data().join("tls/content.keys"), &of_node).unwrap();
    switch_on(&cluster);
    fails(&cluster, &["history", "off", "/"], 9, "backup off");
    create(&cluster.path("eu", "eu/large"), &Random::new(1).bytes(100_000)).unwrap();
    await_backup(&cluster);
    fs::write(cluster.path("eu", "eu/later"), "later").unwrap();
    await_backup(&cluster);
    eventually("a young backup", || {
        (cluster.status()["backup"]["seconds"].as_u64()? < 15).then_some(())
    });
    fails(&cluster, &RESTORE, 9, "these nodes answer");
    // That needs no certificate. Without a network, only the buckets show that the cluster runs.
    let (admin, aside) = (
        cluster.data().join("tls/client.admin.key"),
        cluster.folder().join("aside"),
    );
    fs::rename(&admin, &aside).unwrap();
    fails(&cluster, &RESTORE, 9, "these nodes answer");
    let mut offline = std::process::Command::new("unshare");
    offline
        .args(["--net", crate::common::cluster::binary(), "--config"])
        .arg(cluster.data().join("cluster.toml"));
    let refused = offline.args(RESTORE).output().unwrap();
    assert!(
        refused.status.code() == Some(9) && String::from_utf8_lossy(&refused.stderr).contains("keep arriving"),
        "{refused:?}"
    );
    fs::rename(&aside, &admin).unwrap();

    cluster.lose_machines();
    let (us, eu) = (cluster.bucket("us"), cluster.bucket("eu"));
    let unchanged = || {
        [
            us.join("globalfs-bucket"),
            cluster.data().join("cluster.toml"),
            admin.clone(),
        ]
        .map(|file| text(&file))
    };
    let before = unchanged();
    fs::write(&aside, datastore::Keyring::generate()).unwrap();
    fails(
        &cluster,
        &[&RESTORE[..], &["--keys", aside.to_str().unwrap()]].concat(),
        3,
        "which the key file does not have",
    );
    let (segments, rows) = (objects(&eu, 2, ".log"), objects(&eu, 2, ".rows"));
    for (object, is_removed, words) in [
        (&segments[segments.len() / 2], true, "breaks off"),
        (&segments[segments.len() / 2], false, "damaged, or was altered"),
        (&rows[0], true, "no readable checkpoint"),
        (&blobs(&cluster)[0], true, "/eu/large"),
    ] {
        let whole = fs::read(object).unwrap();
        if is_removed {
            fs::remove_file(object).unwrap()
        } else {
            fs::write(object, &whole[1..]).unwrap()
        }
        fails(&cluster, &RESTORE, 5, words);
        fs::write(object, whole).unwrap();
    }
    let away = cluster.folder().join("away");
    fs::rename(&eu, &away).unwrap();
    fails(&cluster, &RESTORE, 5, "the bucket of region eu cannot be read");
    fs::rename(&away, &eu).unwrap();
    assert_eq!(unchanged(), before);

    // A restore that was interrupted before its last step starts no node, and can be repeated.
    cluster.globalfs_ok(&RESTORE);
    [&us, &eu]
        .iter()
        .for_each(|bucket| fs::remove_file(bucket.join("meta/restore-1")).unwrap());
    let output = cluster
        .machine("early", &["node.us-1"])
        .globalfs(&["node", "--name", "us-1", "--found"]);
    assert!(
        String::from_utf8_lossy(&output.stderr).contains("run it again"),
        "{output:?}"
    );
    cluster.globalfs_ok(&RESTORE);
    cluster.start_anew();
    assert_eq!(text(&cluster.path("us", "eu/later")), "later");
    assert!(fs::read(cluster.path("us", "eu/large")).unwrap() == Random::new(1).bytes(100_000));
    cluster.switch_backup_off();
    assert!(
        [&us, &eu]
            .iter()
            .all(|bucket| (0..3).all(|group| objects(bucket, group, "").is_empty()))
    );
    // That has also deleted the object that completed the restore.
    switch_on(&cluster);
    await_backup(&cluster);
    cluster.globalfs_ok(&["backup", "verify"]);
}

#[test]
fn restore_keeps_later_groups_quotas_and_inode_numbers_and_can_itself_be_restored() {
    let mut cluster = Cluster::up(Options::wan("none").separate().regions(&["us", "eu"]));
    cluster.globalfs_ok(&["group", "create", "late", "--on", "eu-1"]);
    cluster.globalfs_ok(&["subvolume", "create", "/team", "--bytes", "1MiB"]);
    cluster.globalfs_ok(&["place", "set", "/team", "--group", "late"]);
    let team = cluster.path("eu", "team");
    catch_up(&cluster, &cluster.mount("eu"));
    create(&team.join("half"), &Random::new(1).bytes(600_000)).unwrap();
    fs::hard_link(team.join("half"), team.join("link")).unwrap();
    for round in 0..2 {
        // An open file without a name, and a lock, belong to a session that will be gone.
        create(&team.join("open"), &[1; 100_000]).unwrap();
        let held = [team.join("open"), team.join("half")].map(|path| File::open(path).unwrap());
        rustix::fs::flock(&held[1], rustix::fs::FlockOperation::NonBlockingLockExclusive).unwrap();
        fs::remove_file(team.join("open")).unwrap();
        fs::write(team.join(format!("round-{round}")), "x").unwrap();
        let before = full_summary(&team);
        await_backup(&cluster);
        cluster.lose_machines();
        drop(held);
        cluster.globalfs_ok(&RESTORE);
        cluster.start_anew();
        assert!(full_summary(&team) == before);
        if round == 1 {
            let size = || {
                rustix::fs::statvfs(&team)
                    .map(|space| space.f_blocks * space.f_frsize)
                    .unwrap()
            };
            eventually("df to show the quota", || (size() == 1 << 20).then_some(()));
        }
        refused(create(&team.join("too-much"), &[1; 600_000]), Errno::DQUOT);
        fs::remove_file(team.join("too-much")).unwrap();
        cluster.globalfs_ok(&["fsck", "--online"]);
    }
    // A node that joins later has no restored rows to begin with.
    cluster.add_node("eu-2", "eu");
    cluster.globalfs_ok(&["group", "add-voter", "late", "eu-2"]);
    cluster.check_digests();
}

#[test]
fn stalled_group_holds_the_backup_and_a_cluster_founded_anew_leaves_it_alone() {
    let settings = [("lag", "\"12s\""), ("stray", "\"1m\""), ("collect", "\"1s\"")];
    let mut cluster = Cluster::with(Options::default().separate(), &settings);
    create(&cluster.path("us", "us/large"), &Random::new(1).bytes(100_000)).unwrap();
    await_backup(&cluster);
    let stalled = cluster.process(&Part::Node("ap-1".into()));
    stalled.signal(Signal::STOP);
    eventually("an alarm about the backup", || {
        cluster.status()["alarms"]
            .to_string()
            .contains("the backup is")
            .then_some(())
    });
    stalled.signal(Signal::CONT);
    await_backup(&cluster);

    cluster.lose_machines();
    let long_ago = SystemTime::now() - Duration::from_secs(86_400);
    File::options()
        .write(true)
        .open(&blobs(&cluster)[0])
        .unwrap()
        .set_modified(long_ago)
        .unwrap();
    let applied = cluster.start_anew_in_part();
    assert!(
        applied.status.code() == Some(6)
            && String::from_utf8_lossy(&applied.stderr).contains("globalfs backup restore"),
        "{applied:?}"
    );
    assert!(!exists(&cluster.path("us", "us/large")));
    fails(&cluster, &["backup", "on", "--key-saved"], 9, "globalfs backup restore");
    eventually("the sweep to refuse", || {
        text(&cluster.log("us-1")).contains("no stray is deleted").then_some(())
    });
    cluster.lose_machines();
    cluster.globalfs_ok(&RESTORE);
    cluster.start_anew();
    assert!(fs::read(cluster.path("eu", "us/large")).unwrap() == Random::new(1).bytes(100_000));
}

#[test]
fn group_whose_log_breaks_off_before_the_window_costs_no_other_group() {
    let mut cluster = Cluster::up(Options::wan("none").separate().regions(&["us", "eu"]));
    fs::write(cluster.path("eu", "eu/early"), "early").unwrap();
    await_backup(&cluster);
    // The segment that is lost is a later one than that with the file.
    await_backup(&cluster);
    fs::remove_file(objects(&cluster.bucket("eu"), 2, ".log").pop().unwrap()).unwrap();
    // No command allows so short a window.
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::from_config(cluster.data().join("cluster.toml"), ConnectOptions::new("us"))
            .await
            .unwrap();
        client
            .update(FsOp::Catalog(CatalogChange::SetWindow { seconds: 1 }))
            .await
            .unwrap()
            .unwrap();
        client.close().await.unwrap();
    });
    for region in ["eu", "us"] {
        fs::write(cluster.path(region, format!("{region}/late")), "late").unwrap();
        await_backup(&cluster);
    }
    await_backup(&cluster);
    cluster.lose_machines();
    fails(&cluster, &RESTORE, 5, "the backup of group eu ends at");
    cluster.globalfs_ok(&[&RESTORE[..], &["--accept-loss"]].concat());
    cluster.start_anew();
    assert_eq!(
        ["eu", "us"].map(|dir| names(&cluster.path("us", dir))),
        [["early"], ["late"]]
    );
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn policy_of_two_regions_survives_a_failover_and_the_loss_of_one_bucket_with_all_nodes() {
    let mut cluster = Cluster::up(Options::wan("none").separate());
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "us,eu"]);
    create(&cluster.path("eu", "eu/large"), &Random::new(1).bytes(100_000)).unwrap();
    cluster.globalfs_ok(&["data", "status", "--wait"]);
    cluster.check_digests();
    cluster.kill(&cluster.process(&Part::Node("eu-1".into())));
    let failover = ["region", "failover", "eu"];
    eventually("eu to count as down", || {
        cluster.globalfs(&failover).status.success().then_some(())
    });
    let list = cluster.folder().join("lost.json");
    cluster.globalfs_ok(&[&failover[..], &["--yes", "--list", list.to_str().unwrap()]].concat());
    fs::write(cluster.path("us", "eu/later"), "later").unwrap();
    await_backup(&cluster);
    cluster.lose_machines();
    fs::remove_dir_all(cluster.bucket("eu")).unwrap();
    fs::create_dir(cluster.bucket("eu")).unwrap();
    cluster.globalfs_ok(&RESTORE);
    cluster.start_anew();
    assert_eq!(text(&cluster.path("eu", "eu/later")), "later");
    assert!(fs::read(cluster.path("eu", "eu/large")).unwrap() == Random::new(1).bytes(100_000));
}
