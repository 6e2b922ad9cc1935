//! Two processes with one identity: clones of a node's disk, and a first server that is founded again.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, SystemTime};

use rustix::process::Signal;
use test_tier::HANG;

use crate::collect::blobs;
use crate::common::cluster::machines::{Machine, free_address};
use crate::common::cluster::{Cluster, Options, Part, Service, eventually, run_ok};
use crate::common::files::{Random, create, names, text};

fn us(nodes: u32) -> Options {
    Options::wan("none").separate().regions(&["us"]).nodes_per_region(nodes)
}

fn node(name: &str) -> Part {
    Part::Node(name.into())
}

/// Another machine with the files and the disk of us-1.
fn clone_of_first(cluster: &Cluster) -> Machine {
    let machine = cluster.machine("clone", &["node.us-1"]);
    let mut copy = Command::new("cp");
    copy.arg("-a")
        .arg(cluster.node_data("us-1").parent().unwrap())
        .arg(machine.config().parent().unwrap());
    run_ok(copy, HANG);
    machine
}

/// Gives us-1 a new address in this machine's file, so that it finds no original there.
fn readdress(machine: &Machine) {
    let file = text(&machine.config());
    let first = file.lines().find(|line| line.starts_with("address = ")).unwrap();
    fs::write(
        machine.config(),
        file.replace(first, &format!("address = {:?}", free_address())),
    )
    .unwrap();
}

#[track_caller]
fn assert_refused(output: &Output, reason: &str) {
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(3) && said.contains(reason),
        "{}: {said}",
        output.status
    );
}

fn await_log(log: &Path, words: &str) {
    eventually(words, || text(log).contains(words).then_some(()));
}

#[test]
fn copy_of_a_running_node_is_refused_whoever_has_restarted() {
    let cluster = Cluster::up(us(3));
    let original = cluster.process(&node("us-1"));
    original.signal(Signal::STOP);
    let clone = clone_of_first(&cluster);
    original.signal(Signal::CONT);
    create(&cluster.path("us", "us/later"), b"later").unwrap();

    assert_refused(
        &clone.globalfs(&["node", "--name", "us-1", "--listen", &free_address()]),
        "has refused it",
    );
    let status = cluster.globalfs(&["status"]);
    assert_eq!(status.status.code(), Some(5));
    assert!(String::from_utf8_lossy(&status.stdout).contains("a clone of node us-1 at 127.0.0.1:"));

    // Now only the disk of us-2 can tell.
    readdress(&clone);
    cluster.check_digests();
    for name in ["us-1", "us-2", "us-3"] {
        cluster.terminate(&node(name));
    }
    cluster.start_node("us-2");
    assert_refused(&clone.globalfs(&["node", "--name", "us-1"]), "us-2 has refused it");

    // With nobody to ask it starts, and ends at the first contact.
    cluster.terminate(&node("us-2"));
    let running = Service::of(&cluster, "clone", clone.command(&["node", "--name", "us-1"]));
    cluster.start_node("us-2");
    await_log(&cluster.folder().join("clone.log"), "node us-1 has stopped");
    drop(running);

    cluster.start_node("us-1");
    cluster.start_node("us-3");
    assert_eq!(names(&cluster.second_mount("us", &[]).join("us")), ["later"]);
}

#[test]
fn clone_that_boots_first_yields_to_its_original() {
    let cluster = Cluster::up(us(1));
    cluster.terminate(&node("us-1"));
    let clone = clone_of_first(&cluster);
    let log = cluster.folder().join("clone.log");
    let mut command = clone.command(&["node", "--name", "us-1", "--listen", &free_address()]);
    let mut process = command.stderr(File::create(&log).unwrap()).spawn().unwrap();

    await_log(&log, "waiting for an original");
    cluster.start_node("us-1");
    await_log(&log, "already runs at its address");
    assert_eq!(process.wait().unwrap().code(), Some(3));
    create(&cluster.path("us", "us/later"), b"later").unwrap();
}

