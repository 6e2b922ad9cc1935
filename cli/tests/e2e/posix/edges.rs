//! Calls that FUSE splits, defers or describes incompletely, and that must work as on a local file system nevertheless.

use std::os::fd::AsRawFd;

use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use super::*;

/// `struct iocb` of `linux/aio_abi.h`, for a little-endian machine.
#[repr(C)]
#[derive(Default)]
struct AioRequest {
    data: u64,
    key: u32,
    rw_flags: u32,
    opcode: u16,
    priority: i16,
    descriptor: u32,
    buffer: u64,
    len: u64,
    offset: i64,
    unused: [u64; 2],
}

/// One write by io_submit(2). Returns its result.
#[allow(unsafe_code)]
fn write_asynchronously(file: &File, bytes: &[u8]) -> i64 {
    const IOCB_CMD_PWRITE: u16 = 1;
    let (descriptor, buffer, len) = (file.as_raw_fd() as u32, bytes.as_ptr() as u64, bytes.len() as u64);
    let request = AioRequest {
        opcode: IOCB_CMD_PWRITE,
        descriptor,
        buffer,
        len,
        ..AioRequest::default()
    };
    let (requests, mut context, mut event) = ([&raw const request], 0_u64, [0_i64; 4]);
    // SAFETY: the request, its buffer and the event outlive the context, whose destruction waits for the write.
    unsafe {
        assert_eq!(libc::syscall(libc::SYS_io_setup, 1_u64, &raw mut context), 0);
        let submitted = libc::syscall(libc::SYS_io_submit, context, 1_i64, requests.as_ptr());
        if submitted == 1 {
            libc::syscall(
                libc::SYS_io_getevents,
                context,
                1_i64,
                1_i64,
                event.as_mut_ptr(),
                0_usize,
            );
        }
        libc::syscall(libc::SYS_io_destroy, context);
        assert_eq!(submitted, 1);
    }
    event[2]
}

#[test]
fn asynchronous_appends_are_stored_in_order() {
    let cluster = Cluster::shared();
    let content = Random::new(7).bytes(8 * MIB as usize);
    for (round, flags) in [libc::O_DIRECT, 0, libc::O_DIRECT].into_iter().enumerate() {
        let path = cluster.path("us", format!("us/appended-{round}"));
        let file = File::options()
            .append(true)
            .create_new(true)
            .custom_flags(flags)
            .open(&path)
            .unwrap();
        assert_eq!(write_asynchronously(&file, &content), content.len() as i64);
        drop(file);
        same_bytes(&format!("round {round}"), &fs::read(&path).unwrap(), &content);
    }
}

#[test]
fn listing_ends_although_each_entry_is_renamed() {
    const FILES: usize = 1100;
    let cluster = Cluster::up(Options::default());
    let journaled = cluster
        .second_mount("us", &["-o", "durability=fsync"])
        .join("us/renamed");
    let plain = cluster.path("us", "us/renamed");
    fs::create_dir(&journaled).unwrap();
    for number in 0..FILES {
        File::create(journaled.join(format!("{number:04}"))).unwrap();
    }
    let rename_all = |lister: &Path, renamer: &Path| {
        let (before, mut listed) = (names(lister), Vec::new());
        for entry in fs::read_dir(lister).unwrap().take(FILES + 10) {
            let name = entry.unwrap().file_name().into_string().unwrap();
            fs::rename(renamer.join(&name), renamer.join(format!("{name}+"))).unwrap();
            listed.push(name);
        }
        listed.sort();
        assert!(listed == before, "{} names listed of {}", listed.len(), before.len());
    };
    rename_all(&journaled, &journaled);
    File::open(&journaled).unwrap().sync_all().unwrap();
    let is_current = || (plain.exists() && names(&plain) == names(&journaled)).then_some(());
    eventually("the other mount to see all renames", is_current);
    rename_all(&plain, &journaled);

    // Files whose creation is deferred count as present when the listing begins.
    let drafts = cluster.path("us", "us/drafts");
    fs::create_dir(&drafts).unwrap();
    let _open: Vec<_> = (0..40)
        .map(|number| File::create(drafts.join(number.to_string())).unwrap())
        .collect();
    let rename = |entry: std::io::Result<fs::DirEntry>| {
        let path = entry.unwrap().path();
        fs::rename(&path, format!("{}+", path.display())).unwrap();
    };
    assert_eq!(fs::read_dir(&drafts).unwrap().take(50).map(rename).count(), 40);
}

/// `F_OFD_SETLK` or `F_OFD_GETLK` for a write lock on ten bytes. Returns the kind that the kernel leaves in the request.
#[allow(unsafe_code)]
fn lock_range(file: &File, command: i32) -> std::io::Result<i32> {
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: 0,
        l_start: 10,
        l_len: 10,
        l_pid: 0,
    };
    // SAFETY: the lock lives until the call returns.
    match unsafe { libc::fcntl(file.as_raw_fd(), command, &raw mut lock) } {
        0 => Ok(lock.l_type.into()),
        _ => Err(std::io::Error::last_os_error()),
    }
}

