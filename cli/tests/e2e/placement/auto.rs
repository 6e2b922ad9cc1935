//! `place auto`: new directories live in their creator's region.

use std::fs;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;
use serde_json::{Value, json};
use test_tier::HANG;

use super::{home, json, refusal};
use crate::common::cluster::{Cluster, Options, Part, eventually, run_ok};
use crate::common::files::Random;

/// The rules of `place list`, without the one that a new cluster has on the root.
fn added_rules(cluster: &Cluster) -> Vec<Value> {
    let mut rules = json(cluster, "place list")["rules"].as_array().unwrap().clone();
    rules.retain(|rule| rule["path"] != "/");
    rules
}

/// Makes directories until the mount has learned of the rule, and returns the first unit.
fn first_unit(cluster: &Cluster, region: &str, parent: &str) -> String {
    let mut numbers = 0..;
    eventually("a directory in its creator's region", || {
        let path = format!("{parent}/{region}-{}", numbers.next()?);
        fs::create_dir_all(cluster.path(region, &path[1..])).unwrap();
        cluster.sync_all();
        (home(cluster, &path) == region).then_some(path)
    })
}

#[test]
fn an_archive_unpacked_below_a_far_rule_sends_the_far_region_no_update_per_file() {
    let cluster = Cluster::up(Options::default().separate());
    assert_eq!(
        json(&cluster, "place auto /us/work --create --dry-run")["dry_run"],
        true
    );
    assert!(added_rules(&cluster).is_empty());
    let groups = json!({ "us": "us", "ap": "ap" });
    assert_eq!(
        json(&cluster, "place auto /us/work --create --regions us,ap")["groups"],
        groups
    );
    assert_eq!(
        added_rules(&cluster),
        [json!({ "path": "/us/work", "depth": 1, "groups": groups })]
    );
    cluster.sync_all();
    first_unit(&cluster, "ap", "/us/work");

    let source = cluster.folder().join("source");
    for number in 0..100 {
        fs::create_dir_all(source.join(format!("tree/{}", number % 7))).unwrap();
        fs::write(source.join(format!("tree/{}/{number}", number % 7)), number.to_string()).unwrap();
    }
    let updates = || {
        let status = cluster.status();
        let near = status["nodes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|node| node["name"] == "us-1")
            .unwrap()
            .clone();
        near["status"]["requests"]["update"]["count"].as_u64().unwrap()
    };
    let before = updates();
    let mut tar = Command::new("sh");
    tar.args(["-c", "tar c -C \"$0\" tree | tar x -C \"$1\""])
        .arg(&source)
        .arg(cluster.path("ap", "us/work"));
    run_ok(tar, HANG);
    assert!(
        updates() - before < 10,
        "{} updates went to America",
        updates() - before
    );
    fs::create_dir(cluster.path("eu", "us/work/unlisted-region")).unwrap();
    cluster.sync_all();
    assert_eq!(
        [
            home(&cluster, "/us/work/tree/3"),
            home(&cluster, "/us/work/unlisted-region")
        ],
        ["ap", "us"]
    );
    assert_eq!(fs::read(cluster.path("us", "us/work/tree/3/10")).unwrap(), b"10");

    cluster.globalfs_ok(&["place", "auto", "/us/work", "--off"]);
    fs::create_dir(cluster.path("ap", "us/work/after")).unwrap();
    cluster.sync_all();
    assert_eq!(home(&cluster, "/us/work/after"), "us");
}

#[test]
fn a_new_mount_does_not_go_back_to_the_topology_of_a_replica_that_trails() {
    let cluster = Cluster::up(Options::default().separate());
    cluster.globalfs_ok(&["place", "auto", "/eu/work", "--create"]);
    cluster.sync_all();
    cluster.cut("us", "ap");
    cluster.globalfs_ok(&["place", "auto", "/eu/work", "--off"]);
    let mount = cluster.second_mount("ap", &[]);
    // Its first poll is answered by then.
    std::thread::sleep(Duration::from_secs(1));
    fs::create_dir(mount.join("eu/work/late")).unwrap();
    cluster.heal();
    cluster.sync_all();
    assert_eq!(home(&cluster, "/eu/work/late"), "eu");
}

#[test]
fn units_get_the_copies_of_their_directory_and_inherit_while_theirs_is_down() {
    let cluster = Cluster::up(Options::default().separate());
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "eu"]);
    json(&cluster, "place auto /us/work --create --depth 2");
    cluster.sync_all();
    let unit = first_unit(&cluster, "ap", "/us/work/team");
    let file = format!("{unit}/file");
    fs::write(cluster.path("ap", &file[1..]), Random::fresh().bytes(200_000)).unwrap();
    let copies = || {
        cluster.sync_all();
        cluster.globalfs_ok(&["data", "status", "--wait"]);
        json(&cluster, &format!("explain {file}"))["content"].clone()
    };
    assert_eq!(copies(), json!([["eu", "ap"]]));
    // The command's first request for the topology, and so for the rules, times out.
    let signal = |signal| cluster.nodes().values().for_each(|node| node.signal(signal));
    signal(Signal::STOP);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.globalfs_ok(&["data", "set", "/us", "--add", "us"]));
        std::thread::sleep(Duration::from_secs(4));
        signal(Signal::CONT);
    });
    assert_eq!(copies(), json!([["us", "eu", "ap"]]));

    cluster.terminate(&Part::Node("ap-1".into()));
    eventually("a directory beside a dead group", || {
        fs::create_dir(cluster.path("ap", "us/work/team/meanwhile")).ok()
    });
    cluster.start_node("ap-1");
    cluster.sync_all();
    assert_eq!(home(&cluster, "/us/work/team/meanwhile"), "us");
}

