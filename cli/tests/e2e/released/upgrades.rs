//! Upgrades that something holds up: a client of the previous release, or a node that is missing.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};

use fs_client::connect::{self, ClientOptions};
use fs_client::{Client, ConnectOptions, Errno, GroupId};
use metadata::wire::protocol::OUTDATED;
use metadata::wire::read::ReadOp;
use net::{Endpoint, EndpointConfig};
use serde_json::Value;
use test_tier::HANG;
use tokio::runtime::Runtime;

use super::{answer, json, unpack};
use crate::common::cluster::{Cluster, Options, binary, eventually, run};

const UNAVAILABLE: i32 = 4;
const INCOMPLETE: i32 = 6;
const CONFLICT: i32 = 9;

const OLDER_LABEL: &str = "a library of the previous release";

fn all_that_was_said(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

/// A client that offers only the previous release's dialect, by which nodes tell the releases apart.
fn older_client(cluster: &Cluster, runtime: &Runtime) -> Client {
    let file = cluster::config::Cluster::load(&cluster.data().join("cluster.toml")).unwrap();
    let current = connect::topology::required(&file).unwrap();
    let mut options = ClientOptions::tool(&current, Some("us"), HANG).unwrap();
    options.label = OLDER_LABEL.into();

    let mut endpoint = EndpointConfig::client(current.identity(options.role, &options.identity).unwrap());
    endpoint.tuning.newest_dialect = net::PREVIOUS_DIALECT;
    let config = connect::client_config(&current, &options);
    let _inside = runtime.enter();
    Client::connect(config, Endpoint::bind(endpoint).unwrap(), None).unwrap()
}

pub fn older_client_holds_up_the_finish_and_is_refused_afterwards(archive: &str) {
    let cluster = Cluster::up_in(Options::default(), unpack(archive));
    let runtime = Runtime::new().unwrap();
    let older = older_client(&cluster, &runtime);
    runtime.block_on(older.mkdir("/us/before", 0o755, None)).unwrap();

    let status = eventually("the older client to be listed", || {
        Some(json(&cluster, "upgrade status")).filter(|status| status["older_clients"][0]["label"] == OLDER_LABEL)
    });
    assert_eq!(status["older_clients"].as_array().unwrap().len(), 1, "{status}");
    assert_eq!(status["older_clients"][0]["certificate"], "client.admin");
    assert_eq!(status["can_finish"], false);
    assert!(answer(|| cluster.command(&["upgrade", "status"])).contains(OLDER_LABEL));

    let refusal = eventually("all nodes to answer", || {
        Some(cluster.globalfs(&["upgrade", "finish"])).filter(|output| output.status.code() != Some(UNAVAILABLE))
    });
    let said = all_that_was_said(&refusal);
    assert_eq!(refusal.status.code(), Some(CONFLICT), "{said}");
    assert!(said.contains(OLDER_LABEL) && said.contains("--force"), "{said}");
    runtime.block_on(older.mkdir("/us/meanwhile", 0o755, None)).unwrap();

    json(&cluster, "upgrade finish --force");
    let error = runtime.block_on(older.mkdir("/us/after", 0o755, None)).unwrap_err();
    assert_eq!(Errno::from(&error), Errno::EIO, "{error}");
    // Calls by path only log the reason.
    let newcomer = older_client(&cluster, &runtime);
    let error = runtime
        .block_on(newcomer.query(GroupId::GLOBAL, ReadOp::Usage))
        .unwrap_err();
    assert!(error.to_string().contains(OUTDATED), "{error}");

    // Clients that are refused already hold up nothing.
    json(&cluster, "upgrade finish");
    cluster.globalfs_ok(&["sync", cluster.mount("us").to_str().unwrap()]);
    assert!(cluster.path("us", "us/meanwhile").exists() && !cluster.path("us", "us/after").exists());

    // The nodes get a planner, and the rights that it needs, only when the operator asks for that.
    let current = || {
        let file = cluster::config::Cluster::load(&cluster.data().join("cluster.toml")).unwrap();
        connect::topology::required(&file).unwrap()
    };
    cluster.globalfs_ok(&["place", "apply"]);
    assert!(current().planning_nodes().is_empty());
    let said = all_that_was_said(&cluster.globalfs(&["group", "auto", "us"]));
    assert!(said.contains("the rights of `admin`"), "{said}");
    let planned = eventually("the roster to be known", || {
        Some(current()).filter(|now| now.is_planned("us"))
    });
    assert!(!planned.is_planned("eu") && planned.planning_nodes().contains("us-1"));
}

/// Some nodes of an archive's cluster. Dropping it ends them, and removes the folder.
struct Nodes {
    folder: PathBuf,
    running: Vec<Child>,
}

impl Nodes {
    fn config(&self) -> PathBuf {
        self.folder.join("data/cluster.toml")
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new(binary());
        command.args(line.split(' ')).stdin(Stdio::null());
        command.current_dir(&self.folder).env("GLOBALFS_CONFIG", self.config());
        command.env("GLOBALFS_CACHE_SIZE", "0");
        command
    }

    fn start(&mut self, name: &str) {
        let mut node = self.command(&format!("node --name {name} --die-with {}", std::process::id()));
        node.stdout(Stdio::null());
        node.stderr(File::create(self.folder.join(format!("{name}.log"))).unwrap());
        self.running.push(node.spawn().unwrap());
    }

    /// Repeats a command until it says all of these, and returns its exit code then.
    fn await_words(&self, line: &str, words: &[&str]) -> Option<i32> {
        eventually(&format!("`{line}` to say {words:?}"), || {
            let output = run(self.command(line), HANG);
            let said = all_that_was_said(&output);
            if words.iter().all(|word| said.contains(word)) {
                return Some(output.status.code());
            }
            eprintln!("{line}: {said}");
            None
        })
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in &mut self.running {
            let _ended_already = node.kill().and_then(|()| node.wait());
        }
        let _best_effort = fs::remove_dir_all(&self.folder);
    }
}

pub fn missing_node_is_named_and_can_be_passed_over(archive: &str) {
    let mut nodes = Nodes {
        folder: unpack(archive),
        running: Vec::new(),
    };
    nodes.start("us-1");
    nodes.start("eu-1");

    let advice = ["connection to ap-1", "upgrade finish --force"];
    assert_ne!(nodes.await_words("status", &advice), Some(0));
    nodes.await_words("upgrade status", &advice);
    fs::create_dir(nodes.folder.join("point")).unwrap();
    let mounted = nodes.await_words("mount --foreground --region us -o deadline=3s point", &advice);
    assert_eq!(mounted, Some(UNAVAILABLE));
    eventually("the node's log to name the missing one", || {
        let log = fs::read_to_string(nodes.folder.join("us-1.log")).unwrap();
        log.lines().find(|line| line.contains(advice[0])).map(drop)
    });
    let unforced = nodes.await_words("upgrade finish", &["ap-1 does not answer"]);
    assert_eq!(unforced, Some(UNAVAILABLE));

    // The missing node is the only voter of its region's group.
    let forced = nodes.await_words("upgrade finish --force", &["keep their level: ap."]);
    assert_eq!(forced, Some(INCOMPLETE));
    Runtime::new().unwrap().block_on(async {
        let options = ConnectOptions::new("us").deadline(HANG);
        let client = Client::from_config(nodes.config(), options).await.unwrap();
        client.mkdir("/us/without-ap", 0o755, None).await.unwrap();
    });

    nodes.start("ap-1");
    eventually("the last group to follow by itself", || {
        let status: Value = serde_json::from_str(&answer(|| nodes.command("upgrade status --json"))).unwrap();
        Some(status).filter(|status| status["finished"] == true)
    });
}
