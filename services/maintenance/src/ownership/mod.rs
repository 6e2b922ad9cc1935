//! Proves that a bucket belongs to this cluster before anything is deleted from it.
//!
//! A node that is *founded* (started as a new cluster) a second time has the live cluster's name and certificates, but
//! knows none of its blobs, and would delete them. So each founding has an id, and writes it into an object of each
//! bucket, the *claim*. This module reads the nodes' ids and the claims, and [`maintenance_core::ownership`] decides.
//!
//! A *clone* is a copy of a node's disk that runs beside the original. If that is the cluster's only node, the two have
//! one id but know different blobs. So a bucket that both have used gets a mark, and nothing is deleted from it.

pub mod claimer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::{BlobStore, Bucket, BucketConfig, Direct, ListedObject, StoreLimits};
use fs_client::Client;
use fs_client::connect::client_failure;
use futures::future::join_all;
use futures::{StreamExt, TryStreamExt};
use maintenance_core::ownership::{Doubt, Founding, Report, Title};
use metadata::wire::read::{ReadAnswer, ReadOp};
use multicast::ids::GroupId;
use parking_lot::Mutex;
use partition_replica::NodeStatus;
use partition_replica::founding_id;
use partition_replica::status::ReplicaRole;
use tokio::time::timeout;

/// A node that takes longer to report counts as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// The time limit of the proof for one bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(15);
/// An unclaimed bucket is judged by this many objects. Their shards are hashes, so the first ones of a listing are a
/// fair sample.
const SAMPLE: usize = 256;
/// The object by which a cluster's only node records that a clone of it has used the bucket.
pub(crate) const CLONE_MARK: &str = "globalfs-cloned";

/// The statuses of the nodes that answer.
pub(crate) async fn statuses(client: &Client, cluster: &Cluster) -> Vec<NodeStatus> {
    let asked = cluster
        .nodes
        .iter()
        .map(|node| timeout(STATUS_TIMEOUT, client.node_status(node.id)));
    let documents = join_all(asked).await.into_iter().flatten().flatten();
    documents
        .filter_map(|document| serde_json::from_slice(&document).ok())
        .collect()
}

/// A store that knows only this region's bucket.
pub(crate) fn store_of_region(cluster: &Cluster, region: &Region) -> Result<BlobStore> {
    store_of(&[Claim::of(cluster, region)?]).ok_or_else(|| {
        let problem = format!("cannot use the bucket of {}: see `globalfs status`", region.name);
        Failure::new(ErrorKind::Config, problem)
    })
}

/// The founding of the nodes that `client` reaches.
async fn founding(client: &Client, cluster: &Cluster) -> Result<Founding> {
    founding_of(cluster, statuses(client, cluster).await.iter()).map_err(|doubt| {
        Failure::new(
            ErrorKind::Unavailable,
            format!("{}: see `globalfs status`", describe(&doubt)),
        )
    })
}

/// Says which nodes are of different foundings, if any.
pub fn describe_split<'a>(cluster: &Cluster, statuses: impl Iterator<Item = &'a NodeStatus>) -> Option<String> {
    founding_of(cluster, statuses)
        .err()
        .filter(|doubt| *doubt != Doubt::Unknown)
        .as_ref()
        .map(describe)
}

fn founding_of<'a>(
    cluster: &Cluster,
    statuses: impl Iterator<Item = &'a NodeStatus>,
) -> std::result::Result<Founding, Doubt> {
    // Ids from before the cluster's last restore do not count.
    let is_current = |id: &u64| founding_id::is_of(*id, cluster.volume.restored.unwrap_or_default());
    let report = |status: &NodeStatus| {
        let global = status
            .groups
            .iter()
            .find(|replica| replica.group == GroupId::GLOBAL.0)?;
        let parse = |id: &String| u64::from_str_radix(id, 16).ok().filter(is_current);
        Some(Report {
            node: status.name.clone(),
            ids: status
                .founding_ids
                .as_ref()
                .map(|ids| ids.iter().filter_map(parse).collect()),
            is_primary: global.role == ReplicaRole::Primary,
            formatted_at_ms: status.formatted_at_ms,
        })
    };
    Founding::of(
        &Vec::from_iter(statuses.filter_map(report)),
        cluster.volume.restored.is_some(),
    )
}