#[test]
fn locks_of_an_open_file_end_with_its_last_close() {
    let cluster = Cluster::shared();
    let path = cluster.path("us", "eu/closed");
    create(&path, b"").unwrap();
    let open = || open_flags(&path, 0).unwrap();
    let observer = open();
    let is_free = || lock_range(&observer, libc::F_OFD_GETLK).unwrap() == libc::F_UNLCK;
    let lock_and_close = || -> Result<(), &str> {
        lock_range(&open(), libc::F_OFD_SETLK).unwrap();
        lock_range(&open(), libc::F_OFD_SETLK).map_err(|_| "the range that was just closed is refused")?;
        is_free().then_some(()).ok_or("the range stays locked")?;
        flock(open(), FlockOperation::NonBlockingLockExclusive).unwrap();
        is_free().then_some(()).ok_or("the flock stays")
    };

    for round in 0..30 {
        eventually("a round in which the locks end with their files", || {
            let started = Instant::now();
            let Err(problem) = lock_and_close() else {
                return Some(());
            };

            // close(2) does not wait for the kernel's release, and the mount expects that only for so long.
            assert!(
                started.elapsed() >= Duration::from_millis(250),
                "round {round}: {problem}"
            );
            eprintln!("round {round}, after {:?}: {problem}", started.elapsed());
            eventually("the late release", || is_free().then_some(()));
            None
        });
    }

    let holder = open();
    lock_range(&holder, libc::F_OFD_SETLK).unwrap();
    drop(holder.try_clone().unwrap());
    assert_eq!(
        lock_range(&observer, libc::F_OFD_GETLK).unwrap(),
        libc::F_WRLCK,
        "a descriptor is left"
    );
    refused(lock_range(&observer, libc::F_OFD_SETLK), Errno::AGAIN);
}

/// A user, its primary group and its other groups.
type Caller = (u32, u32, &'static [u32]);

/// Runs `call` in a thread with the caller's credentials.
fn as_caller((uid, gid, groups): Caller, call: impl FnOnce() + Send) {
    thread::scope(|scope| {
        scope.spawn(|| {
            set_thread_groups(&groups.iter().copied().map(Gid::from_raw).collect::<Vec<_>>()).unwrap();
            set_thread_res_gid(None, Gid::from_raw(gid), None).unwrap();
            set_thread_res_uid(None, Uid::from_raw(uid), None).unwrap();
            call();
        });
    });
}

#[test]
fn access_list_from_outside_the_group_clears_the_set_group_id_bit() {
    const OWNER: u32 = 1234;
    const GROUP: u32 = 4321;
    const OUTSIDER: Caller = (OWNER, OWNER, &[]);
    let cluster = Cluster::shared();
    let named = access_list(&[(1, 7, ANY), (2, 7, NOBODY), (4, 5, ANY), (16, 7, ANY), (32, 5, ANY)]);
    let plain = access_list(&[(1, 7, ANY), (4, 7, ANY), (32, 5, ANY)]);
    let cases = [
        (OUTSIDER, ACCESS, &named, 0o102_755, 0o775),
        (OUTSIDER, ACCESS, &plain, 0o106_745, 0o4775),
        (OUTSIDER, ACCESS, &named, 0o100_755, 0o775),
        (OUTSIDER, "user.note", &named, 0o102_755, 0o2755),
        (OUTSIDER, ACCESS, &named, 0o42_755, 0o775),
        (OUTSIDER, DEFAULT, &named, 0o42_755, 0o2755),
        ((OWNER, GROUP, &[]), ACCESS, &named, 0o102_755, 0o2775),
        ((OWNER, OWNER, &[5, GROUP]), ACCESS, &named, 0o102_755, 0o2775),
        ((0, 0, &[]), ACCESS, &named, 0o102_755, 0o2775),
    ];
    for (number, (caller, name, list, before, after)) in cases.into_iter().enumerate() {
        let path = cluster.path("us", format!("us/case-{number}"));
        if before & libc::S_IFDIR != 0 {
            fs::create_dir(&path)
        } else {
            create(&path, b"")
        }
        .unwrap();
        chown(&path, Some(OWNER), Some(GROUP)).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(before)).unwrap();
        as_caller(caller, || {
            rustix::fs::setxattr(&path, name, list, XattrFlags::empty()).unwrap()
        });
        for path in [cluster.seen("eu", &path), path] {
            let mode = fs::metadata(path).unwrap().mode() & 0o7777;
            assert!(
                mode == after,
                "{name} on {before:o} by {caller:?}: {mode:o} instead of {after:o}"
            );
        }
    }
}
