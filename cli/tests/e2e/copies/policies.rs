//! Contents reach the buckets that a policy names, and are read there.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{BLOB, await_copies, blobs, bucket, json, refusal, total, write};
use crate::common::cluster::{Cluster, Options, Service, eventually};
use crate::common::files::{Random, create};

#[test]
fn old_and_new_contents_are_copied_and_outlive_their_bucket() {
    let cluster = Cluster::up(Options::wan("geo3-fast").separate());
    let old = write(&cluster, "us/old", 9 << 20);
    write(&cluster, "eu/elsewhere", BLOB);
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "ap,us"]);
    let new = write(&cluster, "us/new", BLOB);
    let arrived = write(&cluster, "eu/arrived", BLOB);
    fs::rename(cluster.path("us", "eu/arrived"), cluster.path("us", "us/arrived")).unwrap();
    await_copies(&cluster);
    assert_eq!(
        [
            blobs(&cluster, "us").len(),
            blobs(&cluster, "eu").len(),
            blobs(&cluster, "ap").len()
        ],
        [6, 0, 5]
    );
    assert_eq!(
        json(&cluster, "data list").1["directories"][0]["regions"],
        json!(["us", "ap"])
    );
    cluster.globalfs_ok(&["fsck", "--online"]);

    cluster.sync_all();
    fs::remove_dir_all(bucket(&cluster, "us").join("blobs")).unwrap();
    for region in ["ap", "eu"] {
        for (name, content) in [("us/old", &old), ("us/new", &new), ("us/arrived", &arrived)] {
            assert!(
                fs::read(cluster.path(region, name)).unwrap() == *content,
                "{name} in {region}"
            );
        }
    }
    assert!(
        fs::read(cluster.path("ap", "eu/elsewhere")).is_err(),
        "its directory has no policy"
    );
}

#[test]
fn only_the_root_stands_for_the_volume() {
    let cluster = Cluster::up(Options::wan("none").separate().regions(&["us", "eu"]));

    assert_eq!(json(&cluster, "data set /eu --regions us").1["groups"], json!([]));
    assert_eq!(json(&cluster, "data list").1["volume"], json!([]));
    assert_eq!(
        json(&cluster, "data set / --regions us").1["groups"],
        json!(["global", "us", "eu"])
    );
    assert_eq!(json(&cluster, "data list").1["volume"], json!(["us"]));
}

#[test]
fn a_copy_that_fails_is_named_holds_up_no_other_and_is_made_later() {
    let cluster = Cluster::up(Options::default().separate());
    write(&cluster, "us/damaged", BLOB);
    let damaged = blobs(&cluster, "us").pop_first().unwrap();
    let (original, content) = (
        bucket(&cluster, "us").join(&damaged),
        fs::read(bucket(&cluster, "us").join(&damaged)).unwrap(),
    );
    fs::write(&original, vec![0; BLOB]).unwrap();
    // Somebody has seeded the other file, with the right length and wrong bytes.
    write(&cluster, "us/sound", BLOB);
    let sound = blobs(&cluster, "us").into_iter().find(|blob| *blob != damaged).unwrap();
    let seed = bucket(&cluster, "eu").join(&sound);
    fs::create_dir_all(seed.parent().unwrap()).unwrap();
    fs::write(&seed, vec![0; BLOB]).unwrap();

    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    let (code, status) = json(&cluster, "data status --wait");
    assert_eq!(
        (code, total(&status, "missing"), total(&status, "failed")),
        (Some(5), 1, 1),
        "{status}"
    );
    let failure = &status["failures"][0];
    assert!(
        damaged.ends_with(failure["blob"].as_str().unwrap()) && failure["files"][0] == "/us/damaged",
        "{failure}"
    );
    assert!(failure["reason"].as_str().unwrap().contains("checksum"), "{failure}");
    assert!(fs::read(&seed).unwrap() == fs::read(bucket(&cluster, "us").join(&sound)).unwrap());
    eventually("`status` to tell of it", || {
        let output = cluster.globalfs(&["status", "--metrics"]);
        let is_told = String::from_utf8_lossy(&output.stdout).contains("copies_failed{group=\"us\",region=\"eu\"} 1");
        (is_told && output.status.code() == Some(5)).then_some(())
    });

    fs::write(&original, content).unwrap();
    eventually("the second attempt", || {
        (total(&json(&cluster, "data status").1, "missing") == 0).then_some(())
    });
    assert_eq!(blobs(&cluster, "eu"), blobs(&cluster, "us"));
}

