//! Decides when a node scrubs which bucket. A *scrub* compares a region's bucket with the metadata, and has the missing
//! blobs copied again.
//!
//! A scheduled scrub is due `timeouts.scrub` after the last one ended. Its progress is saved in a file, so it resumes
//! after a restart. The registry can also *request* a scrub, for the [refill](crate::refill) of a bucket that was
//! replaced or has lost blobs. Only the bucket's *warden*, the node that watches it, runs that one. It does not wait
//! for the schedule, and is repeated until one that began after the settling time has completed.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use cluster::config::{Cluster, Node, Region};
use cluster::error::Result;
use cluster::progress::Counter;
use fs_client::Consistency;
use fs_client::connect::{self, ClientOptions};
use partition_replica::status::ScrubStatus;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::bucket_watch::Reports;
use crate::refill::{RequestedScrub, SETTLING_TIME};
use crate::registry::Feed;
use crate::scrub::{Findings, Scrub};

/// The pause between looks at the schedule.
const TICK: Duration = Duration::from_secs(1);
/// The longest pause after a failure.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// The file `scrub` in a node's data folder, by region.
type Saved = BTreeMap<String, Bucket>;

#[derive(Default, Serialize, Deserialize)]
struct Bucket {
    /// The end of the last scrub, or else the time when this node took the bucket over.
    since_unix_s: u64,
    running: Option<Findings>,
    /// The end of the last attempt that has failed, or was part of a refill.
    #[serde(skip)]
    tried: Option<Instant>,
    status: ScrubStatus,
}

/// The scrubs of one node.
pub struct Schedule {
    node: Node,
    file: PathBuf,
    cluster: watch::Receiver<Cluster>,
    status: watch::Sender<Vec<ScrubStatus>>,
}

fn now_unix_s() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

impl Schedule {
    /// Also returns where the results appear.
    pub fn new(
        node: &Node,
        data: &Path,
        cluster: watch::Receiver<Cluster>,
    ) -> (Schedule, watch::Receiver<Vec<ScrubStatus>>) {
        let (status, results) = watch::channel(Vec::new());
        (
            Schedule {
                node: node.clone(),
                file: data.join("scrub"),
                cluster,
                status,
            },
            results,
        )
    }

    /// Scrubs until the process ends.
    pub async fn run(self, registry: Feed, reports: watch::Receiver<Reports>) {
        let mut saved: Saved = fs::read(&self.file)
            .ok()
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .unwrap_or_default();
        loop {
            let cluster = self.cluster.borrow().clone();

            // A node also scrubs the buckets whose warden it is, that is, which it probes and samples.
            let is_guarded = |region: &Region| {
                region.is_in_use()
                    && reports
                        .borrow()
                        .get(&region.number)
                        .is_some_and(|report| report.is_warden)
            };
            let regions: Vec<&Region> = cluster
                .regions
                .iter()
                .filter(|region| self.is_ours(&cluster, region) || is_guarded(region))
                .collect();
            saved.retain(|name, _| regions.iter().any(|region| region.name == *name));
            for region in regions {
                if !saved.contains_key(&region.name) {
                    let status = ScrubStatus {
                        region: region.name.clone(),
                        ..ScrubStatus::default()
                    };
                    saved.insert(
                        region.name.clone(),
                        Bucket {
                            since_unix_s: now_unix_s(),
                            running: None,
                            status,
                            tried: None,
                        },
                    );
                    self.save(&saved);
                }
                let bucket = &saved[&region.name];
                let requested = registry
                    .borrow()
                    .as_ref()
                    .and_then(|registry| RequestedScrub::of(registry, region))
                    .filter(|_| is_guarded(region));
                let is_old = now_unix_s().saturating_sub(bucket.since_unix_s) >= cluster.timeouts.scrub.as_secs();
                let pause = if requested.is_some() {
                    SETTLING_TIME
                } else {
                    PAUSE_MAX.min(cluster.timeouts.scrub / 4)
                };
                if (requested.is_some() || bucket.running.is_some() || is_old)
                    && bucket.tried.is_none_or(|at| at.elapsed() >= pause)
                {
                    self.scrub(&cluster, region, requested.as_ref(), &mut saved).await;
                }
            }
            self.status
                .send_replace(saved.values().map(|bucket| bucket.status.clone()).collect());
            tokio::time::sleep(TICK).await;
        }
    }

