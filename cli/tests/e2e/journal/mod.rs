//! Mounts with `durability=fsync`: what they save, and what they promise when they die or are cut off.

mod unmounts;

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use rustix::io::Errno;
use test_tier::HANG;

use crate::common::cluster::{Cluster, Options, Part, REGIONS, eventually, objects_with, run_ok};
use crate::common::files::{StopAtEnd, create, exists, names, refused, text};

const JOURNALS: [&str; 2] = ["-o", "durability=fsync"];

/// A cluster whose own mounts have journals.
fn journaling(wan: &str) -> Cluster {
    Cluster::up(Options {
        extra: JOURNALS.map(str::to_owned).to_vec(),
        ..Options::wan(wan)
    })
}

fn shell(directory: &Path, script: &str) -> String {
    let mut command = Command::new("sh");
    command.args(["-ec", script]).current_dir(directory);
    run_ok(command, HANG)
}

fn sync(cluster: &Cluster, path: &Path) {
    cluster.globalfs_ok(&["sync", path.to_str().unwrap()]);
}

/// The length of all logs together. Every round trip of an update adds an entry. So does each second with history on,
/// which is why the tests that count switch it off.
fn log_entries(cluster: &Cluster) -> u64 {
    let status = cluster.status();
    let replicas = objects_with(&status, &["group", "applied_index"]);
    let newest = |group: u64| {
        let own = replicas.iter().filter(|replica| replica["group"] == group);
        own.map(|replica| replica["applied_index"].as_u64().unwrap())
            .max()
            .unwrap_or(0)
    };
    (0..=REGIONS.len() as u64).map(newest).sum()
}

/// Repeats work until it has added fewer log entries than `limit`. Mounts also send by the clock, so slow work adds more.
fn await_fewer_entries(what: &str, limit: u64, mut work: impl FnMut() -> u64) {
    eventually(&format!("fewer than {limit} log entries for {what}"), || {
        let entries = work();
        eprintln!("{what}: {entries} log entries");
        (entries < limit).then_some(())
    });
}

