//! Subvolumes and quotas, on machines that share no files.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::thread::scope;

use rustix::io::Errno;
use serde_json::json;

use crate::common::cluster::{Cluster, Options, REGIONS, eventually};
use crate::common::files::{exists, names, refused, text};
use crate::history::{catch_up, failure, json};

const MIB: u64 = 1 << 20;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command, and lets all mounts see its result.
fn run(cluster: &Cluster, line: &str) {
    cluster.globalfs_ok(&words(line));
    REGIONS
        .iter()
        .for_each(|region| catch_up(cluster, &cluster.mount(region)));
}

fn fails(cluster: &Cluster, line: &str, code: i32, advice: &str) {
    let (found, message) = failure(cluster, &words(line));
    assert!(found == code && message.contains(advice), "{line}: {found}, {message}");
}

fn write(path: &Path, len: u64) -> std::io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(&vec![7; len as usize]).and_then(|()| file.sync_all())
}

/// Writes files until the quota is full, and returns their bytes.
fn fill(dir: &Path, len: u64) -> u64 {
    let (count, error) = (0..1000)
        .find_map(|count| Some((count, write(&dir.join(count.to_string()), len).err()?)))
        .unwrap();
    refused(Err::<(), _>(error), Errno::DQUOT);
    count * len
}

/// `globalfs sync` fails once for the data that a full quota has dropped.
fn sync_reports_loss(cluster: &Cluster, region: &str) {
    fails(
        cluster,
        &format!("sync {}", cluster.mount(region).display()),
        1,
        "has lost changes",
    );
}

/// Size and free bytes, as df(1) shows them.
fn df(path: &Path) -> (u64, u64) {
    let found = rustix::fs::statvfs(path).unwrap();
    (found.f_blocks * found.f_frsize, found.f_bavail * found.f_frsize)
}

/// The subvolume `/team` of 12 MiB, with a directory in each region.
fn spread() -> Cluster {
    let cluster = Cluster::up(Options::wan("geo3-fast").separate());
    run(&cluster, "subvolume create /team --bytes 12MiB");
    for region in REGIONS {
        fs::create_dir(cluster.path(region, format!("team/{region}"))).unwrap();
        cluster.sync_all();
        run(&cluster, &format!("place set /team/{region} --group {region}"));
    }
    cluster
}

#[test]
fn three_regions_fill_a_quota_to_the_byte() {
    let cluster = spread();
    let team = cluster.path("eu", "team");
    let dirs = REGIONS.map(|region| cluster.path(region, format!("team/{region}")));
    let written = scope(|threads| {
        dirs.each_ref()
            .map(|dir| threads.spawn(|| fill(dir, MIB / 8)))
            .map(|one| one.join().unwrap())
    });
    assert_eq!(written.iter().sum::<u64>(), 12 * MIB);
    cluster.sync_all();
    refused(write(&team.join("byte"), 1), Errno::DQUOT);
    assert_eq!(
        (df(&team.join("ap")), df(&cluster.mount("eu")).0),
        ((12 * MIB, 0), 1 << 50)
    );
    let listed = &json(&cluster, &words("subvolume list /"))["subvolumes"][0];
    assert_eq!((&listed["path"], &listed["bytes"]), (&json!("/team"), &json!(12 * MIB)));

    // A full subvolume can still overwrite and move, and has the room of a removed file at once.
    let mut file = File::options().write(true).open(team.join("eu/0")).unwrap();
    file.write_all(&[1; 9000]).and_then(|()| file.sync_all()).unwrap();
    fs::rename(team.join("eu/1"), team.join("us/moved")).unwrap();
    fs::remove_file(team.join("us/moved")).unwrap();
    write(&team.join("ap/new"), MIB / 8).unwrap();
    let endless = eventually("a writer hears of the quota", || file.write_all(&[1; 65536]).err());
    refused(Err::<(), _>(endless), Errno::DQUOT);
    drop(file);
    REGIONS.iter().for_each(|region| sync_reports_loss(&cluster, region));

    run(&cluster, "quota set /team --bytes none --inodes 10");
    write(&team.join("eu/0"), 13 * MIB).unwrap();
    refused(fs::create_dir(team.join("more")), Errno::DQUOT);
    run(&cluster, "fsck --online");
}

#[test]
fn region_that_is_cut_off_keeps_its_share_and_no_more() {
    let cluster = spread();
    let [ap, eu] = ["ap", "eu"].map(|region| {
        cluster
            .second_mount(region, &["--deadline", "10s"])
            .join("team")
            .join(region)
    });
    [&ap, &eu].iter().for_each(|dir| write(&dir.join("first"), 0).unwrap());
    ["eu", "us"].iter().for_each(|other| cluster.cut("ap", other));
    write(&ap.join("share"), 3 * MIB).unwrap();
    eventually("the others share the rest", || write(&eu.join("rest"), 8 * MIB).ok());
    for dir in [&ap, &eu] {
        let error = Errno::from_io_error(&write(&dir.join("first"), 2 * MIB).unwrap_err());
        assert!(matches!(error, Some(Errno::TIMEDOUT | Errno::HOSTUNREACH)), "{error:?}");
    }
    assert_eq!(df(&ap).0, 12 * MIB);
    fails(&cluster, "quota set /team --bytes 1MiB", 4, "nothing was changed");
    cluster.heal();
    eventually("the last room comes over", || write(&ap.join("last"), MIB).ok());
    refused(write(&ap.join("byte"), 1), Errno::DQUOT);
}

