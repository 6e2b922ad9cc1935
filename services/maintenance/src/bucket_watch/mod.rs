//! Notices when a bucket fails, or is emptied or replaced, while the metadata still list copies in it.
//!
//! Every node probes every bucket by reading its *stamp*, the object that names the bucket's owner and holds a random
//! id. One node for each bucket, its *warden*, probes often, and also looks for a sample of the blobs that should be
//! there. If the stamp has changed or a blob is missing, the warden records in the *registry* (rows of the group
//! `global`) that the bucket's copies no longer count. [`crate::refill`] acts on that record.

mod probe;
pub mod sample;
mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant, SystemTime};

use cluster::config::{Cluster, Node, Region};
use cluster::error::Result;
use datastore::BucketConfig;
use fs_client::Client;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use maintenance_core::promise::bucket::{self, Probe};
use metadata::wire::registry::{BucketIncarnation, Record, Subject};
use partition_replica::status::{BucketReport, NodeStatus, ProbeRequests};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use self::probe::Prober;
use self::schedule::Schedule;
use crate::collect::sweepers;
use crate::registry::Feed;

/// How often the watcher of a bucket checks whether a probe is due.
const TICK: Duration = Duration::from_millis(200);
/// How often the node looks for new regions, and for wardens that are down.
const WARDEN_INTERVAL: Duration = Duration::from_secs(3);
/// A node that has run for less time may not have connected to all its peers, and assumes that they are up.
const UPTIME_MIN_MS: u64 = 10_000;
/// A probe that takes longer has failed. Such a slow bucket is of no use to mounts either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// A node's last report on each region's bucket, by the region's number.
pub type Reports = BTreeMap<u16, BucketReport>;

/// The probes of one node.
pub struct Watch {
    /// The node that probes.
    pub node: Node,
    /// A client for reads.
    pub client: Client,
    /// The cluster as it is now.
    pub present: watch::Receiver<Cluster>,
    /// The node's copy of the registry.
    pub registry: Feed,
    /// The probes that clients have asked for.
    pub requests: watch::Receiver<ProbeRequests>,
    /// Where the results are published.
    pub reports: watch::Sender<Reports>,
}

/// What a probe depends on. When any of it changes, the bucket is probed at once, ahead of the schedule.
#[derive(PartialEq)]
struct Inputs {
    bucket: BucketConfig,
    /// The modification time of the bucket's credentials file.
    credentials_changed: Option<SystemTime>,
    is_warden: bool,
    /// This node is the warden and has read the registry, so it can sample and record.
    has_registry: bool,
    requests: ProbeRequests,
}

/// Converts a node's report into the form in which the bucket's health is judged.
pub fn probe_of(report: &BucketReport) -> Probe {
    match (&report.problem, report.stamp.clone()) {
        (Some(_), _) => Probe::Failed,
        (None, None) => Probe::Unstamped,
        (None, Some(stamp)) => Probe::Stamped {
            incarnation: BucketIncarnation {
                generation: report.generation,
                stamp,
            },
            lacks_blobs: report.lacks_blobs,
        },
    }
}

impl Watch {
    /// Probes until `own_status` returns `None`. Blocks now and then, and so needs a thread of its own.
    pub async fn run(self, own_status: impl Fn() -> Option<NodeStatus>) {
        // The numbers of the regions whose warden this node is.
        let warden_of = watch::Sender::new(BTreeSet::new());
        let mut watched = BTreeSet::new();
        let mut watchers = FuturesUnordered::new();

        while let Some(status) = own_status() {
            let cluster = self.present.borrow().clone();
            let is_up = |node: &&Node| {
                status.uptime_ms < UPTIME_MIN_MS || status.peers.get(&node.name).is_none_or(|link| link.connected)
            };
            // A bucket's warden is the first of the candidates for its sweep that is up, as this node sees it.
            let is_ours = |region: &&Region| {
                sweepers(&cluster, region)
                    .into_iter()
                    .find(is_up)
                    .is_some_and(|first| first.id == self.node.id)
            };
            warden_of.send_replace(
                cluster
                    .regions
                    .iter()
                    .filter(is_ours)
                    .map(|region| region.number)
                    .collect(),
            );

            let new = cluster.regions.iter().filter(|region| watched.insert(region.number));
            watchers.extend(new.map(|region| self.watch(region.number, warden_of.subscribe())));
            // The watchers never end. Polling them here is what runs them until the next round.
            let _ = timeout(WARDEN_INTERVAL, watchers.next()).await;
        }
    }

    /// Probes the bucket of region `number` whenever a probe is due. Never returns.
    async fn watch(&self, number: u16, warden_of: watch::Receiver<BTreeSet<u16>>) {
        let mut prober = Prober::default();
        let mut last: Option<Inputs> = None;
        let mut due = Instant::now();
        loop {
            let region = self.present.borrow().numbered_region(number).cloned();
            let is_used = |region: &Region| region.is_in_use() || region.name == self.node.region;
            match region.filter(|region| is_used(region) && region.bucket.url != BucketConfig::UNCHOSEN) {
                None => self.reports.send_modify(|reports| _ = reports.remove(&number)),
                Some(region) => {
                    let inputs = self.inputs(&region, warden_of.borrow().contains(&number));
                    if last.as_ref() != Some(&inputs) || Instant::now() >= due {
                        let must_sample =
                            inputs.requests.sampling_round > last.map_or(0, |last| last.requests.sampling_round);
                        let pause = self.probe(&mut prober, &region, &inputs, must_sample).await;
                        due = Instant::now() + pause;
                        last = Some(inputs);
                    }
                }
            }
            sleep(TICK).await;
        }
    }

