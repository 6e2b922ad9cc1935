//! Keeps the [`BucketRecord`] in every bucket up to date.
//!
//! The record says where its bucket is, and holds the topology: the cluster's list of regions, buckets and nodes. With
//! it, a restore finds the present buckets from any one bucket, even from one that a region has since replaced.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, Region, located, place_of};
use cluster::error::{Failure, Result};
use datastore::{Bucket, BucketConfig};
use fs_client::Client;
use fs_client::connect::topology;
use futures::future::join_all;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::archive::{Archive, BucketRecord, bucket_failure};

/// The pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(2);
/// The time between two rounds while no bucket changes. A replaced bucket may come back, and objects may get lost.
const INTERVAL: Duration = Duration::from_secs(3600);

/// Writes the record into the present and the replaced buckets of all regions. Returns the buckets that have failed.
pub async fn write(cluster: &Cluster, topology: &Topology) -> Result<Vec<(BucketConfig, Failure)>> {
    // Without a key there is no backup, and so no need for records.
    let Some(key) = &topology.backup_key else {
        return Ok(Vec::new());
    };
    let (keys, base) = (
        config::load_keys(&cluster.key_file())?,
        cluster.file.parent().unwrap_or(Path::new("/")),
    );
    let topology = Topology {
        revoked: BTreeSet::new(),
        ..topology.clone()
    };
    let regions = || cluster.regions.iter().filter(|region| region.is_in_use());
    let replaced = regions().flat_map(|region| {
        region
            .history
            .replaced
            .iter()
            .filter_map(move |old| Some((region, located(base, old.clone()).ok()?)))
    });
    // Regions may share a bucket, which then gets only one record.
    let mut places = BTreeSet::new();
    let buckets = regions().map(|region| (region, region.bucket.clone())).chain(replaced);
    let buckets: Vec<_> = buckets.filter(|(_, config)| places.insert(place_of(config))).collect();
    let put = async |region: &Region, config: &BucketConfig| {
        let mut owner = cluster.owner_of_bucket(region)?;
        // A replaced bucket may have been shared with any region.
        owner.shared_with = (0..)
            .zip(&topology.regions)
            .map(|(number, _)| datastore::Region(number))
            .collect();
        let bucket = Bucket::configure(&BucketConfig {
            create: false,
            ..config.clone()
        })
        .map_err(bucket_failure)?;
        let archive = Archive::new(bucket.owned_by(owner), keys.clone()).sealed_with(key)?;
        archive
            .put_record(&BucketRecord {
                place: place_of(config),
                topology: topology.clone(),
            })
            .await
    };
    let mut puts = Vec::new();
    for (region, config) in &buckets {
        puts.push(put(region, config));
    }
    let written = join_all(puts).await;
    Ok(buckets
        .iter()
        .zip(written)
        .filter_map(|((_, config), done)| Some((config.clone(), done.err()?)))
        .collect())
}

/// Writes the records whenever the regions' buckets have changed.
pub(super) async fn run(client: Client, present: watch::Receiver<Cluster>) {
    let buckets = || -> Vec<_> {
        present
            .borrow()
            .regions
            .iter()
            .map(|region| (region.bucket.clone(), region.is_in_use()))
            .collect()
    };
    let mut pause = RETRY_PAUSE;
    loop {
        let (cluster, before) = (present.borrow().clone(), buckets());
        let failed = match topology::fetch(&client).await {
            Ok(topology) => write(&cluster, &topology).await,
            Err(failure) => Err(failure),
        };
        // A replaced bucket that was deleted fails for ever, so the pause after a failure grows up to `INTERVAL`.
        pause = match failed {
            Ok(failed) if failed.is_empty() => INTERVAL,
            Ok(failed) => {
                for (bucket, why) in failed {
                    let (bucket, why) = (bucket.url, why.message());
                    tracing::warn!(
                        bucket,
                        why,
                        "cannot write the backup's record; a restore may need a newer cluster.toml"
                    );
                }
                INTERVAL.min(pause * 2)
            }
            Err(failure) => {
                tracing::warn!(
                    why = failure.message(),
                    "cannot write the backup's records into the buckets"
                );
                INTERVAL.min(pause * 2)
            }
        };
        let change = async {
            while buckets() == before {
                sleep(super::INTERVAL).await;
            }
        };
        if timeout(pause, change).await.is_ok() {
            pause = RETRY_PAUSE;
        }
    }
}
