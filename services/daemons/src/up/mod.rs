//! An embedded cluster on this machine: nodes and mounts as child processes that are kept running.
//!
//! `globalfs up` starts the nodes, then one mount per region, and last the gateway. It also *places* the directories
//! that the configuration lists: it creates each so that its contents live in the chosen group. The same step waits until
//! the nodes have switched history and the backup on, and have added the *learners*, replicas without a vote from which
//! a region reads the groups of other regions.

mod empty_nodes;
mod prepare;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};
use std::time::Duration;

use anyhow::Context;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use gateway::keys::{self, Key};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::program::{self, Program};
use crate::supervise::child::{self, Kind, Spec};
use crate::supervise::layout::Layout;
use crate::supervise::lock::DataLock;
use crate::supervise::{ChildState, Supervisor, leftovers};

/// Mounts wait for all nodes, but not forever: a majority is enough to work.
const NODES_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the children that are not ready yet are reported.
const REMINDER: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// The pause between two checks whether a mount shows a placed directory.
const LOOK_PAUSE: Duration = Duration::from_millis(100);
/// At exit, a thread stuck in a hanging mount is abandoned after this time.
const RUNTIME_END: Duration = Duration::from_millis(100);

/// The settings of an embedded cluster.
pub struct UpPlan {
    /// The directory for configuration, certificates, data, buckets and logs.
    pub data: PathBuf,
    /// The directory for the mount points; by default inside `data`.
    pub mounts: Option<PathBuf>,
    /// The regions of a new cluster. An existing cluster must have the same.
    pub regions: Option<Vec<String>>,
    /// The number of nodes in each region of a new cluster. An existing cluster must have the same.
    pub nodes_per_region: Option<u16>,
    /// Regions have no learners of other regions' groups.
    pub no_follow: bool,
    /// A directory that a new cluster gets with a rule of `place auto`, which places directories made in it in their
    /// creators' regions.
    pub place_auto: Option<String>,
    /// The emulated network: a preset, a file or `none`. By default it stays as it was.
    pub wan: Option<String>,
    /// The values of `-o` for each mount.
    pub mount_options: Vec<String>,
    /// The mount options include `durability=fsync`, so a mount that fails may lose closed files.
    pub has_journals: bool,
    /// The loopback port at which the first node serves the console.
    pub console: Option<u16>,
    /// The loopback port of an S3 gateway in the first region.
    pub gateway: Option<u16>,
    /// A configuration that the user has named. It causes a warning unless it is the one in `data`.
    pub ignored_config: Option<PathBuf>,
    /// The children write their logs as JSON.
    pub logs_json: bool,
}

/// A cluster whose mounts all answer.
#[derive(Clone, Copy)]
pub struct Running<'a> {
    /// The nodes and mounts.
    pub children: &'a [ChildState],
    /// The cluster's directories.
    pub layout: &'a Layout,
    /// The cluster's configuration.
    pub cluster: &'a Cluster,
    /// The gateway, if one was asked for.
    pub gateway: Option<&'a Gateway>,
}

/// What a client of the embedded cluster's gateway needs.
pub struct Gateway {
    /// Its URL.
    pub endpoint: String,
    /// The directory in the volume that has its buckets.
    pub buckets_in: String,
    /// The first of its keys.
    pub key: Key,
}

/// A moment in the life of an embedded cluster.
pub enum Stage<'a> {
    /// The cluster can be used.
    Ready(Running<'a>),
    /// A signal has arrived, and the children are about to be stopped.
    Stopping,
}

