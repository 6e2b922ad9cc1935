//! Regions die amid renames and moves between all groups, and stay dead while the others work.

use std::fs;
use std::io;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use test_tier::HANG;

use super::{BLOB, await_copies, json};
use crate::common::cluster::{Cluster, Options, REGIONS, at_best, eventually, run_ok};
use crate::common::files::{Random, StopAtEnd, create, in_time};
use crate::common::tree::summary;

const CALL_MAX: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(50);

/// Renames a file from the root through the directories of all groups, in spite of errors.
fn rename_around(mount: &Path, name: &str, is_over: &AtomicBool) {
    let places = ["", "us", "eu", "", "ap", "us", "ap", "eu"].map(|directory| mount.join(directory).join(name));

    let steps = places.iter().cycle().zip(places.iter().cycle().skip(1));
    for (from, to) in steps.take_while(|_| !is_over.load(Ordering::Relaxed)) {
        if fs::rename(from, to).is_err() {
            sleep(PAUSE);
        }
    }
}

fn move_around(cluster: &Cluster, first: usize, is_over: &AtomicBool) {
    for group in REGIONS
        .iter()
        .cycle()
        .skip(first)
        .take_while(|_| !is_over.load(Ordering::Relaxed))
    {
        let mut command = cluster.command(&["place", "set", "/tree", "--group", group]);
        let mut child = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        while child.try_wait().unwrap().is_none() && !is_over.load(Ordering::Relaxed) {
            sleep(PAUSE);
        }
        child.kill().unwrap();
        child.wait().unwrap();
    }
}

/// Works beside the names of the stuck commands. Returns the time of the slowest call.
fn work(home: &Path, until: Instant) -> Duration {
    let directory = home.join("work");
    let file = home.join("new");
    let renamed = directory.join("kept");
    let calls: [(&str, &dyn Fn() -> io::Result<()>); 8] = [
        ("mkdir", &|| fs::create_dir(&directory)),
        ("write", &|| create(&file, &vec![7; BLOB])),
        ("stat", &|| fs::metadata(home).map(drop)),
        ("rename", &|| fs::rename(&file, &renamed)),
        ("read", &|| {
            fs::read(&renamed).map(|content| assert_eq!(content.len(), BLOB))
        }),
        ("list", &|| {
            fs::read_dir(&directory).map(|entries| assert_eq!(entries.count(), 1))
        }),
        ("unlink", &|| fs::remove_file(&renamed)),
        ("rmdir", &|| fs::remove_dir(&directory)),
    ];

    let mut slowest = Duration::ZERO;
    while slowest.is_zero() || Instant::now() < until {
        for (name, call) in calls {
            let start = Instant::now();
            let result = call();
            let took = start.elapsed();
            slowest = slowest.max(took);
            assert!(
                result.is_ok(),
                "{name} in {}: {result:?} after {took:?}",
                home.display()
            );
        }
        sleep(PAUSE);
    }
    slowest
}

/// Leaves the victim dead. Returns the time of the slowest call that the others have made meanwhile.
fn kill_amid_moves(cluster: &Cluster, round: usize, victim: &str, outage: Duration) -> Duration {
    let others = Vec::from_iter(REGIONS.into_iter().filter(|region| *region != victim));
    // The kernel locks both directories of a rename for all programs on that mount.
    let movers = Vec::from_iter(
        others
            .iter()
            .map(|region| cluster.second_mount(region, &["-o", "deadline=5s"])),
    );
    let is_over = &AtomicBool::new(false);

    let slowest = scope(|threads| {
        let _stop = StopAtEnd(is_over);
        for (at, mount) in movers.iter().cloned().chain([cluster.mount(victim)]).enumerate() {
            let name = format!("restless-{round}-{at}-{}", Random::fresh().next());
            in_time(|| fs::write(mount.join(&name), b"restless")).unwrap();
            threads.spawn(move || rename_around(&mount, &name, is_over));
        }
        threads.spawn(|| move_around(cluster, round / REGIONS.len(), is_over));
        sleep(Duration::from_millis(3_000 + Random::fresh().below(3_000)));
        cluster.kill_region(victim);

        let until = Instant::now() + outage;
        let homes = others.iter().map(|region| cluster.path(region, region));
        let workers = Vec::from_iter(homes.map(|home| threads.spawn(move || work(&home, until))));
        let slowest = workers.into_iter().map(|worker| worker.join().unwrap()).max().unwrap();
        let stuck = json(cluster, "status")
            .1
            .to_string()
            .matches(r#""locks_keys":true"#)
            .count();
        println!("kill {round} of {victim}: {stuck} stuck commands, and the slowest call took {slowest:?}");
        slowest
    });

    for mount in movers {
        cluster.globalfs_ok(&["umount", mount.to_str().unwrap()]);
        fs::remove_dir(mount).unwrap();
    }
    slowest
}

/// `GLOBALFS_TEST_KILLS` asks for so many kills, each followed by a minute of work.
#[test]
fn other_regions_work_on_and_the_failover_loses_nothing_that_was_synced() {
    let asked: Option<usize> = std::env::var("GLOBALFS_TEST_KILLS")
        .ok()
        .map(|kills| kills.parse().unwrap());
    let kills = asked.unwrap_or(test_tier::pick(2, 6));
    let outage = Duration::from_secs(if asked.is_some() { 60 } else { 8 });
    let cluster = Cluster::up(
        Options::wan("geo3")
            .separate()
            .longer_by(120 * asked.unwrap_or(0) as u64),
    );

    let source = Path::new("../multicast");
    fs::create_dir(cluster.path("us", "us/tree")).unwrap();
    let mut copy = Command::new("cp");
    copy.arg("-rp").arg(source).arg(cluster.path("us", "us/tree/source"));
    run_ok(copy, HANG);
    fs::rename(cluster.path("us", "us/tree"), cluster.path("us", "tree")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/tree", "--tree", "--regions", "us,eu,ap", "--sync", "1"]);
    await_copies(&cluster);

    let first = Random::fresh().below(3) as usize;
    let victim = |round: usize| REGIONS[(first + round) % REGIONS.len()];
    let mut dead = None;
    for round in 1..=kills {
        at_best("the slowest call beside a dead region", CALL_MAX, || {
            if let Some(region) = dead.replace(victim(round)) {
                cluster.restart_region(region);
                eventually("the region to be back", || {
                    cluster.globalfs(&["status"]).status.success().then_some(())
                });
            }
            kill_amid_moves(&cluster, round, victim(round), outage)
        });
    }

    fs::remove_dir_all(cluster.bucket(victim(kills))).unwrap();
    let list = cluster.folder().join("lost.json");
    let (_, report) = json(
        &cluster,
        &format!("region failover {} --yes --list {}", victim(kills), list.display()),
    );
    assert_eq!(
        report["tree"],
        serde_json::json!({ "lost": [], "found": [], "repaired": [], "unfinished": null })
    );
    assert_eq!(
        summary(&cluster.second_mount(victim(kills + 1), &[]).join("tree/source")),
        summary(source)
    );
}
