//! A real cluster for one test: `globalfs up` or [separate machines](machines), with processes that are found, killed
//! and stopped by their ids.
//!
//! Whatever happens to the test, dropping the [`Cluster`] ends every process, unmounts every mount and removes the
//! folder; `KEEP=1` leaves the folder with its logs. A watchdog ends the mounts when a test takes too long, so that a
//! request that is never answered fails the test instead of hanging it.

mod defaults;
pub mod machines;

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, mpsc};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use test_tier::HANG;

/// The regions of the default cluster, in the order of the presets' distances.
pub const REGIONS: [&str; 3] = ["us", "eu", "ap"];

/// The limit of a whole test, and of a command that does minutes of work. It leaves the watchdog time to print the logs
/// before nextest ends the test at 15 minutes.
pub const TEST_LIMIT: Duration = Duration::from_secs(14 * 60);

/// The exit code of a command that has got no answer in time.
const UNAVAILABLE: i32 = 4;

/// How a test's cluster differs from the default.
#[derive(Clone)]
pub struct Options {
    pub wan: String,
    pub nodes_per_region: u32,
    /// The test fails when it has not ended by then.
    pub limit: Duration,
    /// Further arguments of `globalfs up`, or for separate machines of `globalfs init`.
    pub extra: Vec<String>,
    pub regions: Vec<String>,
    pub is_separate: bool,
}

impl Default for Options {
    fn default() -> Self {
        let (limit, regions) = (TEST_LIMIT, REGIONS.map(str::to_owned).to_vec());
        Options {
            wan: "lan3".into(),
            nodes_per_region: 1,
            limit,
            extra: Vec::new(),
            regions,
            is_separate: false,
        }
    }
}

impl Options {
    pub fn wan(preset: &str) -> Self {
        Options {
            wan: preset.into(),
            ..Options::default()
        }
    }

    /// Every process sees only its own files: see [`machines`]. Commands run on the operator's machine,
    /// [`Cluster::data`]. No supervisor starts a killed process again.
    pub fn separate(mut self) -> Self {
        self.is_separate = true;
        self
    }

    pub fn regions(mut self, regions: &[&str]) -> Self {
        self.regions = regions.iter().map(|region| (*region).to_owned()).collect();
        self
    }

    /// The quick tier starts only these regions: each further one has learners that execute every update.
    pub fn needs(self, regions: &[&str]) -> Self {
        if test_tier::is_full() || is_reference() {
            self
        } else {
            self.regions(regions)
        }
    }

    pub fn nodes_per_region(mut self, nodes: u32) -> Self {
        self.nodes_per_region = nodes;
        self
    }

    /// Without learners: for tests that choose the members themselves, or need reads to go far.
    pub fn no_follow(mut self) -> Self {
        self.extra.push("--no-follow".into());
        self
    }

    /// The calls on the mounts of `globalfs up` outwait an outage, however slowly its nodes start again.
    pub fn patient(mut self) -> Self {
        self.extra.push(format!("-odeadline={}s", HANG.as_secs()));
        self
    }

    /// For a run that was asked to take longer than tests usually may.
    pub fn longer_by(mut self, seconds: u64) -> Self {
        self.limit += Duration::from_secs(seconds);
        self
    }
}

/// What a process of the cluster is for.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Part {
    Up,
    Node(String),
    /// Its keeper. Killing that ends the mount.
    Mount(String),
    /// The process that serves a mount.
    Worker(String),
    Other,
}

/// A process of the cluster.
#[derive(Clone, Debug)]
pub struct Process {
    pub pid: i32,
    pub part: Part,
    argv: Vec<String>,
}

impl Process {
    fn read(pid: i32) -> Option<Process> {
        let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let words = line.split(|byte| *byte == 0).filter(|word| !word.is_empty());
        let argv: Vec<_> = words.map(|word| String::from_utf8_lossy(word).into_owned()).collect();
        let program = fs::read_link(format!("/proc/{pid}/exe")).ok()?;
        if !program
            .to_string_lossy()
            .trim_end_matches(" (deleted)")
            .ends_with("/globalfs")
        {
            return None;
        }
        Some(Process {
            pid,
            part: part_of(&argv),
            argv,
        })
    }

    pub fn signal(&self, signal: Signal) {
        let _gone_already = kill_process(Pid::from_raw(self.pid).unwrap(), signal);
    }

