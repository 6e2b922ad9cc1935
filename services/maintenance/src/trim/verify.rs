//! Checks blobs in a bucket without paying for their way out of its region.
//!
//! The rule: a node of the region in which the bucket stands reads them, and returns only its verdicts. The command reads
//! them itself only if that region has no node, or only nodes of the previous release.

use std::collections::BTreeSet;

use cluster::config::{Cluster, Node, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use datastore::BlobStore;
use fs_client::Client;
use fs_client::connect::client_failure;
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::operate::{BlobCheck, Operated, Operation};
use metadata::wire::protocol::Reply;
use metadata::wire::types::{BlobId, BlobRef};
use multicast::Level;
use parking_lot::Mutex;
use partition_replica::status::NodeStatus;

use crate::ownership;

/// The bytes of one request's blobs. A node must read those of several requests before a request times out.
const REQUEST_BYTES_MAX: u64 = 32 << 20;
/// The blobs that are read at once for one request.
const READS_AT_ONCE: usize = 8;

/// Chooses who reads a bucket's blobs.
pub(super) struct Verifiers<'a> {
    client: &'a Client,
    cluster: &'a Cluster,
    store: &'a BlobStore,
    /// The nodes that answered at the start.
    statuses: Vec<NodeStatus>,
    /// The regions whose buckets the command reads itself, as far as it has told the user.
    announced: Mutex<BTreeSet<u16>>,
}

impl<'a> Verifiers<'a> {
    pub(super) async fn find(client: &'a Client, cluster: &'a Cluster, store: &'a BlobStore) -> Verifiers<'a> {
        Verifiers {
            client,
            cluster,
            store,
            statuses: ownership::statuses(client, cluster).await,
            announced: Mutex::default(),
        }
    }

    /// Those of the blobs that are in the region's bucket with the right bytes.
    pub(super) async fn sound_blobs(
        &self,
        region: &Region,
        blobs: &[BlobRef],
        progress: &Progress,
    ) -> Result<Vec<BlobId>> {
        let host = self.cluster.host_of_bucket(region);
        let mut able_nodes = Vec::new();
        let mut has_silent_node = false;
        for node in self.cluster.nodes.iter().filter(|node| node.region == host.name) {
            match self.statuses.iter().find(|status| status.name == node.name) {
                Some(status) if status.newest_level >= Level::NEWEST.0 => able_nodes.push(node),
                Some(_) => {}
                None => has_silent_node = true,
            }
        }

        if able_nodes.is_empty() && !has_silent_node {
            if self.announced.lock().insert(host.number) {
                progress.notice(format!(
                    "{} has no node of this version, so this machine downloads the copies that stay there to check them",
                    host.name
                ));
            }
            return read_blobs(self.store, region, blobs).await;
        }

        let mut sound = Vec::new();
        for request in split_by_bytes(blobs) {
            sound.extend(self.ask_any(&able_nodes, region, request).await?);
        }
        Ok(sound)
    }

    async fn ask_any(&self, nodes: &[&Node], region: &Region, blobs: &[BlobRef]) -> Result<Vec<BlobId>> {
        let mut problem = "no node of its region answers; see `globalfs status`".to_owned();
        // A blob's shard is a hash, so the requests spread over the nodes.
        let first = blobs.first().map_or(0, |blob| usize::from(blob.id.shard()));
        for node in nodes.iter().cycle().skip(first).take(nodes.len()) {
            let check = BlobCheck {
                region: region.number,
                generation: region.history.generation,
                blobs: blobs.iter().map(BlobRef::without_source).collect(),
            };
            let reply = self.client.operate(node.id, Operation::CheckBlobs(check)).await;
            problem = match reply.map_err(client_failure) {
                Ok(Reply::Operated(Operated::SoundBlobs(sound))) => return Ok(sound),
                Ok(Reply::Operated(Operated::Refused(refusal))) => format!("{}: {refusal}", node.name),
                Ok(_) => format!("{} has not checked the blobs; see its log", node.name),
                Err(failure) => failure.message(),
            };
        }
        Err(Failure::new(ErrorKind::Unavailable, problem))
    }
}

/// A node's answer to [`Operation::CheckBlobs`].
pub async fn answer(cluster: &Cluster, check: &BlobCheck) -> Result<Vec<BlobId>> {
    let known = cluster.numbered_region(check.region);
    let Some(region) = known.filter(|region| region.history.generation == check.generation) else {
        let problem = "the region's bucket has just changed: repeat the command";
        return Err(Failure::new(ErrorKind::Conflict, problem));
    };

    let store = ownership::store_of_region(cluster, region)?;
    let bucket = datastore::Region(region.number);
    store.confirm(bucket).await.or_kind(ErrorKind::Unavailable)?;
    read_blobs(&store, region, &check.blobs).await
}

async fn read_blobs(store: &BlobStore, region: &Region, blobs: &[BlobRef]) -> Result<Vec<BlobId>> {
    let bucket = datastore::Region(region.number);
    let reads = Vec::from_iter(blobs.iter().map(|blob| read_blob(store, bucket, blob)));
    let sound: Vec<Option<BlobId>> = stream::iter(reads).buffered(READS_AT_ONCE).try_collect().await?;
    Ok(sound.into_iter().flatten().collect())
}

/// The blob's id, if it is sound.
async fn read_blob(store: &BlobStore, bucket: datastore::Region, blob: &BlobRef) -> Result<Option<BlobId>> {
    match store.verify(blob, bucket).await {
        Ok(true) => Ok(Some(blob.id)),
        Ok(false) => Ok(None),
        Err(error) if error.is_archived() => Ok(None),
        Err(error) => Err(Failure::new(ErrorKind::Unavailable, error)),
    }
}

/// Splits the blobs into runs of at most [`REQUEST_BYTES_MAX`], or of one blob.
fn split_by_bytes(blobs: &[BlobRef]) -> Vec<&[BlobRef]> {
    let mut requests = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    for (at, blob) in blobs.iter().enumerate() {
        bytes += u64::from(blob.len_bytes);
        if bytes > REQUEST_BYTES_MAX && at > start {
            requests.push(&blobs[start..at]);
            start = at;
            bytes = u64::from(blob.len_bytes);
        }
    }
    requests.push(&blobs[start..]);
    requests
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_bounded_and_leave_no_blob_out() {
        let lens_mib = [40, 30, 2, 1, 4];
        let blobs = lens_mib.map(|len| BlobRef::new(BlobId::new(0, 1, len.into()), len << 20, 0));
        assert_eq!(split_by_bytes(&blobs), [&blobs[..1], &blobs[1..3], &blobs[3..]]);
    }
}
