//! `globalfs node`: one process that hosts replicas.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use admin::status;
use anyhow::Context;
use clap::Args;
use cluster::config::live::LiveConfig;
use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, denied};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::process;
use cluster::units::ByteSize;
use datastore::BucketConfig;
use fs_client::Client;
use fs_client::connect::renewal::{self, CertificateWatcher};
use fs_client::connect::{self, ClientOptions, topology};
use maintenance::collect::{self, Deleter, Sweep};
use maintenance::replicator::Replicator;
use maintenance::scrub_schedule::Schedule;
use maintenance::{bucket_watch, mirror};
use metadata::namespace::Genesis;
use metadata::types::TimeNs;
use net::{Endpoint, Role};
use partition_replica::{FirstStart, GroupInfo, Limits, Node, NodeConfig, NodeInfo, Timeouts};
use serde_json::json;
use tokio::runtime::Runtime;
use tokio::sync::watch;

use super::console;
use super::node_admin::{self, NodeAction};
use super::rebuild::{self, RunningNode};
use super::service::{self, Parent};
use crate::args::Globals;
use crate::exit::Exit;
use crate::find;
use crate::http::{Address, Server};

/// How often the node is asked whether it has failed, and which copies its groups lack.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// How often the node polls the topology. `group create` waits for the next poll.
const TOPOLOGY_INTERVAL: Duration = Duration::from_secs(1);
const QUESTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit for a clean shutdown. State that is not flushed by then is recovered from the log.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Command-line arguments.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "Examples:
  globalfs node --config /etc/globalfs/cluster.toml --name eu-1
  globalfs node --config /etc/globalfs/cluster.toml --name eu-1 --found         at the cluster's very first start
  globalfs node --config /etc/globalfs/cluster.toml --name eu-1 --initialise    once, on a new disk in a running cluster
  globalfs node --name eu-1 --metrics 0.0.0.0:9400 --console 8400
  RUST_LOG=debug globalfs node --name eu-1 --log-format json
  globalfs node drain eu-1                                                      all its replicas move elsewhere

The node prints a line `ready …` on stdout once clients can connect. SIGTERM and Ctrl-C stop it cleanly. Killing it \
at any moment loses no data.")]
pub struct NodeArgs {
    /// The node's name in the configuration
    #[arg(long, env = "GLOBALFS_NAME", hide_env_values = true, required = true)]
    name: Option<String>,
    /// Listen address, such as 0.0.0.0:4400; overrides the configuration
    #[arg(long, env = "GLOBALFS_LISTEN", hide_env_values = true)]
    listen: Option<SocketAddr>,
    /// Data directory; overrides the configuration
    #[arg(long, value_name = "DIR", env = "GLOBALFS_NODE_DATA", hide_env_values = true)]
    data: Option<PathBuf>,
    /// Initialise an empty data directory: the disk is new, the cluster is not
    ///
    /// The node does not vote in a group until a quorum of the other voters has admitted it as a new member in place of
    /// the one on the lost disk. That happens automatically. Without this option a node refuses to start on an empty
    /// directory, because its disk may merely be missing.
    #[arg(long, conflicts_with = "found")]
    initialise: bool,
    /// Initialise an empty data directory at the very first start of the whole cluster
    ///
    /// Never use this on a node that has run before: after losing its disk it would pass for the voter it was, and
    /// acknowledged updates could be lost. `globalfs up` leaves a marker in the directories it creates, which has the
    /// same effect once.
    #[arg(long)]
    found: bool,
    /// Memory budget; overrides limits.node_memory of the configuration
    #[arg(long, value_name = "SIZE", env = "GLOBALFS_NODE_MEMORY", hide_env_values = true)]
    memory: Option<ByteSize>,
    /// Serve Prometheus metrics at /metrics: on this port of loopback, or at an address such as 0.0.0.0:9400
    #[arg(long, value_name = "PORT|ADDRESS", env = "GLOBALFS_METRICS", hide_env_values = true)]
    metrics: Option<Address>,
    /// Serve the console: on this port of loopback, or by HTTPS to browsers with a client certificate at another
    /// address
    #[arg(long, value_name = "PORT|ADDRESS", env = "GLOBALFS_CONSOLE", hide_env_values = true)]
    console: Option<Address>,
    #[command(flatten)]
    parent: Parent,
    #[command(subcommand)]
    action: Option<NodeAction>,
}

