//! What programs learn when a mount's worker is killed or reloaded.
//!
//! A child process closes this one's files, which flushes them. So these tests start none while they have buffered data.

use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use fs_fuse::ProcessReport;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use test_tier::HANG;

use crate::common::cluster::{Cluster, Options, binary, eventually, run, run_ok};
use crate::common::files::{SharedMap, create, refused, text};

fn ask(point: &Path, what: &str) -> rustix::io::Result<Vec<u8>> {
    let mut value = [0; 4096];
    rustix::fs::getxattr(point, format!("system.globalfs.{what}"), &mut value[..]).map(|len| value[..len].to_vec())
}

fn settled_worker(point: &Path, generation: u64) -> ProcessReport {
    eventually("the mount's worker", || {
        let report: ProcessReport = serde_json::from_slice(&ask(point, "process").ok()?).unwrap();
        (report.is_settled && report.generation >= generation).then_some(report)
    })
}

fn kill(worker: &ProcessReport) {
    kill_process(Pid::from_raw(worker.pid as i32).unwrap(), Signal::KILL).unwrap();
}

/// Kills the worker, and waits for the next one.
pub fn crash(point: &Path) {
    let worker = settled_worker(point, 0);
    kill(&worker);
    settled_worker(point, worker.generation + 1);
}

fn reload(point: &Path) {
    let before = settled_worker(point, 0).generation;
    ask(point, "reload").unwrap();
    settled_worker(point, before + 1);
}

fn open(path: &Path, reads: bool) -> File {
    OpenOptions::new().read(reads).write(true).open(path).unwrap()
}

fn one_region() -> Cluster {
    Cluster::up(Options::default().regions(&["us"]))
}

fn crash_is_reported_through_any_descriptor(durability: &str) {
    let cluster = one_region();
    let point = cluster.second_mount("us", &["--durability", durability]);
    let path = |name: &str| point.join("us").join(name);
    for name in ["lost", "temporary", "good", "database"] {
        create(&path(name), b"old").unwrap();
    }
    ask(&point, "sync").unwrap();
    let writers =
        [("lost", false), ("temporary", false), ("database", true)].map(|(name, reads)| open(&path(name), reads));
    writers
        .iter()
        .for_each(|writer| writer.write_all_at(b"new", 0).unwrap());
    crash(&point);
    reload(&point);

    refused(fs::rename(path("temporary"), path("good")), Errno::IO);
    let [lost, _temporary, database] = writers;
    drop(lost);
    let others = [(); 2].map(|()| File::open(path("lost")).unwrap());
    for other in &others {
        refused(other.sync_all(), Errno::IO);
        other.sync_all().unwrap();
    }
    open(&path("lost"), true).sync_all().unwrap();
    database.sync_all().unwrap();
    assert_eq!(["lost", "database"].map(|name| text(&path(name))), ["old", "new"]);
    let synced = cluster.globalfs(&["sync", point.to_str().unwrap()]);
    assert!(
        !synced.status.success() && String::from_utf8_lossy(&synced.stderr).contains("has lost"),
        "{synced:?}"
    );
    cluster.globalfs_ok(&["sync", point.to_str().unwrap()]);
}

#[test]
fn a_crash_is_reported_through_any_descriptor() {
    crash_is_reported_through_any_descriptor("call");
}

#[test]
fn a_crash_is_reported_through_any_descriptor_with_journals() {
    crash_is_reported_through_any_descriptor("fsync");
}

#[test]
fn a_mapping_whose_pages_are_lost_after_it_was_unmapped_fails_the_next_fsync() {
    const BYTES: usize = 1 << 20;
    let cluster = one_region();
    let point = cluster.second_mount("us", &[]);
    let path = point.join("us/mapped");
    create(&path, &vec![1; BYTES]).unwrap();
    let mut mapping = SharedMap::new(&open(&path, true), BYTES).unwrap();
    let node = cluster.nodes().into_values().next().unwrap();
    let worker = settled_worker(&point, 0);

    // Reading the pages may need the node. They change only without it, or the mount could commit them in time.
    assert!(mapping.bytes().iter().all(|byte| *byte == 1));
    node.signal(Signal::STOP);
    eventually("the node to stop", || {
        fs::read_to_string(format!("/proc/{}/stat", node.pid))
            .unwrap()
            .contains(") T ")
            .then_some(())
    });

    mapping.bytes().fill(2);
    drop(mapping);
    // The mount has the pages, and has been told that the file is closed.
    std::thread::sleep(Duration::from_millis(300));
    kill(&worker);
    node.signal(Signal::CONT);
    settled_worker(&point, 1);
    assert_eq!(
        ask(&point, "sync"),
        Err(Errno::IO),
        "the file ends with {:?}",
        fs::read(&path).unwrap().last()
    );
    refused(File::open(&path).unwrap().sync_all(), Errno::IO);
}

