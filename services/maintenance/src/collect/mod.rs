//! Garbage collection of blobs. A node deletes the blobs that its groups list as garbage. It also sweeps buckets for
//! blobs that were never referenced (`sweep.rs`).
//!
//! `maintenance_core` decides which blobs may be deleted, and `driver.rs` makes its requests.
//!
//! *Garbage* is a blob whose last reference in a group has gone; a *stray* is a blob that no group knows. A decision to
//! delete is not enough: the buckets must also be proven to be this cluster's, no backup may need the blobs, and no
//! bucket may have a later *epoch*, which would show a failover that this node has missed. Before it deletes strays, a
//! cluster's only node must also rule out a *clone*: a node that runs on a copy of its disk and uses the same bucket.
//! The clone's new blobs would look like strays.

mod backup_guard;
mod clone_detection;
mod driver;
mod sweep;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, Node};
use cluster::error::{ErrorKind, Failure, Result};
use datastore::{BlobStore, Region};
use fs_client::connect::{self, ClientOptions};
use fs_client::{Client, SessionResume};
use futures::future::BoxFuture;
use maintenance_core::ownership::CloneDetector;
use maintenance_core::{Decision, Verdict};
use metadata::wire::types::BlobId;
use multicast::ids::GroupId;
use multicast::safeguard::Safeguard;
use net::wan::Wan;
use partition_replica::{BlobDeleter, CollectorTimes, Deleted};
use tokio::runtime::Handle;

use self::backup_guard::BackupGuard;
pub use self::sweep::Sweep;
pub(crate) use self::sweep::sweepers;
use crate::old_replicas;
use crate::ownership::{Claims, Proven};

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
    /// The number of strays that the sweep has deleted.
    strays: AtomicU64,
    /// The number of files that have left groups minus those that have arrived in others, as last measured while no
    /// move was under way. If a decision measures another difference, files were moving. It may then have missed
    /// their references, and must not delete. See [`Decision::new`].
    imbalance: AtomicU64,
    /// The closed sessions of earlier clients. Each deletion has a client of its own, which resumes one of them,
    /// because groups remember only a bounded number of ended sessions.
    past: Mutex<Vec<SessionResume>>,
    /// All buckets, with their connections.
    store: Mutex<Option<BlobStore>>,
    guard: BackupGuard,
    /// Proves before a deletion that the buckets belong to this cluster.
    claims: Claims,
    clone_detector: parking_lot::Mutex<CloneDetector>,
}

