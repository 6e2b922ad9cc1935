//! One node: starts and stops a process's replicas, their log and state store, and the server for peers and clients.

pub(crate) mod dialing;
mod housekeeping;
mod led;
mod purge;
mod report;
mod stop_signal;
mod upgrade;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use metadata::wire::operate::Refusal;
use metadata::wire::types::InodeId;
use multicast::Membership;
use multicast::ids::{GroupId, Incarnation, LogIndex};
use net::{ChannelKind, Endpoint, Identity, Incoming};
use parking_lot::{Mutex, RwLock};
use replica::Leases;
use tokio::runtime::{Builder, Runtime};
use tokio::sync::mpsc::Sender;

use self::dialing::endpoint_config;
pub use self::led::{LedGroup, Records};
use self::stop_signal::StopSignal;
use crate::CollectorTimes;
use crate::audit::Audit;
use crate::clock::Clock;
use crate::collector::{BlobDeleter, Collector};
use crate::config::{GroupInfo, NodeConfig};
use crate::copy::Copies;
use crate::error::{Error, NodeFailure, Result};
use crate::group::CopyTransport;
use crate::group::mailbox::Input;
use crate::identity::{Identities, admission};
use crate::members::Members;
use crate::mirrors::Mirrors;
use crate::nodes::Nodes;
use crate::recovery;
use crate::replicas::{ReplicaHandle, Replicas};
use crate::server::accept;
use crate::server::access::AccessControl;
use crate::server::client::Clients;
use crate::server::generations::Generations;
use crate::server::older_clients::OlderClients;
use crate::server::peers::Router;
use crate::server::session_labels::SessionLabels;
use crate::status::{
    BackupStatus, CollectorStatus, CompactorStatus, NodeStatus, Observations, ProbeRequests, ScrubStatus, SweptBucket,
};
use crate::storage::folder::DataFolder;
use crate::storage::hosting::Hosting;
use crate::storage::state::StateDb;
use crate::storage::wal::Wal;

/// How long a stopping node waits for other voters to take over as primaries.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(300);
/// How long a stopping node waits for the collector, whose requests may no longer be answered.
const COLLECTOR_TIMEOUT: Duration = Duration::from_millis(300);
/// This many clients are served on the network thread, and further ones on the `clients` threads. There each request
/// wakes another thread, which pays off only with several clients.
const CLIENTS_ON_NETWORK_THREAD: usize = 2;
/// Time allowed for notifying peers and clients of a shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// Time allowed for flushing at shutdown; unflushed changes are replayed from the log.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(1200);

/// A running node. Dropping it without [`Node::shutdown`] is a crash as far as its data are concerned.
pub struct Node {
    shared: Arc<NodeContext>,
    threads: Vec<JoinHandle<()>>,
    /// Not joined like the other threads: it may be blocked on buckets or other nodes.
    collector: Option<JoinHandle<()>>,
    runtime: NetRuntime,
    /// See [`Limits::client_threads`](crate::Limits::client_threads).
    client_runtime: NetRuntime,
    endpoint: Endpoint,
}

/// The network runtime. Unlike a plain Tokio runtime, it may be dropped inside a task.
struct NetRuntime(Option<Runtime>);

