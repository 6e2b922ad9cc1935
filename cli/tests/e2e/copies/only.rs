//! A directory of `data set --only` leaves the volume's regions out.

use std::fs;

use serde_json::json;

use super::{holders, json, refusal, write_blob};
use crate::common::cluster::{Cluster, Options, eventually};

/// A volume that is copied to `eu`, with `/us/private`, which is copied only to `ap`.
fn cluster_with_private_tree() -> Cluster {
    let cluster = Cluster::up(Options::default().separate());
    fs::create_dir_all(cluster.path("us", "us/private/deep")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    cluster.globalfs_ok(&["data", "set", "/us/private", "--only", "ap"]);
    cluster.sync_all();
    cluster
}

fn regions_in_effect(cluster: &Cluster, path: &str) -> Vec<String> {
    let info = json(cluster, &format!("info {path}")).1;
    let regions = info["in_effect"]["regions"].as_array().unwrap().iter();
    regions
        .map(|kept| kept["region"].as_str().unwrap().to_owned())
        .collect()
}

#[test]
fn no_placement_and_no_command_above_copies_the_tree_elsewhere() {
    let cluster = cluster_with_private_tree();
    let (_, old) = write_blob(&cluster, "us/private/deep/old");
    let (_, beside) = write_blob(&cluster, "us/beside");

    cluster.globalfs_ok(&["place", "set", "/us/private", "--group", "eu"]);
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "us,eu"]);
    let said = cluster.globalfs_ok(&["data", "set", "/", "--regions", "us,eu", "--sync", "1"]);
    assert!(said.contains("--only: /us/private"), "{said}");
    cluster.sync_all();
    let (_, new) = write_blob(&cluster, "us/private/deep/new");

    assert_eq!(holders(&cluster, &old), ["us", "ap"]);
    assert_eq!(holders(&cluster, &new), ["us", "ap"]);
    assert_eq!(holders(&cluster, &beside), ["us", "eu"]);
    let only = json!({ "regions": [{ "region": "ap", "from": ["/us/private"] }], "only": true });
    assert_eq!(json(&cluster, "info /us/private/deep/new").1["in_effect"], only);
    assert_eq!(json(&cluster, "explain /us/private/deep/next").1["in_effect"], only);
    cluster.globalfs_ok(&["fsck", "--online"]);

    let said = cluster.globalfs_ok(&["data", "set", "/us/private", "--regions", "ap"]);
    assert!(said.contains("/us/private --only ap"), "{said}");
    assert_eq!(holders(&cluster, &old), ["us", "eu", "ap"]);
    assert_eq!(refusal(&cluster, "data set / --only us").0, 2);
}

