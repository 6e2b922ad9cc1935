//! What the kernel does with answers that take long, or do not come.

use std::process::Stdio;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use fs_client::fs::{CreateOutcome, NewEntry};
use metadata::wire::op::NewNode;
use metadata::wire::types::{FileKind, NodeRef};
use multicast::ids::GroupId;
use rustix::fs::{FlockOperation, flock};

use super::*;

/// A directory whose inode lives in another group than its name.
fn far_directory(fixture: &Fixture, home: GroupId) -> PathBuf {
    let root = NodeRef {
        ino: InodeId::ROOT,
        kind: FileKind::Directory,
        home: GroupId::GLOBAL,
    };
    let node = NewNode::Directory { placement: Some(home) };
    let entry = NewEntry {
        node,
        mode: 0o755,
        umask: 0,
        uid: 0,
        gid: 0,
    };
    let fs = &fixture.mounts[0].fs;
    let created = fixture
        .runtime
        .block_on(fs.names().create(root, &Bytes::from_static(b"far"), &entry))
        .unwrap();
    assert!(matches!(created, CreateOutcome::New(_)));
    fixture.path(0, "far")
}

#[test]
fn what_is_mounted_on_top_and_who_works_there_outlive_a_region_that_is_cut_off() {
    for mode in [KernelCache::Off, KernelCache::Attributes, KernelCache::On] {
        let mut fixture = Fixture::new(1, mode);
        let home = GroupId(1);
        let far = far_directory(&fixture, home);
        let here = fixture.path(0, "");
        sh(
            "mkdir top && touch file && mount -t tmpfs none top && touch top/inside",
            &far,
        );
        // Its name is here, and the file is there.
        sh(
            "ln far/file linked && echo mounted > source && mount --bind source linked",
            &here,
        );
        let mut worker = Command::new("sh");
        worker
            .args(["-c", "read go && /bin/pwd"])
            .current_dir(&far)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut worker = worker.spawn().unwrap();

        fixture.cluster.unanswered.lock().insert(home);
        fixture.mounts[0].fs.cache().end_stream(home);
        // The kernel may answer from its cache until the mount's next reply.
        rustix::fs::statfs(&here).unwrap();
        for inside in ["top/inside", "file", "none"] {
            assert_eq!(errno(fs::metadata(far.join(inside))), libc::ETIMEDOUT, "{inside}");
        }
        assert_eq!(fs::read_to_string(here.join("linked")).unwrap(), "mounted\n");
        worker.stdin.take().unwrap().write_all(b"go\n").unwrap();
        let said = worker.wait_with_output().unwrap().stdout;
        assert!(String::from_utf8_lossy(&said).trim_end().ends_with("/far"), "{said:?}");

        fixture.cluster.unanswered.lock().clear();
        assert_eq!(
            sh("ls far/top; cat linked; umount far/top linked", &here),
            "inside\nmounted\n"
        );
        fixture.unmount_all();
    }
}

#[test]
fn files_that_are_closed_while_nobody_answers_do_not_keep_others_from_being_read() {
    let mut fixture = Fixture::new(2, KernelCache::Attributes);
    let content = vec![7; 1 << 20];
    fs::write(fixture.path(1, "long"), &content).unwrap();
    let locked: Vec<File> = (0..200)
        .map(|number| {
            let file = File::create(fixture.path(0, &format!("locked-{number}"))).unwrap();
            flock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();
            file
        })
        .collect();
    fixture.cluster.cut.store(true, Ordering::Relaxed);
    drop(locked);
    let path = fixture.path(0, "long");
    let reader = std::thread::spawn(move || fs::read(path).unwrap());
    let is_read = comes_soon(|| reader.is_finished());
    fixture.cluster.cut.store(false, Ordering::Relaxed);
    assert!(is_read, "the kernel does not ask for it");
    assert!(reader.join().unwrap() == content);
    let file = File::open(fixture.path(1, "locked-0")).unwrap();
    while flock(&file, FlockOperation::NonBlockingLockExclusive).is_err() {
        std::thread::sleep(Duration::from_millis(20));
    }
    drop(file);
    fixture.unmount_all();
}

#[test]
fn locks_are_free_for_everybody_once_close_has_returned() {
    let mut fixture = Fixture::new(2, KernelCache::Attributes);
    fs::write(fixture.path(0, "f"), "x").unwrap();
    for round in 0..100 {
        for (one, other) in [(0, 0), (0, 1), (1, 1), (1, 0)] {
            let file = File::open(fixture.path(one, "f")).unwrap();
            flock(&file, FlockOperation::NonBlockingLockExclusive).unwrap();
            drop(file);
            let file = File::open(fixture.path(other, "f")).unwrap();
            let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
            assert_eq!(
                locked,
                Ok(()),
                "round {round}, closed on mount {one}, locked on mount {other}"
            );
        }
    }
    // One that is held stays so.
    let held = File::open(fixture.path(0, "f")).unwrap();
    flock(&held, FlockOperation::NonBlockingLockExclusive).unwrap();
    for mount in [0, 1] {
        let file = File::open(fixture.path(mount, "f")).unwrap();
        let refused = flock(&file, FlockOperation::NonBlockingLockExclusive);
        assert_eq!(refused, Err(rustix::io::Errno::WOULDBLOCK));
    }
    drop(held);
    fixture.unmount_all();
}
