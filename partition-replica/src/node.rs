//! One node: a process's replicas, their log and state, and its face to peers and clients.

use std::collections::BTreeMap;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::Arc;
use std::sync::mpsc;
use std::thread::{JoinHandle, Scope, ScopedJoinHandle};
use std::time::{Duration, Instant};

use metadata::operate::Refusal;
use multicast::ids::{GroupId, Incarnation, ReplicaId};
use multicast::{Level, Membership};
use net::wan::WanSide;
use net::{Endpoint, EndpointConfig, Identity, LinkConfig, LinkReceiver, PeerLink};
use parking_lot::{Condvar, Mutex, RwLock};
use replica::Leases;
use tokio::runtime::Runtime;

use crate::clock::Clock;
use crate::collector::{BlobDeleter, Collector, CollectorTimes};
use crate::config::{GroupInfo, NodeConfig, NodeInfo};
use crate::copy::Copies;
use crate::error::{Error, Result};
use crate::group::CopyWay;
use crate::group::mailbox::Input;
use crate::members::Members;
use crate::nodes::Nodes;
use crate::recovery;
use crate::replicas::{Group, Replicas};
use crate::server::accept;
use crate::server::client::Clients;
use crate::server::peers::{KNOCK_CHANNEL, PEER_CHANNEL, Router};
use crate::server::session_labels::SessionLabels;
use crate::status::{BucketStatus, CollectorStatus, GroupStatus, NodeStatus, PeerStatus, StorageStatus, why_kept};
use crate::storage::folder::DataFolder;
use crate::storage::hosting::Hosting;
use crate::storage::state::StateDb;
use crate::storage::wal::{KeptBy, Wal};

/// Longest frame between nodes: the longest message and what is around it.
const FRAME_BYTES_MAX: usize = multicast::message::MESSAGE_BYTES_MAX + (1 << 20);
const HOUSEKEEPING: Duration = Duration::from_secs(1);
/// A replica's thread that does not say within this time how it is, is late.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// A log that is too long is told of so often.
const ALARM_PAUSE: Duration = Duration::from_secs(600);
/// A node that stops waits so long for others to take over what it leads.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(300);
/// A node that does not answer for so long is not there.
const KNOCK_PATIENCE: Duration = Duration::from_secs(5);
/// What the collector asks of others, it may ask in vain by then.
const COLLECTOR_TIMEOUT: Duration = Duration::from_millis(300);
/// What telling peers and clients of a shutdown may take.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// What a shutdown may take for flushing; what is not flushed is replayed from the log.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(1200);

/// A running node. Dropping it without [`Node::shutdown`] is a crash as far as its data are concerned.
pub struct Node {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// It may be waiting for buckets and for other nodes.
    collector: Option<JoinHandle<()>>,
    runtime: NetRuntime,
    endpoint: Endpoint,
}

/// The network's runtime. Tokio's own does not like to be dropped inside a task, where a caller may be.
struct NetRuntime(Option<Runtime>);

impl Drop for NetRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// What a node's tasks and threads share.
pub(crate) struct Shared {
    pub config: NodeConfig,
    pub name: String,
    pub replicas: Replicas,
    /// Those of the configuration, and those that were founded since.
    pub groups: RwLock<Vec<GroupInfo>>,
    pub router: Arc<Router>,
    pub nodes: Arc<Nodes>,
    pub clients: Clients,
    /// Copies of states, from and to this node.
    pub copies: Arc<Copies>,
    pub copy_way: CopyWay,
    /// Held while a replica begins or ends.
    pub hosting: Mutex<Hosting>,
    /// When sessions were last heard of, for whichever replicas are primaries.
    pub leases: Arc<Mutex<Leases>>,
    /// Whose the sessions are.
    pub labels: SessionLabels,
    pub wal: Arc<Wal>,
    pub state: StateDb,
    pub clock: Clock,
    listen: SocketAddr,
    pub ending: Ending,
    /// What the collector has last said of itself.
    pub collector: Mutex<Option<CollectorStatus>>,
    bucket: Mutex<Option<BucketStatus>>,
    /// Held as long as the node works on its data.
    pub folder: DataFolder,
}

/// Whether the node is about to end, and why.
#[derive(Clone, Default)]
pub(crate) struct Ending {
    state: Arc<(Mutex<EndingState>, Condvar)>,
}

