//! `up` and `init` found the cluster that `setup` does: no test here switches anything on, or chooses a member that it
//! does not test.

use std::collections::BTreeSet;
use std::fs;
use std::thread::sleep;
use std::time::Duration;

use crate::backup::await_backup;
use crate::common::cluster::{Cluster, Options, Part, eventually};
use crate::common::files::{Random, create, exists, in_time};
use crate::history::{catch_up, failure, json};

/// The voters of a group, as far as any node answers.
fn voters(cluster: &Cluster, group: &str) -> BTreeSet<String> {
    let output = cluster.globalfs(&["group", "list", group, "--json"]);
    let listing: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
    let members = listing["groups"][0]["members"].as_array().cloned().unwrap_or_default();
    members
        .iter()
        .filter(|member| member["role"] == "voter")
        .map(|member| member["node"].as_str().unwrap().to_owned())
        .collect()
}

fn await_voters(cluster: &Cluster, group: &str, expected: &[&str]) {
    eventually(&format!("group {group} to have the voters {expected:?}"), || {
        voters(cluster, group).iter().eq(expected).then_some(())
    });
}

fn assert_up_refuses(cluster: &Cluster, advice: &str) {
    let (code, message) = failure(cluster, &["up", "--data", cluster.data().to_str().unwrap()]);
    assert!(code == 3 && message.contains(advice), "{code} {message}");
}

#[test]
fn up_undoes_a_removal_and_comes_back_from_its_bucket() {
    let mut cluster = Cluster::up(Options::wan("none").regions(&["eu"]));
    let large = Random::new(1).bytes(300_000);
    let work = cluster.path("eu", "eu/work");
    fs::create_dir(&work).unwrap();
    create(&work.join("large"), &large).unwrap();
    create(&work.join("small"), b"small").unwrap();

    // The window has one state for each second.
    sleep(Duration::from_secs(3));
    fs::remove_dir_all(&work).unwrap();
    let removed_at = eventually("the trash to list the directory", || {
        let trash = json(&cluster, &["trash", "list", "/eu", "--since", "1h"]);
        Some(trash["trash"][0]["restore_at"].as_str()?.to_owned())
    });
    cluster.globalfs_ok(&["restore", "/eu/work", "--at", &removed_at]);
    catch_up(&cluster, &cluster.mount("eu"));
    assert_eq!(fs::read(work.join("large")).unwrap(), large);

    await_backup(&cluster);
    cluster.kill_all();
    for on_the_disk in ["nodes", "cache", "log"] {
        fs::remove_dir_all(cluster.data().join(on_the_disk)).unwrap();
    }
    // The first releases wrote no claim.
    for object in fs::read_dir(cluster.bucket("eu")).unwrap().map(Result::unwrap) {
        if object.file_name().to_string_lossy().starts_with("globalfs-claim-") {
            fs::remove_file(object.path()).unwrap();
        }
    }
    assert_up_refuses(&cluster, "backup restore");
    cluster.globalfs_ok(&["backup", "restore", "--yes"]);
    cluster.start();
    assert_eq!(fs::read(work.join("large")).unwrap(), large);
    assert_eq!(fs::read(work.join("small")).unwrap(), b"small");
}

#[test]
fn up_restores_one_lost_disk_and_never_starts_from_that_restore_again() {
    let mut cluster = Cluster::up(Options::wan("none").regions(&["us", "eu"]));
    let nodes = cluster.data().join("nodes");
    let empty = |name: &str| {
        fs::remove_dir_all(nodes.join(name)).unwrap();
        fs::create_dir(nodes.join(name)).unwrap();
    };
    create(&cluster.path("us", "us/first"), b"first").unwrap();
    await_backup(&cluster);
    cluster.kill_all();

    empty("us-1");
    cluster.globalfs_ok(&["backup", "restore", "--yes"]);
    assert_up_refuses(&cluster, "eu-1 still have the data from before the restore");
    empty("eu-1");
    cluster.start();
    assert_eq!(fs::read(cluster.path("eu", "us/first")).unwrap(), b"first");

    await_backup(&cluster);
    cluster.kill_all();
    fs::remove_dir_all(&nodes).unwrap();
    fs::remove_dir_all(cluster.data().join("log")).unwrap();
    assert_up_refuses(&cluster, "backup restore");
}

