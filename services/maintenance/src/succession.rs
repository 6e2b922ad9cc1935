//! Stops a node from accepting updates after the cluster has continued without it, which would be a split brain.
//!
//! A node that was down or cut off during a restore or a failover may still have its quorum and its clients. Whatever
//! it acknowledged then would be missing from its *successor*, the cluster that has continued.
//!
//! Both commands therefore leave a mark in the buckets: a restore takes over the object that names a bucket's owner,
//! and a failover writes an object with the topology's new epoch. A node looks for the marks before it starts, and
//! again while it misses a peer or a bucket fails. Once it has seen a mark it refuses updates. It saves what it has
//! seen in its data directory, so that it also refuses after a restart without any bucket.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::config::{Cluster, Node, Region};
use cluster::error::{ErrorKind, OrKind, Result};
use datastore::{Bucket, BucketConfig};
use futures::future::join_all;
use multicast::ids::{GroupId, LogIndex};
use multicast::safeguard::Safeguard;
use rand::seq::IndexedRandom;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// The file in a node's data directory that records its successor.
const FILE_NAME: &str = "superseded";
/// The limit for reading or writing the marks of one bucket. A node starts without the answer of a slower bucket.
const BUCKET_TIMEOUT: Duration = Duration::from_secs(3);

/// What has continued without a node. A greater value overrides a lesser: a restore any failover, and a later failover
/// an earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Successor {
    /// The other regions have given up the node's region, in this epoch of the topology.
    Failover { epoch: u64 },
    /// A cluster that was restored from the backup.
    Restore,
}

/// What one node knows of its successor.
#[derive(Clone)]
pub struct Succession {
    node: Node,
    file: PathBuf,
    /// The greatest successor that the node has seen a mark of.
    known: Option<Successor>,
}

impl Succession {
    /// Reads what the node has remembered in its data directory.
    pub fn load(node: &Node, data: &Path) -> Result<Succession> {
        let file = data.join(FILE_NAME);
        let read = || std::io::Result::Ok(serde_json::from_slice(&std::fs::read(&file)?)?);
        let known = file.exists().then(read).transpose().or_kind_with(ErrorKind::Config, || {
format!("{} records that the cluster has continued without this node, and cannot be read; delete it only if that no longer holds", file.display())
})?;
        Ok(Succession {
            node: node.clone(),
            file,
            known,
        })
    }

    /// Whether a restore has replaced the whole cluster.
    pub fn is_restored_elsewhere(&self) -> bool {
        self.known == Some(Successor::Restore)
    }

    /// Why the node must refuse updates, if it must.
    pub fn refusal(&self, cluster: &Cluster) -> Option<String> {
        let Node { name, region, .. } = &self.node;
        // The safeguard is always on, except where the simulator tests itself.
        match self.known.filter(|_| Safeguard::Successors.is_on())? {
            // The node's topology includes the failover, and so says which groups were taken from it. The node may
            // still be needed as a voter of the other groups.
            Successor::Failover { epoch } if cluster.epoch >= epoch => None,
            Successor::Failover { .. } => Some(format!(
                "{name} refuses updates, because its region was given up: reconnect it to the other regions, and run \
                 `globalfs region return {region}`"
            )),
            Successor::Restore => Some(format!(
                "{name} refuses updates, because a restore has replaced its cluster (recorded in {}): stop it, and join \
                 its clients to the restored cluster",
                self.file.display()
            )),
        }
    }

    /// The groups that a failover has forced to continue outside the node's region. Each comes with a log index before
    /// the point at which its old and new logs fork.
    pub fn forced_groups(&self, cluster: &Cluster) -> BTreeMap<GroupId, LogIndex> {
        // A failover without `is_suspended` is of an older release or level, whose replicas do not know where their
        // log forks. It yields no groups.
        let lost = cluster
            .region(&self.node.region)
            .ok()
            .and_then(|region| region.lost.as_ref())
            .filter(|lost| lost.is_suspended && lost.are_groups_forced);
        let logs = lost.into_iter().flat_map(|lost| &lost.known_logs);
        logs.filter_map(|(name, log)| Some((cluster.group(name).ok()?.id, LogIndex(log.committed))))
            .collect()
    }

    /// Looks for marks in all buckets.
    pub async fn check_all(&mut self, cluster: &Cluster) {
        self.check(cluster, cluster.regions.iter().collect()).await;
    }

    /// Looks for marks in the bucket of the node's region and in a random one, so that the cost does not grow with the
    /// cluster.
    pub async fn check_own_and_random(&mut self, cluster: &Cluster) {
        let other = cluster
            .regions
            .choose(&mut rand::rng())
            .filter(|other| other.name != self.node.region);
        self.check(
            cluster,
            cluster.region(&self.node.region).into_iter().chain(other).collect(),
        )
        .await;
    }

    /// Reads the marks in these regions' buckets, and saves a new successor if it makes the node refuse updates.
    /// Buckets that fail are ignored.
    async fn check(&mut self, cluster: &Cluster, regions: Vec<&Region>) {
        let reads = regions
            .into_iter()
            .map(|region| timeout(BUCKET_TIMEOUT, read_marks(cluster, region, &self.node.region)));
        let found = join_all(reads)
            .await
            .into_iter()
            .filter_map(|read| read.ok()?.ok()?)
            .max();
        if found <= self.known {
            return;
        }

        self.known = found;
        let Some(refusal) = self.refusal(cluster) else { return };
        tracing::error!("{refusal}");
        let text = serde_json::json!(found).to_string();
        if let Err(error) = net::replace_file(&self.file, &self.file.with_extension("new"), text.as_bytes(), None) {
            tracing::warn!(%error, file = %self.file.display(), "cannot record the node's successor; check the disk");
        }
    }
}

/// Tells the nodes of a region that was given up, through every bucket that can be written. False if none can.
pub async fn mark_given_up(cluster: &Cluster, lost: &Region) -> bool {
    let mark = async |region: &Region| {
        let bucket = open(region).await?.owned_by(cluster.owner_of_bucket(region)?);
        Result::Ok(
            bucket
                .put_named(&mark_name(&lost.name), format!("{}\n", cluster.epoch).into())
                .await?,
        )
    };
    let marks = join_all(
        cluster
            .regions
            .iter()
            .map(|region| timeout(BUCKET_TIMEOUT, mark(region))),
    )
    .await;
    marks.into_iter().any(|mark| matches!(mark, Ok(Ok(()))))
}

/// The name of the object that holds the epoch of a region's last failover.
fn mark_name(region: &str) -> String {
    format!("globalfs-given-up-{region}")
}

/// The successor that the bucket of `region` shows to a node of `own_region`, if any.
async fn read_marks(cluster: &Cluster, region: &Region, own_region: &str) -> Result<Option<Successor>> {
    let bucket = open(region).await?;
    let owner = cluster.owner_of_bucket(region)?;
    if bucket.was_handed_over(&owner).await? {
        return Ok(Some(Successor::Restore));
    }

    let Some(mark) = bucket.get_named(&mark_name(own_region)).await? else {
        return Ok(None);
    };
    // This fails for another cluster's bucket, whose mark must not stop this node.
    bucket.stamp_id(&owner).await?;
    Ok(String::from_utf8_lossy(&mark)
        .trim()
        .parse()
        .ok()
        .map(|epoch| Successor::Failover { epoch }))
}

async fn open(region: &Region) -> Result<Bucket> {
    let config = BucketConfig {
        create: false,
        ..region.bucket.clone()
    };
    // A directory on a network file system blocks for as long as its server is away.
    Ok(tokio::task::spawn_blocking(move || Bucket::configure(&config)).await??)
}
