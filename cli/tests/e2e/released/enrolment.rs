//! What `setup`, `join` and `token` have written: the machines' directories, tokens and the recovery file.
//!
//! Each archive has an encrypted cluster with the servers `us-1` to `us-3` and the client `app`. Its bucket is on an S3
//! server, so that the machines have keys for it, and no absolute path.

use std::fs;
use std::path::Path;

use cluster::config::Cluster;
use cluster::config::roster::Roster;
use cluster::config::topology::Topology;
use fs_client::connect::{ClientOptions, topology, with_client};
use serde_json::Value;
use test_tier::HANG;
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

use super::machines::Machines;
use super::unpack;
use super::volumes::check_listing;
use crate::common::cloud::Cloud;
use crate::common::cluster::eventually;

/// An archive, and the port of its bucket. Its servers have the next three ports, and a new server gets the fourth.
/// Neither `globalfs up` nor the kernel hands them out.
struct Archive {
    name: &'static str,
    bucket_port: u16,
}

impl Archive {
    fn new_server_address(&self) -> String {
        format!("127.0.0.1:{}", self.bucket_port + 4)
    }
}

const FIFTH: Archive = Archive {
    name: "9f7c643c-setup",
    bucket_port: 14700,
};
const SIXTH: Archive = Archive {
    name: "bb2cc854-setup",
    bucket_port: 14710,
};
const SERVERS: [&str; 3] = ["us-1", "us-2", "us-3"];

/// One test, because both clusters need the same ports.
#[test]
fn machines_tokens_and_recovery_file_of_the_fifth_release_work() {
    machines_go_on(&FIFTH);
    recovery_file_restores(&FIFTH);
}

#[test]
fn machines_tokens_and_recovery_file_of_the_sixth_release_work() {
    machines_go_on(&SIXTH);
    recovery_file_restores(&SIXTH);
}

fn machines_go_on(archive: &Archive) {
    let mut machines = Machines::in_folder(unpack(archive.name));
    let _bucket = serve_bucket(&machines.folder, archive.bucket_port);
    for server in SERVERS {
        machines.start(server, &["join"], None);
    }

    let app = machines.mount("app", None);
    check_tree(&machines, &app, "opened");
    check_roster(&machines);
    // This fails for a file that the cluster takes for outdated.
    machines.ask("us-2", "backup verify --recovery recovery");

    machines.ask("us-3", "upgrade finish");
    prolong_tokens(&machines);
    machines.start(
        "us-4",
        &["join", "--address", &archive.new_server_address()],
        Some("server.token"),
    );
    let newcomer = machines.mount("newcomer", Some("client.token"));
    check_tree(&machines, &newcomer, "upgraded and joined");

    // Too large for the metadata, so the old client needs its keys of the bucket.
    let contents = vec![7; 100_000];
    fs::write(app.join("tree/new"), &contents).unwrap();
    eventually("the new file on the other client", || {
        fs::read(newcomer.join("tree/new"))
            .ok()
            .filter(|read| *read == contents)
    });
}

/// The bucket and the recovery file alone give the same volume.
fn recovery_file_restores(archive: &Archive) {
    let mut machines = Machines::in_folder(unpack(archive.name));
    let _bucket = serve_bucket(&machines.folder, archive.bucket_port);
    for lost in SERVERS.into_iter().chain(["app"]) {
        fs::remove_dir_all(machines.folder.join(lost)).unwrap();
    }

    machines.start(
        "restored",
        &[
            "setup",
            "--restore",
            "recovery",
            "--yes",
            "--address",
            &archive.new_server_address(),
        ],
        None,
    );
    fs::write(
        machines.folder.join("new.token"),
        machines.ask("restored", "token client"),
    )
    .unwrap();

    let app = machines.mount("app", Some("new.token"));
    check_tree(&machines, &app, "restored");
}

fn check_tree(machines: &Machines, point: &Path, when: &str) {
    check_listing(point, &machines.folder.join("expected.txt"), when);
}

/// Serves the archive's bucket at its old address, until the result is dropped.
fn serve_bucket(folder: &Path, port: u16) -> (Runtime, Cloud) {
    let cloud = Cloud::start(folder, "cloud");
    let bucket = cluster::config::bucket_option(&cloud.table).unwrap();
    let address = bucket.endpoint.unwrap().replace("http://", "");

    let runtime = Runtime::new().unwrap();
    let listener = runtime.block_on(TcpListener::bind(("127.0.0.1", port))).unwrap();
    runtime.spawn(async move {
        while let Ok((mut near, _)) = listener.accept().await {
            let address = address.clone();
            tokio::spawn(async move {
                let mut far = TcpStream::connect(address).await?;
                tokio::io::copy_bidirectional(&mut near, &mut far).await
            });
        }
    });
    (runtime, cloud)
}

/// `tokens.json` is the release's `token list`. Its tokens are spent, revoked or expired, so time changes nothing.
fn check_roster(machines: &Machines) {
    let released: Value = serde_json::from_slice(&fs::read(machines.folder.join("tokens.json")).unwrap()).unwrap();
    let listed: Value = serde_json::from_str(&machines.ask("us-1", "token list --json")).unwrap();

    for list in ["tokens", "machines"] {
        for old in released[list].as_array().unwrap() {
            let is_same = |new: &Value| {
                old.as_object()
                    .unwrap()
                    .iter()
                    .all(|(field, value)| new[field] == *value)
            };
            assert!(
                listed[list].as_array().unwrap().iter().any(is_same),
                "{old} is not in {listed}"
            );
        }
    }
}

/// No token lasts as long as this test must. Only the roster knows its end, so the token itself stays the release's.
fn prolong_tokens(machines: &Machines) {
    let cluster = topology::current(Cluster::load(&machines.config("us-1")).unwrap());
    let options = ClientOptions::tool(&cluster, None, HANG).unwrap();
    let tomorrow_unix_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 86_400;
    let prolong = |roster: &mut Roster| {
        roster
            .tokens
            .values_mut()
            .for_each(|token| token.expires_unix_s = tomorrow_unix_s);
        Ok(())
    };

    let change = with_client(&cluster, &options, async |client| {
        admin::roster::change(client, &cluster, prolong).await
    });
    Runtime::new().unwrap().block_on(Box::pin(change)).unwrap();

    // Until a server has heard of it, it refuses the tokens.
    for server in SERVERS {
        let data = machines.folder.join(server).join(server);
        eventually(&format!("{server} to know the tokens' new end"), || {
            let roster = Topology::load(&data).roster?;
            roster
                .tokens
                .values()
                .all(|token| token.expires_unix_s == tomorrow_unix_s)
                .then_some(())
        });
    }
}
