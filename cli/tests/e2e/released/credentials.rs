//! What users keep outside of a cluster: configuration, keys, tokens and cursors.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use fs_client::{Client, ConnectOptions, Cursor, Errno, Error};
use test_tier::HANG;

use super::{RELEASED, answer, join, s3, start_initialised, unpack};
use crate::common::cluster::{Cluster, Service, run_ok};

#[test]
fn configuration_with_every_released_key_is_understood() {
    for name in [
        "6f4ab90-cluster.toml",
        "9d3daff1-cluster.toml",
        "9f7c643c-cluster.toml",
        "bb2cc854-cluster.toml",
    ] {
        let file = cluster::config::Cluster::load(&Path::new(RELEASED).join(name)).unwrap();
        assert_eq!(file.region_names(), ["us", "eu", "ap"]);
        assert_eq!(
            (file.limits.inline.0, file.timeouts.session),
            (4096, Duration::from_secs(60))
        );
    }
}

/// The archive has a cluster of one region, and beside it what its release has handed out.
#[test]
fn keys_and_tokens_of_the_third_release_are_understood() {
    let cluster = start_initialised(unpack("6f4ab90-credentials"));
    check_tenant(&cluster);
    check_clock_token_and_cursor(&cluster);
    check_gateway(&cluster);
}

/// Its parts are in an encrypted subvolume, and the bucket's top has only a pointer.
#[test]
fn upload_of_the_fourth_release_into_a_subvolume_is_completed() {
    let cluster = start_initialised(unpack("9d3daff1-upload"));
    let _gateway = start_gateway(&cluster);
    complete_upload(&cluster, "bucket/team/parts");
}

fn kept(cluster: &Cluster, name: &str) -> String {
    fs::read_to_string(cluster.folder().join(name))
        .unwrap()
        .trim()
        .to_owned()
}

fn check_tenant(cluster: &Cluster) {
    // No token lasts as long as this test must. The cluster says this only of one whose secret it has recognised.
    let refusal = String::from_utf8(join(cluster).stderr).unwrap();
    assert!(refusal.contains("the token has expired"), "{refusal}");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let config = cluster.folder().join("joined/cluster.toml");
        let machine = Client::from_config(config, ConnectOptions::new("us").deadline(HANG))
            .await
            .unwrap();
        assert_eq!(machine.read_file("/us/team/file").await.unwrap(), "for the tenant\n");
        machine.close().await.unwrap();
    });
}

fn check_clock_token_and_cursor(cluster: &Cluster) {
    answer(|| {
        cluster.command(&[
            "clock",
            "wait",
            cluster.mount("us").to_str().unwrap(),
            &kept(cluster, "clock"),
        ])
    });
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let options = ConnectOptions::new("us").deadline(HANG);
        let client = Client::from_config(cluster.data().join("cluster.toml"), options)
            .await
            .unwrap();
        // Nor does a cursor. It is too old for its own path, and not valid for any other.
        for name in ["cursor", "cursor-in-batch"] {
            let cursor: Cursor = kept(cluster, name).parse().unwrap();
            assert_eq!(cursor.to_string(), kept(cluster, name));
            assert!(
                matches!(
                    client.watch("/us", Some(cursor)).await,
                    Err(Error::Posix(Errno::ESTALE))
                ),
                "{name}"
            );
            assert!(
                matches!(client.watch("/", Some(cursor)).await, Err(Error::Posix(Errno::EINVAL))),
                "{name}"
            );
        }
        client.close().await.unwrap();
    });
}

fn check_gateway(cluster: &Cluster) {
    let keys = cluster.folder().join("gateway.keys");
    let keys = keys.to_str().unwrap();
    let listed = cluster.globalfs_ok(&["gateway", "key", "list", "--keys", keys, "--json"]);
    assert!(listed.contains(r#""tenant":"acme""#), "{listed}");
    // With it, the gateway would look for the tenant in this machine's own configuration.
    cluster.globalfs_ok(&["gateway", "key", "remove", "partner", "--keys", keys]);
    let _gateway = start_gateway(cluster);

    let object = s3(cluster, "reader", "bucket/object", &[]);
    for part in [
        "c5d2e83d5c17a3d29807c060e97c675f",
        "content-type: text/x-old",
        "x-amz-meta-colour: blue",
        "an object",
    ] {
        assert!(object.contains(part), "{part}: {object}");
    }
    assert!(s3(cluster, "reader", "bucket/object", &["--request", "DELETE"]).contains("AccessDenied"));
    complete_upload(cluster, "bucket/parts");
}

fn start_gateway(cluster: &Cluster) -> Service {
    // A gateway removes the uploads that have been idle for a week.
    let mut touch = Command::new("find");
    touch
        .arg(cluster.path("us", "us/bucket"))
        .args(["-type", "d", "-exec", "touch", "{}", "+"]);
    run_ok(touch, HANG);

    let keys = format!("--keys={}/gateway.keys", cluster.folder().display());
    Service::start(
        cluster,
        "gateway",
        &[
            "gateway",
            "--region=us",
            "--bucket=bucket=/us/bucket",
            "--listen=0",
            &keys,
        ],
    )
}

fn complete_upload(cluster: &Cluster, object: &str) {
    let part = "<Part><PartNumber>1</PartNumber><ETag>\"9db120e8880f33acf4ddeb40892c390c\"</ETag></Part>";
    let body = format!("<CompleteMultipartUpload>{part}</CompleteMultipartUpload>");
    let upload = format!("{object}?uploadId={}", kept(cluster, "upload"));
    let completed = s3(
        cluster,
        "writer",
        &upload,
        &["--header", "content-type: text/xml", "--data", &body],
    );
    assert!(s3(cluster, "reader", object, &[]).ends_with("a part"), "{completed}");
}
