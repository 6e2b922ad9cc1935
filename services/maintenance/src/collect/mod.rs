//! Garbage collection of blobs. A node deletes the blobs that its groups list as garbage. It also sweeps buckets for
//! blobs that were never referenced (`sweep.rs`).
//!
//! The safety rule is in `metadata`, where `Collected` is executed: all groups first promise never to add a first
//! reference to the blob, and are then queried twice.

mod sweep;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use datastore::{BlobRef, BlobStore, Region};
use fs_client::connect::{self, ClientOptions};
use fs_client::{Client, SessionResume};
use metadata::copies::StoredBlob;
use metadata::op::FsOp;
use metadata::read::{ReadAnswer, ReadOp};
use metadata::rows::Moves;
use metadata::types::BlobId;
use multicast::ids::GroupId;
use net::wan::Wan;
use partition_replica::status::{GroupStatus, NodeStatus, ReplicaRole};
use partition_replica::{BlobDeleter, CollectorTimes, Deleted};
use tokio::runtime::Handle;
use tokio::time::timeout;

pub use self::sweep::Sweep;

/// Limit for one request to a group or a bucket.
const DEADLINE: Duration = Duration::from_secs(15);
/// A node that takes longer to report counts as down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const INTERVAL: std::ops::RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(20);

/// The collector's interval, grace period and rate limit.
pub fn times(cluster: &Cluster) -> CollectorTimes {
    CollectorTimes {
        interval: (cluster.timeouts.collect / 4).clamp(*INTERVAL.start(), *INTERVAL.end()),
        grace: cluster.timeouts.collect,
        lag_max: cluster.timeouts.stray,
        blobs_per_second: cluster.limits.collect_rate,
    }
}

/// Deletes blobs for one node.
pub struct Deleter {
    cluster: Cluster,
    /// The node's data folder, which holds its saved topology. `None` in a tool.
    data: Option<PathBuf>,
    client_options: ClientOptions,
    runtime: Handle,
    strays: AtomicU64,
    /// See [`Groups::imbalance`].
    imbalance: AtomicU64,
    /// The previous client's session, while no client uses it.
    past: Mutex<Option<SessionResume>>,
    /// All buckets, with their connections.
    store: Mutex<Option<BlobStore>>,
}

impl Deleter {
    /// A deleter inside a node, with the node's certificate.
    pub fn new(cluster: &Cluster, node: &Node, data: &Path, runtime: Handle) -> Arc<Deleter> {
        let client_options = ClientOptions::of_node(node, "collector", DEADLINE);
        Arc::new(Deleter { data: Some(data.into()), ..Deleter::tool(cluster, client_options, runtime) })
    }

    /// A deleter inside an operator's tool.
    pub fn tool(cluster: &Cluster, client_options: ClientOptions, runtime: Handle) -> Deleter {
        Deleter {
            cluster: cluster.clone(),
            data: None,
            client_options,
            runtime,
            strays: AtomicU64::new(0),
            imbalance: AtomicU64::new(0),
            past: Mutex::default(),
            store: Mutex::default(),
        }
    }

    /// The blob store, including added regions. Unusable buckets are tried again on the next call.
    fn store(&self, cluster: &Cluster, wan: Option<Arc<Wan>>) -> Result<BlobStore> {
        let kept = self.store.lock().ok().and_then(|store| store.clone());
        // A removed region's bucket may be gone, and would hold up every deletion.
        let is_present =
            |store: &BlobStore| cluster.removed_regions.iter().all(|region| !store.knows(Region(region.number)));
        if let Some(store) = kept.filter(is_present) {
            connect::learn_regions(cluster, &store);
            return Ok(store);
        }
        let store = connect::store_unchecked(cluster, &self.client_options, wan)?;
        if let Ok(mut kept) = self.store.lock() {
            *kept = Some(store.clone());
        }
        Ok(store)
    }

    /// The current configuration: regions and groups may have changed since the process started.
    fn present(&self) -> Cluster {
        let Some(data) = &self.data else { return self.cluster.clone() };
        Cluster::load(&self.cluster.file)
            .map_or_else(|_| self.cluster.clone(), |file| file.with_topology(&Topology::load(data)))
    }

