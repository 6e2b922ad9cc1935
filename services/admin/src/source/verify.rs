//! Looks in the buckets for a source's slices, before a command says that the source can be deleted.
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
use fs_client::GroupId;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::TryStreamExt;
use maintenance::spill::Spill;
use metadata::wire::copies::TASKS_MAX;
use metadata::wire::types::{BlobId, BlobRef};
use xxhash_rust::xxh3::xxh3_64;

use super::newest_cluster;
use super::walk::Walk;
use crate::operator::Operator;

const PARTS: usize = 64;

/// Passes on, in batches, the source's slices that are in none of the cluster's present buckets, with that cluster and
/// a store for it. Starts again if a region has changed or lost its bucket meanwhile.
pub(super) async fn for_missing_slices(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    name: &str,
    mut handle: impl AsyncFnMut(&Cluster, &BlobStore, Vec<BlobRef>) -> Result,
) -> Result {
    let mut cluster = newest_cluster(operator).await?;
    loop {
        let present = &Operator { cluster: &cluster, ..*operator };
        let store = connect::store_unchecked(&cluster, client_options, None)?;
        let inventory = Inventory::take(present, client_options, &store, name).await?;
        inventory.for_missing(present, async |missing| handle(&cluster, &store, missing).await).await?;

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

/// The slices of one source, and the blobs of the buckets that should have them.
struct Inventory {
    /// Each with its group.
    slices: Spill,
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
        let mut slices = Spill::default();
        let mut expected_in = BTreeSet::new();
        let walk = Walk::begin(operator, client_options).await?;
        for group in &cluster.groups {
            walk.blobs_of(group, |blob, places| {
                if blob.slice().is_none_or(|slice| slice.object.source != name) {
                    return Ok(());
                }
                expected_in.insert(blob.id.origin);
                expected_in.extend(places.stored);
                slices.push(part_of(blob.id), &(group.id, blob))
            })
            .await?;
        }
        walk.end().await;

        // The blobs of a region that was removed or given up may have been rescued into any bucket.
        let is_in_use = |number: u16| cluster.regions.iter().any(|one| one.number == number && one.lost.is_none());
        let is_anywhere = !expected_in.iter().copied().all(is_in_use);
        let usable = cluster.regions.iter().filter(|region| region.lost.is_none());
        let mut listed = Spill::default();
        for region in usable.filter(|region| is_anywhere || expected_in.contains(&region.number)) {
            let counter = operator.progress.count("blobs");
            counter.set_subject(format!("bucket of {}", region.name));

            let mut objects = store.list(Region(region.number), None);
            // What a bucket does not list counts as missing there, and the caller's own request then shows the reason.
            while let Ok(Some(object)) = objects.try_next().await {
                if let ListedObject::Blob { id, len_bytes, .. } = object {
                    listed.push(part_of(id), &(id, len_bytes))?;
                }
                counter.advance(1);
            }
        }
        Ok(Inventory { slices, listed })
    }

    /// Passes on, in batches, the slices that no bucket has listed and that their groups still refer to.
    async fn for_missing(
        &self,
        operator: &Operator<'_>,
        mut handle: impl AsyncFnMut(Vec<BlobRef>) -> Result,
    ) -> Result {
        for part in 0..PARTS {
            let present: HashSet<(BlobId, u64)> = self.listed.records(part)?.into_iter().collect();
            let mut suspects: BTreeMap<GroupId, BTreeMap<BlobId, BlobRef>> = BTreeMap::new();
            for (group, blob) in self.slices.records::<(GroupId, BlobRef)>(part)? {
                if !present.contains(&(blob.id, blob.len_bytes.into())) {
                    suspects.entry(group).or_default().insert(blob.id, blob);
                }
            }

            for (group, slices) in suspects {
                for batch in Vec::from_iter(slices.keys().copied()).chunks(TASKS_MAX) {
                    let answers = operator.client.places(group, batch).await.map_err(client_failure)?;
                    let referenced = batch.iter().zip(answers).filter(|(_, places)| places.is_some());
                    handle(referenced.map(|(id, _)| slices[id].clone()).collect()).await?;
                }
            }
        }
        Ok(())
    }
}

fn part_of(blob: BlobId) -> usize {
    xxh3_64(blob.to_string().as_bytes()) as usize % PARTS
}
