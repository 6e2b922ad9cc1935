//! The volumes that releases have left, stopped or killed.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use multicast::Level;
use test_tier::HANG;

use super::{json, unpack, upgrades};
use crate::common::cluster::{Cluster, Options, REGIONS, binary, eventually, run_ok};

/// A release, and how its `globalfs up` made a cluster.
struct Release {
    commit: &'static str,
    level: u64,
    /// The members of a region's group: its voter, and the other regions' learners if they follow.
    members: usize,
    /// It has the snapshot `v1`, the encrypted subvolume `/eu/secret`, and a backup.
    has_history: bool,
    /// The subjects of the promises that it has recorded, or that follow from its policies.
    promises: &'static [&'static str],
}

const FIRST: Release = Release {
    commit: "9ab002d",
    level: 1,
    members: 1,
    has_history: false,
    promises: &[],
};
const SECOND: Release = Release {
    commit: "6f1e936",
    level: 4,
    members: 3,
    has_history: false,
    promises: &["/eu/shared", "group us"],
};
const THIRD: Release = Release {
    commit: "6f4ab90",
    level: 5,
    members: 3,
    has_history: true,
    promises: &["/eu/cloned", "/eu/shared", "group us"],
};
const FOURTH: Release = Release {
    commit: "9d3daff1",
    level: 6,
    members: 3,
    has_history: true,
    promises: &["/eu/cloned", "/eu/shared", "/orders", "group us"],
};
const FIFTH: Release = Release {
    commit: "9f7c643c",
    level: 7,
    members: 3,
    has_history: true,
    promises: &["/eu/shared", "/orders", "group us"],
};
const SIXTH: Release = Release {
    commit: "bb2cc854",
    level: 8,
    members: 3,
    has_history: true,
    promises: &["/eu/shared", "/orders", "group us"],
};

/// One line for each file below a folder: name, mode, owner, group, time; for all but directories links and length;
/// then what is in it. Sorted, as names are any bytes.
fn listing(root: &Path) -> Vec<Vec<u8>> {
    let (mut left, mut paths) = (vec![root.to_owned()], Vec::new());
    while let Some(folder) = left.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let entry = entry.unwrap();
            if entry.file_type().unwrap().is_dir() {
                left.push(entry.path());
            }
            paths.push(entry.path());
        }
    }
    let regular: Vec<&PathBuf> = paths
        .iter()
        .filter(|path| path.symlink_metadata().unwrap().is_file())
        .collect();
    let mut sums = BTreeMap::new();
    for some in regular.chunks(500) {
        let said = Command::new("sha256sum")
            .arg("--zero")
            .arg("--")
            .args(some)
            .output()
            .unwrap();
        assert!(said.status.success(), "{}", String::from_utf8_lossy(&said.stderr));
        for line in said.stdout.split(|byte| *byte == 0).filter(|line| !line.is_empty()) {
            sums.insert(line[66..].to_vec(), String::from_utf8(line[..64].to_vec()).unwrap());
        }
    }
    let lines: Vec<Vec<u8>> = paths.iter().map(|path| line(root, path, &sums)).collect();
    sorted(&lines.join(&b'\n'))
}

fn sorted(listing: &[u8]) -> Vec<Vec<u8>> {
    let mut lines: Vec<Vec<u8>> = listing.split(|byte| *byte == b'\n').map(<[u8]>::to_vec).collect();
    lines.retain(|line| !line.is_empty());
    lines.sort();
    lines
}

fn line(root: &Path, path: &Path, sums: &BTreeMap<Vec<u8>, String>) -> Vec<u8> {
    let metadata = path.symlink_metadata().unwrap();
    let mut line = path.strip_prefix(root).unwrap().as_os_str().as_bytes().to_vec();
    let modified_ns = i128::from(metadata.mtime()) * 1_000_000_000 + i128::from(metadata.mtime_nsec());
    let (mode, uid, gid) = (metadata.mode(), metadata.uid(), metadata.gid());
    line.extend(format!("\t0o{mode:o}\t{uid}\t{gid}\t{modified_ns}").bytes());
    if !metadata.is_dir() {
        line.extend(format!("\t{}\t{}", metadata.nlink(), metadata.size()).bytes());
    }
    if metadata.is_file() {
        line.extend(format!("\t{}", sums[path.as_os_str().as_bytes()]).bytes());
    } else if metadata.is_symlink() {
        line.push(b'\t');
        line.extend(fs::read_link(path).unwrap().as_os_str().as_bytes());
    }
    let mut names = [0; 4096];
    let len = rustix::fs::llistxattr(path, &mut names[..]).unwrap();
    let mut names: Vec<&[u8]> = names[..len]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
        .collect();
    names.sort_unstable();
    for name in names {
        let mut value = [0; 4096];
        let len = rustix::fs::lgetxattr(path, name, &mut value[..]).unwrap();
        let hex: String = value[..len].iter().map(|byte| format!("{byte:02x}")).collect();
        line.extend([b"\t", name, b"=", hex.as_bytes()].concat());
    }
    line
}