#[test]
fn disk_that_has_moved_is_the_node_and_the_one_left_behind_is_refused() {
    let cluster = Cluster::up(us(3));
    cluster.terminate(&node("us-1"));
    let moved = clone_of_first(&cluster);
    readdress(&moved);
    let _running = Service::of(&cluster, "moved", moved.command(&["node", "--name", "us-1"]));
    assert_refused(
        &cluster.machine("us-1", &[]).globalfs(&["node", "--name", "us-1"]),
        "work that this disk lacks",
    );
}

/// Writes a file whose blob is old enough to be a stray. Returns the blob and the bucket's claim.
fn old_blob(cluster: &Cluster) -> (PathBuf, PathBuf) {
    create(&cluster.path("us", "us/large"), &Random::new(1).bytes(100_000)).unwrap();
    let blob = blobs(cluster).remove(0);
    let long_ago = SystemTime::now() - Duration::from_secs(86_400);
    File::options()
        .write(true)
        .open(&blob)
        .unwrap()
        .set_modified(long_ago)
        .unwrap();

    let bucket = cluster.bucket("us");
    let claim = || {
        names(&bucket)
            .into_iter()
            .find(|name| name.starts_with("globalfs-claim-"))
    };
    (blob, bucket.join(eventually("the claim", claim)))
}

#[test]
fn clone_of_the_only_server_sweeps_nothing_that_its_original_has_written() {
    let cluster = Cluster::with(us(1), &[("stray", "\"1m\"")]);
    let original = cluster.process(&node("us-1"));
    eventually("the claim", || {
        names(&cluster.bucket("us"))
            .into_iter()
            .find(|name| name.starts_with("globalfs-claim-"))
    });
    original.signal(Signal::STOP);
    let machine = clone_of_first(&cluster);
    original.signal(Signal::CONT);
    let (blob, _) = old_blob(&cluster);

    readdress(&machine);
    let _clone = Service::of(&cluster, "clone", machine.command(&["node", "--name", "us-1"]));
    await_log(&cluster.log("us-1"), "stop the clone");
    await_log(&cluster.folder().join("clone.log"), "stop the clone");
    cluster.terminate(&node("us-1"));
    await_log(&cluster.folder().join("clone.log"), "the node and its clone at once");
    assert!(blob.exists());
}

#[test]
fn first_server_that_is_founded_again_deletes_nothing_of_the_live_cluster() {
    let cluster = Cluster::with(us(1), &[("stray", "\"1m\"")]);
    // The live cluster's backup would stop the sweep before it has looked at the claim.
    cluster.switch_backup_off();
    let (blob, _) = old_blob(&cluster);
    for name in ["us-2", "us-3"] {
        cluster.add_node(name, "us");
    }
    for group in ["global", "us"] {
        cluster.await_role(group, "us-2", "voter");
        cluster.await_role(group, "us-3", "voter");
    }

    cluster.terminate(&node("us-1"));
    fs::remove_dir_all(cluster.node_data("us-1")).unwrap();
    let found = cluster
        .machine("us-1", &[])
        .command(&["node", "--name", "us-1", "--found"]);
    let _again = Service::of(&cluster, "again", found);
    await_log(&cluster.folder().join("again.log"), "claimed by another founding");

    assert!(
        cluster.status()["alarms"]
            .to_string()
            .contains("were founded separately")
    );
    assert!(blob.exists());
}

#[test]
fn new_founding_sweeps_a_used_bucket_without_a_claim_only_when_told_to() {
    let mut cluster = Cluster::with(us(1), &[("stray", "\"1m\"")]);
    // A backup of the earlier founding would stop the sweep whatever the claim says.
    cluster.switch_backup_off();
    let (blob, claim) = old_blob(&cluster);
    cluster.lose_machines();
    fs::remove_file(&claim).unwrap();

    cluster.start_anew();
    await_log(&cluster.log("us-1"), "has blobs from before this cluster was founded");
    assert!(blob.exists() && !claim.exists());

    let log = text(&cluster.log("us-1"));
    let id = log.split("write `").nth(1).unwrap().split('`').next().unwrap();
    fs::write(&claim, id).unwrap();
    eventually("the sweep", || (!blob.exists()).then_some(()));
}
