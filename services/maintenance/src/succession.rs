//! Stops a node from accepting updates after the cluster has continued without it, which would be a split brain.
//!
//! A node that was down or cut off during a restore or a failover may still have its quorum and its clients. Whatever
//! it acknowledged then would be missing from its *successor*, the cluster that has continued.
//!
//! Both commands therefore leave a mark in the buckets: a restore takes over the object that names a bucket's owner,
//! and a failover writes an object with the topology's new epoch. A node looks for the marks before it starts, and
//! again while it misses a peer or a bucket fails. Once it has seen a mark it refuses updates. It saves what it has
//! seen in its data directory, so that it also refuses after a restart without any bucket.
//!
//! `group recover` gives up only some voters of one group. Its marks name them, and stop only that group on their nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::config::{Cluster, Node, Region};
use cluster::error::{ErrorKind, OrKind, Result};
use datastore::{Bucket, BucketConfig};
use futures::future::{join, join_all, try_join_all};
use multicast::ids::{GroupId, LogIndex, ReplicaId};
use multicast::safeguard::Safeguard;
use rand::seq::IndexedRandom;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// The file in a node's data directory that records its successor.
const FILE_NAME: &str = "superseded";
/// The file in a node's data directory that records the recoveries which have given up its replicas.
const RECOVERIES_FILE_NAME: &str = "recoveries";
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

/// The mark of a recovery that has continued a group without a node's replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Recovered {
    /// The epoch that the recovery has claimed.
    pub epoch: u64,
    /// The group.
    pub group: GroupId,
    /// A log index before the point at which the group's old and new logs fork.
    pub before_fork: LogIndex,
}

impl Recovered {
    /// The mark is all in its object's name, so that one listing finds a node's marks.
    fn name(self, node: ReplicaId) -> String {
        let folder = recoveries_folder(node);
        format!("{folder}/{}-{}-{}", self.epoch, self.group.0, self.before_fork.0)
    }

    fn parse(name: &str) -> Option<Recovered> {
        let mut numbers = name.rsplit('/').next()?.split('-');
        Some(Recovered {
            epoch: numbers.next()?.parse().ok()?,
            group: GroupId(numbers.next()?.parse().ok()?),
            before_fork: LogIndex(numbers.next()?.parse().ok()?),
        })
    }
}

/// What one node knows of its successor.
#[derive(Clone)]
pub struct Succession {
    node: Node,
    file: PathBuf,
    /// The greatest successor that the node has seen a mark of.
    known: Option<Successor>,
    /// The marks of recoveries that the node has seen, the latest last.
    recoveries: BTreeSet<Recovered>,
}