#[test]
fn renames_and_links_never_take_copies_away_or_widen_the_tree() {
    let cluster = cluster_with_private_tree();
    let path = |path: &str| cluster.path("us", path);
    let (_, leaving) = write_blob(&cluster, "us/private/deep/leaving");
    let (_, linked) = write_blob(&cluster, "us/private/linked");
    let (_, staying) = write_blob(&cluster, "us/private/staying");
    write_blob(&cluster, "us/outsider");

    for refused in [
        fs::rename(path("us/outsider"), path("us/private/entered")),
        fs::hard_link(path("us/outsider"), path("us/private/entered")),
    ] {
        assert_eq!(refused.unwrap_err().kind(), std::io::ErrorKind::CrossesDevices);
    }
    fs::rename(path("us/private/deep"), path("us/left")).unwrap();
    fs::hard_link(path("us/private/linked"), path("us/link")).unwrap();

    assert_eq!(holders(&cluster, &leaving), ["us", "eu", "ap"]);
    assert_eq!(regions_in_effect(&cluster, "/us/link"), ["eu", "ap"]);
    cluster.globalfs_ok(&["data", "set", "/us/private", "--only", "ap"]);
    assert_eq!(holders(&cluster, &linked), ["us", "eu", "ap"]);

    fs::create_dir(path("us/archive")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/archive", "--regions", "eu"]);
    cluster.sync_all();
    fs::rename(path("us/private"), path("us/archive/private")).unwrap();
    assert_eq!(holders(&cluster, &staying), ["us", "ap"]);
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn parts_of_a_tree_follow_it_in_and_out() {
    let cluster = cluster_with_private_tree();
    let set = |arguments: &str| assert_eq!(json(&cluster, &format!("data set {arguments}")).0, Some(0));
    set("/us/private/deep --none");
    assert_eq!(regions_in_effect(&cluster, "/us/private/deep"), ["ap"]);
    set("/us/private --none");
    assert_eq!(regions_in_effect(&cluster, "/us/private/deep"), ["eu"]);

    fs::create_dir(cluster.path("us", "us/other")).unwrap();
    write_blob(&cluster, "us/other/file");
    fs::hard_link(
        cluster.path("us", "us/other/file"),
        cluster.path("us", "us/private/link"),
    )
    .unwrap();
    set("/us/other --only ap");
    assert_eq!(regions_in_effect(&cluster, "/us/other/file"), ["eu", "ap"]);
    set("/us/private --only ap");
    assert_eq!(regions_in_effect(&cluster, "/us/other/file"), ["ap"]);
}

#[test]
fn clone_into_the_tree_leaves_a_snapshot_its_copies() {
    let cluster = cluster_with_private_tree();
    let (_, blob) = write_blob(&cluster, "us/old");
    assert_eq!(holders(&cluster, &blob), ["us", "eu"]);
    cluster.globalfs_ok(&["snapshot", "create", "/", "before"]);
    fs::remove_file(cluster.path("us", "us/old")).unwrap();

    cluster.globalfs_ok(&["clone", "/us/old", "/us/private/peek", "--from", "before"]);
    cluster.globalfs_ok(&["data", "set", "/us/private", "--only", "ap"]);
    super::await_copies(&cluster);
    cluster.globalfs_ok(&["data", "trim", "eu"]);
    assert_eq!(holders(&cluster, &blob), ["us", "eu", "ap"]);
}

#[test]
fn history_and_a_restore_stay_within_the_regions() {
    let cluster = cluster_with_private_tree();
    let (content, blob) = write_blob(&cluster, "us/private/deep/file");
    cluster.globalfs_ok(&["data", "set", "/", "--none"]);
    cluster.globalfs_ok(&["snapshot", "create", "/", "before"]);
    fs::remove_dir_all(cluster.path("us", "us/private")).unwrap();

    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    assert_eq!(holders(&cluster, &blob), ["us", "ap"]);

    cluster.globalfs_ok(&["restore", "/us/private", "--from", "before"]);
    cluster.sync_all();
    assert!(fs::read(cluster.path("us", "us/private/deep/file")).unwrap() == content);
    let (_, new) = write_blob(&cluster, "us/private/deep/new");
    assert_eq!(holders(&cluster, &blob), ["us", "ap"]);
    assert_eq!(holders(&cluster, &new), ["us", "ap"]);

    fs::create_dir(cluster.path("us", "eu/archive")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/eu/archive", "--regions", "eu"]);
    cluster.globalfs_ok(&["clone", "/us", "/eu/archive/us"]);
    assert_eq!(regions_in_effect(&cluster, "/eu/archive/us/private/deep/new"), ["ap"]);
    assert_eq!(holders(&cluster, &new), ["us", "ap"]);

    // A part that is cloned out of the tree is under the volume's policy, like a copy.
    cluster.globalfs_ok(&["clone", "/us/private/deep", "/us/public"]);
    assert_eq!(holders(&cluster, &new), ["us", "eu", "ap"]);
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn no_directory_leaves_the_volume_out_unless_that_was_asked_for_it() {
    let cluster = cluster_with_private_tree();
    let path = |path: &str| cluster.path("us", path);
    let run = |line: &str| assert_eq!(json(&cluster, line).0, Some(0), "{line}");
    for dir in ["us/outer/inner", "us/plain", "us/live"] {
        fs::create_dir_all(path(dir)).unwrap();
    }
    run("snapshot create / before");

    run("data set /us/private/deep --regions ap");
    run("data set /us/private/deep --none");
    run("data set /us/outer/inner --regions ap");
    run("data set /us/outer --only ap");
    cluster.sync_all();
    fs::rename(path("us/private/deep"), path("us/deep")).unwrap();
    fs::rename(path("us/outer/inner"), path("us/inner")).unwrap();

    fs::rename(path("us/plain"), path("us/renamed")).unwrap();
    run("data set /us/renamed --only ap");
    run("restore /us/plain --from before");
    run("clone /us/private /us/live --replace");
    for dir in ["/us/deep", "/us/inner", "/us/plain", "/us/live"] {
        assert_eq!(regions_in_effect(&cluster, dir), ["eu", "ap"], "{dir}");
    }

    let (code, said) = refusal(&cluster, "place set /us --survive us,eu,ap");
    assert!(code == 9 && said.contains("--only"), "{said}");
}

#[test]
fn doctor_counts_a_sole_copy_that_history_keeps_from_a_policy_that_has_ended() {
    let cluster = Cluster::up(Options::default().separate());
    fs::create_dir(cluster.path("us", "us/scratch")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "us,eu"]);
    cluster.globalfs_ok(&["data", "set", "/us/scratch", "--only"]);
    cluster.sync_all();
    let (_, blob) = write_blob(&cluster, "us/scratch/file");
    cluster.globalfs_ok(&["snapshot", "create", "/", "before"]);
    fs::remove_file(cluster.path("us", "us/scratch/file")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/scratch", "--none"]);

    assert_eq!(holders(&cluster, &blob), ["us"]);
    let report = eventually("all promises to be kept", || {
        let output = cluster.globalfs(&["doctor", "--json"]);
        output
            .status
            .success()
            .then(|| String::from_utf8(output.stdout).unwrap())
    });
    assert!(report.contains("their only copy is in us"), "{report}");
}

#[test]
fn renames_and_links_during_the_command_end_with_the_policy_of_their_place() {
    const FILES: usize = 300;
    let cluster = Cluster::up(Options::default().separate());
    let path = |path: String| cluster.path("us", path);
    for dir in ["us/tree/sub", "us/plain"] {
        fs::create_dir_all(path(dir.into())).unwrap();
    }
    for number in 0..FILES {
        fs::write(path(format!("us/tree/sub/{number}")), "").unwrap();
    }
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    cluster.sync_all();

    let new_name = |number: usize| match number % 3 {
        0 => format!("us/tree/sub/renamed-{number}"),
        _ => format!("us/plain/{number}"),
    };
    std::thread::scope(|scope| {
        let command = scope.spawn(|| cluster.globalfs(&["data", "set", "/us/tree", "--only", "ap"]));
        for number in (0..FILES).rev() {
            let old = path(format!("us/tree/sub/{number}"));
            match number % 3 {
                2 => fs::hard_link(old, path(new_name(number))).unwrap(),
                _ => fs::rename(old, path(new_name(number))).unwrap(),
            }
        }
        let done = command.join().unwrap();
        assert!(matches!(done.status.code(), Some(0 | 6)), "{done:?}");
    });

    eventually("the promises to be kept", || {
        cluster.globalfs(&["doctor"]).status.success().then_some(())
    });
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let config = cluster.data().join("cluster.toml");
        let client = fs_client::Client::from_config(config, fs_client::ConnectOptions::new("us"))
            .await
            .unwrap();
        client.catch_up_with(client.group_id("us").unwrap()).await.unwrap();
        for number in 0..FILES {
            let policy = client.policy(&format!("/{}", new_name(number))).await.unwrap();
            assert_eq!(policy.skips_volume, number % 3 == 0, "{}", new_name(number));
        }
        client.close().await.unwrap();
    });
}

#[test]
fn removed_tree_is_restored_with_a_policy_that_it_got_after_the_snapshot() {
    let cluster = cluster_with_private_tree();
    fs::create_dir(cluster.path("us", "us/later")).unwrap();
    cluster.globalfs_ok(&["snapshot", "create", "/", "before"]);
    cluster.globalfs_ok(&["data", "set", "/us/later", "--only", "ap"]);
    fs::remove_dir(cluster.path("us", "us/later")).unwrap();

    cluster.globalfs_ok(&["restore", "/us/later", "--from", "before"]);
    assert_eq!(regions_in_effect(&cluster, "/us/later"), ["ap"]);
}

#[test]
fn encrypted_subvolume_with_a_quota_can_leave_the_volume_out() {
    let cluster = cluster_with_private_tree();
    cluster.globalfs_ok(&[
        "subvolume",
        "create",
        "/us/vault",
        "--encrypt",
        "--key-saved",
        "--bytes",
        "10MiB",
    ]);
    cluster.sync_all();
    let (content, old) = write_blob(&cluster, "us/vault/old");
    assert_eq!(holders(&cluster, &old), ["us", "eu"]);

    cluster.globalfs_ok(&["data", "set", "/us/vault", "--only", "ap"]);
    cluster.sync_all();
    let (_, new) = write_blob(&cluster, "us/vault/new");
    assert_eq!(holders(&cluster, &new), ["us", "ap"]);
    cluster.globalfs_ok(&["data", "trim", "eu"]);
    assert_eq!(holders(&cluster, &old), ["us", "ap"]);
    assert!(fs::read(cluster.path("ap", "us/vault/old")).unwrap() == content);
    cluster.globalfs_ok(&["fsck", "--online"]);
}
