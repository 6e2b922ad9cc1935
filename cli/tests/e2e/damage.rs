//! What was written is lost or altered, in buckets and on nodes' disks: that is an error or mended, and never other
//! bytes than were written.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use metadata::rows::store::row_hash;
use test_tier::scaled;

use crate::common::cluster::{Cluster, Options, at_best, eventually, objects_with};
use crate::common::disk;
use crate::common::files::{Random, create, in_time, text};

/// All files below a folder.
fn files(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let mut left = vec![folder.to_owned()];
    while let Some(folder) = left.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                left.push(path)
            } else {
                found.push(path)
            }
        }
    }
    found
}

#[test]
fn lost_and_altered_blobs_are_errors_and_never_wrong_bytes() {
    let cluster = Cluster::up(Options::default());
    let content = Random::new(50).bytes(3 << 20);
    for name in ["altered", "shortened", "lost", "intact"] {
        let before = files(&cluster.data().join("buckets/us"));
        create(&cluster.path("us", "us").join(name), &content).unwrap();
        // The nodes' probes of the bucket come and go beside the blobs.
        let blobs: Vec<_> = files(&cluster.data().join("buckets/us/blobs"))
            .into_iter()
            .filter(|path| !before.contains(path))
            .collect();
        assert!(!blobs.is_empty(), "closed, and not in the bucket");
        for blob in blobs {
            let mut bytes = fs::read(&blob).unwrap();
            match name {
                "altered" => {
                    let middle = bytes.len() / 2;
                    bytes[middle] ^= 1;
                    fs::write(&blob, bytes).unwrap();
                }
                "shortened" => fs::write(&blob, &bytes[..bytes.len() / 3]).unwrap(),
                "lost" => fs::remove_file(&blob).unwrap(),
                _ => {}
            }
        }
    }
    create(&cluster.path("us", "us/small"), b"needs no bucket").unwrap();
    cluster.sync_all();
    // A mount that has nothing of it in a cache.
    let reader = cluster.second_mount("eu", &["--deadline", "2s"]);
    for name in ["altered", "shortened", "lost"] {
        at_best(&format!("the failure of {name}"), Duration::from_secs(15), || {
            let started = Instant::now();
            let error = in_time(|| fs::read(reader.join("us").join(name)))
                .map(|bytes| bytes.len())
                .unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::EIO), "{name}: {error}");
            started.elapsed()
        });
        // Its name and attributes are there all the same.
        assert_eq!(
            in_time(|| fs::metadata(reader.join("us").join(name))).unwrap().len(),
            content.len() as u64
        );
    }
    // A transfer that misses the short deadline fails with EIO too.
    assert!(eventually("the intact file", || fs::read(reader.join("us/intact")).ok()) == content);
    assert_eq!(text(&reader.join("us/small")), "needs no bucket");
    // The writer has its own copy still.
    assert!(fs::read(cluster.path("us", "us/lost")).unwrap() == content);
    // Whoever writes it anew mends it.
    eventually("the new content", || {
        fs::write(reader.join("us/altered"), &content).ok()
    });
    let mended = cluster.path("ap", "us/altered");
    eventually("the mended file", || (fs::read(&mended).ok()? == content).then_some(()));
}

/// What every replica of a group says, by its node.
fn replicas(cluster: &Cluster, group: u64) -> Vec<(u64, serde_json::Map<String, serde_json::Value>)> {
    let status = cluster.status();
    let nodes = objects_with(&status, &["node", "groups", "pid"]);
    let of_node = |node: &serde_json::Map<String, serde_json::Value>| {
        let found = node["groups"]
            .as_array()
            .unwrap()
            .iter()
            .find(|replica| replica["group"] == group)?;
        Some((node["node"].as_u64().unwrap(), found.as_object().unwrap().clone()))
    };
    nodes.into_iter().filter_map(of_node).collect()
}

#[test]
fn replica_whose_state_is_not_its_groups_is_rebuilt_from_the_others() {
    let mut cluster = Cluster::up(Options::default().needs(&["us", "eu"]).nodes_per_region(3));
    create(&cluster.path("us", "us/before"), b"before").unwrap();
    let us = 1;
    assert_eq!(cluster.status()["groups"][us as usize]["name"], "us");
    cluster.stop();
    // The one that leads, and that mounts prefer to read.
    let node = cluster.data().join("nodes/us-1");
    let good = disk::rows(&node, us, &disk::DIGEST);
    disk::set_row(&node, us, &disk::DIGEST, Some(&[7; 16]));
    assert_ne!(disk::rows(&node, us, &disk::DIGEST), good);
    cluster.start();
    for number in 0..1200 {
        std::fs::write(cluster.path("us", format!("us/file-{number}")), b"x").unwrap();
    }
    let log = cluster.data().join("log/us-1.log");
    eventually("the damaged replica to be found out and rebuilt", || {
        let log = text(&log);
        let is_rebuilt = log.contains("it is quarantined") && log.contains("a state transfer has replaced the state");
        let is_sound = replicas(&cluster, us.into())
            .iter()
            .all(|(_, replica)| replica["quarantine"].is_null());
        (is_rebuilt && is_sound).then_some(())
    });
    for number in 0..1200 {
        assert_eq!(text(&cluster.path("eu", format!("us/file-{number}"))), "x");
    }
    create(&cluster.path("us", "us/after"), b"after").unwrap();
    cluster.check_digests();
    // It stays so.
    cluster.stop();
    cluster.start();
    cluster.check_digests();
    assert_eq!(text(&cluster.path("eu", "us/before")), "before");
}