impl Succession {
    /// Reads what the node has remembered in its data directory.
    pub fn load(node: &Node, data: &Path) -> Result<Succession> {
        let file = data.join(FILE_NAME);
        Ok(Succession {
            node: node.clone(),
            known: recall(&file)?,
            recoveries: recall(&file.with_file_name(RECOVERIES_FILE_NAME))?.unwrap_or_default(),
            file,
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

    /// The groups that a failover or a recovery has forced to continue without this node. Each comes with a log index
    /// before the point at which its old and new logs fork.
    pub fn forced_groups(&self, cluster: &Cluster) -> BTreeMap<GroupId, LogIndex> {
        let mut groups = self.failed_over_groups(cluster);
        // A later failover or restore may have continued from an earlier index, so a mark ends with it.
        for mark in &self.recoveries {
            if mark.epoch > cluster.epoch && Safeguard::RecoveryMarks.is_on() {
                groups.insert(mark.group, mark.before_fork);
            }
        }
        groups
    }

    /// The part of [`forced_groups`](Self::forced_groups) that a failover has taken from the node's region.
    fn failed_over_groups(&self, cluster: &Cluster) -> BTreeMap<GroupId, LogIndex> {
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

    /// Reads the marks in these regions' buckets. Buckets that fail are ignored.
    async fn check(&mut self, cluster: &Cluster, regions: Vec<&Region>) {
        let successor_reads = regions
            .iter()
            .map(|region| timeout(BUCKET_TIMEOUT, read_marks(cluster, region, &self.node.region)));
        let recovery_reads = regions
            .iter()
            .map(|region| timeout(BUCKET_TIMEOUT, read_recoveries(cluster, region, self.node.id)));
        let (successors, recoveries) = join(join_all(successor_reads), join_all(recovery_reads)).await;

        for marks in recoveries.into_iter().filter_map(|read| read.ok()?.ok()) {
            self.learn_recoveries(cluster, marks);
        }
        let successor = successors.into_iter().filter_map(|read| read.ok()?.ok()?).max();
        self.learn_successor(cluster, successor);
    }

    /// Saves the marks that are new.
    fn learn_recoveries(&mut self, cluster: &Cluster, marks: Vec<Recovered>) {
        for mark in marks {
            if mark.epoch > cluster.epoch && self.recoveries.insert(mark) {
                tracing::warn!(
                    group = cluster.group_name(mark.group),
                    "the group was recovered without this node; a replica from before that refuses updates"
                );
                remember(&self.file.with_file_name(RECOVERIES_FILE_NAME), &self.recoveries);
            }
        }
    }

    /// Saves a new successor if it makes the node refuse updates.
    fn learn_successor(&mut self, cluster: &Cluster, successor: Option<Successor>) {
        if successor <= self.known {
            return;
        }

        self.known = successor;
        let Some(refusal) = self.refusal(cluster) else { return };
        tracing::error!("{refusal}");
        remember(&self.file, &successor);
    }
}

/// Reads what [`remember`] has written; `None` if there is no file.
fn recall<T: DeserializeOwned>(file: &Path) -> Result<Option<T>> {
    if !file.exists() {
        return Ok(None);
    }
    let parsed = std::fs::read(file).and_then(|bytes| Ok(serde_json::from_slice(&bytes)?));
    parsed.or_kind_with(ErrorKind::Config, || {
        format!(
            "{} records that the cluster has continued without this node, and cannot be read; delete it only if that no \
             longer holds",
            file.display()
        )
    })
}

fn remember(file: &Path, marks: &impl Serialize) {
    let text = serde_json::json!(marks).to_string();
    if let Err(error) = net::replace_file(file, &file.with_extension("new"), text.as_bytes(), None) {
        tracing::warn!(%error, file = %file.display(), "cannot record the node's successor; check the disk");
    }
}

/// Tells the nodes of a region that was given up, through every bucket that can be written. False if none can.
pub async fn mark_given_up(cluster: &Cluster, lost: &Region) -> bool {
    write_marks(cluster, &[mark_name(&lost.name)], cluster.epoch).await
}

/// The same for the voters that a recovery has given up.
pub async fn mark_recovered(cluster: &Cluster, voters: &[ReplicaId], mark: Recovered) -> bool {
    let names = Vec::from_iter(voters.iter().map(|voter| mark.name(*voter)));
    write_marks(cluster, &names, mark.epoch).await
}

/// True if some bucket has taken all marks.
async fn write_marks(cluster: &Cluster, names: &[String], epoch: u64) -> bool {
    let writes = cluster
        .regions
        .iter()
        .map(|region| timeout(BUCKET_TIMEOUT, write_marks_in(cluster, region, names, epoch)));
    let written = join_all(writes).await;
    written.into_iter().any(|result| matches!(result, Ok(Ok(()))))
}

async fn write_marks_in(cluster: &Cluster, region: &Region, names: &[String], epoch: u64) -> Result {
    let bucket = open(region).await?.owned_by(cluster.owner_of_bucket(region)?);
    let puts = names
        .iter()
        .map(|name| bucket.put_named(name, format!("{epoch}\n").into()));
    try_join_all(puts).await?;
    Ok(())
}

fn recoveries_folder(node: ReplicaId) -> String {
    format!("globalfs-recoveries/{}", node.0)
}

/// The marks of recoveries that the bucket of `region` has for a node.
async fn read_recoveries(cluster: &Cluster, region: &Region, node: ReplicaId) -> Result<Vec<Recovered>> {
    let bucket = open(region).await?;
    let objects = bucket.list_named(&recoveries_folder(node)).await?;
    if !objects.is_empty() {
        // This fails for another cluster's bucket, whose marks must not stop this node.
        bucket.stamp_id(&cluster.owner_of_bucket(region)?).await?;
    }
    Ok(objects.iter().filter_map(|(name, _)| Recovered::parse(name)).collect())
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

/// Opens a region's bucket, without creating or checking it.
pub async fn open(region: &Region) -> Result<Bucket> {
    let config = BucketConfig {
        create: false,
        ..region.bucket.clone()
    };
    // A directory on a network file system blocks for as long as its server is away.
    Ok(tokio::task::spawn_blocking(move || Bucket::configure(&config)).await??)
}
