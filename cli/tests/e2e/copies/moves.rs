//! A move between groups leaves nothing in fewer regions than before.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use rustix::io::Errno;
use serde_json::json;

use super::{BLOB, json, refusal, write};
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{Random, create, exists, refused};

#[test]
fn synced_files_enter_no_group_that_their_regions_do_not_follow() {
    let cluster = Cluster::up(Options::default().no_follow());
    cluster.globalfs_ok(&["region", "follow", "eu", "us"]);
    for directory in ["us/top/synced", "us/plain", "us/ruled/team"] {
        fs::create_dir_all(cluster.path("us", directory)).unwrap();
    }
    cluster.globalfs_ok(&["data", "set", "/us/top/synced", "--regions", "us,eu", "--sync", "1"]);
    cluster.globalfs_ok(&["place", "auto", "/us/ruled", "--depth", "2"]);
    cluster.sync_all();
    let content = write(&cluster, "us/top/synced/f", BLOB);

    for command in [
        "place set /us/top --group ap",
        "place set /us/top/synced --group ap --no-move",
        "place auto /us/top/synced",
        "place auto /us/top --depth 2",
        "data set /us/ruled/team --regions us,eu --sync 1",
        "data set /us/ruled --regions us,eu --sync 1",
    ] {
        let (code, said) = refusal(&cluster, command);
        assert!(
            code == 9 && said.contains("globalfs region follow"),
            "{command}: {said}"
        );
    }
    let rename = || fs::rename(cluster.path("us", "us/top/synced/f"), cluster.path("us", "ap/f"));
    refused(rename(), Errno::PERM);
    refused(
        fs::rename(cluster.path("us", "us/top/synced"), cluster.path("us", "ap/synced")),
        Errno::PERM,
    );
    let moved = cluster.globalfs(&["place", "set", "/us/plain", "--group", "ap"]);
    assert!(moved.status.success() && String::from_utf8_lossy(&moved.stderr).contains("in fewer regions"));

    for region in ["us", "eu"] {
        cluster.globalfs_ok(&["region", "follow", region]);
    }
    rename().unwrap();
    cluster.globalfs_ok(&["place", "set", "/us/top", "--group", "ap"]);
    create(&cluster.path("us", "us/top/synced/g"), &content).unwrap();
}

#[test]
fn file_with_thousands_of_extents_moves() {
    let cluster = Cluster::up(Options::default().needs(&["us", "eu"]));
    fs::create_dir(cluster.path("us", "us/d")).unwrap();
    let file = File::create(cluster.path("us", "us/d/f")).unwrap();
    let pieces = Random::fresh().bytes(2_500 * 4096);
    for (at, piece) in (0..).zip(pieces.chunks(4096)) {
        file.write_all_at(piece, at << 22).unwrap();
    }
    drop(file);

    let (code, report) = json(&cluster, "place set /us/d --group eu");
    assert_eq!(
        (code, &report["moved"], &report["kept"]),
        (Some(0), &json!(2), &json!(0)),
        "{report}"
    );
    let file = File::open(cluster.second_mount("eu", &[]).join("us/d/f")).unwrap();
    for (at, piece) in (0..).zip(pieces.chunks(4096)) {
        let mut found = [0; 4096];
        file.read_exact_at(&mut found, at << 22).unwrap();
        assert!(found == piece, "piece {at}");
    }
}

/// A group whose only learner is cut off takes no file in. Its other commands go on, and may be left half done.
#[test]
fn failover_repairs_and_lists_what_was_left_half_done() {
    let cluster = Cluster::up(Options::default().separate().no_follow());
    cluster.globalfs_ok(&["region", "follow", "ap"]);
    create(&cluster.path("eu", "us/stays"), b"old").unwrap();
    let impatient = cluster.second_mount("us", &["-o", "deadline=3s"]);
    // A directory that us makes in the root is to live in eu.
    cluster.globalfs_ok(&["place", "auto", "/", "--off"]);
    cluster.globalfs_ok(&["place", "set", "/", "--group", "eu", "--no-move"]);
    create(&cluster.path("eu", "eu/twice"), b"kept").unwrap();
    cluster.sync_all();

    cluster.cut("eu", "ap");
    fs::rename(cluster.path("eu", "eu/twice"), cluster.path("eu", "us/twice")).unwrap();
    fs::create_dir(cluster.path("us", "doomed")).unwrap();
    refused(
        fs::rename(impatient.join("us/stays"), impatient.join("eu/stays")),
        Errno::TIMEDOUT,
    );
    assert_eq!(fs::read(impatient.join("us/stays")).unwrap(), b"old");
    cluster.kill_region("eu");
    eventually("the silence to be long enough", || {
        cluster
            .globalfs(&["region", "failover", "eu"])
            .status
            .success()
            .then_some(())
    });

    let list = cluster.folder().join("lost.json");
    // The backup has the other halves.
    let failover = format!("region failover eu --yes --ignore-backup --list {}", list.display());
    let (code, report) = json(&cluster, &failover);
    let tree = json!({ "lost": ["/doomed"], "found": [], "repaired": ["/eu/twice", "/us/twice"], "unfinished": null });
    assert_eq!((code, &report["tree"]), (Some(6), &tree));

    let mount = cluster.second_mount("ap", &[]);
    assert!(!exists(&mount.join("doomed")));
    assert_eq!(fs::read(mount.join("us/stays")).unwrap(), b"old");
    fs::remove_file(mount.join("us/twice")).unwrap();
    assert_eq!(fs::read(mount.join("eu/twice")).unwrap(), b"kept");
}

#[test]
fn region_that_is_alone_renames_between_its_groups_but_moves_no_inode_until_the_failover() {
    let cluster = Cluster::up(Options::default().separate().regions(&["us", "eu"]));
    cluster.globalfs_ok(&["group", "create", "second", "--on", "us-1"]);
    cluster.globalfs_ok(&["region", "follow", "eu"]);
    fs::create_dir(cluster.path("us", "us/d")).unwrap();
    cluster.globalfs_ok(&["place", "set", "/us/d", "--group", "second"]);
    create(&cluster.path("us", "us/f"), b"old").unwrap();
    cluster.sync_all();

    cluster.kill_region("eu");
    eventually("the silence to be long enough", || {
        cluster
            .globalfs(&["region", "failover", "eu"])
            .status
            .success()
            .then_some(())
    });
    fs::rename(cluster.path("us", "us/f"), cluster.path("us", "us/d/f")).unwrap();
    assert_eq!(fs::read(cluster.path("us", "us/d/f")).unwrap(), b"old");

    let list = cluster.folder().join("lost.json");
    cluster.globalfs_ok(&["region", "failover", "eu", "--yes", "--list", list.to_str().unwrap()]);
    let (code, report) = json(&cluster, "place set /us/d --group second");
    assert_eq!((code, &report["moved"]), (Some(0), &json!(1)), "{report}");
}