impl Drop for NetRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// The state shared by a node's tasks and threads.
pub(crate) struct NodeContext {
    pub config: NodeConfig,
    pub name: String,
    pub replicas: Replicas,
    /// The configured groups and those founded since.
    pub groups: RwLock<Vec<GroupInfo>>,
    pub router: Arc<Router>,
    pub identities: Arc<Identities>,
    pub nodes: Arc<Nodes>,
    pub clients: Clients,
    pub older_clients: OlderClients,
    /// See [`Node::set_superseded`].
    pub superseded: RwLock<Option<String>>,
    pub catch_ups: crate::copy::CatchUps,
    pub generations: Arc<Generations>,
    /// Copies of states, from and to this node.
    pub copies: Arc<Copies>,
    pub copy_transport: CopyTransport,
    /// Locked while a replica is started or removed.
    pub hosting: Mutex<Hosting>,
    /// Session leases, used by the replicas that are primaries.
    pub leases: Arc<Mutex<Leases>>,
    /// The sessions' owners, for the status.
    pub labels: SessionLabels,
    pub traffic: Mutex<crate::status::TrafficStatus>,
    /// The number of reads that clients have reported, by group number.
    pub group_reads: Mutex<std::collections::BTreeMap<u16, u64>>,
    pub writers: Mutex<crate::writers::WriterHistory>,
    pub wal: Arc<Wal>,
    pub state: StateDb,
    pub clock: Clock,
    listen: SocketAddr,
    pub stop_signal: StopSignal,
    /// The collector's latest status.
    pub collector: Mutex<Option<CollectorStatus>>,
    observations: Mutex<Observations>,
    pub(crate) probe_requests: Mutex<ProbeRequests>,
    scrubs: Mutex<Vec<ScrubStatus>>,
    swept: Mutex<Vec<SweptBucket>>,
    compactor: Mutex<CompactorStatus>,
    backup: Mutex<BackupStatus>,
    /// The request of the last finished purge. Locked during one.
    purged: Mutex<Vec<(GroupId, LogIndex)>>,
    pub mirrors: Arc<Mirrors>,
    /// The nodes whose own certificates have an operator's rights.
    pub planning_nodes: RwLock<BTreeSet<String>>,
    pub access: Arc<AccessControl>,
    pub audit: Arc<Audit>,
    /// See [`Node::delegate`].
    pub delegates: Mutex<Vec<(ChannelKind, Sender<Incoming>)>>,
    /// Held as long as the node works on its data.
    pub folder: DataFolder,
}

impl Node {
    /// Recovers what is on disk, starts the replicas and listens. Runs on threads of its own, so it may be called from
    /// anywhere. Returns once clients can connect.
    pub fn start(config: NodeConfig) -> Result<Node> {
        Node::start_at(config, SystemTime::now())
    }