    pub fn mentions(&self, folder: &Path) -> bool {
        let folder = folder.to_string_lossy();
        self.argv.iter().any(|word| word.contains(&*folder))
    }

    /// The letter of its first thread's state, as in proc(5).
    fn state(&self) -> Option<char> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid)).ok()?;
        stat.rsplit_once(')')?.1.trim_start().chars().next()
    }

    fn is_stopped(&self) -> bool {
        self.state() == Some('T')
    }

    /// The directories in `/proc` of its threads with this name.
    fn threads(&self, name: &str) -> Vec<PathBuf> {
        let tasks = fs::read_dir(format!("/proc/{}/task", self.pid))
            .into_iter()
            .flatten()
            .flatten();
        let is_named = |task: &PathBuf| fs::read_to_string(task.join("comm")).is_ok_and(|comm| comm.trim() == name);
        tasks.map(|task| task.path()).filter(is_named).collect()
    }

    pub fn is_alive(&self) -> bool {
        // The first thread is a zombie before the others have closed the process's files.
        let has_threads = || fs::read_dir(format!("/proc/{}/task", self.pid)).is_ok_and(|tasks| tasks.count() > 1);
        self.state()
            .is_some_and(|state| (state != 'Z' && state != 'X') || has_threads())
    }

    /// Resident memory in KiB.
    pub fn resident_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).unwrap_or_default();
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .unwrap_or("0");
        line.split_whitespace().next().unwrap().parse().unwrap()
    }
}

/// How often a thread has gone to sleep, or `None` if it has ended.
fn sleeps(thread: &Path) -> Option<u64> {
    let status = fs::read_to_string(thread.join("status")).ok()?;
    status
        .lines()
        .find_map(|line| line.strip_prefix("voluntary_ctxt_switches:"))?
        .trim()
        .parse()
        .ok()
}

fn part_of(words: &[String]) -> Part {
    let option = |name: &str| {
        let long = format!("--{name}=");
        let spaced = words
            .iter()
            .position(|word| *word == format!("--{name}"))
            .and_then(|at| words.get(at + 1).cloned());
        spaced.or_else(|| {
            words
                .iter()
                .find_map(|word| word.strip_prefix(&long).map(str::to_owned))
        })
    };
    match words
        .iter()
        .skip(1)
        .find(|word| ["up", "node", "mount"].contains(&word.as_str()))
        .map(String::as_str)
    {
        Some("up") => Part::Up,
        Some("node") => Part::Node(option("name").unwrap_or_default()),
        Some("mount") if words[0] == "globalfs-worker" => Part::Worker(option("region").unwrap_or_default()),
        Some("mount") => Part::Mount(option("region").unwrap_or_default()),
        _ => Part::Other,
    }
}

/// A running cluster.
pub struct Cluster {
    options: Options,
    folder: PathBuf,
    up: Option<Child>,
    done: Arc<AtomicBool>,
    /// Other tests use it too, and this one neither starts nor ends it.
    is_shared: bool,
}

impl Cluster {
    /// Starts a cluster and waits until every mount answers.
    pub fn up(options: Options) -> Cluster {
        Cluster::up_in(options, new_folder())
    }

    /// A default cluster for a test that only works on the mounts, under names that no other test has. It is the one of
    /// `scripts/with-shared-cluster`, or without that script the test's own.
    pub fn shared() -> Cluster {
        let folder = std::env::var_os("GLOBALFS_TEST_CLUSTER").filter(|_| !is_reference());
        let Some(folder) = folder.map(PathBuf::from) else {
            return Cluster::up(Options::default());
        };

        let cluster = Cluster {
            options: Options::default(),
            folder,
            up: None,
            done: Arc::default(),
            is_shared: true,
        };
        cluster.watch();
        cluster
    }

    /// As [`Cluster::up`], with other values for these keys of `cluster.toml`.
    pub fn with(options: Options, settings: &[(&str, &str)]) -> Cluster {
        let is_separate = options.is_separate;
        let mut cluster = Cluster::found(options, new_folder(), settings);
        if is_separate {
            return cluster;
        }
        cluster.stop();
        machines::set_keys(&cluster.data().join("cluster.toml"), settings);
        // Caches must not answer for what has left the buckets.
        fs::remove_dir_all(cluster.data().join("cache")).unwrap();
        cluster.start();
        cluster
    }