impl Deleter {
    /// A deleter inside a node, with the node's certificate.
    pub fn new(cluster: &Cluster, node: &Node, data: &Path, runtime: Handle) -> Arc<Deleter> {
        let client_options = ClientOptions::of_node(node, "collector", DEADLINE);
        Arc::new(Deleter {
            data: Some(data.into()),
            ..Deleter::tool(cluster, client_options, runtime)
        })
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
            guard: BackupGuard::default(),
            claims: Claims::default(),
            clone_detector: Default::default(),
        }
    }

    /// The blob store, including added regions. Unusable buckets are tried again on the next call.
    fn store(&self, cluster: &Cluster, wan: Option<Arc<Wan>>) -> Result<BlobStore> {
        let kept = self.store.lock().ok().and_then(|store| store.clone());
        // `is_present`: the store is up to date, in that it has no removed region. Such a region's bucket may be gone,
        // and would hold up every deletion.
        let is_present = |store: &BlobStore| {
            cluster
                .removed_regions
                .iter()
                .all(|region| !store.knows(Region(region.number)))
        };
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

    /// The configuration at present: regions and groups may have changed since the process started.
    fn present(&self) -> Cluster {
        let Some(data) = &self.data else {
            return self.cluster.clone();
        };
        Cluster::load(&self.cluster.file).map_or_else(
            |_| self.cluster.clone(),
            |file| file.with_topology(&Topology::load(data)),
        )
    }

    /// Deletes the given blobs if no group references them, lists them as garbage, or ever will. Returns the number
    /// deleted and, if known, why others were not.
    pub async fn delete_strays(&self, blobs: &[BlobId]) -> Result<(usize, Option<String>)> {
        let Deleted { gone, problem, again } = self.delete_free(None, blobs).await?;
        let moving = again.then(|| "files were moving between groups; try again".to_owned());
        Ok((gone.len(), problem.or(moving)))
    }

    /// Why blobs that no group knows may still be needed: by an old replica, or by a backup that has stalled.
    async fn objection_to_strays(&self, client: &Client, cluster: &Cluster) -> Result<Option<String>> {
        if Safeguard::OldReplicaBlobs.is_on()
            && let Some(holder) = old_replicas::holder(client, cluster, &Vec::from_iter(&cluster.nodes)).await
        {
            return Ok(Some(format!("no stray is deleted, because {holder}")));
        }
        if cluster.backup_key.is_none() {
            return Ok(None);
        }
        self.guard.stalled_backup(client).await
    }

    /// Deletes the given blobs that are unreferenced and will stay so. `garbage_of` is the group that lists them as
    /// garbage, if any.
    fn delete_free<'a>(&'a self, garbage_of: Option<GroupId>, blobs: &'a [BlobId]) -> BoxFuture<'a, Result<Deleted>> {
        Box::pin(async move {
            let cluster = &self.present();
            let Some(decision) = Decision::new(driver::view(cluster), garbage_of, blobs, &self.imbalance) else {
                return Ok(Deleted {
                    gone: Vec::new(),
                    problem: pause(cluster),
                    again: true,
                });
            };
            let (endpoint, wan) = connect::endpoint(cluster, &self.client_options)?;
            let store = self.store(cluster, wan)?;
            if let Some(problem) = self.guard.foreign_backup(cluster, &store, garbage_of.is_none()).await {
                return Ok(Deleted {
                    gone: Vec::new(),
                    problem: Some(problem),
                    again: true,
                });
            }
            let mut config = connect::client_config(cluster, &self.client_options);
            config.past = self.past.lock().ok().and_then(|mut past| past.pop());
            let client = Client::connect(config, endpoint, None).map_err(connect::client_failure)?;
            // `verdict`, `objection` and `proven` may be errors. They are held until the client is closed, so that
            // no early return leaves its sessions open.
            let verdict = driver::decide(decision, &client, cluster).await;
            let has_free = matches!(&verdict, Ok(Verdict::Delete { free, .. }) if !free.is_empty());
            let has_strays = has_free && garbage_of.is_none();
            let objection = if has_strays {
                self.objection_to_strays(&client, cluster).await
            } else {
                Ok(None)
            };
            // The ownership of the buckets is proven after the decision and through the same client, so that the proof
            // covers the nodes that have answered.
            let proven = match has_free {
                true => self.claims.prove(&client, cluster, &store).await,
                // No blob is to be deleted, so there is nothing to prove.
                false => Ok(Proven::Everywhere),
            };
            // Every open session delays the end of unlinked files.
            if let Err(error) = client.close().await {
                tracing::debug!(%error, "cannot close the collector's sessions");
            }
            if let Ok(mut past) = self.past.lock() {
                past.push(client.past());
            }
            // Delete no strays if something may need them (`objection`), or a clone is not ruled out (`doubt_of_strays`).
            if let Some(problem) = objection?.or_else(|| self.doubt_of_strays(cluster).filter(|_| has_strays)) {
                return Ok(Deleted {
                    gone: Vec::new(),
                    problem: Some(problem),
                    again: true,
                });
            }
            match verdict? {
                Verdict::Delete {
                    free,
                    handed_over,
                    epoch,
                } => {
                    let mut outcome = match proven {
                        Ok(Proven::Everywhere) => delete(&store, &free, epoch, &cluster.removed_regions).await,
                        // A bucket could not be examined. The others are cleared now, but no blob counts as gone.
                        Ok(Proven::Only(store, failure)) => {
                            store.delete_fenced(&free, None, epoch).await;
                            postponed(&failure)
                        }
                        Err(failure) => postponed(&failure),
                    };

                    // Another group deletes these blobs, so this group only drops its rows for them.
                    outcome.gone.extend(handed_over);
                    Ok(outcome)
                }
                Verdict::FilesMoved => Ok(Deleted {
                    gone: Vec::new(),
                    problem: None,
                    again: true,
                }),
                Verdict::MissedGroup(group) => {
                    let problem = format!("group {group} is new, and no reachable node knows its members");
                    Err(Failure::new(ErrorKind::Unavailable, problem))
                }
                Verdict::WrongAnswer => {
                    let problem = "internal error: the collector got an answer that does not match its request";
                    Err(Failure::new(ErrorKind::Other, problem))
                }
            }
        })
    }
}

