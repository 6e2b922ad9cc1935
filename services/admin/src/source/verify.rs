//! Looks in the buckets for a source's slices, before a command says that the source can be deleted.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more.
//!
//! The groups count a slice as adopted once its copy was made. That copy may have been lost since, with its region or its
//! bucket. Nobody notices, because readers then get the slice from the source. So the counts are not enough.
//!
//! The slices and the listings may be too large for memory. They are spread over the parts of temporary files by their
//! names, and compared one part at a time.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use cluster::config::{Cluster, Place, place_of};
use cluster::error::Result;
use datastore::{BlobStore, ListedObject, Region};
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::TryStreamExt;
use futures::future::try_join_all;
use maintenance::spill::Spill;
use metadata::wire::copies::TASKS_MAX;
use metadata::wire::types::{BlobId, BlobRef};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::newest_cluster;
use super::walk::Walk;
use crate::operator::Operator;
use crate::passes::Passes;

const PARTS: usize = 64;

/// Calls `handle` with batches of the source's slices that are in none of the cluster's present buckets. `handle` also
/// gets the cluster as it was checked, and a store for its buckets. Starts again if a region has changed or lost its
/// bucket meanwhile.
pub(super) async fn for_missing_slices(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    name: &str,
    mut handle: impl AsyncFnMut(&Cluster, &BlobStore, Vec<BlobRef>) -> Result,
) -> Result {
    let mut cluster = newest_cluster(operator).await?;
    loop {
        let present = &Operator {
            cluster: &cluster,
            ..*operator
        };
        let store = connect::store_unchecked(&cluster, client_options, None)?;
        let inventory = Inventory::take(present, client_options, &store, name).await?;
        inventory
            .for_missing(present, async |missing| handle(&cluster, &store, missing).await)
            .await?;

        let newest = newest_cluster(operator).await?;
        if usable_buckets(&newest) == usable_buckets(&cluster) {
            return Ok(());
        }
        cluster = newest;
    }
}

fn usable_buckets(cluster: &Cluster) -> BTreeMap<u16, Place> {
    let usable = cluster.regions.iter().filter(|region| region.lost.is_none());
    usable.map(|region| (region.number, place_of(&region.bucket))).collect()
}

/// A slice, and where a copy of it counts. Nothing protects a copy in another bucket, which is only a leftover.
#[derive(Serialize, Deserialize)]
struct Expected {
    blob: BlobRef,
    /// The regions' numbers.
    regions: Vec<u16>,
}

/// The slices of one source, and the blobs of the buckets that should have them.
struct Inventory {
    slices: Spill,
    /// Each blob with its length and the number of its bucket's region.
    listed: Spill,
}

impl Inventory {
    /// Reads all groups, and then lists the buckets. Fails if a group cannot be read.
    async fn take(
        operator: &Operator<'_>,
        client_options: &ClientOptions,
        store: &BlobStore,
        name: &str,
    ) -> Result<Inventory> {
        let cluster = operator.cluster;
        let usable = Vec::from_iter(usable_buckets(cluster).into_keys());
        let mut slices = Spill::default();
        let mut expected_in = BTreeSet::new();
        let walk = Walk::begin(operator, client_options).await?;
        // `Passes` yields each group, and again those into which files have moved meanwhile.
        let mut passes = Passes::begin(operator).await;
        while let Some(group) = passes.next().await {
            walk.blobs_of(group, |blob, places| {
                if blob.slice().is_none_or(|slice| slice.object.source != name) {
                    return Ok(());
                }

                // The blobs of a region that was removed or given up may have been rescued into any bucket.
                let origin = blob.id.origin;
                let mut regions = usable.clone();
                if usable.contains(&origin) {
                    regions.retain(|region| *region == origin || places.stored.contains(region));
                }
                expected_in.extend(regions.iter().copied());
                slices.push(part_of(blob.id), &Expected { blob, regions })
            })
            .await?;
        }
        walk.end().await;
        passes
            .problem()
            .into_iter()
            .for_each(|problem| operator.progress.warn(problem));

        let mut listed = Spill::default();
        for region in cluster
            .regions
            .iter()
            .filter(|region| expected_in.contains(&region.number))
        {
            let counter = operator.progress.count("blobs");
            counter.set_subject(format!("bucket of {}", region.name));

            let mut objects = store.list(Region(region.number), None);
            // What a bucket does not list counts as missing there, and the caller's own request then shows the reason.
            while let Ok(Some(object)) = objects.try_next().await {
                if let ListedObject::Blob { id, len_bytes, .. } = object {
                    listed.push(part_of(id), &(id, len_bytes, region.number))?;
                }
                counter.advance(1);
            }
        }
        Ok(Inventory { slices, listed })
    }

    /// Passes on, in batches, the slices that none of their buckets has listed and that any group still refers to.
    async fn for_missing(
        &self,
        operator: &Operator<'_>,
        mut handle: impl AsyncFnMut(Vec<BlobRef>) -> Result,
    ) -> Result {
        for part in 0..PARTS {
            let present: HashSet<(BlobId, u64, u16)> = self.listed.records(part)?.into_iter().collect();
            let mut suspects = BTreeMap::new();
            for Expected { blob, regions } in self.slices.records(part)? {
                if !regions
                    .iter()
                    .any(|region| present.contains(&(blob.id, blob.len_bytes.into(), *region)))
                {
                    suspects.insert(blob.id, blob);
                }
            }

            // A file may have moved since its group was read, so all groups are asked.
            for batch in Vec::from_iter(suspects.keys().copied()).chunks(TASKS_MAX) {
                let asking = operator
                    .cluster
                    .groups
                    .iter()
                    .map(|group| operator.client.places(group.id, batch));
                let answers = try_join_all(asking).await.map_err(client_failure)?;
                let is_referenced = |at: usize| answers.iter().any(|places| matches!(places.get(at), Some(Some(_))));

                let referenced = batch.iter().enumerate().filter(|(at, _)| is_referenced(*at));
                handle(referenced.map(|(_, id)| suspects[id].clone()).collect()).await?;
            }
        }
        Ok(())
    }
}

fn part_of(blob: BlobId) -> usize {
    xxh3_64(blob.to_string().as_bytes()) as usize % PARTS
}