    /// As [`Cluster::up`], in a folder of the caller's choice, which is removed at the end all the same.
    pub fn up_in(options: Options, folder: PathBuf) -> Cluster {
        Cluster::found(options, folder, &[])
    }

    /// Only separate machines can have `settings` from their first start.
    fn found(options: Options, folder: PathBuf, settings: &[(&str, &str)]) -> Cluster {
        fs::create_dir_all(&folder).unwrap();
        // Some tests act as other users.
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o755)).unwrap();
        let mut cluster = Cluster {
            options,
            folder,
            up: None,
            done: Arc::default(),
            is_shared: false,
        };
        cluster.watch();
        match cluster.options.is_separate {
            true => cluster.found_machines(settings),
            false => cluster.start(),
        }
        cluster
    }

    /// Starts what [`Cluster::stop`] or [`Cluster::kill_all`] ended, on the same data.
    pub fn start(&mut self) {
        assert!(self.up.is_none(), "the cluster is running");
        if is_reference() {
            return self.bind_local();
        }
        if self.options.is_separate {
            self.start_nodes(&[]);
            return self.start_mounts();
        }
        let mut command = Command::new(binary());
        command
            .arg("up")
            .arg("--data")
            .arg(self.data())
            .arg("--mount")
            .arg(self.mounts());
        command.args(["--regions", &self.options.regions.join(","), "--wan", &self.options.wan]);
        command.args(["--nodes-per-region", &self.options.nodes_per_region.to_string()]);
        command.args(&self.options.extra);
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(self.folder.join("up.stderr.log"))
            .unwrap();
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
        let mut child = command.spawn().unwrap();
        let ready = wait_for_line(child.stdout.take().unwrap(), "ready", self.folder.join("up.stdout.log"));
        self.up = Some(child);
        let started = Instant::now();
        match ready.recv_timeout(HANG) {
            Ok(()) => eprintln!(
                "cluster ready after {:?} in {}",
                started.elapsed(),
                self.folder.display()
            ),
            Err(error) => panic!("globalfs up did not say that it is ready: {error}"),
        }
    }

    /// The test of the tests: "mounts" that are one local folder, which must pass all that asks for POSIX alone.
    fn bind_local(&self) {
        for region in REGIONS {
            fs::create_dir_all(self.data().join(region)).unwrap();
            fs::create_dir_all(self.mount(region)).unwrap();
            rustix::mount::mount_bind(self.data(), self.mount(region)).unwrap();
        }
    }

    /// Ends the cluster as Ctrl-C does.
    pub fn stop(&mut self) {
        if self.options.is_separate {
            return self.stop_machines();
        }
        let mut up = self.up.take().expect("the cluster is running");
        let asked = Instant::now();
        kill_process(Pid::from_child(&up), Signal::TERM).unwrap();
        let status = loop {
            if let Some(status) = up.try_wait().unwrap() {
                break status;
            }
            if asked.elapsed() > HANG {
                self.up = Some(up);
                panic!("globalfs up did not end within {HANG:?} of SIGTERM");
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        eprintln!("cluster stopped after {:?}: {status}", asked.elapsed());

        // After so long `up` kills its children, and then waits only a moment for their end.
        if asked.elapsed() >= Duration::from_secs(3) {
            eventually("killed processes to end", || self.processes().is_empty().then_some(()));
        }
        let left = self.processes();
        assert!(left.is_empty(), "left running after the end: {left:?}");
        let mounted = mounted_below(&self.folder);
        assert!(mounted.is_empty(), "left mounted after the end: {mounted:?}");
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    pub fn data(&self) -> PathBuf {
        self.folder.join("data")
    }

    pub fn mounts(&self) -> PathBuf {
        self.folder.join("mnt")
    }

    /// The mount point of a region.
    pub fn mount(&self, region: &str) -> PathBuf {
        self.mounts().join(region)
    }

    /// A path of the tree as a region's mount shows it.
    pub fn path(&self, region: &str, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        self.mount(region).join(path.strip_prefix("/").unwrap_or(path))
    }

    /// The same path on another mount, once that mount has learnt of everything the path's own mount knows.
    ///
    /// Reads are causal and not instantaneous: a mount may trail behind another one until it sees an effect of what
    /// that one did. So the test makes such an effect, waits until it shows, and may then rely on the cause.
    pub fn seen(&self, region: &str, path: &Path) -> PathBuf {
        let inside = path.strip_prefix(self.mounts()).unwrap();
        let mut components = inside.components();
        let own = components.next().unwrap().as_os_str().to_str().unwrap();
        let path = self.mount(region).join(components.as_path());
        self.sync(own, region);
        path
    }

    /// Makes one mount learn what another one knows.
    pub fn sync(&self, from: &str, to: &str) {
        if from == to {
            return;
        }
        // Tests that share a cluster may be threads or processes.
        static EFFECTS: AtomicU64 = AtomicU64::new(0);
        let effect = format!(
            "{to}/.effect-{}-{}",
            std::process::id(),
            EFFECTS.fetch_add(1, Ordering::Relaxed)
        );
        fs::write(self.path(from, &effect), b"").unwrap();
        let here = self.path(to, &effect);
        let started = Instant::now();
        while !here.exists() {
            assert!(started.elapsed() < HANG, "{to} did not see /{effect}, made on {from}");
            std::thread::sleep(Duration::from_millis(1));
        }
        fs::remove_file(here).unwrap();
    }

    /// Makes every mount learn what all of them know.
    pub fn sync_all(&self) {
        for from in &self.options.regions {
            for to in &self.options.regions {
                self.sync(from, to);
            }
        }
    }

    /// A further mount of a region by a process of its own, with these options of `globalfs mount`.
    pub fn second_mount(&self, region: &str, options: &[&str]) -> PathBuf {
        let point = self.folder.join(format!("second-{region}"));
        fs::create_dir_all(&point).unwrap();
        let config = self.config_for(&format!("second-{region}"), &[&["--region", region], options].concat());
        let log = format!("log={}", self.folder.join(format!("second-{region}.log")).display());
        let fixed = [
            "mount",
            "--config",
            config.to_str().unwrap(),
            "--region",
            region,
            point.to_str().unwrap(),
        ];
        let arguments = [&fixed[..], &["-o", &log], options].concat();

        // A short deadline among the options also limits the start.
        let output = eventually("the nodes to answer a new mount", || {
            Some(self.globalfs(&arguments)).filter(|output| output.status.code() != Some(UNAVAILABLE))
        });
        succeeded(&arguments, &output);

        let is_part = options.contains(&"--subvolume");
        assert!(
            is_mounted(&point) && (is_part || point.join("us").is_dir()),
            "{} is not mounted",
            point.display()
        );
        point
    }

    /// The configuration file for a further process with these arguments.
    fn config_for(&self, name: &str, arguments: &[&str]) -> PathBuf {
        match self.options.is_separate {
            true => self.machine_for(name, arguments).config(),
            false => self.data().join("cluster.toml"),
        }
    }

    /// Runs the `globalfs` command against this cluster.
    pub fn globalfs(&self, arguments: &[&str]) -> Output {
        run(self.command(arguments), HANG)
    }

    /// The `globalfs` command for this cluster, not yet started.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command
            .args(arguments)
            .env("GLOBALFS_CONFIG", self.data().join("cluster.toml"))
            .stdin(Stdio::null());
        // A test's mounts leave nothing in the machine's default cache, and find nothing there.
        command.env("GLOBALFS_CACHE_SIZE", "0");
        command
    }

    /// As [`Cluster::globalfs`], and it must succeed.
    pub fn globalfs_ok(&self, arguments: &[&str]) -> String {
        succeeded(arguments, &self.globalfs(arguments))
    }

    /// What `globalfs status --json` says, also when it finds problems. Every node that runs has answered.
    pub fn status(&self) -> Value {
        let is_late = |node: &Value| {
            let runs = |name: &str| self.nodes().get(name).is_some_and(|process| !process.is_stopped());
            node["up"] == false && node["name"].as_str().is_some_and(runs)
        };

        // It begins short, because the command may wait so long for a group that is down.
        let mut seconds = 1;
        eventually("every running node to tell its status", || {
            seconds += 1;
            let output = self.globalfs(&["status", "--json", "--timeout", &format!("{seconds}s")]);
            let said = String::from_utf8_lossy(&output.stdout).into_owned();
            let problem = |error| panic!("status: {error}: {said} {}", String::from_utf8_lossy(&output.stderr));
            let status: Value = serde_json::from_str(&said).unwrap_or_else(problem);
            let is_complete = !status["nodes"].as_array().unwrap().iter().any(is_late);
            is_complete.then_some(status)
        })
    }

    /// Runs `globalfs wan`, and waits until the change holds in every process.
    pub fn change_network(&self, arguments: &[&str]) {
        self.globalfs_ok(&[&["wan"], arguments].concat());

        // These threads look at the network's file between two sleeps. A third one allows for a wait within the look.
        let mut watchers = Vec::new();
        for process in self.processes() {
            for thread in process.threads("wan-watch") {
                watchers.extend(sleeps(&thread).map(|count| (process.clone(), thread, count + 3)));
            }
        }
        assert!(!watchers.is_empty(), "no thread follows the emulated network");

        for (process, thread, enough) in watchers {
            eventually("a process to follow the emulated network", || {
                (sleeps(&thread).is_none_or(|count| count >= enough) || process.is_stopped()).then_some(())
            });
        }
    }

    pub fn cut(&self, one: &str, other: &str) {
        self.change_network(&["cut", one, other]);
    }

    pub fn heal(&self) {
        self.globalfs_ok(&["wan", "heal"]);
    }

    /// Every living process of this cluster.
    pub fn processes(&self) -> Vec<Process> {
        assert!(
            !self.is_shared,
            "a test that kills, cuts or inspects processes needs a cluster of its own"
        );
        let pids = fs::read_dir("/proc").unwrap();
        let pids = pids.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok());
        let ours = pids
            .filter_map(Process::read)
            .filter(|process| process.mentions(&self.folder) && process.is_alive());
        let mut ours: Vec<_> = ours.collect();
        ours.sort_by(|a, b| (&a.part, a.pid).cmp(&(&b.part, b.pid)));
        ours
    }

    pub fn process(&self, part: &Part) -> Process {
        let found = self.processes().into_iter().find(|process| process.part == *part);
        found.unwrap_or_else(|| panic!("{part:?} is not running; running: {:?}", self.processes()))
    }

    /// The node processes, by name.
    pub fn nodes(&self) -> BTreeMap<String, Process> {
        let named = self
            .processes()
            .into_iter()
            .filter_map(|process| match process.part.clone() {
                Part::Node(name) => Some((name, process)),
                Part::Up | Part::Mount(_) | Part::Worker(_) | Part::Other => None,
            });
        named.collect()
    }

    /// Kills one process as `kill -9` does and waits until it is gone. The supervisor starts it again after a moment.
    pub fn kill(&self, process: &Process) {
        process.signal(Signal::KILL);
        eventually("a killed process to end", || (!process.is_alive()).then_some(()));
    }

    /// Kills a process, keeps the supervisor from starting it again for a while, and waits until it is there again.
    pub fn kill_for(&self, part: &Part, down: Duration) {
        self.kill_during(part, || std::thread::sleep(down));
    }

    /// As [`Cluster::kill_for`], for as long as `meanwhile` takes: that would never end if it waited for the process.
    pub fn kill_during<T>(&self, part: &Part, meanwhile: impl FnOnce() -> T) -> T {
        let (up, process) = (self.process(&Part::Up), self.process(part));
        up.signal(Signal::STOP);
        self.kill(&process);
        let result = meanwhile();

        up.signal(Signal::CONT);
        eventually(&format!("{part:?} to run again"), || {
            self.processes()
                .into_iter()
                .find(|running| running.part == *part && running.pid != process.pid)
        });
        if let Part::Mount(region) = part {
            // A dead mount fails, and the folder below is no mount.
            let mount = self.mount(region);
            eventually("the mount to answer again", || {
                (is_mounted(&mount) && mount.join(region).is_dir()).then_some(())
            });
        }
        result
    }

    /// Kills these for good: whoever would start them again is stopped until [`Cluster::release_supervisor`].
    pub fn kill_for_good(&self, nodes: &[&str]) {
        if !self.options.is_separate {
            self.process(&Part::Up).signal(Signal::STOP);
        }
        for node in nodes {
            self.kill(&self.process(&Part::Node((*node).into())));
        }
    }

    /// What was killed is started again.
    pub fn release_supervisor(&self) {
        match self.options.is_separate {
            true => self.start_nodes(&[]),
            false => self.process(&Part::Up).signal(Signal::CONT),
        }
    }

    /// Kills every process of the cluster at once, `up` first. Dead mounts stay: the next start must cope with them.
    pub fn kill_all(&mut self) {
        let processes = self.processes();
        for process in &processes {
            process.signal(Signal::KILL);
        }
        if let Some(mut up) = self.up.take() {
            up.wait().unwrap();
        }
        eventually("killed processes to end", || self.processes().is_empty().then_some(()));
    }

    /// Waits until the members of every group have executed the same and agree about the state.
    pub fn check_digests(&self) {
        eventually("the members of every group to agree", || {
            let status = self.status();
            let replicas = objects_with(&status, &["group", "applied_index", "digest", "digests"]);
            let mut digests: BTreeMap<(u64, u64), Vec<String>> = BTreeMap::new();
            let mut newest: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
            for replica in &replicas {
                let (group, applied) = (
                    replica["group"].as_u64().unwrap(),
                    replica["applied_index"].as_u64().unwrap(),
                );
                newest.entry(group).or_default().push(applied);
                let now = replica["digest"].as_str().unwrap().to_owned();
                digests.entry((group, applied)).or_default().push(now);
                for (index, digest) in replica["digests"].as_object().unwrap() {
                    let at = (group, index.parse().unwrap());
                    digests.entry(at).or_default().push(digest.as_str().unwrap().to_owned());
                }
            }
            for ((group, index), found) in &digests {
                assert!(
                    found.windows(2).all(|pair| pair[0] == pair[1]),
                    "group {group} differs at {index}: {found:?}"
                );
            }
            let members = |group: u64| status["groups"][group as usize]["members"].as_array().map(Vec::len);
            let of_global = self.options.regions.len().min(3);
            let voters = |group: u64| {
                if group == 0 {
                    of_global
                } else {
                    self.options.nodes_per_region as usize
                }
            };
            let complete = newest.len() > self.options.regions.len()
                && Some(newest.len()) == status["groups"].as_array().map(Vec::len)
                && newest.iter().all(|(group, applied)| {
                    applied.len() >= voters(*group)
                        && Some(applied.len()) == members(*group)
                        && applied.iter().all(|index| *index == applied[0])
                });
            complete.then_some(())
        });
    }

    /// Whether all groups, of three nodes per region, have all their voters, up and of one mind.
    pub fn is_whole(&self) -> Option<()> {
        let status = self.status();
        let groups = status["groups"].as_array()?;
        let is_whole = |group: &Value| {
            let members = group["members"].as_array().map(Vec::as_slice).unwrap_or_default();
            members.iter().filter(|member| member["role"] == "voter").count() == 3
                && members
                    .iter()
                    .all(|member| member["role"] == "voter" || member["role"] == "learner")
                && group["voters_up"] == 3
                && group["primary"].is_string()
                && group["digests_agree"] == true
        };
        let replicas = objects_with(&status, &["quarantine", "applied_index"]);
        let are_sound = replicas.iter().all(|replica| replica["quarantine"].is_null());
        (groups.len() == 4 && groups.iter().all(is_whole) && are_sound).then_some(())
    }

    /// Sum of the resident memory of all processes, KiB, and each one's.
    pub fn resident_kib(&self) -> (u64, Vec<(Part, u64)>) {
        let each: Vec<_> = self
            .processes()
            .iter()
            .map(|process| (process.part.clone(), process.resident_kib()))
            .collect();
        (each.iter().map(|(_, kib)| kib).sum(), each)
    }

    /// The last lines of every log of the cluster.
    pub fn print_logs(&self, lines: usize) {
        let mut logs = Vec::new();
        find_logs(&self.folder, 4, &mut logs);
        logs.sort();
        for log in logs {
            let text = String::from_utf8_lossy(&fs::read(&log).unwrap_or_default()).into_owned();
            let all: Vec<_> = text.lines().collect();
            eprintln!("---- {} ({} lines)", log.display(), all.len());
            for line in &all[all.len().saturating_sub(lines)..] {
                eprintln!("{line}");
            }
        }
    }

    /// Fails the test at its limit by ending its mounts, so that no call stays in the kernel for good.
    fn watch(&self) {
        let (done, limit, folder) = (Arc::clone(&self.done), self.options.limit, self.folder.clone());
        std::thread::spawn(move || {
            let started = Instant::now();
            while started.elapsed() < limit {
                std::thread::sleep(Duration::from_millis(200));
                if done.load(Ordering::Relaxed) {
                    return;
                }
            }
            eprintln!("WATCHDOG: the test did not end within {limit:?}; its processes are killed");
            let watched = Cluster {
                options: Options::default(),
                folder,
                up: None,
                done,
                is_shared: false,
            };
            watched.print_logs(30);
            for process in watched.processes() {
                process.signal(Signal::KILL);
            }
            std::thread::sleep(Duration::from_secs(20));
            if watched.done.load(Ordering::Relaxed) {
                // The failing test's own value is what cleans up.
                std::mem::forget(watched);
                return;
            }
            eprintln!("WATCHDOG: the test hangs outside of its mounts; it is ended");
            drop(watched);
            std::process::exit(101);
        });
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.done.store(true, Ordering::Relaxed);
        let failed = std::thread::panicking();
        if failed && !is_reference() {
            let status = self.globalfs(&["status"]);
            eprintln!("---- status\n{}", String::from_utf8_lossy(&status.stdout));
            self.print_logs(40);
        }
        if self.is_shared {
            return;
        }

        if let Some(up) = &self.up {
            let pid = Pid::from_child(up);
            let _gone_already = kill_process(pid, Signal::TERM).and_then(|()| kill_process(pid, Signal::CONT));
        }
        let deadline = Instant::now() + Duration::from_secs(12);
        while let Some(up) = &mut self.up {
            if up.try_wait().is_ok_and(|ended| ended.is_some()) || Instant::now() > deadline {
                break;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        for process in self.processes() {
            process.signal(Signal::KILL);
        }
        if let Some(mut up) = self.up.take() {
            let _killed = up.wait();
        }
        for mount in mounted_below(&self.folder) {
            detach(&mount);
        }
        let keep = std::env::var_os("KEEP").is_some();
        if keep {
            eprintln!("kept: {}", self.folder.display());
        } else if mounted_below(&self.folder).is_empty() {
            let _best_effort = fs::remove_dir_all(&self.folder);
        }
    }
}

/// A process that the supervisor knows nothing of. It is killed with the value.
pub struct Service(Child);

impl Service {
    /// Runs `globalfs` with these arguments until it says that it is ready; `name` is that of its log.
    pub fn start(cluster: &Cluster, name: &str, arguments: &[&str]) -> Service {
        let mut command = Command::new(binary());
        command
            .arg("--config")
            .arg(cluster.config_for(name, arguments))
            .args(arguments);
        Service::of(cluster, name, command)
    }

    /// The same for any command that becomes `globalfs`.
    pub fn of(cluster: &Cluster, name: &str, mut command: Command) -> Service {
        let log = fs::File::create(cluster.folder.join(format!("{name}.log"))).unwrap();
        let mut service = Service(
            command
                .stdin(Stdio::null())
                .stdout(Stdio::piped())
                .stderr(log)
                .spawn()
                .unwrap(),
        );
        let ready = wait_for_line(
            service.0.stdout.take().unwrap(),
            "ready",
            cluster.folder.join(format!("{name}.out")),
        );
        ready
            .recv_timeout(HANG)
            .unwrap_or_else(|error| panic!("{name} is not ready: {error}"));
        service
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        let _gone_already = self.0.kill().and_then(|()| self.0.wait());
    }
}

fn new_folder() -> PathBuf {
    tempfile::Builder::new().prefix("gfs").tempdir().unwrap().keep()
}

/// What a command that must have succeeded has printed.
pub fn succeeded(arguments: &[&str], output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "globalfs {arguments:?}: {}\n{text}\n{errors}",
        output.status
    );
    text
}

/// Every object of a JSON document that has all of these keys.
pub fn objects_with<'a>(value: &'a Value, keys: &[&str]) -> Vec<&'a serde_json::Map<String, Value>> {
    match value {
        Value::Array(values) => values.iter().flat_map(|value| objects_with(value, keys)).collect(),
        Value::Object(object) => {
            let this = keys.iter().all(|key| object.contains_key(*key)).then_some(object);
            this.into_iter()
                .chain(object.values().flat_map(|value| objects_with(value, keys)))
                .collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => Vec::new(),
    }
}

