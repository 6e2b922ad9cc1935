//! `place set --survive`.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::io::Errno;
use serde_json::json;
use test_tier::pick;

use super::{home, json, refusal, updates};
use crate::common::cluster::{Cluster, Options, REGIONS, eventually};
use crate::common::files::{Random, refused};
use crate::common::tree::summary;

const SURVIVE: &str = "place set /orders --survive us,eu,ap";
const FILES: usize = 12;

/// Overwrites or replaces its files in turn. Every word of a file is the number of the step that wrote it.
#[derive(Default)]
struct Writer {
    step: usize,
    acknowledged: [usize; FILES],
}

impl Writer {
    fn words(file: usize) -> usize {
        if file % 4 < 2 { 128 } else { 12_800 }
    }

    fn step(&mut self, directory: &Path) -> io::Result<()> {
        self.step += 1;
        let file = self.step % FILES;
        let name = directory.join(file.to_string());
        let path = if file.is_multiple_of(2) {
            name.clone()
        } else {
            directory.join("new")
        };
        let mut open = File::options()
            .write(true)
            .create(true)
            .truncate(path != name)
            .open(&path)?;
        open.write_all(&self.step.to_le_bytes().repeat(Self::words(file)))?;
        open.sync_all()?;
        if path != name {
            fs::rename(path, name)?;
        }
        self.acknowledged[file] = self.step;
        Ok(())
    }

    /// A mount may trail, but it may never fail to read.
    fn is_shown(&self, directory: &Path) -> bool {
        self.acknowledged
            .iter()
            .enumerate()
            .filter(|(_, step)| **step > 0)
            .all(|(file, step)| {
                let bytes = match fs::read(directory.join(file.to_string())) {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => return false,
                    read => read.unwrap(),
                };
                let (words, _) = bytes.as_chunks::<8>();
                let is_current = |word: &[u8; 8]| (*step..=self.step).contains(&usize::from_le_bytes(*word));
                words.len() == Self::words(file) && words.iter().all(is_current)
            })
    }
}

/// Runs `check` while a region's bucket is gone.
fn without_bucket(cluster: &Cluster, region: &str, check: impl FnOnce()) {
    let (bucket, aside) = (cluster.bucket(region), cluster.folder().join("lost-bucket"));
    fs::rename(&bucket, &aside).unwrap();
    fs::write(&bucket, "").unwrap();
    check();
    fs::remove_file(&bucket).unwrap();
    fs::rename(aside, bucket).unwrap();
}

#[test]
fn regions_die_with_their_buckets_amid_overwrites_and_renames_and_nothing_is_lost() {
    let cluster = Cluster::up(Options::wan("geo3").separate());
    REGIONS
        .iter()
        .for_each(|region| fs::create_dir_all(cluster.path("us", format!("orders/{region}"))).unwrap());
    cluster.sync_all();
    json(&cluster, SURVIVE);
    let (mut writers, mut random) = (<[Writer; 3]>::default(), Random::fresh());
    let directory = |through: &str, of: &str| cluster.path(through, format!("orders/{of}"));
    for round in 0..pick(2, 20) {
        let (dead, is_dead) = (["us", "eu", "us", "ap"][round % 4], AtomicBool::new(false));
        let working = AtomicUsize::new(0);
        cluster.sync_all();
        let write = |writer: &mut Writer, region: &str| {
            let (mut steps_left, mut longest) = (4, Duration::ZERO);
            while steps_left > 0 {
                let began = Instant::now();
                // The tree's updates then depend on those of a group that dies with its region.
                let own = fs::write(cluster.path(region, format!("{region}/own")), "x");
                match own.and_then(|()| writer.step(&directory(region, region))) {
                    Err(_) if region == dead => break,
                    result => result.unwrap(),
                }
                working.fetch_add(usize::from(longest.is_zero()), Ordering::Relaxed);
                longest = longest.max(began.elapsed());
                steps_left -= u8::from(is_dead.load(Ordering::Relaxed));
            }
            longest
        };
        std::thread::scope(|scope| {
            let running = Vec::from_iter(
                writers
                    .iter_mut()
                    .zip(REGIONS)
                    .map(|(writer, region)| scope.spawn(move || write(writer, region))),
            );
            std::thread::sleep(Duration::from_millis(1500 + random.below(1500)));
            eventually("a step of every writer", || {
                (working.load(Ordering::Relaxed) == REGIONS.len()).then_some(())
            });
            cluster.kill_region(dead);
            is_dead.store(true, Ordering::Relaxed);
            without_bucket(&cluster, dead, || {
                let longest = Vec::from_iter(running.into_iter().map(|writer| writer.join().unwrap()));
                println!("{dead} died; the longest steps in {REGIONS:?} took {longest:.2?}");
            });
        });
        without_bucket(&cluster, dead, || {
            for (writer, region) in writers.iter().zip(REGIONS) {
                // Nothing of another region's last writes is in this mount's cache.
                let reader = REGIONS
                    .into_iter()
                    .find(|reader| ![dead, region].contains(reader))
                    .unwrap();
                eventually("what was acknowledged", || {
                    writer.is_shown(&directory(reader, region)).then_some(())
                });
            }
        });
        cluster.restart_region(dead);
    }
    assert!(
        writers
            .iter()
            .all(|writer| writer.acknowledged.iter().filter(|step| **step > 0).count() > 4)
    );
    cluster.globalfs_ok(&["fsck", "--online"]);
}

