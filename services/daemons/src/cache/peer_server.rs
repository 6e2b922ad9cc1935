//! Answers the requests of other mounts from a mount's cache.
//!
//! Replies have a memory budget of their own. Mounts that load one file ask for the same blobs at about the same time,
//! so concurrent requests for a blob share one read of it, which counts once against the budget.
//!
//! The mounts of a region that share their disk caches are *peers*. They are ranked for each blob, and the best one
//! fetches it for all. So a request that misses this cache is passed on to a better peer, if there is one.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use cluster::config::Cluster;
use datastore::progress::{self, Progress};
use datastore::{BLOB_LEN_BYTES_MAX, BlobRef, BlobStore, Warm};
use fs_client::connect::cache_peers::Peers;
use fs_client::connect::cache_protocol::{CACHE_CHANNEL, REQUEST_BYTES_MAX, Reply, Request, VERSION};
use net::{Incoming, PeerName, Role, codec};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

use super::peer_lists::may_share;
use super::replies::{CountedStore, PEER_TIMEOUT, deliver, report_progress};

/// The limit for a request that this mount passes on to another, whatever its progress. Only such requests can make
/// mounts wait for each other's budgets, and their reports of progress could then keep each other alive.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(10);

/// A blob in memory, which all present requests for it share.
type Loaded = OnceCell<Result<(Bytes, OwnedSemaphorePermit), String>>;

/// What keeps a reply's bytes within the budget until it is delivered.
enum Held {
    Nothing,
    Blob { _shared: Arc<Loaded> },
    Bytes { _permit: OwnedSemaphorePermit },
}

struct Answer {
    reply: Reply,
    _held: Held,
}

impl Answer {
    fn holding(reply: Reply, held: Held) -> Answer {
        Answer { reply, _held: held }
    }
}

impl From<Reply> for Answer {
    fn from(reply: Reply) -> Answer {
        Answer::holding(reply, Held::Nothing)
    }
}

pub struct PeerServer {
    store: BlobStore,
    counted: CountedStore,
    peers: Arc<Peers>,
    cluster: watch::Receiver<Cluster>,
    /// One permit stands for one byte of replies.
    budget: Arc<Semaphore>,
    loaded: Mutex<HashMap<BlobRef, Weak<Loaded>>>,
    /// The progress of the fetches and deliveries that hold the budget. Waiting requests report it as their own.
    progress: Progress,
}

impl PeerServer {
    /// `memory` is the budget in bytes. It is raised to one blob of the largest size, and limited to 2 GiB.
    pub fn new(store: BlobStore, peers: Arc<Peers>, cluster: watch::Receiver<Cluster>, memory: usize) -> PeerServer {
        PeerServer {
            counted: CountedStore::new(store.clone()),
            store,
            peers,
            cluster,
            budget: Arc::new(Semaphore::new(memory.clamp(BLOB_LEN_BYTES_MAX as usize, 2 << 30))),
            loaded: Mutex::default(),
            progress: Progress::default(),
        }
    }

    /// Answers one request.
    pub async fn serve(
        self: Arc<Self>,
        Incoming {
            peer,
            kind,
            sender,
            mut receiver,
            connection,
        }: Incoming,
    ) {
        if kind != CACHE_CHANNEL || !matches!(peer.role, Role::Client | Role::Node) {
            return connection.close("this is a mount, which serves only other mounts");
        }
        receiver.limit_frames(REQUEST_BYTES_MAX);
        let Ok(Ok(Some(frame))) = timeout(PEER_TIMEOUT, receiver.recv()).await else {
            return;
        };
        let Ok(request) = codec::decode(VERSION, &frame, REQUEST_BYTES_MAX) else {
            return connection.close("malformed request");
        };

        let answer = report_progress(&sender, self.progress.follow(self.answer(&peer, request))).await;
        let Answer { reply, _held } = answer.unwrap_or_else(|why| Reply::Failed(why).into());

        let began = Instant::now();
        deliver(reply, &connection, &sender, &mut receiver).await;
        // The delivery has freed budget, so its duration counts as progress for the requests that wait for that.
        self.progress.record(async { progress::credit(began) }).await;
    }

