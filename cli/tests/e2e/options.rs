//! What mounts promise by option: linearizable answers, and what becomes of calls that need a region that is cut off.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use test_tier::{pick, scaled};

use crate::common::cluster::{Cluster, Options, REGIONS, at_best, binary, eventually};
use crate::common::files::{create, exists, in_time, names, text};
use crate::history::catch_up;

#[test]
fn options_of_an_embedded_cluster_are_those_of_all_its_mounts() {
    let extra = ["-o", "noexec,kernel_cache=names,read_ahead=1MiB"]
        .map(str::to_owned)
        .to_vec();
    let cluster = Cluster::up(Options {
        extra,
        ..Options::default()
    });
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
    for region in REGIONS {
        let point = format!(" {} ", cluster.mount(region).display());
        let line = mounts.lines().find(|line| line.contains(&point)).unwrap();
        assert!(
            line.split(' ')
                .nth(3)
                .unwrap()
                .split(',')
                .any(|option| option == "noexec"),
            "{line}"
        );

        let device = fs::metadata(cluster.mount(region)).unwrap().dev();
        let setting = format!(
            "/sys/class/bdi/{}:{}/read_ahead_kb",
            rustix::fs::major(device),
            rustix::fs::minor(device)
        );
        // In a container the mount only warns.
        if rustix::fs::access(&setting, rustix::fs::Access::WRITE_OK).is_ok() {
            assert_eq!(fs::read_to_string(&setting).unwrap().trim(), "1024");
        }
    }
    create(&cluster.path("us", "us/f"), b"x").unwrap();
    assert_eq!(text(&cluster.path("us", "us/f")), "x");
}

/// What was just done through one mount is seen through the other, by every kind of call.
fn never_stale(writer: &Path, reader: &Path, elsewhere: &Path, rounds: u64) {
    let (file, there) = (writer.join("file"), reader.join("file"));
    create(&file, b"before").unwrap();
    let mut open = File::open(&there).unwrap();
    for round in 0..rounds {
        let content = format!("round {round}").repeat(if round % 3 == 0 { 2000 } else { 1 });
        // In place: the same length as in some earlier round.
        fs::write(&file, &content).unwrap();
        assert_eq!(text(&there), content, "content, round {round}");
        io::Seek::rewind(&mut open).unwrap();
        let mut seen = String::new();
        open.read_to_string(&mut seen).unwrap();
        assert_eq!(seen, content, "content of an open file, round {round}");
        assert_eq!(
            fs::metadata(&there).unwrap().len(),
            content.len() as u64,
            "size, round {round}"
        );

        let mode = 0o600 + u32::try_from(round % 8).unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
        assert_eq!(
            fs::metadata(&there).unwrap().mode() & 0o777,
            mode,
            "mode, round {round}"
        );
        rustix::fs::setxattr(
            &file,
            "user.round",
            round.to_string().as_bytes(),
            rustix::fs::XattrFlags::empty(),
        )
        .unwrap();
        let mut value = [0; 32];
        let len = rustix::fs::getxattr(&there, "user.round", &mut value[..]).unwrap();
        assert_eq!(&value[..len], round.to_string().as_bytes(), "xattr, round {round}");

        let name = format!("new-{round}");
        assert!(!exists(&reader.join(&name)), "looked for in vain before");
        create(&writer.join(&name), b"new").unwrap();
        assert!(exists(&reader.join(&name)), "name, round {round}");
        assert!(names(reader).contains(&name), "listing, round {round}");
        // To another group: who asks the one must not miss what was acknowledged by the other.
        let moved = elsewhere.join(format!("{}-{name}", writer.file_name().unwrap().to_string_lossy()));
        fs::rename(writer.join(&name), &moved).unwrap();
        assert!(!exists(&reader.join(&name)), "moved away, round {round}");
        fs::rename(&moved, writer.join(&name)).unwrap();
        assert_eq!(text(&reader.join(&name)), "new", "moved back, round {round}");
        fs::remove_file(writer.join(&name)).unwrap();
        assert!(!names(reader).contains(&name), "removed, round {round}");
        assert!(!exists(&reader.join(&name)), "removed, round {round}");
    }
}