#[test]
fn name_of_a_file_whose_copy_fails_is_escaped_for_the_terminal() {
    let cluster = Cluster::up(Options::wan("none").separate().regions(&["us", "eu"]));
    write(&cluster, "us/clear\x1b[2J", BLOB);
    let damaged = blobs(&cluster, "us").pop_first().unwrap();
    fs::write(bucket(&cluster, "us").join(damaged), vec![0; BLOB]).unwrap();
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);

    for command in [&["data", "status", "--wait"][..], &["status"]] {
        let text = eventually("the command to name the file", || {
            let text = String::from_utf8(cluster.globalfs(command).stdout).unwrap();
            text.contains("/us/clear").then_some(text)
        });
        assert!(text.contains("/us/clear\\u{1b}[2J"), "{text:?}");
    }
}

#[test]
fn a_region_that_is_cut_off_holds_up_nobody_and_one_without_nodes_is_served_by_others() {
    let cluster = Cluster::up(Options::wan("geo3-fast").separate());
    let folder = bucket(&cluster, "sa");
    cluster.globalfs_ok(&["region", "add", "sa", "--bucket", folder.to_str().unwrap()]);
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu,ap"]);
    cluster.cut("us", "ap");
    cluster.cut("eu", "ap");
    (0..5).for_each(|number| _ = write(&cluster, &format!("us/{number}"), BLOB));
    eventually("the copies in eu", || (blobs(&cluster, "eu").len() == 5).then_some(()));
    assert_eq!(blobs(&cluster, "ap").len(), 0);
    cluster.heal();
    eventually("the copies in ap", || (blobs(&cluster, "ap").len() == 5).then_some(()));

    cluster.globalfs_ok(&["data", "set", "/", "--regions", "sa"]);
    let refusal = cluster.globalfs(&["region", "remove", "sa"]);
    assert!(refusal.status.code() == Some(9) && String::from_utf8_lossy(&refusal.stderr).contains("keeps copies"));
    await_copies(&cluster);
    assert_eq!(blobs(&cluster, "sa"), blobs(&cluster, "us"));

    cluster.globalfs_ok(&["group", "create", "later", "--on", "us-1"]);
    assert_eq!(
        json(&cluster, "data list").1["groups"][4],
        json!({ "group": "later", "regions": ["sa"] })
    );
}

#[test]
fn a_restored_policy_lacks_the_regions_that_were_removed_since() {
    let cluster = Cluster::up(Options::default().separate().regions(&["us"]));
    cluster.globalfs_ok(&[
        "region",
        "add",
        "sa",
        "--bucket",
        bucket(&cluster, "sa").to_str().unwrap(),
    ]);
    fs::create_dir(cluster.path("us", "us/app")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/app", "--regions", "us,sa"]);
    cluster.globalfs_ok(&["snapshot", "create", "/", "v1"]);
    fs::remove_dir(cluster.path("us", "us/app")).unwrap();
    cluster.globalfs(&["region", "remove", "sa"]);
    let restored = cluster.globalfs(&["restore", "/us/app", "--from", "v1"]);
    assert!(
        String::from_utf8_lossy(&restored.stderr).contains("lack region sa"),
        "{restored:?}"
    );
    cluster.sync_all();
    write(&cluster, "us/app/file", BLOB);
    assert_eq!(total(&json(&cluster, "data status").1, "missing"), 0);
}

#[test]
fn processes_and_mounts_replicate_at_their_rate_and_a_killed_one_loses_nothing() {
    // Until the session of the killed replicator has ended, unlinked files are kept for it.
    let cluster = Cluster::with(
        Options::default().separate(),
        &[("replicate", "\"0\""), ("collect", "\"12s\""), ("session", "\"10s\"")],
    );
    cluster.switch_history_off();
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "ap"]);
    (0..20).for_each(|number| _ = write(&cluster, &format!("us/{number}"), BLOB));
    assert_eq!(total(&json(&cluster, "data status").1, "missing"), 20);

    let started = Instant::now();
    let slow = Service::start(
        &cluster,
        "replicator",
        &["replicate", "--region", "ap", "--rate", "400kB"],
    );
    eventually("the first copies", || (blobs(&cluster, "ap").len() >= 3).then_some(()));
    assert!(
        started.elapsed() >= Duration::from_secs(1),
        "two blobs per second are allowed"
    );
    drop(slow);
    let missing = total(&json(&cluster, "data status").1, "missing");
    assert!(
        missing + blobs(&cluster, "ap").len() as u64 >= 20 && missing > 0,
        "{missing} are missing"
    );

    cluster.second_mount("ap", &["-o", "replicate=10MiB"]);
    await_copies(&cluster);
    assert_eq!(blobs(&cluster, "ap"), blobs(&cluster, "us"));
    (0..20).for_each(|number| fs::remove_file(cluster.path("us", format!("us/{number}"))).unwrap());
    eventually("the copies to be collected", || {
        blobs(&cluster, "ap").is_empty().then_some(())
    });
}

