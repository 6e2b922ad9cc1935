//! What cache nodes and mounts that share their caches have in common: counting and sending their replies.
//!
//! The *asker* is the client that has sent the request.

use std::ops::Range;
use std::time::Duration;

use datastore::progress::{self, Progress};
use datastore::{BlobRef, BlobStore, Cache};
use fs_client::connect::cache_protocol::{Reply, Usage, VERSION};
use net::{Connection, FrameReceiver, FrameSender, codec};
use parking_lot::Mutex;
use tokio::time::timeout;

/// How long the asker may stall while it sends its request or receives the reply.
pub const PEER_TIMEOUT: Duration = Duration::from_secs(20);

/// A blob store with the counts that `globalfs cache list` shows.
pub struct CountedStore {
    store: BlobStore,
    usage: Mutex<Usage>,
}

impl CountedStore {
    pub fn new(store: BlobStore) -> CountedStore {
        CountedStore {
            store,
            usage: Mutex::default(),
        }
    }

    pub fn usage(&self) -> Usage {
        let status = self.store.cache().map(Cache::status).unwrap_or_default();
        Usage {
            blobs: status.blobs as u64,
            bytes: status.bytes,
            ..*self.usage.lock()
        }
    }

    /// True if a request for the whole blob is a hit.
    pub fn has(&self, blob: &BlobRef) -> bool {
        self.store.cache().is_some_and(|cache| cache.contains(blob))
    }

    pub async fn get_blocks(&self, blob: &BlobRef, blocks: Range<u32>) -> datastore::Result<Reply> {
        let is_hit = self.store.has_cached(blob, blocks.clone());
        let found = self.store.get_blocks(blob, blocks).await;
        self.count(is_hit, found.map(|(table, data)| Reply::Blocks(table, data)))
    }

    /// Counts the answer to a request for data, and passes it on.
    pub fn count<E>(&self, is_hit: bool, answer: Result<Reply, E>) -> Result<Reply, E> {
        let mut usage = self.usage.lock();
        *(if is_hit { &mut usage.hits } else { &mut usage.misses }) += 1;
        if let Ok(Reply::Blob(data) | Reply::Blocks(_, data)) = &answer {
            usage.served_bytes += data.len() as u64;
        }
        answer
    }
}

/// Runs `work`, and sends `Reply::Moving` at intervals while its transfers make progress, so that the asker does not
/// time out.
pub async fn report_progress<T>(sender: &FrameSender, work: impl Future<Output = T>) -> T {
    let progress = Progress::default();
    let mut work = std::pin::pin!(progress.record(work));
    loop {
        let reported = progress.time();
        if let Ok(output) = timeout(progress::INTERVAL, &mut work).await {
            return output;
        }

        if progress.time() > reported
            && let Ok(frame) = codec::encode(VERSION, &Reply::Moving)
        {
            let _ = sender.try_send(frame);
        }
    }
}

/// Sends a reply, and returns when it has left memory. Closes the connection of an asker that stalls.
pub async fn deliver(reply: Reply, connection: &Connection, sender: &FrameSender, receiver: &mut FrameReceiver) {
    let delivered = async {
        match reply {
            // The blob goes in a frame of its own, because encoding it would copy its bytes.
            Reply::Blob(data) => {
                sender.send(codec::encode(VERSION, &Reply::BlobFollows)?).await?;
                sender.send(data).await?;
            }
            reply => sender.send(codec::encode(VERSION, &reply)?).await?,
        }
        // The asker ends the channel when it has the reply.
        receiver.recv().await
    };
    if connection.unless_stalled(PEER_TIMEOUT, delivered).await.is_none() {
        connection.close("timed out sending the reply");
    }
}