#[test]
fn linearizable_mounts_see_at_once_what_was_done_elsewhere() {
    let cluster = Cluster::up(Options::wan("geo3-fast"));
    let reader = cluster.second_mount("eu", &["-o", "consistency=linearizable"]);
    for home in ["us", "eu", "ap"] {
        fs::create_dir(cluster.path("us", format!("{home}/new"))).unwrap();
    }
    cluster.create_dir_in_parents_group(&cluster.path("us", "new"));
    for (home, other) in [("us/new", "eu/new"), ("eu/new", "us/new"), ("new", "ap/new")] {
        eprintln!("{home}");
        let started = Instant::now();
        never_stale(
            &cluster.path("us", home),
            &reader.join(home),
            &cluster.path("us", other),
            pick(3, 10),
        );
        eprintln!("{:?}", started.elapsed());
    }
    // It is a mount like others: it writes, and reads what it wrote.
    let own = reader.join("eu/new/own");
    let mut file = File::options().create(true).append(true).open(&own).unwrap();
    file.write_all(b"one").unwrap();
    assert_eq!(text(&own), "one");
    drop(file);
    cluster.check_digests();
}

/// Replaces a file at once, as programs do that never want half of one to be seen.
fn replace(path: &Path, make: impl FnOnce(&Path)) {
    let new = path.with_extension("new");
    make(&new);
    fs::rename(new, path).unwrap();
}

/// Jobs that follow each other on different machines, and tell each other nothing by the file system.
#[test]
fn what_was_closed_elsewhere_is_there_for_whoever_opens_it_next() {
    let cluster = Cluster::up(Options::wan("geo3-fast"));
    let mount = cluster.second_mount("eu", &["-o", "consistency=close-to-open"]);
    for home in ["us", "eu"] {
        let (writer, reader) = (cluster.path("us", home).join("jobs"), mount.join(home).join("jobs"));
        fs::create_dir(&writer).unwrap();
        assert_eq!(names(&reader), [""; 0]);
        for round in 0..scaled(60) {
            let (name, content) = (
                format!("out{}", round % 7),
                format!("{round} ").repeat(1 + round % 2 * 2000),
            );
            match round % 3 {
                0 => fs::write(writer.join(&name), &content).unwrap(),
                _ => replace(&writer.join(&name), |new| fs::write(new, &content).unwrap()),
            }
            assert_eq!(text(&reader.join(&name)), content, "{home}, round {round}");
            // The same by a directory and a link that change.
            let release = format!("release-{round}");
            fs::create_dir(writer.join(&release)).unwrap();
            fs::write(writer.join(&release).join("f"), &content).unwrap();
            assert!(names(&reader).contains(&release), "{home}, round {round}");
            replace(&writer.join("current"), |new| {
                std::os::unix::fs::symlink(&release, new).unwrap()
            });
            assert_eq!(text(&reader.join("current/f")), content, "{home}, round {round}");
            fs::remove_file(writer.join(&name)).unwrap();
            assert_eq!(
                File::open(reader.join(&name)).unwrap_err().kind(),
                io::ErrorKind::NotFound,
                "round {round}"
            );
        }
    }
}

#[test]
fn sync_commits_what_was_written_and_shows_what_was_done_elsewhere() {
    let cluster = Cluster::up(Options::wan("geo3-fast"));
    let mut open = Vec::new();
    let sync = |region: &str| cluster.globalfs_ok(&["sync", cluster.path(region, "eu").to_str().unwrap()]);
    for round in 0..10 {
        let content = format!("{round} ").repeat(1 + round % 2 * 2000);
        for home in ["us", "eu", ""] {
            let mut file = File::create(cluster.path("us", home).join("out")).unwrap();
            file.write_all(content.as_bytes()).unwrap();
            // Nobody has synced it.
            open.push(file);
        }
        sync("us");
        sync("ap");
        for home in ["us", "eu", ""] {
            assert_eq!(
                text(&cluster.path("ap", home).join("out")),
                content,
                "{home}, round {round}"
            );
        }
    }
    let elsewhere = cluster.globalfs(&["sync", "/"]);
    assert!(!elsewhere.status.success() && String::from_utf8_lossy(&elsewhere.stderr).contains("not inside a"));
}

