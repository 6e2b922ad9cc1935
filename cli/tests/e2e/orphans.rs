//! Files without a name: who keeps them, and what their removal costs.

use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::common::cluster::{Cluster, Options, Part, REGIONS, eventually};
use crate::common::files::{create, text};

fn inodes_used(path: &Path) -> u64 {
    let statfs = rustix::fs::statvfs(path).unwrap();
    statfs.f_files - statfs.f_ffree
}

/// The number of commands that group `us` has executed since its node started.
fn commands(cluster: &Cluster) -> u64 {
    let status = cluster.status();
    let groups = status["nodes"][0]["status"]["groups"].as_array().unwrap();
    groups.iter().find(|group| group["name"] == "us").unwrap()["executed"]
        .as_u64()
        .unwrap()
}

#[test]
fn removals_cost_nothing_for_mounts_that_do_not_have_the_file_open() {
    let cluster = Cluster::up(Options::default().no_follow());
    // With history, each group executes a command of its upkeep every five seconds.
    cluster.switch_history_off();
    let dir = cluster.path("us", "us");
    for region in REGIONS {
        create(
            &cluster.path(region, "us").join(region),
            b"registers the mount in the group",
        )
        .unwrap();
    }
    fs::create_dir(dir.join("open-directory")).unwrap();
    create(&dir.join("open-file"), b"contents").unwrap();
    (0..20).for_each(|at| create(&dir.join(at.to_string()), b"x").unwrap());
    let all = inodes_used(&dir) - 1;
    // The idle mounts lose their streams, and the node what it knew of them.
    cluster.kill_for(&Part::Node("us-1".into()), Duration::ZERO);
    eventually("the group to answer", || fs::remove_file(dir.join("0")).ok());
    let mut file = File::open(cluster.seen("eu", &dir.join("open-file"))).unwrap();
    let directory = File::open(cluster.seen("eu", &dir.join("open-directory"))).unwrap();
    let await_inodes = |count| eventually("removed files to go", || (inodes_used(&dir) == count).then_some(()));
    await_inodes(all);

    // Five seconds after its start, the primary of `global` tells each group once more that it need keep no history.
    let before = eventually("the group to rest", || {
        let earlier = commands(&cluster);
        std::thread::sleep(Duration::from_secs(6));
        (commands(&cluster) == earlier).then_some(earlier)
    });
    fs::remove_file(dir.join("open-file")).unwrap();
    fs::remove_dir(dir.join("open-directory")).unwrap();
    (1..20).for_each(|at| fs::remove_file(dir.join(at.to_string())).unwrap());
    await_inodes(all - 19);
    assert_eq!(commands(&cluster) - before, 21, "no mount has released anything");

    let mut contents = String::new();
    file.read_to_string(&mut contents).unwrap();
    assert_eq!(
        (contents.as_str(), directory.metadata().unwrap().nlink()),
        ("contents", 0)
    );
    drop((file, directory));
    await_inodes(all - 21);
}

/// In this volume a session expired under a prepared link of its `O_TMPFILE` file, and every node stopped at the link's
/// last entry.
#[test]
fn volume_whose_log_stopped_a_release_opens_and_names_the_lost_file() {
    let folder = tempfile::Builder::new().prefix("gfs").tempdir().unwrap().keep();
    let archive = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/released/6f1e936-link-across-a-cut.tar.xz"
    );
    assert!(
        Command::new("tar")
            .arg("-C")
            .arg(&folder)
            .arg("-xJf")
            .arg(archive)
            .status()
            .unwrap()
            .success()
    );
    let cluster = Cluster::up_in(Options::default(), folder);
    for region in REGIONS {
        let path = cluster.path(region, region).join("after");
        create(&path, b"works").unwrap();
        assert_eq!(text(&cluster.seen("us", &path)), "works");
    }
    let linked = cluster.path("us", "us/named");
    let found = fs::metadata(&linked).unwrap();
    assert_eq!((found.len(), found.permissions().mode() & 0o7777), (0, 0));
    let log = fs::read_to_string(cluster.data().join("log/eu-1.log")).unwrap();
    assert!(
        log.lines()
            .any(|line| line.contains("ERROR") && line.contains(&format!("-inum {}", found.ino()))),
        "{log}"
    );
    cluster.globalfs_ok(&["fsck", "--online"]);
    fs::remove_file(linked).unwrap();
    cluster.check_digests();
}
