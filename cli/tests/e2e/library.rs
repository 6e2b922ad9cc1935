//! The library `fs-client` beside mounts of the same cluster.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::process::Command;
use std::time::Duration;

use fs_client::{Client, ConnectOptions, Errno, Error, OpenOptions, User};
use test_tier::HANG;
use tokio::runtime::Runtime;

use crate::common::cluster::{Cluster, Options, eventually, run_ok};

#[path = "../../../fs-client/examples/upload.rs"]
#[expect(dead_code, reason = "its main function")]
mod example;

fn start() -> (Cluster, Runtime) {
    (
        Cluster::up(Options::default().regions(&["us", "eu"])),
        Runtime::new().unwrap(),
    )
}

/// Linearizable, so that it sees at once what the test has done on a mount.
async fn connect(cluster: &Cluster, region: &str) -> Client {
    let (config, options) = (
        cluster.data().join("cluster.toml"),
        ConnectOptions::new(region).linearizable(),
    );
    // A task, because programs need the future to be `Send`.
    tokio::spawn(Client::from_config(config, options))
        .await
        .unwrap()
        .unwrap()
}

fn errno<T>(result: fs_client::Result<T>) -> Option<Errno> {
    result.err().map(|error| Errno::from(&error))
}

#[test]
fn example_uploads_a_large_file() {
    let (cluster, runtime) = start();
    let content: Vec<u8> = (0..10_000_003_u32).flat_map(u32::to_le_bytes).collect();
    let (config, source) = (cluster.data().join("cluster.toml"), cluster.folder().join("source"));
    fs::write(&source, &content).unwrap();
    let upload = example::upload(config.to_str().unwrap(), "eu", source.to_str().unwrap(), "/us/copy");
    assert_eq!(runtime.block_on(upload).unwrap(), content.len() as u64);
    cluster.globalfs_ok(&["sync", cluster.mount("us").to_str().unwrap()]);
    assert!(fs::read(cluster.path("us", "us/copy")).unwrap() == content);
}

#[test]
fn file_is_read_and_written_at_offsets_and_outlives_its_name() {
    let (cluster, runtime) = start();
    runtime.block_on(async {
        let (client, other) = (connect(&cluster, "eu").await, connect(&cluster, "us").await);
        let create = OpenOptions::read_write().create_new(0o600);
        let file = client.open("/eu/file", create).await.unwrap();
        assert_eq!(errno(other.open("/eu/file", create).await), Some(Errno::EEXIST));
        file.write_at(9 << 20, b"end").await.unwrap();
        file.write_at(1, b"start").await.unwrap();
        assert_eq!(client.stat("/eu/file").await.unwrap().size, (9 << 20) + 3);
        assert_eq!(errno(file.write_at(u64::MAX, b"x").await), Some(Errno::EFBIG));
        assert!(file.read_at(u64::MAX, usize::MAX).await.unwrap().is_empty());
        file.sync().await.unwrap();
        let all = other.read_file("/eu/file").await.unwrap();
        assert!(all.len() == (9 << 20) + 3 && all.starts_with(b"\0start\0") && all.ends_with(b"\0end"));

        other.rename("/eu/file", "/us/moved").await.unwrap();
        file.set_len(4).await.unwrap();
        assert_eq!(other.read_file("/us/moved").await.unwrap(), "\0sta");
        let reader = other.open("/us/moved", OpenOptions::read_only()).await.unwrap();
        assert_eq!(errno(reader.write_at(0, b"x").await), Some(Errno::EBADF));
        client.remove("/us/moved").await.unwrap();
        assert!(other.read_dir("/us").await.unwrap().is_empty());
        file.write_at(0, b"!").await.unwrap();
        file.close().await.unwrap();
        assert_eq!(reader.read_at(0, 100).await.unwrap(), "!sta");

        for (path, wanted) in [
            ("/eu", Errno::EISDIR),
            ("/eu/none", Errno::ENOENT),
            ("eu", Errno::EINVAL),
        ] {
            assert_eq!(
                errno(client.open(path, OpenOptions::read_only()).await),
                Some(wanted),
                "{path}"
            );
        }
        let dropped = client.open("/eu/dropped", create).await.unwrap();
        dropped.write_at(0, b"kept").await.unwrap();
        drop(dropped);
        client.close().await.unwrap();
        assert_eq!(other.read_file("/eu/dropped").await.unwrap(), "kept");
    });
}

