//! Metrics, traces, the commands that show what happens, and the package.

use std::fs;
use std::io::Read;
use std::net::TcpListener;
use std::os::unix::net::UnixDatagram;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use test_tier::HANG;

use super::{curl, free_port};
use crate::common::cluster::{Cluster, Options, Part, Service, TEST_LIMIT, binary, eventually, run_ok};
use crate::common::files::{as_user, text};

fn value(metrics: &str, series: &str) -> f64 {
    let found = metrics
        .lines()
        .find_map(|line| line.strip_prefix(&format!("globalfs_{series} "))?.parse().ok());
    found.unwrap_or_else(|| panic!("no {series} in {metrics}"))
}

fn json(cluster: &Cluster, arguments: &[&str]) -> Value {
    serde_json::from_str(&cluster.globalfs_ok(&[arguments, &["--json"]].concat())).unwrap()
}

#[test]
fn nodes_and_mounts_count_what_they_do_and_a_saved_log_says_for_whom() {
    let cluster = Cluster::up(Options::default());
    let (of_node, of_mount, log) = (free_port(), free_port(), cluster.folder().join("accesses"));
    cluster.kill_for_good(&["us-1"]);
    let _node = Service::start(&cluster, "us-1", &["node", "--name", "us-1", "--metrics", &of_node]);
    let mount = cluster.second_mount(
        "us",
        &["-o", &format!("metrics={of_mount},access_log={}", log.display())],
    );
    fs::create_dir(mount.join("us/dir")).unwrap();
    fs::write(mount.join("us/dir/a\u{1b}[2J"), vec![1; 300_000]).unwrap();
    assert!(
        !Command::new("cat")
            .arg(mount.join("us/none"))
            .stderr(Stdio::null())
            .status()
            .unwrap()
            .success()
    );

    let metrics = curl(&[&format!("http://localhost:{of_mount}/metrics")]);
    assert_eq!(value(&metrics, "mount_bytes_total{op=\"write\"}"), 300_000.0);
    assert_eq!(
        value(&metrics, "mount_bucket_written_bytes_total{region=\"us\"}"),
        300_000.0
    );
    assert_eq!(
        value(&metrics, "mount_operation_seconds_bucket{op=\"make\",le=\"+Inf\"}"),
        1.0
    );
    assert!(value(&metrics, "mount_rtt_seconds{node=\"us-1\",region=\"us\"}") > 0.0);
    let url = format!("http://localhost:{of_node}/metrics");
    assert!(value(&curl(&[&url]), "node_request_seconds_count{op=\"update\"}") >= 2.0);
    assert_eq!(value(&curl(&[&url]), "replica_is_primary{group=\"us\"}"), 1.0);
    for counter in ["copies_made_total", "copies_made_bytes_total"] {
        assert!(curl(&[&url]).contains(&format!("# TYPE globalfs_{counter} counter")));
    }
    let (served, dashboard) = (
        curl(&[&url]) + &metrics,
        include_str!("../../../../packaging/prometheus/dashboard.json"),
    );
    for name in dashboard
        .split(['(', '{', '"', ' ', ','])
        .filter(|word| word.starts_with("globalfs_"))
    {
        assert!(served.contains(name), "nothing serves the dashboard's {name}");
    }
    assert!(curl(&[&url, "--header", "Host: example.org"]).starts_with("HTTP/1.1 403"));
    assert!(curl(&[&url, "--data", "x"]).starts_with("HTTP/1.1 405"));

    eventually("the access log", || text(&log).contains("/us/none").then_some(()));
    let profile = json(
        &cluster,
        &[
            "profile",
            "--log",
            log.to_str().unwrap(),
            "--depth",
            "2",
            "--rows",
            "99",
        ],
    );
    let row = |table: &str, name: &str| {
        profile[table]
            .as_array()
            .unwrap()
            .iter()
            .find(|row| row["name"] == name)
            .unwrap()
    };
    assert!(
        row("paths", "/us/dir")["bytes"] == 300_000 && row("processes", "cat")["errors"] == 1,
        "{profile}"
    );
    let shown = cluster.globalfs_ok(&["profile", "--log", log.to_str().unwrap()]);
    assert!(
        shown.contains("/us/dir/a\\u{1b}[2J") && !shown.contains('\u{1b}'),
        "{shown}"
    );
    assert_eq!(
        cluster.globalfs(&["profile", "--log", "/etc/passwd"]).status.code(),
        Some(2)
    );
}