impl NodeArgs {
    /// Whether the command runs a node rather than a subcommand.
    pub fn is_service(&self) -> bool {
        self.action.is_none()
    }

    fn name(&self) -> Result<&str> {
        self.name.as_deref().ok_or_else(|| Failure::new(ErrorKind::InvalidInput, "no node is named: give --name"))
    }
}

/// Runs the subcommand if there is one, else a node until a signal arrives or the node fails.
pub fn run(globals: &Globals, args: &NodeArgs) -> Result<Exit> {
    if let Some(action) = &args.action {
        return node_admin::run(globals, action);
    }
    let name = args.name()?;
    args.parent.bind()?;
    let live = configuration(find::cluster(globals.config.as_deref(), None)?, args)?;
    let cluster = live.cluster();
    let config = node_config(&cluster, args)?;
    denied::keep_in(&cluster, &config.data_dir);
    denied::learn(&cluster, live.topology());
    let listen = config.listen;
    let metrics = args.metrics.map(|address| Server::bind(address, "--metrics")).transpose()?;
    let console = args.console.map(|address| Server::bind(address, "--console")).transpose()?;
    let runtime = process::runtime()?;
    let data = config.data_dir.clone();
    let RunningNode { mut node, mut rejoin } = rebuild::start(&cluster, cluster.node(args.name()?)?, config, &runtime)?;
    // The node may have stopped before it had removed the replicas of deleted groups.
    node.learn_groups(Vec::new(), &cluster.deleted_groups).map_err(rebuild::start_failure)?;
    node.set_read_only(cluster.read_only_certificates());
    // Install handlers only now: a start can take long, and a signal may safely abort it.
    let signals = service::Signals::install(&runtime)?;
    collect(&cluster, args, &mut node, &runtime, &data)?;
    let (present, hosted) = (watch::Sender::new(cluster.clone()), watch::Sender::new(node.groups()));
    let mut details = json!({ "node": name, "listen": listen, "pid": std::process::id() });
    if let Some(server) = metrics {
        details["metrics"] = format!("http://{}/metrics", server.address).into();
        let (cluster, report) = (present.subscribe(), node.reporter());
        server.serve_metrics(move || {
            report().map(|own| status::node_metrics(&cluster.borrow(), &own)).unwrap_or_default()
        })?;
    }
    if let Some(server) = console {
        details["console"] = console::serve(server, cluster.node(name)?.clone(), present.subscribe())?.into();
    }
    service::announce(&details);
    tracing::info!(node = name, %listen, "ready");
    let (news, endpoint) = follow(&cluster, live, cluster.node(name)?, &runtime)?;
    let mut certificates = CertificateWatcher::watch(&cluster, Role::Node, name);
    let bucket = bucket_watch::watch(present.subscribe(), cluster.node(name)?, &runtime)?;
    let client_options = ClientOptions::of_node(cluster.node(name)?, "replicator", cluster.timeouts.deadline);
    let replicator =
        (cluster.limits.replicate.0 > 0).then(|| Replicator::new(client_options, cluster.limits.replicate));
    let watched = (present.subscribe(), hosted.subscribe());
    runtime.spawn(mirror::hold_orphans(cluster.node(name)?.clone(), endpoint.clone(), watched, node.open_files()));
    let (schedule, scrubs) = Schedule::new(cluster.node(name)?, &data, present.subscribe());
    let handle = runtime.handle().clone();
    std::thread::Builder::new()
        .name("scrub".into())
        .spawn(move || handle.block_on(schedule.run()))
        .context("starting the scrub")?;
    let failure = loop {
        if let Some(signal) = signals.wait(&runtime, WATCH_INTERVAL) {
            tracing::info!(signal, "stopping");
            break None;
        }
        if let Some(failure) = node.failure() {
            rebuild::note_failure(&data, &failure);
            break Some(failure);
        }
        if let Ok((cluster, topology)) = news.try_recv() {
            learn(&node, &cluster, &topology, &data).map_err(rebuild::start_failure)?;
            node.set_read_only(cluster.read_only_certificates());
            present.send_replace(cluster);
        }
        service::feed_watchdog();
        hosted.send_replace(node.groups());
        node.note_scrubs(scrubs.borrow().clone());
        if let Some(replicator) = &replicator {
            let _inside = runtime.enter();
            for (group, status, is_primary) in node.copies() {
                replicator.consider(&present.borrow(), group, &status, is_primary);
            }
        }
        if let Ok(status) = bucket.try_recv() {
            node.note_bucket(status);
        }
        if let Some(identity) = certificates.changed() {
            renewal::note(node.renew(&identity).and_then(|()| Ok(endpoint.renew(&identity)?)));
        }
        if let Some(asking) = &mut rejoin
            && asking.settle(name, &node)?
        {
            rejoin = None;
        }
    };
    service::end_within(STOP_TIMEOUT, if failure.is_some() { Exit::Failed } else { Exit::Done });
    node.shutdown();
    // Other threads wait on the runtime's timers until the process ends, and would panic without them.
    std::mem::forget(runtime);
    match failure {
        Some(failure) => Err(Failure::new(ErrorKind::Other, format!("node {name} has stopped: {failure}"))),
        None => Ok(Exit::Done),
    }
}

