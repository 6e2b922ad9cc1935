//! A cluster of [separate](super::Options::separate) machines. Each node, mount and service runs in a directory of its
//! own, with a copy of `cluster.toml` and only its own certificate. They share the buckets and the emulated network,
//! and know no path to each other's files.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::Receiver;

use net::wan::{Matrix, write_file};
use rustix::process::Signal;
use test_tier::HANG;

use super::{Cluster, Part, UNAVAILABLE, binary, eventually, run, wait_for_line};

/// As small as those of `globalfs up`.
const LIMITS: [(&str, &str); 2] = [("node_memory", "\"128MiB\""), ("client_memory", "\"96MiB\"")];

/// A directory that stands for a machine.
pub struct Machine(PathBuf);

impl Machine {
    pub fn config(&self) -> PathBuf {
        self.0.join("cluster.toml")
    }

    /// The `globalfs` command on this machine.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command
            .arg("--config")
            .arg(self.config())
            .args(arguments)
            .current_dir(&self.0)
            .stdin(Stdio::null());
        command.env("GLOBALFS_CACHE_SIZE", "0");
        command
    }

    pub fn globalfs(&self, arguments: &[&str]) -> Output {
        run(self.command(arguments), HANG)
    }
}

impl Cluster {
    /// The machine of that name. A new one gets the operator's present `cluster.toml`, and these certificates, such as
    /// `client.ap`. Nodes run on the machines of their names, mounts on `mount-REGION` and `second-REGION`.
    pub fn machine(&self, name: &str, certificates: &[&str]) -> Machine {
        let folder = self.machine_folder(name);
        if !folder.exists() {
            fs::create_dir_all(folder.join("tls")).unwrap();
            let own = certificates
                .iter()
                .flat_map(|name| [format!("tls/{name}.crt"), format!("tls/{name}.key")]);
            let is_node = certificates.iter().any(|name| name.starts_with("node."));
            let keys = Some("tls/content.keys".to_owned()).filter(|keys| is_node && self.data().join(keys).exists());
            for file in own.chain(keys).chain(["cluster.toml".into(), "tls/ca.crt".into()]) {
                fs::copy(self.data().join(&file), folder.join(&file)).unwrap();
            }
        }
        Machine(folder)
    }

    fn machine_folder(&self, name: &str) -> PathBuf {
        self.folder.join("machines").join(name)
    }

    /// The folder that is a region's bucket.
    pub fn bucket(&self, region: &str) -> PathBuf {
        if self.options.is_separate {
            self.folder.clone()
        } else {
            self.data()
        }
        .join("buckets")
        .join(region)
    }

    /// A node's data directory.
    pub fn node_data(&self, node: &str) -> PathBuf {
        if self.options.is_separate {
            self.machine_folder(node)
        } else {
            self.data()
        }
        .join("nodes")
        .join(node)
    }

    /// The log of a node, or of `mount-REGION`.
    pub fn log(&self, name: &str) -> PathBuf {
        if self.options.is_separate {
            self.folder.clone()
        } else {
            self.data()
        }
        .join(format!("log/{name}.log"))
    }

    /// Adds a node to the cluster, and starts it on a new machine.
    pub fn add_node(&self, node: &str, region: &str) {
        self.globalfs_ok(&["node", "add", node, "--region", region, "--address", &free_address()]);
        await_ready(node, &self.spawn_node(node, &["--initialise"]));
    }

    /// Starts a node for the cluster's first time.
    pub fn found_node(&self, node: &str) {
        await_ready(node, &self.spawn_node(node, &["--found"]));
    }

    /// Starts a node that has run before.
    pub fn start_node(&self, node: &str) {
        await_ready(node, &self.spawn_node(node, &[]));
    }

    /// Ends a process as a service manager would, and waits until it is gone.
    pub fn terminate(&self, part: &Part) {
        let process = self.process(part);
        process.signal(Signal::TERM);
        eventually(&format!("{part:?} to end"), || (!process.is_alive()).then_some(()));
    }

