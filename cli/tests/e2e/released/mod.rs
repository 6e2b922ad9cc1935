//! What releases have stored, and what was written for them, works on. `cli/tests/released/` has it as they left it;
//! `docs/internals/releasing.md` says how a release gets there.

mod credentials;
mod enrolment;
mod library;
mod machines;
mod output;
mod reload;
mod upgrades;
mod volumes;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};

use serde_json::Value;
use test_tier::HANG;

use crate::common::cluster::{Cluster, Options, binary, eventually, run, run_ok};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released");

fn new_folder() -> PathBuf {
    tempfile::Builder::new().prefix("gfs").tempdir().unwrap().keep()
}

/// A new folder with the files of an archive, for [`Cluster::up_in`].
fn unpack(name: &str) -> PathBuf {
    let (folder, mut tar) = (new_folder(), Command::new("tar"));
    tar.arg("-C")
        .arg(&folder)
        .arg("-xJf")
        .arg(Path::new(RELEASED).join(format!("{name}.tar.xz")));
    run_ok(tar, HANG);
    folder
}

/// Starts a cluster of one region that `globalfs init` has configured, without the emulated network that tests ask for.
fn start_initialised(folder: PathBuf) -> Cluster {
    let config = folder.join("data/cluster.toml");
    fs::write(
        &config,
        fs::read_to_string(&config).unwrap() + "[wan]\nfile = \"net.wan\"\n",
    )
    .unwrap();
    Cluster::up_in(Options::default().regions(&["us"]), folder)
}

/// Whether a slow node can be the reason for this exit code: unavailable, problems found, partly done or timed out.
fn is_passing(status: ExitStatus) -> bool {
    matches!(status.code(), Some(4 | 5 | 6 | 8))
}

/// The output of a command that is safe to repeat, once it has succeeded.
fn answer(command: impl Fn() -> Command) -> String {
    let what = format!("{:?}", command());
    eventually(&what, || {
        let output = run(command(), HANG);
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        if output.status.success() {
            return Some(said);
        }

        eprintln!(
            "{what}: {}\n{said}\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        assert!(is_passing(output.status), "{what} has failed");
        None
    })
}

/// The same as JSON, for a command of this cluster.
fn json(cluster: &Cluster, line: &str) -> Value {
    let arguments: Vec<&str> = line.split(' ').chain(["--json"]).collect();
    serde_json::from_str(&answer(|| cluster.command(&arguments))).unwrap()
}

/// Joins with the file `token` in the cluster's folder.
fn join(cluster: &Cluster) -> Output {
    let mut join = Command::new(binary());
    join.args(["join", "--json", "--name", "newcomer", "--deadline=3m", "--dir"]);
    join.arg(cluster.folder().join("newcomer"));
    join.stdin(fs::File::open(cluster.folder().join("token")).unwrap());
    run(join, HANG)
}

/// The details that a service has printed when it became ready.
fn ready_line(cluster: &Cluster, service: &str) -> Value {
    let line = fs::read_to_string(cluster.folder().join(format!("{service}.out"))).unwrap();
    serde_json::from_str(line.strip_prefix("ready ").unwrap()).unwrap()
}

/// The headers and body with which the service `gateway` answers. The key is one of the folder's `gateway.keys`.
fn s3(cluster: &Cluster, key: &str, path: &str, options: &[&str]) -> String {
    let keys: toml::Table = fs::read_to_string(cluster.folder().join("gateway.keys"))
        .unwrap()
        .parse()
        .unwrap();
    let key = keys["key"]
        .as_array()
        .unwrap()
        .iter()
        .find(|one| one["name"].as_str() == Some(key))
        .unwrap();
    let user = ["access_key", "secret_key"]
        .map(|half| key[half].as_str().unwrap())
        .join(":");
    let mut curl = Command::new("curl");
    curl.args([
        "--silent",
        "--include",
        "--noproxy",
        "*",
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
        "--user",
        &user,
    ]);
    curl.args(["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"])
        .args(options);
    curl.arg(format!(
        "{}/{path}",
        ready_line(cluster, "gateway")["endpoint"].as_str().unwrap()
    ));
    run_ok(curl, HANG)
}