    /// Deletes the given blobs if no group references them, lists them as garbage, or ever will. Returns the number
    /// deleted and, if known, why others were not.
    pub async fn delete_strays(&self, blobs: &[BlobId]) -> Result<(usize, Option<String>)> {
        let Outcome { gone, problem, again } = self.delete_free(None, blobs).await?;
        let moving = again.then(|| "files were moving between groups; try again".to_owned());
        Ok((gone.len(), problem.or(moving)))
    }

    /// Deletes the given blobs that are unreferenced and will stay so. `garbage_of` is the group that lists them as
    /// garbage, if any.
    async fn delete_free(&self, garbage_of: Option<GroupId>, blobs: &[BlobId]) -> Result<Outcome> {
        let cluster = &self.present();
        if let Some(why) = pause(cluster) {
            return Ok(Outcome { gone: Vec::new(), problem: Some(why), again: true });
        }
        let (endpoint, wan) = connect::endpoint(cluster, &self.client_options)?;
        let store = self.store(cluster, wan)?;
        let mut config = connect::client_config(cluster, &self.client_options);
        config.past = self.past.lock().ok().and_then(|mut past| past.take());
        let client = Client::connect(config, endpoint, None).map_err(connect::client_failure)?;
        let freed = Groups::of(&client, cluster).await.free(garbage_of, blobs, &self.imbalance).await;
        // Every open session delays the end of unlinked files.
        if let Err(error) = client.close().await {
            tracing::debug!(%error, "a collector's sessions were not closed");
        }
        if let Ok(mut past) = self.past.lock() {
            *past = Some(client.past());
        }
        let Some(Freed { free, handed_over }) = freed? else {
            return Ok(Outcome { gone: Vec::new(), problem: None, again: true });
        };
        let mut outcome = delete((&cluster.removed_regions, cluster.epoch), &store, &free).await;
        outcome.gone.extend(handed_over);
        Ok(outcome)
    }
}

/// The result of deleting a batch of blobs.
struct Outcome {
    gone: Vec<BlobId>,
    problem: Option<String>,
    /// The rest is worth retrying soon: files were moving between groups, or a bucket did not answer.
    again: bool,
}

/// Why nothing may be deleted now, if so. A lost region's last updates may refer to any blob.
pub fn pause(cluster: &Cluster) -> Option<String> {
    let lost = cluster.regions.iter().find(|region| region.lost.is_some())?;
    Some(format!("no blob is deleted until region {} has returned or is removed", lost.name))
}

async fn delete((removed, epoch): (&[config::Region], u64), store: &BlobStore, free: &[BlobId]) -> Outcome {
    // A blob whose origin's bucket is unknown must not count as deleted, unless that bucket is abandoned: it would
    // leak.
    let is_known =
        |blob: &&BlobId| store.knows(Region(blob.origin)) || removed.iter().any(|region| region.number == blob.origin);
    let (known, unknown): (Vec<BlobId>, Vec<BlobId>) = free.iter().partition(is_known);
    let names: Vec<_> = known.iter().map(|blob| name(*blob)).collect();
    let failed = store.delete_fenced(&names, None, epoch).await;
    let left: BTreeSet<_> = failed.iter().map(|(id, _)| *id).collect();
    // A refusal is permanent; only transient errors are retried.
    let again = failed.iter().any(|(_, error)| error.class() == datastore::ErrorClass::Retry);
    let mut problem = failed.into_iter().next().map(|(_, error)| error.to_string());
    if let Some(blob) = unknown.first() {
        problem = Some(format!("the bucket of region number {} cannot be used from here", blob.origin));
    }
    let gone = known.into_iter().filter(|blob| !left.contains(&name(*blob))).collect();
    Outcome { gone, problem, again }
}

/// A blob of the metadata, as buckets name it.
pub fn name(blob: BlobId) -> datastore::BlobId {
    datastore::BlobId::new(Region(blob.origin), blob.writer, blob.sequence)
}

/// The reverse of [`name`].
pub fn blob_id(name: datastore::BlobId) -> BlobId {
    BlobId { origin: name.origin.0, writer: name.writer, sequence: name.sequence }
}

/// A blob of the metadata, as buckets verify it.
pub fn blob_ref(blob: StoredBlob) -> BlobRef {
    BlobRef { id: name(blob.id), len_bytes: blob.len, crc32c: blob.crc32c }
}