#[derive(Default)]
struct EndingState {
    failure: Option<String>,
    stopping: bool,
}

impl Node {
    /// Recovers what is on disk, starts the replicas and listens. Runs on threads of its own, so it may be called from
    /// anywhere. Returns once clients can connect.
    pub fn start(config: NodeConfig) -> Result<Node> {
        config.check()?;
        let me = config.node()?.clone();
        let folder = DataFolder::open(&config.data_dir, &recovery::stamp(&config), config.first_start)?;
        let ending = Ending::default();
        let wal = {
            let ending = ending.clone();
            Arc::new(recovery::open_log(&folder, &config, Box::new(move |error| ending.fail(&error)))?)
        };
        let hosting = Hosting::open(folder.hosting(), folder.incarnation())?;
        let mut hosted = hosting.groups(&config, folder.incarnation());
        hosted.retain(|id, _| config.groups.iter().any(|group| group.id == *id));
        let state = recovery::open_state(&folder, &config, &hosted, (hosting.gone(), &wal))?;
        let members = Members::open(folder.directory(), &config.groups)?;
        let runtime = net::runtime("net").map_err(|source| Error::Thread { what: "the network's thread", source })?;
        let handle = runtime.handle().clone();
        let runtime = NetRuntime(Some(runtime));
        let endpoint = {
            let _inside = handle.enter();
            Endpoint::bind(endpoint_config(&config, &me)?)?
        };
        let copy_way = CopyWay {
            copies: Arc::default(),
            nodes: Arc::new(Nodes::new(vec![me.clone()])),
            endpoint: endpoint.clone(),
            runtime: handle,
        };
        if folder.incarnation() != Incarnation::GENESIS {
            let incarnation = folder.incarnation();
            tracing::info!(%incarnation, "this is not the disk of the founding: it counts in groups that have taken it in");
        }
        let groups = config.groups.clone();
        let shared = Arc::new(Shared {
            router: Arc::new(Router::new(config.number, members)),
            nodes: copy_way.nodes.clone(),
            clients: Clients::new(config.limits.clients_max),
            config,
            name: me.name,
            replicas: Replicas::default(),
            groups: RwLock::new(groups),
            copies: copy_way.copies.clone(),
            copy_way,
            hosting: Mutex::new(hosting),
            leases: Arc::new(Mutex::new(Leases::default())),
            labels: SessionLabels::default(),
            wal,
            state,
            clock: Clock::start(),
            listen: endpoint.local_addr(),
            ending,
            collector: Mutex::default(),
            bucket: Mutex::default(),
            folder,
        });
        let mut node = Node { shared, threads: Vec::new(), collector: None, runtime, endpoint };
        node.learn_nodes(node.shared.config.nodes.clone());
        node.start_replicas(&hosted)?;
        if let Some(runtime) = &node.runtime.0 {
            runtime.spawn(accept::accept(node.endpoint.clone(), node.shared.clone()));
        }
        tracing::info!(node = %node.shared.config.number, name = node.shared.name, listen = %node.shared.listen, "node started");
        Ok(node)
    }