fn check_tree(cluster: &Cluster, root: &Path, listed_in: &str, when: &str) {
    check_listing(root, &cluster.folder().join(listed_in), when);
}

/// Compares a tree with one of the listings that a release has made.
pub fn check_listing(root: &Path, listed_in: &Path, when: &str) {
    let expected = sorted(&fs::read(listed_in).unwrap());
    let found = listing(root);
    let differs = expected.iter().zip(&found).find(|(expected, found)| expected != found);
    let differs = differs.map(|(expected, found)| [expected, found].map(|line| String::from_utf8_lossy(line)));
    assert!(found == expected, "{when}, {}: {differs:?}", root.display());
}

fn check_snapshot_and_encryption(cluster: &Cluster, when: &str) {
    check_tree(cluster, &cluster.path("ap", ".snapshots/v1"), "expected-v1.txt", when);
    let listed = json(cluster, "subvolume list /");
    let secret = listed["subvolumes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|one| one["path"] == "/eu/secret");
    assert!(secret.is_some_and(|one| one["encrypted"] == true), "{when}: {listed}");
}

/// `status` leaves out a node that is slow to answer.
fn level(cluster: &Cluster) -> u64 {
    eventually("the level", || {
        cluster.status()["nodes"][0]["status"]["groups"][0]["level"].as_u64()
    })
}

fn members(cluster: &Cluster) -> usize {
    eventually("a group's members", || {
        let status = cluster.status();
        let group = &status["groups"][1];
        group["members"]
            .as_array()
            .filter(|_| group["primary"].is_string())
            .map(Vec::len)
    })
}

fn check_promises(cluster: &Cluster, release: &Release) {
    // After the upgrade, the policy of group `us` becomes that of its two trees.
    let mut expected = release.promises.to_vec();
    let is_upgraded = level(cluster) > u64::from(Level::PREVIOUS.0);
    if is_upgraded && expected.pop_if(|last| *last == "group us").is_some() {
        expected.extend(["/eu/moved-to", "/us"]);
        expected.sort_unstable();
    }

    // The nodes derive those of a release that has recorded none.
    let report = eventually("the promises to be recorded", || {
        let output = cluster.globalfs(&["doctor", "--json"]);
        let report = String::from_utf8(output.stdout).unwrap();
        if !output.status.success()
            || report.contains("not recorded yet")
            || (is_upgraded && report.contains(r#""subject":"group us""#))
        {
            eprintln!("{report}");
            return None;
        }
        serde_json::from_str::<serde_json::Value>(&report).ok()
    });
    let promises = report["promises"].as_array().unwrap().iter();
    let told: Vec<_> = promises.map(|promise| promise["subject"].as_str().unwrap()).collect();
    assert_eq!(told, expected, "{report}");
}

/// The previous release's volume waits for the operator. All earlier ones have raised themselves.
fn upgrade(cluster: &Cluster, release: &Release) {
    let told = eventually("all nodes to support the newest level", || {
        Some(json(cluster, "upgrade status")).filter(|told| told["can_finish"] == true)
    });
    if release.level == u64::from(Level::PREVIOUS.0) {
        assert_eq!(told["finished"], false, "{told}");
        assert_eq!(level(cluster), release.level, "the old program could still go on");
        json(cluster, "upgrade finish");
    }

    eventually("the newest level", || {
        Some(json(cluster, "upgrade status")).filter(|told| told["finished"] == true)
    });
    json(cluster, "upgrade finish");
}

/// The volume opens whole, takes something new, can be upgraded, and is the same after another start.
fn volume_opens(release: &Release, state: &str) {
    let folder = unpack(&format!("{}-{state}", release.commit));
    let expected = sorted(&fs::read(folder.join("expected.txt")).unwrap());
    // Reading the tree is most of the cost, so where there is a snapshot to read too, the mounts take turns.
    let check = |cluster: &Cluster, when: &str, turn: &str| {
        for region in REGIONS
            .into_iter()
            .filter(|region| !release.has_history || *region == turn)
        {
            check_tree(cluster, &cluster.mount(region), "expected.txt", when);
        }
    };
    let mut cluster = Cluster::up_in(Options::default(), folder);
    check(&cluster, "opened", "eu");
    assert_eq!(members(&cluster), release.members, "the program adds no learners");
    check_promises(&cluster, release);
    let changed = cluster.path("us", "us");
    fs::write(changed.join("new"), "new").unwrap();
    assert_eq!(
        fs::read_to_string(cluster.seen("ap", &changed.join("new"))).unwrap(),
        "new"
    );
    fs::remove_file(changed.join("new")).unwrap();
    for region in ["eu", "ap"] {
        cluster.sync("us", region);
    }
    upgrade(&cluster, release);
    check_promises(&cluster, release);
    for region in REGIONS {
        // What came and went has left its trace in the folder's time.
        let trace = expected
            .iter()
            .find(|line| line.starts_with(format!("{region}\t").as_bytes()))
            .unwrap();
        let ns: u64 = String::from_utf8_lossy(trace)
            .split('\t')
            .nth(4)
            .unwrap()
            .parse()
            .unwrap();
        let times = fs::FileTimes::new().set_modified(UNIX_EPOCH + Duration::from_nanos(ns));
        fs::File::open(cluster.path("us", region))
            .unwrap()
            .set_times(times)
            .unwrap();
    }
    cluster.stop();
    cluster.start();
    check(&cluster, "upgraded and started again", "us");
    if release.has_history {
        check_snapshot_and_encryption(&cluster, "upgraded and started again");
    }
}

/// The buckets and the key file alone give the same volume.
fn backup_restores(release: &Release, state: &str) {
    let folder = unpack(&format!("{}-{state}", release.commit));
    fs::remove_dir_all(folder.join("data/nodes")).unwrap();
    let mut restore = Command::new(binary());
    restore
        .args(["backup", "restore", "--yes", "--config"])
        .arg(folder.join("data/cluster.toml"));
    run_ok(restore, HANG);
    let cluster = Cluster::up_in(Options::default(), folder);
    check_tree(&cluster, &cluster.mount("us"), "expected.txt", "restored");
    check_snapshot_and_encryption(&cluster, "restored");
    check_promises(&cluster, release);
}

#[test]
fn stopped_volume_of_the_first_release_opens_and_upgrades() {
    volume_opens(&FIRST, "stopped");
}

#[test]
fn killed_volume_of_the_first_release_opens_and_upgrades() {
    volume_opens(&FIRST, "killed");
}

#[test]
fn stopped_volume_of_the_second_release_opens_and_upgrades() {
    volume_opens(&SECOND, "stopped");
}

#[test]
fn killed_volume_of_the_second_release_opens_and_upgrades() {
    volume_opens(&SECOND, "killed");
}

#[test]
fn stopped_volume_of_the_third_release_opens_and_upgrades() {
    volume_opens(&THIRD, "stopped");
}

/// One test, because both clusters need the same ports.
#[test]
fn killed_volume_of_the_third_release_opens_and_restores() {
    volume_opens(&THIRD, "killed");
    backup_restores(&THIRD, "killed");
}

#[test]
fn stopped_volume_of_the_fourth_release_opens_and_upgrades() {
    volume_opens(&FOURTH, "stopped");
}

#[test]
fn killed_volume_of_the_fourth_release_opens_and_restores() {
    volume_opens(&FOURTH, "killed");
    backup_restores(&FOURTH, "killed");
}

/// One test, because both clusters need the same ports.
#[test]
fn stopped_volume_of_the_fifth_release_upgrades_also_without_a_node() {
    volume_opens(&FIFTH, "stopped");
    upgrades::missing_node_is_named_and_can_be_passed_over("9f7c643c-stopped");
}

#[test]
fn killed_volume_of_the_fifth_release_opens_and_restores() {
    volume_opens(&FIFTH, "killed");
    backup_restores(&FIFTH, "killed");
}

/// One test, because both clusters need the same ports.
#[test]
fn stopped_volume_of_the_sixth_release_upgrades_also_past_an_older_client() {
    volume_opens(&SIXTH, "stopped");
    upgrades::older_client_holds_up_the_finish_and_is_refused_afterwards("bb2cc854-stopped");
}

#[test]
fn killed_volume_of_the_sixth_release_opens_and_restores() {
    volume_opens(&SIXTH, "killed");
    backup_restores(&SIXTH, "killed");
}