fn list(path: &Path) -> Child {
    Command::new("ls")
        .arg(path)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap()
}

fn has_ended(child: &mut Child) -> bool {
    child.try_wait().unwrap().is_some()
}

fn succeeds(child: &mut Child) -> bool {
    eventually("a program to end", || child.try_wait().unwrap()).success()
}

/// Create, write, rename, list, read, remove where nothing needs the other region.
fn work_at_home(home: &Path) {
    static NUMBER: AtomicU64 = AtomicU64::new(0);

    let work = || {
        // A new one each time, because a call that has timed out may still take effect.
        let directory = home.join(NUMBER.fetch_add(1, Ordering::Relaxed).to_string());
        fs::create_dir(&directory)?;

        let started = Instant::now();
        create(&directory.join("one"), b"at home")?;
        fs::rename(directory.join("one"), directory.join("two"))?;
        assert_eq!(fs::read(directory.join("two"))?, b"at home");
        let listed: io::Result<Vec<_>> = fs::read_dir(&directory)?.map(|entry| Ok(entry?.file_name())).collect();
        assert_eq!(listed?, ["two"]);
        fs::remove_file(directory.join("two"))?;
        Ok(started.elapsed())
    };
    at_best("work at home", Duration::from_secs(3), || in_time(work).unwrap());
}

/// How long a call takes that must fail for want of a region.
fn time_to_fail(what: &str, call: impl FnOnce() -> io::Result<()>) -> Duration {
    let started = Instant::now();
    let error = call().unwrap_err();
    eprintln!("{what}: {error} after {:?}", started.elapsed());

    let known = [libc::ETIMEDOUT, libc::EHOSTUNREACH, libc::EIO];
    assert!(known.contains(&error.raw_os_error().unwrap()), "{what}: {error}");
    started.elapsed()
}

#[test]
fn calls_that_need_a_cut_off_region_fail_in_time() {
    const DEADLINE: Duration = Duration::from_secs(3);
    let cluster = Cluster::up(Options::wan("geo3-fast").no_follow());
    let mount = cluster.second_mount("us", &["--on-cut", "error", "-o", "deadline=3s"]);
    let (home, far) = (mount.join("us/home"), mount.join("eu/far"));
    in_time(|| fs::create_dir_all(&home)).unwrap();
    work_at_home(&home);

    let mut attempt = 0;
    at_best("the slowest failure", DEADLINE + Duration::from_secs(1), || {
        attempt += 1;
        cluster.heal();
        in_time(|| fs::create_dir_all(&far).and_then(|()| fs::write(far.join("file"), b"far"))).unwrap();

        // What nobody knows here: names of the other region, and content that is in its bucket though the file lives here.
        let [unknown, blob] = ["eu", "us"].map(|region| format!("{region}/unknown-{attempt}"));
        fs::create_dir(cluster.path("eu", &unknown)).unwrap();
        create(&cluster.path("eu", &unknown).join("file"), b"far").unwrap();
        fs::create_dir(cluster.path("eu", &blob)).unwrap();
        create(&cluster.path("eu", &blob).join("blob"), &vec![1; 1 << 20]).unwrap();
        cluster.cut("us", "eu");

        let unknown = mount.join(unknown);
        let blob = mount.join(blob).join("blob");
        thread::scope(|scope| {
            let calls = [
                scope.spawn(|| time_to_fail("create", || create(&far.join(format!("new-{attempt}")), b"new"))),
                scope.spawn(|| time_to_fail("create where nothing is known", || create(&unknown.join("new"), b"new"))),
                scope.spawn(|| time_to_fail("stat", || fs::metadata(unknown.join("file")).map(drop))),
                scope.spawn(|| time_to_fail("list", || fs::read_dir(&unknown)?.try_for_each(|entry| entry.map(drop)))),
                scope.spawn(|| time_to_fail("read", || fs::read(&blob).map(drop))),
            ];
            calls.into_iter().map(|call| call.join().unwrap()).max().unwrap()
        })
    });

    // By now it is known: nobody waits any more.
    thread::sleep(DEADLINE);
    at_best("the slowest refusal", Duration::from_secs(1), || {
        let round = |round: u32| {
            let times = [
                time_to_fail("mkdir", || fs::create_dir(far.join(format!("directory-{round}")))),
                time_to_fail("chmod", || {
                    fs::set_permissions(far.join("file"), fs::Permissions::from_mode(0o600))
                }),
                time_to_fail("rename", || fs::rename(far.join("file"), home.join("file"))),
            ];
            work_at_home(&home);
            times
        };
        (0..5).flat_map(round).max().unwrap()
    });

    cluster.heal();
    eventually("the region to be there again", || {
        fs::write(far.join("after"), b"after").ok()
    });
    assert_eq!(in_time(|| fs::read(far.join("after"))).unwrap(), b"after");
    assert!(
        in_time(|| fs::exists(far.join("file"))).unwrap(),
        "a refused rename has no effect"
    );
    in_time(|| {
        if fs::exists(home.join("file"))? {
            Ok(())
        } else {
            fs::rename(far.join("file"), home.join("file"))
        }
    })
    .unwrap();
    cluster.check_digests();
}

