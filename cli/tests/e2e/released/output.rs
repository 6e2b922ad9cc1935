//! The `--json` fields and the metrics of all releases. With `GLOBALFS_RECORD` set to a directory, the test also saves
//! there what each command has printed, for `released/record.py`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use test_tier::HANG;

use super::machines::Machines;
use super::{answer, join, new_folder, ready_line, s3};
use crate::common::cloud::Cloud;
use crate::common::cluster::{Cluster, Options, Service, binary, eventually, run_ok, succeeded};

/// What a recording gives background work, whose results it does not know yet.
const SETTLING: Duration = Duration::from_secs(10);

/// These give nodes only moments to answer, or measure for a moment. They are safe to repeat.
const REPEATABLE: [&str; 21] = [
    "backup restore",
    "backup status",
    "backup verify",
    "bench fs",
    "bench multicast",
    "cache list",
    "data status",
    "doctor",
    "explain",
    "fsck --online",
    "group list",
    "group move --dry-run",
    "history status",
    "identity list",
    "info",
    "place advise",
    "place set --dry-run",
    "region list",
    "top",
    "upgrade finish",
    "upgrade status",
];

fn recording() -> Option<PathBuf> {
    std::env::var_os("GLOBALFS_RECORD").map(PathBuf::from)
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
            true => children
                .flat_map(|list| list.as_array().map(Vec::as_slice).unwrap_or_default())
                .collect(),
            false => children.collect(),
        }
    })
}

/// The lines of `output.txt` that have not been checked yet. By command, they are the paths of its JSON fields with
/// their types, or the names of its metrics with their labels.
struct Recorded(BTreeMap<String, Vec<(&'static str, &'static str)>>);

impl Recorded {
    fn load() -> Recorded {
        let mut commands: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for line in include_str!("../../released/output.txt").lines() {
            let [command, name, kinds] = line.split('\t').collect::<Vec<_>>()[..] else {
                panic!("{line:?}")
            };
            commands.entry(command.to_owned()).or_default().push((name, kinds));
        }
        Recorded(commands)
    }

    /// Checks the output of a command that runs once.
    fn check(&mut self, command: &str, output: &str) {
        if let Some(folder) = recording() {
            fs::create_dir_all(&folder).unwrap();
            fs::write(folder.join(command), output).unwrap();
            self.0.entry(command.to_owned()).or_default();
        }
        let differences = self.differences(command, output);
        assert!(
            differences.is_empty(),
            "`globalfs {command}`: {differences:#?}\n{output}"
        );
        self.0.remove(command);
    }

    /// Checks a report, parts of which appear only after the first round of some background work.
    fn check_report(&mut self, command: &str, report: impl Fn() -> String) {
        if recording().is_some() {
            std::thread::sleep(SETTLING);
        }
        self.check_repeated(command, report);
    }

    /// Checks an output from which a slow node may be missing at first.
    fn check_repeated(&mut self, command: &str, report: impl Fn() -> String) {
        if recording().is_some() {
            self.0.entry(command.to_owned()).or_default();
        }
        let (started, mut output) = (Instant::now(), report());
        while !self.differences(command, &output).is_empty() && started.elapsed() < HANG {
            std::thread::sleep(Duration::from_millis(200));
            output = report();
        }
        self.check(command, &output);
    }

    /// Runs and checks a command with `--json`; `@` in its arguments is the cluster's folder.
    fn run(&mut self, cluster: &Cluster, command: &str, arguments: &str) {
        let line = format!("{command} {arguments} --json").replace('@', cluster.folder().to_str().unwrap());
        let words: Vec<&str> = line.split_whitespace().collect();
        match REPEATABLE.contains(&command) {
            true => self.check_repeated(command, || answer(|| cluster.command(&words))),
            false => self.check(command, &run_ok(cluster.command(&words), HANG)),
        }
    }