#[test]
fn what_a_tree_had_and_what_is_restored_into_it_outlives_its_first_region() {
    let cluster = Cluster::up(Options::default().separate());
    let (orders, mut random) = (cluster.path("us", "orders"), Random::fresh());
    fs::create_dir_all(orders.join("old")).unwrap();
    cluster.sync_all();
    cluster.globalfs_ok(&["subvolume", "create", "/orders/limited", "--bytes", "1MiB"]);
    cluster.sync_all();
    let outside = cluster.path("us", "us/outside");
    for path in [orders.join("old/large"), outside.clone()] {
        fs::write(path, random.bytes(200_000)).unwrap();
    }
    fs::hard_link(&outside, orders.join("link")).unwrap();
    cluster.sync_all();
    cluster.globalfs_ok(&["snapshot", "create", "/", "before"]);
    let planned = json(&cluster, &format!("{SURVIVE} --dry-run"));
    assert_eq!(
        (&planned["voters"], &planned["takes"]["kept"]),
        (&json!(["us-1", "eu-1", "ap-1"]), &json!(1))
    );
    assert_eq!(home(&cluster, "/orders"), "us");
    refusal(&cluster, SURVIVE, "/orders/link");
    fs::remove_file(&outside).unwrap();
    cluster.sync_all();
    assert_eq!(json(&cluster, SURVIVE)["moved"], 1);
    assert_eq!(
        json(&cluster, "subvolume list /")["subvolumes"][0]["bytes_limit"],
        1 << 20
    );

    cluster.sync_all();
    let (before, files) = (updates(&cluster), 20);
    (0..files).for_each(|number| fs::write(orders.join(number.to_string()), [1; 1000]).unwrap());
    assert!(
        updates(&cluster) - before < 2 * files,
        "a new file is created with its content"
    );
    fs::write(&outside, random.bytes(200_000)).unwrap();
    refused(fs::rename(&outside, orders.join("renamed")), Errno::XDEV);
    refused(
        fs::hard_link(orders.join("link"), cluster.path("us", "us/link")),
        Errno::XDEV,
    );
    fs::rename(orders.join("link"), orders.join("old/link")).unwrap();
    cluster.sync_all();
    cluster.globalfs_ok(&["restore", "/orders/old", "--from", "before", "--replace", "--yes"]);
    cluster.globalfs_ok(&["clone", "/us/outside", "/orders/cloned"]);
    cluster.sync_all();
    let before = summary(&orders);
    cluster.kill_region("us");
    without_bucket(&cluster, "us", || {
        assert_eq!(summary(&cluster.path("ap", "orders")), before);
        fs::write(cluster.path("ap", "orders/old/large"), random.bytes(200_000)).unwrap();
        // No part of the quota has stayed with the dead group.
        let mut limited = File::create(cluster.path("ap", "orders/limited/file")).unwrap();
        limited
            .write_all(&random.bytes(900_000))
            .and_then(|()| limited.sync_all())
            .unwrap();
        assert!(
            cluster
                .status()
                .to_string()
                .contains("too few voters of group us-eu-ap")
        );
    });
}

#[test]
fn survival_is_refused_where_it_cannot_be_had() {
    let cluster = Cluster::up(Options::default().separate());
    for directory in ["orders", "us/orders"] {
        fs::create_dir(cluster.path("us", directory)).unwrap();
    }
    cluster.sync_all();
    for (arguments, cause) in [
        ("/orders --survive us,eu", "three different regions"),
        ("/orders --survive us,eu,eu", "three different regions"),
        ("/orders --survive us,eu,mars", "mars"),
        ("/missing --survive us,eu,ap", "No such file"),
        ("/ --survive us,eu,ap", "root"),
        ("/us/orders --survive us,eu,ap", "leads through group us"),
        ("/orders --survive us,eu,ap --group global", "omit --group"),
    ] {
        refusal(&cluster, &format!("place set {arguments}"), cause);
    }
    cluster.globalfs_ok(&["region", "add", "edge", "--bucket-of", "us", "--no-follow"]);
    refusal(&cluster, "place set /orders --survive us,eu,edge", "share a bucket");
    cluster.kill_for_good(&["ap-1"]);
    refusal(&cluster, SURVIVE, "no node of region ap answers");
    assert_eq!(cluster.status()["groups"].as_array().unwrap().len(), 4);
}