    /// Writes the operator's directory, and starts the cluster for the first time.
    pub(super) fn found_machines(&self, settings: &[(&str, &str)]) {
        let (data, regions) = (self.data(), &self.options.regions);
        let mut init = Command::new(binary());
        init.arg("init")
            .arg(&data)
            .args(["--regions", &regions.join(",")])
            .args(&self.options.extra);
        init.args(["--nodes-per-region", &self.options.nodes_per_region.to_string()]);
        if !self.options.extra.iter().any(|argument| argument == "--bucket") {
            init.arg("--bucket").arg(self.bucket("{region}"));
        }
        super::run_ok(init, HANG);
        let (file, wan) = (data.join("cluster.toml"), self.folder.join("net.wan"));
        set_keys(&file, &[&LIMITS, settings].concat());
        let moved = |line: &str| match line.starts_with("address = ") {
            true => format!("address = {:?}\n", free_address()),
            false => format!("{line}\n"),
        };
        let mut text: String = fs::read_to_string(&file).unwrap().lines().map(moved).collect();
        if self.options.wan != "none" {
            write_file(&wan, &Matrix::load(&self.options.wan, regions).unwrap()).unwrap();
            text += &format!("[wan]\nfile = {wan:?}\n");
        }
        fs::write(&file, text).unwrap();
        fs::create_dir(self.folder.join("log")).unwrap();
        self.start_anew();
    }

    /// Kills all processes at once, and deletes every machine but the operator's.
    pub fn lose_machines(&mut self) {
        self.kill_all();
        fs::remove_dir_all(self.folder.join("machines")).unwrap();
    }

    /// Founds the nodes on empty machines, and mounts.
    pub fn start_anew(&self) {
        self.start_nodes(&["--found"]);
        eventually("the placements and learners", || {
            self.globalfs(&["place", "apply"]).status.success().then_some(())
        });
        self.start_mounts();
    }

    /// As [`Cluster::start_anew`], for a cluster that cannot get all its defaults. Returns the result of `place apply`.
    pub fn start_anew_in_part(&self) -> Output {
        self.start_nodes(&["--found"]);
        let output = eventually("the nodes to answer", || {
            let output = self.globalfs(&["place", "apply"]);
            (output.status.code() != Some(UNAVAILABLE)).then_some(output)
        });
        self.start_mounts();
        output
    }

    /// Starts those of the founding nodes that do not run.
    pub(super) fn start_nodes(&self, options: &[&str]) {
        let (running, numbers) = (self.nodes(), || 1..=self.options.nodes_per_region);
        let names = self
            .options
            .regions
            .iter()
            .flat_map(|region| numbers().map(move |at| format!("{region}-{at}")));
        let missing = names.filter(|name| !running.contains_key(name));
        let started: Vec<_> = missing.map(|name| (self.spawn_node(&name, options), name)).collect();
        started.iter().for_each(|(ready, name)| await_ready(name, ready));
    }

    /// Kills a region's nodes and its mount at once.
    pub fn kill_region(&self, region: &str) {
        let mut processes = self.processes();
        processes.retain(|process| match &process.part {
            Part::Node(name) => name.starts_with(&format!("{region}-")),
            Part::Mount(name) | Part::Worker(name) => name == region,
            Part::Up | Part::Other => false,
        });
        processes.iter().for_each(|process| process.signal(Signal::KILL));
        eventually("killed processes to end", || {
            processes.iter().all(|one| !one.is_alive()).then_some(())
        });
    }

    /// Starts what [`Cluster::kill_region`] has killed.
    pub fn restart_region(&self, region: &str) {
        self.start_nodes(&[]);
        await_ready(region, &self.spawn_mount(region));
    }

