//! One node: starts and stops a process's replicas, their log and state store, and the server for peers and clients.

pub(crate) mod dialing;
mod housekeeping;
mod report;
mod stop_signal;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use metadata::operate::Refusal;
use multicast::Membership;
use multicast::ids::{GroupId, Incarnation};
use net::{Endpoint, Identity};
use parking_lot::{Mutex, RwLock};
use replica::Leases;
use tokio::runtime::Runtime;

use self::dialing::endpoint_config;
use self::stop_signal::StopSignal;
use crate::clock::Clock;
use crate::collector::{BlobDeleter, Collector, CollectorTimes};
use crate::config::{GroupInfo, NodeConfig};
use crate::copy::Copies;
use crate::error::{Error, Result};
use crate::group::CopyTransport;
use crate::group::mailbox::Input;
use crate::members::Members;
use crate::nodes::Nodes;
use crate::recovery;
use crate::replicas::{ReplicaHandle, Replicas};
use crate::server::accept;
use crate::server::client::Clients;
use crate::server::peers::Router;
use crate::server::session_labels::SessionLabels;
use crate::status::{BucketStatus, CollectorStatus, NodeStatus};
use crate::storage::folder::DataFolder;
use crate::storage::hosting::Hosting;
use crate::storage::state::StateDb;
use crate::storage::wal::Wal;

/// A node that stops waits so long for others to take over what it leads.
const HAND_OVER_TIMEOUT: Duration = Duration::from_millis(300);
/// What the collector asks of others, it may ask in vain by then.
const COLLECTOR_TIMEOUT: Duration = Duration::from_millis(300);
/// What telling peers and clients of a shutdown may take.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(300);
/// What a shutdown may take for flushing; what is not flushed is replayed from the log.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(1200);

/// A running node. Dropping it without [`Node::shutdown`] is a crash as far as its data are concerned.
pub struct Node {
    shared: Arc<NodeContext>,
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
pub(crate) struct NodeContext {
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
    pub copy_transport: CopyTransport,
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
    pub stop_signal: StopSignal,
    /// What the collector has last said of itself.
    pub collector: Mutex<Option<CollectorStatus>>,
    bucket: Mutex<Option<BucketStatus>>,
    /// Held as long as the node works on its data.
    pub folder: DataFolder,
}

impl Node {
    /// Recovers what is on disk, starts the replicas and listens. Runs on threads of its own, so it may be called from
    /// anywhere. Returns once clients can connect.
    pub fn start(config: NodeConfig) -> Result<Node> {
        config.check()?;
        let me = config.node()?.clone();
        let folder = DataFolder::open(&config.data_dir, &recovery::stamp(&config), config.first_start)?;
        let stop_signal = StopSignal::default();
        let wal = {
            let stop_signal = stop_signal.clone();
            Arc::new(recovery::open_log(&folder, &config, Box::new(move |error| stop_signal.fail(&error)))?)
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
        let shared = Arc::new(NodeContext {
            router: Arc::new(Router::new(config.number, members)),
            nodes: copy_transport.nodes.clone(),
            clients: Clients::new(config.limits.clients_max),
            config,
            name: me.name,
            replicas: Replicas::default(),
            groups: RwLock::new(groups),
            copies: copy_transport.copies.clone(),
            copy_transport,
            hosting: Mutex::new(hosting),
            leases: Arc::new(Mutex::new(Leases::default())),
            labels: SessionLabels::default(),
            wal,
            state,
            clock: Clock::start(),
            listen: endpoint.local_addr(),
            stop_signal,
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
        tracing::info!(
            node = %node.shared.config.number, name = node.shared.name, listen = %node.shared.listen,
            "node started"
        );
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
        self.shared.stop_signal.failure()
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
        self.spawn("keeper".into(), move || shared.run_housekeeping())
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
        self.shared.stop_signal.stop();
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

impl NodeContext {
    /// Waits, at most so long; true if the node is to end.
    pub(crate) fn wait_for_stop(&self, timeout: Duration) -> bool {
        self.stop_signal.wait(timeout)
    }

    fn flush_before(&self, deadline: Instant) {
        let (done, wait) = mpsc::channel();
        let groups: Vec<_> =
            self.replicas.all().iter().map(|group| (group.state.clone(), group.view.header().applied)).collect();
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
