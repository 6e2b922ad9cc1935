//! The manual's steps that purge a secret, on machines that share no files.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use datastore::Keyring;
use fs_client::{Client, ConnectOptions};
use metadata::wire::history::CatalogChange;
use metadata::wire::op::FsOp;

use crate::common::cluster::{Cluster, Options, Part, TEST_LIMIT, eventually, run, succeeded};
use crate::common::files::{Random, create, exists};
use crate::history::{catch_up, failure};

/// The files below a folder, without those in mounts.
fn files(folder: &Path, device: u64, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        match entry.metadata().ok().filter(|metadata| metadata.dev() == device) {
            Some(metadata) if metadata.is_dir() => files(&entry.path(), device, found),
            Some(metadata) if metadata.is_file() => found.push(entry.path()),
            _ => {}
        }
    }
}

/// The files of all machines and buckets that have a secret, by their paths in the cluster's folder. The secret must be
/// random, so that RocksDB's compression leaves it as it is.
fn holders(cluster: &Cluster, secret: &[u8]) -> BTreeSet<String> {
    let keys = Keyring::parse(&fs::read_to_string(cluster.data().join("tls/content.keys")).unwrap()).unwrap();
    let (folder, mut all) = (cluster.folder(), Vec::new());
    files(folder, fs::metadata(folder).unwrap().dev(), &mut all);
    let has_secret = |path: &String| {
        let Ok(mut content) = fs::read(folder.join(path)) else {
            return false;
        };
        if let Some(plain) = path.find("meta/").and_then(|at| keys.open(&path[at..], &content).ok()) {
            // A byte for the version comes first.
            content.clear();
            flate2::read::DeflateDecoder::new(&plain[1..])
                .read_to_end(&mut content)
                .unwrap();
        }
        // Two marks, because one may straddle blocks of a file or match another row by chance.
        [&secret[100..116], &secret[900..916]]
            .iter()
            .any(|mark| memchr::memmem::find(&content, mark).is_some())
    };
    all.iter()
        .map(|path| path.strip_prefix(folder).unwrap().to_str().unwrap().into())
        .filter(has_secret)
        .collect()
}

fn is_in(cluster: &Cluster, secret: &[u8], places: &[&str]) -> Option<()> {
    let found = holders(cluster, secret);
    places
        .iter()
        .all(|place| found.iter().any(|path| path.contains(place)))
        .then_some(())
}

#[test]
fn no_file_of_the_cluster_has_a_purged_secret() {
    let options = Options::wan("none").separate().regions(&["us", "eu"]);
    let cluster = Cluster::with(options, &[("collect", "\"1s\""), ("session", "\"8s\"")]);
    let purge = |code| {
        let output = run(cluster.command(&["purge"]), TEST_LIMIT);
        assert_eq!(output.status.code(), Some(code), "{output:?}");
        output
    };
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "us, eu"]);
    let mut random = Random::new(11);
    let [small, large, kept] = [1000, 300_000, 1000].map(|len| random.bytes(len));
    for (name, content) in [("small", &small), ("large", &large), ("kept", &kept)] {
        create(&cluster.path("us", format!("us/{name}")), content).unwrap();
        // Both groups then have the file in their past.
        fs::rename(
            cluster.path("us", format!("us/{name}")),
            cluster.path("us", format!("eu/{name}")),
        )
        .unwrap();
    }
    cluster.globalfs_ok(&["snapshot", "create", "/", "before"]);
    catch_up(&cluster, &cluster.mount("eu"));
    assert!(fs::read(cluster.path("eu", "eu/large")).unwrap() == large);
    // A node that stops writes its states.
    cluster.terminate(&Part::Node("eu-1".into()));
    cluster.start_node("eu-1");
    eventually("the secrets to spread", || {
        is_in(&cluster, &small, &["us-1/log/", "eu-1/log/", "eu-1/state/", "meta/"])?;
        is_in(&cluster, &large, &["us/blobs/", "eu/blobs/", "mount-eu/cache/"])
    });

    let open = ["eu/small", "eu/large"].map(|name| File::open(cluster.path("us", name)).unwrap());
    ["eu/small", "eu/large"]
        .into_iter()
        .for_each(|name| fs::remove_file(cluster.path("us", name)).unwrap());
    cluster.globalfs_ok(&["snapshot", "create", "/", "after"]);
    drop(open);
    cluster.globalfs_ok(&["snapshot", "delete", "/", "before"]);
    assert!(String::from_utf8_lossy(&purge(9).stderr).contains("--window 1m"));
    cluster.globalfs_ok(&["history", "on", "/", "--window", "1m"]);
    if !test_tier::is_full() {
        // No command allows so short a window.
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let config = cluster.data().join("cluster.toml");
            let client = Client::from_config(config, ConnectOptions::new("us")).await.unwrap();
            client
                .update(FsOp::Catalog(CatalogChange::SetWindow { seconds: 2 }))
                .await
                .unwrap()
                .unwrap();
            client.close().await.unwrap();
        });
    }
    assert!(succeeded(&["purge"], &purge(0)).contains("after"));
    cluster.switch_backup_off();
    cluster.globalfs_ok(&["backup", "on", "--key-saved"]);
    for mount in ["mount-us", "mount-eu"] {
        fs::remove_dir_all(cluster.machine(mount, &[]).config().with_file_name("cache")).unwrap();
    }
    assert_eq!(
        [&small, &large].map(|secret| holders(&cluster, secret)),
        [[].into(), [].into()]
    );
    assert!(
        is_in(&cluster, &kept, &["us-1/state/", "eu-1/state/", "meta/"]).is_some(),
        "the search is blind"
    );

    cluster.kill(&cluster.process(&Part::Node("eu-1".into())));
    let (code, message) = failure(&cluster, &["purge"]);
    assert!(code == 4 && message.contains("eu-1"), "{message}");
    cluster.start_node("eu-1");
    catch_up(&cluster, &cluster.mount("eu"));
    assert!(fs::read(cluster.path("eu", ".snapshots/after/eu/kept")).unwrap() == kept);
    assert!(!exists(&cluster.path("eu", ".snapshots/after/eu/small")));
    cluster.globalfs_ok(&["fsck", "--online"]);
    cluster.globalfs_ok(&["backup", "verify"]);
}

#[test]
fn purge_names_a_removed_file_that_stays_open() {
    let cluster = Cluster::with(
        Options::wan("none").separate().regions(&["us"]),
        &[("session", "\"10s\"")],
    );
    cluster.switch_history_off();
    let (path, secret) = (cluster.path("us", "us/secret"), Random::new(12).bytes(1000));
    create(&path, &secret).unwrap();
    let file = File::open(&path).unwrap();
    fs::remove_file(&path).unwrap();
    let (code, message) = failure(&cluster, &["purge"]);
    assert!(
        code == 6 && message.contains(&file.metadata().unwrap().ino().to_string()),
        "{message}"
    );
    assert!(is_in(&cluster, &secret, &["us-1/state/"]).is_some());
    drop(file);
    cluster.globalfs_ok(&["purge"]);
    assert_eq!(holders(&cluster, &secret), [].into());
}
