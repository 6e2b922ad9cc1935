//! The previous release's mounts can be reloaded into this program, whose first worker starts from the records of an old
//! one. A keeper stays the same process for as long as its mount lasts, so it may be of any release that had keepers.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, IoSlice, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use fs_client::handover::Handover;
use fs_fuse::{CommitReport, Control, ProcessReport};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage,
    SendFlags, SocketFlags, SocketType,
};
use serde_json::Value;
use test_tier::HANG;

use super::{RELEASED, json, new_folder, start_initialised};
use crate::common::cluster::{Cluster, Options, binary, eventually, run, run_ok};

/// A program with a lock, data that it has not flushed, and a removed file. It is a process of its own, because the
/// test could not start a worker while it had files open that wait for one.
struct Program(Child);

impl Program {
    const SCRIPT: &str = r#"
import fcntl, os, sys
locked, removed = open("locked", "wb", buffering=0), open("removed", "w+b", buffering=0)
fcntl.flock(locked, fcntl.LOCK_EX)
removed.write(bytes(range(256)) * 1000)
os.fsync(removed.fileno())
os.unlink("removed")
locked.write(b"before")
print(flush=True)
sys.stdin.read()
locked.write(b" and after")
os.fsync(locked.fileno())
os.posix_fadvise(removed.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
assert os.pread(removed.fileno(), 300_000, 0) == bytes(range(256)) * 1000
"#;

    fn start(point: &Path) -> Program {
        let mut python = Command::new("python3");
        python.args(["-c", Program::SCRIPT]).current_dir(point.join("us"));
        let mut child = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        assert!(BufReader::new(child.stdout.take().unwrap()).lines().next().is_some());
        Program(child)
    }

    /// Checks through the cluster's own mount that the program has lost nothing.
    fn finish(mut self, cluster: &Cluster) {
        let path = cluster.path("us", "us/locked");
        let file = eventually("the file on another mount", || File::open(&path).ok());
        assert!(
            matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)),
            "the lock is lost"
        );
        drop(self.0.stdin.take());
        assert!(self.0.wait().unwrap().success());
        eventually("the lock's release", || file.try_lock().ok());
        assert_eq!(fs::read_to_string(path).unwrap(), "before and after");
    }
}

/// Does what the keepers of all releases from 6f4ab90 to bb2cc854 do, with the same arguments and bytes.
struct Keeper {
    config: PathBuf,
    point: PathBuf,
    descriptors: BTreeMap<String, OwnedFd>,
}

impl Keeper {
    /// Returns the worker, and the socket to it.
    fn spawn(&mut self, generation: u64) -> (Child, OwnedFd) {
        let (socket, theirs) =
            rustix::net::socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None).unwrap();
        set_socket_timeout(&socket, Timeout::Recv, Some(HANG)).unwrap();
        let next = self.descriptors.remove("next program");
        for (name, descriptor) in &self.descriptors {
            let (descriptors, mut space) = (
                [descriptor.as_fd()],
                [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))],
            );
            let (text, mut control) = (
                format!(r#"{{"Descriptor":"{name}"}}"#),
                SendAncillaryBuffer::new(&mut space),
            );
            control.push(SendAncillaryMessage::ScmRights(&descriptors));
            rustix::net::sendmsg(
                &socket,
                &[IoSlice::new(text.as_bytes())],
                &mut control,
                SendFlags::empty(),
            )
            .unwrap();
        }
        let installed = binary();
        let rest = r#""has_watchdog":true,"is_fallback":false"#;
        let start = format!(r#"{{"Start":{{"generation":{generation},"installed":"{installed}",{rest}}}}}"#);
        rustix::io::write(&socket, start.as_bytes()).unwrap();
        let program = next.as_ref().map_or(installed.to_string(), |file| {
            format!("/proc/self/fd/{}", file.as_raw_fd())
        });
        let (mut worker, keeper) = (Command::new(program), std::process::id().to_string());
        let options = format!(
            "durability=fsync,metrics=0,cache_size=0,log={}.log",
            self.point.display()
        );
        worker
            .arg0("globalfs-worker")
            .args(["mount", "--detached", "--die-with", &keeper, "--config"]);
        worker
            .arg(&self.config)
            .args(["--region", "us", "--deadline=200s", "-o", &options])
            .arg(&self.point);
        (
            worker.env("GLOBALFS_KEEPER", keeper).stdin(theirs).spawn().unwrap(),
            socket,
        )
    }

    /// What a worker with records of this format asks of the installed program, before it gives way.
    fn check_handover(&self, format: u32) -> Command {
        let mut check = Command::new(binary());
        check.args(["mount", "--region", "us", "--config"]).arg(&self.config);
        check.arg(&self.point).arg(format!("--check-handover={format}"));
        check
    }

    /// Keeps descriptors until a message begins with `start`, and returns that.
    fn expect(&mut self, socket: &OwnedFd, start: &str) -> Value {
        let (mut text, mut space) = (
            vec![0; 64 << 10],
            [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))],
        );
        let deadline = std::time::Instant::now() + HANG;
        loop {
            let (mut control, flags) = (RecvAncillaryBuffer::new(&mut space), RecvFlags::CMSG_CLOEXEC);
            let received = rustix::net::recvmsg(socket, &mut [IoSliceMut::new(&mut text)], &mut control, flags);
            let len = received.map_or(0, |received| received.bytes);
            assert!(
                len > 0 && std::time::Instant::now() < deadline,
                "the worker has not sent {start}"
            );
            let message: Value = serde_json::from_slice(&text[..len]).unwrap();
            if let Some(RecvAncillaryMessage::ScmRights(mut descriptors)) = control.drain().next() {
                self.descriptors.insert(
                    message["Descriptor"].as_str().unwrap().into(),
                    descriptors.next().unwrap(),
                );
            }
            if text[..len].starts_with(start.as_bytes()) {
                return message;
            }
        }
    }
}

