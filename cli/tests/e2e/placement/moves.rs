//! Trees and groups that move to another region.

use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::process::{Child, Stdio};
use std::time::Duration;

use serde_json::{Value, json};
use test_tier::pick;

use super::{json, refusal, updates};
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{Random, create, names};
use crate::common::tree::{full_summary, summary};

/// A group's object in `status --json`.
fn group(cluster: &Cluster, name: &str) -> Value {
    cluster.status()["groups"]
        .as_array()
        .unwrap()
        .iter()
        .find(|group| group["name"] == name)
        .unwrap()
        .clone()
}

fn start(cluster: &Cluster, command: &str) -> Child {
    cluster
        .command(&Vec::from_iter(command.split(' ')))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

/// Makes a tree with three levels, some blobs, and links of both kinds. Returns the number of its inodes.
fn fill(cluster: &Cluster, top: &str, files: usize) -> usize {
    let (top, mut random) = (cluster.path("us", top), Random::fresh());
    for number in 0..files {
        let directory = top.join(format!("{}/{}", number % 2, number % 6));
        fs::create_dir_all(&directory).unwrap();
        fs::write(
            directory.join(number.to_string()),
            random.bytes(if number % 100 == 0 { 100_000 } else { 1000 }),
        )
        .unwrap();
    }
    fs::hard_link(top.join("0/0/0"), top.join("1/1/link")).unwrap();
    symlink("0/0/0", top.join("symlink")).unwrap();
    files + 10
}

#[test]
fn a_tree_moves_in_batches_with_its_hard_links_and_its_full_quota() {
    let cluster = Cluster::up(Options::default().separate());
    cluster.globalfs_ok(&["subvolume", "create", "/us/team", "--inodes", "1000"]);
    cluster.sync_all();
    let mut inodes = fill(&cluster, "us/team", 900);
    while create(&cluster.path("us", format!("us/team/{inodes}.rest")), b"").is_ok() {
        inodes += 1;
    }
    let before = full_summary(&cluster.path("us", "us/team"));
    assert_eq!(
        json(&cluster, "place set /us/team --group ap --dry-run")["takes"]["inodes"],
        inodes
    );
    let (earlier, moved) = (updates(&cluster), json(&cluster, "place set /us/team --group ap"));
    assert_eq!((&moved["moved"], &moved["kept"]), (&json!(inodes), &json!(0)));
    assert!(
        updates(&cluster) - earlier < 100,
        "{} updates",
        updates(&cluster) - earlier
    );
    cluster.sync_all();
    assert!(full_summary(&cluster.path("eu", "us/team")) == before);
    assert!(create(&cluster.path("ap", "us/team/beyond"), b"").is_err());
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn files_with_names_in_other_groups_do_not_keep_theirs_from_being_deleted() {
    let cluster = Cluster::up(Options::default().separate());
    let [own, us, eu] = ["ap/file", "us/link", "eu/link"].map(|path| cluster.path("ap", path));
    fs::write(&own, "shared").unwrap();
    for link in [&us, &eu] {
        fs::hard_link(&own, link).unwrap();
    }
    cluster.sync_all();
    assert_eq!(json(&cluster, "place set /ap --group eu --dry-run")["takes"]["kept"], 1);
    assert_eq!(json(&cluster, "place set /ap --group eu")["kept"], 1);
    cluster.switch_history_off();
    cluster.globalfs_ok(&["group", "delete", "ap"]);
    cluster.sync_all();
    fs::write(&us, "changed").unwrap();
    assert_eq!(
        (fs::read(&own).unwrap(), fs::metadata(&eu).unwrap().nlink()),
        (b"changed".to_vec(), 3)
    );
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn a_move_is_repeated_after_kills_and_cuts_at_any_moment() {
    let cluster = Cluster::up(Options::wan("geo3").separate());
    let (mut random, inodes) = (Random::fresh(), fill(&cluster, "us/tree", 600));
    let before = summary(&cluster.path("us", "us/tree"));
    for round in 0..pick(4, 24) {
        let command = format!("place set /us/tree --group {}", ["ap", "us"][round % 2]);
        let mut moving = start(&cluster, &command);
        std::thread::sleep(Duration::from_millis(300 + random.below(1500)));
        match (round + round / 4) % 4 {
            0 => cluster.kill_for_good(&["ap-1"]),
            1 => cluster.cut("us", "ap"),
            2 => cluster.kill_for_good(&["us-1"]),
            _ => {}
        }
        moving.kill().unwrap();
        moving.wait().unwrap();
        cluster.heal();
        cluster.release_supervisor();
        let repeated = json(&cluster, &command);
        println!("round {round}: {} of {inodes} inodes were left", repeated["moved"]);
        assert_eq!(
            json(&cluster, &format!("{command} --dry-run"))["takes"]["inodes"],
            0,
            "{repeated}"
        );
    }
    cluster.sync_all();
    assert!(summary(&cluster.path("eu", "us/tree")) == before);
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn a_group_moves_under_a_writer_and_leaves_a_learner() {
    let cluster = Cluster::up(Options::wan("geo3-fast").separate().nodes_per_region(pick(1, 3)));
    let voters = || group(&cluster, "us")["voters"].clone();
    let before = voters();
    assert_eq!(json(&cluster, "group move us --to ap --dry-run")["from"], before);
    refusal(&cluster, "group move us --to mars", "mars");
    let warned = cluster
        .globalfs(&["group", "move", "global", "--to", "ap", "--dry-run"])
        .stderr;
    assert!(String::from_utf8_lossy(&warned).contains("will be down with ap"));
    assert_eq!(voters(), before);
    fs::create_dir(cluster.path("eu", "us/files")).unwrap();
    let (mut written, mut random) = (0, Random::fresh());
    for region in pick(&["ap", "us"][..], &["ap", "us", "eu", "ap", "us"]) {
        let command = format!("group move us --to {region}");
        let mut interrupted = start(&cluster, &command);
        std::thread::sleep(Duration::from_millis(200 + random.below(500)));
        interrupted.kill().unwrap();
        interrupted.wait().unwrap();
        let mut moving = start(&cluster, &command);
        while moving.try_wait().unwrap().is_none() {
            create(&cluster.path("eu", format!("us/files/{written}")), b"x").unwrap();
            written += 1;
        }
        assert!(moving.wait().unwrap().success());
        let is_there = |name: &Value| name.as_str().is_some_and(|name| name.starts_with(region));
        let now = voters();
        assert!(
            now.as_array().unwrap().len() == pick(1, 3) && now.as_array().unwrap().iter().all(is_there),
            "{now}"
        );
        eventually("a primary there", || {
            is_there(&group(&cluster, "us")["primary"]).then_some(())
        });
        assert_eq!(
            json(&cluster, "group list us")
                .to_string()
                .matches(r#""role":"learner""#)
                .count(),
            2
        );
    }
    assert_eq!(
        names(&cluster.seen("ap", &cluster.path("eu", "us/files"))).len(),
        written
    );
    cluster.check_digests();
}
