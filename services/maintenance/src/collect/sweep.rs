//! The sweep: finds and deletes strays, the blobs that a mount has uploaded and that no update has named.
//!
//! No group knows a stray, so only a listing of the bucket finds it. A *pass* lists the bucket's 256 *shards*
//! (sub-folders), and gives every blob that is older than `timeouts.stray` to the collector's decision. The next shard
//! is saved in the node's data folder. It is a node's *turn* to sweep a bucket while no node answers that comes before
//! it in `sweepers`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime};

use cluster::config::{self, Cluster, Node};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use datastore::{BlobStore, ListedObject, Region};
use fs_client::connect;
use futures::StreamExt;
use futures::future::join_all;
use metadata::wire::types::BlobId;
use partition_replica::Deleted;
use partition_replica::status::SweptBucket;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{Deleter, STATUS_TIMEOUT};

/// Objects that are checked in one batch.
const BATCH: u32 = 256;
/// Objects per second, unless a rate is configured or a pass would take longer than `timeouts.stray`.
const RATE_MIN: u32 = 100;
/// The highest rate, in objects per second, that is chosen for a large bucket.
const RATE_MAX: u32 = 16 * BATCH;
/// The shortest pause between passes is `timeouts.stray` divided by this.
const PASSES_PER_STRAY_AGE: u32 = 60;
/// Listing costs a request per thousand blobs, so the pause grows by its shortest length for every this many blobs, up
/// to [`PAUSES_MAX`] times that length.
const BLOBS_PER_PAUSE: u64 = 10_000;
const PAUSES_MAX: u64 = 15;
/// The longest pause before the first pass, and between two checks of whose turn it is during a pass.
const TURN_INTERVAL: Duration = Duration::from_secs(60);

/// Scans buckets repeatedly and at a bounded rate. Resumes after a restart.
pub struct Sweep {
    deleter: Arc<Deleter>,
    node: Node,
    rate: Option<u32>,
    age: Duration,
    /// The node's data folder.
    data: PathBuf,
    census: watch::Sender<Census>,
}

/// The blobs and their bytes in each shard of each bucket, when the sweep last listed it.
#[derive(Default)]
struct Census(BTreeMap<String, BTreeMap<u8, (u64, u64)>>);

impl Census {
    fn complete_buckets(&self) -> Vec<SweptBucket> {
        let complete = self.0.iter().filter(|(_, shards)| shards.len() > u8::MAX.into());
        let total = |(region, shards): (&String, &BTreeMap<u8, (u64, u64)>)| SweptBucket {
            region: region.clone(),
            blobs: shards.values().map(|(blobs, _)| blobs).sum(),
            stored_bytes: shards.values().map(|(_, bytes)| bytes).sum(),
        };
        complete.map(total).collect()
    }
}

impl Sweep {
    /// `None` if sweeping is off.
    pub fn of(cluster: &Cluster, node: &Node, deleter: &Arc<Deleter>, data: &Path) -> Option<Sweep> {
        let (rate, age) = (cluster.limits.sweep_rate, cluster.timeouts.stray);
        let census = watch::Sender::default();
        (rate != Some(0)).then(|| Sweep {
            deleter: deleter.clone(),
            node: node.clone(),
            rate,
            age,
            data: data.into(),
            census,
        })
    }

    /// Reports the contents of the buckets that are this node's to sweep, once it has listed all of one.
    pub fn reporter(&self) -> impl Fn() -> Vec<SweptBucket> + use<> {
        let census = self.census.subscribe();
        move || census.borrow().complete_buckets()
    }

