//! Copies blobs to the regions whose buckets should have them. `metadata::wire::copies` has the groups' side.
//!
//! One worker per group and direction claims tasks, copies them, and reports with its next claim. A worker that dies
//! leaves nothing behind but claims, which expire.
//!
//! A *task* is one blob that a region's bucket lacks, and a *claim* reserves some tasks for one worker for a limited
//! time. The replicators of the target region normally make the copies. Another region's replicator *stands in* while
//! those are absent. A *direction* is a pair of regions: the *origin*, in which a blob was written, and the target.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use backoff::Backoff;
use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::units::ByteSize;
use datastore::{BlobStore, Region};
use fs_client::Client;
use fs_client::connect::{self, ClientOptions};
use futures::StreamExt;
use metadata::wire::copies::{Backlog, Claim, CopyStatus, CopyTask, Direction};
use metadata::wire::imports::ImportChange;
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::types::{BLOB_BYTES_MAX, BlobRef, TimeNs};
use multicast::ids::GroupId;
use multicast::levels::IMPORT_RECORDS_LEVEL;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::{Instant, sleep, timeout};

use crate::cloud_entry::CloudEntry;
use crate::copy_round::{Ending, Round, put_slices_last};
use crate::pace::Pace;

/// Copies under way per worker, and their bytes per direction.
const BLOBS_AT_ONCE: usize = 64;
const BYTES_AT_ONCE: usize = 32 << 20;
/// A claim covers this many seconds of the allowed rate, and at most `CLAIM_BYTES_MAX` bytes.
const CLAIM_SECONDS: u64 = 4;
const CLAIM_BYTES_MAX: u64 = 64 << 20;
const CLAIM_LASTS_MAX: Duration = Duration::from_secs(120);
/// A worker without tasks keeps its session for this long. An open session delays the removal of unlinked files.
const LINGER: Duration = Duration::from_secs(10);
/// The pauses of a worker whose copies all fail.
const PAUSE_FIRST: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// The pause of a worker that has only failed to read imported objects. New blobs wait for it, so it does not grow.
const PAUSE_FOR_SOURCES: Duration = Duration::from_millis(250);
/// A region's own replicators count as absent if none has claimed a task for this long.
const ABSENT: Duration = Duration::from_secs(60);
/// Another region's replicator stands in only once a copy has been due for this long.
const OVERDUE: Duration = Duration::from_secs(3);

/// The workers of one process.
pub struct Replicator {
    client_options: ClientOptions,
    pace: Pace,
    workers: Mutex<BTreeMap<(GroupId, Direction), Arc<Worker>>>,
    /// The memory for each direction's blobs, so that a bucket that hangs, at either end, holds up no other.
    budgets: Mutex<BTreeMap<Direction, Arc<Semaphore>>>,
    /// Lives while a worker does.
    client: Mutex<Weak<Client>>,
    store: Mutex<Option<BlobStore>>,
}

#[derive(Default)]
struct Worker {
    is_due: Notify,
    /// The target's own replicators are back.
    is_relieved: AtomicBool,
    entry: CloudEntry,
}

/// The time since a group's `time`, by this machine's clock; `None` if it has not come.
pub fn age(time: TimeNs) -> Option<Duration> {
    (SystemTime::UNIX_EPOCH + Duration::from_nanos(time.0.max(0).unsigned_abs()))
        .elapsed()
        .ok()
}

fn is_unattended(backlog: &Backlog) -> bool {
    age(backlog.claimed_there).is_some_and(|silence| silence >= ABSENT)
}

impl Replicator {
    /// A replicator for the region of `client_options` that copies up to `rate` per second.
    pub fn new(client_options: ClientOptions, rate: ByteSize) -> Arc<Replicator> {
        let (workers, budgets, client, store) = Default::default();
        Arc::new(Replicator {
            client_options,
            pace: Pace::new(rate),
            workers,
            budgets,
            client,
            store,
        })
    }