    fn spawn_mount(&self, region: &str) -> Receiver<()> {
        let (name, point) = (format!("mount-{region}"), self.mount(region));
        super::detach(&point);
        fs::create_dir_all(&point).unwrap();
        let machine = self.machine(&name, &[&format!("client.{region}")]);
        let mut command = machine.command(&["mount", "--foreground", "--region", region, "--cache-dir", "cache"]);
        command.arg(point).env_remove("GLOBALFS_CACHE_SIZE");
        self.spawn(&name, command)
    }

    pub(super) fn start_mounts(&self) {
        let regions = &self.options.regions;
        let started = Vec::from_iter(regions.iter().map(|region| (self.spawn_mount(region), region)));
        started
            .iter()
            .for_each(|(ready, region)| await_ready(&format!("mount-{region}"), ready));
        eventually("every mount to show the placed directories", || {
            regions
                .iter()
                .all(|own| regions.iter().all(|placed| self.path(own, placed).is_dir()))
                .then_some(())
        });
    }

    /// Ends the mounts, then the nodes.
    pub(super) fn stop_machines(&self) {
        let (nodes, others): (Vec<_>, Vec<_>) = self
            .processes()
            .into_iter()
            .partition(|process| matches!(process.part, Part::Node(_)));
        for processes in [others, nodes] {
            processes.iter().for_each(|process| process.signal(Signal::TERM));
            eventually("the processes to end", || {
                processes.iter().all(|process| !process.is_alive()).then_some(())
            });
        }
    }

    /// The machine for a further mount or a service, with the certificate that its arguments call for.
    pub(super) fn machine_for(&self, name: &str, arguments: &[&str]) -> Machine {
        let after = |option: &str| arguments.iter().skip_while(|word| **word != option).nth(1).copied();
        let identity = arguments
            .iter()
            .flat_map(|word| word.split(','))
            .find_map(|one| one.strip_prefix("identity="));
        let certificate = match after("--name") {
            Some(node) => format!("node.{node}"),
            None => format!(
                "client.{}",
                identity.or(after("--region")).expect("it has a name or a region")
            ),
        };
        self.machine(name, &[&certificate])
    }

    fn spawn_node(&self, node: &str, options: &[&str]) -> Receiver<()> {
        let arguments = [&["node", "--name", node], options].concat();
        self.spawn(node, self.machine_for(node, &arguments).command(&arguments))
    }

    /// The process ends with the cluster, which finds it by its arguments.
    fn spawn(&self, name: &str, mut command: Command) -> Receiver<()> {
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.log(name))
            .unwrap();
        let mut child = command.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let ready = wait_for_line(
            child.stdout.take().unwrap(),
            "ready",
            self.log(name).with_extension("out"),
        );
        std::thread::spawn(move || child.wait());
        ready
    }
}

fn await_ready(name: &str, ready: &Receiver<()>) {
    ready
        .recv_timeout(HANG)
        .unwrap_or_else(|error| panic!("{name} is not ready: {error}"));
}

/// Its port is below those that `globalfs up` and the kernel choose, so it stays free while its node is down.
pub fn free_address() -> String {
    // Counting keeps the ports of one test apart before any of them is bound.
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| AtomicU64::new(RandomState::new().hash_one(0) >> 1));
    let port = || 10_000 + NEXT.fetch_add(1, Ordering::Relaxed) % 10_000;
    // The archived machines of a release have these.
    let ports = std::iter::repeat_with(port).filter(|port| !(14_700..14_710).contains(port));
    let addresses = ports.map(|port| format!("127.0.0.1:{port}"));
    addresses
        .take(1000)
        .find(|address| UdpSocket::bind(address).is_ok())
        .expect("a free port")
}

/// Gives other values to these keys of a `cluster.toml`.
pub(super) fn set_keys(file: &Path, settings: &[(&str, &str)]) {
    let mut text = fs::read_to_string(file).unwrap();
    for (key, value) in settings {
        let is_its = |line: &&str| line.trim_start_matches("# ").starts_with(&format!("{key} = "));
        let line = text.lines().find(is_its).unwrap().to_owned();
        text = text.replace(&line, &format!("{key} = {value}"));
    }
    fs::write(file, text).unwrap();
}
