//! A mirror's machines stand alone while their source is gone.

use std::fs;

use serde_json::{Value, json};

use super::{BLOB, await_copies, bucket, json, write};
use crate::common::cluster::{Cluster, Options, Part, eventually, succeeded};
use crate::common::files::{create, text};

const SOURCE: [&str; 3] = ["us-1", "us-2", "us-3"];

/// Whether `ap-1` has applied all that the source has logged.
fn has_caught_up(cluster: &Cluster) -> Option<()> {
    let status = cluster.status();
    let ends = |node: &Value, index: &str| {
        let replicas = node["status"]["groups"].as_array().cloned().unwrap_or_default();
        replicas
            .iter()
            .map(|replica| replica[index].clone())
            .collect::<Vec<_>>()
    };
    let (mirror, source) = status["nodes"].as_array()?.split_last()?;
    source
        .iter()
        .all(|node| ends(node, "last_index") == ends(mirror, "applied_index"))
        .then_some(())
}

#[test]
fn a_mirror_is_mounted_and_promoted_with_only_its_file_and_certificate() {
    let cluster = Cluster::up(Options::wan("none").separate().regions(&["us"]).nodes_per_region(3));
    let (own, file) = (
        bucket(&cluster, "ap").display().to_string(),
        cluster.data().join("cluster.toml"),
    );
    cluster.globalfs_ok(&["region", "add", "ap", "--bucket", &own, "--access", "read", "--follow"]);
    cluster.globalfs_ok(&["identity", "issue", "ap"]);
    cluster.add_node("ap-1", "ap");
    cluster.globalfs_ok(&["place", "apply"]);
    cluster.globalfs_ok(&["data", "set", "/", "--add", "ap"]);
    // The file as the release 6f1e936 wrote it.
    assert!(text(&file).contains(&own), "`node add` names the bucket");
    fs::write(&file, text(&file).replace(&own, "none://")).unwrap();
    let content = write(&cluster, "us/file", BLOB);
    await_copies(&cluster);
    cluster.terminate(&Part::Mount("us".into()));
    eventually("the mirror to catch up", || has_caught_up(&cluster));
    cluster.kill_for_good(&SOURCE);
    fs::rename(bucket(&cluster, "us"), cluster.folder().join("gone")).unwrap();

    let mirror = cluster.second_mount("ap", &[]);
    assert!(fs::read(mirror.join("us/file")).unwrap() == content && create(&mirror.join("us/new"), b"x").is_err());
    let machine = cluster.machine("second-ap", &[]);
    let run = |arguments: &[&str]| succeeded(arguments, &machine.globalfs(arguments));
    run(&["umount", mirror.to_str().unwrap()]);
    let listed = run(&["region", "list"]);
    assert!(listed.contains("ap (read-only)") && listed.contains(&own), "{listed}");

    let list = cluster.folder().join("lost.json");
    let failover = cluster.globalfs(&["region", "failover", "us", "--yes", "--list", list.to_str().unwrap()]);
    let said = String::from_utf8_lossy(&failover.stderr);
    assert!(
        failover.status.success() && said.contains("\n0 files and directories are known to be only in"),
        "{said}"
    );
    assert!(
        said.contains("group us: the surviving replica's last entry is") && said.contains("lost with it"),
        "{said}"
    );
    let risk = &serde_json::from_str::<Value>(&text(&list)).unwrap()["risk"];
    assert!(
        risk["complete"] == false && risk["survivors"][1]["last_entry_age_seconds"].as_u64() >= Some(1),
        "{risk}"
    );
    assert_eq!(text(&bucket(&cluster, "ap").join("globalfs-epoch")), "1\n");
    let status = String::from_utf8(machine.globalfs(&["status"]).stdout).unwrap();
    assert!(status.contains("us was given up"), "{status}");

    cluster.globalfs_ok(&["region", "set", "ap", "--access", "write"]);
    run(&[
        "mount",
        "--region",
        "ap",
        "-o",
        "log=mount.log",
        mirror.to_str().unwrap(),
    ]);
    eventually("the node to let it write", || {
        create(&mirror.join("us/new"), &content).ok()
    });
    fs::write(mirror.join("us/file"), "newer").unwrap();

    // One killed voter returns. Without a quorum it cannot apply its log again, but the mirror had all of that.
    fs::rename(cluster.folder().join("gone"), bucket(&cluster, "us")).unwrap();
    cluster.start_node(SOURCE[0]);
    std::thread::scope(|scope| {
        for node in &SOURCE[1..] {
            scope.spawn(|| cluster.globalfs_ok(&["node", "remove", node, "--lost"]));
        }
    });
    let (code, report) = json(&cluster, "region return us --yes");
    assert_eq!(
        (code, &report["updates"], &report["problems"]),
        (Some(0), &json!([]), &json!([])),
        "{report}"
    );
}