/// A folder outside the mounts with `tree` (100 files in 10 directories) and `tree.tar`.
fn sources(cluster: &Cluster) -> &Path {
    let script =
        "for d in $(seq 10); do mkdir -p tree/$d; for f in $(seq 10); do seq $((d * f * 20)) >tree/$d/$f; done; done
        chmod 640 tree/1/1; touch -d 2001-02-03 tree/*/*; tar cf tree.tar tree";
    shell(cluster.folder(), script);
    cluster.folder()
}

/// Names, modes, times and contents.
const DESCRIBE: &str = "find . -name .git -prune -o -type f -printf '%p %m %T@\\n' | sort; cat */* | cksum";

#[test]
fn everyday_work_far_away_takes_fewer_round_trips_than_it_has_files() {
    let cluster = Cluster::up(Options::wan("geo3"));
    cluster.switch_history_off();
    let (from, far) = (
        sources(&cluster).display(),
        cluster.second_mount("ap", &JOURNALS).join("us"),
    );
    let git = "cd copy; git init -q; git add .; git -c user.name=a -c user.email=a@b commit -qm c";
    let copy = format!("cp -a {from}/tree copy");
    let unpack = format!("tar xf {from}/tree.tar");
    for (work, made) in [(&copy[..], "copy"), (&unpack, "tree"), (git, "copy/.git")] {
        await_fewer_entries(work, 100, || {
            shell(&far, &format!("rm -rf {made}"));
            sync(&cluster, &far);

            let before = log_entries(&cluster);
            shell(&far, work);
            sync(&cluster, &far);
            log_entries(&cluster) - before
        });
    }

    let near = cluster.path("us", "us");
    sync(&cluster, &near);
    for made in ["copy", "tree"] {
        assert_eq!(
            shell(&near.join(made), DESCRIBE),
            shell(&cluster.folder().join("tree"), DESCRIBE),
            "{made}"
        );
    }
    assert_eq!(
        shell(&near.join("copy"), "git fsck --strict; git ls-tree -r HEAD | wc -l").trim(),
        "100"
    );

    await_fewer_entries("rm -r", 100, || {
        if !exists(&far) {
            cluster.second_mount("ap", &JOURNALS);
        }
        shell(&near, "cp -r tree old");
        sync(&cluster, &far);

        let before = log_entries(&cluster);
        shell(&far, "rm -r old");
        cluster.globalfs_ok(&["umount", far.parent().unwrap().to_str().unwrap()]);
        let entries = log_entries(&cluster) - before;

        sync(&cluster, &near);
        assert!(!exists(&near.join("old")), "the unmount commits the journal");
        entries
    });
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn without_journals_a_copied_file_takes_two_updates() {
    let cluster = Cluster::up(Options::default());
    cluster.switch_history_off();
    let (from, mount) = (sources(&cluster).display(), cluster.path("us", "us"));
    for (work, made) in [
        (format!("cp -a {from}/tree copy"), "copy"),
        (format!("tar xf {from}/tree.tar"), "tree"),
    ] {
        await_fewer_entries(&work, 300, || {
            shell(&mount, &format!("rm -rf {made}"));

            let before = log_entries(&cluster);
            shell(&mount, &work);
            let entries = log_entries(&cluster) - before;
            assert!(entries >= 200, "{work}: {entries} log entries");
            entries
        });

        let elsewhere = cluster.seen("eu", &mount.join(made));
        assert_eq!(
            shell(&elsewhere, DESCRIBE),
            shell(&cluster.folder().join("tree"), DESCRIBE),
            "{work}"
        );
    }
}

#[test]
fn exclusive_creation_has_one_winner_in_a_directory_that_one_racer_has_just_made() {
    let cluster = journaling("geo3-fast");
    for round in 0..12 {
        let directory = format!("eu/race-{round}");
        fs::create_dir(cluster.path(REGIONS[round % 3], &directory)).unwrap();
        let start = Barrier::new(REGIONS.len());
        let race = |region: &str| {
            let directory = cluster.path(region, &directory);
            eventually("the directory", || directory.exists().then_some(()));
            start.wait();
            File::create_new(directory.join("lock")).map_err(|error| error.raw_os_error())
        };
        let results = thread::scope(|scope| {
            REGIONS
                .map(|region| scope.spawn(move || race(region)))
                .map(|racer| racer.join().unwrap())
        });
        let losers = results
            .iter()
            .filter(|result| matches!(result, Err(Some(libc::EEXIST))))
            .count();
        assert!(
            losers == 2 && results.iter().any(Result::is_ok),
            "round {round}: {results:?}"
        );
    }
    cluster.check_digests();
}

#[test]
fn a_third_region_sees_no_effect_before_its_cause_in_another_group() {
    let cluster = journaling("geo3-fast");
    let rounds = 0..40;
    thread::scope(|scope| {
        scope.spawn(|| {
            for round in rounds.clone() {
                create(&cluster.path("us", format!("eu/cause-{round}")), b"whole").unwrap();
                create(&cluster.path("us", format!("us/effect-{round}")), b"").unwrap();
            }
        });
        for round in rounds.clone() {
            let cause = cluster.path("ap", format!("eu/cause-{round}"));
            eventually("the effect", || {
                // The absence of the cause may then be cached.
                exists(&cause);
                exists(&cluster.path("ap", format!("us/effect-{round}"))).then_some(())
            });
            assert_eq!(text(&cause), "whole", "round {round}");
        }
    });
}

#[test]
fn the_kernel_keeps_nothing_of_a_journal_that_another_mount_has_changed_since() {
    let cluster = journaling("geo3-fast");
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    for round in 0..4 {
        let directory = format!("us/kept-{round}");
        let (ours, theirs) = (cluster.path("eu", &directory), cluster.path("us", &directory));
        fs::create_dir(&ours).unwrap();
        for name in ["changed", "removed"] {
            create(&ours.join(name), b"x").unwrap();
        }
        // The kernel keeps names only in a directory that has been quiet for a moment.
        thread::sleep(Duration::from_millis(600));
        for wanted in [0o640, 0o644] {
            fs::set_permissions(ours.join("changed"), fs::Permissions::from_mode(wanted)).unwrap();
            assert!((0..3).all(|_| mode(&ours.join("changed")) == wanted && exists(&ours.join("removed"))));
        }
        eventually("the files", || exists(&theirs.join("removed")).then_some(()));
        shell(&theirs, "chmod 600 changed; rm removed");
        cluster.sync("us", "eu");
        assert_eq!(
            (mode(&ours.join("changed")), exists(&ours.join("removed"))),
            (0o600, false),
            "round {round}"
        );
    }
}

#[test]
fn a_killed_mount_leaves_what_it_has_synced_and_a_prefix_of_the_rest() {
    let cluster = journaling("geo3-fast");
    let directory = cluster.path("ap", "us/work");
    fs::create_dir(&directory).unwrap();
    for number in 0..600 {
        let mut file = File::create_new(directory.join("new")).unwrap();
        write!(file, "{number}").unwrap();
        drop(file);
        fs::rename(directory.join("new"), directory.join(format!("{number:03}"))).unwrap();
        if number == 199 {
            File::open(directory.join("199")).unwrap().sync_all().unwrap();
        }
    }
    cluster.kill(&cluster.process(&Part::Mount("ap".into())));

    let directory = cluster.path("us", "us/work");
    sync(&cluster, &cluster.mount("us"));
    // This waits until the dead mount's leases are revoked.
    create(&directory.join("taken"), b"").unwrap();
    let left: Vec<String> = names(&directory)
        .into_iter()
        .filter(|name| name.parse::<u32>().is_ok())
        .collect();
    assert!(left.len() >= 200, "{} files", left.len());
    for number in 0..left.len() {
        assert_eq!(text(&directory.join(format!("{number:03}"))), number.to_string());
    }
}

/// Cuts off a mount that makes directories in `ours`, and takes that directory from it. Returns how many it was told to
/// have made, and the error that has stopped it; `None` if it was not answering early, as after a late reply.
fn cut_off_holder(cluster: &Cluster, ours: &Path, theirs: &Path) -> Option<(usize, io::Error)> {
    let begun = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);

    thread::scope(|scope| {
        let _stop = StopAtEnd(&stop);
        // It works on into the cut, until its call waits.
        let holder = scope.spawn(|| {
            (0..).take_while(|_| !stop.load(Ordering::Relaxed)).find_map(|number| {
                thread::sleep(Duration::from_millis(5));
                begun.store(number, Ordering::Relaxed);
                Some((number, fs::create_dir(ours.join(number.to_string())).err()?))
            })
        });
        eventually("the holder's work", || exists(&theirs.join("10")).then_some(()));
        cluster.cut("us", "ap");

        // A recall that still reached the holder would end its journal without a loss.
        eventually("the holder to wait", || {
            let before = begun.load(Ordering::Relaxed);
            thread::sleep(Duration::from_millis(500));
            (begun.load(Ordering::Relaxed) == before).then_some(())
        });
        fs::create_dir(theirs.join("taken")).unwrap();
        let has_lost = names(theirs).len() - 1 < begun.load(Ordering::Relaxed);
        cluster.heal();

        has_lost.then(|| {
            eventually("the holder to be told of its loss", || {
                holder.is_finished().then_some(())
            });
            holder.join().unwrap().unwrap()
        })
    })
}

#[test]
fn a_holder_that_is_cut_off_loses_its_directory_and_is_told() {
    let cluster = journaling("lan3");
    let mut attempt = 0;
    let (ours, theirs, directory, (answered, stopped)) = eventually("a cut that meets early answers", || {
        attempt += 1;
        let [ours, theirs] = ["ap", "us"].map(|region| cluster.path(region, format!("us/shared-{attempt}")));
        fs::create_dir(&ours).unwrap();
        let directory = File::open(&ours).unwrap();
        directory.sync_all().unwrap();

        let end = cut_off_holder(&cluster, &ours, &theirs)?;
        Some((ours, theirs, directory, end))
    });

    refused(Err::<(), _>(stopped), Errno::IO);
    refused(directory.sync_all(), Errno::IO);
    directory.sync_all().unwrap();
    assert!(!cluster.globalfs(&["sync", ours.to_str().unwrap()]).status.success());
    sync(&cluster, &theirs);
    assert_eq!(names(&ours), names(&theirs));
    assert!(
        (11..answered).contains(&(names(&ours).len() - 1)),
        "{answered} were answered"
    );
    fs::create_dir(ours.join("again")).unwrap();
}

#[test]
fn options_that_forbid_early_answers_are_refused() {
    let cluster = Cluster::up(Options::default());
    let point = cluster.folder().join("point");
    fs::create_dir(&point).unwrap();
    for other in ["sync", "dirsync", "consistency=linearizable"] {
        let options = format!("durability=fsync,{other}");
        let output = cluster.globalfs(&["mount", "--region", "us", "-o", &options, point.to_str().unwrap()]);
        assert_eq!(output.status.code(), Some(2), "{other}");
        assert!(
            String::from_utf8_lossy(&output.stderr).contains("leave out one"),
            "{other}"
        );
    }
}