/// The file plus the node's saved topology. A new node that these do not fully describe asks the cluster.
fn configuration(file: Cluster, args: &NodeArgs) -> Result<LiveConfig> {
    let name = args.name()?;
    let data = args.data.clone().or_else(|| Some(file.node(name).ok()?.data.clone()));
    let kept = data.map(|data| Topology::load(&data)).unwrap_or_default();
    let known = file.clone().with_topology(&kept);
    let region = known.node(name).and_then(|node| known.region(&node.region));
    if args.found || region.is_ok_and(|region| region.bucket.url != BucketConfig::UNCHOSEN) {
        return Ok(LiveConfig::new(file, kept));
    }
    let client_options = ClientOptions {
        identity: name.into(),
        role: Role::Node,
        ..ClientOptions::tool(&file, None, QUESTION_TIMEOUT)?
    };
    match topology::fetch_blocking(&file, &client_options) {
        Ok(topology) => Ok(LiveConfig::new(file, topology)),
        Err(failure) => {
            tracing::warn!(
                problem = failure.message(),
                "cannot fetch the topology; using the local configuration. Check that other nodes are reachable"
            );
            Ok(LiveConfig::new(file, kept))
        }
    }
}

/// Starts following the configuration. Returns the stream of changes and the endpoint that polls the cluster.
fn follow(
    cluster: &Cluster,
    live: LiveConfig,
    me: &config::Node,
    runtime: &Runtime,
) -> Result<(Receiver<(Cluster, Topology)>, Endpoint)> {
    let client_options = ClientOptions::of_node(me, "configuration", QUESTION_TIMEOUT);
    let _inside = runtime.enter();
    let (endpoint, _) = connect::endpoint(cluster, &client_options)?;
    let config = connect::client_config(cluster, &client_options);
    let client = Client::connect(config, endpoint.clone(), None).map_err(connect::client_failure)?;
    let (sender, news) = channel();
    let changed = move |live: &LiveConfig| _ = sender.send((live.cluster(), live.topology().clone()));
    runtime.spawn(topology::follow(live, client, TOPOLOGY_INTERVAL, changed));
    Ok((news, endpoint))
}

/// Passes new nodes and groups to the node. Saves the topology, which a restart needs before the cluster can be asked.
fn learn(node: &Node, cluster: &Cluster, topology: &Topology, data: &Path) -> partition_replica::Result<()> {
    node.forget_nodes(cluster.removed.iter().map(|removed| removed.id));
    node.learn_nodes(node_infos(cluster));
    if topology.version == 0 {
        return Ok(());
    }
    if let Err(error) = topology.save(data) {
        tracing::warn!(%error, data = %data.display(), "cannot save the topology; check the disk");
    }
    node.learn_groups(group_infos(cluster), &cluster.deleted_groups)
}

fn collect(cluster: &Cluster, args: &NodeArgs, node: &mut Node, runtime: &Runtime, data: &Path) -> Result {
    let me = cluster.node(args.name()?)?;
    let deleter = Deleter::new(cluster, me, data, runtime.handle().clone());
    node.collect(deleter.clone(), collect::times(cluster)).map_err(rebuild::start_failure)?;
    if let Some(sweep) = Sweep::of(cluster, me, &deleter, data) {
        let handle = runtime.handle().clone();
        let run = move || handle.block_on(sweep.run());
        std::thread::Builder::new().name("sweep".into()).spawn(run).context("starting the sweep")?;
    }
    Ok(())
}

