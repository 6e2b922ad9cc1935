//! A region's cache nodes, as seen by a mount or by one of these nodes.
//!
//! Weighted rendezvous hashing ranks the *configured* nodes for each blob. A node that is down is passed over and keeps
//! its rank, so its restart moves nothing. A node asks those ranked above it before a bucket, and keeps nothing that
//! they have, so the region fetches and stores a blob once. The blobs of one file spread over all nodes.
//!
//! A mount that shares its cache asks its [`Peers`] before the cache nodes.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use cluster::config::topology::CacheEntry;
use cluster::config::{self, Cluster};
use datastore::progress::Progress;
use datastore::{BlobId, BlobRef, Region, Relay, RelayError, SharedCache, SharedData, Trial, Warm};
use net::Endpoint;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use xxhash_rust::xxh3::xxh3_64;

use super::cache_member::{Member, REQUESTS_MAX};
use super::cache_peers::Peers;
use super::cache_protocol::{Reply, Request};
use crate::tenancy::Tenancy;

/// Most concurrent copies to one region. While that region is down, they must leave room for other requests.
const COPIES_MAX: usize = REQUESTS_MAX / 2;

const UNEXPECTED: &str = "a cache node sent an unexpected reply";
pub(super) const NO_CACHE_NODE: &str = "this region has no cache node, without which tenants can read and write only \
    very small files; have the cluster's operator run `globalfs cache add`";

/// Who asks.
pub enum Asker {
    /// A mount.
    Mount,
    /// The cache node of this name.
    Node(String),
    /// A tenant's client, which has no other way to blobs.
    Tenant(Arc<Tenancy>),
}

/// The cache nodes of one region.
pub struct Ring {
    endpoint: Endpoint,
    asker: Asker,
    members: RwLock<Vec<(CacheEntry, Arc<Member>)>>,
    /// Empty unless this process is a mount that shares its cache.
    pub(super) peers: Arc<Peers>,
    /// For [`Relay::describe`], and only for a tenant: each region's name, and the region whose bucket it uses.
    regions: RwLock<BTreeMap<Region, (String, Region)>>,
    /// By target region: the semaphore that limits the copies, and the progress of the running ones.
    copies: Mutex<BTreeMap<Region, (Arc<Semaphore>, Progress)>>,
}

impl Ring {
    /// A ring without members.
    pub fn new(endpoint: Endpoint, asker: Asker) -> Arc<Ring> {
        Arc::new(Ring {
            endpoint,
            asker,
            members: RwLock::default(),
            peers: Arc::default(),
            regions: RwLock::default(),
            copies: Mutex::default(),
        })
    }

    /// Adopts a region's present cache nodes.
    pub fn follow(&self, cluster: &Cluster, region: &str) {
        let tenancy = if let Asker::Tenant(tenancy) = &self.asker {
            Some(tenancy)
        } else {
            None
        };
        if tenancy.is_some() {
            let describe = |one: &config::Region| {
                (
                    Region(one.number),
                    (one.name.clone(), Region(cluster.host_of_bucket(one).number)),
                )
            };
            *self.regions.write() = cluster.regions.iter().map(describe).collect();
        }
        let mut members = self.members.write();
        let member = |entry: &CacheEntry| {
            let known = members.iter().find(|(known, _)| known == entry).cloned();
            known.unwrap_or_else(|| (entry.clone(), Member::new(entry, &self.endpoint, tenancy.cloned())))
        };
        *members = cluster
            .caches
            .iter()
            .filter(|entry| entry.region == region)
            .map(member)
            .collect();
    }

    /// The reply of the first node that can serve a tenant now.
    async fn relay(&self, blob: &BlobRef, request: Request, body: Option<Bytes>) -> Result<Reply, RelayError> {
        let mut problem = RelayError::Failed(NO_CACHE_NODE.into());
        for member in self.ranked(blob.id) {
            problem = match member.send(request.clone(), body.clone()).await {
                Ok(Reply::Refused(RelayError::Unavailable(why))) | Err(why) => {
                    RelayError::Unavailable(format!("{}: {why}", member.name()))
                }
                Ok(Reply::Refused(error)) => return Err(error),
                Ok(reply) => return Ok(reply),
            };
        }
        Err(problem)
    }

    /// The nodes in the order in which they are asked for this blob.
    fn ranked(&self, blob: BlobId) -> Vec<Arc<Member>> {
        let mut scored: Vec<_> = self
            .members
            .read()
            .iter()
            .map(|(entry, member)| (score(entry, blob), member.clone()))
            .collect();
        scored.sort_by(|one, other| other.0.total_cmp(&one.0));
        scored.into_iter().map(|(_, member)| member).collect()
    }
}

/// Each node has the highest score for a share of the blobs that is proportional to its weight.
fn score(entry: &CacheEntry, blob: BlobId) -> f64 {
    let hash = xxh3_64(format!("{}/{blob}", entry.name).as_bytes());
    let uniform = ((hash >> 12) as f64 + 0.5) / (1_u64 << 52) as f64;
    f64::from(entry.weight) / -uniform.ln()
}