fn ask(point: &Path, attribute: &str) -> Value {
    let mut value = [0; 4096];
    let len = rustix::fs::getxattr(point, attribute, &mut value[..]).unwrap();
    serde_json::from_slice(&value[..len]).unwrap()
}

fn await_settled(point: &Path) -> Value {
    let settled = || Some(ask(point, "system.globalfs.process")).filter(|report| report["is_settled"] == true);
    eventually("the worker to settle", settled)
}

fn mount_point(cluster: &Cluster) -> PathBuf {
    let point = cluster.folder().join("reloaded");
    fs::create_dir(&point).unwrap();
    point
}

#[test]
fn workers_take_over_under_a_keeper_of_the_third_release() {
    let cluster = Cluster::up(Options::default().regions(&["us"]));
    let (config, point) = (cluster.data().join("cluster.toml"), mount_point(&cluster));
    let mut keeper = Keeper {
        config,
        point: point.clone(),
        descriptors: BTreeMap::new(),
    };
    let (mut first, socket) = keeper.spawn(0);
    let ready = keeper.expect(&socket, r#"{"Ready":{"#);
    keeper.expect(&socket, r#""Alive""#);
    let program = Program::start(&point);

    run_ok(keeper.check_handover(5), HANG);
    // A worker shows the first line of a refusal, and goes on serving.
    for format in 2..5 {
        let refusal = run(keeper.check_handover(format), HANG);
        let said = String::from_utf8_lossy(&refusal.stderr);
        assert!(!refusal.status.success(), "format {format}");
        assert!(
            said.lines().next().unwrap().contains("unmount and mount again"),
            "{said}"
        );
    }

    await_settled(&point);
    ask(&point, "system.globalfs.reload");
    keeper.expect(&socket, r#"{"Descriptor":"next program"}"#);
    first.wait().unwrap();
    for name in ["device", "log", "metrics", "program", "records", "unfinished"] {
        assert!(
            keeper.descriptors.contains_key(name),
            "{name} is not among {:?}",
            keeper.descriptors.keys()
        );
    }

    let (mut second, socket) = keeper.spawn(1);
    assert_eq!(
        keeper.expect(&socket, r#"{"Ready":{"#)["Ready"]["metrics"],
        ready["Ready"]["metrics"]
    );
    let report = await_settled(&point);
    assert_eq!(
        (&report["generation"], &report["pid"]),
        (&1.into(), &second.id().into())
    );
    program.finish(&cluster);
    rustix::process::kill_process(rustix::process::Pid::from_child(&second), rustix::process::Signal::TERM).unwrap();
    keeper.expect(&socket, r#""Ending""#);
    assert!(second.wait().unwrap().success());
}

/// The records that a worker finds in this memory of its predecessor.
fn inherit(memory: &[u8]) -> (Handover, Vec<String>) {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(memory).unwrap();
    let handover = Handover::create(1, Some(file.into())).unwrap();
    (
        handover,
        handover.inherited().map(|record| format!("{record:?}")).collect(),
    )
}

/// The memory is that of a worker with `durability=fsync` and one locked file, which has an unflushed write. Its free
/// slots have remains of earlier records.
#[test]
fn memory_of_a_worker_of_the_previous_release_is_read() {
    let (handover, records) = inherit(&fs::read(Path::new(RELEASED).join("bb2cc854-worker.bin")).unwrap());
    assert_eq!(records.len(), 18, "{records:#?}");
    assert_eq!(handover.inherited_request(), 26);
    // The old worker has issued numbers below this one.
    assert!(handover.first_number() >= 1 << 44);
}

/// `records.txt` has the bytes of each kind of record, and its meaning. A new name may change only the latter.
#[test]
fn released_records_keep_their_meaning() {
    let lines = include_str!("../../released/records.txt")
        .lines()
        .map(|line| line.split_once('\t').unwrap());
    let (encoded, meanings): (Vec<&str>, Vec<&str>) = lines.unzip();
    let mut memory = (encoded.len() as u64).to_ne_bytes().to_vec();
    for digits in encoded {
        memory.resize(memory.len().next_multiple_of(64), 0);
        memory.push((digits.len() / 2) as u8);
        memory.extend(
            (0..digits.len())
                .step_by(2)
                .map(|at| u8::from_str_radix(&digits[at..at + 2], 16).unwrap()),
        );
    }
    memory.resize(memory.len().next_multiple_of(64), 0);
    assert_eq!(inherit(&memory).1, meanings);
}

/// Once the new program is installed, its commands talk to old workers.
#[test]
fn commands_can_talk_to_released_workers() {
    for (control, attribute) in [
        (Control::Process, "process"),
        (Control::Reload, "reload"),
        (Control::Top, "top"),
        (Control::CatchUp, "catch_up"),
        (Control::Flush, "flush"),
        (
            Control::Commit {
                wait: std::time::Duration::from_secs(1),
            },
            "commit.1000",
        ),
        (Control::Remounted { is_read_only: true }, "remounted.ro"),
        (Control::Remounted { is_read_only: false }, "remounted.rw"),
    ] {
        assert_eq!(control.attribute(), format!("system.globalfs.{attribute}"));
    }
    // `reload` must get as far as the refusal with a worker that is too old.
    let process = r#"{"pid":21013,"version":"0.1.0","generation":0,"is_settled":true,"problem":null}"#;
    assert!(serde_json::from_str::<ProcessReport>(process).unwrap().is_settled);
    let previous = r#"{"pid":7,"version":"0.4.0","generation":0,"is_settled":true,"problem":null,"is_snapshot":true}"#;
    assert!(serde_json::from_str::<ProcessReport>(previous).unwrap().is_snapshot);
    let commit = r#"{"pid":21013,"patience":{"secs":25,"nanos":0},"uncommitted":null}"#;
    assert_eq!(
        serde_json::from_str::<CommitReport>(commit).unwrap().patience.as_secs(),
        25
    );
}

#[test]
#[ignore = "needs the binary of the previous release, in GLOBALFS_RELEASED"]
fn mount_of_a_released_binary_reloads_into_this_one() {
    let released = std::env::var_os("GLOBALFS_RELEASED").expect("GLOBALFS_RELEASED names the binary of a release");
    // The release could not use a cluster that was founded at a later level.
    let (folder, mut init) = (new_folder(), Command::new(&released));
    let port = std::net::UdpSocket::bind("127.0.0.1:0")
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    init.args(["init", "--regions", "us", "--port", &port.to_string()])
        .arg(folder.join("data"));
    run_ok(init, HANG);
    let cluster = start_initialised(folder);
    let (installed, point) = (cluster.folder().join("globalfs"), mount_point(&cluster));
    symlink(fs::canonicalize(&released).unwrap(), &installed).unwrap();
    let mut mount = Command::new(&installed);
    mount.args([
        "mount",
        "--region",
        "us",
        "-o",
        &format!("cache_size=0,log={}.log", point.display()),
        "--config",
    ]);
    mount.arg(cluster.data().join("cluster.toml")).arg(&point);
    run_ok(mount, HANG);
    let (before, program) = (await_settled(&point), Program::start(&point));
    assert_ne!(before["version"], env!("CARGO_PKG_VERSION"));
    fs::remove_file(&installed).unwrap();
    symlink(binary(), &installed).unwrap();
    // The second time, a new worker gives way under the old keeper.
    for _ in 0..2 {
        let reloaded = json(&cluster, &format!("reload {}", point.display()));
        assert_eq!(
            reloaded["mounts"][0]["version"],
            env!("CARGO_PKG_VERSION"),
            "{reloaded}"
        );
    }
    program.finish(&cluster);
    // The layout of this request depends on what the release has negotiated with the kernel.
    rustix::fs::setxattr(&point, "user.colour", b"blue", rustix::fs::XattrFlags::CREATE).unwrap();
    let mut colour = [0; 4];
    rustix::fs::getxattr(&point, "user.colour", &mut colour).unwrap();
    assert_eq!(&colour, b"blue");
    cluster.globalfs_ok(&["umount", point.to_str().unwrap()]);
}