#[test]
fn defaults_that_are_still_to_come_overrule_no_command() {
    let mut cluster = Cluster::up(Options::wan("none").separate());
    cluster.lose_machines();
    for region in ["us", "eu", "ap"] {
        fs::remove_dir_all(cluster.bucket(region)).unwrap();
        fs::create_dir(cluster.bucket(region)).unwrap();
    }

    // History needs every group, so the defaults wait for `ap`.
    cluster.found_node("us-1");
    cluster.found_node("eu-1");
    let (code, message) = failure(&cluster, &["backup", "off", "--yes"]);
    assert!(code == 4 && message.contains("nothing was changed"), "{code} {message}");

    cluster.found_node("ap-1");
    eventually("the backup to be switched off", || {
        cluster
            .globalfs(&["backup", "off", "--yes"])
            .status
            .success()
            .then_some(())
    });
    cluster.globalfs_ok(&["place", "auto", "/", "--off"]);
    cluster.globalfs_ok(&["place", "apply"]);
    assert_eq!(json(&cluster, &["place", "list"])["rules"], serde_json::json!([]));
    let backup = cluster.globalfs(&["backup", "status", "--json"]).stdout;
    assert_eq!(
        serde_json::from_slice::<serde_json::Value>(&backup).unwrap()["on"],
        false
    );
    for node in ["us-1", "eu-1", "ap-1"] {
        cluster.terminate(&Part::Node(node.into()));
    }
}

#[test]
fn loss_and_return_of_a_region_take_one_command_each() {
    let cluster = Cluster::up(Options::wan("none").separate());
    fs::create_dir(cluster.path("eu", "films")).unwrap();
    create(&cluster.path("eu", "films/before"), b"before").unwrap();
    cluster.sync_all();
    let placements = json(&cluster, &["place", "list"]).to_string();
    assert!(
        placements.contains(r#"{"group":"eu","home":"eu","path":"/films"}"#),
        "a top-level directory lives in its creator's region: {placements}"
    );

    cluster.kill_region("eu");
    let list = cluster.folder().join("failover.json");
    eventually("the failover", || {
        let output = cluster.globalfs(&["region", "failover", "eu", "--yes", "--list", list.to_str().unwrap()]);
        output.status.success().then_some(())
    });
    in_time(|| create(&cluster.path("us", "films/during"), b"during")).unwrap();
    assert!(!voters(&cluster, "eu").contains("eu-1"));

    cluster.start_node("eu-1");
    eventually("the return", || {
        let output = cluster.globalfs(&["region", "return", "eu", "--discard", "--yes"]);
        output.status.success().then_some(())
    });
    await_voters(&cluster, "eu", &["eu-1"]);
    await_voters(&cluster, "global", &["ap-1", "eu-1", "us-1"]);

    cluster.restart_region("eu");
    assert_eq!(fs::read(cluster.path("eu", "films/before")).unwrap(), b"before");
    assert_eq!(fs::read(cluster.path("eu", "films/during")).unwrap(), b"during");
}

#[test]
fn added_nodes_become_voters_except_where_the_operator_has_chosen() {
    let cluster = Cluster::up(Options::wan("none").regions(&["eu"]).separate());
    cluster.add_node("eu-2", "eu");
    cluster.add_node("eu-3", "eu");
    cluster.globalfs_ok(&["group", "create", "alone", "--on", "eu-3"]);
    cluster.globalfs_ok(&["group", "create", "pair", "--on", "eu-1,eu-2"]);

    let all = ["eu-1", "eu-2", "eu-3"];
    await_voters(&cluster, "global", &all);
    await_voters(&cluster, "eu", &all);

    // Once the planner has grown `pair`, it has also had its turns at `alone`.
    assert!(voters(&cluster, "pair").iter().eq(["eu-1", "eu-2"]));
    cluster.globalfs_ok(&["group", "auto", "pair"]);
    await_voters(&cluster, "pair", &all);
    assert!(voters(&cluster, "alone").iter().eq(["eu-3"]));
}

#[test]
fn node_without_the_key_makes_none_and_starts_the_backup_once_it_has_it() {
    let mut cluster = Cluster::up(Options::wan("none").regions(&["eu"]).separate());
    cluster.lose_machines();
    fs::remove_dir_all(cluster.bucket("eu")).unwrap();
    fs::create_dir(cluster.bucket("eu")).unwrap();

    let node_key = cluster
        .machine("eu-1", &["node.eu-1"])
        .config()
        .with_file_name("tls/content.keys");
    fs::remove_file(&node_key).unwrap();
    cluster.found_node("eu-1");

    let (code, message) = failure(&cluster, &["place", "apply"]);
    assert_eq!(code, 6, "{message}");
    assert!(
        message.contains("no backup yet") && message.contains("content.keys"),
        "{message}"
    );
    assert!(!exists(&node_key));
    assert_eq!(json(&cluster, &["history", "status"])["on"], true);

    // What the operator sets meanwhile stays.
    cluster.globalfs_ok(&["history", "on", "--window", "2h", "--yes"]);
    fs::copy(cluster.data().join("tls/content.keys"), &node_key).unwrap();
    cluster.globalfs_ok(&["place", "apply"]);
    cluster.globalfs_ok(&["backup", "verify"]);
    assert_eq!(json(&cluster, &["history", "status"])["window_seconds"], 7200);
    cluster.terminate(&Part::Node("eu-1".into()));
}