#[test]
fn top_and_profile_see_a_writer_info_finds_its_blobs_and_debug_takes_no_key() {
    let cluster = Cluster::up(Options::default());
    let (mount, file) = (cluster.mount("eu"), cluster.path("eu", "eu/busy"));
    // A stall can take up the whole second in which they look.
    eventually("top and profile to see the writer", || {
        let (top, profile) = std::thread::scope(|scope| {
            let top = scope.spawn(|| cluster.globalfs(&["top", "--count", "1", "--interval", "1s", "--json"]));
            let profile = scope.spawn(|| json(&cluster, &["profile", mount.to_str().unwrap(), "--for", "1s"]));
            while !top.is_finished() || !profile.is_finished() {
                fs::write(&file, vec![1; 10_000]).unwrap();
            }
            (top.join().unwrap(), profile.join().unwrap())
        });
        eprintln!("{top:?}\n{profile}");

        let is_done = top.status.success();
        let top: Value = serde_json::from_slice(&top.stdout).ok()?;
        let is_counted = top["groups"][2]["updates_per_second"].as_f64() > Some(1.0);
        let is_named =
            top["operations"][0]["point"] == mount.to_str().unwrap() && profile["paths"][0]["name"] == "/eu/busy";
        (is_done && is_counted && is_named && top["alarms"] == json!([])).then_some(())
    });

    let (is_allowed, _) = as_user(12345, "getfattr -n system.globalfs.accesses.0 \"$1\"", &mount);
    assert!(!is_allowed && as_user(12345, "getfattr -n system.globalfs.report \"$1\"", &mount).0);

    let info = json(&cluster, &["info", file.to_str().unwrap()]);
    assert!(
        info["group"] == "eu" && info["pieces"][0]["stored_in"] == json!(["eu"]),
        "{info}"
    );
    let object = cluster
        .data()
        .join("buckets/eu")
        .join(info["pieces"][0]["object"].as_str().unwrap());
    assert!(fs::read(object).unwrap() == fs::read(&file).unwrap());

    let (config, archive) = (
        cluster.data().join("cluster.toml"),
        cluster.folder().join("report.tar.gz"),
    );
    fs::write(&config, text(&config) + "# the old password: hunter2\n").unwrap();
    cluster.globalfs_ok(&["debug", "--output", archive.to_str().unwrap()]);
    let mut tar = Command::new("tar");
    tar.arg("-xzOf").arg(&archive);
    let all = run_ok(tar, HANG);
    assert!(
        ["digests_agree", "rtt_seconds", "became primary"]
            .iter()
            .all(|part| all.contains(part))
    );
    assert!(!all.contains("PRIVATE KEY") && !all.contains("hunter2"));
}

