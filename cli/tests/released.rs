//! What released versions have stored, and what was written for them, works on. `released/` has it, as those versions
//! left it.
#![allow(clippy::unwrap_used, missing_docs)]

mod common;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use common::cluster::{Cluster, Options, REGIONS};
use serde_json::Value;

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released");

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
    let regular: Vec<&PathBuf> = paths.iter().filter(|path| path.symlink_metadata().unwrap().is_file()).collect();
    let mut sums = BTreeMap::new();
    for some in regular.chunks(500) {
        let said = Command::new("sha256sum").arg("--zero").arg("--").args(some).output().unwrap();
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
    let mut names: Vec<&[u8]> = names[..len].split(|byte| *byte == 0).filter(|name| !name.is_empty()).collect();
    names.sort_unstable();
    for name in names {
        let mut value = [0; 4096];
        let len = rustix::fs::lgetxattr(path, name, &mut value[..]).unwrap();
        let hex: String = value[..len].iter().map(|byte| format!("{byte:02x}")).collect();
        line.extend([b"\t", name, b"=", hex.as_bytes()].concat());
    }
    line
}

/// The volume opens whole on every mount, takes something new, can be upgraded, and is the same after another start.
fn volume_opens(archive: &str) {
    let folder = tempfile::Builder::new().prefix("gfs").tempdir().unwrap().keep();
    let unpacked =
        Command::new("tar").arg("-C").arg(&folder).arg("-xJf").arg(Path::new(RELEASED).join(archive)).status();
    assert!(unpacked.unwrap().success());
    let expected = sorted(&fs::read(folder.join("expected.txt")).unwrap());
    let check = |cluster: &Cluster, when: &str| {
        for region in REGIONS {
            let found = listing(&cluster.mount(region));
            let differs = expected.iter().zip(&found).find(|(expected, found)| expected != found);
            let differs = differs.map(|(expected, found)| [expected, found].map(|line| String::from_utf8_lossy(line)));
            assert!(found == expected, "{when}, {region}: {differs:?}");
        }
    };
    let mut cluster = Cluster::up_in(Options::default(), folder);
    check(&cluster, "opened");
    let level = |cluster: &Cluster| cluster.status()["nodes"][0]["status"]["groups"][0]["level"].as_u64().unwrap();
    assert_eq!(level(&cluster), 1, "the program alone changes nothing: the old one could still go on");
    assert_eq!(cluster.status()["groups"][1]["members"].as_array().unwrap().len(), 1, "nor does it add learners");
    let changed = cluster.path("us", "us");
    fs::write(changed.join("new"), "new").unwrap();
    assert_eq!(fs::read_to_string(cluster.seen("ap", &changed.join("new"))).unwrap(), "new");
    fs::remove_file(changed.join("new")).unwrap();
    for region in ["eu", "ap"] {
        cluster.sync("us", region);
    }
    let told: Value = serde_json::from_str(&cluster.globalfs_ok(&["upgrade", "status", "--json"])).unwrap();
    assert_eq!((&told["finished"], &told["can_finish"]), (&Value::Bool(false), &Value::Bool(true)), "{told}");
    cluster.globalfs_ok(&["upgrade", "finish"]);
    assert!(level(&cluster) > 1);
    cluster.globalfs_ok(&["upgrade", "finish"]);
    for region in REGIONS {
        // What came and went has left its trace in the folder's time.
        let trace = expected.iter().find(|line| line.starts_with(format!("{region}\t").as_bytes())).unwrap();
        let ns: u64 = String::from_utf8_lossy(trace).split('\t').nth(4).unwrap().parse().unwrap();
        let times = fs::FileTimes::new().set_modified(UNIX_EPOCH + Duration::from_nanos(ns));
        fs::File::open(cluster.path("us", region)).unwrap().set_times(times).unwrap();
    }
    cluster.stop();
    cluster.start();
    check(&cluster, "upgraded and started again");
}

#[test]
fn volume_that_was_stopped_opens_whole_and_can_be_upgraded() {
    volume_opens("9ab002d-stopped.tar.xz");
}

#[test]
fn volume_whose_processes_were_killed_opens_whole_and_can_be_upgraded() {
    volume_opens("9ab002d-killed.tar.xz");
}

fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "list",
        Value::Object(_) => "object",
    }
}

/// All that there is at a path such as `groups[].members[].role`; `*` stands for any key.
fn at<'a>(value: &'a Value, path: &str) -> Vec<&'a Value> {
    path.split('.').fold(vec![value], |found, part| {
        let name = part.trim_end_matches("[]");
        let children = found.into_iter().flat_map(|value| match (value, name) {
            (Value::Object(fields), "*") => fields.values().collect::<Vec<_>>(),
            (value, name) => value.get(name).into_iter().collect(),
        });
        match part.ends_with("[]") {
            true => children.flat_map(|list| list.as_array().map(Vec::as_slice).unwrap_or_default()).collect(),
            false => children.collect(),
        }
    })
}

/// Scripts read these.
#[test]
fn released_fields_and_metrics_are_still_told() {
    let mut cluster = Cluster::up(Options::default().no_follow());
    fs::write(cluster.path("us", "us/file"), vec![7; 100_000]).unwrap();
    let (us, bench) = (cluster.path("us", "us"), ["--time", "0.2s", "--count", "20", "--size", "1MiB", "--quiet"]);
    let us = us.to_str().unwrap();
    let mut said: BTreeMap<String, Value> = BTreeMap::new();
    let mut ask = |cluster: &Cluster, name: &str, arguments: &[&str]| {
        let output = cluster.globalfs_ok(&[&name.split(' ').collect::<Vec<_>>(), arguments, &["--json"]].concat());
        said.insert(name.to_owned(), serde_json::from_str(&output).unwrap());
    };
    for command in ["status", "group list", "place list", "version", "wan show", "fsck --online"] {
        ask(&cluster, command, &[]);
    }
    ask(&cluster, "explain", &[us]);
    ask(&cluster, "bench fs", &[&[us], &bench[..]].concat());
    ask(&cluster, "place set", &["/us", "--group", "us"]);
    ask(&cluster, "group add-learner", &["eu", "us-1"]);
    let new = cluster.folder().join("new");
    ask(&cluster, "init", &[new.to_str().unwrap(), "--regions", "us,eu"]);
    let metrics = cluster.globalfs_ok(&["status", "--metrics"]);
    cluster.stop();
    ask(&cluster, "fsck", &[]);
    ask(&cluster, "node add", &["us-9", "--region", "us", "--address", "127.0.0.1:29999"]);

    for line in fs::read_to_string(Path::new(RELEASED).join("output.txt")).unwrap().lines() {
        let [command, name, kinds] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line:?}") };
        if command == "status --metrics" {
            assert!(metrics.contains(&format!("# TYPE {name} ")), "{name} is not told any more");
            let samples = metrics.lines().filter(|line| line.starts_with(&format!("{name}{{")));
            let labelled = |sample: &str| kinds.split(',').all(|label| sample.contains(&format!("{label}=\"")));
            assert!(
                samples.clone().all(labelled) && (kinds.is_empty() || samples.count() > 0),
                "{name} has other labels"
            );
            continue;
        }
        let found = at(&said[command], name);
        assert!(!found.is_empty(), "`globalfs {command} --json` has no {name} any more");
        // What was null may have been anything.
        let is_same = |found: &&Value| kinds.contains("null") || found.is_null() || kinds.contains(kind(found));
        assert!(found.iter().all(is_same), "`globalfs {command} --json`: {name} was {kinds}, is {found:?}");
    }
}
