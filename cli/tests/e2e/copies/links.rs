//! A file with several names has the policies of all of them.

use std::fs;

use fs_client::{Client, ConnectOptions, InodePolicy};

use super::{BLOB, write};
use crate::common::cluster::{Cluster, Options};

#[test]
fn file_loses_only_what_none_of_its_names_asks_for() {
    let cluster = Cluster::up(Options::default());
    for dir in ["us/safe", "us/scratch"] {
        fs::create_dir(cluster.path("us", dir)).unwrap();
    }
    cluster.globalfs_ok(&["data", "set", "/us/safe", "--regions", "us,eu", "--sync", "1"]);
    cluster.globalfs_ok(&["data", "set", "/us/scratch", "--regions", "ap"]);
    cluster.sync_all();
    for (file, link) in [
        ("us/safe/file", "us/scratch/link"),
        ("us/scratch/one", "us/scratch/two"),
    ] {
        write(&cluster, file, BLOB);
        fs::hard_link(cluster.path("us", file), cluster.path("us", link)).unwrap();
    }

    // The library leaves the audit of the other trees to the nodes, like a command that is interrupted.
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let config = cluster.data().join("cluster.toml");
        let client = Client::from_config(config, ConnectOptions::new("us")).await.unwrap();
        let none = InodePolicy::default();
        client.set_policy("/us/scratch", &none, |_, _| {}).await.unwrap();
        let safe = client.policy("/us/safe").await.unwrap();
        assert_eq!(client.policy("/us/scratch/link").await.unwrap(), safe);
        assert_eq!(client.policy("/us/scratch/two").await.unwrap(), none);
        client.close().await.unwrap();
    });
}