#[test]
fn bad_rules_are_refused_and_that_of_a_removed_directory_is_dropped() {
    let cluster = Cluster::up(Options::default().separate());
    fs::write(cluster.path("us", "us/file"), "").unwrap();
    for (arguments, cause) in [
        ("/us/missing", "No such file"),
        ("/us/file", "Not a directory"),
        ("/us --regions mars", "mars"),
        ("/us --depth 5", "1..=4"),
        ("/us --off --depth 2", "cannot be used with"),
    ] {
        refusal(&cluster, &format!("place auto {arguments}"), cause);
    }
    cluster.globalfs_ok(&["place", "auto", "/us/gone", "--create"]);
    cluster.sync_all();
    fs::remove_dir(cluster.path("us", "us/gone")).unwrap();
    cluster.sync_all();
    let paths = || Vec::from_iter(added_rules(&cluster).iter().map(|rule| rule["path"].clone()));
    assert_eq!(paths(), [Value::Null]);
    cluster.globalfs_ok(&["place", "auto", "/eu"]);
    assert_eq!(paths(), ["/eu"]);
}

#[test]
fn a_rule_outlives_the_group_of_its_directory_and_one_of_its_own() {
    let cluster = Cluster::up(Options::default().separate());
    cluster.globalfs_ok(&["place", "auto", "/ap/work", "--create"]);
    cluster.globalfs_ok(&["place", "set", "/ap", "--group", "eu"]);
    cluster.switch_history_off();
    assert!(cluster.globalfs_ok(&["group", "delete", "ap"]).contains("deleted"));
    let rule = json!({ "path": "/ap/work", "depth": 1, "groups": { "us": "us", "eu": "eu" } });
    assert_eq!(added_rules(&cluster), [rule]);
    cluster.sync_all();
    fs::create_dir(cluster.path("ap", "ap/work/inherits")).unwrap();
    first_unit(&cluster, "us", "/ap/work");
    assert_eq!(home(&cluster, "/ap/work/inherits"), "eu");
}