    /// Sweeps until the runtime stops.
    pub async fn run(self) {
        let pause = self.age / PASSES_PER_STRAY_AGE;
        // The other nodes may be starting too.
        sleep(pause.min(TURN_INTERVAL)).await;
        loop {
            let cluster = &self.deleter.present();
            self.census
                .send_modify(|census| census.0.retain(|region, _| cluster.region(region).is_ok()));
            let has_own_bucket =
                |region: &&config::Region| cluster.sharing_bucket(region).first() == Some(&region.number);
            let pass = async |region: &config::Region| {
                if let Err(failure) = self.pass(cluster, region).await {
                    let (region, problem) = (&region.name, failure.message());
                    tracing::warn!(
                        region,
                        problem,
                        "the sweep of a bucket is postponed; see `globalfs status`"
                    );
                }
            };
            if super::pause(cluster).is_none() {
                join_all(cluster.regions.iter().filter(has_own_bucket).map(pass)).await;
            }
            let blobs = self
                .census
                .borrow()
                .complete_buckets()
                .iter()
                .map(|bucket| bucket.blobs)
                .max()
                .unwrap_or(0);
            sleep(pause * PAUSES_MAX.min(1 + blobs / BLOBS_PER_PAUSE) as u32).await;
        }
    }

    /// Sweeps the rest of a region's bucket, for as long as it is this node's turn.
    async fn pass(&self, cluster: &Cluster, region: &config::Region) -> Result {
        let is_own = region.name == self.node.region;
        let position = self.data.join(if is_own {
            "sweep".into()
        } else {
            format!("sweep-{}", region.number)
        });
        let first = fs::read_to_string(&position)
            .ok()
            .and_then(|text| text.trim().parse().ok())
            .unwrap_or(0);
        let has_turn = async || {
            let has_turn = self.has_turn(cluster, region).await?;
            if !has_turn {
                self.census.send_modify(|census| _ = census.0.remove(&region.name));
            }
            Result::Ok(has_turn)
        };
        if !has_turn().await? {
            return Ok(());
        }
        let (store, bucket) = (
            self.deleter.store(cluster, cluster.watch_wan()?)?,
            Region(region.number),
        );
        // The blobs and bytes of each shard. They are counted by each blob's own shard, and not by the listing's
        // position, because some stores list in no order.
        let mut totals: BTreeMap<u8, (u64, u64)> = (first..=u8::MAX).map(|shard| (shard, (0, 0))).collect();

        // Publishes the totals of the shards up to `last`, and saves the next shard as the place to resume.
        let finish = |totals: &BTreeMap<u8, (u64, u64)>, last: u8| {
            let done = totals.range(..=last).map(|(shard, found)| (*shard, *found));
            self.census
                .send_modify(|census| census.0.entry(region.name.clone()).or_default().extend(done));
            if let Err(error) = fs::write(&position, last.wrapping_add(1).to_string()) {
                tracing::warn!(%error, path = %position.display(), "cannot save the sweep's position; check the disk");
            }
        };
        let (mut listing, mut checked) = (store.list_from(bucket, first), Instant::now());
        let (mut old, mut shard, mut looked_at) = (Vec::new(), first, 0_u32);
        let (mut rate, mut paced) = (self.rate.unwrap_or(RATE_MIN), Instant::now());
        while let Some(listed) = listing.next().await {
            match listed.or_kind(ErrorKind::Other)? {
                ListedObject::Blob {
                    id,
                    modified,
                    len_bytes,
                } => {
                    // A decision asks every group, so it waits for a second's worth of full batches.
                    if old.len() >= rate.min(RATE_MAX).next_multiple_of(BATCH) as usize {
                        self.delete(&store, bucket, &std::mem::take(&mut old)).await?;
                    }

                    // The saved position must not pass a blob that still waits for its decision.
                    if id.shard() > shard && old.is_empty() {
                        shard = id.shard();
                        finish(&totals, shard - 1);
                    }
                    totals
                        .entry(id.shard())
                        .and_modify(|(blobs, bytes)| (*blobs, *bytes) = (*blobs + 1, *bytes + len_bytes));
                    old.extend(self.is_old(modified).then_some(id));
                }
                ListedObject::Foreign { path } => tracing::debug!(path, "the sweep skips an object that is not a blob"),
            }
            looked_at = looked_at.wrapping_add(1);
            if looked_at.is_multiple_of(BATCH) {
                let listed = totals.values().map(|(blobs, _)| *blobs).filter(|blobs| *blobs > 0);
                rate = self.rate.unwrap_or_else(|| rate_for(listed, self.age));
                // Decisions count as part of the pause, but a long one is not made up for.
                paced = paced.max(Instant::now() - Duration::from_secs(1)) + Duration::from_secs(1) * BATCH / rate;
                sleep(paced.saturating_duration_since(Instant::now())).await;
            }
            if checked.elapsed() >= TURN_INTERVAL {
                if !has_turn().await? {
                    return Ok(());
                }
                checked = Instant::now();
            }
        }
        self.delete(&store, bucket, &old).await?;
        finish(&totals, u8::MAX);
        sleep(Duration::from_secs(1) * (looked_at % BATCH) / rate).await;
        Ok(())
    }