#[test]
fn a_policy_that_cannot_be_kept_is_refused() {
    let cluster = Cluster::up(Options::default().separate().no_follow());
    std::os::unix::fs::symlink("nowhere", cluster.path("us", "us/link")).unwrap();
    for (command, told) in [
        ("/us --regions eu,mars", "mars"),
        ("/none --regions eu", "No such"),
        ("/us/link --regions eu", "neither a directory nor a file"),
        ("/us --regions eu --sync 2", "needs that many buckets"),
        ("/us --regions eu --sync 1", "region follow eu"),
    ] {
        let (_, said) = refusal(&cluster, &format!("data set {command}"));
        assert!(said.contains(told), "{command}: {said}");
    }
    assert!(
        cluster
            .globalfs_ok(&["data", "status"])
            .contains("only in the region that wrote them")
    );
}

#[test]
fn regions_are_added_and_removed_singly_and_a_replacement_says_what_it_drops() {
    let cluster = Cluster::up(Options::default().separate());
    let set = |arguments: &str| json(&cluster, &format!("data set {arguments}")).1;
    let of_groups = || {
        let listed = json(&cluster, "data list").1;
        listed["groups"]
            .as_array()
            .unwrap()
            .iter()
            .map(|group| group["regions"].clone())
            .collect::<Value>()
    };
    set("/ --regions us");
    assert_eq!(set("/ --add eu,ap")["dropped"], json!([]));
    assert_eq!(set("/ --remove us")["dropped"], json!(["us"]));
    assert_eq!(
        of_groups(),
        json!([["eu", "ap"], ["eu", "ap"], ["eu", "ap"], ["eu", "ap"]])
    );
    let said = cluster.globalfs_ok(&["data", "set", "/", "--regions", "us"]);
    assert!(
        said.contains("dropped from the policy: eu, ap.") && said.contains("--add eu,ap"),
        "{said}"
    );

    // Each directory keeps what is its own.
    fs::create_dir_all(cluster.path("us", "us/top/orders")).unwrap();
    set("/us/top/orders --regions us,eu --sync 1");
    assert_eq!(set("/us/top --add ap")["regions"], json!(["ap"]));
    let orders = &json(&cluster, "data list --depth 3").1["directories"][1];
    assert_eq!(
        [&orders["path"], &orders["regions"], &orders["sync"]],
        [&json!("/us/top/orders"), &json!(["us", "eu", "ap"]), &json!(1)]
    );
    assert_eq!(
        refusal(&cluster, "data set /us/top/orders --remove us,eu,ap").0,
        2,
        "--sync needs a region"
    );
    assert_eq!(refusal(&cluster, "data set /us/top --add eu --remove eu").0, 2);
    let said = cluster.globalfs_ok(&["data", "set", "/us/top", "--remove", "us"]);
    assert!(
        said.contains("also copies them to us; `globalfs data set /us/top --only ap` leaves that out"),
        "{said}"
    );
    let replaced = set("/us/top --regions ap");
    assert_eq!(
        (&replaced["dropped"], &replaced["dropped_sync"]),
        (&json!(["eu"]), &json!(1)),
        "{replaced}"
    );
}

