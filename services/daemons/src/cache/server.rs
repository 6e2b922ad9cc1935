//! A cache node: serves blobs from its disk, and fetches each missing blob only once, however many mounts wait for it.
//!
//! It answers the mounts of its region, the region's other cache nodes, and *tenants*: clients that may use only
//! certain subvolumes. Only tenants write through it, and each of their requests is checked against the *access
//! document*, which has their rights.
//!
//! The node follows the *topology*, the cluster's list of regions, buckets and nodes. It saves that in its directory,
//! so that it can start while the cluster is unreachable.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use cluster::config::live::LiveConfig;
use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, denied};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::process;
use cluster::units::ByteSize;
use datastore::progress::{self, Meter, Progress};
use datastore::{BlobRef, BlobStore, Region, RelayError, workers};
use fs_client::connect::cache_protocol::{CACHE_CHANNEL, REQUEST_BYTES_MAX, Reply, Request, TenantRequest, VERSION};
use fs_client::connect::cache_ring::{Asker, Ring};
use fs_client::connect::renewal::CertificateWatcher;
use fs_client::connect::{self, ClientOptions, topology};
use net::{Endpoint, EndpointConfig, FrameReceiver, FrameSender, Incoming, Role, codec};
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::replies::{CountedStore, PEER_TIMEOUT, deliver, report_progress};
use super::tenants::Tenants;
use crate::access::Follower;
use crate::program::Program;

/// The maximum number of replies in memory. Mounts and other cache nodes each have this many, because a cache node must
/// not queue behind the mounts that wait for it.
const REPLIES_MAX: usize = 64;
/// At its start, a cache node waits this long for the topology before it uses the saved one.
const START_TIMEOUT: Duration = Duration::from_secs(5);
const TOPOLOGY_INTERVAL: Duration = Duration::from_secs(1);

type Relayed<T> = std::result::Result<T, RelayError>;

/// The settings of a cache node.
pub struct Plan<'a> {
    /// The cluster as `cluster.toml` describes it.
    pub file: Cluster,
    /// The cache node's name.
    pub name: &'a str,
    /// The directory for the blobs.
    pub directory: PathBuf,
    /// The maximum size of the directory.
    pub size: ByteSize,
    /// Overrides the address that the topology has.
    pub listen: Option<SocketAddr>,
    /// Also listen for TCP.
    pub accepts_tcp: bool,
}

struct Server {
    store: BlobStore,
    for_mounts: Semaphore,
    for_nodes: Semaphore,
    blobs: CountedStore,
    for_tenants: Semaphore,
    /// The progress of the requests that are being answered. Waiting requests report it as their own.
    progress: Progress,
    tenants: Arc<Tenants>,
}

