//! Processes are killed at any moment: nothing acknowledged is lost, nothing is half done, nothing is done twice.

use std::fs::{self, File};
use std::io::Write;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use test_tier::pick;

use crate::common::cluster::{Cluster, Options, Part, REGIONS, at_best, eventually};
use crate::common::files::{Random, StopAtEnd, create, exists, in_time};
use crate::common::journal::{OF_DEAD_MOUNTS, check_all, work_while, workers};

#[test]
fn killed_nodes_lose_nothing_and_their_clients_wait() {
    let cluster = Cluster::up(Options::wan("geo3-fast").patient());
    let mut workers = workers(&cluster, &[], &[]);
    let mut random = Random::new(30);
    for round in 0..pick(1, 3) {
        work_while(&mut workers, |progress| {
            for region in REGIONS {
                thread::sleep(Duration::from_millis(200 + random.below(1200)));
                let down = Duration::from_millis(random.below(2500));
                eprintln!("round {round}: kill {region}-1 for {down:?}");
                cluster.kill_for(&Part::Node(format!("{region}-1")), down);
            }

            // Every client gets on after the outages.
            progress.await_work(20, 51);
        });
        check_all(&cluster, &mut workers);
    }
}

#[test]
fn killed_mounts_lose_nothing_acknowledged() {
    let cluster = Cluster::up(Options::default());
    let mut workers = workers(&cluster, &["us", "ap"], OF_DEAD_MOUNTS);
    let mut random = Random::new(31);
    for round in 0..pick(1, 3) {
        work_while(&mut workers, |progress| {
            progress.await_work(3, 0);
            for region in ["us", "ap"] {
                thread::sleep(Duration::from_millis(300 + random.below(1000)));
                eprintln!("round {round}: kill the mount of {region}");
                cluster.kill_for(&Part::Mount(region.into()), Duration::from_millis(random.below(800)));
            }
            progress.await_work(20, 0);
        });
        check_all(&cluster, &mut workers);
    }
}

#[test]
fn killing_everything_at_once_loses_nothing_acknowledged() {
    let mut cluster = Cluster::up(Options::default());
    let mut workers = workers(&cluster, &REGIONS, OF_DEAD_MOUNTS);
    let mut random = Random::new(32);
    for round in 0..pick(2, 4) {
        let work = Duration::from_millis(1000 + random.below(1500));
        let again = Mutex::new(&mut cluster);
        work_while(&mut workers, |progress| {
            progress.await_work(3, 0);
            thread::sleep(work);
            eprintln!("round {round}: kill everything");
            again.lock().unwrap().kill_all();
        });
        cluster.start();
        check_all(&cluster, &mut workers);
    }
}

/// Creates files from before a node is killed until many have been made without it. Returns the longest time of one.
fn slowest_create_without(cluster: &Cluster, node: &str) -> Duration {
    let part = Part::Node(node.into());
    let directory = cluster.path("us", format!("us/without-{}", cluster.process(&part).pid));
    fs::create_dir(&directory).unwrap();
    let stop = AtomicBool::new(false);
    let made = AtomicU64::new(0);

    thread::scope(|scope| {
        let stop_at_end = StopAtEnd(&stop);
        let creator = scope.spawn(|| {
            let mut slowest = Duration::ZERO;
            while !stop.load(Ordering::Relaxed) {
                let started = Instant::now();
                create(&directory.join(made.load(Ordering::Relaxed).to_string()), b"x").unwrap();
                slowest = slowest.max(started.elapsed());
                made.fetch_add(1, Ordering::Relaxed);
            }
            slowest
        });
        let await_files = |count: u64| {
            let goal = made.load(Ordering::Relaxed) + count;
            eventually("further files", || {
                (made.load(Ordering::Relaxed) >= goal || creator.is_finished()).then_some(())
            });
        };

        await_files(10);
        cluster.kill_during(&part, || {
            // Long enough for the others to miss it.
            thread::sleep(Duration::from_secs(3));
            await_files(10);
        });
        drop(stop_at_end);
        creator.join().unwrap()
    })
}

