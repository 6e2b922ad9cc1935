//! Regions get other buckets, and are removed.

use std::fs;

use super::{BLOB, await_copies, blobs, bucket, json, refusal, write};
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::{Random, create};

/// Runs commands side by side, because each waits for the mounts. Returns what they print.
fn together<const N: usize>(cluster: &Cluster, commands: [&str; N]) -> [String; N] {
    std::thread::scope(|scope| {
        let start = |command: &str| {
            let command = command.to_owned();
            scope.spawn(move || cluster.globalfs_ok(&command.split(' ').collect::<Vec<_>>()))
        };
        commands.map(start).map(|running| running.join().unwrap())
    })
}

#[test]
fn a_mistyped_bucket_is_corrected_with_its_contents_while_its_mount_runs() {
    let cluster = Cluster::up(Options::wan("none").separate().regions(&["us", "eu"]));
    let [typo, right] = ["typo", "sa"].map(|name| bucket(&cluster, name).display().to_string());
    cluster.globalfs_ok(&["region", "add", "sa", "--bucket", &typo, "--no-follow"]);
    cluster.globalfs_ok(&[
        "region",
        "add",
        "edge",
        "--bucket-of",
        "us",
        "--no-follow",
        "--access",
        "read",
    ]);
    cluster.globalfs_ok(&["identity", "issue", "sa"]);
    // From here on, new machines have the typo in their files.
    cluster.add_node("sa-1", "sa");
    let (mount, sole) = (cluster.second_mount("sa", &[]), Random::fresh().bytes(BLOB));
    create(&mount.join("eu/sole"), &sole).unwrap();
    let sole_blob = bucket(&cluster, "typo").join(blobs(&cluster, "typo").pop_first().unwrap());
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "sa"]);
    write(&cluster, "us/copied", BLOB);
    await_copies(&cluster);
    assert!(
        refusal(&cluster, &format!("region add sa --bucket {right}"))
            .1
            .contains("region set sa --bucket")
    );
    let taken = format!("region set sa --bucket {}", bucket(&cluster, "eu").display());
    assert!(refusal(&cluster, &taken).1.contains("another region's bucket"));

    fs::remove_file(&sole_blob).unwrap();
    let refused = cluster.globalfs(&["region", "set", "sa", "--bucket", &right]);
    assert_eq!(
        (refused.status.code(), &refused.stdout[..]),
        (Some(9), &b"/eu/sole\n"[..]),
        "{refused:?}"
    );
    assert_eq!(json(&cluster, "region list").1["regions"][2]["bucket"]["url"], typo);
    fs::write(&sole_blob, &sole).unwrap();

    let [of_sa, of_edge] = together(
        &cluster,
        [
            &format!("region set sa --bucket {right}"),
            "region set edge --bucket-of eu",
        ],
    );
    assert!(of_sa.contains(&format!("no region uses the bucket {typo}")), "{of_sa}");
    assert!(of_edge.contains("still used by us"), "{of_edge}");
    await_copies(&cluster);
    assert_eq!(
        (blobs(&cluster, "sa").len(), blobs(&cluster, "sa")),
        (2, blobs(&cluster, "typo"))
    );
    fs::remove_dir_all(&typo).unwrap();
    create(&mount.join("eu/later"), &sole).unwrap();
    assert_eq!(blobs(&cluster, "sa").len(), 3);
    for name in ["eu/sole", "eu/later"] {
        eventually("another region's mount to read it", || {
            (fs::read(cluster.path("us", name)).ok()? == sole).then_some(())
        });
    }
    assert_eq!(
        json(&cluster, "region list").1["regions"][3]["bucket"]["url"],
        bucket(&cluster, "eu").to_str().unwrap()
    );
    eventually("the nodes to find all buckets sound", || {
        (json(&cluster, "status").0 == Some(0)).then_some(())
    });
}

