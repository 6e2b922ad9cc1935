//! A node probes its region's bucket, so that `globalfs status` can report when mounts cannot use it.

use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use anyhow::Context;
use cluster::config::{Cluster, Node, Region};
use cluster::error::Result;
use datastore::Bucket;
use partition_replica::BucketStatus;
use tokio::runtime::Runtime;
use tokio::sync::watch;

/// Time between probes. A probe is three small requests: about ten cents a month at cloud prices.
const INTERVAL: Duration = Duration::from_secs(30);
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
    let mut known = None;
    loop {
        // Its bucket or its access may have changed.
        region = present.borrow().region(&region.name).cloned().unwrap_or(region);
        let status = probe(&region).await;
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

async fn probe(region: &Region) -> BucketStatus {
    let check = async {
        let bucket = Bucket::configure(&region.bucket)?;
        if region.is_read_only() { bucket.check_readable().await } else { bucket.check().await }
    };
    let problem = match tokio::time::timeout(PROBE_TIMEOUT, check).await {
        Ok(Ok(())) => None,
        Ok(Err(error)) => Some(error.to_string()),
        Err(_) => Some(format!("bucket {}: no answer within {PROBE_TIMEOUT:?}", region.bucket.url)),
    };
    BucketStatus { region: region.name.clone(), problem }
}