    /// The node's state. Asks every replica's thread, so it takes a moment on a busy node.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        self.shared.status()
    }

    /// The address bound.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.shared.listen
    }

    /// Why the node has stopped by itself, if it has: its log failed, its state is damaged. Its process should end.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.shared.ending.state.0.lock().failure.clone()
    }

    /// Waits, at most so long, until the node has stopped by itself; says why.
    #[must_use]
    pub fn wait_failed(&self, timeout: Duration) -> Option<String> {
        self.shared.ending.wait(timeout);
        self.failure()
    }

    /// There are these nodes, too: opens ways to those that are not known yet.
    pub fn learn_nodes(&self, nodes: Vec<NodeInfo>) {
        let Some(runtime) = &self.runtime.0 else { return };
        let shared = &self.shared;
        let _inside = runtime.enter();
        let listed: Vec<ReplicaId> = nodes.iter().map(|node| node.number).collect();
        for node in nodes {
            let number = node.number;
            if number == shared.config.number {
                continue;
            }
            let Some(former) = shared.nodes.add(node.clone(), &listed) else { continue };
            if let Some(former) = former {
                shared.router.disconnect(former);
            }
            if dials(&node.name, &shared.name) {
                runtime.spawn(knock(self.endpoint.clone(), node.clone()));
            }
            let (link, receiver) = peer_link(&self.endpoint, &shared.name, node);
            shared.router.connect(number, link);
            runtime.spawn(shared.router.clone().receive(number, receiver));
        }
    }

    /// There are these groups now, and those that were `deleted` no more. Replicas that this node is to have of new groups begin; of
    /// deleted ones nothing is left here on return.
    pub fn learn_groups(&self, groups: Vec<GroupInfo>, deleted: &[GroupId]) -> Result<()> {
        self.shared.learn_groups(groups, deleted)
    }

    /// How the region's bucket was found, for the node's status.
    pub fn note_bucket(&self, status: BucketStatus) {
        *self.shared.bucket.lock() = Some(status);
    }

    /// Shows another certificate of this node from now on, and believes whom its files say; see [`Endpoint::renew`].
    pub fn renew(&self, identity: &Identity) -> Result<()> {
        Ok(self.endpoint.renew(identity)?)
    }

    /// Begins a replica of a group that knows this node as a member, if there is none: what it has had is lost.
    pub fn host(&self, group: GroupId) -> std::result::Result<Incarnation, Refusal> {
        self.shared.host(group)
    }

    /// Ends the replica that only the configuration gives this node, of a group that has others as its `members`, and deletes its
    /// data.
    pub fn unhost_unwanted(&self, group: GroupId, members: Membership) -> std::result::Result<(), Refusal> {
        self.shared.unhost_unwanted(group, members)
    }

    /// Collects blobs of the groups whose primary is on this node, from now on and until the node ends.
    pub fn collect(&mut self, deleter: Arc<dyn BlobDeleter>, times: CollectorTimes) -> Result<()> {
        let collector = Collector::new(self.shared.clone(), deleter, times);
        self.spawn("collector".into(), move || collector.run())?;
        self.collector = self.threads.pop();
        Ok(())
    }

    /// Ends the node in order; takes at most about two seconds. All that was acknowledged is on disk anyway.
    pub fn shutdown(mut self) {
        self.stop(true);
    }

    /// None runs before all can.
    fn start_replicas(&mut self, hosted: &BTreeMap<GroupId, Incarnation>) -> Result<()> {
        let mut opened = Vec::new();
        for (id, &incarnation) in hosted {
            let info = self.shared.group(*id);
            opened.extend(info.map(|info| self.shared.open(&info, incarnation)).transpose()?);
        }
        for (group, _) in &opened {
            self.shared.router.open(group.id, group.mailbox.clone());
        }
        for (group, driver) in opened {
            self.shared.run(group, driver)?;
        }
        let shared = self.shared.clone();
        self.spawn("keeper".into(), move || shared.keep_house())
    }

    fn spawn(&mut self, name: String, run: impl FnOnce() + Send + 'static) -> Result<()> {
        let thread = std::thread::Builder::new().name(name).spawn(run);
        self.threads.push(thread.map_err(|source| Error::Thread { what: "a thread", source })?);
        Ok(())
    }

    fn stop(&mut self, orderly: bool) {
        let Some(runtime) = self.runtime.0.take() else { return };
        if orderly {
            self.hand_over();
        }
        self.shared.ending.stop();
        if !orderly {
            self.shared.wal.abandon();
        }
        // From here on no replica begins.
        let hosting = self.shared.hosting.lock();
        let groups = self.shared.replicas.all();
        for group in &groups {
            group.mailbox.push(Input::Stop);
        }
        drop(hosting);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
        let until = Instant::now() + COLLECTOR_TIMEOUT;
        while self.collector.as_ref().is_some_and(|thread| !thread.is_finished()) && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(5));
        }
        for group in &groups {
            group.join();
        }
        self.shared.copies.end();
        if orderly {
            self.close_endpoint(&runtime);
            self.shared.wal.stop();
            self.shared.flush_before(Instant::now() + FLUSH_TIMEOUT);
        }
        self.shared.state.stop_background_work();
        // On a thread of its own, because whoever stops the node may be a task itself. Tasks hold the data directory.
        let end = std::thread::spawn(move || runtime.shutdown_timeout(Duration::from_millis(500)));
        let _ = end.join();
    }

    /// Lets other voters be primaries, so that clients need not wait until an election.
    fn hand_over(&self) {
        let hand_over = |group: &Arc<Group>| {
            let (done, is_done) = mpsc::channel();
            group.mailbox.push(Input::HandOver(done));
            is_done
        };
        let handed_over: Vec<mpsc::Receiver<()>> = self.shared.replicas.all().iter().map(hand_over).collect();
        let deadline = Instant::now() + HAND_OVER_TIMEOUT;
        for is_done in handed_over {
            let _ = is_done.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }

    /// Peers and clients need not find out by themselves.
    fn close_endpoint(&self, runtime: &Runtime) {
        let endpoint = self.endpoint.clone();
        let (closed, wait) = mpsc::channel();
        runtime.spawn(async move {
            endpoint.close().await;
            let _ = closed.send(());
        });
        let _ = wait.recv_timeout(CLOSE_TIMEOUT);
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.stop(false);
    }
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Node({} {})", self.shared.config.number, self.shared.name)
    }
}

