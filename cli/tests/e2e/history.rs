//! Clock tokens, snapshots and the history window, on machines that share no files.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, SystemTime};

use fs_client::bookmark::format_time;
use rustix::fs::{FlockOperation, XattrFlags};
use rustix::io::Errno;
use serde_json::Value;

use crate::collect::blobs;
use crate::common::cluster::{Cluster, Options, Part, REGIONS, eventually};
use crate::common::files::{Random, StopAtEnd, exists, names, refused, text};
use crate::common::tree::summary;

pub fn json(cluster: &Cluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&cluster.globalfs_ok(&[arguments, &["--json"]].concat())).unwrap()
}

/// The exit code and the message of a command that must fail.
pub fn failure(cluster: &Cluster, arguments: &[&str]) -> (i32, String) {
    let output = cluster.globalfs(arguments);
    (
        output.status.code().unwrap(),
        String::from_utf8_lossy(&output.stderr).into_owned(),
    )
}

pub fn catch_up(cluster: &Cluster, mount: &Path) {
    cluster.globalfs_ok(&["sync", mount.to_str().unwrap()]);
}

/// The beginning of the next second, once it has passed.
fn next_second() -> String {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap();
    let second = Duration::from_secs(now.as_secs() + 2);
    sleep(second - now + Duration::from_millis(1500));
    format_time(second.as_nanos() as i64)
}

#[test]
fn token_carries_unflushed_writes_to_a_far_mount() {
    let cluster = Cluster::up(Options::wan("geo3-fast").separate());
    let [eu, us] = ["eu", "us"].map(|region| cluster.mount(region).to_str().unwrap().to_owned());
    let mut file = File::create(cluster.path("eu", "eu/result")).unwrap();
    for round in 1..=5 {
        std::io::Write::write_all(&mut file, b"x").unwrap();
        let token = cluster.globalfs_ok(&["clock", "get", &eu]);
        cluster.globalfs_ok(&["clock", "wait", &us, &token]);
        assert_eq!(text(&cluster.path("us", "eu/result")).len(), round);
    }
    let (code, message) = failure(&cluster, &["clock", "wait", &us, "gfs1-00"]);
    assert!(code == 2 && message.contains("not a complete clock token"), "{message}");

    let without_dot = format!(
        "system.globalfs.clock{}",
        cluster.globalfs_ok(&["clock", "get", &eu]).trim()
    );
    assert_eq!(
        rustix::fs::getxattr(&us, &without_dot, &mut [0; 4096]),
        Err(rustix::io::Errno::INVAL)
    );
}

