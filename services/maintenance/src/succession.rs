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
//! A failover and `group recover` also *force* groups: each continues from one replica, in a higher ballot. The mark of
//! a force has that ballot's number. A replica promises it as if a peer had sent it, so the group's own rules stop the
//! old history, durably. The new primary completes the marks that the command could not write.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use cluster::config::{Cluster, Node, Place, Region, place_of};
use cluster::error::{ErrorKind, OrKind, Result};
use datastore::{Bucket, BucketConfig};
use futures::future::{join, join_all};
use multicast::ids::GroupId;
use multicast::safeguard::Safeguard;
use rand::seq::IndexedRandom;
use serde::de::DeserializeOwned;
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
    /// The number of each group's latest force that the node has seen a mark of.
    forces: BTreeMap<GroupId, u64>,
    /// The marks of forces that this process has written, each with its bucket.
    written_marks: BTreeSet<(Place, String)>,
}

impl Succession {
    /// Reads what the node has remembered in its data directory.
    pub fn load(node: &Node, data: &Path) -> Result<Succession> {
        let file = data.join(FILE_NAME);
        Ok(Succession {
            node: node.clone(),
            known: recall(&file)?,
            forces: BTreeMap::new(),
            written_marks: BTreeSet::new(),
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

    /// The number of each group's latest force, as far as the buckets have shown.
    pub fn forces(&self) -> &BTreeMap<GroupId, u64> {
        &self.forces
    }

    /// Marks these forces in each bucket in which this process has not done so yet. Failures are left for the next call.
    pub async fn complete_marks(&mut self, cluster: &Cluster, forces: &BTreeMap<GroupId, u64>) {
        for region in cluster.regions.iter().filter(|region| region.is_in_use()) {
            for (group, number) in forces {
                let name = force_mark_name(cluster, *group, *number);
                let mark = (place_of(&region.bucket), name.clone());
                if self.written_marks.contains(&mark) {
                    continue;
                }
                let Ok(Ok(())) = timeout(BUCKET_TIMEOUT, write_mark_in(cluster, region, &name, *number)).await else {
                    break;
                };
                self.written_marks.insert(mark);
            }
        }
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
        let (successors, marks) = join(join_all(successor_reads), marked_forces(cluster, &regions)).await;

        for (group, number) in marks {
            if Safeguard::ForceMarks.is_on() {
                let latest = self.forces.entry(group).or_default();
                *latest = number.max(*latest);
            }
        }
        let successor = successors.into_iter().filter_map(|read| read.ok()?.ok()?).max();
        self.learn_successor(cluster, successor);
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
    write_mark(cluster, &mark_name(&lost.name), cluster.epoch).await
}

/// The same for the replicas that the group's force of this number has left behind.
pub async fn mark_forced(cluster: &Cluster, group: GroupId, number: u64) -> bool {
    write_mark(cluster, &force_mark_name(cluster, group, number), number).await
}

/// The number of each group's latest force that the bucket of any of these regions has the mark of. Buckets that fail
/// are ignored.
pub async fn marked_forces(cluster: &Cluster, regions: &[&Region]) -> BTreeMap<GroupId, u64> {
    let reads = regions
        .iter()
        .map(|region| timeout(BUCKET_TIMEOUT, read_forces(cluster, region)));

    let mut forces = BTreeMap::new();
    for read in join_all(reads).await {
        let Ok(Ok(marks)) = read else { continue };
        for (group, number) in marks {
            let latest = forces.entry(group).or_default();
            *latest = number.max(*latest);
        }
    }
    forces
}

/// True if some bucket has taken the mark.
async fn write_mark(cluster: &Cluster, name: &str, number: u64) -> bool {
    let writes = cluster
        .regions
        .iter()
        .map(|region| timeout(BUCKET_TIMEOUT, write_mark_in(cluster, region, name, number)));
    let written = join_all(writes).await;
    written.into_iter().any(|result| matches!(result, Ok(Ok(()))))
}

async fn write_mark_in(cluster: &Cluster, region: &Region, name: &str, number: u64) -> Result {
    let bucket = open(region).await?.owned_by(cluster.owner_of_bucket(region)?);
    Ok(bucket.put_named(name, format!("{number}\n").into()).await?)
}

/// Ballots begin anew with a restore, so each has a folder of its own.
fn forces_folder(cluster: &Cluster) -> String {
    format!("globalfs-forces/{}", cluster.volume.restored.unwrap_or_default())
}

/// The mark of a force is all in its object's name, so that one listing finds the marks of all groups.
fn force_mark_name(cluster: &Cluster, group: GroupId, number: u64) -> String {
    format!("{}/{}-{number}", forces_folder(cluster), group.0)
}

/// The groups and numbers of the forces that the bucket of `region` has marks of.
async fn read_forces(cluster: &Cluster, region: &Region) -> Result<Vec<(GroupId, u64)>> {
    let bucket = open(region).await?;
    let objects = bucket.list_named(&forces_folder(cluster)).await?;
    if !objects.is_empty() {
        // This fails for another cluster's bucket, whose marks must not stop this node.
        bucket.stamp_id(&cluster.owner_of_bucket(region)?).await?;
    }

    let mut forces = Vec::new();
    for (name, _) in &objects {
        if let Some((group, number)) = name.rsplit('/').next().and_then(|last| last.split_once('-'))
            && let (Ok(group), Ok(number)) = (group.parse(), number.parse())
        {
            forces.push((GroupId(group), number));
        }
    }
    Ok(forces)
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
