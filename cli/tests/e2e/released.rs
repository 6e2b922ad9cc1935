//! What released versions have stored, and what was written for them, works on. `released/` has it, as those versions
//! left it: volumes by release, and the options, fields and metrics of all releases in one list each.

use std::collections::BTreeMap;
use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde_json::Value;

use crate::common::cluster::{Cluster, Options, REGIONS, Service, run_ok};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released");
const PATIENCE: Duration = Duration::from_secs(60);

/// A release, and how its `globalfs up` made a cluster.
struct Release {
    commit: &'static str,
    level: u64,
    /// The members of a region's group: its voter, and the other regions' learners if they follow.
    members: usize,
}

const FIRST: Release = Release { commit: "9ab002d", level: 1, members: 1 };
const SECOND: Release = Release { commit: "6f1e936", level: 4, members: 3 };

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
fn volume_opens(release: &Release, state: &str) {
    let archive = format!("{}-{state}.tar.xz", release.commit);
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
    assert_eq!(level(&cluster), release.level, "the program alone changes nothing: the old one could still go on");
    assert_eq!(
        cluster.status()["groups"][1]["members"].as_array().unwrap().len(),
        release.members,
        "nor does it add learners"
    );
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
    assert!(level(&cluster) > release.level);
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
    volume_opens(&FIRST, "stopped");
}

#[test]
fn volume_whose_processes_were_killed_opens_whole_and_can_be_upgraded() {
    volume_opens(&FIRST, "killed");
}

#[test]
fn stopped_volume_of_the_second_release_opens_whole_and_can_be_upgraded() {
    volume_opens(&SECOND, "stopped");
}