/// Serves until a signal arrives.
pub fn run(plan: Plan<'_>, program: &Program) -> Result {
    let Plan {
        file,
        name,
        directory,
        size,
        listen,
        accepts_tcp,
    } = plan;
    let folder = directory.as_path();
    // Loads the list of revoked peers from this directory, and saves it there from now on.
    denied::keep_in(&file, folder);
    let identity = file.identity(Role::Node, name)?;
    let tool = ClientOptions::tool(&file, None, file.timeouts.deadline)?;
    let asking = ClientOptions {
        identity: name.into(),
        role: Role::Node,
        label: format!("cache node {name}"),
        emulated: false,
        ..tool
    };
    // A cache is needed most while the rest of the cluster is unreachable, so it must start without an answer.
    let starting = ClientOptions {
        deadline: START_TIMEOUT,
        ..asking.clone()
    };
    let known = topology::fetch_blocking(&file, &starting).unwrap_or_else(|_| Topology::load(folder));
    let cluster = file.clone().with_topology(&known);
    let Some(entry) = cluster.caches.iter().find(|entry| entry.name == name) else {
        let problem = format!("the cluster is unreachable or has no cache node {name:?}: see `globalfs cache list`");
        return Err(Failure::new(ErrorKind::Config, problem));
    };
    let listen = listen
        .map_or_else(|| config::resolve(&entry.address), Ok)
        .or_kind(ErrorKind::Config)?;
    let region = entry.region.clone();
    let cache = Some((folder.to_owned(), Some(size)));
    let memory = ByteSize(cluster.limits.client_memory.0.max(1 << 30));
    let client_options = ClientOptions {
        region: region.clone(),
        cache,
        memory,
        emulated: true,
        ..asking
    };
    process::runtime()?.block_on(async {
        let mut signals = process::signals()?;
        let (dialling, wan) = connect::endpoint(&cluster, &client_options)?;
        let store = connect::store_unchecked(&cluster, &client_options, wan)?;
        // With a threshold of zero clients, the workers' runtime serves every connection.
        let overflow = workers::handle().map(|workers| (0, workers.clone()));
        let endpoint = Endpoint::bind(EndpointConfig {
            overflow,
            ..EndpointConfig::node(listen, identity)
        })
        .or_kind(ErrorKind::Conflict)?;
        if accepts_tcp || cluster.token_roster().is_some() {
            endpoint.listen_tcp().or_kind(ErrorKind::Conflict)?;
        }
        for endpoint in [&endpoint, &dialling] {
            CertificateWatcher::watch(&cluster, Role::Node, name).follow(endpoint.clone())?;
        }
        // The ring ranks the region's cache nodes for each blob. This node asks those above it before a bucket.
        let ring = Ring::new(dialling.clone(), Asker::Node(name.into()));
        store.share_cache(ring.clone());
        let tenants = Arc::<Tenants>::default();
        let latest = Mutex::new(Topology::default());
        let learn = |live: &LiveConfig| {
            latest.lock().clone_from(live.topology());
            ring.follow(&live.cluster(), &region);
            let is_writable = live
                .cluster()
                .region(&region)
                .is_ok_and(|own| own.is_in_use() && !own.is_read_only());
            *tenants.writable.lock() = is_writable.then(|| store.local());
            *tenants.in_use.lock() = live
                .cluster()
                .regions
                .iter()
                .filter(|one| one.is_in_use())
                .map(|one| Region(one.number))
                .collect();
            connect::learn_regions(&live.cluster(), &store);
            if let Err(error) = live.topology().save(folder) {
                tracing::warn!(%error, folder = %folder.display(), "cannot save the topology; check the disk");
            }
        };
        let live = LiveConfig::new(file, known);
        learn(&live);
        let config = connect::client_config(&cluster, &client_options);
        let client = fs_client::Client::connect(config, dialling, None).map_err(connect::client_failure)?;
        let (for_mounts, for_nodes) = (Semaphore::new(REPLIES_MAX), Semaphore::new(REPLIES_MAX));
        let server = Arc::new(Server {
            store: store.clone(),
            for_mounts,
            for_nodes,
            for_tenants: Semaphore::new(2 * REPLIES_MAX),
            progress: Progress::default(),
            tenants: tenants.clone(),
            blobs: CountedStore::new(store.clone()),
        });
        let enforced = tenants.clone();
        // Keeps the access document current. `false`: a cache node writes back no revocation that a failover has lost.
        tokio::spawn(Follower::load(&cluster, folder)?.follow(
            client.clone(),
            false,
            Box::new(move |access| *enforced.access.write() = access),
        ));
        let accept = async {
            while let Some(incoming) = endpoint.accept().await {
                incoming
                    .connection
                    .runtime()
                    .clone()
                    .spawn(server.clone().serve(incoming));
            }
        };
        program.announce(&json!({ "cache": name, "listen": listen, "pid": std::process::id() }));
        let stopped = || {
            Failure::new(
                ErrorKind::Other,
                "the cache node stopped following the topology; please report this bug",
            )
        };
        let ended = tokio::select! {
            () = accept => Err(Failure::new(ErrorKind::Other, "the cache node's socket was closed")),
            () = topology::follow(live, client, TOPOLOGY_INTERVAL, learn) => Err(stopped()),
            () = keep_saved(&latest, folder) => Err(stopped()),
            _ = signals.recv() => Ok(()),
        };
        // Mounts then turn to the next node at once.
        endpoint.close().await;
        ended
    })
}

/// Saves the topology again if the directory loses it: without it the node cannot restart while the cluster is
/// unreachable.
async fn keep_saved(latest: &Mutex<Topology>, folder: &Path) {
    loop {
        tokio::time::sleep(TOPOLOGY_INTERVAL).await;
        let latest = latest.lock();
        if Topology::load(folder).rank() != latest.rank()
            && let Err(error) = latest.save(folder)
        {
            tracing::debug!(%error, folder = %folder.display(), "cannot save the topology again");
        }
    }
}

/// Asks a tenant for the blob that it has announced.
async fn receive_blob(blob: BlobRef, sender: &FrameSender, receiver: &mut FrameReceiver) -> Relayed<Bytes> {
    receiver.allow_frames(blob.len_bytes as usize);
    let receive = async {
        sender.send(codec::encode(VERSION, &Reply::Ready)?).await?;
        let mut meter = Meter::default();
        receiver.recv_counting(|bytes| _ = meter.count(bytes)).await
    };
    match progress::timeout(PEER_TIMEOUT, receive).await {
        Ok(Ok(Some(data))) if blob.matches(&data) => Ok(data),
        _ => Err(RelayError::Unavailable("the blob did not arrive whole".into())),
    }
}