#[test]
fn file_that_is_replaced_by_renames_can_always_be_read() {
    let (cluster, runtime) = start();
    runtime.block_on(async {
        let client = connect(&cluster, "eu").await;
        client.mkdir("/eu/placed", 0o755, client.group_id("us")).await.unwrap();
        assert_eq!(
            Some(client.write_file("/eu/placed/file", b"whole").await.unwrap().home),
            client.group_id("us")
        );
        let writer = client.clone();
        let replacing = tokio::spawn(async move {
            for _ in 0..100 {
                writer.write_file("/eu/placed/next", b"whole").await.unwrap();
                writer.rename("/eu/placed/next", "/eu/placed/file").await.unwrap();
            }
        });
        while !replacing.is_finished() {
            assert_eq!(client.read_file("/eu/placed/file").await.unwrap(), "whole");
        }
        replacing.await.unwrap();
    });
}

#[test]
fn user_is_held_to_modes_acls_and_sticky_bits() {
    let (cluster, runtime) = start();
    let path = |name: &str| cluster.path("us", format!("us/{name}"));
    let set = |name: &str, mode: u32, gid: u32| {
        chown(path(name), Some(0), Some(gid)).unwrap();
        fs::set_permissions(path(name), fs::Permissions::from_mode(mode)).unwrap();
    };
    for (name, mode) in [("closed", 0o700), ("tmp", 0o1777)] {
        fs::create_dir(path(name)).unwrap();
        set(name, mode, 0);
    }
    for (name, mode) in [
        ("closed/file", 0o644),
        ("tmp/theirs", 0o644),
        ("team", 0o640),
        ("listed", 0o600),
    ] {
        fs::write(path(name), name).unwrap();
        set(name, mode, 50);
    }
    let mut setfacl = Command::new("setfacl");
    setfacl.args(["-m", "u:1000:rw,m::r"]).arg(path("listed"));
    run_ok(setfacl, HANG);
    runtime.block_on(async {
        let root = connect(&cluster, "us").await;
        let (user, member) = (
            root.as_user(User::new(1000, 100)),
            root.as_user(User::new(1001, 100).with_groups([50])),
        );
        assert_eq!(errno(user.read_file("/us/closed/file").await), Some(Errno::EACCES));
        assert_eq!(errno(user.read_dir("/us/closed").await), Some(Errno::EACCES));
        assert_eq!(errno(user.mkdir("/us/new", 0o755, None).await), Some(Errno::EACCES));
        assert_eq!(errno(user.read_file("/us/team").await), Some(Errno::EACCES));
        assert_eq!(member.read_file("/us/team").await.unwrap(), "team");
        assert_eq!(errno(member.write_file("/us/team", b"x").await), Some(Errno::EACCES));
        assert_eq!(user.read_file("/us/listed").await.unwrap(), "listed");
        assert_eq!(
            errno(user.write_file("/us/listed", b"x").await),
            Some(Errno::EACCES),
            "the mask"
        );
        assert_eq!(
            errno(member.read_file("/us/listed").await),
            Some(Errno::EACCES),
            "the owning group's entry"
        );
        user.write_file("/us/tmp/mine", b"mine").await.unwrap();
        assert_eq!(errno(user.remove("/us/tmp/theirs").await), Some(Errno::EPERM));
        assert_eq!(
            errno(user.rename("/us/tmp/mine", "/us/tmp/theirs").await),
            Some(Errno::EPERM)
        );
        assert_eq!(
            errno(user.rename("/us/tmp/mine", "/us/mine").await),
            Some(Errno::EACCES)
        );
        user.rename("/us/tmp/mine", "/us/tmp/renamed").await.unwrap();
    });
    let made = eventually("the new file", || fs::metadata(path("tmp/renamed")).ok());
    assert_eq!((made.uid(), made.gid(), made.mode() & 0o777), (1000, 100, 0o644));
}

#[test]
fn clock_passes_updates_on_and_bad_settings_are_named() {
    let (mut cluster, runtime) = start();
    let config = cluster.data().join("cluster.toml");
    let connect = |options| runtime.block_on(Client::from_config(&config, options));
    let [writer, reader] = ["eu", "us"].map(|region| connect(ConnectOptions::new(region)).unwrap());
    runtime.block_on(async {
        for round in ["one", "two", "three"] {
            writer.write_file("/eu/note", round.as_bytes()).await.unwrap();
            reader.await_clock(&writer.clock()).await.unwrap();
            assert_eq!(reader.read_file("/eu/note").await.unwrap(), round);
        }
    });
    let refusal = connect(ConnectOptions::new("mars").identity("us")).unwrap_err();
    assert!(
        matches!(&refusal, Error::Config(why) if why.contains("mars")),
        "{refusal}"
    );
    cluster.stop();
    let silence = connect(ConnectOptions::new("us").deadline(Duration::from_millis(500))).unwrap_err();
    assert!(matches!(silence, Error::Timeout { .. }), "{silence}");
}
