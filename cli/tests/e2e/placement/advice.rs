//! `place advise`.

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use test_tier::HANG;

use super::{home, json, refusal};
use crate::common::cluster::{Cluster, Options, binary, eventually, run_ok};

#[test]
fn a_far_writers_directory_is_named_with_a_command_that_ends_the_advice() {
    let cluster = Cluster::up(Options::wan("geo3-fast").separate());
    let busy = "us/projects/it's $(a) \"build\"";
    for directory in [
        &format!("{busy}/0"),
        &format!("{busy}/1"),
        "us/projects/near",
        "us/shared",
    ] {
        fs::create_dir_all(cluster.path("us", directory)).unwrap();
    }
    cluster.sync_all();
    for number in 0..150 {
        fs::write(cluster.path("ap", format!("{busy}/{}/{number}", number % 2)), "x").unwrap();
        fs::write(cluster.path("us", format!("us/projects/near/{number}")), "x").unwrap();
        fs::write(
            cluster.path(["ap", "eu"][number % 2], format!("us/shared/{number}")),
            "x",
        )
        .unwrap();
    }
    let is_complete = |moves: &Value| moves[0]["updates"]["ap"].as_u64() >= Some(150);
    let moves = eventually("the advice", || {
        Some(json(&cluster, "place advise")["moves"].take()).filter(is_complete)
    });
    let [advice] = &moves.as_array().unwrap()[..] else {
        panic!("{moves}")
    };
    assert_eq!(
        [&advice["path"], &advice["group"], &advice["to"]],
        [&format!("/{busy}"), "us", "ap"]
    );
    // A file that stays open for long is created before it is written.
    assert!(
        advice["updates"]["ap"].as_u64() <= Some(300) && advice["takes"]["inodes"] == 153,
        "{advice}"
    );
    let command = advice["command"].as_str().unwrap();
    assert!(cluster.globalfs_ok(&["place", "advise"]).contains(command));
    refusal(&cluster, "place advise --last 30d", "between 1s and 1d");

    let mut shell = Command::new("sh");
    shell.args(["-c", &command.replacen("globalfs", binary(), 1)]);
    run_ok(shell, HANG);
    assert_eq!(home(&cluster, &format!("/{busy}/1")), "ap");
    cluster.kill_for_good(&["eu-1"]);
    let after = json(&cluster, "place advise");
    assert!(
        after["moves"]
            .as_array()
            .unwrap()
            .iter()
            .all(|one| one["path"] != advice["path"]),
        "{after}"
    );
    assert_eq!(after["silent_nodes"], json!(["eu-1"]));
}
