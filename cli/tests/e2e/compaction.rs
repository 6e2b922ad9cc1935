//! Small synced writes need no upload, and a file that is changed again and again stays small and in few pieces.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::Path;

use serde_json::Value;

use crate::collect::blobs;
use crate::common::cluster::{Cluster, Options, Part, REGIONS, eventually};
use crate::common::files::Random;

const PAGE: usize = 16 << 10;

/// A file of `pages` pages, and what it must hold.
struct Database {
    file: File,
    model: Vec<u8>,
    random: Random,
}

impl Database {
    fn create(path: &Path, pages: usize) -> Database {
        let mut random = Random::new(44);
        let model = random.bytes(pages * PAGE);
        fs::write(path, &model).unwrap();
        Database {
            file: File::options().write(true).open(path).unwrap(),
            model,
            random,
        }
    }

    fn commit(&mut self, times: usize) {
        for _ in 0..times {
            for _ in 0..4 {
                let at = self.random.below((self.model.len() / PAGE) as u64) as usize * PAGE;
                let page = self.random.bytes(PAGE);
                self.file.write_all_at(&page, at as u64).unwrap();
                self.model[at..at + PAGE].copy_from_slice(&page);
            }
            self.file.sync_all().unwrap();
        }
    }

    fn is_everywhere(&self, cluster: &Cluster, path: &str) {
        cluster.sync_all();
        for region in REGIONS {
            assert!(
                fs::read(cluster.path(region, path)).unwrap() == self.model,
                "{region} reads other bytes"
            );
        }
    }
}

fn json(cluster: &Cluster, command: &[&str], path: &Path) -> Value {
    serde_json::from_str(&cluster.globalfs_ok(&[command, &["--json", path.to_str().unwrap()]].concat())).unwrap()
}

fn stored_bytes(cluster: &Cluster) -> usize {
    blobs(cluster)
        .iter()
        .filter_map(|blob| fs::metadata(blob).ok())
        .map(|blob| blob.len() as usize)
        .sum()
}

#[test]
fn synced_appends_share_few_blobs_and_survive_a_crash() {
    let mut cluster = Cluster::up(Options::default());
    let (mut log, mut model, mut random) = (
        File::create(cluster.path("us", "us/log")).unwrap(),
        vec![],
        Random::new(1),
    );
    for _ in 0..1000 {
        let line = random.bytes(300);
        log.write_all(&line).unwrap();
        log.sync_all().unwrap();
        model.extend(line);
    }
    assert!(blobs(&cluster).len() <= 30, "{} blobs", blobs(&cluster).len());
    cluster.kill_all();
    drop(log);
    cluster.start();
    for region in REGIONS {
        assert!(
            fs::read(cluster.path(region, "us/log")).unwrap() == model,
            "{region} reads other bytes"
        );
    }
}

#[test]
fn nodes_compact_a_file_by_themselves_although_they_are_killed() {
    let cluster = Cluster::with(Options::default().patient(), &[("collect", "\"2s\"")]);
    cluster.switch_history_off();
    let path = cluster.path("us", "us/db");
    let mut database = Database::create(&path, 256);
    for _ in 0..3 {
        database.commit(150);
        cluster.kill(&cluster.process(&Part::Node("us-1".into())));
    }
    database.commit(1);
    let changed = fs::metadata(&path).unwrap().modified().unwrap();
    eventually("the file to be stored in few pieces, without much waste", || {
        let info = json(&cluster, &["info"], &path);
        let is_small = info["stored_bytes"].as_u64().unwrap() < info["used_bytes"].as_u64().unwrap() * 3 / 2;
        (is_small && info["pieces"].as_array().unwrap().len() <= 32).then_some(())
    });
    // A killed compactor may leave two blobs, which only the sweep finds.
    let most = database.model.len() * 3 / 2 + 3 * 2 * (4 << 20);
    eventually("the old blobs to go", || {
        (stored_bytes(&cluster) < most && blobs(&cluster).len() < 32).then_some(())
    });
    database.is_everywhere(&cluster, "us/db");
    assert_eq!(
        fs::metadata(cluster.path("eu", "us/db")).unwrap().modified().unwrap(),
        changed
    );
    cluster.globalfs_ok(&["fsck", "--online"]);
    cluster.check_digests();
}

#[test]
fn compact_command_rewrites_a_tree_for_all_of_its_regions() {
    let cluster = Cluster::with(Options::default(), &[("collect", "\"2s\"")]);
    fs::create_dir_all(cluster.path("us", "us/app/data")).unwrap();
    let (top, path) = (cluster.path("us", "us/app"), cluster.path("us", "us/app/data/db"));
    fs::write(top.join("whole"), vec![1; 100_000]).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "us,eu"]);
    let mut database = Database::create(&path, 256);
    // Too little waste for the nodes to hurry.
    database.commit(30);

    let planned = json(&cluster, &["compact", "--dry-run"], &top);
    assert_eq!(
        (&planned["files"], &planned["compacted_files"]),
        (&2.into(), &1.into()),
        "{planned}"
    );
    let done = json(&cluster, &["compact"], &top);
    assert_eq!(
        (&done["bytes"], &done["problems"]),
        (&planned["bytes"], &Value::Array(vec![])),
        "{done}"
    );
    let info = json(&cluster, &["info"], &path);
    for piece in info["pieces"].as_array().unwrap() {
        assert_eq!(piece["stored_in"], serde_json::json!(["us", "eu"]), "{info}");
    }
    assert_eq!(json(&cluster, &["compact"], &top)["compacted_files"], 0);
    database.is_everywhere(&cluster, "us/app/data/db");
    let missing = cluster.globalfs(&["compact", top.join("nothing").to_str().unwrap()]);
    assert!(
        !missing.status.success() && String::from_utf8_lossy(&missing.stderr).contains("nothing"),
        "{missing:?}"
    );
}