impl Shared {
    pub(crate) fn status(&self) -> NodeStatus {
        let replicas = self.replicas.all();
        let reports: Vec<_> = replicas.iter().map(|group| group.report()).collect();
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let timely = |report: mpsc::Receiver<GroupStatus>| {
            report.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
        };
        let mut groups: Vec<GroupStatus> = reports.into_iter().filter_map(timely).collect();
        for group in &mut groups {
            self.labels.name(&mut group.unfinished);
            self.labels.name(&mut group.held);
        }
        let storage = self.storage_status(&groups);
        let is_late = |replica: &&Arc<Group>| groups.iter().all(|group| group.group != replica.id.0);
        let late: Vec<GroupStatus> = replicas.iter().filter(is_late).map(|replica| self.late(replica.id)).collect();
        groups.extend(late);
        NodeStatus {
            newest_level: Level::NEWEST.0,
            disk: Some(self.folder.incarnation().to_string()),
            node: self.config.number.0,
            name: self.name.clone(),
            region: self.config.node().map(|node| node.region.clone()).unwrap_or_default(),
            pid: std::process::id(),
            listen: self.listen.to_string(),
            uptime_ms: self.clock.uptime_ms(),
            failure: self.ending.state.0.lock().failure.clone(),
            clients: self.clients.connected(),
            storage,
            peers: self
                .nodes
                .all()
                .into_iter()
                .filter_map(|node| Some((node.name.clone(), self.peer_status(&node)?)))
                .collect(),
            collector: self.collector.lock().clone(),
            bucket: self.bucket.lock().clone(),
            groups,
        }
    }

    /// What is known of a replica whose thread has not said how it is.
    fn late(&self, group: GroupId) -> GroupStatus {
        let name = self.group(group).map(|info| info.name).unwrap_or_default();
        GroupStatus { group: group.0, name, role: "late".into(), ..GroupStatus::default() }
    }

    /// Waits, at most so long; true if the node is to end.
    pub(crate) fn wait_for_end(&self, timeout: Duration) -> bool {
        self.ending.wait(timeout)
    }

    fn peer_status(&self, node: &NodeInfo) -> Option<PeerStatus> {
        let status = self.router.link(node.number)?.status();
        Some(PeerStatus {
            connected: status.connected_since.is_some(),
            rtt_us: status.rtt.map(|rtt| u64::try_from(rtt.as_micros()).unwrap_or(u64::MAX)),
            dropped_frames: status.dropped,
            problem: status.last_error,
        })
    }

    fn storage_status(&self, groups: &[GroupStatus]) -> StorageStatus {
        let (log, state) = (self.wal.figures(), self.state.figures());
        let log_bytes_max = self.config.limits.log_bytes_max;
        let name = |number: u32| self.nodes.get(ReplicaId(number)).map_or_else(|| number.to_string(), |node| node.name);
        let why = || log.kept_by.map(|kept| why_kept(kept, groups, name)).unwrap_or_else(|| "it is in use".into());
        let too_long = (log.bytes > log_bytes_max)
            .then(|| format!("the log has {} MiB, more than {} MiB: {}", log.bytes >> 20, log_bytes_max >> 20, why()));
        StorageStatus {
            log_bytes: log.bytes,
            log_segments: log.segments,
            log_flushes: log.flushes,
            log_records: log.records,
            log_cache_bytes: log.cache_bytes,
            state_cache_bytes: state.cache_bytes,
            state_buffer_bytes: state.buffer_bytes,
            state_bytes: state.disk_bytes,
            state_stalled: state.is_stalled,
            resident_bytes: resident_bytes(),
            log_bytes_max,
            log_kept_by: log.kept_by.map(|kept| kept.group.0),
            log_problem: too_long,
        }
    }

