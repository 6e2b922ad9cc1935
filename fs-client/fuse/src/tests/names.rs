//! Names that the kernel keeps by default. The test cluster's times are long past, so every new directory gets leases.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

/// Looks at a path until the kernel answers without a lookup.
fn lease(fixture: &Fixture, mount: usize, name: &str) {
    for _ in 0..500 {
        let before = fixture.asked(mount, RequestKind::Lookup);
        fs::symlink_metadata(fixture.path(mount, name)).unwrap();
        if fixture.asked(mount, RequestKind::Lookup) == before {
            return;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    panic!("the kernel does not keep {name}");
}

#[test]
fn kept_name_goes_when_others_remove_it_and_mounts_on_other_names_stay() {
    let mut fixture = Fixture::new(2, KernelCache::On);
    let (here, there) = (fixture.path(0, ""), fixture.path(1, ""));
    sh("mkdir -p d/top && touch d/f", &there);
    // Listed names are all expired when one of them changes.
    sh("ls -l d && mount -t tmpfs none d/top && touch d/top/inside", &here);
    lease(&fixture, 0, "d/top");
    lease(&fixture, 0, "d/f");
    fs::rename(there.join("d/f"), there.join("d/g")).unwrap();
    let is_gone = !here.join("d/f").exists();
    fixture.mounts[0].fs.cache().end_stream(multicast::ids::GroupId::GLOBAL);
    assert_eq!(sh("ls d/top; umount d/top", &here), "inside\n");
    assert!(is_gone);
    fixture.unmount_all();
}

#[test]
fn lease_that_moves_with_an_own_rename_is_still_revoked() {
    let mut fixture = Fixture::new(2, KernelCache::On);
    for (round, flags) in [rustix::fs::RenameFlags::empty(), rustix::fs::RenameFlags::EXCHANGE]
        .into_iter()
        .enumerate()
    {
        let [from, to] = ["a", "b"].map(|dir| format!("{dir}{round}/f"));
        sh(
            &format!("mkdir a{round} b{round} && touch {from} {to}"),
            &fixture.path(1, ""),
        );
        lease(&fixture, 0, &from);
        if flags.is_empty() {
            fs::remove_file(fixture.path(1, &to)).unwrap();
        }
        let cwd = rustix::fs::CWD;
        rustix::fs::renameat_with(cwd, fixture.path(0, &from), cwd, fixture.path(0, &to), flags).unwrap();
        fs::rename(fixture.path(1, &to), fixture.path(1, "away")).unwrap();
        assert!(!fixture.path(0, &to).exists(), "{flags:?}");
    }
    fixture.unmount_all();
}

#[test]
fn stale_name_is_not_used_while_a_waiting_request_holds_its_directory() {
    let mut fixture = Fixture::new(2, KernelCache::On);
    sh("mkdir d && touch d/f d/other", &fixture.path(1, ""));
    lease(&fixture, 0, "d/f");
    let (reads, path) = (fixture.cluster.counts().1, fixture.path(0, "d/other"));
    fixture.cluster.mute.store(true, Ordering::Relaxed);
    let mut waiting = Command::new("stat").arg(path).spawn().unwrap();
    while fixture.cluster.counts().1 == reads {
        std::thread::sleep(Duration::from_millis(1));
    }
    fixture.cluster.mute.store(false, Ordering::Relaxed);
    let dir = fixture.mounts[1]
        .fs
        .table()
        .directory(InodeId(fs::metadata(fixture.path(1, "d")).unwrap().ino()));
    let (from, to, mode) = ("f".into(), "g".into(), metadata::wire::op::RenameMode::Replace);
    fixture
        .runtime
        .block_on(fixture.mounts[1].fs.names().rename((dir, &from), (dir, &to), mode))
        .unwrap();
    let is_gone = !fixture.path(0, "d/f").exists();
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    assert!(is_gone);
    fixture.unmount_all();
}

/// One mount renames a name in directory after directory, and then leaves a mark elsewhere. Who has seen the mark does
/// not find the name, while lookups, listings and updates go on in the same directory.
#[test]
fn name_is_gone_for_who_has_seen_what_followed_its_removal() {
    const ROUNDS: usize = 40;
    let mut fixture = Fixture::new(2, KernelCache::On);
    let (here, there) = (fixture.path(0, ""), fixture.path(1, ""));
    sh(
        &format!("mkdir marks && for n in $(seq 0 {ROUNDS}); do mkdir $n && touch $n/f; done"),
        &there,
    );
    for round in 0..ROUNDS {
        let (dir, mark) = (here.join(round.to_string()), format!("marks/{round}"));
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for _ in 0..2 {
                scope.spawn(|| {
                    while !here.join(&mark).exists() {
                        let _ = fs::metadata(dir.join("f"));
                    }
                    let is_gone = !dir.join("f").exists();
                    is_over.store(true, Ordering::Relaxed);
                    assert!(is_gone, "round {round}");
                });
            }
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    match round % 4 {
                        0 => _ = fs::read_dir(&dir).unwrap().count(),
                        1 => fs::create_dir(dir.join("own"))
                            .and_then(|()| fs::remove_dir(dir.join("own")))
                            .unwrap(),
                        _ => return,
                    }
                }
            });
            std::thread::sleep(Duration::from_micros(round as u64 * 50));
            fs::rename(there.join(format!("{round}/f")), there.join(format!("{round}/g"))).unwrap();
            fs::create_dir(there.join(&mark)).unwrap();
        });
    }
    fixture.unmount_all();
}