    fn inputs(&self, region: &Region, is_warden: bool) -> Inputs {
        Inputs {
            bucket: region.bucket.clone(),
            credentials_changed: region
                .bucket
                .credentials_file
                .as_ref()
                .and_then(|file| file.metadata().ok()?.modified().ok()),
            is_warden,
            has_registry: is_warden && self.registry.borrow().is_some(),
            requests: *self.requests.borrow(),
        }
    }

    /// Probes the bucket and publishes the report. A warden also updates the registry. Returns the pause until the next
    /// probe.
    async fn probe(&self, prober: &mut Prober, region: &Region, inputs: &Inputs, must_sample: bool) -> Duration {
        let cluster = &self.present.borrow().clone();
        let schedule = Schedule::of(cluster.regions.len(), cluster.nodes.len());
        let before = self.reports.borrow().get(&region.number).cloned().unwrap_or_default();
        let record = self
            .registry
            .borrow()
            .as_ref()
            .and_then(|registry| registry.bucket(region.number).cloned());
        let mut report = BucketReport {
            region: region.name.clone(),
            is_own: region.name == self.node.region,
            is_warden: inputs.is_warden,
            generation: region.history.replaced.len() as u32,
            // A missing blob stays in the report until the registry has recorded it.
            lacks_blobs: before.lacks_blobs && inputs.is_warden,
            round: inputs.requests.round,
            ..BucketReport::default()
        };

        // Setting a policy stamps its buckets. So a bucket of a policy had a stamp even if it has no record, as when it
        // was replaced before its first record.
        let is_in_policy = || {
            self.registry.borrow().as_ref().is_some_and(|registry| {
                cluster
                    .groups
                    .iter()
                    .any(|group| registry.regions_needing(group.id).contains(&region.number))
            })
        };
        let was_stamped = record.is_some() || is_in_policy();

        let probing = async {
            let bucket = prober
                .check(cluster, region, &mut report, schedule.write, was_stamped)
                .await?;
            let is_thorough = must_sample || record.is_none();
            if inputs.has_registry && report.stamp.is_some() && prober.is_sample_due(schedule.sample, is_thorough) {
                let count = if is_thorough { sample::THOROUGH } else { sample::ROUTINE };
                report.lacks_blobs |= sample::lacks_any(&self.client, cluster, (region, &bucket), count).await?;
            }
            Result::Ok(())
        };
        report.problem = match timeout(PROBE_TIMEOUT, probing).await {
            Ok(probed) => probed.err().map(|failure| failure.message()),
            Err(_) => Some(format!(
                "bucket {}: no answer within {PROBE_TIMEOUT:?}",
                region.bucket.url
            )),
        };

        match &report.problem {
            problem if *problem == before.problem => {}
            Some(problem) => tracing::warn!(
                region = region.name,
                problem,
                "the bucket is failing; check its service and credentials"
            ),
            None => tracing::info!(region = region.name, "the bucket works again"),
        }
        self.reports
            .send_modify(|reports| _ = reports.insert(region.number, report.clone()));

        // The registry is updated if the probe has found another stamp than it records, or missing blobs.
        let revised = bucket::revised(region.number, record.as_ref(), &probe_of(&report));
        if inputs.has_registry && region.is_in_use() && revised.is_some() && (revised != record || report.lacks_blobs) {
            match self.record(cluster, region.number, &probe_of(&report)).await {
                Ok(()) => self.reports.send_modify(|reports| {
                    _ = reports
                        .entry(region.number)
                        .and_modify(|report| report.lacks_blobs = false)
                }),
                Err(failure) => tracing::debug!(problem = failure.message(), "cannot record the bucket yet"),
            }
        }
        schedule.pause(&report, region.bucket.is_folder(), record.is_some())
    }

    /// Writes a probe's result to the registry, and tries again if the record has changed meanwhile. Uses a short-lived
    /// client, because every open session delays the deletion of unlinked files.
    async fn record(&self, cluster: &Cluster, region: u16, probe: &Probe) -> Result {
        let options = ClientOptions::of_node(&self.node, "warden", PROBE_TIMEOUT / 2);
        connect::with_client(cluster, &options, async |client| {
            loop {
                let registry = client.registry().await.map_err(client_failure)?;
                let Some(record) = bucket::revised(region, registry.bucket(region), probe) else {
                    return Ok(());
                };
                let version = registry.version_of(Subject::Bucket(region));
                if client
                    .fs()
                    .trees()
                    .record(Record::Bucket(record), Some(version))
                    .await
                    .map_err(client_failure)?
                {
                    return Ok(());
                }
            }
        })
        .await
    }
}
