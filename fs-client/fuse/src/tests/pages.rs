//! Pages that the kernel keeps of files, and who sees them.

use std::sync::atomic::{AtomicBool, Ordering};

use super::*;

#[test]
fn opening_a_file_again_reads_it_anew_only_if_it_has_changed() {
    let mut fixture = Fixture::new(2, KernelCache::Attributes);
    let here = fixture.path(0, "f");
    let there = fixture.path(1, "f");
    let content = |round: u8| vec![round; 300_000];
    fs::write(&there, content(0)).unwrap();
    let reads = |expected: &[u8]| {
        let before = fixture.asked(0, RequestKind::Read);
        assert!(fs::read(&here).unwrap() == expected);
        fixture.asked(0, RequestKind::Read) - before
    };
    assert!(reads(&content(0)) > 0);
    for round in 1..10 {
        assert_eq!(
            (reads(&content(round - 1)), reads(&content(round - 1))),
            (0, 0),
            "round {round}"
        );
        // Of the same length, and the time is put back.
        let writer = OpenOptions::new()
            .write(true)
            .open(if round % 3 == 0 { &here } else { &there })
            .unwrap();
        let modified = writer.metadata().unwrap().modified().unwrap();
        writer.write_all_at(&content(round), 0).unwrap();
        writer.sync_all().unwrap();
        writer.set_modified(modified).unwrap();
        drop(writer);
        // Seen here, and with it all that came before.
        fs::create_dir(fixture.path(1, &format!("effect-{round}"))).unwrap();
        while !fixture.path(0, &format!("effect-{round}")).exists() {}
        assert!(reads(&content(round)) > 0, "round {round}");
    }
    fixture.unmount_all();
}

/// What sendfile(2) gives from the beginning on.
fn sent(file: &File, out: &File, count: usize) -> Vec<u8> {
    out.set_len(0).unwrap();
    rustix::fs::seek(out, rustix::fs::SeekFrom::Start(0)).unwrap();
    let mut offset = 0;
    while rustix::fs::sendfile(out, file, Some(&mut offset), count).unwrap() > 0 {}
    let mut bytes = vec![0; offset as usize];
    out.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

#[test]
fn sendfile_gives_what_was_there_before_anything_that_was_seen() {
    for mode in [KernelCache::Off, KernelCache::Attributes] {
        let mut fixture = Fixture::new(2, mode);
        let text = |round: u32| format!("version {round:04}").into_bytes();
        fs::write(fixture.path(0, "f"), text(0)).unwrap();
        let server = File::open(fixture.path(1, "f")).unwrap();
        let out = tempfile::tempfile().unwrap();
        for round in 1..100 {
            assert_eq!(sent(&server, &out, 1000), text(round - 1));
            OpenOptions::new()
                .write(true)
                .open(fixture.path(0, "f"))
                .unwrap()
                .write_all(&text(round))
                .unwrap();
            fs::create_dir(fixture.path(0, &format!("effect-{round}"))).unwrap();
            while !fixture.path(1, &format!("effect-{round}")).exists() {}
        }
        fixture.unmount_all();
    }
}

#[test]
fn sendfile_follows_a_file_that_is_being_written() {
    const BYTES: usize = 3 << 20;
    let mut fixture = Fixture::new(2, KernelCache::Attributes);
    let content: Vec<u8> = (0..BYTES / 4)
        .flat_map(|word| (word as u32 * 7).to_le_bytes())
        .collect();
    let writer = File::create(fixture.path(0, "f")).unwrap();
    writer.sync_all().unwrap();
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for mount in [0, 0, 1] {
            let (path, content, over) = (fixture.path(mount, "f"), &content, &over);
            scope.spawn(move || {
                let (server, out) = (File::open(path).unwrap(), tempfile::tempfile().unwrap());
                let mut offset = 0;
                let mut send_rest = || {
                    while rustix::fs::sendfile(&out, &server, Some(&mut offset), BYTES).unwrap() > 0 {}
                    offset as usize == BYTES
                };

                let started = std::time::Instant::now();
                while !send_rest() && !over.load(Ordering::Relaxed) && started.elapsed() < HANG {
                    std::thread::sleep(Duration::from_micros(100));
                }
                assert!(comes_soon(send_rest), "mount {mount}: it ends at {offset} for ever");

                let mut bytes = vec![0; offset as usize];
                out.read_exact_at(&mut bytes, 0).unwrap();
                assert!(bytes == *content, "mount {mount}: other bytes than were written");
            });
        }
        for piece in content.chunks(7_777) {
            (&writer).write_all(piece).unwrap();
        }
        writer.sync_all().unwrap();
        over.store(true, Ordering::Relaxed);
    });
    drop(writer);
    fixture.unmount_all();
}

#[test]
fn target_of_a_symlink_is_requested_once_and_a_replaced_one_is_followed() {
    let mut fixture = Fixture::new(2, KernelCache::Attributes);
    for target in ["the first target", "second"] {
        symlink(target, fixture.path(1, "new")).unwrap();
        fs::rename(fixture.path(1, "new"), fixture.path(1, "link")).unwrap();
        let before = fixture.asked(0, RequestKind::Other);
        for _ in 0..100 {
            assert_eq!(fs::read_link(fixture.path(0, "link")).unwrap(), Path::new(target));
        }
        assert_eq!(fixture.asked(0, RequestKind::Other) - before, 1);
    }
    fixture.unmount_all();
}