impl BlobDeleter for Deleter {
    fn delete(&self, group: GroupId, blobs: &[BlobId]) -> Deleted {
        match self.runtime.block_on(self.delete_free(Some(group), blobs)) {
            Ok(Outcome { gone, problem, again }) => Deleted { gone, problem, again },
            Err(failure) => Deleted { gone: Vec::new(), problem: Some(failure.message()), again: true },
        }
    }

    fn strays(&self) -> u64 {
        self.strays.load(Ordering::Relaxed)
    }
}

/// Fails if the cluster has groups that its configuration here does not name.
pub fn check_known(cluster: &Cluster, groups: impl IntoIterator<Item = GroupId>) -> Result {
    let stranger = groups.into_iter().find(|id| cluster.groups.iter().all(|group| group.id != *id));
    let Some(id) = stranger else { return Ok(()) };
    let problem = format!(
        "{}: the cluster has a group number {id} that is not in this file: get the cluster's present configuration",
        cluster.file.display()
    );
    Err(Failure::new(ErrorKind::Config, problem))
}

/// Queries all groups for references to blobs.
struct Groups<'a> {
    client: &'a Client,
    all: BTreeSet<GroupId>,
    cluster: &'a Cluster,
}

/// The merged answers of all groups.
#[derive(Default)]
struct Answers {
    used: BTreeSet<BlobId>,
    /// Each with the first other group that lists it.
    garbage: BTreeMap<BlobId, GroupId>,
    moves: Moves,
}

impl Answers {
    /// Another group's garbage is left to that group, which observes its own grace period.
    fn is_free(&self, blob: &BlobId) -> bool {
        !self.used.contains(blob) && !self.garbage.contains_key(blob)
    }
}

/// The blobs that a collector is done with.
struct Freed {
    /// They are unreferenced and will stay so.
    free: Vec<BlobId>,
    /// A group with a lower number lists them as garbage too, and deletes them when no other does any more.
    handed_over: Vec<BlobId>,
}

