//! The connection to one shared cache: a cache node, or a *peer*, which is a mount that shares its disk cache.
//!
//! A cache that is down must not delay every read. After one failure, requests to it fail at once, and it is dialled
//! again in the background.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use cluster::config::topology::CacheEntry;
use datastore::progress::{self, Meter, Progress};
use net::{Connection, Endpoint, FrameReceiver, PeerName, codec};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::cache_protocol::{CACHE_CHANNEL, Peer, REPLY_BYTES_MAX, Reply, Request, TenantRequest, VERSION};
use crate::tenancy::Tenancy;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// A cache that is down is dialled again at this interval.
const REDIAL_PAUSE: Duration = Duration::from_secs(1);
/// A slow peer answers a redial at once, and would delay further reads. So it is left alone for this long.
const BYPASS_PAUSE: Duration = Duration::from_secs(60);
/// Most concurrent requests to one cache; fewer than the channels that a connection may have.
pub(super) const REQUESTS_MAX: usize = 12;

enum Target {
    /// A cache node, and the tenant for which this process asks it, if any.
    Node(CacheEntry, Option<Arc<Tenancy>>),
    Peer(Peer),
}

/// One shared cache, with the connection to it.
pub struct Member {
    target: Target,
    endpoint: Endpoint,
    /// Locked while the cache is dialled, so that concurrent requests share one connection.
    connection: tokio::sync::Mutex<Option<Connection>>,
    /// While the cache is down: the time of the last attempt, and why it failed.
    down: Mutex<Option<(Instant, String)>>,
    /// When a peer was last found slow.
    slow_at: Mutex<Option<Instant>>,
    /// A request has begun since the last call of [`Member::disconnect_if_idle`].
    is_used: AtomicBool,
    /// Limits the concurrent requests to `REQUESTS_MAX`.
    turns: Semaphore,
    /// The progress of the running requests. While their bytes move, the timeouts of the waiting ones are postponed.
    progress: Progress,
}

impl Member {
    /// A cache node.
    pub fn new(entry: &CacheEntry, endpoint: &Endpoint, tenancy: Option<Arc<Tenancy>>) -> Arc<Member> {
        Member::with_target(Target::Node(entry.clone(), tenancy), endpoint)
    }

    /// A peer.
    pub fn of_peer(peer: &Peer, endpoint: &Endpoint) -> Arc<Member> {
        Member::with_target(Target::Peer(peer.clone()), endpoint)
    }

    fn with_target(target: Target, endpoint: &Endpoint) -> Arc<Member> {
        Arc::new(Member {
            target,
            endpoint: endpoint.clone(),
            connection: tokio::sync::Mutex::default(),
            down: Mutex::default(),
            slow_at: Mutex::default(),
            is_used: AtomicBool::new(false),
            turns: Semaphore::new(REQUESTS_MAX),
            progress: Progress::default(),
        })
    }

    /// The name in the cache's certificate.
    pub(super) fn name(&self) -> &str {
        match &self.target {
            Target::Node(entry, _) => &entry.name,
            Target::Peer(peer) => &peer.client,
        }
    }

    /// Fails if the cache is down, at once if that is known.
    pub async fn ask(self: &Arc<Self>, request: Request) -> Result<Reply, String> {
        self.send(request, None).await
    }

    /// As [`Member::ask`], with the blob of a [`Request::Put`] or [`Request::Copy`].
    pub async fn send(self: &Arc<Self>, request: Request, body: Option<Bytes>) -> Result<Reply, String> {
        let _turn = self.progress.follow(self.turns.acquire()).await;
        self.check_available()?;
        self.progress.record(self.exchange(request, body)).await
    }

    /// Fails with the reason if the cache is known to be down or slow. Starts a redial if one is due.
    pub(super) fn check_available(self: &Arc<Self>) -> Result<(), String> {
        if self.is_bypassed() {
            return Err("it is slow".into());
        }

        let Some((tried, why)) = &mut *self.down.lock() else {
            return Ok(());
        };
        if tried.elapsed() >= REDIAL_PAUSE {
            *tried = Instant::now();
            let member = self.clone();
            tokio::spawn(async move { member.exchange(Request::Status, None).await });
        }
        Err(why.clone())
    }

    fn is_bypassed(&self) -> bool {
        self.slow_at.lock().is_some_and(|at| at.elapsed() < BYPASS_PAUSE)
    }

    /// Makes the running requests to a slow peer fail, and new ones for `BYPASS_PAUSE`.
    pub(super) fn bypass(&self) {
        let before = self.slow_at.lock().replace(Instant::now());
        if let Target::Peer(Peer { client, offer }) = &self.target
            && before.is_none_or(|at| at.elapsed() >= BYPASS_PAUSE)
        {
            let address = offer.address;
            tracing::warn!(client, %address, "bypassing a slow mount that shares its cache; check its load and network");
        }
        self.disconnect();
    }