#[test]
fn sequential_reader_gets_large_requests_where_sysfs_is_writable() {
    const MIB: u64 = 16;
    let mut fixture = Fixture::new(2, KernelCache::Attributes);
    File::create(fixture.path(1, "f")).unwrap().set_len(MIB << 20).unwrap();
    let (mut file, mut buffer) = (File::open(fixture.path(0, "f")).unwrap(), vec![0; 64 << 10]);
    while file.read(&mut buffer).unwrap() > 0 {}
    drop(file);
    let requests = fixture.asked(0, RequestKind::Read);
    // The kernel's default window takes eight requests per MiB.
    let is_raised = rustix::fs::access("/sys/class/bdi", rustix::fs::Access::WRITE_OK).is_ok();
    assert_eq!(requests < 6 * MIB, is_raised, "{requests} requests for {MIB} MiB");
    fixture.unmount_all();
}

#[test]
fn open_file_keeps_its_pages_until_its_content_changes() {
    let mut fixture = Fixture::new(2, KernelCache::Attributes);
    let there = |name: &str| fixture.path(1, name);
    fs::write(there("f"), vec![1; 300_000]).unwrap();
    let reader = File::open(fixture.path(0, "f")).unwrap();
    let out = tempfile::tempfile().unwrap();
    let reads = |step: &str, expected: u8| {
        // Seen here, and with it all that came before.
        fs::create_dir(there(step)).unwrap();
        while !fixture.path(0, step).exists() {}
        let before = fixture.asked(0, RequestKind::Read);
        assert!(sent(&reader, &out, 300_000) == vec![expected; 300_000], "{step}");
        fixture.asked(0, RequestKind::Read) - before
    };
    assert!(reads("first", 1) > 0);

    fs::set_permissions(there("f"), std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    assert_eq!(reads("chmod", 1), 0);
    rustix::fs::setxattr(there("f"), "user.colour", b"red", rustix::fs::XattrFlags::empty()).unwrap();
    assert_eq!(reads("setxattr", 1), 0);
    fs::hard_link(there("f"), there("g")).unwrap();
    fs::rename(there("f"), there("h")).unwrap();
    assert_eq!(reads("link and rename", 1), 0);

    OpenOptions::new()
        .write(true)
        .open(there("h"))
        .unwrap()
        .write_all(&vec![2; 300_000])
        .unwrap();
    assert!(reads("write", 2) > 0);
    drop(reader);
    fixture.unmount_all();
}

#[test]
fn sendfile_reaches_the_end_of_a_file_that_has_grown_and_then_changed_its_mode() {
    // Longer than the pause before a changed file's attributes are refreshed.
    const REFRESH: Duration = Duration::from_millis(600);
    let mut fixture = Fixture::new(2, KernelCache::Attributes);
    let (here, there) = (fixture.path(0, "f"), fixture.path(1, "f"));
    fs::write(&there, vec![1; 100_000]).unwrap();
    let reader = File::open(&here).unwrap();
    let out = tempfile::tempfile().unwrap();
    assert_eq!(sent(&reader, &out, 100_000).len(), 100_000);

    // The kernel's size is not extended while this is open.
    let writer = OpenOptions::new().read(true).write(true).open(&here).unwrap();
    OpenOptions::new()
        .append(true)
        .open(&there)
        .unwrap()
        .write_all(&vec![2; 100_000])
        .unwrap();
    std::thread::sleep(REFRESH);
    fs::set_permissions(&there, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();
    std::thread::sleep(REFRESH);
    drop(writer);

    assert!(comes_soon(|| rustix::fs::sendfile(
        &out,
        &reader,
        Some(&mut 100_000),
        100_000
    )
    .unwrap()
        > 0));
    drop(reader);
    fixture.unmount_all();
}

#[test]
fn stat_flushes_a_large_write_only_for_its_writer() {
    const BYTES: u64 = 1 << 20;
    /// After this time the mount may have flushed by itself.
    const UNFLUSHED_TIME: Duration = Duration::from_secs(4);
    let mut fixture = Fixture::new(2, KernelCache::On);
    let here = fixture.path(0, "f");
    let there = fixture.path(1, "f");
    File::create(&here)
        .unwrap()
        .set_modified(std::time::UNIX_EPOCH)
        .unwrap();

    // Started first, because a child closes the descriptors that it has inherited, which flushes.
    let mut bystander = Command::new("sh")
        .args(["-c", r#"read go; stat -c '%s %Y' "$0""#])
        .arg(&here)
        .stdin(std::process::Stdio::piped())
        .stdout(std::process::Stdio::piped())
        .spawn()
        .unwrap();
    let began = std::time::Instant::now();
    let mut file = OpenOptions::new().write(true).open(&here).unwrap();
    file.write_all(&vec![1; BYTES as usize]).unwrap();

    drop(bystander.stdin.take());
    let shown = String::from_utf8(bystander.wait_with_output().unwrap().stdout).unwrap();
    let (size, modified) = shown.trim().split_once(' ').unwrap();
    assert_eq!(size, BYTES.to_string());
    assert_ne!(modified, "0");
    assert!(fs::metadata(&there).unwrap().len() == 0 || began.elapsed() > UNFLUSHED_TIME);

    let own = file.metadata().unwrap().modified().unwrap();
    drop(file);
    assert_eq!(fs::metadata(&here).unwrap().modified().unwrap(), own);
    assert!(comes_soon(|| fs::metadata(&there).unwrap().len() == BYTES));
    fixture.unmount_all();
}
