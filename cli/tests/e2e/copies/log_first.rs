//! A small file goes into a log only if that stays in regions which may have the file.

use std::fs;
use std::process::Command;

use fs_client::{Client, ConnectOptions};
use metadata::wire::op::{Change, FsOp, WriteAt};
use metadata::wire::outcome::OpError;

use super::json;
use crate::common::cluster::{Cluster, Options, eventually};
use crate::common::files::Random;

/// Sends a new file of the root's group to the log as a mount in us would, and returns whether the group has taken it.
/// No mount does so where buckets are directories.
fn is_admitted(cluster: &Cluster, name: &str, mark: &str) -> bool {
    fs::write(cluster.path("us", name), "").unwrap();
    let bytes = [Random::fresh().bytes(9000), mark.into(), Random::fresh().bytes(9000)].concat();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let config = cluster.data().join("cluster.toml");
        let client = Client::from_config(config, ConnectOptions::new("us")).await.unwrap();
        client.catch_up_with(fs_client::GroupId::GLOBAL).await.unwrap();
        let write = FsOp::Write {
            node: client.stat(&format!("/{name}")).await.unwrap().node(),
            at: WriteAt::Offsets,
            changes: vec![Change::LogFirst {
                origin: 0,
                offset: 0,
                bytes: bytes.into(),
            }],
            size_min: 0,
            mtime: None,
            kill_privileges: false,
        };
        let outcome = client.update(write).await.unwrap();
        client.close().await.unwrap();
        assert!(matches!(outcome, Ok(_) | Err(OpError::Stale(_))), "{outcome:?}");
        outcome.is_ok()
    })
}

fn has_any_node(cluster: &Cluster, mark: &str) -> bool {
    let mut grep = Command::new("grep");
    grep.args(["-rqs", mark]).arg(cluster.data().join("nodes"));
    grep.status().unwrap().success()
}

#[test]
fn contents_reach_no_log_outside_their_policy_unless_the_operator_allows_it() {
    let cluster = Cluster::up(Options::default());
    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu"]);
    assert!(!is_admitted(&cluster, "private", "not for Asia"));
    assert!(!has_any_node(&cluster, "not for Asia"));

    cluster.globalfs_ok(&["data", "set", "/", "--regions", "eu,ap"]);
    eventually("admission", || {
        is_admitted(&cluster, "copied", "for all regions").then_some(())
    });
    assert!(has_any_node(&cluster, "for all regions"));

    cluster.globalfs_ok(&["data", "set", "/", "--none"]);
    assert!(!is_admitted(&cluster, "single", "anywhere"));
    assert_eq!(json(&cluster, "data log-first").1["anywhere"], false);
    assert_eq!(json(&cluster, "data log-first anywhere").1["anywhere"], true);
    eventually("the permission", || {
        is_admitted(&cluster, "allowed", "anywhere").then_some(())
    });
}
