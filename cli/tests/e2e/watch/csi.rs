//! The driver for Kubernetes, over its socket.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use rustix::fs::StatVfsMountFlags;
use rustix::io::Errno;
use rustix::mount::MountPropagationFlags;
use test_tier::HANG;

use super::curl;
use crate::common::cluster::{Cluster, Options, Part, Service, TEST_LIMIT, binary, run_ok};
use crate::common::files::{exists, names, refused, text};

/// A field of a message with a length.
fn field(tag: u8, value: impl AsRef<[u8]>) -> Vec<u8> {
    let mut bytes = vec![tag << 3 | 2];
    prost::encode_length_delimiter(value.as_ref().len(), &mut bytes).unwrap();
    [&bytes, value.as_ref()].concat()
}

/// A mounted volume for many writers.
fn capability(tag: u8) -> Vec<u8> {
    field(tag, [field(2, []), field(3, [8, 5])].concat())
}

struct Driver {
    socket: String,
    _process: Service,
}

impl Driver {
    fn start(cluster: &Cluster, name: &str, mount: &Path) -> Driver {
        let socket = format!("{}/{name}.sock", cluster.folder().display());
        let mut command = Command::new(binary());
        command.args(["csi", "--endpoint", &socket, "--mount"]).arg(mount);
        let _process = Service::of(cluster, name, command);
        Driver { socket, _process }
    }