    /// A region's first node scrubs its bucket, and the cluster's first node those of regions without nodes.
    fn is_ours(&self, cluster: &Cluster, region: &Region) -> bool {
        let first = cluster
            .nodes
            .iter()
            .find(|node| node.region == region.name)
            .or(cluster.nodes.first());
        first.is_some_and(|first| first.id == self.node.id) && region.is_in_use()
    }

    async fn scrub(&self, cluster: &Cluster, region: &Region, requested: Option<&RequestedScrub>, saved: &mut Saved) {
        // A requested scrub begins anew; a scheduled one resumes.
        let mut findings = saved[&region.name]
            .running
            .clone()
            .filter(|_| requested.is_none())
            .unwrap_or_default();
        let done = self.go_on(cluster, region, requested, &mut findings, saved).await;
        let bucket = saved.entry(region.name.clone()).or_default();
        match done {
            Ok(_) => {
                let Findings {
                    blobs,
                    lost,
                    damaged,
                    unknown,
                    unwanted,
                    ..
                } = findings;
                tracing::info!(
                    region = region.name,
                    blobs,
                    lost,
                    damaged,
                    unknown,
                    unwanted,
                    "scrubbed the bucket"
                );
                let (since_unix_s, region, repairs) = (now_unix_s(), region.name.clone(), lost + damaged);
                let status = ScrubStatus {
                    region,
                    finished_unix_s: Some(since_unix_s),
                    repairs,
                    unknown,
                    problem: None,
                };
                *bucket = Bucket {
                    since_unix_s,
                    running: None,
                    status,
                    tried: requested.map(|_| Instant::now()),
                };
            }
            Err(failure) => {
                tracing::warn!(
                    region = region.name,
                    problem = failure.message(),
                    "the scrub is postponed; see `globalfs status`"
                );
                bucket.status.problem = Some(failure.message());
                bucket.tried = Some(Instant::now());
            }
        }
        self.save(saved);
    }

    async fn go_on(
        &self,
        cluster: &Cluster,
        region: &Region,
        requested: Option<&RequestedScrub>,
        findings: &mut Findings,
        saved: &mut Saved,
    ) -> Result {
        let client_options = &mut ClientOptions::of_node(&self.node, "scrub", cluster.timeouts.deadline);
        client_options.settings.consistency = Consistency::Linearizable;
        let store = &connect::store_unchecked(cluster, client_options, cluster.watch_wan()?)?;
        connect::with_client(cluster, client_options, async |client| {
            let counter = Counter::default();
            let scrub = Scrub {
                cluster,
                client,
                client_options,
                store,
                region,
                reads_content: false,
                trimmer: None,
                counter,
            };
            let save = |findings: &Findings| {
                saved.entry(region.name.clone()).or_default().running = Some(findings.clone());
                self.save(saved);
            };
            scrub.run(findings, save).await?;
            // A scrub that began within the settling time may have missed blobs, so it leaves the request in place.
            match requested.filter(|requested| requested.is_final) {
                Some(requested) => requested.settle(client).await,
                None => Ok(()),
            }
        })
        .await
    }

    /// Not flushed: without the file the schedule only begins anew.
    fn save(&self, saved: &Saved) {
        let unfinished = self.file.with_extension("new");
        let written = serde_json::to_vec(saved)
            .map_err(Into::into)
            .and_then(|bytes| fs::write(&unfinished, bytes));
        if let Err(error) = written.and_then(|()| fs::rename(&unfinished, &self.file)) {
            tracing::warn!(%error, path = %self.file.display(), "cannot save the scrub's position; check the disk");
        }
    }
}