    /// True if no node answers that comes before this one. Two nodes that both sweep only waste requests.
    async fn has_turn(&self, cluster: &Cluster, region: &config::Region) -> Result<bool> {
        let client = connect::connect(cluster, &self.deleter.client_options)?;
        let mut has_turn = true;
        for node in sweepers(cluster, region)
            .into_iter()
            .take_while(|node| node.id != self.node.id)
        {
            if let Ok(Ok(_)) = timeout(STATUS_TIMEOUT, client.node_directory(node.id)).await {
                has_turn = false;
                break;
            }
        }
        if let Err(error) = client.close().await {
            tracing::debug!(%error, "cannot close the sweep's client");
        }
        Ok(has_turn)
    }

    fn is_old(&self, modified: SystemTime) -> bool {
        modified.elapsed().is_ok_and(|age| age >= self.age)
    }

    async fn delete(&self, store: &BlobStore, region: Region, blobs: &[BlobId]) -> Result {
        let batches = blobs
            .chunks(BATCH as usize)
            .map(|batch| self.delete_batch(store, region, batch));
        join_all(batches).await.into_iter().collect()
    }

    async fn delete_batch(&self, store: &BlobStore, region: Region, blobs: &[BlobId]) -> Result {
        // All blobs of another cluster would look like strays.
        store.confirm(region).await.or_kind(ErrorKind::Config)?;
        let Deleted { gone, problem, again } = self.deleter.delete_free(None, blobs).await?;
        if !gone.is_empty() {
            self.deleter.strays.fetch_add(gone.len() as u64, Ordering::Relaxed);
            tracing::info!(count = gone.len(), "the sweep deleted blobs that were never referenced");
        }
        match problem {
            Some(problem) if again => return Err(Failure::new(ErrorKind::Other, problem)),
            // Repeating this shard would not help, and would keep the sweep from all later ones.
            Some(problem) => {
                tracing::warn!(
                    problem,
                    "the sweep cannot delete some blobs, and leaves them for its next pass"
                )
            }
            None => {}
        }
        Ok(())
    }
}

/// The nodes in the order in which they sweep a region's bucket: its own first, and last those of mirrors, whose
/// credentials may only read elsewhere.
pub(crate) fn sweepers<'a>(cluster: &'a Cluster, region: &config::Region) -> Vec<&'a Node> {
    let is_mirror = |node: &Node| cluster.region(&node.region).is_ok_and(config::Region::is_read_only);
    let mut nodes: Vec<&Node> = cluster.nodes.iter().collect();
    nodes.sort_by_key(|node| (node.region != region.name, is_mirror(node)));
    nodes
}

/// The rate at which one pass takes `time`, judging by the blobs in the shards that were seen so far.
fn rate_for(shards: impl Iterator<Item = u64>, time: Duration) -> u32 {
    let (count, blobs) = shards.fold((0, 0), |(count, sum), blobs| (count + 1, sum + blobs));
    let expected = blobs * (u64::from(u8::MAX) + 1) / u64::max(count, 1);
    (expected / time.as_secs().max(1)).clamp(RATE_MIN.into(), RATE_MAX.into()) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_follows_the_size_of_the_bucket() {
        let rate = |shards: &[u64]| rate_for(shards.iter().copied(), Duration::from_secs(86_400));
        assert_eq!(
            [rate(&[]), rate(&[1000, 1000]), rate(&[1 << 40])],
            [RATE_MIN, RATE_MIN, RATE_MAX]
        );
        // 256 TB in blobs of 4 MiB.
        assert_eq!(rate(&[240_000; 10]), 711);
    }
}