    /// Asserts the status code, and returns the whole answer.
    fn call(&self, method: &str, fields: &[Vec<u8>], code: u8) -> String {
        let (message, file) = (fields.concat(), format!("{}.request", self.socket));
        fs::write(
            &file,
            [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat(),
        )
        .unwrap();
        let (url, body) = (format!("http://localhost/csi.v1.{method}"), format!("@{file}"));
        let grpc = [
            "--http2-prior-knowledge",
            "--header",
            "content-type: application/grpc",
            "--output",
            "-",
        ];
        let answer = curl(
            &[
                &grpc[..],
                &["--unix-socket", &self.socket, "--data-binary", &body, &url],
            ]
            .concat(),
        );
        assert!(answer.contains(&format!("grpc-status: {code}\r")), "{method}: {answer}");
        answer
    }

    fn publish(&self, id: &str, target: &Path, only_reads: bool, code: u8) -> String {
        let fields = [
            field(1, id),
            field(4, target.to_str().unwrap()),
            capability(5),
            vec![6 << 3, only_reads.into()],
        ];
        self.call("Node/NodePublishVolume", &fields, code)
    }
}

#[test]
fn the_official_suite_passes() {
    let suite = std::env::var_os("GLOBALFS_CSI_SANITY");
    let suite = suite.expect("csi-sanity is missing: run this test with `./x test --full`, or set GLOBALFS_CSI_SANITY");
    let cluster = Cluster::up(Options::default());
    let (driver, mut command) = (
        Driver::start(&cluster, "csi", &cluster.mount("us")),
        Command::new(suite),
    );
    command.args(["--ginkgo.no-color", &format!("--csi.endpoint=unix://{}", driver.socket)]);
    command.args(["mountdir", "stagingdir"].map(|name| format!("--csi.{name}={}/{name}", cluster.folder().display())));
    let report = run_ok(command, TEST_LIMIT);
    let passed = report.split(" Passed").next().unwrap().rsplit(' ').next().unwrap();
    println!("{passed} cases passed");
    assert!(passed.parse::<u32>().unwrap() >= 45, "{report}");
}

#[test]
fn a_volume_is_shared_outlives_its_driver_and_is_only_read_on_a_mirror() {
    const ID: &str = "/kubernetes/pvc-1";
    let cluster = Cluster::up(Options::default());
    let [writer, reader, mirrored] = ["writer", "reader", "mirrored"].map(|name| cluster.folder().join(name));
    let (first, other) = (
        Driver::start(&cluster, "us", &cluster.mount("us")),
        Driver::start(&cluster, "eu", &cluster.mount("eu")),
    );
    let create = [
        field(1, "pvc-1"),
        capability(3),
        field(4, [field(1, "group"), field(2, "eu")].concat()),
    ];
    assert!(first.call("Controller/CreateVolume", &create, 0).contains(ID));
    assert!(cluster.globalfs_ok(&["place", "list"]).contains(ID));
    first.publish(ID, &writer, false, 0);
    other.publish(ID, &reader, true, 0);
    other.publish(ID, &reader, false, 6);
    refused(fs::write(reader.join("no"), "x"), Errno::ROFS);
    let unplaced = [
        field(1, "pvc-2"),
        capability(3),
        field(4, [field(1, "group"), field(2, "mars")].concat()),
    ];
    first.call("Controller/CreateVolume", &unplaced, 3);
    assert!(!exists(&cluster.path("us", "kubernetes/pvc-2")));
    let mut open = File::create(writer.join("file")).unwrap();
    open.write_all(b"before, ").unwrap();
    drop(first);
    open.write_all(b"meanwhile").and_then(|()| open.sync_all()).unwrap();
    drop(open);
    let again = Driver::start(&cluster, "us", &cluster.mount("us"));
    again.publish(ID, &writer, false, 0);
    cluster.sync("us", "eu");
    assert_eq!(text(&reader.join("file")), "before, meanwhile");

    symlink(cluster.folder(), writer.join("out")).unwrap();
    again.publish(&format!("{ID}/out"), &mirrored, false, 3);
    again.publish("/..", &mirrored, false, 3);
    again.call("Controller/DeleteVolume", &[field(1, "/us")], 9);
    Driver::start(&cluster, "bare", &cluster.data()).call("Controller/CreateVolume", &create, 14);
    cluster.globalfs_ok(&["region", "set", "ap", "--access", "read"]);
    let mirror = Driver::start(&cluster, "ap", &cluster.second_mount("ap", &[]));
    assert!(mirror.call("Controller/CreateVolume", &create, 9).contains("mirror"));
    assert!(mirror.publish(ID, &mirrored, false, 9).contains("mirror"));
    mirror.publish(ID, &mirrored, true, 0);
    assert_eq!(text(&mirrored.join("file")), "before, meanwhile");

    for (driver, target) in [(&again, &writer), (&other, &reader), (&mirror, &mirrored)] {
        driver.call(
            "Node/NodeUnpublishVolume",
            &[field(1, ID), field(2, target.to_str().unwrap())],
            0,
        );
        assert!(!exists(target));
    }
    again.call("Controller/DeleteVolume", &[field(1, ID)], 0);
    assert!(!exists(&cluster.path("us", ID)) && exists(&cluster.data()));
}

#[test]
fn a_cut_stops_only_its_own_volumes_and_a_new_mount_repairs_those_of_a_dead_one() {
    const ID: &str = "/eu/volumes/one";
    let cluster = Cluster::up(Options {
        extra: vec!["-odeadline=10s".into()],
        ..Options::default()
    });
    let [near, far] = ["eu", "ap"].map(|region| Driver::start(&cluster, region, &cluster.mount(region)));
    let [first, second] = ["first", "second"].map(|name| cluster.folder().join(name));
    let create = |name| {
        [
            field(1, name),
            capability(3),
            field(4, [field(1, "parent"), field(2, "/eu/volumes")].concat()),
        ]
    };
    near.call("Controller/CreateVolume", &create("one"), 0);
    far.publish(ID, &first, false, 0);
    cluster.cut("ap", "eu");
    cluster.cut("ap", "us");
    near.call("Controller/CreateVolume", &create("two"), 0);
    far.call("Controller/CreateVolume", &create("three"), 14);
    // A new pod could start on old data, and a running one is only confirmed.
    far.publish(ID, &second, false, 14);
    far.publish(ID, &first, false, 0);
    far.call("Identity/Probe", &[], 0);
    cluster.heal();

    near.publish(ID, &second, false, 0);
    fs::write(second.join("file"), "kept").unwrap();
    cluster.kill_for(&Part::Mount("eu".into()), Duration::ZERO);
    refused(fs::read(second.join("file")), Errno::NOTCONN);
    Driver::start(&cluster, "dead", &second).call("Identity/Probe", &[], 9);
    near.publish(ID, &second, false, 0);
    assert_eq!(text(&second.join("file")), "kept");
    near.call(
        "Node/NodeUnpublishVolume",
        &[field(1, ID), field(2, second.to_str().unwrap())],
        0,
    );
    far.call(
        "Node/NodeUnpublishVolume",
        &[field(1, ID), field(2, first.to_str().unwrap())],
        0,
    );
    assert!(!exists(&second));
}

/// With only a region's certificate, as in the manifests' secret.
#[test]
fn sizes_are_enforced_and_expanded_and_volumes_come_from_snapshots_and_clones() {
    const ID: &str = "/kubernetes/first";
    let cluster = Cluster::up(Options::default().separate());
    let driver = Driver::start(&cluster, "csi", &cluster.mount("eu"));
    let size = |mib: usize| {
        let mut required = vec![8];
        prost::encode_length_delimiter(mib << 20, &mut required).unwrap();
        field(2, required)
    };
    let create = |name: &str, mib, more, code| {
        driver.call(
            "Controller/CreateVolume",
            &[field(1, name), size(mib), capability(3), more],
            code,
        )
    };
    let volumes = cluster.path("eu", "kubernetes");
    let write = |path: &str, mib: usize| {
        let mut file = File::create(volumes.join(path))?;
        file.write_all(&vec![1; mib << 20]).and_then(|()| file.sync_all())
    };
    create("first", 1, Vec::new(), 0);
    refused(write("first/file", 2), Errno::DQUOT);
    driver.call("Controller/ControllerExpandVolume", &[field(1, ID), size(3)], 0);
    write("first/file", 2).unwrap();
    driver.call("Controller/CreateSnapshot", &[field(1, ID), field(2, "before")], 0);
    let snapshot = format!("{ID}@{}", names(&volumes.join(".snapshots"))[0]);
    write("first/file", 3).unwrap();
    create("cloned", 4, field(6, field(2, field(1, ID))), 0);
    driver.call("Controller/DeleteVolume", &[field(1, ID)], 0);
    for (name, mib, code) in [("small", 1, 11), ("restored", 3, 0), ("restored", 3, 0)] {
        create(name, mib, field(6, field(1, field(1, &snapshot))), code);
    }
    driver.call("Controller/DeleteSnapshot", &[field(1, &snapshot)], 0);
    driver.call("Controller/DeleteSnapshot", &[field(1, "/eu@v1")], 9);
    assert_eq!(names(&volumes), ["cloned", "restored"]);
    for (name, mib) in [("cloned", 3), ("restored", 2)] {
        assert!(fs::read(volumes.join(name).join("file")).unwrap() == vec![1; mib << 20]);
        refused(write(&format!("{name}/more"), 2), Errno::DQUOT);
        write(&format!("{name}/more"), 1).unwrap();
    }

    // Inside a subvolume, a volume is a plain directory like those of earlier releases.
    create(
        "plain",
        1,
        field(4, [field(1, "parent"), field(2, "/kubernetes/cloned")].concat()),
        0,
    );
    driver.call(
        "Controller/ControllerExpandVolume",
        &[field(1, "/kubernetes/cloned/plain"), size(9)],
        0,
    );
    driver.call("Controller/DeleteVolume", &[field(1, "/kubernetes/cloned/plain")], 0);
    assert_eq!(names(&volumes.join("cloned")), ["file", "more"]);
}

/// As the manifests run it: with a mount namespace and a copy of the secret of its own, on a host with FUSE's control
/// file system.
#[test]
fn in_a_container_the_driver_places_restricts_and_unpublishes_volumes() {
    const ID: &str = "/kubernetes/pvc-1";
    let cluster = Cluster::up(Options::default());
    let [secret, pods, socket] = ["secret", "pods", "csi.sock"].map(|name| cluster.folder().join(name));
    let update_secret = |version: &str| {
        fs::create_dir_all(secret.join(version)).unwrap();
        let file = text(&cluster.data().join("cluster.toml"));
        let file = file.replace("\"buckets/", &format!("\"{}/buckets/", cluster.data().display()));
        fs::write(
            secret.join(version).join("cluster.toml"),
            file.split("\n[wan]").next().unwrap(),
        )
        .unwrap();
        symlink(cluster.data().join("tls"), secret.join(version).join("tls")).unwrap();
        symlink(version, secret.join("..new")).and_then(|()| fs::rename(secret.join("..new"), secret.join("..data")))
    };
    update_secret("..1").unwrap();
    ["cluster.toml", "tls"]
        .iter()
        .for_each(|name| symlink(format!("..data/{name}"), secret.join(name)).unwrap());
    let mount = cluster.folder().join("mount");
    [&mount, &pods]
        .iter()
        .for_each(|folder| fs::create_dir(folder).unwrap());
    let mut command = Command::new(binary());
    command.arg("--config").arg(secret.join("cluster.toml"));
    command
        .args(["mount", "--foreground", "--region=eu", "--cache-size=0"])
        .arg(&mount);
    let _mount = Service::of(&cluster, "mount", command);
    update_secret("..2")
        .and_then(|()| fs::remove_dir_all(secret.join("..1")))
        .unwrap();

    rustix::mount::mount_bind(&pods, &pods).unwrap();
    rustix::mount::mount_change(&pods, MountPropagationFlags::SHARED).unwrap();
    let script = "mount --make-rslave /sys; mount -t fusectl none /sys/fs/fuse/connections; exec \"$@\"";
    let mut command = Command::new("unshare");
    command.args([
        "--mount",
        "--propagation=unchanged",
        "sh",
        "-c",
        script,
        "sh",
        binary(),
        "csi",
        "--endpoint",
    ]);
    command.arg(&socket).arg("--mount").arg(&mount);
    let driver = Driver {
        socket: socket.display().to_string(),
        _process: Service::of(&cluster, "csi", command),
    };
    let create = [
        field(1, "pvc-1"),
        capability(3),
        field(4, [field(1, "group"), field(2, "eu")].concat()),
    ];
    driver.call("Controller/CreateVolume", &create, 0);
    let [writer, reader] = ["writer", "reader"].map(|name| pods.join(name));
    driver.publish(ID, &writer, false, 0);
    driver.publish(ID, &reader, true, 0);
    refused(fs::write(reader.join("no"), "x"), Errno::ROFS);
    assert!(
        rustix::fs::statvfs(&writer)
            .unwrap()
            .f_flag
            .contains(StatVfsMountFlags::NOSUID | StatVfsMountFlags::NODEV)
    );
    driver.call(
        "Node/NodeUnpublishVolume",
        &[field(1, ID), field(2, reader.to_str().unwrap())],
        0,
    );
    fs::write(writer.join("file"), "the other volumes go on").unwrap();
    let mut info = Command::new(binary());
    info.arg("info").arg(writer.join("file"));
    assert!(run_ok(info, HANG).contains("/kubernetes/pvc-1/file"));
}

#[test]
fn volumes_on_a_tenants_mount_are_directories_in_its_subvolume() {
    const ID: &str = "/kubernetes/pvc-1";
    let cluster = Cluster::up(Options::default());
    let [token, tenants, mount, pod] = ["token", "tenants", "tenant", "pod"].map(|name| cluster.folder().join(name));
    cluster.globalfs_ok(&["subvolume", "create", "/us/team"]);
    cluster.globalfs_ok(&["tenant", "create", "acme", "--write", "/us/team"]);
    fs::write(&token, cluster.globalfs_ok(&["tenant", "token", "acme"])).unwrap();
    let [mut join, mut mounting] = [(); 2].map(|()| Command::new(binary()));
    join.args(["join", "--name", "worker"])
        .env("GLOBALFS_TENANTS", &tenants)
        .stdin(File::open(token).unwrap());
    run_ok(join, HANG);
    fs::create_dir(&mount).unwrap();
    mounting.args([
        "mount",
        "--foreground",
        "--region",
        "us",
        "-o",
        "tenant=acme,subvolume=/us/team,cache_size=0",
    ]);
    mounting.arg(&mount).env("GLOBALFS_TENANTS", &tenants);
    let _mount = Service::of(&cluster, "tenant", mounting);

    let driver = Driver::start(&cluster, "csi", &mount);
    driver.call("Controller/CreateVolume", &[field(1, "pvc-1"), capability(3)], 0);
    driver.call(
        "Controller/ControllerExpandVolume",
        &[field(1, ID), field(2, [8, 100])],
        0,
    );
    assert!(
        driver
            .call("Controller/CreateSnapshot", &[field(1, ID), field(2, "s")], 9)
            .contains("tenant")
    );
    driver.publish(ID, &pod, false, 0);
    fs::write(pod.join("file"), "text").unwrap();
    cluster.globalfs_ok(&["sync", cluster.mount("us").to_str().unwrap()]);
    assert_eq!(text(&cluster.path("us", "us/team/kubernetes/pvc-1/file")), "text");
    driver.call(
        "Node/NodeUnpublishVolume",
        &[field(1, ID), field(2, pod.to_str().unwrap())],
        0,
    );
    driver.call("Controller/DeleteVolume", &[field(1, ID)], 0);
    assert!(!exists(&mount.join(&ID[1..])));
}
