//! Lists the buckets for `fsck`, which compares their blobs with those that files refer to. A blob's *origin* is the
//! region to whose bucket it was written.

use cluster::config::{self, Cluster};
use cluster::error::Result;
use datastore::{BlobStore, ListedObject, Region};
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
            missing.push(format!(
                "the bucket of region {name}, which was given up: see `globalfs region risk {name}`"
            ));
        } else if let Err(why) = list_one(&store, cluster, region, scan).await {
            missing.push(format!("the bucket of region {}: {why}", region.name));
        }
    }

    // A removed region's blobs may be in any bucket, so they are all known only if every bucket was listed.
    if missing.is_empty() {
        cluster
            .removed_regions
            .iter()
            .for_each(|region| scan.finish_origin(region.number));
    }
    Ok(missing)
}

/// Records the blobs that the region has written, and its copies of those from removed regions.
async fn list_one(
    store: &BlobStore,
    cluster: &Cluster,
    region: &config::Region,
    scan: &mut Scan<'_>,
) -> std::result::Result<(), String> {
    let number = region.number;
    let mut stored = BucketSummary {
        number,
        region: region.name.clone(),
        ..BucketSummary::default()
    };
    let mut listing = store.list(Region(number), None);
    while let Some(listed) = listing.next().await {
        let ListedObject::Blob {
            id,
            len_bytes,
            modified,
        } = listed.map_err(|error| error.to_string())?
        else {
            continue;
        };
        if id.origin == number {
            stored.blobs += 1;
            stored.bytes += len_bytes;
        } else if !cluster.is_removed(id.origin) {
            continue;
        }
        // A writer uploads before it commits, so a blob this young may still get its reference.
        let is_new = !modified.elapsed().is_ok_and(|age| age >= cluster.timeouts.stray);
        scan.add_blob(ScanFact::Stored {
            blob: id,
            len: len_bytes,
            is_new,
        })
        .map_err(|error| error.to_string())?;
    }
    scan.finish_bucket(number, stored);
    Ok(())
}