/// The reply of the first node that is up.
async fn ask_first(members: &[Arc<Member>], request: Request) -> Result<Reply, String> {
    let mut problem = String::new();
    for member in members {
        match member.ask(request.clone()).await {
            Ok(reply) => return Ok(reply),
            Err(why) => problem = format!("no cache node answers; {}: {why}", member.name()),
        }
    }
    Err(problem)
}

fn data_of(reply: Reply) -> Option<SharedData> {
    match reply {
        Reply::Blob(data) => Some(SharedData::Whole(data)),
        Reply::Blocks(table, data) => Some(SharedData::Blocks(table, data)),
        _ => None,
    }
}

#[async_trait]
impl SharedCache for Ring {
    async fn get(&self, blob: &BlobRef, blocks: Option<Range<u32>>, trial: &Trial<'_>) -> Option<SharedData> {
        let request = match blocks {
            Some(Range { start, end }) => Request::GetBlocks {
                blob: blob.clone(),
                start,
                end,
            },
            None => Request::Get(blob.clone()),
        };
        if let Some(data) = self.peers.ask(blob, &request, trial).await.and_then(data_of) {
            return Some(data);
        }

        let mut members = self.ranked(blob.id);
        if let Asker::Node(own) = &self.asker {
            members.truncate(members.iter().position(|member| member.name() == own)?);
        }
        ask_first(&members, request).await.ok().and_then(data_of)
    }

    async fn warm(&self, blob: &BlobRef, action: Warm) -> Option<Result<bool, String>> {
        let members = self.ranked(blob.id);
        let request = Request::Warm(blob.clone(), action);
        let outcome = |reply| match reply? {
            Reply::Warmed(is_cached) => Ok(is_cached),
            Reply::Failed(why) | Reply::Refused(RelayError::Failed(why) | RelayError::Unavailable(why)) => Err(why),
            _ => Err(UNEXPECTED.to_owned()),
        };
        if members.is_empty() {
            return None;
        }
        if action != Warm::Evict {
            return Some(outcome(ask_first(&members, request).await));
        }
        // An eviction goes to all nodes: any of them may have cached the blob while a higher-ranked one was down.
        let replies = futures::future::join_all(members.chunks(1).map(|one| ask_first(one, request.clone()))).await;
        Some(
            replies
                .into_iter()
                .try_fold(false, |any, reply| Ok(outcome(reply)? || any)),
        )
    }

    fn has_this_process(&self) -> bool {
        matches!(self.asker, Asker::Node(_))
    }

    fn supplies_mounts(&self, blob: &BlobRef) -> bool {
        self.peers.is_supplier(blob.id)
    }
}

#[async_trait]
impl Relay for Ring {
    async fn fetch(&self, blob: &BlobRef) -> Result<Bytes, RelayError> {
        match self.relay(blob, Request::Get(blob.clone()), None).await? {
            Reply::Blob(data) => Ok(data),
            _ => Err(RelayError::Failed(UNEXPECTED.into())),
        }
    }

    async fn put(&self, blob: &BlobRef, data: Bytes) -> Result<(), RelayError> {
        match self.relay(blob, Request::Put(blob.clone()), Some(data)).await? {
            Reply::Stored => Ok(()),
            _ => Err(RelayError::Failed(UNEXPECTED.into())),
        }
    }

    async fn put_copy(&self, blob: &BlobRef, data: Option<Bytes>, target: Region) -> Result<(), RelayError> {
        let unused = || (Arc::new(Semaphore::new(COPIES_MAX)), Progress::default());
        let (turns, progress) = self.copies.lock().entry(target).or_insert_with(unused).clone();
        // The running copies `record` their progress, and a copy that waits for its turn counts that as its own.
        let _turn = progress.follow(turns.acquire()).await;

        let request = Request::Copy {
            blob: blob.clone(),
            target,
            is_sent: data.is_some(),
        };
        match progress.record(self.relay(blob, request, data)).await? {
            Reply::Stored => Ok(()),
            _ => Err(RelayError::Failed(UNEXPECTED.into())),
        }
    }

    fn describe(&self, region: Region) -> Option<(String, Region)> {
        self.regions.read().get(&region).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_get_shares_by_weight_and_a_new_one_takes_blobs_only_for_itself() {
        let entry = |(name, weight): (&str, u32)| CacheEntry {
            name: name.into(),
            region: "ap".into(),
            address: String::new(),
            weight,
        };
        let nodes = [("a", 1), ("b", 2), ("c", 1)].map(entry);
        let first = |count: usize, blob| {
            (0..count).max_by(|&one, &other| score(&nodes[one], blob).total_cmp(&score(&nodes[other], blob)))
        };
        let mut shares = [0; 3];
        for blob in (0..4000).map(|sequence| BlobId::new(0, 7, sequence)) {
            assert!([first(2, blob), Some(2)].contains(&first(3, blob)));
            first(3, blob).into_iter().for_each(|node| shares[node] += 1);
        }
        assert!(
            shares
                .iter()
                .zip([1000, 2000, 1000])
                .all(|(share, due): (&u32, u32)| share.abs_diff(due) < 120),
            "{shares:?}"
        );
    }
}