    async fn answer(&self, peer: &PeerName, request: Request) -> Result<Answer, String> {
        // Even a read needs the right to put data into this cache: a request for a slice (a range of an imported
        // object) names the object whose bytes then enter the cache.
        let is_allowed = may_share(&self.cluster.borrow(), peer, self.store.local());
        match request {
            Request::Status => Ok(Reply::Status(self.counted.usage()).into()),
            Request::Warm(blob, Warm::Check) if is_allowed => Ok(Reply::Warmed(self.counted.has(&blob)).into()),
            Request::Get(blob) if is_allowed => self.get(blob).await,
            Request::GetCached(blob) if is_allowed => self.get_cached(blob).await,
            Request::GetBlocks { blob, start, end } if is_allowed => self.get_blocks(&blob, start..end).await,
            _ => Err("a mount answers only reads by the mounts of its region".into()),
        }
    }

    async fn get(&self, blob: BlobRef) -> Result<Answer, String> {
        let is_hit = self.counted.has(&blob);
        let shared = self.slot_of(&blob);
        let load = self.within_budget(&blob, blob.len_bytes, self.store.get(&blob, 0..blob.len_bytes));
        let loaded = shared.get_or_init(|| load).await;

        let reply = loaded
            .as_ref()
            .map(|(data, _)| Reply::Blob(data.clone()))
            .map_err(String::clone);
        Ok(Answer::holding(
            self.counted.count(is_hit, reply)?,
            Held::Blob { _shared: shared },
        ))
    }

    /// Shares no read with other requests, because one of those may be waiting for the very mount that asks.
    async fn get_cached(&self, blob: BlobRef) -> Result<Answer, String> {
        let cache = self.store.cache().ok_or("this mount has no disk cache")?.clone();
        let wanted = blob.clone();
        let read = async { Ok(tokio::task::spawn_blocking(move || cache.read(&wanted, 0..wanted.len_bytes)).await) };
        let (data, permit) = self.within_budget(&blob, blob.len_bytes, read).await?;
        let data = data.ok().flatten().ok_or("this mount no longer has the blob")?;
        let reply = self.counted.count(true, Ok::<_, String>(Reply::Blob(data)))?;
        Ok(Answer::holding(reply, Held::Bytes { _permit: permit }))
    }

    async fn get_blocks(&self, blob: &BlobRef, blocks: Range<u32>) -> Result<Answer, String> {
        // `blocks` is a range of bytes. They count twice, because encoding the reply copies them.
        let bytes = blocks.end.saturating_sub(blocks.start).saturating_mul(2);
        let (reply, permit) = self
            .within_budget(blob, bytes, self.counted.get_blocks(blob, blocks))
            .await?;
        Ok(Answer::holding(reply, Held::Bytes { _permit: permit }))
    }

    /// The place in which the present requests for a blob share it.
    fn slot_of(&self, blob: &BlobRef) -> Arc<Loaded> {
        let mut loaded = self.loaded.lock();
        if let Some(slot) = loaded.get(blob).and_then(Weak::upgrade) {
            return slot;
        }

        let slot = Arc::default();
        loaded.retain(|_, other| other.strong_count() > 0);
        loaded.insert(blob.clone(), Arc::downgrade(&slot));
        slot
    }

    /// Takes `bytes` from the budget, and then awaits a read of the blob.
    async fn within_budget<T>(
        &self,
        blob: &BlobRef,
        bytes: u32,
        read: impl Future<Output = datastore::Result<T>>,
    ) -> Result<(T, OwnedSemaphorePermit), String> {
        let work = async {
            let permit = self
                .budget
                .clone()
                .acquire_many_owned(bytes.min(BLOB_LEN_BYTES_MAX))
                .await;
            let permit = permit.map_err(|error| error.to_string())?;
            let found = self.progress.record(read).await.map_err(|error| error.to_string())?;
            Ok((found, permit))
        };

        if self.peers.would_ask(blob.id) {
            timeout(FORWARD_TIMEOUT, work)
                .await
                .map_err(|_| "the mount that supplies the blob is slow")?
        } else {
            work.await
        }
    }
}
