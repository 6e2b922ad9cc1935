//! A node probes its region's bucket, so that `globalfs status` can report when mounts cannot use it.

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

use anyhow::Context;
use cluster::config::{Cluster, Node, Region};
use cluster::error::Result;
use datastore::{Bucket, BucketConfig};
use partition_replica::BucketStatus;
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// Time between probes.
const INTERVAL: Duration = Duration::from_secs(30);
/// Time between the probes that also write to a cloud's bucket, which costs ten times as much as a read.
const WRITE_INTERVAL: Duration = Duration::from_secs(600);
/// Time between probes while the bucket fails.
const INTERVAL_BROKEN: Duration = Duration::from_secs(5);
/// A slower bucket is of no use to mounts either.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Starts probing and returns the stream of results. Only the first node of each region probes.
pub fn watch(present: watch::Receiver<Cluster>, node: &Node, runtime: &Runtime) -> Result<Receiver<BucketStatus>> {
    let ((sender, news), cluster) = (sync_channel(1), present.borrow().clone());
    let first = cluster.nodes.iter().find(|other| other.region == node.region);
    let region = cluster.regions.iter().find(|region| region.name == node.region).cloned();
    if let (true, Some(region)) = (first.is_some_and(|first| first.id == node.id), region) {
        let handle = runtime.handle().clone();
        let watch = move || handle.block_on(probe_forever(region, &present, &sender));
        std::thread::Builder::new().name("bucket".into()).spawn(watch).context("watching the region's bucket")?;
    }
    Ok(news)
}

async fn probe_forever(mut region: Region, present: &watch::Receiver<Cluster>, sender: &SyncSender<BucketStatus>) {
    let (mut known, mut prober) = (None, Prober::default());
    loop {
        // Its bucket or its access may have changed.
        region = present.borrow().region(&region.name).cloned().unwrap_or(region);
        let status = prober.probe(&region).await;
        if status.problem != known {
            match &status.problem {
                Some(problem) => tracing::warn!(
                    region = region.name,
                    problem,
                    "the bucket is failing; check its service and credentials"
                ),
                None => tracing::info!(region = region.name, "the bucket works again"),
            }
            known = status.problem.clone();
        }
        let pause = if status.problem.is_some() { INTERVAL_BROKEN } else { INTERVAL };
        if let Err(TrySendError::Disconnected(_)) = sender.try_send(status) {
            return;
        }
        tokio::time::sleep(pause).await;
    }
}

#[derive(Default)]
struct Prober {
    /// A cloud's client is kept, with its connection and its token.
    kept: Option<(BucketConfig, Bucket)>,
    /// When it last passed the whole check, unless it has failed since.
    passed: Option<Instant>,
}

impl Prober {
    async fn check(&mut self, region: &Region) -> datastore::Result<()> {
        let (bucket, passed) =
            match self.kept.clone().filter(|(config, _)| *config == region.bucket && !config.is_folder()) {
                Some((_, bucket)) => (bucket, self.passed.take()),
                None => (Bucket::configure(&region.bucket)?, None),
            };
        (self.kept, self.passed) = (Some((region.bucket.clone(), bucket.clone())), None);
        if region.is_read_only() {
            return bucket.check_readable().await;
        }
        if passed.is_some_and(|at| at.elapsed() < WRITE_INTERVAL) && bucket.check_readable().await.is_ok() {
            self.passed = passed;
            return Ok(());
        }
        bucket.check().await.map(|()| self.passed = Some(Instant::now()))
    }

    async fn probe(&mut self, region: &Region) -> BucketStatus {
        let problem = match tokio::time::timeout(PROBE_TIMEOUT, self.check(region)).await {
            Ok(Ok(())) => None,
            Ok(Err(error)) => Some(error.to_string()),
            Err(_) => Some(format!("bucket {}: no answer within {PROBE_TIMEOUT:?}", region.bucket.url)),
        };
        BucketStatus { region: region.name.clone(), problem }
    }
}