/// True if the tests run on a local file system instead of a cluster, to check the tests themselves.
pub fn is_reference() -> bool {
    std::env::var_os("GLOBALFS_TEST_REFERENCE").is_some()
}

/// The command under test: `GLOBALFS_BINARY`, or the one that was built with the tests.
pub fn binary() -> &'static str {
    static GIVEN: LazyLock<Option<String>> = LazyLock::new(|| std::env::var("GLOBALFS_BINARY").ok());
    GIVEN.as_deref().unwrap_or(env!("CARGO_BIN_EXE_globalfs"))
}

/// Runs a command to its end, or kills it at the limit and says so.
pub fn run(mut command: Command, limit: Duration) -> Output {
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    let pid = Pid::from_child(&child);
    let (done, waiting) = mpsc::channel::<()>();
    let watchdog = std::thread::spawn(move || {
        if waiting.recv_timeout(limit) == Err(mpsc::RecvTimeoutError::Timeout) {
            let _gone_already = kill_process(pid, Signal::KILL);
            eprintln!("killed after {limit:?}: process {}", pid.as_raw_nonzero());
        }
    });
    let output = child.wait_with_output().unwrap();
    drop(done);
    watchdog.join().unwrap();
    output
}

/// Runs a command that must succeed; its output is in the panic's text.
pub fn run_ok(command: Command, limit: Duration) -> String {
    let what = format!("{command:?}");
    let output = run(command, limit);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{what}: {}\n{text}\n{errors}", output.status);
    text
}