/// Why nothing may be deleted now, if so. A lost region's last updates may refer to any blob.
pub fn pause(cluster: &Cluster) -> Option<String> {
    let lost = cluster.regions.iter().find(|region| region.lost.is_some())?;
    Some(format!(
        "no blob is deleted until region {} has returned or is removed",
        lost.name
    ))
}

fn postponed(failure: &Failure) -> Deleted {
    Deleted {
        gone: Vec::new(),
        problem: Some(failure.message()),
        again: true,
    }
}

async fn delete(store: &BlobStore, free: &[BlobId], epoch: u64, removed: &[config::Region]) -> Deleted {
    // A blob whose origin's bucket is unknown must not count as deleted, unless that bucket is abandoned: it would
    // leak.
    let is_known =
        |blob: &&BlobId| store.knows(Region(blob.origin)) || removed.iter().any(|region| region.number == blob.origin);
    let (known, unknown): (Vec<BlobId>, Vec<BlobId>) = free.iter().partition(is_known);
    // `None`: from all buckets. Nothing is deleted if one of them has a later epoch than `epoch`.
    let failed = store.delete_fenced(&known, None, epoch).await;
    let left: BTreeSet<_> = failed.iter().map(|(id, _)| *id).collect();
    // A refusal is permanent; only transient errors are retried.
    let again = failed
        .iter()
        .any(|(_, error)| error.class() == datastore::ErrorClass::Retry);
    let mut problem = failed.into_iter().next().map(|(_, error)| error.to_string());
    if let Some(blob) = unknown.first() {
        problem = Some(format!(
            "the bucket of region number {} is not usable from this machine",
            blob.origin
        ));
    }
    let gone = known.into_iter().filter(|blob| !left.contains(blob)).collect();
    Deleted { gone, problem, again }
}

impl BlobDeleter for Deleter {
    fn delete(&self, group: GroupId, blobs: &[BlobId]) -> Deleted {
        let deleted = self.runtime.block_on(self.delete_free(Some(group), blobs));
        deleted.unwrap_or_else(|failure| postponed(&failure))
    }

    fn strays(&self) -> u64 {
        self.strays.load(Ordering::Relaxed)
    }
}

/// Fails if the cluster has groups that its configuration here does not name.
pub fn check_known(cluster: &Cluster, groups: impl IntoIterator<Item = GroupId>) -> Result {
    let stranger = groups
        .into_iter()
        .find(|id| cluster.groups.iter().all(|group| group.id != *id));
    let Some(id) = stranger else { return Ok(()) };
    let problem = format!(
        "{}: the cluster has a group number {id} that is not in this file: get the cluster's current configuration",
        cluster.file.display()
    );
    Err(Failure::new(ErrorKind::Config, problem))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use datastore::faulty::{Fault, Operation, memory_bucket};
    use datastore::{Direct, StoreLimits};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn failed_deletion_is_retried_soon_unless_denied() {
        let (bucket, faults) = memory_bucket("here");
        let limits = StoreLimits {
            deadline: Duration::from_secs(2),
            ..StoreLimits::default()
        };
        let store = BlobStore::new(Region(0), [(Region(0), bucket)], None, Arc::new(Direct), limits).unwrap();
        let blob = BlobId {
            origin: 0,
            writer: 1,
            sequence: 1,
        };
        for (fault, again) in [(Fault::Deny, false), (Fault::Fail, true)] {
            faults.always(Operation::Delete, Some(fault));
            let outcome = delete(&store, &[blob], 0, &[]).await;
            assert!(outcome.gone.is_empty() && outcome.problem.is_some(), "{fault:?}");
            assert_eq!(outcome.again, again, "{fault:?}");
        }
        faults.heal();
        assert_eq!(delete(&store, &[blob], 0, &[]).await.gone, [blob]);
    }
}