/// Receives each [`Stage`]. An error stops the cluster.
pub type OnStage<'a> = &'a dyn Fn(Stage<'_>) -> Result;

/// Starts the cluster and keeps it running until a signal arrives.
pub fn run(plan: &UpPlan, program: &Program, on_stage: OnStage<'_>) -> Result {
    let layout = Layout::prepare(&plan.data, plan.mounts.as_deref())?;
    let _lock = DataLock::take(&layout.run(), &layout.data)?;
    let cluster = prepare::cluster(&layout, plan)?;
    let is_other = |given: &PathBuf| fs::canonicalize(given).ok() != fs::canonicalize(&cluster.file).ok();
    if let Some(given) = plan.ignored_config.as_ref().filter(|given| is_other(given)) {
        // Not an error: `GLOBALFS_CONFIG` may be set for other commands.
        let (given, own) = (given.display(), cluster.file.display());
        program.progress.warn(format!(
            "{given} is not used: `up` uses the configuration in its data directory, {own}; see --data"
        ));
    }
    let points: Vec<PathBuf> = cluster
        .region_names()
        .iter()
        .map(|region| layout.mount_point(region))
        .collect();
    leftovers::clear(&layout.run(), &points, &cluster.file, &program.progress);
    prepare::emulate(&cluster, plan.wan.as_deref(), &program.progress)?;
    // One thread: children live as long as the thread that started them.
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("starting the runtime")?;
    let ended = runtime.block_on(async {
        // This comes first, because the check of the buckets marks them as used.
        empty_nodes::prepare(&cluster, &program.progress).await?;
        prepare::check(&layout, &cluster).await?;
        supervise(plan, program, &layout, &cluster, on_stage).await
    });
    runtime.shutdown_timeout(RUNTIME_END);
    ended
}

async fn supervise(
    plan: &UpPlan,
    program: &Program,
    layout: &Layout,
    cluster: &Cluster,
    on_stage: OnStage<'_>,
) -> Result {
    let mut signals = cluster::process::signals()?;
    let mut next_signal = async move || {
        signals.recv().await;
    };
    let mut supervisor = Supervisor::new(program.clone());
    let ended = tokio::select! {
        ended = bring_up_and_keep(&mut supervisor, plan, program, layout, cluster, on_stage) => ended,
        () = next_signal() => Ok(()),
    };
    let ended = ended.and_then(|()| on_stage(Stage::Stopping));
    let failed = supervisor.stop(next_signal).await;
    ended?;
    // `failed` has the logs of the mounts that did not end cleanly. Without journals (`durability=fsync`) they have
    // lost no closed file, because `close` commits.
    if plan.has_journals && !failed.is_empty() {
        let logs = failed
            .iter()
            .map(|log| log.display().to_string())
            .collect::<Vec<_>>()
            .join(" and ");
        let problem = format!("some mounts did not commit their changes: repeat the changes that are listed in {logs}");
        return Err(Failure::new(ErrorKind::Other, problem));
    }
    Ok(())
}

async fn bring_up_and_keep(
    supervisor: &mut Supervisor,
    plan: &UpPlan,
    program: &Program,
    layout: &Layout,
    cluster: &Cluster,
    on_stage: OnStage<'_>,
) -> Result {
    let config = cluster.file.clone();
    // A node deletes this marker at its first start.
    let is_new = cluster
        .nodes
        .iter()
        .all(|node| node.data.join(partition_replica::INITIALISE_MARKER).exists());
    for node in &cluster.nodes {
        let mut spec = node_spec(plan, layout, &config, &node.name, &node.region);
        if let Some(port) = plan.console.filter(|_| node.id == cluster.nodes[0].id) {
            spec.args.push(format!("--console={port}").into());
        }
        supervisor.start(spec);
    }
    let nodes_up = wait_ready(supervisor, |kind| *kind == Kind::Node, Some(NODES_TIMEOUT), program).await?;
    if !nodes_up {
        program.progress.warn("not all nodes are ready; mounting anyway");
    }
    // Mounts that start after the learners read from them at once. An older cluster may have lost a group, which must
    // not keep the others from being mounted.
    let places_first = is_new && nodes_up;
    if places_first {
        pump_until(supervisor, place_all(cluster, program)).await?;
        if let Some(path) = &plan.place_auto {
            pump_until(supervisor, place_auto(cluster, path)).await?;
        }
    }
    for region in cluster.region_names() {
        supervisor.start(mount_spec(plan, layout, cluster, &region));
    }
    wait_ready(supervisor, |kind| matches!(kind, Kind::Mount { .. }), None, program).await?;
    if !places_first {
        pump_until(supervisor, place_all(cluster, program)).await?;
    }
    pump_until(supervisor, await_placements(layout, cluster)).await?;
    let gateway = plan
        .gateway
        .map(|port| start_gateway(supervisor, plan, layout, cluster, port))
        .transpose()?;
    wait_ready(supervisor, |kind| *kind == Kind::Gateway, None, program).await?;
    on_stage(Stage::Ready(Running {
        children: supervisor.children(),
        layout,
        cluster,
        gateway: gateway.as_ref(),
    }))?;
    loop {
        supervisor.next().await?;
    }
}

/// Waits for the children of a kind. Returns whether they became ready in time.
async fn wait_ready(
    supervisor: &mut Supervisor,
    kind: impl Fn(&Kind) -> bool,
    timeout: Option<Duration>,
    program: &Program,
) -> Result<bool> {
    let until = timeout.map(|timeout| Instant::now() + timeout);
    let mut reminder = tokio::time::interval_at(Instant::now() + REMINDER, REMINDER);
    while !supervisor.all_ready(&kind) {
        tokio::select! {
            next = supervisor.next() => next?,
            () = sleep_until(until) => return Ok(false),
            _ = reminder.tick() => {
                let missing = supervisor.children().iter().filter(|child| kind(&child.spec.kind) && !child.ready);
                let names: Vec<_> = missing.map(|child| child.spec.name.as_str()).collect();
                program.progress.warn(format!("still waiting for {}", names.join(", ")));
            }
        }
    }
    Ok(true)
}

async fn sleep_until(until: Option<Instant>) {
    match until {
        Some(until) => tokio::time::sleep_until(until).await,
        None => std::future::pending().await,
    }
}

/// Keeps supervising until `work` completes.
async fn pump_until(supervisor: &mut Supervisor, work: impl Future<Output = Result>) -> Result {
    tokio::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return done,
            next = supervisor.next() => next?,
        }
    }
}

