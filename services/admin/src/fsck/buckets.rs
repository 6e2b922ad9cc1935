//! Lists the buckets for the check.

use std::time::Duration;

use cluster::config::{self, Cluster};
use cluster::error::Result;
use datastore::{BlobStore, ListedObject, Region};
use fs_client::blob_ids;
use fs_client::connect::{self, ClientOptions};
use futures::StreamExt;
use metadata::check::ScanFact;

use super::report::BucketSummary;
use super::scan::Scan;

/// Lists every region's bucket into `scan`. Returns a message for each bucket that cannot be listed.
pub async fn list(cluster: &Cluster, client_options: &ClientOptions, scan: &mut Scan<'_>) -> Result<Vec<String>> {
    let store = connect::store_unchecked(cluster, client_options, None)?;
    let mut missing = Vec::new();
    for region in &cluster.regions {
        if region.lost.is_some() {
            // Its blobs may be read from their copies.
            let name = &region.name;
            missing.push(format!("the bucket of region {name}, which was given up: see `globalfs region risk {name}`"));
        } else if let Err(why) = list_one(&store, region, Listed::Originals, cluster.timeouts.stray, scan).await {
            missing.push(format!("the bucket of region {}: {why}", region.name));
        }
    }
    Ok(missing)
}

/// The objects of a bucket that count.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Listed {
    Originals,
    /// Also the copies of other regions' blobs.
    All,
}

pub(super) async fn list_one(
    store: &BlobStore,
    region: &config::Region,
    wanted: Listed,
    stray: Duration,
    scan: &mut Scan<'_>,
) -> std::result::Result<(), String> {
    let number = region.number;
    let mut stored = BucketSummary { number, region: region.name.clone(), ..BucketSummary::default() };
    let mut listing = store.list(Region(number), None);
    while let Some(listed) = listing.next().await {
        let ListedObject::Blob { id, len_bytes, modified } = listed.map_err(|error| error.to_string())? else {
            continue;
        };
        if wanted == Listed::Originals && id.origin != Region(number) {
            continue;
        }
        stored.blobs += 1;
        stored.bytes += len_bytes;
        let blob = blob_ids::blob_id(id);
        let is_new = !modified.elapsed().is_ok_and(|age| age >= stray);
        scan.add_blob(ScanFact::Stored { blob, len: len_bytes, is_new }).map_err(|error| error.to_string())?;
    }
    scan.finish_bucket(number, stored);
    Ok(())
}