fn describe(doubt: &Doubt) -> String {
    match doubt {
        Doubt::Unknown => "no blob is deleted until group global reports its founding id".into(),
        Doubt::Split(one, other) => format!("nodes {one} and {other} were founded separately, so no blob is deleted"),
    }
}

/// A handle of the object that holds a bucket's claim. The object need not exist.
#[derive(Clone)]
struct Claim {
    region: datastore::Region,
    bucket: Bucket,
    /// The object's name. It includes the certificate authority, so a restored cluster finds its buckets unclaimed.
    name: String,
}

impl Claim {
    /// The claim in a region's bucket.
    fn of(cluster: &Cluster, region: &Region) -> Result<Claim> {
        let owner = cluster.owner_of_bucket(region)?;
        let name = format!("globalfs-claim-{:.12}", owner.authority);
        let bucket = Bucket::configure(&region.bucket)
            .or_kind(ErrorKind::Config)?
            .owned_by(owner);
        Ok(Claim {
            region: datastore::Region(region.number),
            bucket,
            name,
        })
    }

    /// Fails unless the founding may delete from the bucket. The error is [`ErrorKind::Conflict`] if the bucket belongs
    /// to another founding, or a clone has used it.
    async fn prove(&self, founding: &Founding, client: &Client, cluster: &Cluster) -> Result {
        let url = self.bucket.url();
        let checks = async {
            self.refuse_if_cloned(cluster).await?;
            self.objection(founding, client, cluster).await
        };
        let late = |_| {
            Failure::new(
                ErrorKind::Unavailable,
                format!("bucket {url}: no answer in {BUCKET_TIMEOUT:?}"),
            )
        };
        let Some(objection) = timeout(BUCKET_TIMEOUT, checks).await.map_err(late)?? else {
            return Ok(());
        };

        let remedy = match founding.claim() {
            Some(text) => format!("write `{text}` into the bucket's object `{}`", self.name),
            None => "start the voters of group global, whose primary knows the claim to write".into(),
        };
        let problem = format!(
            "bucket {url} {objection}, so nothing is deleted. If a node was started with --found a second time, stop \
             it, and start it on an empty disk with --initialise. If no other cluster needs these blobs, {remedy}"
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    }

    /// Fails if the cluster has one node, and the bucket has the mark of a clone.
    async fn refuse_if_cloned(&self, cluster: &Cluster) -> Result {
        if cluster.nodes.len() != 1 {
            return Ok(());
        }
        if self
            .bucket
            .get_named(CLONE_MARK)
            .await
            .or_kind(ErrorKind::Unavailable)?
            .is_none()
        {
            return Ok(());
        }

        let problem = format!(
            "bucket {} was used by the node and its clone at once, so nothing is deleted: remove the clone, and then \
             the bucket's object `{CLONE_MARK}`",
            self.bucket.url()
        );
        Err(Failure::new(ErrorKind::Conflict, problem))
    }

    /// Why the bucket may belong to another founding, as the predicate of a sentence; `None` if it is this one's.
    async fn objection(&self, founding: &Founding, client: &Client, cluster: &Cluster) -> Result<Option<&'static str>> {
        let claim = self.read().await?;
        // An unclaimed bucket, such as a new region's, is judged by the claim in the first region's bucket.
        let of_first_region = match cluster.regions.first().filter(|_| claim.is_none()) {
            Some(first) => async { Claim::of(cluster, first)?.read().await }
                .await
                .unwrap_or_default(),
            None => None,
        };

        Ok(match founding.title(claim.as_deref(), of_first_region.as_deref()) {
            Title::Own => None,
            Title::Foreign => Some("is claimed by another founding of this cluster"),
            Title::OwnUnlessUsedBefore(time_ms) => {
                let was_used = self.has_unknown_blob(time_ms, client, cluster).await?;
                was_used.then_some("has blobs from before this cluster was founded")
            }
        })
    }

    async fn write(&self, founding: &Founding) -> Result {
        let text = founding
            .claim()
            .ok_or_else(|| Failure::new(ErrorKind::Unavailable, describe(&Doubt::Unknown)))?;
        self.bucket
            .put_named(&self.name, format!("{text}\n").into())
            .await
            .or_kind(ErrorKind::Unavailable)
    }

    async fn read(&self) -> Result<Option<bytes::Bytes>> {
        self.bucket.get_named(&self.name).await.or_kind(ErrorKind::Unavailable)
    }