    /// As [`Node::start`], with the caller's reading of the wall clock.
    pub fn start_at(config: NodeConfig, wall: SystemTime) -> Result<Node> {
        let begun = Instant::now();
        config.check()?;
        let me = config.node()?.clone();
        let audit = Arc::new(Audit::open(config.audit.clone())?);
        let folder = DataFolder::open(&config.data_dir, &recovery::stamp(&config), config.first_start)?;
        let stop_signal = StopSignal::default();
        let wal = {
            let stop_signal = stop_signal.clone();
            Arc::new(recovery::open_log(
                &folder,
                &config,
                Box::new(move |error| stop_signal.fail(error.into())),
            )?)
        };
        let identities = {
            let stop_signal = stop_signal.clone();
            Arc::new(Identities::open(&config, folder.incarnation(), &wal, move |error| {
                stop_signal.fail(error.into())
            })?)
        };

        let hosting = Hosting::open(folder.hosting(), folder.incarnation())?;
        let mut hosted = hosting.groups(&config, folder.incarnation());
        hosted.retain(|id, _| config.groups.iter().any(|group| group.id == *id));
        let state = recovery::open_state(&folder, &config, &hosted, hosting.gone(), &wal)?;
        let members = Members::open(folder.directory(), &config.groups)?;

        let runtime = net::runtime("net").map_err(|source| Error::Thread {
            what: "the network thread",
            source,
        })?;
        let handle = runtime.handle().clone();
        let runtime = NetRuntime(Some(runtime));
        let start = |count| {
            Builder::new_multi_thread()
                .worker_threads(count)
                .thread_name("clients")
                .enable_all()
                .build()
        };
        let client_runtime = Some(config.limits.client_threads)
            .filter(|count| *count > 0)
            .map(start)
            .transpose();
        let client_runtime = NetRuntime(client_runtime.map_err(|source| Error::Thread {
            what: "the clients' threads",
            source,
        })?);
        // Clients beyond the first few are served on the clients' runtime.
        let overflow = client_runtime
            .0
            .as_ref()
            .map(|other| (CLIENTS_ON_NETWORK_THREAD, other.handle().clone()));
        let endpoint = {
            let _inside = handle.enter();
            Endpoint::bind(net::EndpointConfig {
                overflow,
                ..endpoint_config(&config, &me)?
            })?
        };
        // Registers this process with the other nodes, which refuse a clone of a disk. Channels that arrive meanwhile
        // are `waiting`, and are served below. This blocks on another thread, since the caller may be a task.
        let seek = || handle.block_on(admission::seek(&identities, &endpoint, &config.nodes));
        let sought = std::thread::scope(|scope| scope.spawn(seek).join());
        let waiting = sought.unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;

        let copy_transport = CopyTransport {
            copies: Arc::default(),
            nodes: Arc::new(Nodes::new(vec![me.clone()])),
            endpoint: endpoint.clone(),
            runtime: handle,
        };
        if folder.incarnation() != Incarnation::GENESIS {
            let incarnation = folder.incarnation();
            tracing::info!(
                %incarnation,
                "this disk is newer than the cluster; its replicas count once their groups add them"
            );
        }
        let groups = config.groups.clone();
        // Opening the data may have taken long, and the wait for other nodes' clocks begins only now.
        let clock = Clock::start_at(wall + begun.elapsed());
        let shared = Arc::new(NodeContext {
            router: Arc::new(Router::new(config.number, members, clock, Some(identities.clone()))),
            identities,
            nodes: copy_transport.nodes.clone(),
            clients: Clients::new(config.limits.clients_max),
            older_clients: OlderClients::default(),
            superseded: RwLock::new(config.superseded.clone()),
            catch_ups: Default::default(),
            config,
            name: me.name,
            replicas: Replicas::default(),
            generations: Arc::default(),
            groups: RwLock::new(groups),
            copies: copy_transport.copies.clone(),
            copy_transport,
            hosting: Mutex::new(hosting),
            leases: Arc::new(Mutex::new(Leases::default())),
            labels: SessionLabels::default(),
            traffic: Mutex::default(),
            group_reads: Mutex::default(),
            writers: Mutex::default(),
            wal,
            state,
            clock,
            listen: endpoint.local_addr(),
            stop_signal,
            collector: Mutex::default(),
            purged: Mutex::default(),
            observations: Mutex::default(),
            probe_requests: Mutex::default(),
            scrubs: Mutex::default(),
            swept: Mutex::default(),
            compactor: Mutex::default(),
            backup: Mutex::default(),
            mirrors: Arc::default(),
            planning_nodes: RwLock::default(),
            access: Arc::new(AccessControl::new(clock)),
            audit,
            delegates: Mutex::default(),
            folder,
        });

        let mut node = Node {
            shared,
            threads: Vec::new(),
            collector: None,
            runtime,
            client_runtime,
            endpoint,
        };
        node.learn_nodes(node.shared.config.nodes.clone());
        node.start_replicas(&hosted)?;
        if let Some(runtime) = &node.runtime.0 {
            runtime.spawn(accept::accept(node.endpoint.clone(), waiting, node.shared.clone()));
        }
        tracing::info!(
            node = %node.shared.config.number, name = node.shared.name, listen = %node.shared.listen,
            "node started"
        );
        Ok(node)
    }