    /// Flushes the states now and then, so that the log can be cut, and reminds the replicas of their leases.
    fn keep_house(&self) {
        std::thread::scope(|scope| {
            self.keep_house_until_end(scope);
            if let Err(error) = self.router.members().save() {
                tracing::warn!(%error, "who belongs to the groups could not be written down");
            }
            // A node that failed stops answering, so that clients turn to others.
            for group in self.replicas.all() {
                group.mailbox.push(Input::Stop);
            }
        });
    }

    fn keep_house_until_end<'scope, 'env>(&'env self, scope: &'scope Scope<'scope, 'env>) {
        // It may take long, and the replicas' leases do not wait.
        let mut flushing: Option<ScopedJoinHandle<'_, Result<()>>> = None;
        let mut last_flush = Instant::now();
        let mut last_alarm: Option<Instant> = None;
        while !self.ending.wait(HOUSEKEEPING) {
            let flushed = flushing.take_if(|flushing| flushing.is_finished()).map(ScopedJoinHandle::join);
            match flushed {
                Some(Ok(Err(error))) => return self.ending.fail(&error),
                Some(Err(_)) => return self.ending.fail(&"the thread that flushes the states panicked"),
                Some(Ok(Ok(()))) | None => {}
            }
            let log = self.wal.figures();
            let is_time = last_flush.elapsed() >= self.config.timeouts.state_flush;
            // Two segments are always there; a third means that entries pile up.
            if flushing.is_none() && (is_time || log.bytes > 3 * self.config.limits.log_segment_bytes) {
                // Few entries do not keep the log: they are written again.
                let is_much = |kept: &KeptBy| kept.bytes > self.config.limits.log_segment_bytes / 8;
                let keeper = log.kept_by.filter(is_much).map(|kept| kept.group);
                let flush = move || self.flush_states(is_time, keeper);
                match std::thread::Builder::new().name("flush".into()).spawn_scoped(scope, flush) {
                    Ok(thread) => flushing = Some(thread),
                    Err(error) => tracing::warn!(%error, "the states are flushed later: no thread could be started"),
                }
                if is_time {
                    last_flush = Instant::now();
                }
            }
            if let Err(error) = self.router.members().save() {
                tracing::warn!(%error, "who belongs to the groups could not be written down");
            }
            if log.bytes > self.config.limits.log_bytes_max
                && last_alarm.is_none_or(|last| last.elapsed() >= ALARM_PAUSE)
            {
                last_alarm = Some(Instant::now());
                if let Some(problem) = self.status().storage.log_problem {
                    tracing::error!(problem, "the log is too long");
                }
            }
            let level = self.replicas.all().iter().map(|group| group.view.front().level).max();
            if let Err(error) = self.folder.note_level(level.unwrap_or_default()) {
                tracing::warn!(%error, "the data do not say yet that older programs cannot open them");
            }
            self.wal.mark();
            self.leases.lock().forget_silent(self.clock.now(), 2 * lease_ms(&self.config));
            // A voter that is away may cost as much of the log as one group may have. Beyond that it would take along those that are not.
            let is_full = log.bytes > self.config.limits.group_log_bytes_max.max(self.config.limits.log_bytes_max);
            for group in self.replicas.all() {
                let is_log_scarce = is_full && log.kept_by.is_some_and(|kept| kept.group == group.id);
                group.mailbox.push(Input::Housekeep { is_log_scarce });
            }
        }
    }

    /// Flushes all, or only those for which the log waits: not for others if one keeps it, and not if that waits for a voter that is away.
    fn flush_states(&self, all: bool, keeper: Option<GroupId>) -> Result<()> {
        let is_awaited = |group: &Group| {
            keeper.is_none_or(|keeper| keeper == group.id)
                && self.wal.state(group.id).trimmed.0.next() >= group.state.flushed_index()
        };
        for group in self.replicas.all().into_iter().filter(|group| all || is_awaited(group)) {
            // None ends meanwhile, and what has ended is not flushed.
            let _hosting = self.hosting.lock();
            if self.replicas.get(group.id).is_some_and(|found| Arc::ptr_eq(&found, &group)) {
                group.state.flush(group.view.front().applied)?;
            }
        }
        Ok(())
    }