fn node_config(cluster: &Cluster, args: &NodeArgs) -> Result<NodeConfig> {
    let mut node = cluster.node(args.name()?)?.clone();
    // With `--listen` the node's own name need not resolve, as it may not early in a boot.
    node.listen = args.listen.map(|listen| listen.to_string()).or(node.listen);
    let config = config_of(cluster, &node)?;
    let memory = args.memory.unwrap_or(cluster.limits.node_memory);
    Ok(NodeConfig {
        data_dir: args.data.clone().unwrap_or(config.data_dir),
        first_start: match (args.found, args.initialise) {
            (true, _) => FirstStart::Founding,
            (false, true) => FirstStart::NewDisk,
            (false, false) => FirstStart::No,
        },
        limits: Limits { log_bytes_max: cluster.limits.node_log.0, ..limits(memory, cluster.groups.len()) },
        ..config
    })
}

/// A node's settings from the configuration, without command-line overrides.
pub fn config_of(cluster: &Cluster, node: &cluster::config::Node) -> Result<NodeConfig> {
    let memory = cluster.limits.node_memory;
    Ok(NodeConfig {
        number: node.id,
        data_dir: node.data.clone(),
        first_start: FirstStart::No,
        listen: node.resolve_listen()?,
        cluster_id: cluster.name.clone(),
        nodes: node_infos(cluster),
        groups: group_infos(cluster),
        genesis: genesis(cluster),
        founding_level: cluster.volume.level,
        identity: cluster.identity(Role::Node, &node.name)?,
        wan: cluster.watch_wan()?,
        limits: Limits { log_bytes_max: cluster.limits.node_log.0, ..limits(memory, cluster.groups.len()) },
        timeouts: Timeouts {
            election: cluster.timeouts.election,
            heartbeat: cluster.timeouts.election / 5,
            session_lease: cluster.timeouts.session,
            ..Timeouts::default()
        },
    })
}

fn node_infos(cluster: &Cluster) -> Vec<NodeInfo> {
    let info = |node: &config::Node| NodeInfo {
        number: node.id,
        name: node.name.clone(),
        address: node.address.clone(),
        region: node.region.clone(),
    };
    cluster.nodes.iter().map(info).collect()
}

fn group_infos(cluster: &Cluster) -> Vec<GroupInfo> {
    let info = |group: &config::Group| GroupInfo {
        id: group.id,
        name: group.name.clone(),
        voters: cluster.voters(group).map(|voter| voter.id).collect(),
        founded: group.founded,
    };
    cluster.groups.iter().map(info).collect()
}

fn genesis(cluster: &Cluster) -> Genesis {
    let volume = cluster.volume;
    Genesis {
        // Both are bounded by the configuration's check.
        inline_bytes_max: cluster.limits.inline.0 as u32,
        uid: volume.uid,
        gid: volume.gid,
        mode: volume.mode,
        time: TimeNs(volume.created_unix_s as i64 * 1_000_000_000),
    }
}

/// Memory that a node needs per entry of its log.
const ENTRY_BYTES: usize = 16;

/// Divides a node's memory: half for the state store, a quarter for recent log entries, the rest for queues and code.
/// While a voter is down, the index of the entries it lacks may take up to another quarter.
fn limits(memory: ByteSize, groups: usize) -> Limits {
    let default = Limits::default();
    let bytes = usize::try_from(memory.0).unwrap_or(usize::MAX);
    let groups = groups.max(1);
    let log_cache = (bytes / 4 / groups).clamp(1 << 20, 64 << 20);
    let client_queue = (bytes / 16).clamp(8 << 20, default.client_queue_bytes_max.max(8 << 20));
    let log_entries = (bytes / 4 / groups / ENTRY_BYTES).clamp(1 << 18, 16 << 20);
    Limits {
        group_log_entries_max: log_entries as u64,
        state_memory_bytes: (bytes / 2).max(8 << 20),
        log_cache_bytes: log_cache,
        client_queue_bytes_max: client_queue,
        ..default
    }
}