#[test]
fn a_tree_keeps_its_copies_when_it_is_placed() {
    let cluster = Cluster::up(Options::default().separate());
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "us,eu"]);
    for path in ["us/moved/deep", "us/placed"] {
        fs::create_dir_all(cluster.path("us", path)).unwrap();
    }
    write(&cluster, "us/moved/deep/old", BLOB);
    cluster.globalfs_ok(&["place", "set", "/us/moved", "--group", "ap"]);
    cluster.globalfs_ok(&["place", "set", "/us/placed", "--group", "ap", "--no-move"]);
    cluster.sync_all();
    write(&cluster, "us/moved/deep/new", BLOB);
    write(&cluster, "us/placed/new", BLOB);
    await_copies(&cluster);
    assert_eq!(
        (blobs(&cluster, "eu").len(), blobs(&cluster, "eu")),
        (3, blobs(&cluster, "us"))
    );
    assert_eq!(
        json(&cluster, "explain /us/moved/deep/old").1["content"],
        json!([["us", "eu"]])
    );

    let set = json(&cluster, "data set /us/moved --regions eu").1;
    assert_eq!([&set["groups"], &set["inodes"]], [&json!([]), &json!(4)]);
}

#[test]
fn a_directory_passes_its_policy_on_and_files_keep_it_when_they_move() {
    let cluster = Cluster::up(Options::default().separate());
    fs::create_dir_all(cluster.path("us", "us/part/deep")).unwrap();
    write(&cluster, "us/beside", BLOB);
    let beside = blobs(&cluster, "us");
    write(&cluster, "us/part/deep/old", BLOB);
    assert_eq!(json(&cluster, "data set /us/part --regions ap").1["inodes"], 3);
    cluster.sync_all();
    fs::create_dir(cluster.path("us", "us/part/later")).unwrap();
    write(&cluster, "us/part/later/new", BLOB);
    let journaling = cluster.second_mount("us", &["-o", "durability=fsync"]);
    create(&journaling.join("us/part/journaled"), &Random::fresh().bytes(BLOB)).unwrap();
    // Into another group, and new content there.
    fs::rename(cluster.path("us", "us/part/deep/old"), cluster.path("us", "eu/moved")).unwrap();
    await_copies(&cluster);
    write(&cluster, "eu/moved", BLOB);
    await_copies(&cluster);
    assert_eq!(
        (blobs(&cluster, "ap").len(), blobs(&cluster, "ap")),
        (4, &blobs(&cluster, "us") - &beside)
    );
    let listed = json(&cluster, "data list").1;
    assert_eq!(
        listed["directories"],
        json!([{
            "path": "/us/part", "regions": ["ap"], "sync": 0,
            "in_effect": { "regions": [{ "region": "ap", "from": ["/us/part"] }], "only": false },
        }])
    );
    assert_eq!(json(&cluster, "explain /eu/moved").1["content"], json!([["us", "ap"]]));
    assert_eq!(json(&cluster, "explain /us/beside").1["content"], json!([["us"]]));
    let mut names = [0; 256];
    assert_eq!(
        rustix::fs::listxattr(cluster.path("us", "eu/moved"), &mut names[..]),
        Ok(0),
        "the policy is hidden"
    );
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn with_sync_a_file_is_in_a_second_region_when_close_returns_or_close_fails() {
    let cluster = Cluster::with(
        Options::wan("geo3-fast").separate(),
        &[("replicate", "\"0\""), ("deadline", "\"10s\"")],
    );
    fs::create_dir(cluster.path("us", "us/orders")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/orders", "--regions", "us,eu", "--sync", "1"]);
    let (content, local) = (Random::fresh().bytes(BLOB), cluster.folder().join("local"));
    fs::write(&local, &content).unwrap();
    // It reports a failed `close`, and does not call `fsync`.
    let cp = |to: &str| {
        Command::new("cp")
            .arg(&local)
            .arg(cluster.path("us", to))
            .status()
            .unwrap()
            .success()
    };
    assert!(
        cp("us/orders/closed") && blobs(&cluster, "eu").len() == 1,
        "no replicator runs"
    );
    let journaling = cluster.second_mount("us", &["-o", "durability=fsync"]);
    create(&journaling.join("us/orders/synced"), &content).unwrap();
    assert_eq!(blobs(&cluster, "eu").len(), 2);
    fs::write(journaling.join("us/orders/opened again"), &content).unwrap();
    // The kernel releases a file after `close` has returned.
    std::thread::sleep(Duration::from_millis(200));
    fs::File::open(journaling.join("us/orders/opened again"))
        .unwrap()
        .sync_all()
        .unwrap();
    assert_eq!(blobs(&cluster, "eu").len(), 3);
    let held = fs::File::open(cluster.path("us", "us/orders/closed")).unwrap();
    held.sync_all().unwrap();
    fs::write(journaling.join("us/orders/closed"), &content[1..]).unwrap();
    eventually("the other mount to see it", || {
        (held.metadata().unwrap().len() == BLOB as u64 - 1).then_some(())
    });
    fs::File::open(cluster.path("us", "us/orders/closed"))
        .unwrap()
        .sync_all()
        .unwrap();
    assert_eq!(blobs(&cluster, "eu").len(), 4, "also while an older handle is open");
    fs::write(cluster.path("us", "us/orders/small"), "in the metadata").unwrap();
    cluster.cut("us", "eu");
    assert_eq!(
        fs::read(cluster.path("eu", "us/orders/small")).unwrap(),
        b"in the metadata"
    );
    assert!(fs::read(cluster.path("eu", "us/orders/synced")).unwrap() == content);

    assert!(!cp("us/orders/cut") && create(&journaling.join("us/orders/small and cut"), b"x").is_err());
    assert!(cp("us/elsewhere"));
    let empty = cluster.folder().join("empty");
    fs::write(&empty, "").unwrap();
    let emptied = Command::new("cp")
        .arg(&empty)
        .arg(cluster.path("us", "us/orders/closed"))
        .status()
        .unwrap();
    assert!(!emptied.success(), "a truncation is a change too");
}

#[test]
fn new_contents_go_to_another_region_of_the_policy_while_the_near_bucket_refuses() {
    let cluster = Cluster::with(Options::default().separate(), &[("deadline", "\"10s\"")]);
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "us,eu"]);
    let (writer, folder) = (cluster.mount("us"), bucket(&cluster, "us").join("blobs"));
    let _ = fs::remove_dir_all(&folder);
    fs::write(&folder, "in the way").unwrap();
    let content = Random::fresh().bytes(BLOB);
    create(&writer.join("us/diverted"), &content).unwrap();
    assert_eq!((blobs(&cluster, "eu").len(), blobs(&cluster, "ap").len()), (1, 0));
    assert!(fs::read(cluster.seen("ap", &cluster.path("us", "us/diverted"))).unwrap() == content);
    assert!(
        create(&writer.join("ap/no policy"), &content).is_err(),
        "contents go nowhere that no policy names"
    );
    eventually("`status` to name the file", || {
        String::from_utf8_lossy(&cluster.globalfs(&["status"]).stdout)
            .contains("/us/diverted")
            .then_some(())
    });

    fs::remove_file(&folder).unwrap();
    eventually("the copy at home", || {
        blobs(&cluster, "us").is_superset(&blobs(&cluster, "eu")).then_some(())
    });
}