#[test]
fn listing_and_lookup_lease_the_attributes_of_new_inodes() {
    const FILES: u64 = 60;
    let mut fixture = Fixture::new(2, KernelCache::On);
    // A lease lasts a second, so a stalled attempt says nothing.
    let is_cheap = |round: usize| {
        sh(
            &format!("mkdir {round} {round}x && touch $(seq -f {round}/%g {FILES}) $(seq -f {round}x/%g {FILES})"),
            &fixture.path(1, ""),
        );
        let before = fixture.asked(0, RequestKind::GetAttr);
        sh(
            &format!("du -s {round} && stat -c %s $(seq -f {round}x/%g {FILES})"),
            &fixture.path(0, ""),
        );
        fixture.asked(0, RequestKind::GetAttr) - before < FILES / 4
    };
    assert!((0..10).any(is_cheap));
    fixture.unmount_all();
}

/// The kernel applies a listing entry by entry, and waits at a name whose lookup is under way. So the later entries'
/// attributes arrive after their invalidation.
#[test]
fn attributes_that_arrive_after_their_invalidation_are_not_used() {
    let mut fixture = Fixture::new(2, KernelCache::On);
    sh(
        "mkdir d && touch d/blocked d/f && touch -d 2001-01-01 d",
        &fixture.path(1, ""),
    );
    let listing = fs::read_dir(fixture.path(0, "d")).unwrap();

    fixture.cluster.mute.store(true, Ordering::Relaxed);
    let mut waiting = Command::new("stat").arg(fixture.path(0, "d/blocked")).spawn().unwrap();
    let mut polls_asleep = 0;
    assert!(comes_soon(|| {
        polls_asleep = if crate::signals::is_at_rest(waiting.id()) {
            polls_asleep + 1
        } else {
            0
        };
        polls_asleep == 10
    }));
    fixture.cluster.mute.store(false, Ordering::Relaxed);

    let file = fixture.path(0, "d/f");
    let (seen_mark, after_mark) = std::sync::mpsc::channel();
    let lister = std::thread::spawn(move || {
        let count = listing.count();
        after_mark.recv().unwrap();
        // Not `fs::metadata`, which asks for the birth time, and so always asks the mount.
        (count, rustix::fs::stat(file).unwrap().st_size)
    });
    let ino = InodeId(fs::metadata(fixture.path(1, "d/f")).unwrap().ino());
    assert!(comes_soon(|| fixture.mounts[0].fs.table().is_known(ino)));

    fs::write(fixture.path(1, "d/f"), "new").unwrap();
    fs::create_dir(fixture.path(1, "mark")).unwrap();
    assert!(fixture.path(0, "mark").exists());
    seen_mark.send(()).unwrap();
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    assert_eq!(lister.join().unwrap(), (2, 3));
    fixture.unmount_all();
}

/// The kernel subtracts a removed name from whatever count it has, and refuses to link a file whose count is zero.
#[test]
fn link_succeeds_while_another_thread_removes_other_names_of_the_file() {
    let mut fixture = Fixture::new(1, KernelCache::On);
    let base = fixture.path(0, "base");
    fs::write(&base, "x").unwrap();
    std::thread::scope(|threads| {
        for number in 0..3 {
            let directory = fixture.path(0, &number.to_string());
            let base = &base;
            threads.spawn(move || {
                fs::create_dir(&directory).unwrap();
                let name = directory.join("link");
                for round in 0..1500 {
                    fs::hard_link(base, &name).unwrap();
                    assert!(fs::metadata(base).unwrap().nlink() > 1);
                    if round % 2 == 1 {
                        fs::write(directory.join("new"), "").unwrap();
                        fs::rename(directory.join("new"), &name).unwrap();
                    }
                    fs::remove_file(&name).unwrap();
                    assert_ne!(fs::metadata(base).unwrap().nlink(), 0);
                }
            });
        }
    });
    assert_eq!(fs::metadata(&base).unwrap().nlink(), 1);
    fixture.unmount_all();
}
