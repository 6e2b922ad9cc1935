//! Cache nodes and `warmup`.

use std::fs::{self, File};
use std::io::Read;
use std::net::UdpSocket;

use serde_json::Value;

use super::{BLOB, bucket, json, refusal, write};
use crate::common::cluster::{Cluster, Options, Service, eventually};

fn start(cluster: &Cluster, name: &str) -> Service {
    Service::start(cluster, name, &["cache", "--name", name, "--size", "256MiB"])
}

fn sum(list: &Value, figure: &str) -> u64 {
    list["caches"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|cache| cache["usage"][figure].as_u64())
        .sum()
}

#[test]
fn cache_nodes_serve_what_was_warmed_and_a_killed_one_costs_no_read() {
    let cluster = Cluster::up(Options::default().separate());
    let [one, _two] = ["c1", "c2"].map(|name| {
        let address = UdpSocket::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap()
            .to_string();
        cluster.globalfs_ok(&["cache", "add", name, "--region", "ap", "--address", &address]);
        start(&cluster, name)
    });
    assert_eq!(
        refusal(&cluster, "cache add us-1 --region ap --address 127.0.0.1:9").0,
        9
    );
    fs::create_dir(cluster.path("us", "us/set")).unwrap();
    let set: Vec<Vec<u8>> = (0..20)
        .map(|number| write(&cluster, &format!("us/set/{number}"), BLOB))
        .collect();
    let long = write(&cluster, "us/long", 80 << 20);
    cluster.sync_all();
    let mount = cluster.second_mount("ap", &[]);
    let warmup = |option: &str| {
        json(
            &cluster,
            format!("warmup {} {option}", mount.join("us/set").display()).trim(),
        )
    };
    let (code, report) = warmup("--check");
    assert!(
        code == Some(5) && report["bytes"] == 20 * BLOB && report["cached_bytes"] == 0,
        "{report}"
    );
    let (code, report) = warmup("");
    assert!(code == Some(0) && report["cached_bytes"] == 20 * BLOB, "{report}");
    assert!(sum(&json(&cluster, "cache list").1, "blobs") >= 20);

    let (blobs, aside) = (bucket(&cluster, "us").join("blobs"), cluster.folder().join("aside"));
    fs::rename(&blobs, &aside).unwrap();
    for (number, content) in set.iter().enumerate() {
        assert!(
            fs::read(mount.join(format!("us/set/{number}"))).unwrap() == *content,
            "no bucket has file {number}"
        );
    }
    fs::rename(&aside, &blobs).unwrap();
    let list = json(&cluster, "cache list").1;
    assert_eq!(
        (sum(&list, "blobs"), sum(&list, "misses")),
        (20, 0),
        "reading has made second copies: {list}"
    );
    assert_eq!(warmup("--evict").1["evicted_bytes"], 20 * BLOB);
    assert_eq!(
        (warmup("--check").0, sum(&json(&cluster, "cache list").1, "blobs")),
        (Some(5), 0)
    );

    // The folders are removed while their nodes run.
    let folders = ["c1", "c2"].map(|name| cluster.machine(name, &[]).config().with_file_name("cache").join(name));
    folders.iter().for_each(|folder| fs::remove_dir_all(folder).unwrap());
    assert_eq!(warmup("").1["cached_bytes"], 20 * BLOB);
    eventually("the saved topologies", || {
        folders.iter().all(|at| at.join("topology").exists()).then_some(())
    });
    assert_eq!(warmup("--evict").1["evicted_bytes"], 20 * BLOB);

    let (mut file, mut found) = (File::open(mount.join("us/long")).unwrap(), vec![0; 1 << 20]);
    file.read_exact(&mut found).unwrap();
    drop(one);
    file.read_to_end(&mut found).unwrap();
    assert!(found == long);
    assert_eq!(json(&cluster, "cache list").0, Some(5));
    let _again = start(&cluster, "c1");
    eventually("the node to be used again", || {
        (warmup("").0 == Some(0) && json(&cluster, "cache list").1["caches"][0]["usage"]["blobs"] != 0).then_some(())
    });
}

#[test]
fn without_cache_nodes_a_warmup_fills_the_disk_cache_or_says_why_not() {
    let cluster = Cluster::up(Options::default().separate());
    let content = write(&cluster, "us/file", 9 << 20);
    let (file, list) = (
        cluster.seen("eu", &cluster.path("us", "us/file")),
        cluster.folder().join("list"),
    );
    fs::write(&list, format!("{}\r\n", file.display())).unwrap();
    let (code, report) = json(&cluster, &format!("warmup --from-list {}", list.display()));
    assert!(code == Some(0) && report["cached_bytes"] == content.len(), "{report}");
    let (code, said) = refusal(
        &cluster,
        &format!("warmup {}", cluster.second_mount("ap", &[]).display()),
    );
    assert!(code == 6 && said.contains("cache"), "{said}");
    assert!(
        refusal(&cluster, &format!("warmup {}", list.display()))
            .1
            .contains("not in a GlobalFS mount")
    );

    fs::remove_dir_all(bucket(&cluster, "us").join("blobs")).unwrap();
    assert!(fs::read(&file).unwrap() == content);
}