    /// Whether a sample of the bucket has a blob from before `before_ms` that no group of this cluster knows.
    async fn has_unknown_blob(&self, before_ms: u64, client: &Client, cluster: &Cluster) -> Result<bool> {
        let Some(store) = store_of(std::slice::from_ref(self)) else {
            return Ok(true);
        };
        let listing = store.list(self.region, None).take(SAMPLE);
        let sample: Vec<ListedObject> = listing.try_collect().await.or_kind(ErrorKind::Unavailable)?;

        let before = UNIX_EPOCH + Duration::from_millis(before_ms);
        let older = |object| match object {
            ListedObject::Blob { id, modified, .. } if modified < before => Some(id),
            _ => None,
        };
        let mut unknown: Vec<_> = sample.into_iter().filter_map(older).collect();

        // The store's clock may be behind the nodes', so this cluster's own blobs can look older than its founding.
        for group in &cluster.groups {
            if !unknown.is_empty()
                && let Ok(ReadAnswer::BlobsInUse { used, garbage, .. }) = client
                    .query(group.id, ReadOp::BlobsInUse { blobs: unknown.clone() })
                    .await
                    .map_err(client_failure)?
            {
                unknown.retain(|blob| !used.contains(blob) && !garbage.contains(blob));
            }
        }
        Ok(!unknown.is_empty())
    }
}

/// Fails unless the cluster may delete from a region's bucket.
pub async fn prove(client: &Client, cluster: &Cluster, region: &Region) -> Result {
    Claim::of(cluster, region)?
        .prove(&founding(client, cluster).await?, client, cluster)
        .await
}

/// Whether nodes with this cluster's certificate authority have claimed a region's bucket.
pub async fn is_claimed(cluster: &Cluster, region: &Region) -> Result<bool> {
    Ok(Claim::of(cluster, region)?.read().await?.is_some())
}

/// A store that has only these buckets; `None` if there are none, or if it cannot be built.
fn store_of(claims: &[Claim]) -> Option<BlobStore> {
    let buckets = claims.iter().map(|claim| (claim.region, claim.bucket.clone()));
    BlobStore::new(
        claims.first()?.region,
        buckets,
        None,
        Arc::new(Direct),
        StoreLimits::default(),
    )
    .ok()
}

/// A cache of the claims' handles by region number, so that repeated proofs reuse their connections.
#[derive(Default)]
pub(crate) struct Claims(Mutex<BTreeMap<u16, (BucketConfig, Claim)>>);

/// Where blobs may be deleted.
pub(crate) enum Proven {
    /// In all buckets that were examined.
    Everywhere,
    /// Only in the buckets of this store. The failure says why another bucket could not be examined.
    Only(BlobStore, Failure),
}

impl Claims {
    /// Examines the buckets of `store`. A conflict in any bucket fails the whole proof, because it shows that this
    /// cluster is the wrong one for all of them.
    pub(crate) async fn prove(&self, client: &Client, cluster: &Cluster, store: &BlobStore) -> Result<Proven> {
        let founding = &founding(client, cluster).await?;
        let mut proofs = Vec::new();
        for region in cluster
            .regions
            .iter()
            .filter(|region| store.knows(datastore::Region(region.number)))
        {
            let claim = self.of(cluster, region);
            proofs.push(async move {
                let claim = claim?;
                claim.prove(founding, client, cluster).await.map(|()| claim)
            });
        }

        let mut proven = Vec::new();
        let mut unanswered = None;
        for proof in join_all(proofs).await {
            match proof {
                Ok(claim) => proven.push(claim),
                Err(failure) if failure.kind == ErrorKind::Conflict => return Err(failure),
                Err(failure) => unanswered = Some(failure),
            }
        }

        let Some(failure) = unanswered else {
            return Ok(Proven::Everywhere);
        };
        match store_of(&proven) {
            Some(store) => Ok(Proven::Only(store, failure)),
            None => Err(failure),
        }
    }

    fn of(&self, cluster: &Cluster, region: &Region) -> Result<Claim> {
        let mut all = self.0.lock();
        // A directory is opened anew each time: it has no connection to keep, and may be on another disk by now.
        match all
            .get(&region.number)
            .filter(|(config, _)| *config == region.bucket && !config.is_folder())
        {
            Some((_, claim)) => Ok(claim.clone()),
            None => {
                let claim = Claim::of(cluster, region)?;
                all.insert(region.number, (region.bucket.clone(), claim.clone()));
                Ok(claim)
            }
        }
    }
}