    /// The node's status. Asks every replica's thread, so it takes a moment on a busy node.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        self.shared.status()
    }

    /// As [`Node::status`], for another thread. It gives `None` after the node's end.
    pub fn reporter(&self) -> impl Fn() -> Option<NodeStatus> + Send + Sync + use<> {
        let shared = Arc::downgrade(&self.shared);
        move || Some(shared.upgrade()?.status())
    }

    /// The failure that stopped the node, if any, such as a failed log or a damaged state. The process should then
    /// exit.
    #[must_use]
    pub fn failure(&self) -> Option<NodeFailure> {
        self.shared.stop_signal.failure()
    }

    /// Updates the set of groups. Starts this node's replicas of new groups, and removes all local data of `deleted`
    /// groups before returning.
    pub fn learn_groups(&self, groups: Vec<GroupInfo>, deleted: &[GroupId]) -> Result<()> {
        self.shared.learn_groups(groups, deleted)
    }

    /// Records what the node's services have seen, for its status.
    pub fn observe(&self, note: impl FnOnce(&mut Observations)) {
        note(&mut self.shared.observations.lock());
    }

    /// The probes of the buckets that clients have asked for.
    pub fn probe_requests(&self) -> ProbeRequests {
        *self.shared.probe_requests.lock()
    }

    /// Records the scrubs that this node runs, for its status.
    pub fn note_scrubs(&self, scrubs: Vec<ScrubStatus>) {
        *self.shared.scrubs.lock() = scrubs;
    }

    /// Records the regions that a failover has given up.
    pub fn note_lost_regions(&self, regions: Vec<String>) {
        self.shared.nodes.set_lost_regions(regions);
    }

    /// Records what this node's sweep has found, for its status.
    pub fn note_swept(&self, buckets: Vec<SweptBucket>) {
        *self.shared.swept.lock() = buckets;
    }

    /// Records the work of this node's compactor, for its status.
    pub fn note_compactor(&self, status: CompactorStatus) {
        *self.shared.compactor.lock() = status;
    }

    /// Records the state of this node's backups, for its status. While they are on, its replicas keep their recent log.
    pub fn note_backup(&self, status: BackupStatus) {
        *self.shared.backup.lock() = status;
    }

    /// The handle through which the node's process passes in the access document (the tenants and their rights) and the
    /// service that derives keys.
    #[must_use]
    pub fn access_control(&self) -> Arc<AccessControl> {
        self.shared.access.clone()
    }

    /// Leaves one kind of channel to another part of the process, for all peers but tenants.
    pub fn delegate(&self, kind: ChannelKind, service: Sender<Incoming>) {
        self.shared.delegates.lock().push((kind, service));
    }

    /// Names the certificates of read-only mirrors, each with its region's number.
    pub fn set_read_only(&self, certificates: BTreeMap<net::PeerName, u16>) {
        self.shared.mirrors.set_read_only(certificates);
    }

    /// Names the nodes that may run the planner with their own certificates, and so get an operator's rights.
    pub fn set_planning_nodes(&self, names: BTreeSet<String>) {
        *self.shared.planning_nodes.write() = names;
    }

    /// Tells whether a mount without a session has lately reported a file as open.
    pub fn open_files(&self) -> impl Fn(InodeId) -> bool + Send + Sync + use<> {
        let mirrors = self.shared.mirrors.clone();
        move |ino| mirrors.is_open(ino)
    }

    /// Switches to a new certificate and its trust settings; see [`Endpoint::renew`].
    pub fn renew(&self, identity: &Identity) -> Result<()> {
        Ok(self.endpoint.renew(identity)?)
    }

    /// Starts an empty replica, unless one is running, for a group that lists this node although its data is lost.
    pub fn host(&self, group: GroupId) -> std::result::Result<Incarnation, Refusal> {
        self.shared.host(group)
    }

    /// Stops and deletes a replica that exists only because of the configuration and is not among `members`.
    pub fn unhost_unwanted(&self, group: GroupId, members: Membership) -> std::result::Result<(), Refusal> {
        self.shared.unhost_unwanted(group, members)
    }

    /// Starts collecting the blobs of groups whose primary is on this node.
    pub fn collect(&mut self, deleter: Arc<dyn BlobDeleter>, times: CollectorTimes) -> Result<()> {
        let collector = Collector::new(self.shared.clone(), deleter, times);
        self.spawn("collector".into(), move || collector.run())?;
        self.collector = self.threads.pop();
        Ok(())
    }

    /// Refuses all updates with this reason, because a restore or a failover has continued the cluster without this
    /// node. With `None`, updates are accepted again.
    pub fn set_superseded(&self, reason: Option<String>) {
        self.shared.superseded.write().clone_from(&reason);
        self.observe(|seen| seen.superseded = reason);
    }

    /// Tells each replica the number of its group's latest force: see [`multicast::Core::hear_force`]. The buckets may
    /// show that long before a peer deposes an old primary.
    pub fn hear_forces(&self, forces: &BTreeMap<GroupId, u64>) {
        for (group, number) in forces {
            if let Some(replica) = self.shared.replicas.get(*group) {
                replica.mailbox.push(Input::Forced(*number));
            }
        }
    }

    /// The groups that this node has a replica of.
    #[must_use]
    pub fn groups(&self) -> Vec<GroupId> {
        self.shared.replicas.all().iter().map(|group| group.id).collect()
    }

    /// For each hosted group: the copies of blobs that other regions still lack, and whether this node is its primary.
    #[must_use]
    pub fn copies(&self) -> Vec<(GroupId, metadata::wire::copies::CopyStatus, bool)> {
        let own = Some(self.shared.config.number);
        let groups = self.shared.replicas.all().into_iter();
        groups
            .filter(|group| group.has_served_level())
            .filter_map(|group| Some((group.id, group.view.copies()?, group.view.primary() == own)))
            .collect()
    }

    /// The states of the groups of which this node is the primary, once they have a level that services know.
    #[must_use]
    pub fn led_groups(&self) -> Vec<LedGroup> {
        let own = Some(self.shared.config.number);
        let led = |group: Arc<ReplicaHandle>| {
            let header = group.view.header();
            let (replica, wal) = (Arc::downgrade(&group), Arc::downgrade(&self.shared.wal));
            (header.primary == own && !header.is_quarantined && group.has_served_level()).then_some(LedGroup {
                id: group.id,
                level: header.level,
                replica,
                wal,
            })
        };
        self.shared.replicas.all().into_iter().filter_map(led).collect()
    }

    /// Stops the node gracefully, within about two seconds. Acknowledged updates are durable either way.
    pub fn shutdown(mut self) {
        self.stop(true);
    }

    /// Opens all replicas before it runs any.
    fn start_replicas(&mut self, hosted: &BTreeMap<GroupId, Incarnation>) -> Result<()> {
        let mut opened = Vec::new();
        for (id, &incarnation) in hosted {
            let info = self.shared.group(*id);
            opened.extend(info.map(|info| self.shared.open(&info, incarnation)).transpose()?);
        }
        for (group, _) in &opened {
            self.shared.router.require_level(group.view.level());
            self.shared.router.open(group.id, group.mailbox.clone());
        }
        for (group, driver) in opened {
            self.shared.run(group, driver)?;
        }
        let shared = self.shared.clone();
        self.spawn("keeper".into(), move || shared.run_housekeeping())
    }

    fn spawn(&mut self, name: String, run: impl FnOnce() + Send + 'static) -> Result<()> {
        let thread = std::thread::Builder::new().name(name).spawn(run);
        self.threads.push(thread.map_err(|source| Error::Thread {
            what: "a thread",
            source,
        })?);
        Ok(())
    }

    /// Stops all threads. With `orderly`, the node first hands over its leadership, and at the end closes its
    /// connections and flushes. Without, it leaves its data as a crash would.
    fn stop(&mut self, orderly: bool) {
        let Some(runtime) = self.runtime.0.take() else { return };
        if orderly {
            self.hand_over();
        }
        self.shared.stop_signal.stop();
        if !orderly {
            self.shared.wal.abandon();
        }
        // No replica starts after this point.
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
            self.shared.identities.save_witness();
            self.shared.audit.sync();
            self.shared.flush_before(Instant::now() + FLUSH_TIMEOUT);
        }
        self.shared.state.stop_background_work();
        // Wait for the tasks, which hold the data directory; on another thread, since the caller may be a task.
        let runtimes = self.client_runtime.0.take().into_iter().chain([runtime]);
        let end = std::thread::spawn(move || runtimes.for_each(|one| one.shutdown_timeout(Duration::from_millis(500))));
        let _ = end.join();
    }

    /// Hands leadership to other voters, so that clients need not wait for an election.
    fn hand_over(&self) {
        let hand_over = |group: &Arc<ReplicaHandle>| {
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

    /// Closes all connections, so that peers and clients need not wait for a timeout.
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

impl NodeContext {
    /// Waits up to `timeout`; true if the node is stopping.
    pub(crate) fn wait_for_stop(&self, timeout: Duration) -> bool {
        self.stop_signal.wait(timeout)
    }

    /// Flushes all states on another thread, and waits for that thread until `deadline` at most.
    fn flush_before(&self, deadline: Instant) {
        let (done, wait) = mpsc::channel();
        let groups: Vec<_> = self
            .replicas
            .all()
            .iter()
            .map(|group| (group.state.clone(), group.view.header().applied))
            .collect();
        let flush = move || {
            for (state, applied) in groups {
                if let Err(error) = state.flush(applied) {
                    tracing::warn!(%error, "state not flushed at shutdown; the next start replays the log");
                }
            }
            let _ = done.send(());
        };
        if std::thread::Builder::new().name("flush".into()).spawn(flush).is_ok() {
            let _ = wait.recv_timeout(deadline.saturating_duration_since(Instant::now()));
        }
    }
}

pub(crate) fn lease_ms(config: &NodeConfig) -> u64 {
    u64::try_from(config.timeouts.session_lease.as_millis()).unwrap_or(u64::MAX)
}