    fn differences(&self, command: &str, output: &str) -> Vec<String> {
        let recorded = self.0[command].iter();
        if command.ends_with("--metrics") {
            return recorded
                .filter_map(|(name, labels)| metric_difference(output, name, labels))
                .collect();
        }
        let document = serde_json::from_str(output).unwrap_or_else(|error| panic!("{command}: {error}: {output}"));
        recorded
            .filter_map(|(path, kinds)| field_difference(&document, path, kinds))
            .collect()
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
    let samples: Vec<_> = metrics
        .lines()
        .filter(|line| series.iter().any(|start| line.starts_with(start)))
        .collect();
    let is_labelled = |sample: &&str| labels.split(',').all(|label| sample.contains(&format!("{label}=\"")));
    let is_same = labels.is_empty() || (!samples.is_empty() && samples.iter().all(is_labelled));
    (!is_same).then(|| format!("{name} had the labels {labels}, and has the samples {samples:?}"))
}

fn free_tcp_address() -> String {
    TcpListener::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string()
}

fn free_udp_address() -> String {
    UdpSocket::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .to_string()
}

fn scrape(address: &str) -> String {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--noproxy", "*", &format!("http://{address}/metrics")]);
    run_ok(curl, HANG)
}

/// Scripts read these.
#[test]
fn released_fields_and_metrics_are_still_told() {
    let mut options = Options::default().no_follow();
    options.extra.push("--json".into());
    let (mut cluster, mut recorded) = (Cluster::up(options), Recorded::load());
    recorded.check(
        "up",
        &fs::read_to_string(cluster.folder().join("up.stdout.log")).unwrap(),
    );
    // `purge` refuses to wait for a day of history. Later it would also wait for the deletion of blobs.
    cluster.switch_history_off();
    recorded.run(&cluster, "purge", "");
    check_commands_on_files(&cluster, &mut recorded);
    check_administration(&cluster, &mut recorded);
    check_placement(&cluster, &mut recorded);
    check_imports(&cluster, &mut recorded);
    cluster.stop();
    recorded.run(&cluster, "fsck", "");
    check_enrolment(&mut recorded);
    assert!(
        recorded.0.is_empty(),
        "recorded, but never run: {:?}",
        recorded.0.keys()
    );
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
        (
            "bench multicast",
            "--groups 2 --destinations 2 --time 0.2s --warm-up 0.1s --runs 1 --dir @",
        ),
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
    recorded.check_repeated("region risk", || {
        eventually("the risk of a file that has no copy yet", || {
            let risk = cluster.globalfs(&["region", "risk", "us", "--json"]);
            (risk.status.code() == Some(5)).then(|| String::from_utf8_lossy(&risk.stdout).into_owned())
        })
    });
    for (command, arguments) in [
        ("region follow", "ap"),
        ("data set", "/ --regions us,eu"),
        ("data status", "--wait"),
        ("data list", ""),
        ("data scrub", "eu"),
        ("data trim", "ap"),
        ("fsck --online", ""),
        ("doctor", ""),
    ] {
        recorded.run(cluster, command, arguments);
    }
    check_history(cluster, recorded);
    check_access(cluster, recorded);
    recorded.check_report("status", || cluster.status().to_string());
    recorded.check_report("status --metrics", || {
        answer(|| cluster.command(&["status", "--metrics"]))
    });
    recorded.check_report("mount --metrics", || scrape(&metrics));
    for (command, arguments) in [
        ("reload", "@/second-us"),
        ("tenant revoke", "acme --all"),
        ("tenant delete", "acme"),
        ("subvolume delete", "/us/team --recursive"),
        ("backup off", "/ --yes"),
        ("snapshot delete", "/ v1"),
        ("history off", "/"),
    ] {
        recorded.run(cluster, command, arguments);
    }
    cluster.globalfs_ok(&["umount", mount.to_str().unwrap()]);
}

fn check_history(cluster: &Cluster, recorded: &mut Recorded) {
    let directory = cluster.path("us", "us/app");
    fs::create_dir(&directory).unwrap();
    for name in ["removed", "old"] {
        fs::write(directory.join(name), name).unwrap();
    }
    recorded.run(cluster, "history on", "/");
    recorded.run(cluster, "snapshot create", "@/mnt/us v1 --expires 1d");
    let feed = watched(cluster, "/us/app", || {
        fs::rename(directory.join("old"), directory.join("new")).unwrap()
    });
    recorded.check("watch", &json!({ "lines": feed }).to_string());
    fs::remove_file(directory.join("removed")).unwrap();
    for (command, arguments) in [
        ("backup on", "/ --key-saved"),
        ("snapshot list", "/"),
        ("snapshot diff", "@/mnt/us/us/app v1"),
        ("snapshot schedule", "/ --off"),
        ("trash list", "@/mnt/us/us/app"),
        ("restore", "@/mnt/us/us/app/removed --from v1"),
        ("clone", "/us/app /us/clone --from v1"),
        ("history status", "/"),
        ("backup status", "/"),
        ("backup verify", ""),
        ("backup restore", ""),
        ("clock get", "@/mnt/us"),
        ("compact", "/us/app"),
        ("copy", "--region us globalfs://us/app @/copied"),
    ] {
        recorded.run(cluster, command, arguments);
    }
}

/// What `globalfs watch` prints, up to the end of the batch that has a rename.
fn watched(cluster: &Cluster, path: &str, rename: impl FnOnce()) -> Vec<Value> {
    let mut watch = Command::new(binary());
    watch
        .args(["watch", path, "--json-lines", "--config"])
        .arg(cluster.data().join("cluster.toml"));
    let mut watch = watch.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut messages = BufReader::new(watch.stderr.take().unwrap()).lines();
    assert_eq!(messages.next().unwrap().unwrap(), format!("watching {path}"));
    rename();
    let mut lines: Vec<Value> = Vec::new();
    for line in BufReader::new(watch.stdout.take().unwrap()).lines() {
        lines.push(serde_json::from_str(&line.unwrap()).unwrap());
        if lines.iter().any(|line| line["change"] == "renamed") && lines[lines.len() - 1]["change"] == "batch" {
            break;
        }
    }
    watch.kill().unwrap();
    watch.wait().unwrap();
    lines
}

fn check_access(cluster: &Cluster, recorded: &mut Recorded) {
    for (command, arguments) in [
        (
            "subvolume create",
            "/us/team --bytes 1GiB --inodes 1000 --encrypt --key-saved",
        ),
        ("subvolume rekey", "/us/team"),
        ("quota set", "/us/team --bytes 2GiB"),
        ("quota repair", "/us/team"),
        ("subvolume list", "/"),
        ("key add", ""),
        ("key activate", "--key-saved"),
        ("tenant create", "acme --write /us/team --owner 7:8"),
        ("tenant set", "acme --sessions 10"),
        ("tenant token", "acme"),
    ] {
        recorded.run(cluster, command, arguments);
    }
    fs::write(
        cluster.folder().join("token"),
        cluster.globalfs_ok(&["tenant", "token", "acme"]),
    )
    .unwrap();
    recorded.check("join", &succeeded(&["join"], &join(cluster)));
    recorded.run(cluster, "tenant list", "");

    recorded.run(cluster, "gateway key add", "ci --keys @/gateway.keys --buckets app");
    recorded.run(cluster, "gateway key list", "--keys @/gateway.keys");
    let keys = cluster.folder().join("gateway.keys");
    let options = [
        "--region=us",
        "--bucket=app=/us/app",
        "--listen=0",
        "--metrics=0",
        "--keys",
        keys.to_str().unwrap(),
    ];
    let _gateway = Service::start(cluster, "gateway", &[&["gateway"], &options[..]].concat());
    let ready = ready_line(cluster, "gateway");
    recorded.check("gateway", &ready.to_string());
    s3(cluster, "ci", "app/new", &[]);
    let metrics = ready["metrics"]
        .as_str()
        .unwrap()
        .trim_start_matches("http://")
        .trim_end_matches("/metrics");
    recorded.check_repeated("gateway --metrics", || scrape(metrics));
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
        ("region set --cloud", "aws sa"),
        ("region set --follow", "true sa"),
        ("region failover", "sa --yes --list @/lost.json"),
        ("region return", "sa --yes"),
        ("region remove", "sa"),
    ] {
        recorded.run(cluster, command, arguments);
    }

