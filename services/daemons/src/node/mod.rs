//! A process that hosts replicas, with the background work that belongs to a node.
//!
//! `run` finds the configuration, starts the replicas, and then runs periodic tasks until a signal or a failure. The
//! configuration is the local file merged with the *topology*: the cluster's own list of regions, nodes and groups, of
//! which the node saves a copy in its data directory.
//!
//! A *restored* cluster was made from a backup; a *seed* supplies the first rows of its groups. The *collector* deletes
//! the blobs that the groups list as garbage.

mod log_reach;
mod rebuild;
mod restored;
mod services;
mod settings;
mod successor;
mod tasks;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use cluster::config::live::LiveConfig;
use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, contacts, denied};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::units::ByteSize;
use datastore::BucketConfig;
use fs_client::connect::{ClientOptions, topology};
use health::status;
use maintenance::collect::{self, Deleter, Sweep};
use maintenance::succession::Succession;
use net::Role;
use partition_replica::backup::Seed;
use partition_replica::{Limits, Node, NodeConfig};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use crate::console;
use crate::http::{Address, Server};
use crate::program::Program;
use rebuild::RunningNode;
use settings::limits;
use tasks::Setup;

pub use partition_replica::{AuditConfig, FirstStart};
pub use rebuild::prepare_new_disk;
pub use settings::config_of;

/// How often the node is asked whether it has failed, and which copies its groups lack.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
const QUESTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for a clean shutdown. State that is not flushed by then is recovered from the log.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings of a node process. Those that are optional override the configuration.
pub struct Plan {
    /// The node's name in the configuration.
    pub name: String,
    /// The address to listen on.
    pub listen: Option<SocketAddr>,
    /// Also listen for TCP.
    pub accepts_tcp: bool,
    /// The data directory.
    pub data: Option<PathBuf>,
    /// Whether an empty data directory may be initialised, and as what.
    pub first_start: FirstStart,
    /// The settings that any start of a node may have.
    pub tuning: Tuning,
}

/// A node's memory, and the ways to observe it.
#[derive(Clone, Default)]
pub struct Tuning {
    /// The memory budget.
    pub memory: Option<ByteSize>,
    /// Where to serve metrics.
    pub metrics: Option<Address>,
    /// Where to serve the console.
    pub console: Option<Address>,
    /// The audit trail.
    pub audit: Option<AuditConfig>,
}