#[test]
fn node_with_a_damaged_log_or_table_begins_anew_if_its_groups_go_on_without_it() {
    let mut cluster = Cluster::up(Options::default().nodes_per_region(3));
    for number in 0..scaled(300) {
        for home in ["us", "eu", ""] {
            std::fs::write(cluster.path("us", home).join(format!("file-{number}")), "x").unwrap();
        }
    }
    cluster.stop();
    // In the first batch of the log; others follow.
    let nodes = cluster.data().join("nodes");
    let segment = files(&nodes.join("us-1/log")).into_iter().min().unwrap();
    let mut bytes = fs::read(&segment).unwrap();
    bytes[512 + 40] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let tables = files(&nodes.join("eu-2/state"));
    for table in tables
        .iter()
        .filter(|path| path.extension().is_some_and(|end| end == "sst"))
    {
        let bytes = fs::read(table).unwrap();
        fs::write(table, &bytes[..bytes.len() / 2]).unwrap();
    }
    cluster.start();
    for node in ["us-1", "eu-2"] {
        eventually("the damaged node to be a member again", || {
            let status = cluster.status();
            let seen = objects_with(&status, &["node", "groups", "pid"]);
            let (_, of_node) = seen
                .iter()
                .map(|seen| (&seen["name"], &seen["groups"]))
                .find(|(name, _)| *name == node)?;
            let number = seen.iter().find(|seen| seen["name"] == node)?["node"].as_u64()?;
            let is_back = |replica: &serde_json::Value| {
                let incarnation = &replica["incarnation"];
                let votes = replica["name"] == node[..2] || replica["name"] == "global";
                let role = if votes { "voter" } else { "learner" };
                let mut members = replica["members"].as_array().unwrap().iter();
                incarnation != "0"
                    && members.any(|m| m["node"] == number && m["role"] == role && m["incarnation"] == *incarnation)
            };
            of_node.as_array()?.iter().all(is_back).then_some(())
        });
        let kept = fs::read_dir(nodes.join(node))
            .unwrap()
            .map(|entry| entry.unwrap().file_name());
        let kept: Vec<_> = kept
            .filter(|name| name.to_string_lossy().starts_with("damaged-"))
            .collect();
        assert_eq!(kept.len(), 1, "{node}: {kept:?}");
        let log = text(&cluster.data().join(format!("log/{node}.log")));
        assert!(log.contains("is being rebuilt as on a new disk"), "{log}");
    }
    cluster.check_digests();
    for home in ["us", "eu", ""] {
        for number in 0..scaled(300) {
            assert_eq!(text(&cluster.path("ap", home).join(format!("file-{number}"))), "x");
        }
    }
}

#[test]
fn damaged_node_that_is_needed_does_not_begin_anew() {
    let mut cluster = Cluster::up(Options::default());
    for number in 0..200 {
        std::fs::write(cluster.path("us", format!("us/file-{number}")), "x").unwrap();
    }
    cluster.stop();
    let node = cluster.data().join("nodes/us-1");
    let segment = files(&node.join("log")).into_iter().min().unwrap();
    let good = fs::read(&segment).unwrap();
    let mut bytes = good.clone();
    bytes[512 + 40] ^= 1;
    fs::write(&segment, bytes).unwrap();
    let output = cluster.globalfs(&["node", "--name", "us-1"]);
    let said = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(5), "{said}");
    assert!(
        said.contains("cannot be rebuilt automatically: this node is the only voter of group us"),
        "{said}"
    );
    assert!(
        node.join("stamp").exists() && node.join("log").exists(),
        "its files are where they were"
    );
    fs::write(&segment, good).unwrap();
    // It has found damage while it ran; but what the disk could not read then, it can read now.
    fs::write(
        node.join("damaged"),
        "the state store is damaged: a sector could not be read",
    )
    .unwrap();
    cluster.start();
    // Only the node itself can take an update; learners would answer reads without it.
    eventually("an update", || create(&cluster.path("us", "us/after"), b"after").ok());
    assert_eq!(text(&cluster.path("us", "us/file-7")), "x");
    assert!(!node.join("damaged").exists());
}