#[test]
fn a_mount_tells_systemd_that_it_lives_and_sends_traces_if_asked() {
    let cluster = Cluster::up(Options::default());
    let (point, socket) = (cluster.folder().join("traced"), cluster.folder().join("notify"));
    fs::create_dir(&point).unwrap();
    let (systemd, collector) = (
        UnixDatagram::bind(&socket).unwrap(),
        TcpListener::bind("127.0.0.1:0").unwrap(),
    );
    let mut command = Command::new("sh");
    command.args([
        "-c",
        "WATCHDOG_PID=$$ exec \"$@\"",
        "-",
        binary(),
        "mount",
        "--foreground",
        "--region=us",
        "--cache-size=0",
    ]);
    command
        .arg(&point)
        .env("GLOBALFS_CONFIG", cluster.data().join("cluster.toml"));
    command
        .env("NOTIFY_SOCKET", &socket)
        .env("WATCHDOG_USEC", "30000000")
        .env("OTEL_BSP_SCHEDULE_DELAY", "100");
    command
        .env(
            "OTEL_EXPORTER_OTLP_ENDPOINT",
            format!("http://{}", collector.local_addr().unwrap()),
        )
        .env("NO_PROXY", "127.0.0.1");
    let mut mount = command.stdout(Stdio::null()).spawn().unwrap();
    systemd.set_read_timeout(Some(HANG)).unwrap();
    for expected in ["READY=1\n", "WATCHDOG=1\n", "WATCHDOG=1\n"] {
        let mut message = [0; 64];
        let len = systemd.recv(&mut message).unwrap();
        assert_eq!(String::from_utf8_lossy(&message[..len]), expected);
    }

    let mut workers = cluster
        .processes()
        .into_iter()
        .filter(|process| process.part == Part::Worker("us".into()));
    let worker = workers.find(|process| process.mentions(&point)).unwrap();
    let instance = format!(
        "{}:{}",
        rustix::system::uname().nodename().to_string_lossy(),
        worker.pid
    );
    let parts = ["call", "host.name", "service.instance.id", &instance, "globalfs.region"];

    let mut stream = collector.accept().unwrap().0;
    stream.set_read_timeout(Some(HANG)).unwrap();
    let mut sent = String::new();
    while let Some(part) = parts.iter().find(|part| !sent.contains(**part)) {
        let mut bytes = [0; 4096];
        let len = stream.read(&mut bytes).unwrap_or(0);
        assert!(len > 0, "no {part} in {sent}");
        sent += &String::from_utf8_lossy(&bytes[..len]);
    }
    assert!(sent.starts_with("POST /v1/traces"), "{sent}");

    mount.kill().unwrap();
    mount.wait().unwrap();
}

#[test]
fn the_package_does_the_main_job_in_an_empty_debian_tree() {
    let (folder, scripts) = (
        tempfile::tempdir().unwrap(),
        concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/debian"),
    );
    let mut command = Command::new("sh");
    command
        .args(["-ec", "\"$0/try\" \"$(\"$0/build\" \"$1\" \"$2\")\"", scripts, binary()])
        .arg(folder.path());
    assert!(run_ok(command, TEST_LIMIT).contains("Purging configuration files for globalfs"));
}

#[test]
fn a_server_shows_the_status_with_its_nodes_certificate() {
    let cluster = Cluster::up(Options::default());
    let server = cluster.folder().join("server");
    fs::create_dir_all(server.join("tls")).unwrap();
    for name in [
        "cluster.toml",
        "net.wan",
        "tls/ca.crt",
        "tls/node.eu-1.crt",
        "tls/node.eu-1.key",
    ] {
        fs::copy(cluster.data().join(name), server.join(name)).unwrap();
    }
    let mut status = Command::new(binary());
    status.arg("status").arg("--config").arg(server.join("cluster.toml"));
    assert!(run_ok(status, HANG).contains("3/3"));
}

#[test]
fn mount_counts_the_bytes_from_other_regions_and_those_that_nobody_has_read() {
    let cluster = Cluster::up(Options::default().regions(&["us", "eu"]));
    for region in ["us", "eu"] {
        fs::write(cluster.path(region, format!("{region}/file")), vec![1; 2_000_000]).unwrap();
    }
    let port = free_port();
    let mount = cluster.second_mount("us", &["-o", &format!("metrics={port},consistency=close-to-open")]);
    let counts = || {
        let metrics = curl(&[&format!("http://localhost:{port}/metrics")]);
        ["mount_cross_region_bytes_total{}", "mount_unread_bytes{}"].map(|series| value(&metrics, series))
    };

    fs::read(mount.join("us/file")).unwrap();
    assert_eq!(counts(), [0.0, 0.0]);

    let mut far = fs::File::open(mount.join("eu/file")).unwrap();
    far.read_exact(&mut [0; 1000]).unwrap();
    let [fetched, unread] = counts();
    assert!(0.0 < unread && unread < fetched, "{unread} of {fetched}");

    std::io::copy(&mut far, &mut std::io::sink()).unwrap();
    assert_eq!(counts(), [2_000_000.0, 0.0]);
}