    fn flush_before(&self, deadline: Instant) {
        let (done, wait) = mpsc::channel();
        let groups: Vec<_> =
            self.replicas.all().iter().map(|group| (group.state.clone(), group.view.front().applied)).collect();
        let flush = move || {
            for (state, applied) in groups {
                if let Err(error) = state.flush(applied) {
                    tracing::warn!(%error, "state not flushed at shutdown; the log has it");
                }
            }
            let _ = done.send(());
        };
        if std::thread::Builder::new().name("flush".into()).spawn(flush).is_ok() {
            let _ = wait.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

impl Ending {
    pub(crate) fn fail(&self, reason: &dyn std::fmt::Display) {
        tracing::error!(%reason, "the node stops");
        let (state, changed) = &*self.state;
        state.lock().failure.get_or_insert_with(|| reason.to_string());
        changed.notify_all();
    }

    fn stop(&self) {
        let (state, changed) = &*self.state;
        state.lock().stopping = true;
        changed.notify_all();
    }

    /// True if the node is to end.
    pub(crate) fn is_set(&self) -> bool {
        let state = self.state.0.lock();
        state.stopping || state.failure.is_some()
    }

    /// Waits, at most so long; true if the node is to end.
    fn wait(&self, timeout: Duration) -> bool {
        let (state, changed) = &*self.state;
        let mut state = state.lock();
        let ending = |state: &mut EndingState| state.stopping || state.failure.is_some();
        if !ending(&mut state) {
            changed.wait_while_for(&mut state, |state| !ending(state), timeout);
        }
        ending(&mut state)
    }
}

pub(crate) fn lease_ms(config: &NodeConfig) -> u64 {
    u64::try_from(config.timeouts.session_lease.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) fn endpoint_config(config: &NodeConfig, me: &NodeInfo) -> Result<EndpointConfig> {
    let limits = &config.limits;
    let mut endpoint = EndpointConfig::node(config.listen, config.identity.clone());
    endpoint.limits.frame_len_bytes_max = FRAME_BYTES_MAX;
    endpoint.limits.queue_frames_max = limits.client_queue_frames_max;
    endpoint.limits.queue_bytes_max = limits.client_queue_bytes_max;
    endpoint.limits.client_connections_max = limits.clients_max;
    // Those that are being made count, too.
    endpoint.limits.connections_max = limits.clients_max + 4 * config.nodes.len() + endpoint.limits.handshakes_max;
    if let Some(wan) = &config.wan {
        let mut nodes = Vec::new();
        for node in &config.nodes {
            let unknown = |error| Error::Config(format!("node {}: address {}: {error}", node.name, node.address));
            let address = node.address.to_socket_addrs().map_err(unknown)?.next();
            nodes.extend(address.map(|address| (address, node.region.clone())));
        }
        endpoint.wan = Some(WanSide::node(wan.clone(), me.region.clone(), nodes));
    }
    Ok(endpoint)
}

/// Which of two nodes opens the connection between them.
fn dials(name: &str, other: &str) -> bool {
    name < other
}

/// Tells a node that dials this one that it can do so now. If it is not there it will dial once it is.
async fn knock(endpoint: Endpoint, node: NodeInfo) {
    let heard = async {
        let address = tokio::net::lookup_host(node.address.as_str()).await.ok()?.next()?;
        let connection = endpoint.connect(address, &node.name).await.ok()?;
        let _channel = connection.open(KNOCK_CHANNEL).await.ok()?;
        connection.closed().await;
        Some(())
    };
    let _ = tokio::time::timeout(KNOCK_PATIENCE, heard).await;
}

/// The way to another node, and what comes from there. One of the two dials.
pub(crate) fn peer_link(endpoint: &Endpoint, own_name: &str, node: NodeInfo) -> (PeerLink, LinkReceiver) {
    // A message that waited long is worth nothing: its sender has repeated it.
    let backlog = LinkConfig { backlog_frames_max: 64, ..LinkConfig::default() };
    if dials(own_name, &node.name) {
        PeerLink::dial(endpoint, node.address, node.name, PEER_CHANNEL, backlog)
    } else {
        PeerLink::passive(node.name, backlog)
    }
}

/// `statm` counts in these.
const PAGE_BYTES: u64 = 4096;

fn resident_bytes() -> u64 {
    let statm = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages: Option<u64> = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok());
    pages.unwrap_or(0) * PAGE_BYTES
}