impl<'a> Groups<'a> {
    /// Includes groups that are missing from this configuration: their files may reference any blob.
    async fn of(client: &'a Client, cluster: &'a Cluster) -> Groups<'a> {
        let asked = cluster.nodes.iter().map(|node| timeout(STATUS_TIMEOUT, client.node_directory(node.id)));
        let reported = futures::future::join_all(asked).await.into_iter().flatten().flatten();
        let reported = reported.flat_map(|directory| directory.groups).map(|known| known.group);
        let all = reported.chain(cluster.groups.iter().map(|group| group.id));
        let deleted = &cluster.deleted_groups[..];
        Groups { client, all: all.filter(|group| !deleted.contains(group)).collect(), cluster }
    }

    /// `None` if files moved between groups meanwhile.
    async fn free(
        &self,
        garbage_of: Option<GroupId>,
        blobs: &[BlobId],
        imbalance: &AtomicU64,
    ) -> Result<Option<Freed>> {
        // Filter first, so that nothing is logged for blobs in use.
        let answers = self.ask(garbage_of, blobs).await?;
        self.check_complete()?;
        let is_below =
            |blob: &BlobId| answers.garbage.get(blob).zip(garbage_of).is_some_and(|(other, own)| *other < own);
        let handed_over = blobs.iter().copied().filter(is_below).collect();
        let mut free: Vec<BlobId> = blobs.iter().copied().filter(|blob| answers.is_free(blob)).collect();
        if free.is_empty() {
            return Ok(Some(Freed { free, handed_over }));
        }
        for &group in self.all.iter().filter(|group| Some(**group) != garbage_of) {
            self.log(group, free.clone()).await?;
        }
        let answers = self.ask(garbage_of, &free).await?;
        free.retain(|blob| answers.is_free(blob));
        let moves = self.moves().await?;
        // A move into a group that is not asked would look like one that is lost.
        self.check_complete()?;
        let difference = moves.departed.wrapping_sub(answers.moves.arrived);
        if difference != imbalance.load(Ordering::Relaxed)
            && let Some(found) = self.imbalance(moves).await?
        {
            imbalance.store(found, Ordering::Relaxed);
        }
        Ok((difference == imbalance.load(Ordering::Relaxed)).then_some(Freed { free, handed_over }))
    }

    /// The sums of all groups, after each has logged something.
    async fn moves(&self) -> Result<Moves> {
        self.log_in_all().await?;
        Ok(self.ask(None, &[]).await?.moves)
    }

    async fn log_in_all(&self) -> Result {
        for &group in &self.all {
            self.log(group, Vec::new()).await?;
        }
        Ok(())
    }

    /// The difference between departures and arrivals that stays for good: a deleted group has taken its sums along, or
    /// a recovered one has lost its half of a move. `None` unless it is certain that no move is under way: one that
    /// `before` has in part is in the logs of all its groups, so it is unfinished there, or changes the sums.
    async fn imbalance(&self, before: Moves) -> Result<Option<u64>> {
        self.log_in_all().await?;
        let clock = self.client.clock();
        let asked = self.cluster.nodes.iter().map(|node| timeout(STATUS_TIMEOUT, self.client.node_status(node.id)));
        let statuses = futures::future::join_all(asked).await.into_iter().flatten().flatten();
        let statuses = statuses.filter_map(|document| serde_json::from_slice::<NodeStatus>(&document).ok());
        let is_quiet = |replica: &GroupStatus| {
            let has_caught_up = replica.applied_index >= clock.index(GroupId(replica.group)).0;
            replica.role == ReplicaRole::Primary && has_caught_up && replica.unfinished.is_empty()
        };
        let quiet = statuses.flat_map(|status| status.groups).filter(is_quiet).map(|replica| GroupId(replica.group));
        let is_still = self.all.is_subset(&quiet.collect()) && self.moves().await? == before;
        Ok(is_still.then_some(before.departed.wrapping_sub(before.arrived)))
    }

    /// Fails if a group was missed. The state of a group that a file has left depends on the destination group, so the
    /// client's clock names that group by now.
    fn check_complete(&self) -> Result<()> {
        let is_known = |group: &GroupId| self.all.contains(group) || self.cluster.deleted_groups.contains(group);
        let missed = self.client.clock().iter().map(|(group, _)| group).find(|group| !is_known(group));
        let problem = |group| format!("group {group} is new, and no node that answers knows who belongs to it");
        missed.map_or(Ok(()), |group| Err(Failure::new(ErrorKind::Unavailable, problem(group))))
    }

    async fn ask(&self, garbage_of: Option<GroupId>, blobs: &[BlobId]) -> Result<Answers> {
        let mut answers = Answers::default();
        for &group in &self.all {
            let question = ReadOp::BlobsInUse { blobs: blobs.to_vec() };
            match self.client.query(group, question).await.map_err(connect::client_failure)? {
                Ok(ReadAnswer::BlobsInUse { used, garbage, moves }) => {
                    answers.used.extend(used);
                    for blob in garbage.into_iter().filter(|_| Some(group) != garbage_of) {
                        answers.garbage.entry(blob).or_insert(group);
                    }
                    answers.moves.departed = answers.moves.departed.wrapping_add(moves.departed);
                    answers.moves.arrived = answers.moves.arrived.wrapping_add(moves.arrived);
                }
                other => return Err(Failure::new(ErrorKind::Other, format!("group {group} answered {other:?}"))),
            }
        }
        Ok(answers)
    }

    async fn log(&self, home: GroupId, blobs: Vec<BlobId>) -> Result {
        match self.client.update(FsOp::Collected { home, blobs }).await.map_err(connect::client_failure)? {
            Ok(_) => Ok(()),
            Err(error) => Err(Failure::new(ErrorKind::Other, format!("group {home} answered {error:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use datastore::faulty::{Fault, Operation, memory_bucket};
    use datastore::{Direct, StoreLimits};

    use super::*;

    #[tokio::test]
    async fn blobs_that_a_bucket_refuses_to_delete_are_left_alone_and_others_are_tried_again_soon() {
        let (bucket, faults) = memory_bucket("here");
        let limits = StoreLimits { deadline: Duration::from_secs(2), ..StoreLimits::default() };
        let store = BlobStore::new(Region(0), [(Region(0), bucket)], None, Arc::new(Direct), limits).unwrap();
        let blob = BlobId { origin: 0, writer: 1, sequence: 1 };
        for (fault, again) in [(Fault::Deny, false), (Fault::Fail, true)] {
            faults.always(Operation::Delete, Some(fault));
            let outcome = delete((&[], 0), &store, &[blob]).await;
            assert!(outcome.gone.is_empty() && outcome.problem.is_some(), "{fault:?}");
            assert_eq!(outcome.again, again, "{fault:?}");
        }
        faults.heal();
        assert_eq!(delete((&[], 0), &store, &[blob]).await.gone, [blob]);
    }
}