#[test]
fn explain_names_the_region_in_which_a_borrowed_bucket_stands() {
    let cluster = Cluster::up(Options::wan("none").separate().regions(&["us", "eu"]));
    cluster.globalfs_ok(&["region", "set", "us", "--bucket-of", "eu"]);
    write(&cluster, "eu/file", BLOB);
    await_copies(&cluster);

    let explained = cluster.globalfs_ok(&["explain", "/eu/file"]);
    assert!(explained.contains("The content is in the bucket of eu."), "{explained}");
}

#[test]
fn removing_a_region_counts_the_copies_and_spares_a_bucket_that_is_shared() {
    let cluster = Cluster::up(Options::wan("none").separate());
    cluster.switch_history_off();
    for (region, host) in [("sa", "us"), ("edge", "eu")] {
        cluster.globalfs_ok(&[
            "region",
            "add",
            region,
            "--bucket-of",
            host,
            "--access",
            "read",
            "--no-follow",
        ]);
    }
    cluster.globalfs_ok(&["data", "set", "/us", "--regions", "us,eu"]);
    let copied = write(&cluster, "us/copied", BLOB);
    write(&cluster, "ap/sole", BLOB);
    await_copies(&cluster);
    cluster.sync_all();
    cluster.kill_for_good(&["us-1"]);
    fs::remove_dir_all(bucket(&cluster, "us")).unwrap();
    let list = cluster.folder().join("lost.json");
    assert_eq!(
        json(&cluster, &format!("region failover us --yes --list {}", list.display())).0,
        Some(6)
    );
    cluster.globalfs_ok(&["node", "remove", "us-1", "--lost"]);
    cluster.globalfs_ok(&["data", "set", "/us", "--remove", "us"]);
    let refused = cluster.globalfs(&["region", "remove", "us"]);
    assert_eq!(
        (refused.status.code(), &refused.stdout[..]),
        (Some(9), &b"/ap/sole\n"[..]),
        "{refused:?}"
    );

    fs::remove_file(cluster.path("ap", "ap/sole")).unwrap();
    eventually("its blob to be let go", || {
        (json(&cluster, "region risk us").1["blobs"] == 0).then_some(())
    });
    let [of_us, of_edge] = together(&cluster, ["region remove us", "region remove edge"]);
    assert!(
        of_us.contains("still used by sa") && of_us.contains("region set sa --bucket-of"),
        "{of_us}"
    );
    assert!(
        of_edge.contains("do not delete") && of_edge.contains("still used by eu"),
        "{of_edge}"
    );
    assert!(fs::read(cluster.second_mount("ap", &[]).join("us/copied")).unwrap() == copied);
}

#[test]
fn new_bucket_has_the_synced_files_when_the_command_ends() {
    let cluster = Cluster::with(Options::default().separate(), &[("replicate", "\"0\"")]);
    fs::create_dir(cluster.path("us", "us/orders")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/orders", "--regions", "us,eu", "--sync", "1"]);
    cluster.sync_all();
    let (_, blob) = super::write_blob(&cluster, "us/orders/file");

    // This one keeps its `sync`, which no intent has any more in the end.
    fs::create_dir(cluster.path("us", "us/drafts")).unwrap();
    cluster.globalfs_ok(&["data", "set", "/us/drafts", "--regions", "eu", "--sync", "1"]);
    cluster.sync_all();
    let (_, moved_blob) = super::write_blob(&cluster, "us/drafts/file");
    fs::rename(cluster.path("us", "us/drafts/file"), cluster.path("us", "us/moved")).unwrap();
    cluster.globalfs_ok(&["sync", cluster.path("us", "").to_str().unwrap()]);
    cluster.globalfs_ok(&["data", "set", "/us/drafts", "--none"]);

    let new_bucket = bucket(&cluster, "new");
    cluster.globalfs_ok(&["region", "set", "eu", "--bucket", new_bucket.to_str().unwrap()]);
    let copied = super::blobs_in(&new_bucket);
    assert!(copied.contains(&blob), "no replicator runs");
    assert!(copied.contains(&moved_blob));
}