/// Runs a node of the cluster that `file` describes, until a signal arrives or the node fails.
pub fn run(file: Cluster, plan: &Plan, program: &Program) -> Result {
    let name = plan.name.as_str();
    let runtime = process::runtime()?;
    let (live, seed) = configuration(file, plan, &runtime)?;
    let cluster = live.cluster();
    let me = cluster.node(name)?;
    let mut config = NodeConfig {
        seed,
        ..node_config(&cluster, plan)?
    };

    // A restore or a failover may have continued without this node, which must then accept no updates.
    let mut succession = Succession::load(me, &config.data_dir)?;
    runtime.block_on(succession.check_all(&cluster));
    config.superseded = succession.refusal(&cluster);
    config.forces = succession.forces().clone();
    // Another restore has overtaken the one that this node was to complete.
    if let Some(refusal) = config
        .superseded
        .as_ref()
        .filter(|_| config.seed.is_some() && succession.is_restored_elsewhere())
    {
        return Err(Failure::new(ErrorKind::Conflict, refusal));
    }

    // Refuse revoked and removed peers: those that are saved in the data directory, and those of the topology.
    denied::keep_in(&cluster, &config.data_dir);
    denied::learn(&cluster, live.topology());
    let listen = config.listen;
    let metrics = plan
        .tuning
        .metrics
        .map(|address| Server::bind(address, "--metrics"))
        .transpose()?;
    let console = plan
        .tuning
        .console
        .map(|address| Server::bind(address, "--console"))
        .transpose()?;
    let (data, is_seeded) = (config.data_dir.clone(), config.seed.is_some());
    let RunningNode { mut node, rejoin } = rebuild::start(&cluster, me, config, &runtime, &program.progress)?;
    if plan.accepts_tcp || cluster.is_server() {
        node.listen_tcp().map_err(rebuild::start_failure)?;
    }
    if is_seeded || (cluster.is_server() && cluster.topology_version > 0) {
        // The topology is saved only now, because a start without a saved one loads the groups that are still missing.
        live.topology()
            .save(&data)
            .with_context(|| format!("saving the topology in {}", data.display()))?;
    }
    // The node may have stopped before it had removed the replicas of deleted groups.
    node.learn_groups(Vec::new(), &cluster.deleted_groups)
        .map_err(rebuild::start_failure)?;
    node.set_read_only(cluster.read_only_certificates());
    node.set_planning_nodes(cluster.planning_nodes());
    // Install handlers only now: a start can take long, and a signal may safely abort it.
    let mut signals = runtime.block_on(async { process::signals() })?;
    let report_sweep = collect(&cluster, me, &mut node, &runtime, &data)?;
    let present = watch::Sender::new(cluster.clone());
    let mut details = json!({ "node": name, "listen": listen, "pid": std::process::id() });
    if let Some(server) = metrics {
        details["metrics"] = format!("http://{}/metrics", server.address).into();
        let (cluster, report) = (present.subscribe(), node.reporter());
        server.serve_metrics(move || {
            report()
                .map(|own| status::node_metrics(&cluster.borrow(), &own))
                .unwrap_or_default()
        })?;
    }
    if let Some(server) = console {
        details["console"] = console::serve(server, me.clone(), present.subscribe())?.into();
    }
    program.announce(&details);
    tracing::info!(node = name, %listen, "ready");
    let setup = Setup {
        cluster: &cluster,
        me,
        data: &data,
        present: &present,
        runtime: &runtime,
    };
    let mut tasks = tasks::start(&setup, &node, live, rejoin, &program.progress)?;
    tasks.extend(report_sweep);
    tasks.push(successor::watch(&setup, &node, succession)?);
    let failure = loop {
        let next_signal = async { tokio::time::timeout(WATCH_INTERVAL, signals.recv()).await };
        if let Ok(Some(signal)) = runtime.block_on(next_signal) {
            tracing::info!(signal, "stopping");
            break None;
        }
        if let Some(failure) = node.failure() {
            rebuild::note_failure(&data, &failure);
            break Some(failure);
        }
        for task in &mut tasks {
            task(&node)?;
        }
    };
    program.end_within(STOP_TIMEOUT, failure.is_some().then_some(ErrorKind::Other));
    node.shutdown();
    // Other threads wait on the runtime's timers until the process ends, and would panic without them.
    std::mem::forget(runtime);
    match failure {
        Some(failure) => Err(Failure::new(
            ErrorKind::Other,
            format!("node {name} has stopped: {failure}"),
        )),
        None => Ok(()),
    }
}