#[test]
fn a_region_joins_a_cluster_on_one_machine_and_cannot_be_removed_while_a_directory_names_it() {
    let mut cluster = Cluster::up(Options::default());
    let far = cluster.folder().join("far");
    cluster.globalfs_ok(&["region", "add", "sa", "--bucket", far.to_str().unwrap(), "--no-follow"]);
    cluster.globalfs_ok(&["identity", "issue", "sa"]);
    fs::create_dir_all(cluster.path("us", "us/top/below")).unwrap();
    cluster.globalfs_ok(&[
        "data",
        "set",
        cluster.path("us", "us/top").to_str().unwrap(),
        "--regions",
        "sa",
    ]);
    let (code, said) = refusal(&cluster, "region remove sa");
    assert!(
        code == 9 && said.contains("policy of 1 files and directories, such as /us/top:"),
        "{said}"
    );
    assert_eq!(json(&cluster, "data set /us/top --none").1["inodes"], 2);
    assert_eq!(json(&cluster, "data list").1["directories"], json!([]));

    let address = std::net::UdpSocket::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string();
    cluster.globalfs_ok(&["node", "add", "sa-1", "--region", "sa", "--address", &address]);
    let node = Service::start(&cluster, "sa-1", &["node", "--name", "sa-1", "--initialise"]);
    let saved = || fs::read_to_string(cluster.data().join("nodes/us-1/topology")).unwrap_or_default();
    eventually("the nodes to learn of it", || saved().contains("sa-1").then_some(()));
    drop(node);
    cluster.stop();
    let [data, mounts] = [cluster.data(), cluster.mounts()].map(|path| path.display().to_string());
    let _up = Service::start(&cluster, "again", &["up", "--data", &data, "--mount", &mounts]);
    create(&cluster.path("sa", "us/from sa"), &Random::fresh().bytes(BLOB)).unwrap();
    assert_eq!(super::blobs_in(&far).len(), 1);
}