/// Gives a directory of group `us` the largest cookie on these stopped nodes, so that the next name in it overflows.
/// The digest is adjusted, as if a bug had written the row.
fn exhaust_cookies(cluster: &Cluster, nodes: &[&str], ino: u64) {
    let (us, key) = (1, [&[4], &ino.to_be_bytes()[..]].concat());
    for node in nodes.iter().map(|node| cluster.data().join("nodes").join(node)) {
        let value = |key: &[u8]| disk::rows(&node, us, key).remove(0).1;
        let old = value(&key);
        let [head @ .., 0..0x80, 0, 0, 0] = &old[..] else {
            panic!("not a small directory: {old:?}")
        };
        let new = [head, &[0xff; 9], &[1, 0, 0, 0]].concat();
        let digest = u128::from_be_bytes(value(&disk::DIGEST).try_into().unwrap());
        let digest = digest
            .wrapping_sub(row_hash(&key, &old))
            .wrapping_add(row_hash(&key, &new));
        disk::set_row(&node, us, &key, Some(&new));
        disk::set_row(&node, us, &disk::DIGEST, Some(&digest.to_be_bytes()));
    }
}

/// The learners of group `us` must be following before its voter halts, or they never get the entry.
fn await_learners(cluster: &Cluster) {
    eventually("the learners to follow", || {
        let us = &cluster.status()["groups"][1];
        (us["primary"].is_string() && us["lag"].as_object()?.is_empty()).then_some(())
    });
}

/// Waits until so many replicas of group `us` are halted. Returns the entry's index, and what `status` prints.
fn await_halt(cluster: &Cluster, count: usize) -> (String, String) {
    let halted = eventually("replicas to halt", || {
        cluster.status()["groups"][1]["halted"]
            .as_array()
            .filter(|halted| halted.len() == count)
            .cloned()
    });
    assert_eq!(halted[0]["operation"], "Create");
    let output = cluster.globalfs(&["status"]);
    assert_eq!(output.status.code(), Some(5));
    (
        halted[0]["index"].to_string(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

/// Group `us` has one voter and two learners.
#[test]
fn halted_group_goes_on_by_a_skip_or_from_a_learner_that_has_executed_the_entry() {
    let mut cluster = Cluster::up(Options::default());
    let [everywhere, on_the_voter] = ["us/everywhere", "us/on-the-voter"].map(|name| {
        fs::create_dir(cluster.path("us", name)).unwrap();
        fs::metadata(cluster.path("us", name)).unwrap().ino()
    });
    create(&cluster.path("us", "us/before"), b"before").unwrap();
    cluster.check_digests();
    cluster.stop();
    exhaust_cookies(&cluster, &["us-1", "eu-1", "ap-1"], everywhere);
    cluster.start();
    await_learners(&cluster);
    let mkdir = |cluster: &Cluster, path: &str| {
        let path = cluster.path("us", path);
        std::thread::spawn(move || fs::create_dir(path))
    };

    let fatal = mkdir(&cluster, "us/everywhere/new");
    let (entry, said) = await_halt(&cluster, 3);
    assert!(
        said.contains(&format!(
            "group us on us-1 is halted: cannot execute entry {entry}, Create"
        )),
        "{said}"
    );
    assert!(said.contains(&format!("group skip us --entry {entry}")), "{said}");
    let metrics = String::from_utf8(cluster.globalfs(&["status", "--metrics"]).stdout).unwrap();
    assert!(metrics.contains(&format!(
        r#"halted_index{{group="us",node="us-1",operation="Create"}} {entry}"#
    )));
    create(&cluster.path("eu", "eu/meanwhile"), b"other groups go on").unwrap();
    let skip = |cluster: &Cluster, more: &[&str]| {
        cluster
            .globalfs(&[&["group", "skip", "us", "--entry"], more].concat())
            .status
            .code()
    };
    assert_eq!(skip(&cluster, &["1", "--yes"]), Some(9), "another entry");
    assert_eq!(skip(&cluster, &[&entry]), Some(2), "not confirmed");
    assert_eq!(skip(&cluster, &[&entry, "--yes"]), Some(0));
    assert_eq!(skip(&cluster, &[&entry]), Some(0), "it is safe to repeat");
    fatal.join().unwrap().unwrap_err();
    fs::remove_dir(cluster.path("us", "us/everywhere")).unwrap();
    cluster.check_digests();
    // A removed inode stays until every session has heard of its removal.
    eventually("the damaged directory to go", || {
        cluster.globalfs(&["fsck", "--online"]).status.success().then_some(())
    });

    cluster.stop();
    exhaust_cookies(&cluster, &["us-1"], on_the_voter);
    cluster.start();
    await_learners(&cluster);
    let delayed = mkdir(&cluster, "us/on-the-voter/new");
    let (entry, learner) = eventually("the advice to recover", || {
        let (entry, said) = await_halt(&cluster, 1);
        Some((
            entry,
            said.split_once("group recover us --from ")?
                .1
                .split_once('`')?
                .0
                .to_owned(),
        ))
    });
    assert_eq!(skip(&cluster, &[&entry, "--yes"]), Some(9), "a learner has executed it");
    assert_eq!(
        text(&cluster.path("us", "us/before")),
        "before",
        "the mount reads elsewhere"
    );
    cluster.globalfs_ok(&["group", "recover", "us", "--from", &learner, "--yes"]);
    // On a slow machine the call has timed out by now.
    let _ = delayed.join().unwrap();
    cluster.check_digests();
    assert!(cluster.path("us", "us/on-the-voter/new").is_dir());
    eventually("all to be well", || {
        cluster.globalfs(&["status"]).status.success().then_some(())
    });
}