/// The stopped worker stands for a killed one that cannot end, because it waits in the kernel for its own reply.
#[test]
fn a_mount_that_never_answers_is_refused_as_a_place_and_a_forced_unmount_ends_its_calls() {
    let cluster = one_region();
    let point = cluster.second_mount("us", &[]);
    let shown = point.to_str().unwrap();
    let root = File::open(&point).unwrap();
    let worker = settled_worker(&point, 0);
    kill_process(Pid::from_raw(worker.pid as i32).unwrap(), Signal::STOP).unwrap();
    eventually("the worker to stop", || {
        fs::read_to_string(format!("/proc/{}/stat", worker.pid))
            .unwrap()
            .contains(") T ")
            .then_some(())
    });
    let call = std::thread::spawn(move || rustix::fs::fstatfs(&root).map(drop));

    let second = cluster.globalfs(&["mount", "--region", "us", shown]);
    assert_eq!(second.status.code(), Some(9), "{second:?}");
    assert!(
        String::from_utf8_lossy(&second.stderr).contains("umount --force"),
        "{second:?}"
    );

    cluster.globalfs_ok(&["umount", "--force", shown]);
    eventually("the waiting call to end", || call.is_finished().then_some(()));
    assert!(call.join().unwrap().is_err());
    kill_process(Pid::from_raw(worker.pid as i32).unwrap(), Signal::CONT).unwrap();
}

#[test]
fn an_interrupted_sync_uses_up_no_report() {
    let cluster = one_region();
    let (point, node) = (
        cluster.second_mount("us", &[]),
        cluster.nodes().into_values().next().unwrap(),
    );
    create(&point.join("us/lost"), b"old").unwrap();
    let writer = open(&point.join("us/lost"), false);
    writer.write_all_at(b"new", 0).unwrap();
    crash(&point);
    // The new worker must not need the node for anything else.
    fs::metadata(&point).unwrap();
    node.signal(Signal::STOP);
    let mut interrupted = Command::new("timeout");
    interrupted
        .args([
            "1",
            "python3",
            "-c",
            "import os, sys; os.getxattr(sys.argv[1], 'system.globalfs.sync')",
        ])
        .arg(&point);
    assert_eq!(run(interrupted, HANG).status.code(), Some(124));
    node.signal(Signal::CONT);
    assert_eq!(
        [ask(&point, "sync"), ask(&point, "sync")],
        [Err(Errno::IO), Ok(Vec::new())]
    );
}

#[test]
fn neither_a_child_nor_a_reload_uses_up_the_error_of_a_full_quota() {
    let cluster = one_region();
    let point = cluster.second_mount("us", &[]);
    let team = point.join("us/team");
    cluster.globalfs_ok(&["subvolume", "create", team.to_str().unwrap(), "--bytes", "1MiB"]);
    let mut file = File::create_new(team.join("large")).unwrap();
    file.write_all(&vec![7; 2 << 20]).unwrap();
    run_ok(Command::new("true"), HANG);
    reload(&point);
    refused(file.sync_all(), Errno::DQUOT);
    file.sync_all().unwrap();
    drop(file);
    assert_eq!(
        [ask(&point, "sync"), ask(&point, "sync")],
        [Err(Errno::IO), Ok(Vec::new())]
    );
}

#[test]
fn no_worker_continues_a_mount_of_another_cluster_but_its_own_may_replace_its_authority() {
    let cluster = one_region();
    let point = cluster.second_mount("us", &[]);
    for step in [["authority", "new"], ["renew", "--all"], ["authority", "drop"]] {
        cluster.globalfs_ok(&[&["identity"], &step[..]].concat());
    }
    reload(&point);
    crash(&point);

    // A restore gives the machine the certificates of a new cluster with the same names.
    let (other, tls) = (cluster.folder().join("other"), cluster.data().join("tls"));
    let mut init = Command::new(binary());
    init.args(["init", "--regions", "us"]).arg(&other);
    run_ok(init, HANG);
    fs::rename(&tls, other.join("old")).unwrap();
    fs::rename(other.join("tls"), &tls).unwrap();
    let mut reloading = Command::new(binary());
    reloading.arg("reload").arg(&point);
    let refusal = run(reloading, HANG);
    assert!(
        String::from_utf8_lossy(&refusal.stderr).contains("began with another cluster"),
        "{refusal:?}"
    );
    assert!(!refusal.status.success());

    kill(&settled_worker(&point, 0));
    eventually("the mount's end", || {
        (ask(&point, "process") == Err(Errno::NOTCONN)).then_some(())
    });
    assert!(text(&cluster.folder().join("second-us.log")).contains("began with another cluster"));
}