    /// Starts or wakes the workers that a group has tasks for. With `stands_in`, also for other regions that have no
    /// replicator at work. Must be called inside a runtime.
    pub fn consider(self: &Arc<Self>, cluster: &Cluster, group: GroupId, status: &CopyStatus, stands_in: bool) {
        // Workers keep the store for as long as they have tasks.
        if let Some(store) = &*self.store.lock() {
            connect::learn_replaced_buckets(cluster, store);
        }
        let own = cluster.region_number(&self.client_options.region);
        for (direction, backlog) in &status.backlogs {
            let (key, overdue) = ((group, *direction), backlog.next_due().and_then(age));
            let is_wanted = cluster
                .numbered_region(direction.target)
                .is_none_or(|target| target.is_in_use());
            let is_ours = is_wanted && (direction.target == own || (stands_in && is_unattended(backlog)));
            let is_due = is_ours && overdue.is_some_and(|overdue| direction.target == own || overdue >= OVERDUE);
            let mut workers = self.workers.lock();
            if let Some(worker) = workers.get(&key) {
                worker.entry.choose(cluster, own, *direction, status);
                worker.is_relieved.store(!is_ours, Ordering::Relaxed);
                if is_due {
                    worker.is_due.notify_one();
                }
            } else if is_due {
                let worker = workers.entry(key).or_default().clone();
                worker.entry.choose(cluster, own, *direction, status);
                tokio::spawn(self.clone().run(cluster.clone(), key, worker));
            }
        }
    }

    async fn run(self: Arc<Self>, cluster: Cluster, key: (GroupId, Direction), worker: Arc<Worker>) {
        let worked = async {
            let (store, client) = (self.store(&cluster)?, self.client(&cluster)?);
            let (home, direction) = key;
            let worked = self.work(&cluster, &client, &store, home, direction, &worker).await;
            if let Some(client) = Arc::into_inner(client)
                && let Err(error) = client.close().await
            {
                tracing::debug!(%error, "cannot close the replicator's sessions");
            }
            worked
        };
        if let Err(failure) = worked.await {
            let (group, problem) = (cluster.group_name(key.0), failure.message());
            tracing::warn!(group, problem, "copying of blobs is postponed; see `globalfs status`");
            sleep(LINGER).await;
        }
        self.workers.lock().remove(&key);
    }

    fn store(&self, cluster: &Cluster) -> Result<BlobStore> {
        let mut kept = self.store.lock();
        if let Some(store) = &*kept {
            connect::learn_regions(cluster, store);
            return Ok(store.clone());
        }
        Ok(kept
            .insert(connect::store_unchecked(
                cluster,
                &self.client_options,
                cluster.watch_wan()?,
            )?)
            .clone())
    }

    fn client(&self, cluster: &Cluster) -> Result<Arc<Client>> {
        let mut shared = self.client.lock();
        if let Some(client) = shared.upgrade() {
            return Ok(client);
        }
        let client = Arc::new(connect::connect(cluster, &self.client_options)?);
        *shared = Arc::downgrade(&client);
        Ok(client)
    }