#[test]
fn removed_tree_stays_in_its_snapshot_until_that_is_deleted() {
    let cluster = Cluster::with(Options::default().separate(), &[("collect", "\"1s\"")]);
    // The first snapshot is to switch it on, and the last one to be all that keeps the blobs.
    cluster.switch_history_off();
    let (app, large) = (cluster.path("eu", "eu/app"), Random::new(45).bytes(9 << 20));
    fs::create_dir_all(app.join("src")).unwrap();
    fs::write(app.join("src/main"), "one").unwrap();
    fs::write(app.join("large"), &large).unwrap();
    symlink("src/main", app.join("link")).unwrap();
    rustix::fs::setxattr(app.join("large"), "user.colour", b"red", XattrFlags::empty()).unwrap();
    assert!(!exists(&app.join(".snapshots")), "history is off");
    cluster.globalfs_ok(&["snapshot", "create", "/", "v1"]);
    fs::write(app.join("src/main"), "two").unwrap();
    let said = cluster.globalfs_ok(&["snapshot", "create", "/", "v2", "--expires", "1h30m"]);
    assert!(said.contains("expires in 1.5h, at about 2"), "{said}");
    catch_up(&cluster, &app);
    assert_eq!(names(&app.join(".snapshots")), ["v1", "v2"]);
    assert!(!names(&app).contains(&".snapshots".into()));
    let versions = ["src/main", ".snapshots/v1/src/main", "src/.snapshots/v2/main"].map(|path| app.join(path));
    assert_eq!(versions.each_ref().map(|path| text(path)), ["two", "one", "two"]);
    let [live, first, second] = versions.each_ref().map(|path| fs::metadata(path).unwrap().ino());
    assert!(
        live != first && first != second && second != live,
        "cp and diff would take them for one file"
    );
    refused(fs::write(&versions[1], "three"), Errno::ROFS);
    refused(fs::remove_file(&versions[1]), Errno::ROFS);
    refused(fs::create_dir(app.join(".snapshots/v1/new")), Errno::ROFS);
    refused(File::create(app.join(".snapshots/new")), Errno::ROFS);
    rustix::fs::flock(File::open(&versions[1]).unwrap(), FlockOperation::LockShared).unwrap();

    fs::remove_dir_all(&app).unwrap();
    // Longer than the collector's grace period.
    sleep(Duration::from_secs(4));
    let far = cluster.second_mount("us", &["-o", "durability=fsync"]);
    let old = far.join("eu/.snapshots/v1/app");
    assert!(fs::read(old.join("large")).unwrap() == large);
    assert_eq!(
        (text(&old.join("link")), names(&old)),
        ("one".into(), ["large", "link", "src"].map(String::from).into())
    );
    let mut colour = [0; 3];
    assert_eq!(
        (
            rustix::fs::getxattr(old.join("large"), "user.colour", &mut colour),
            &colour
        ),
        (Ok(3), b"red")
    );
    let mounted = cluster.second_mount("ap", &["-o", "snapshot=/@v2"]);
    assert_eq!(text(&mounted.join("eu/app/src/main")), "two");
    refused(fs::write(mounted.join("new"), ""), Errno::ROFS);
    let back = far.join("eu/app");
    cluster.globalfs_ok(&["copy", mounted.join("eu/app").to_str().unwrap(), back.to_str().unwrap()]);
    assert_eq!(text(&back.join("src/main")), "two");
    fs::remove_dir_all(back).unwrap();
    let hidden = cluster.second_mount("eu", &["-o", "snapshots=off"]);
    assert!(!exists(&hidden.join(".snapshots")));
    cluster.globalfs_ok(&["fsck", "--online"]);

    for (arguments, code, words) in [
        (&["snapshot", "create", "/", "v1"][..], 9, "already"),
        (&["snapshot", "create", "/", "a/b"], 2, "cannot name a snapshot"),
        (
            &["snapshot", "create", "/", "v3", "--at", "2100-01-01T00:00:00Z"],
            2,
            "in the future",
        ),
        (
            &["snapshot", "create", "/", "v3", "--at", "2001-01-01T00:00:00Z"],
            2,
            "before the window",
        ),
        (
            &["snapshot", "create", "/", "v3", "--at", "2001-01-01T00:00:00"],
            2,
            "with a zone",
        ),
        (
            &["snapshot", "create", "/", "v3", "--expires", "0"],
            2,
            "expire at once",
        ),
        (&["snapshot", "delete", "/", "v3"], 2, "no snapshot"),
        (&["history", "off", "/"], 9, "snapshot delete"),
    ] {
        let (found, message) = failure(&cluster, arguments);
        assert!(
            found == code && message.contains(words),
            "{arguments:?}: {found} {message}"
        );
    }
    assert_eq!(
        json(&cluster, &["snapshot", "list", "/"])["snapshots"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
    for name in ["v1", "v2"] {
        cluster.globalfs_ok(&["snapshot", "delete", "/", name]);
    }
    let has_blobs = || {
        let shards = fs::read_dir(cluster.bucket("eu").join("blobs")).unwrap().flatten();
        shards
            .filter_map(|shard| fs::read_dir(shard.path()).ok())
            .any(|mut shard| shard.next().is_some())
    };
    assert!(has_blobs());
    cluster.globalfs_ok(&["history", "off", "/"]);
    eventually("the blobs are deleted", || (!has_blobs()).then_some(()));
    eventually("no past row is left", || {
        let status = json(&cluster, &["history", "status", "/"]);
        status["groups"]
            .as_array()
            .unwrap()
            .iter()
            .all(|group| group["reachable"] == true && group["rows"] == 0)
            .then_some(())
    });
}

#[test]
fn second_before_a_deletion_can_be_copied_back_and_named() {
    let cluster = Cluster::up(Options::default().separate());
    let home = cluster.path("eu", "eu");
    fs::create_dir(home.join("app")).unwrap();
    let content = Random::new(7).bytes(300_000);
    fs::write(home.join("app/data"), &content).unwrap();
    let time = next_second();
    fs::remove_dir_all(home.join("app")).unwrap();
    catch_up(&cluster, &home);
    let mut copy = std::process::Command::new("cp");
    copy.arg("-a")
        .arg(home.join(format!(".snapshots/@{time}/app")))
        .arg(&home);
    assert!(copy.status().unwrap().success());
    assert!(fs::read(home.join("app/data")).unwrap() == content);
    cluster.globalfs_ok(&["snapshot", "create", "/", "rescued", "--at", &time]);
    assert_eq!(
        json(&cluster, &["snapshot", "list", "/"])["snapshots"][0]["time"],
        time.as_str()
    );
    assert_eq!(names(&home.join(".snapshots/rescued/app")), ["data"]);
    assert!(
        !exists(&home.join("app/.snapshots/rescued")),
        "the copy is a new directory"
    );
    cluster.globalfs_ok(&["snapshot", "schedule", "/", "--keep", "hourly=2"]);
    eventually("the first scheduled snapshot", || {
        names(&home.join(".snapshots"))
            .iter()
            .any(|name| name.starts_with("hourly-"))
            .then_some(())
    });
}

#[test]
fn each_snapshot_has_every_file_once_while_regions_move_them_under_kills_and_cuts() {
    const FILES: usize = 12;
    let cluster = Cluster::up(Options::wan("geo3-fast").separate());
    let pool = |mount: &str, region: &str| cluster.path(mount, format!("{region}/pool"));
    for region in REGIONS {
        fs::create_dir(pool("eu", region)).unwrap();
    }
    for number in 0..FILES {
        fs::write(pool("eu", "eu").join(format!("f{number}")), vec![number as u8; 6000]).unwrap();
    }
    cluster.sync_all();
    let (stop, mut taken) = (AtomicBool::new(false), Vec::new());
    scope(|threads| {
        let _stop = StopAtEnd(&stop);
        for (seed, mount) in (1..).zip(REGIONS) {
            let (stop, pool, mut random) = (&stop, &pool, Random::new(seed));
            threads.spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let name = format!("f{}", random.below(FILES as u64));
                    let [from, to] = [(); 2].map(|()| pool(mount, REGIONS[random.below(3) as usize]));
                    // Most attempts find no such file, and some meet a cut.
                    let _ = fs::rename(from.join(&name), to.join(&name));
                    let _ = fs::write(pool(mount, mount).join("local"), &name)
                        .and_then(|()| fs::remove_file(pool(mount, mount).join("local")));
                }
            });
        }
        for round in 0..12 {
            match round {
                // The directory is busy, so the command may give up on some of its files.
                1 => _ = cluster.globalfs(&["place", "set", "/ap/pool", "--group", "us"]),
                3 => cluster.kill(&cluster.process(&Part::Node("eu-1".into()))),
                4 => cluster.start_node("eu-1"),
                6 => ["eu", "us"].into_iter().for_each(|other| cluster.cut("ap", other)),
                8 => cluster.heal(),
                _ => {}
            }
            let name = format!("s{round}");
            // The command may give up while a node is dead, or if it runs in the region that is cut off.
            let deadline = if [3, 6, 7].contains(&round) { "8s" } else { "2m" };
            if cluster
                .globalfs(&["snapshot", "create", "/", &name, "--deadline", deadline])
                .status
                .success()
            {
                taken.push(name);
            }
            sleep(Duration::from_millis(400));
        }
    });
    assert!(taken.len() >= 8, "{taken:?}");
    let mut layouts = std::collections::BTreeSet::new();
    for name in &taken {
        let old = |region: &str| cluster.path("us", format!(".snapshots/{name}/{region}/pool"));
        let layout = REGIONS.map(|region| {
            names(&old(region))
                .into_iter()
                .filter(|name| name != "local")
                .collect::<Vec<_>>()
        });
        let mut numbers = Vec::new();
        for (region, file) in REGIONS
            .iter()
            .zip(&layout)
            .flat_map(|(region, files)| files.iter().map(move |file| (region, file)))
        {
            let number: usize = file[1..].parse().unwrap();
            assert!(
                fs::read(old(region).join(file)).unwrap() == vec![number as u8; 6000],
                "{name}: {file}"
            );
            numbers.push(number);
        }
        numbers.sort_unstable();
        assert_eq!(numbers, Vec::from_iter(0..FILES), "{name}: {layout:?}");
        layouts.insert(layout);
    }
    assert!(layouts.len() > 3, "the files hardly moved");
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn update_after_an_outage_is_not_in_the_seconds_of_that_outage() {
    let cluster = Cluster::up(Options::default().separate());
    let home = cluster.path("eu", "eu");
    fs::write(home.join("before"), "").unwrap();
    cluster.kill(&cluster.process(&Part::Node("eu-1".into())));
    let time = scope(|threads| {
        // The mount retries until the group is back, and hears of no later moment meanwhile.
        threads.spawn(|| fs::create_dir(home.join("after")).unwrap());
        let time = next_second();
        cluster.start_node("eu-1");
        time
    });
    catch_up(&cluster, &home);
    assert_eq!(names(&home.join(format!(".snapshots/@{time}"))), ["before"]);
}