/// Creates the placed directories and the learners in a separate process, so that the supervisor stays small.
async fn place_all(cluster: &Cluster, program: &Program) -> Result {
    let mut last = String::new();
    loop {
        let output = place(cluster, &["apply"]).await?;
        let last_error = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        // The cluster works without the learners or the backup that are missing.
        if output.status.code().and_then(program.error_kind) == Some(ErrorKind::Incomplete) {
            program.progress.notice(last_error);
            return Ok(());
        }
        if output.status.success() {
            return Ok(());
        }
        if last_error != last {
            program.progress.warn(format!(
                "placing the regions' directories: {}; trying again",
                last_error.trim_start_matches("globalfs: ")
            ));
            last = last_error;
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

async fn place_auto(cluster: &Cluster, path: &str) -> Result {
    let output = place(
        cluster,
        &["auto", "--create", &format!("/{}", path.trim_start_matches('/'))],
    )
    .await?;
    let said = String::from_utf8_lossy(&output.stderr);
    let problem = format!("--place-auto: {}", said.trim().trim_start_matches("globalfs: "));
    if output.status.success() {
        Ok(())
    } else {
        Err(Failure::new(ErrorKind::Other, problem))
    }
}

async fn place(cluster: &Cluster, arguments: &[&str]) -> Result<Output> {
    let mut command = child::this_program();
    command
        .arg("place")
        .args(arguments)
        .arg("--config")
        .arg(&cluster.file)
        .args(program::child_options());
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true);
    Ok(command.output().await.context("placing the regions' directories")?)
}

/// Waits until every mount shows every placed directory. Lookups run in parallel: each may take several round trips.
async fn await_placements(layout: &Layout, cluster: &Cluster) -> Result {
    let mut looks = JoinSet::new();
    for region in cluster.region_names() {
        for placement in &cluster.placements {
            let path = layout.mount_point(&region).join(placement.path.trim_start_matches('/'));
            looks.spawn(async move {
                while !is_dir(path.clone()).await {
                    tokio::time::sleep(LOOK_PAUSE).await;
                }
            });
        }
    }
    while looks.join_next().await.is_some() {}
    Ok(())
}

/// A mount that does not answer must not hold the supervisor's thread.
async fn is_dir(path: PathBuf) -> bool {
    tokio::task::spawn_blocking(move || path.is_dir())
        .await
        .unwrap_or(false)
}

fn node_spec(plan: &UpPlan, layout: &Layout, config: &Path, name: &str, region: &str) -> Spec {
    let mut args: Vec<OsString> = ["node", "--name", name, "--config"].map(OsString::from).to_vec();
    args.push(config.into());
    log_format(plan, &mut args);
    Spec {
        name: name.into(),
        kind: Kind::Node,
        region: region.into(),
        args,
        log: layout.log(name),
        pid_file: layout.pid_file(name),
    }
}

fn mount_spec(plan: &UpPlan, layout: &Layout, cluster: &Cluster, region: &str) -> Spec {
    let point = layout.mount_point(region);
    let mut args: Vec<OsString> = ["mount", "--foreground", "--region", region, "--config"]
        .map(OsString::from)
        .to_vec();
    args.push(cluster.file.clone().into());
    args.push("--cache-dir".into());
    args.push(layout.cache(region).into());
    if cluster.limits.cache.is_none() && std::env::var_os("GLOBALFS_CACHE_SIZE").is_none() {
        // The buckets are on the same disk, so a large cache would gain nothing.
        args.extend(["--cache-size".into(), cluster::config::SMALL_CACHE.to_string().into()]);
    }
    args.extend(
        plan.mount_options
            .iter()
            .flat_map(|options| ["-o", options])
            .map(OsString::from),
    );
    log_format(plan, &mut args);
    args.push(point.clone().into());
    let name = format!("mount-{region}");
    Spec {
        kind: Kind::Mount { point },
        region: region.into(),
        args,
        log: layout.log(&name),
        pid_file: layout.pid_file(&name),
        name,
    }
}

fn start_gateway(
    supervisor: &mut Supervisor,
    plan: &UpPlan,
    layout: &Layout,
    cluster: &Cluster,
    port: u16,
) -> Result<Gateway> {
    let (file, region, name) = (
        layout.data.join("gateway.keys"),
        cluster.regions[0].name.clone(),
        "gateway",
    );
    let known = if file.exists() {
        keys::load(&file)?.into_iter().next()
    } else {
        None
    };
    let key = known.clone().unwrap_or_else(|| Key::generate("admin"));
    if known.is_none() {
        keys::add(&file, &key)?;
    }
    let buckets_in = format!("/{region}");
    let options = [
        name,
        "--region",
        &region,
        "--listen",
        &port.to_string(),
        "--buckets-in",
        &buckets_in,
    ];
    let mut args = options.map(OsString::from).to_vec();
    args.extend([
        "--keys".into(),
        file.into(),
        "--config".into(),
        cluster.file.clone().into(),
    ]);
    log_format(plan, &mut args);
    let (log, pid_file) = (layout.log(name), layout.pid_file(name));
    supervisor.start(Spec {
        name: name.into(),
        kind: Kind::Gateway,
        region,
        args,
        log,
        pid_file,
    });
    Ok(Gateway {
        endpoint: format!("http://127.0.0.1:{port}"),
        buckets_in,
        key,
    })
}

fn log_format(plan: &UpPlan, args: &mut Vec<OsString>) {
    if plan.logs_json {
        args.extend(["--log-format", "json"].map(OsString::from));
    }
}