    /// Claims and copies tasks until none has come for `LINGER`, or the worker is relieved. One update both reports the
    /// previous copies and makes the next claim.
    async fn work(
        &self,
        cluster: &Cluster,
        client: &Client,
        store: &BlobStore,
        home: GroupId,
        direction: Direction,
        worker: &Worker,
    ) -> Result {
        let claim @ Claim { lasts_ms, .. } = Claim {
            bytes_max: self
                .pace
                .bytes_per_second()
                .saturating_mul(CLAIM_SECONDS)
                .min(CLAIM_BYTES_MAX),
            // A copy that arrives after its blob was collected would stay as a stray.
            lasts_ms: CLAIM_LASTS_MAX.min(cluster.timeouts.collect / 4).as_millis().max(1) as u32,
            is_in_target: store.local().0 == direction.target,
        };
        let mut round = Round::default();
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
        let mut has_warned_of_sources = false;
        loop {
            // If all copies of the last round have failed, the worker reports them without a new claim, and pauses.
            let ending = round.ending();
            let is_relieved = worker.is_relieved.load(Ordering::Relaxed);
            let goes_on = !is_relieved && matches!(ending, Ending::Idle | Ending::Progress);
            report_gone(client, home, round.gone).await;
            let op = FsOp::Replicate {
                home,
                direction,
                reports: round.reports,
                claim: if goes_on { Some(claim) } else { None },
            };
            let mut tasks = match client.update(op).await.map_err(connect::client_failure)? {
                Ok(Done::Claimed(tasks)) => tasks,
                other => {
                    return Err(Failure::new(
                        ErrorKind::Other,
                        format!("unexpected reply from the group: {other:?}"),
                    ));
                }
            };
            match ending {
                Ending::BucketsFailed(problem) => {
                    let group = cluster.group_name(home);
                    tracing::warn!(group, problem, "cannot copy blobs; see `globalfs data status`");
                    sleep(backoff.next_full_pause()).await;
                }
                Ending::SourcesFailed(problem) => {
                    if !has_warned_of_sources {
                        let group = cluster.group_name(home);
                        tracing::warn!(group, problem, "cannot copy imported files; see `globalfs data status`");
                        has_warned_of_sources = true;
                    }
                    sleep(PAUSE_FOR_SOURCES).await;
                }
                Ending::Idle | Ending::Progress => {
                    if is_relieved || (tasks.is_empty() && timeout(LINGER, worker.is_due.notified()).await.is_err()) {
                        return Ok(());
                    }
                }
            }

            // For up to a quarter of the claim, `await_blob` waits for another region of this cloud to fetch a blob
            // from another cloud first, because copying it from there is cheaper.
            let until = Instant::now() + Duration::from_millis(u64::from(lasts_ms) / 4);
            let running = Mutex::new(Round::default());
            let generation = store.bucket_generation();
            put_slices_last(&mut tasks);
            let copies = futures::stream::iter(tasks).for_each_concurrent(BLOBS_AT_ONCE, |task| {
                self.copy(store, direction, worker, task, until, &running)
            });
            copies.await;
            round = running.into_inner();
            let reports = round.reports.into_iter();
            round.reports = reports.map(|report| report.in_bucket_generation(generation)).collect();
            if round.ending() == Ending::Progress {
                backoff.reset();
            }
        }
    }

    async fn copy(
        &self,
        store: &BlobStore,
        direction: Direction,
        worker: &Worker,
        task: CopyTask,
        until: Instant,
        round: &Mutex<Round>,
    ) {
        if !task.may_exist {
            worker.entry.await_blob(store, task.blob.id, until).await;
        }
        let budget = {
            let mut budgets = self.budgets.lock();
            budgets
                .entry(direction)
                .or_insert_with(|| Arc::new(Semaphore::new(BYTES_AT_ONCE)))
                .clone()
        };
        let _room = budget.acquire_many(task.blob.len_bytes.min(BLOB_BYTES_MAX)).await;
        if round.lock().skip_if_silent(&task) {
            return;
        }
        sleep(self.pace.reserve(task.blob.len_bytes.into())).await;
        let copied = store.copy(&task.blob, Region(direction.target), task.may_exist).await;
        round.lock().note(&task, copied);
    }
}

/// Tells a group that the objects of these slices are gone. If that fails, their next failed copies repeat it.
async fn report_gone(client: &Client, home: GroupId, slices: Vec<BlobRef>) {
    if slices.is_empty()
        || !client
            .level(home)
            .await
            .is_ok_and(|level| level >= IMPORT_RECORDS_LEVEL)
    {
        return;
    }
    let change = ImportChange::Gone(slices);
    let outcome = client.update(FsOp::Import { home, change }).await;
    if !matches!(outcome, Ok(Ok(_))) {
        tracing::debug!(?outcome, "cannot report imported objects as gone");
    }
}