#[test]
fn calls_that_need_a_cut_off_region_wait_for_it_or_for_ctrl_c() {
    let cluster = Cluster::up(Options::wan("geo3-fast").no_follow());
    let mount = cluster.second_mount("us", &["--on-cut", "block", "--deadline", "2s"]);
    let (home, far) = (mount.join("us/home"), mount.join("eu/far"));
    fs::create_dir(&home).unwrap();
    fs::create_dir(&far).unwrap();
    for directory in ["made", "listed"] {
        fs::create_dir(far.join(directory)).unwrap();
    }
    cluster.cut("us", "eu");
    let made = far.join("made/during");
    let maker = thread::spawn(move || create(&made, b"during"));
    // A directory that was never listed is not known here.
    let mut lister = list(&far.join("listed"));
    let mut interrupted = list(&far.join("listed"));
    thread::sleep(Duration::from_secs(5));
    assert!(!maker.is_finished(), "waits beyond every deadline");
    assert!(!has_ended(&mut lister) && !has_ended(&mut interrupted));
    work_at_home(&home);
    let pid = Pid::from_child(&interrupted);
    kill_process(pid, Signal::INT).unwrap();
    assert!(!succeeds(&mut interrupted), "Ctrl-C ends the wait");
    assert!(!maker.is_finished() && !has_ended(&mut lister), "the others wait on");
    cluster.heal();
    eventually("what waited to go on", || maker.is_finished().then_some(()));
    maker.join().unwrap().unwrap();
    assert!(succeeds(&mut lister));
    assert_eq!(names(&far.join("made")), ["during"], "once");
    assert_eq!(text(&far.join("made/during")), "during");
    cluster.check_digests();
}

#[test]
fn ctrl_c_ends_the_wait_of_a_program_that_the_mount_cannot_see() {
    let cluster = Cluster::up(Options::wan("geo3-fast").no_follow());
    fs::create_dir(cluster.path("eu", "eu/listed")).unwrap();
    let point = cluster.folder().join("contained");
    fs::create_dir(&point).unwrap();
    // In a container of its own its process does not see who uses the mount.
    let config = cluster.data().join("cluster.toml");
    let mut mount = Command::new("unshare")
        .args([
            "--pid",
            "--fork",
            "--kill-child",
            binary(),
            "mount",
            "--foreground",
            "--on-cut",
            "block",
            "--region",
            "us",
        ])
        .arg("--config")
        .args([&config, &point])
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    let far = point.join("eu");
    eventually("the mount", || exists(&far.join("listed")).then_some(()));
    cluster.cut("us", "eu");
    let mut lister = list(&far.join("listed"));
    thread::sleep(Duration::from_secs(2));
    assert!(!has_ended(&mut lister));
    kill_process(Pid::from_child(&lister), Signal::INT).unwrap();
    assert!(!succeeds(&mut lister), "Ctrl-C ends the wait");
    mount.kill().unwrap();
    mount.wait().unwrap();
}