#[test]
fn journal_stops_at_the_quota_and_loses_nothing() {
    let cluster = Cluster::up(Options::default().separate());
    run(&cluster, "subvolume create /eu/team --inodes 5000 --bytes 200MiB");
    let team = cluster.second_mount("eu", &["-o", "durability=fsync"]).join("eu/team");
    let allocate = |number| {
        let file = File::create(team.join(format!("large{number}"))).unwrap();
        rustix::fs::fallocate(file, rustix::fs::FallocateFlags::empty(), 0, 10 * MIB)
    };
    allocate(0).unwrap();
    refused(fs::rename(team.join("large0"), team.join("../out")), Errno::XDEV);
    assert_eq!((1..30).find(|number| allocate(*number) == Err(Errno::DQUOT)), Some(20));
    run(&cluster, "quota set /eu/team --bytes none");
    let made = (0..6000)
        .take_while(|number| fs::create_dir(team.join(number.to_string())).is_ok())
        .count();
    assert_eq!(made, 5000 - 22);
    catch_up(&cluster, &team);
    run(&cluster, "fsck --online");
    assert_eq!(names(&cluster.path("us", "eu/team")).len(), 4999);
}

#[test]
fn bad_input_changes_nothing_and_a_deleted_group_leaves_its_share() {
    let cluster = Cluster::up(Options::default().separate());
    run(&cluster, "subvolume create /eu/team --bytes 4MiB");
    let team = cluster.path("eu", "eu/team");
    refused(fs::remove_dir(&team), Errno::BUSY);
    write(&team.join("file"), MIB).unwrap();
    refused(
        fs::rename(team.join("file"), cluster.path("eu", "us/file")),
        Errno::XDEV,
    );
    refused(fs::hard_link(team.join("file"), team.join("../file")), Errno::XDEV);
    cluster.sync_all();
    let before = json(&cluster, &words("subvolume list /"));
    fails(&cluster, "subvolume create /eu/team", 9, "choose another name");
    fails(&cluster, "subvolume create /eu/team/inner", 2, "do not nest");
    fails(&cluster, "subvolume create /none/team", 1, "No such file");
    fails(&cluster, "subvolume delete /eu/team", 9, "--recursive");
    fails(&cluster, "subvolume delete /eu --recursive", 2, "not a subvolume");
    fails(&cluster, "quota set /eu/team/file --bytes 1GiB", 2, "inside one");
    fails(&cluster, "quota set /eu/team --bytes 0", 2, "none");
    fails(&cluster, "quota set /eu/team --inodes many", 2, "whole number");
    fails(&cluster, "quota set /eu/team", 2, "--bytes");
    assert_eq!(json(&cluster, &words("subvolume list /")), before);

    run(
        &cluster,
        &format!("group create extra --on {}", cluster.nodes().keys().next().unwrap()),
    );
    run(&cluster, "place set /eu/team --group extra");
    write(&team.join("second"), MIB).unwrap();
    cluster.sync_all();
    run(&cluster, "place set /eu/team --group us");
    cluster.switch_history_off();
    cluster.globalfs_ok(&words("group delete extra"));
    assert_eq!(fill(&team, MIB), 2 * MIB);
    sync_reports_loss(&cluster, "eu");
    run(&cluster, "quota repair /");
    run(&cluster, "subvolume delete /eu/team --recursive");
    assert!(!exists(&team));
    assert_eq!(json(&cluster, &words("subvolume list /"))["subvolumes"], json!([]));
    run(&cluster, "fsck --online");
}

#[test]
fn clones_and_restores_work_in_of_and_above_subvolumes() {
    let cluster = Cluster::up(Options::default().separate());
    let team = cluster.path("eu", "eu/all/team");
    fs::create_dir_all(team.join("src")).unwrap();
    write(&team.join("src/large"), MIB).unwrap();
    fs::write(cluster.path("eu", "us/far"), "far").unwrap();
    ["one", "src/two"]
        .iter()
        .for_each(|name| fs::hard_link(cluster.path("eu", "us/far"), team.join(name)).unwrap());
    cluster.sync_all();
    run(&cluster, "clone /eu/all/team /eu/all/team --subvolume --replace");
    run(&cluster, "quota set /eu/all/team --bytes 3MiB");
    run(&cluster, "snapshot create / v1");
    let is_whole = |team: &Path, quota| {
        assert_eq!(
            (names(team), text(&team.join("src/two"))),
            (vec!["one".into(), "src".into()], "far".into())
        );
        assert_eq!(
            (fs::metadata(team.join("one")).unwrap().nlink(), df(team).0),
            (2, quota * MIB)
        );
    };
    is_whole(&team, 3);
    run(&cluster, "clone /eu/all /eu/all/team/inner");
    is_whole(&team.join("inner/team"), 3);
    fails(&cluster, "clone /eu/all/team/src /eu/all/team/third", 9, "quota set");
    fails(
        &cluster,
        "clone /eu/all/team/src /eu/all/team/third --subvolume",
        2,
        "do not nest",
    );
    run(&cluster, "quota set /eu/all/team --bytes 5MiB");
    assert_eq!(names(&team), ["inner", "one", "src"]);
    run(&cluster, "restore /eu/all/team/src --from v1 --replace");
    for path in ["/eu/all/team", "/eu/all"] {
        run(&cluster, &format!("restore {path} --from v1 --replace"));
        is_whole(&team, 5);
    }
    run(&cluster, "subvolume delete /eu/all/team --recursive");
    run(&cluster, "restore /eu/all/team --from v1");
    is_whole(&team, 5);
    assert_eq!(
        json(&cluster, &words("subvolume list /"))["subvolumes"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    assert_eq!(fill(&team, MIB), 3 * MIB);
    sync_reports_loss(&cluster, "eu");
    run(&cluster, "fsck --online");
}