#[test]
fn restore_and_clone_give_the_whole_tree_and_share_its_blobs() {
    let cluster = Cluster::with(Options::default().needs(&["us", "eu"]), &[("collect", "\"1s\"")]);
    let (home, mut random) = (cluster.path("eu", "eu"), Random::new(3));
    let (app, clone) = (home.join("app"), home.join("clone"));
    let [app_text, clone_text] = [&app, &clone].map(|path| path.to_str().unwrap());
    fs::create_dir_all(app.join("many")).unwrap();
    for number in 0..1100 {
        fs::write(app.join(format!("many/{number}")), number.to_string()).unwrap();
    }
    fs::write(app.join("large"), random.bytes(5 << 20)).unwrap();
    let mut log = File::create(app.join("log")).unwrap();
    for _ in 0..8 {
        std::io::Write::write_all(&mut log, &random.bytes(1000)).unwrap();
        log.sync_all().unwrap();
    }
    log.set_len(1 << 20).unwrap();
    drop(log);
    // A file of another group, with two names.
    fs::write(cluster.path("eu", "us/far"), random.bytes(9000)).unwrap();
    for name in ["far", "many/far"] {
        fs::hard_link(cluster.path("eu", "us/far"), app.join(name)).unwrap();
    }
    fs::remove_file(cluster.path("eu", "us/far")).unwrap();
    symlink("large", app.join("link")).unwrap();
    std::os::unix::fs::chown(app.join("large"), Some(7), Some(8)).unwrap();
    rustix::fs::setxattr(app.join("many"), "user.colour", b"red", XattrFlags::empty()).unwrap();
    let attributes = |root: &Path| {
        let of = |name| fs::symlink_metadata(root.join(name)).unwrap();
        let all = ["", "many", "many/far", "large", "link", "log"].map(of);
        let colour = rustix::fs::getxattr(root.join("many"), "user.colour", &mut [0; 3]);
        (
            all.map(|one| (one.mode(), one.uid(), one.gid(), one.nlink(), one.modified().unwrap())),
            colour,
            summary(root),
        )
    };
    let before = attributes(&app);
    cluster.globalfs_ok(&["snapshot", "create", app_text, "v1"]);

    let report = json(&cluster, &["clone", app_text, clone_text]);
    assert_eq!((&report["files"], &report["directories"]), (&1105.into(), &2.into()));
    assert!(attributes(&clone) == before);
    let stored: u64 = blobs(&cluster)
        .iter()
        .filter_map(|blob| fs::metadata(blob).ok())
        .map(|blob| blob.len())
        .sum();
    assert!(stored < 6 << 20, "{stored} bytes are stored");
    fs::write(clone.join("large"), "changed").unwrap();
    assert!(attributes(&app) == before);

    fs::remove_dir_all(app.join("many")).unwrap();
    let (code, message) = failure(&cluster, &["restore", app_text, "--from", "v1"]);
    assert!(
        code == 9 && message.contains("--replace") && !exists(&app.join("many")),
        "{message}"
    );
    let (code, message) = failure(&cluster, &["restore", clone_text, "--from", "v1", "--replace"]);
    assert!(code == 2 && message.contains("did not exist"), "{message}");
    cluster.globalfs_ok(&["restore", app_text, "--from", "v1", "--replace"]);
    cluster.globalfs_ok(&[
        "restore",
        app.join("large").to_str().unwrap(),
        "--from",
        "v1",
        "--replace",
    ]);
    cluster.globalfs_ok(&["restore", app_text, "--from", "v1", "--replace"]);
    assert_eq!(names(&home), ["app", "clone"]);

    // The copy must outlive all history.
    cluster.globalfs_ok(&["snapshot", "delete", app_text, "v1"]);
    cluster.switch_history_off();
    fs::remove_dir_all(&clone).unwrap();
    sleep(Duration::from_secs(10));
    assert!(attributes(&cluster.seen("us", &app)) == before);
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn clones_of_one_target_take_turns_and_remove_what_a_killed_one_has_left() {
    let cluster = Cluster::up(Options::default());
    let home = cluster.path("eu", "eu");
    let (app, copy) = (home.join("app"), home.join("copy"));
    fs::create_dir(&app).unwrap();
    (0..300).for_each(|number| fs::write(app.join(number.to_string()), "x").unwrap());
    let clone = ["clone", app.to_str().unwrap(), copy.to_str().unwrap()];
    let mut codes = scope(|threads| {
        [(); 3]
            .map(|()| threads.spawn(|| failure(&cluster, &clone).0))
            .map(|one| one.join().unwrap())
    });
    codes.sort_unstable();
    assert_eq!(codes, [0, 9, 9]);
    assert!(summary(&copy) == summary(&app));

    // The state just after the rename.
    let dir = metadata::wire::types::InodeId(fs::metadata(&home).unwrap().ino());
    let hash = metadata::wire::footprint::key_dirent(dir, b"copy").0;
    fs::create_dir(home.join(format!(".globalfs-clone-{hash:016x}"))).unwrap();
    cluster.globalfs_ok(&["snapshot", "create", "/", &format!("clone-{hash:016x}")]);
    assert_eq!(failure(&cluster, &clone).0, 9);
    catch_up(&cluster, &home);
    assert_eq!(names(&home), ["app", "copy"]);
    assert_eq!(
        json(&cluster, &["snapshot", "list", "/"])["snapshots"],
        serde_json::json!([])
    );
}

#[test]
fn new_group_keeps_history_and_cannot_be_deleted_with_it() {
    let cluster = Cluster::up(Options::wan("none").separate().regions(&["us"]));
    cluster.globalfs_ok(&["group", "create", "late", "--on", "us-1"]);
    let dir = cluster.path("us", "dir");
    fs::create_dir(&dir).unwrap();
    cluster.globalfs_ok(&["place", "set", "/dir", "--group", "late"]);
    fs::write(dir.join("file"), "kept").unwrap();
    cluster.globalfs_ok(&["snapshot", "create", "/", "v1"]);
    fs::remove_dir_all(&dir).unwrap();
    eventually("history to be all that the group has", || {
        let (code, message) = failure(&cluster, &["group", "delete", "late"]);
        assert_eq!(code, 9, "{message}");
        message.contains("history").then_some(())
    });
    assert_eq!(text(&cluster.path("us", ".snapshots/v1/dir/file")), "kept");
}

#[test]
fn trash_lists_what_is_known_while_a_region_is_down() {
    let cluster = Cluster::up(Options::wan("none").separate().regions(&["us", "eu", "ap"]));
    let files = ["eu/near", "ap/far"].map(|path| cluster.path("eu", path));
    files.iter().for_each(|file| fs::write(file, "x").unwrap());
    let time = next_second();
    files.iter().for_each(|file| fs::remove_file(file).unwrap());
    let listed = |since: &str| {
        let found = json(&cluster, &["trash", "list", "/", "--since", since]);
        let mut paths = Vec::from_iter(
            found["trash"]
                .as_array()
                .unwrap()
                .iter()
                .map(|one| one["path"].to_string()),
        );
        paths.sort();
        format!("{} {}", paths.join(" "), found["unreachable_groups"])
    };
    assert_eq!(listed(&time.replace('Z', " UTC")), r#""/ap/far" "/eu/near" []"#);
    assert_eq!(listed("2100-01-01T00:00Z"), " []");
    cluster.kill(&cluster.process(&Part::Node("ap-1".into())));
    assert_eq!(listed("1h"), r#""/eu/near" ["ap"]"#);
}