/// Waits until the mount has inode numbers to give away: until then new files are created at once.
fn await_late_creation(mount: &Path, elsewhere: &Path) {
    let mut round = 0;
    eventually("a file that is created late", || {
        round += 1;
        let name = format!("probe-{round}");
        let _open = File::create(mount.join(&name)).unwrap();
        (!exists(&elsewhere.join(&name))).then_some(())
    });
}

#[test]
fn files_that_are_created_late_are_there_for_their_mount_and_whole_for_others() {
    let cluster = Cluster::up(Options::wan("geo3-fast"));
    let mount = cluster.second_mount("us", &["-o", "create=deferred"]);
    let (here, there) = (mount.join("us/new"), cluster.path("us", "us/new"));
    fs::create_dir(&here).unwrap();
    await_late_creation(&here, &there);
    for round in 0..100 {
        let (name, content) = (
            format!("f-{round}"),
            format!("content {round}").repeat(1 + round % 3 * 500),
        );
        let mut file = File::create(here.join(&name)).unwrap();
        if round % 4 == 0 {
            assert!(exists(&here.join(&name)) && names(&here).contains(&name));
        }
        file.write_all(content.as_bytes()).unwrap();
        drop(file);
        // The other mount is causal, and has seen nothing that depends on the close.
        eventually("the name", || exists(&there.join(&name)).then_some(()));
        assert_eq!(text(&there.join(&name)), content, "closed, so it is whole");
    }
    // One that stays open.
    let mut log = File::create(here.join("log")).unwrap();
    log.write_all(b"line").unwrap();
    eventually("the log", || exists(&there.join("log")).then_some(()));
    log.sync_all().unwrap();
    // The other mount has looked at it before, and may trail behind what nothing that it has seen since depends on.
    eventually("the line", || (text(&there.join("log")) == "line").then_some(()));
    let number = log.metadata().unwrap().ino();
    drop(log);
    assert_eq!(fs::metadata(there.join("log")).unwrap().ino(), number);
    // Many at once, in one directory and in a far one.
    for home in [&here, &mount.join("eu")] {
        thread::scope(|scope| {
            for writer in 0..8 {
                scope.spawn(move || {
                    for round in 0..20 {
                        fs::write(home.join(format!("{writer}-{round}")), format!("{writer} {round}")).unwrap();
                    }
                });
            }
        });
    }
    for region in ["us", "eu"] {
        catch_up(&cluster, &cluster.mount(region));
    }
    for (writer, round) in (0..8).flat_map(|writer| (0..20).map(move |round| (writer, round))) {
        let (name, content) = (format!("{writer}-{round}"), format!("{writer} {round}"));
        assert_eq!(text(&there.join(&name)), content);
        assert_eq!(text(&cluster.path("eu", "eu").join(&name)), content);
    }
    cluster.check_digests();
}

#[test]
fn late_files_of_one_name_are_one_file() {
    let cluster = Cluster::up(Options::wan("geo3-fast"));
    let mounts = [("us", "us"), ("us", "ap")]
        .map(|(home, region)| cluster.second_mount(region, &["-o", "create=deferred"]).join(home));
    let plain = cluster.path("us", "us");
    await_late_creation(&mounts[0], &plain);
    await_late_creation(&mounts[1], &plain);
    for round in 0..30 {
        let name = format!("both-{round}");
        thread::scope(|scope| {
            for (at, mount) in mounts.iter().enumerate() {
                let name = &name;
                scope.spawn(move || {
                    let mut file = File::create(mount.join(name)).unwrap();
                    file.write_all(at.to_string().repeat(10 + at * 20).as_bytes()).unwrap();
                    file.sync_all().unwrap();
                    // Whoever was late goes on in the other one's file.
                    file.write_all(at.to_string().as_bytes()).unwrap();
                });
            }
        });
        catch_up(&cluster, &plain);
        let left = text(&plain.join(&name));
        assert_eq!(names(&plain).iter().filter(|found| **found == name).count(), 1);
        assert!((11..=31).contains(&left.len()), "{left:?}");
        for mount in &mounts {
            eventually("the same content", || (text(&mount.join(&name)) == left).then_some(()));
        }
    }
    cluster.check_digests();
}