/// Waits until `check` answers; a hang is a failure that names `what`.
#[track_caller]
pub fn eventually<T>(what: &str, mut check: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(answer) = check() {
            return answer;
        }
        assert!(started.elapsed() < HANG, "waited {HANG:?} in vain for {what}");
        // Many checks start a process, and would otherwise keep a processor busy.
        std::thread::sleep((started.elapsed() / 8).clamp(Duration::from_millis(20), Duration::from_millis(400)));
    }
}

/// Takes samples until one is below `limit`. A busy machine only adds time, so what is slow by itself never gets there.
#[track_caller]
pub fn at_best(what: &str, limit: Duration, mut sample: impl FnMut() -> Duration) {
    eventually(&format!("{what} to take less than {limit:?}"), || {
        let took = sample();
        eprintln!("{what}: {took:?}");
        (took < limit).then_some(())
    });
}

/// Copies a process's output to a file, and tells when a line with `word` has come.
fn wait_for_line(output: impl std::io::Read + Send + 'static, word: &'static str, copy: PathBuf) -> mpsc::Receiver<()> {
    let (tell, told) = mpsc::channel();
    std::thread::spawn(move || {
        use std::io::Write;
        let mut copy = fs::File::options().create(true).append(true).open(copy).unwrap();
        for line in BufReader::new(output).lines().map_while(Result::ok) {
            let _best_effort = writeln!(copy, "{line}");
            if line.contains(word) {
                let _nobody_waits = tell.send(());
            }
        }
    });
    told
}

fn mounted_below(folder: &Path) -> Vec<PathBuf> {
    let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
    let points = table
        .lines()
        .filter_map(|line| line.split(' ').nth(4))
        .map(PathBuf::from);
    points.filter(|point| point.starts_with(folder)).collect()
}

fn is_mounted(point: &Path) -> bool {
    mounted_below(point).iter().any(|mounted| mounted == point)
}

fn detach(point: &Path) {
    while is_mounted(point) {
        if let Err(error) = rustix::mount::unmount(point, rustix::mount::UnmountFlags::DETACH) {
            eprintln!("cannot unmount {}: {error}", point.display());
            return;
        }
    }
}

fn find_logs(folder: &Path, depth: u32, found: &mut Vec<PathBuf>) {
    let mounted = mounted_below(folder);
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        let path = entry.path();
        if mounted
            .iter()
            .any(|point| path.starts_with(point) || point.starts_with(&path))
        {
            continue;
        }
        if path.is_dir() && depth > 0 {
            find_logs(&path, depth - 1, found);
        } else if path.extension().is_some_and(|extension| extension == "log") {
            found.push(path);
        }
    }
}