impl Server {
    /// Answers one request. A tenant's request first waits for a `turn`, one of that tenant's own permits. Every
    /// admitted request then waits for a `room`, a permit of its peer's role, which bounds the replies in memory.
    async fn serve(
        self: Arc<Self>,
        Incoming {
            peer,
            kind,
            sender,
            mut receiver,
            connection,
        }: Incoming,
    ) {
        if kind != CACHE_CHANNEL {
            return connection.close("this is a cache node");
        }
        receiver.limit_frames(REQUEST_BYTES_MAX);
        let Ok(Ok(Some(frame))) = timeout(PEER_TIMEOUT, receiver.recv()).await else {
            return;
        };
        let (request, turn) = match peer.role {
            Role::Tenant => match codec::decode::<TenantRequest>(VERSION, &frame, REQUEST_BYTES_MAX) {
                Ok(asked) => {
                    let turn = self.progress.follow(self.tenants.admit(&peer.name, &asked));
                    let turn = report_progress(&sender, turn).await;
                    (Ok(asked.request), turn)
                }
                Err(error) => (Err(error), Ok(None)),
            },
            Role::Joiner => return connection.close("this is a cache node"),
            Role::Node | Role::Client => (codec::decode(VERSION, &frame, REQUEST_BYTES_MAX), Ok(None)),
        };
        let Ok(request) = request else {
            return connection.close("malformed request");
        };
        let rooms = match peer.role {
            Role::Node => &self.for_nodes,
            Role::Client => &self.for_mounts,
            Role::Tenant | Role::Joiner => &self.for_tenants,
        };
        let room = self.progress.follow(rooms.acquire());
        let _room = if turn.is_ok() {
            Some(report_progress(&sender, room).await)
        } else {
            None
        };
        let answer = async {
            match (&turn, request, peer.role) {
                (Err(refusal), ..) => Reply::Refused(refusal.clone()),
                (_, Request::Put(blob), Role::Tenant) => self
                    .put(blob, &sender, &mut receiver)
                    .await
                    .unwrap_or_else(Reply::Refused),
                (_, Request::Copy { blob, target, is_sent }, Role::Tenant) => self
                    .copy(blob, target, is_sent.then_some(&sender), &mut receiver)
                    .await
                    .unwrap_or_else(Reply::Refused),
                (_, request, Role::Tenant) => self
                    .answer(request)
                    .await
                    .unwrap_or_else(|error| Reply::Refused(error.into())),
                (_, request, _) => self
                    .answer(request)
                    .await
                    .unwrap_or_else(|error| Reply::Failed(error.to_string())),
            }
        };
        let reply = report_progress(&sender, self.progress.record(answer)).await;
        deliver(reply, &connection, &sender, &mut receiver).await;
    }

    /// Never replaces an object, and succeeds again for the same bytes.
    async fn put(&self, blob: BlobRef, sender: &FrameSender, receiver: &mut FrameReceiver) -> Relayed<Reply> {
        self.store
            .put(blob.id, receive_blob(blob, sender, receiver).await?)
            .await?;
        Ok(Reply::Stored)
    }

    /// As [`Server::put`], into another region's bucket. With a `sender`, the tenant sends the blob.
    async fn copy(
        &self,
        blob: BlobRef,
        target: Region,
        sender: Option<&FrameSender>,
        receiver: &mut FrameReceiver,
    ) -> Relayed<Reply> {
        if !self.tenants.in_use.lock().contains(&target) {
            return Err(RelayError::Unavailable(format!(
                "{target} is unknown, lost or being removed"
            )));
        }
        let data = match sender {
            Some(sender) => Some(receive_blob(blob.clone(), sender, receiver).await?),
            None => None,
        };
        tokio::select! {
            put = self.store.put_copy(&blob, data, target) => Ok(put.map(|()| Reply::Stored)?),
            // Other regions were faster. A put to one that is down would keep the tenant's turn until the deadline.
            _ = receiver.recv() => Err(RelayError::Unavailable("the tenant has withdrawn the request".into())),
        }
    }

    async fn answer(&self, request: Request) -> datastore::Result<Reply> {
        Ok(match request {
            Request::Get(blob) => {
                let is_hit = self.blobs.has(&blob);
                self.blobs
                    .count(is_hit, self.store.get(&blob, 0..blob.len_bytes).await.map(Reply::Blob))?
            }
            Request::GetBlocks { blob, start, end } => self.blobs.get_blocks(&blob, start..end).await?,
            Request::Warm(blob, action) => self
                .store
                .warm_here(&blob, action)
                .await
                .map_or_else(Reply::Failed, Reply::Warmed),
            Request::Status => Reply::Status(self.blobs.usage()),
            Request::GetCached(_) => Reply::Failed("only mounts answer from their caches alone".into()),
            Request::AccessVersion => Reply::AccessVersion(self.tenants.access.read().version),
            Request::Put(_) | Request::Copy { .. } => Reply::Failed("only tenants write through cache nodes".into()),
        })
    }
}