    /// Closes the connection, so that the requests on it fail at once.
    pub(super) fn disconnect(&self) {
        if let Some(connection) = self.connection.try_lock().ok().and_then(|mut kept| kept.take()) {
            connection.close("no longer needed");
        }
    }

    /// Closes the connection unless it has been used since the last call.
    pub(super) fn disconnect_if_idle(&self) {
        if !self.is_used.swap(false, Ordering::Relaxed) && self.turns.available_permits() == REQUESTS_MAX {
            self.disconnect();
        }
    }

    /// Sends one request on a new channel, and records from the result whether the cache is up or down.
    async fn exchange(&self, request: Request, body: Option<Bytes>) -> Result<Reply, String> {
        self.is_used.store(true, Ordering::Relaxed);
        let reply = self.call(request, body).await.map_err(|error| error.to_string());

        // `bypass` has closed the connection on purpose, so a failure does not show that the cache is down.
        if self.is_bypassed() {
            return reply;
        }

        let down = reply.as_ref().err().map(|why| (Instant::now(), why.clone()));
        let was_down = std::mem::replace(&mut *self.down.lock(), down).is_some();
        match (&reply, was_down, &self.target) {
            (Err(why), false, Target::Node(CacheEntry { name, .. }, _)) => {
                tracing::warn!(
                    cache = name,
                    why,
                    "skipping an unreachable cache node; see `globalfs cache list`"
                );
            }
            (Err(why), false, Target::Peer(Peer { client, offer })) => tracing::warn!(
                client,
                address = %offer.address,
                why,
                "skipping a mount that shares its cache; if it still runs, check that UDP passes to its address"
            ),
            (Ok(_), true, _) => tracing::info!(cache = self.name(), "a shared cache is reachable again"),
            _ => {}
        }
        reply
    }

    /// Sends a request and receives its reply.
    async fn call(&self, request: Request, body: Option<Bytes>) -> net::Result<Reply> {
        let connection = self.connect().await?;
        let (sender, mut receiver) = connection.open(CACHE_CHANNEL).await?;
        receiver.limit_frames(REPLY_BYTES_MAX);
        receiver.trust_lengths();
        sender.send(self.encode(request)?).await?;
        match (receive_reply(&mut receiver).await?, body) {
            // The cache has accepted the request, and waits for the blob.
            (Reply::Ready, Some(body)) => {
                sender.send(body).await?;
                receive_reply(&mut receiver).await
            }
            (Reply::BlobFollows, _) => receive_frame(&mut receiver).await.map(Reply::Blob),
            (reply, _) => Ok(reply),
        }
    }

    /// A tenant's request to a cache node also identifies the tenant. It may carry a *voucher*: a node's proof that one
    /// of the tenant's files contains this blob of another subvolume, as the files of clones do.
    fn encode(&self, request: Request) -> net::Result<Bytes> {
        let Target::Node(_, Some(tenancy)) = &self.target else {
            return codec::encode(VERSION, &request);
        };
        let voucher = request.blob().and_then(|blob| tenancy.voucher(blob.id));
        codec::encode(
            VERSION,
            &TenantRequest {
                introduction: tenancy.introduction,
                version: tenancy.version(),
                voucher,
                request,
            },
        )
    }

    async fn connect(&self) -> net::Result<Connection> {
        let dial = async {
            let mut kept = self.connection.lock().await;
            if let Some(connection) = kept.as_ref().filter(|connection| !connection.is_closed()) {
                return Ok(connection.clone());
            }

            let connection = match &self.target {
                Target::Node(entry, _) => self.endpoint.dial(&entry.address, &entry.name).await?,
                Target::Peer(peer) => {
                    self.endpoint
                        .connect_to(peer.offer.address, &PeerName::client(&peer.client))
                        .await?
                }
            };
            Ok(kept.insert(connection).clone())
        };
        tokio::time::timeout(CONNECT_TIMEOUT, dial)
            .await
            .map_err(|_| net::Error::Lost("no answer".into()))?
    }
}

/// Waits for the next reply other than `Moving`, by which the cache reports that its own transfer makes progress. Time
/// in which bytes move does not count against the caller's timeout.
async fn receive_reply(receiver: &mut FrameReceiver) -> net::Result<Reply> {
    loop {
        let since = Instant::now();
        match codec::decode(VERSION, &receive_frame(receiver).await?, REPLY_BYTES_MAX)? {
            Reply::Moving => progress::credit(since),
            reply => return Ok(reply),
        }
    }
}

async fn receive_frame(receiver: &mut FrameReceiver) -> net::Result<Bytes> {
    let mut meter = Meter::default();
    let frame = receiver.recv_counting(|bytes| _ = meter.count(bytes)).await?;
    frame.ok_or_else(|| net::Error::Lost("the cache did not reply".into()))
}