    recorded.run(
        cluster,
        "cache add",
        &format!("us-c1 --region us --address {}", free_udp_address()),
    );
    let cache = Service::start(cluster, "us-c1", &["cache", "--name", "us-c1"]);
    recorded.run(cluster, "cache list", "");
    recorded.run(cluster, "cache remove", "us-c1");
    drop(cache);

    recorded.run(
        cluster,
        "node add",
        &format!("us-9 --region us --address {}", free_udp_address()),
    );
    recorded.run(cluster, "node set", &format!("us-9 --address {}", free_udp_address()));
    let metrics = free_tcp_address();
    let _node = Service::start(
        cluster,
        "us-9",
        &["node", "--name", "us-9", "--initialise", "--metrics", &metrics],
    );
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

fn check_placement(cluster: &Cluster, recorded: &mut Recorded) {
    for name in ["us/work", "vital"] {
        fs::create_dir(cluster.path("us", name)).unwrap();
    }
    for (command, arguments) in [
        ("place auto", "/us/work --regions us,ap"),
        ("place advise", ""),
        ("place set --dry-run", "/vital --group ap"),
        ("place set --survive", "us,eu,ap /vital"),
        ("group move --dry-run", "ap --to eu"),
        ("group move", "ap --to eu --yes"),
    ] {
        recorded.run(cluster, command, arguments);
    }
}

fn check_imports(cluster: &Cluster, recorded: &mut Recorded) {
    let lake = Cloud::start(cluster.folder(), "lake");
    fs::create_dir(lake.folder.join("set")).unwrap();
    // This server lists no ETags, without which only empty objects can be imported.
    fs::write(lake.folder.join("set/object"), "").unwrap();
    let endpoint = cluster::config::bucket_option(&lake.table).unwrap().endpoint.unwrap();

    let access = format!("--endpoint {endpoint} --keys @/lake.keys --bucket-region us-east-1");
    let import = format!("s3://data/set /us/imported --name lake --region us {access}");
    recorded.run(cluster, "import", &import);
    recorded.run(cluster, "source list", "");
    recorded.run(cluster, "source adopt", "lake");
    recorded.run(cluster, "source remove", "lake");
}

/// The commands that need a cluster of `globalfs setup`.
fn check_enrolment(recorded: &mut Recorded) {
    let mut machines = Machines::in_folder(new_folder());
    let cloud = Cloud::start(&machines.folder, "cloud");
    let setup = [
        "setup",
        "--json",
        "--region=us",
        "--bucket",
        &cloud.table,
        "--address",
        &free_udp_address(),
    ];
    recorded.check("setup", &machines.start("first", &setup, None));
    // Later it would name the client, which does not run.
    recorded.check(
        "region set --keys",
        &machines.ask("first", "region set us --keys cloud.keys --json"),
    );

    for kind in ["server", "client"] {
        let issued = machines.ask("first", &format!("token {kind} --json"));
        recorded.check(&format!("token {kind}"), &issued);

        let issued: Value = serde_json::from_str(&issued).unwrap();
        fs::write(
            machines.folder.join(format!("{kind}.token")),
            issued["token"].as_str().unwrap(),
        )
        .unwrap();
    }

    let server = ["join", "--json", "--address", &free_udp_address()];
    recorded.check(
        "join (server)",
        &machines.start("second", &server, Some("server.token")),
    );
    let client = answer(|| {
        let mut join = machines.command(Some("client.token"));
        join.args(["join", "--json", "--name=app", "--dir=app"]);
        join
    });
    recorded.check("join (client)", &client);

    let listed: Value = serde_json::from_str(&machines.ask("first", "token list --json")).unwrap();
    fs::copy(machines.folder.join("first/recovery"), machines.folder.join("recovery")).unwrap();
    for (command, arguments) in [
        ("token list", ""),
        ("token revoke", listed["tokens"][0]["id"].as_str().unwrap()),
        ("group auto", "us"),
        ("backup verify --recovery", "recovery"),
    ] {
        recorded.check_repeated(command, || {
            machines.ask("first", &format!("{command} {arguments} --json"))
        });
    }
}
