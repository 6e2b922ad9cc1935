//! A region is lost, given up, and comes back.

use std::ffi::OsStr;
use std::fs::{self, Permissions};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::Path;
use std::time::Duration;

use serde_json::json;

use super::{BLOB, await_copies, blobs, bucket, json, refusal, write, write_blob};
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{create, exists, names, text};

#[test]
fn risk_lists_exactly_the_files_that_cannot_be_read_after_the_loss() {
    let cluster = Cluster::up(Options::default().separate());
    fs::create_dir(cluster.path("us", "us/kept")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/kept", "--regions", "eu"]);
    cluster.sync_all();
    let safe = [("us/kept/copied", BLOB), ("us/small", 100)].map(|(path, len)| (path, write(&cluster, path, len)));
    write(&cluster, "us/only here", BLOB);
    let odd = OsStr::from_bytes(b"us/caf\xe9\n\\");
    fs::hard_link(cluster.path("us", "us/only here"), cluster.path("us", odd)).unwrap();
    write(&cluster, "eu/written from afar", BLOB);
    let (seed, blob) = write_blob(&cluster, "us/seeded");
    fs::create_dir_all(bucket(&cluster, "ap").join(blob.parent().unwrap())).unwrap();
    fs::write(bucket(&cluster, "ap").join(blob), &seed).unwrap();
    fs::write(cluster.path("eu", "us/from eu"), &seed).unwrap();
    await_copies(&cluster);
    cluster.sync_all();
    let doomed = json!(["/eu/written from afar", r"/us/caf\xe9\x0a\\", "/us/only here"]);
    let (code, risk) = json(&cluster, "region risk us");
    assert_eq!((code, &risk["files"]), (Some(5), &doomed), "{risk}");
    assert_eq!(json(&cluster, "region risk ap").0, Some(0));

    cluster.kill_for_good(&["us-1"]);
    fs::remove_dir_all(bucket(&cluster, "us")).unwrap();
    let list = cluster.folder().join("lost.json");
    let failover = format!("region failover us --list {}", list.display());
    let (code, plan) = json(&cluster, &failover);
    assert!(
        code == Some(0) && plan["done"] == false && plan["forced"] == json!(["us"]) && !list.exists(),
        "{plan}"
    );
    let (code, report) = json(&cluster, &format!("{failover} --yes"));
    assert_eq!((code, &report["risk"]["files"]), (Some(6), &doomed), "{report}");
    assert!(text(&list).contains("/us/only here"));

    let survivor = cluster.second_mount("eu", &["-o", "deadline=10s"]);
    for (path, content) in safe
        .into_iter()
        .chain([("us/seeded", seed.clone()), ("us/from eu", seed.clone())])
    {
        assert!(fs::read(survivor.join(path)).unwrap() == content, "{path}");
    }
    assert!(
        fs::read(survivor.join("us/only here")).is_err() && fs::read(survivor.join("eu/written from afar")).is_err()
    );
    eventually("older mounts to write there", || {
        create(&cluster.path("ap", "us/after"), &seed).ok()
    });
    assert_eq!(json(&cluster, "explain /us/kept/copied").1["content"], json!([["eu"]]));
    assert_eq!(json(&cluster, "status").0, Some(5));

    assert!(
        refusal(&cluster, "group delete us")
            .1
            .contains("may have updates of group us")
    );
    assert!(refusal(&cluster, "region return us").1.contains("us-1 does not answer"));
    cluster.globalfs_ok(&["group", "remove-voter", "global", "us-1"]);
    cluster.globalfs_ok(&["node", "drain", "us-1"]);
    let said = |words: &[&str]| String::from_utf8(cluster.globalfs(words).stderr).unwrap();
    assert!(said(&["node", "remove", "us-1", "--lost"]).contains("cannot save the updates that only us-1 has"));
    assert!(said(&["region", "return", "us"]).contains("no node of us has an old replica of group us"));

    let (_, report) = json(&cluster, "region return us");
    assert!(
        report["problems"].to_string().contains("an old replica of group us"),
        "{report}"
    );
    assert_eq!(report["displaced_groups"].to_string(), r#"["us"]"#);
}

#[test]
fn a_region_that_was_only_cut_off_deletes_nothing_and_gives_back_what_it_wrote_meanwhile() {
    let cluster = Cluster::with(
        Options::default().separate(),
        &[("collect", "\"1s\""), ("session", "\"10s\"")],
    );
    cluster.switch_history_off();
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    let shared = write(&cluster, "us/shared", BLOB);
    fs::write(cluster.path("us", "us/both"), "before").unwrap();
    await_copies(&cluster);
    cluster.sync_all();
    assert!(refusal(&cluster, "region failover us --yes").1.contains("still hears"));
    cluster.cut("us", "eu");
    cluster.cut("us", "ap");
    let alone = write(&cluster, "us/alone", BLOB);
    let lost_folder = cluster.path("us", "us/folder");
    fs::create_dir(&lost_folder).unwrap();
    let lost_number = fs::metadata(&lost_folder).unwrap().ino();
    fs::remove_dir(lost_folder).unwrap();
    fs::write(cluster.path("us", "us/note"), "small").unwrap();
    chown(cluster.path("us", "us/alone"), Some(1234), Some(5678)).unwrap();
    fs::set_permissions(cluster.path("us", "us/alone"), Permissions::from_mode(0o2750)).unwrap();
    fs::write(cluster.path("us", "us/both"), "").unwrap();
    // The others still have this file, so its blob must outlive its removal here.
    fs::remove_file(cluster.path("us", "us/shared")).unwrap();
    let list = cluster.folder().join("lost.json");
    let failover = format!("region failover us --yes --ignore-backup --list {}", list.display());
    eventually("the silence to be long enough", || {
        cluster
            .globalfs(&["region", "failover", "us"])
            .status
            .success()
            .then_some(())
    });
    let (code, report) = json(&cluster, &failover);
    assert_eq!((code, &report["forced"]), (Some(0), &json!(["us"])), "{report}");
    let risk = &report["risk"];
    assert!(
        risk["complete"] == false && risk["survivors"][0]["later_entries"].as_u64() >= Some(3),
        "{risk}"
    );
    eventually("the others to write", || {
        create(&cluster.path("eu", "us/after"), b"x").ok()
    });
    assert!(!exists(&cluster.path("eu", "us/alone")));
    let number = fs::metadata(cluster.path("eu", "us/after")).unwrap().ino();
    assert!(
        number > lost_number,
        "the numbers of lost files are issued again: {number} after {lost_number}"
    );
    fs::write(cluster.path("eu", "us/both"), "newer").unwrap();

    cluster.heal();
    // A session and the collector's grace period.
    std::thread::sleep(Duration::from_secs(11));
    assert!(fs::read(cluster.second_mount("eu", &[]).join("us/shared")).unwrap() == shared);
    assert_eq!(blobs(&cluster, "us").len(), 2);
    eventually("its old primary to stand by", || {
        let (code, said) = refusal(&cluster, "region return us --yes");
        (code == 9 && said.contains("3 files are not saved")).then_some(())
    });
    for command in [
        "group add-voter us us-1",
        "group remove-learner us us-1",
        "group replace us us-1 eu-1",
        "group delete us",
        "region follow us",
        "node drain us-1 --shrink",
        "data set /us --regions eu,us --sync 1",
    ] {
        let (code, said) = refusal(&cluster, command);
        assert!(
            code == 9 && said.contains("`globalfs region return us` first"),
            "{command}: {said}"
        );
    }
    let [saved, aside] = ["saved", "aside"].map(|name| cluster.folder().join(name));
    let (code, said) = refusal(
        &cluster,
        &format!("region return us --save {}", cluster.folder().display()),
    );
    assert!(code == 2 && said.contains("other users have access"), "{said}");
    fs::rename(bucket(&cluster, "us").join("blobs"), &aside).unwrap();
    let (_, said) = refusal(
        &cluster,
        &format!("region return us --yes --discard --save {}", saved.display()),
    );
    assert!(
        said.contains("saving 1 files has failed") && said.contains("its own version of /us/both"),
        "{said}"
    );
    assert_eq!(names(&saved.join("us")), ["both.conflict-us", "note"]);
    fs::rename(&aside, bucket(&cluster, "us").join("blobs")).unwrap();
    let (code, report) = json(&cluster, &format!("region return us --yes --save {}", saved.display()));
    assert!(code == Some(0) && report["returned"] == true, "{report}");
    assert_eq!(names(&saved), ["us"], "nothing is unfinished, or saved twice");
    assert_eq!(names(&saved.join("us")), ["alone", "both.conflict-us", "note"]);
    assert!(fs::read(saved.join("us/alone")).unwrap() == alone && text(&saved.join("us/note")) == "small");
    let owner_and_mode = |path: &Path| {
        fs::metadata(path)
            .map(|found| (found.uid(), found.gid(), found.mode()))
            .unwrap()
    };
    assert_eq!(owner_and_mode(&saved.join("us/alone")), (1234, 5678, 0o102_750));
    assert_eq!(
        owner_and_mode(&saved.join("us")),
        owner_and_mode(&cluster.path("eu", "us"))
    );

    let home = cluster.second_mount("us", &[]).join("us");
    assert!(fs::read(home.join("shared")).unwrap() == shared && exists(&home.join("after")));
    create(&home.join("alone"), &alone).unwrap();
    await_copies(&cluster);
    // `region return` does not wait for the new learner, and until that has joined, the check is incomplete.
    let is_complete = |(code, _): &(Option<i32>, _)| *code != Some(6);
    let (code, report) = eventually("a whole check", || {
        Some(json(&cluster, "fsck --online")).filter(is_complete)
    });
    assert_eq!(code, Some(0), "{report}");
}

#[test]
fn an_old_replica_does_not_pass_for_the_cluster_and_half_a_move_does_not_end_collection() {
    let cluster = Cluster::with(
        Options::default().separate().no_follow(),
        &[("collect", "\"1s\""), ("session", "\"10s\"")],
    );
    cluster.switch_history_off();
    cluster.globalfs_ok(&["region", "follow", "ap"]);
    fs::write(cluster.path("eu", "eu/moved"), vec![1; BLOB]).unwrap();
    fs::create_dir(cluster.path("eu", "eu/synced")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/eu/synced", "--regions", "eu,ap", "--sync", "1"]);
    cluster.sync_all();
    // Only the region that takes the group over misses the move.
    cluster.cut("eu", "ap");
    fs::rename(cluster.path("eu", "eu/moved"), cluster.path("eu", "us/moved")).unwrap();
    cluster.cut("eu", "us");
    let odd = Path::new(OsStr::from_bytes(b"eu/caf\xe9"));
    fs::write(cluster.path("eu", odd), "late").unwrap();
    let list = cluster.folder().join("lost.json");
    let said = eventually("the silence to be long enough", || {
        let line = format!("region failover eu --yes --ignore-backup --list {}", list.display());
        let failover = cluster.globalfs(&Vec::from_iter(line.split(' ')));
        [Some(0), Some(6)]
            .contains(&failover.status.code())
            .then(|| String::from_utf8(failover.stderr).unwrap())
    });
    assert!(
        said.contains("/eu/synced takes writes, with a copy only in ap"),
        "{said}"
    );
    cluster.heal();
    eventually("the late file to be listed", || {
        let listed = cluster.globalfs(&["region", "return", "eu"]).stdout;
        String::from_utf8_lossy(&listed).contains(r"/eu/caf\xe9").then_some(())
    });
    let saved = cluster.folder().join("saved");
    let returned = cluster.globalfs(&["region", "return", "eu", "--yes", "--save", saved.to_str().unwrap()]);
    let said = String::from_utf8_lossy(&returned.stderr);
    assert!(
        returned.status.success() && said.contains("the servers move group eu back"),
        "{said}"
    );
    assert_eq!(said.matches("move group").count(), 1, "{said}");
    assert_eq!(text(&saved.join(odd)), "late");

    let garbage = cluster.second_mount("ap", &[]).join("ap/garbage");
    create(&garbage, &vec![2; BLOB]).unwrap();
    fs::remove_file(garbage).unwrap();
    eventually("its blob to be collected", || {
        blobs(&cluster, "ap").is_empty().then_some(())
    });
}

#[test]
fn commands_avoid_a_region_that_was_given_up() {
    let cluster = Cluster::with(Options::default().separate(), &[]);
    fs::create_dir(cluster.path("eu", "eu/synced")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/eu/synced", "--regions", "us,eu", "--sync", "1"]);
    cluster.cut("us", "eu");
    cluster.cut("us", "ap");
    let failover = format!(
        "region failover us --yes --list {}",
        cluster.folder().join("lost.json").display()
    );
    eventually("the silence to be long enough", || {
        cluster
            .globalfs(&Vec::from_iter(failover.split(' ')))
            .status
            .success()
            .then_some(())
    });

    cluster.globalfs_ok(&["data", "set", "/eu/synced", "--tree", "--remove", "us"]);

    cluster.heal();
    eventually("its old primary to stand by", || {
        cluster
            .globalfs(&["region", "return", "us"])
            .status
            .success()
            .then_some(())
    });
    // Group global lets ap-1 go only once us-1 answers its primary again.
    eventually("the voters of global to catch up", || {
        let (_, listed) = json(&cluster, "group list");
        listed["groups"][0]["members"]
            .as_array()?
            .iter()
            .all(|member| member["lag"] == 0)
            .then_some(())
    });
    let (code, drained) = json(&cluster, "node drain ap-1 --shrink");
    assert!(
        code == Some(0) && drained.to_string().contains("ap: eu-1 votes in place of ap-1"),
        "{drained}"
    );
}

#[test]
fn failover_waits_for_the_only_node_with_synced_updates_and_then_copies_to_the_substitute() {
    let cluster = Cluster::up(Options::wan("ec2-9").separate().regions(&["us", "eu", "ap", "sa"]));
    fs::create_dir(cluster.path("us", "us/safe")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/safe", "--regions", "us,sa", "--sync", "1"]);
    cluster.sync_all();
    cluster.cut("us", "eu");
    cluster.cut("us", "ap");
    let content = write(&cluster, "us/safe/late", BLOB);
    cluster.kill_for_good(&["us-1", "sa-1"]);

    let failover = format!(
        "region failover us --substitute ap --list {}",
        cluster.folder().join("lost.json").display()
    );
    eventually("the silent node to be named", || {
        let (code, said) = refusal(&cluster, &format!("{failover} --yes"));
        (code == 4 && said.contains("--give-up sa-1")).then_some(())
    });
    let (code, plan) = json(&cluster, &format!("{failover} --give-up sa-1"));
    let outlook = json!({ "subject": "/us/safe", "regions": ["ap", "sa"], "synced_copies": 2, "takes_writes": false });
    assert_eq!((code, &plan["promises"]), (Some(0), &json!([outlook])));

    cluster.start_node("sa-1");
    eventually("the plan to be accepted", || {
        cluster
            .globalfs(&["region", "failover", "us"])
            .status
            .success()
            .then_some(())
    });
    let (code, done) = json(&cluster, &format!("{failover} --yes"));
    assert_eq!((code, &done["promises"][0]["takes_writes"]), (Some(0), &json!(true)));
    let mount = cluster.second_mount("sa", &[]);
    assert_eq!(fs::read(mount.join("us/safe/late")).unwrap(), content);
    create(&mount.join("us/safe/after"), &content).unwrap();
    eventually("the promise to be kept", || {
        (json(&cluster, "doctor").1["verdict"] == "kept").then_some(())
    });
    assert_eq!(["eu", "ap"].map(|region| blobs(&cluster, region).len()), [0, 2]);
}

#[test]
fn region_behind_a_cut_learns_of_its_failover_from_its_bucket() {
    let cluster = Cluster::up(Options::default().separate());
    let mount = cluster.second_mount("eu", &["-o", "deadline=3s"]);
    cluster.sync_all();
    cluster.cut("eu", "us");
    cluster.cut("eu", "ap");
    create(&mount.join("eu/before"), b"x").unwrap();
    eventually("the silence to be long enough", || {
        cluster
            .globalfs(&["region", "failover", "eu"])
            .status
            .success()
            .then_some(())
    });
    json(
        &cluster,
        &format!(
            "region failover eu --yes --list {}",
            cluster.folder().join("lost.json").display()
        ),
    );

    eventually("the node to say why it refuses", || {
        String::from_utf8_lossy(&cluster.globalfs(&["status"]).stdout)
            .contains("eu-1 refuses updates")
            .then_some(())
    });
    assert!(fs::create_dir(mount.join("eu/after")).is_err());
    assert!(cluster.node_data("eu-1").join("superseded").exists());
}

#[test]
fn synced_tree_takes_writes_right_after_a_failover_and_after_a_return_with_an_empty_bucket() {
    let cluster = Cluster::up(Options::default().separate());
    fs::create_dir(cluster.path("eu", "eu/safe")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/eu/safe", "--regions", "us,eu", "--sync", "1"]);
    cluster.sync_all();
    cluster.kill_for_good(&["us-1"]);
    fs::remove_dir_all(bucket(&cluster, "us")).unwrap();

    eventually("the plan", || {
        cluster
            .globalfs(&["region", "failover", "us"])
            .status
            .success()
            .then_some(())
    });
    let failover = format!(
        "region failover us --yes --list {}",
        cluster.folder().join("lost.json").display()
    );
    assert_eq!(json(&cluster, &failover).0, Some(0));
    create(&cluster.path("eu", "eu/safe/without"), &[1; BLOB]).unwrap();

    fs::create_dir_all(bucket(&cluster, "us")).unwrap();
    cluster.start_node("us-1");
    cluster.globalfs_ok(&["region", "return", "us", "--yes"]);
    create(&cluster.path("eu", "eu/safe/with"), &[2; BLOB]).unwrap();
}

#[test]
fn doctor_counts_a_rescued_blob_as_a_single_copy() {
    let cluster = Cluster::up(Options::default().separate());
    write(&cluster, "us/file", BLOB);
    cluster.sync_all();
    cluster.kill_for_good(&["us-1"]);
    let list = cluster.folder().join("lost.json");
    eventually("the failover", || {
        let words = [
            "region",
            "failover",
            "us",
            "--to",
            "eu",
            "--yes",
            "--list",
            list.to_str().unwrap(),
        ];
        cluster.globalfs(&words).status.success().then_some(())
    });

    let risk = eventually("a sample of the blobs", || {
        let report = json(&cluster, "doctor").1;
        let mut points = report["points"].as_array().unwrap().iter();
        let risk = points.find(|point| point["topic"] == "If a bucket dies").unwrap()["what"].to_string();
        (!risk.contains("unknown")).then_some(risk)
    });
    assert!(risk.contains("can be lost in /us"), "{risk}");
}