/// The file plus the node's saved topology. A new node that these do not fully describe asks the cluster. The seed is
/// returned only at the first start in a restored cluster.
fn configuration(file: Cluster, plan: &Plan, runtime: &Runtime) -> Result<(LiveConfig, Option<Seed>)> {
    let name = plan.name.as_str();
    let data = plan.data.clone().or_else(|| Some(file.node(name).ok()?.data.clone()));
    let kept = data.as_ref().map(|data| Topology::load(data)).unwrap_or_default();
    // The file of a restored cluster need not number its regions and groups as their rows do.
    // The file of a server which has joined names only the global group. Neither can start without a topology.
    let has_joined = file.enrolment.as_ref().is_some_and(|own| own.machine.token.is_some());
    let is_unknown = (file.volume.restored.is_some() || has_joined) && kept.version == 0;

    // At its first start, a node of a restored cluster takes the topology and its groups' seed from the backup.
    if let (Some(number), Ok(me)) = (file.volume.restored, file.node(name))
        && is_unknown
        && !has_joined
        && plan.first_start != FirstStart::NewDisk
    {
        // A founding node needs the seed, which only the backup has. Any other can ask the cluster instead.
        let is_marked = data.is_some_and(|data| data.join(partition_replica::INITIALISE_MARKER).exists());
        match restored::fetch(&file, &me.region, number, runtime.handle()) {
            Ok((topology, seed)) => return Ok((LiveConfig::new(file, topology), Some(seed))),
            Err(failure) if is_marked || plan.first_start == FirstStart::Founding => return Err(failure),
            Err(failure) => tracing::info!(problem = failure.message(), "asking the other nodes for the topology"),
        }
    }
    let known = file.clone().with_topology(&kept);
    let region = known.node(name).and_then(|node| known.region(&node.region));
    let is_described = region.is_ok_and(|region| region.bucket.url != BucketConfig::UNCHOSEN);
    // A new disk gets its data from other nodes, and a cluster's first file may name none. If this machine has saved
    // the addresses of others (`contacts::with_saved`), those are asked for the topology.
    let is_alone = plan.first_start == FirstStart::NewDisk && known.nodes.len() == 1 && kept.version == 0;
    if is_alone && contacts::with_saved(&file).nodes.len() == 1 {
        tracing::warn!(
            "{} names no other node from which {name} could get its data; if the cluster has grown, start it with the current file",
            file.file.display()
        );
    }
    let is_described = is_described && !(is_alone && contacts::with_saved(&file).nodes.len() > 1);
    if !is_unknown && (plan.first_start == FirstStart::Founding || is_described) {
        return Ok((LiveConfig::new(file, kept), None));
    }
    let client_options = ClientOptions {
        identity: name.into(),
        role: Role::Node,
        ..ClientOptions::tool(&file, None, QUESTION_TIMEOUT)?
    };
    match topology::fetch_blocking(&file, &client_options) {
        Ok(topology) => Ok((LiveConfig::new(file, topology), None)),
        Err(failure) if is_unknown => Err(failure),
        Err(failure) => {
            tracing::warn!(
                problem = failure.message(),
                "cannot fetch the topology; using the local configuration. Check that other nodes are reachable"
            );
            Ok((LiveConfig::new(file, kept), None))
        }
    }
}

/// Starts the collector and the sweep. The task puts the sweep's findings into the node's status.
fn collect(
    cluster: &Cluster,
    me: &config::Node,
    node: &mut Node,
    runtime: &Runtime,
    data: &Path,
) -> Result<Option<tasks::Task>> {
    let deleter = Deleter::new(cluster, me, data, runtime.handle().clone());
    runtime.spawn(deleter.clone().watch_for_clone());
    node.collect(deleter.clone(), collect::times(cluster))
        .map_err(rebuild::start_failure)?;
    let Some(sweep) = Sweep::of(cluster, me, &deleter, data) else {
        return Ok(None);
    };
    let (swept, handle) = (sweep.reporter(), runtime.handle().clone());
    let run = move || handle.block_on(sweep.run());
    std::thread::Builder::new()
        .name("sweep".into())
        .spawn(run)
        .context("starting the sweep")?;
    Ok(Some(Box::new(move |node| {
        node.note_swept(swept());
        Ok(())
    })))
}

fn node_config(cluster: &Cluster, plan: &Plan) -> Result<NodeConfig> {
    let mut node = cluster.node(&plan.name)?.clone();
    // With `--listen` the node's own name need not resolve, as it may not early in a boot.
    node.listen = plan.listen.map(|listen| listen.to_string()).or(node.listen);
    let config = config_of(cluster, &node)?;
    let memory = plan.tuning.memory.unwrap_or(cluster.limits.node_memory);
    Ok(NodeConfig {
        data_dir: plan.data.clone().unwrap_or(config.data_dir),
        first_start: plan.first_start,
        audit: plan.tuning.audit.clone(),
        limits: Limits {
            log_bytes_max: cluster.limits.node_log.0,
            ..limits(memory, cluster.groups.len())
        },
        ..config
    })
}