#[test]
fn killed_volume_of_the_second_release_opens_whole_and_can_be_upgraded() {
    volume_opens(&SECOND, "killed");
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

/// The lines of `output.txt` that have not been checked yet. By command, they are the paths of its JSON fields with
/// their types, or the names of its metrics with their labels.
struct Recorded(BTreeMap<&'static str, Vec<(&'static str, &'static str)>>);

impl Recorded {
    fn load() -> Recorded {
        let mut commands: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for line in include_str!("../released/output.txt").lines() {
            let [command, name, kinds] = line.split('\t').collect::<Vec<_>>()[..] else { panic!("{line:?}") };
            commands.entry(command).or_default().push((name, kinds));
        }
        Recorded(commands)
    }

    /// Checks the output of a command that runs once.
    fn check(&mut self, command: &str, output: &str) {
        let differences = self.differences(command, output);
        assert!(differences.is_empty(), "`globalfs {command}`: {differences:#?}\n{output}");
        self.0.remove(command);
    }

    /// Checks a report, parts of which appear only after the first round of some background work.
    fn check_report(&mut self, command: &str, report: impl Fn() -> String) {
        let (started, mut output) = (Instant::now(), report());
        while !self.differences(command, &output).is_empty() && started.elapsed() < PATIENCE {
            std::thread::sleep(Duration::from_millis(200));
            output = report();
        }
        self.check(command, &output);
    }

    /// Runs and checks a command with `--json`; `@` in its arguments is the cluster's folder.
    fn run(&mut self, cluster: &Cluster, command: &str, arguments: &str) {
        let line = format!("{command} {arguments} --json").replace('@', cluster.folder().to_str().unwrap());
        self.check(command, &cluster.globalfs_ok(&line.split_whitespace().collect::<Vec<_>>()));
    }

    fn differences(&self, command: &str, output: &str) -> Vec<String> {
        let recorded = self.0[command].iter();
        if command.ends_with("--metrics") {
            return recorded.filter_map(|(name, labels)| metric_difference(output, name, labels)).collect();
        }
        let document = serde_json::from_str(output).unwrap_or_else(|error| panic!("{command}: {error}: {output}"));
        recorded.filter_map(|(path, kinds)| field_difference(&document, path, kinds)).collect()
    }
}

fn field_difference(document: &Value, path: &str, kinds: &str) -> Option<String> {
    let found = at(document, path);
    if found.is_empty() {
        return Some(format!("{path} is missing"));
    }
    // What was null may have been anything.
    let is_same = |found: &&Value| kinds.contains("null") || found.is_null() || kinds.contains(kind(found));
    (!found.iter().all(is_same)).then(|| format!("{path} was {kinds}, and is {found:?}"))
}

fn metric_difference(metrics: &str, name: &str, labels: &str) -> Option<String> {
    if !metrics.contains(&format!("# TYPE {name} ")) {
        return Some(format!("{name} is missing"));
    }
    let series = [format!("{name}{{"), format!("{name}_count{{")];
    let samples: Vec<_> = metrics.lines().filter(|line| series.iter().any(|start| line.starts_with(start))).collect();
    let is_labelled = |sample: &&str| labels.split(',').all(|label| sample.contains(&format!("{label}=\"")));
    let is_same = labels.is_empty() || (!samples.is_empty() && samples.iter().all(is_labelled));
    (!is_same).then(|| format!("{name} had the labels {labels}, and has the samples {samples:?}"))
}

fn free_tcp_address() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

fn free_udp_address() -> String {
    UdpSocket::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

fn scrape(address: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--noproxy", "*", &format!("http://{address}/metrics")]);
    run_ok(curl, PATIENCE)
}

/// Scripts read these.
#[test]
fn released_fields_and_metrics_are_still_told() {
    let mut options = Options::default().no_follow().limit(600);
    options.extra.push("--json".into());
    let (mut cluster, mut recorded) = (Cluster::up(options), Recorded::load());
    recorded.check("up", &fs::read_to_string(cluster.folder().join("up.stdout.log")).unwrap());
    check_commands_on_files(&cluster, &mut recorded);
    check_administration(&cluster, &mut recorded);
    cluster.stop();
    recorded.run(&cluster, "fsck", "");
    assert!(recorded.0.is_empty(), "recorded, but never run: {:?}", recorded.0.keys());
}

fn check_commands_on_files(cluster: &Cluster, recorded: &mut Recorded) {
    let (metrics, folder) = (free_tcp_address(), cluster.folder().display());
    let options = format!("metrics={metrics},access_log={folder}/accesses,cache_dir={folder}/cache,cache_size=16MiB");
    let mount = cluster.second_mount("us", &["-o", &options]);
    fs::write(mount.join("us/file"), vec![7; 100_000]).unwrap();
    fs::read(mount.join("us/file")).unwrap();
    for (command, arguments) in [
        ("explain", "@/mnt/us/us"),
        ("bench fs", "@/mnt/us/us --time 0.2s --count 20 --size 1MiB --quiet"),
        ("bench multicast", "--groups 2 --destinations 2 --time 0.2s --warm-up 0.1s --runs 1 --dir @"),
        ("info", "@/second-us/us/file"),
        ("warmup", "@/second-us/us/file"),
        ("profile", "--log @/accesses"),
        ("top", "--count 1 --interval 1s"),
        ("debug", "--output @/report.tar.gz"),
        ("place set", "/us --group us"),
        ("place list", ""),
        ("group add-learner", "eu us-1"),
    ] {
        recorded.run(cluster, command, arguments);
    }
    let risk = cluster.globalfs(&["region", "risk", "us", "--json"]);
    assert_eq!(risk.status.code(), Some(5), "the file has no copy yet");
    recorded.check("region risk", &String::from_utf8_lossy(&risk.stdout));
    for (command, arguments) in [
        ("region follow", "ap"),
        ("data set", "/us --regions us,eu"),
        ("data status", "--wait"),
        ("data list", ""),
        ("data scrub", "eu"),
        ("data trim", "ap"),
        ("fsck --online", ""),
    ] {
        recorded.run(cluster, command, arguments);
    }
    recorded.check_report("status", || cluster.status().to_string());
    recorded.check_report("status --metrics", || cluster.globalfs_ok(&["status", "--metrics"]));
    recorded.check_report("mount --metrics", || scrape(&metrics));
    cluster.globalfs_ok(&["umount", mount.to_str().unwrap()]);
}

fn check_administration(cluster: &Cluster, recorded: &mut Recorded) {
    for (command, arguments) in [
        ("version", ""),
        ("wan show", ""),
        ("group list", ""),
        ("upgrade status", ""),
        ("upgrade finish", ""),
        ("init", "@/new --regions us,eu"),
        ("identity issue", "laptop"),
        ("identity renew", "client.laptop"),
        ("identity revoke", "client.laptop --replaced"),
        ("identity list", ""),
        ("region list", ""),
        ("region add", "sa --bucket-of us"),
        ("region set", "sa --access write"),
        ("region failover", "sa --yes --list @/lost.json"),
        ("region return", "sa --yes"),
    ] {
        recorded.run(cluster, command, arguments);
    }

    recorded.run(cluster, "cache add", &format!("us-c1 --region us --address {}", free_udp_address()));
    let cache = Service::start(cluster, "us-c1", &["cache", "--name", "us-c1"]);
    recorded.run(cluster, "cache list", "");
    recorded.run(cluster, "cache remove", "us-c1");
    drop(cache);

    recorded.run(cluster, "node add", &format!("us-9 --region us --address {}", free_udp_address()));
    let metrics = free_tcp_address();
    let _node = Service::start(cluster, "us-9", &["node", "--name", "us-9", "--initialise", "--metrics", &metrics]);
    recorded.run(cluster, "group create", "extra --on us-9");
    recorded.check_report("node --metrics", || scrape(&metrics));
    for (command, arguments) in [
        ("group add-voter", "extra us-1"),
        ("group replace", "extra us-1 eu-1"),
        ("group remove-voter", "extra eu-1"),
        ("group promote", "eu us-1"),
        ("group remove-learner", "us ap-1"),
        ("node drain", "us-9 --to us-1"),
        ("node remove", "us-9"),
        ("group delete", "extra"),
    ] {
        recorded.run(cluster, command, arguments);
    }
}