#[test]
fn killed_followers_hold_up_nobody_and_three_nodes_survive_kills() {
    let cluster = Cluster::up(Options::default().nodes_per_region(3).patient());
    let mut workers = workers(&cluster, &[], &[]);
    // The preferred primary is a group's first voter: the other two go, one after the other.
    for follower in ["us-2", "eu-3"] {
        at_best(
            "the slowest create around a follower's death",
            Duration::from_secs(3),
            || slowest_create_without(&cluster, follower),
        );
    }

    let mut random = Random::new(33);
    for _ in 0..pick(1, 2) {
        work_while(&mut workers, |progress| {
            progress.await_work(3, 0);
            for _ in 0..3 {
                let victim = format!("{}-{}", REGIONS[random.below(3) as usize], 1 + random.below(3));
                eprintln!("kill {victim}");
                cluster.kill_for(&Part::Node(victim), Duration::from_millis(random.below(2000)));
            }
            progress.await_work(20, 0);
        });
        check_all(&cluster, &mut workers);
    }
}

#[test]
fn a_client_waits_for_its_node_and_goes_on() {
    let cluster = Cluster::up(Options::default().patient());
    create(&cluster.path("us", "us/before"), b"before").unwrap();
    cluster.sync_all();
    let mut opened = File::options()
        .append(true)
        .create(true)
        .open(cluster.path("us", "us/opened"))
        .unwrap();
    let far = cluster.path("eu", "us/far");

    let waiting = cluster.kill_during(&Part::Node("us-1".into()), || {
        let killed = Instant::now();
        // One that opened its file before, and one that writes from afar.
        let waiting = [
            thread::spawn(move || opened.write_all(b"after").and_then(|()| opened.sync_all())),
            thread::spawn(move || create(&far, b"far")),
        ];

        // What does not live on that node goes on meanwhile.
        thread::sleep(Duration::from_millis(500));
        let mut number = 0;
        at_best("an operation elsewhere", Duration::from_secs(2), || {
            number += 1;
            let started = Instant::now();
            create(&cluster.path("eu", format!("eu/elsewhere-{number}")), b"elsewhere").unwrap();
            started.elapsed()
        });

        thread::sleep(Duration::from_secs(4).saturating_sub(killed.elapsed()));
        waiting
    });
    for call in waiting {
        call.join().unwrap().unwrap();
    }

    cluster.sync_all();
    for region in REGIONS {
        assert_eq!(fs::read(cluster.path(region, "us/opened")).unwrap(), b"after");
        assert!(exists(&cluster.path(region, "us/far")) && exists(&cluster.path(region, "us/before")));
    }
    cluster.check_digests();
}

#[test]
fn a_client_gives_up_at_its_deadline_and_recovers_by_itself() {
    let cluster = Cluster::up(Options::default());
    let impatient = cluster.second_mount("eu", &["--deadline", "2s"]);
    let known = impatient.join("us/known");
    in_time(|| fs::write(&known, b"known")).unwrap();
    cluster.sync_all();

    // A stall moves the failure either way, because the group's silence may have begun before the call.
    let mut attempt = 0;
    eventually("a call to give up at its deadline", || {
        attempt += 1;
        let fresh = impatient.join(format!("us/fresh-{attempt}"));
        let waited = cluster.kill_during(&Part::Node("us-1".into()), || {
            let started = Instant::now();
            let error = create(&fresh, b"fresh").unwrap_err();
            let waited = started.elapsed();
            // The kernel may ask again, and then nobody waits any more.
            assert!(
                [libc::ETIMEDOUT, libc::EHOSTUNREACH].contains(&error.raw_os_error().unwrap()),
                "{error}"
            );

            // What lives elsewhere is not concerned.
            in_time(|| fs::write(impatient.join("eu/elsewhere"), b"elsewhere")).unwrap();
            waited
        });
        eprintln!("gave up after {waited:?}");

        // A write, because the region's learner has answered reads all along.
        eventually("the mount to recover", || fs::write(&known, b"again").ok());

        // What timed out may have happened or not, once.
        if let Err(error) = in_time(|| create(&fresh, b"fresh")) {
            assert_eq!(error.raw_os_error(), Some(libc::EEXIST), "{error}");
        }
        in_time(|| fs::metadata(&fresh)).unwrap();

        (Duration::from_millis(1500)..Duration::from_secs(6))
            .contains(&waited)
            .then_some(())
    });
}
