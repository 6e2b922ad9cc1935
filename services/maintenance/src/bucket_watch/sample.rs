//! Looks for a few of the blobs that a bucket should have. This notices an emptied or rolled-back bucket with a few
//! requests, long before the next scrub compares all blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use cluster::config::{Cluster, Region};
use cluster::error::Result;
use datastore::Bucket;
use fs_client::Client;
use futures::future::{join_all, try_join_all};
use metadata::wire::copies::BlobSample;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::BlobId;
use multicast::ids::GroupId;
use rand::seq::SliceRandom;
use tokio::time::timeout;

/// The number of blobs in a periodic sample: enough to notice an emptied bucket.
pub(super) const ROUTINE: usize = 4;
/// The number of blobs in a sample that a client has asked for, or of a bucket that has no record yet.
pub(super) const THOROUGH: usize = 64;
/// A group that takes longer to answer is left out of the sample.
const GROUP_TIMEOUT: Duration = Duration::from_millis(1500);

/// A random sample of a group's blobs for each region of origin; `None` if the group does not answer.
pub async fn draw(client: &Client, cluster: &Cluster, group: GroupId) -> Option<Vec<(u16, BlobSample)>> {
    let of_origin = async |region: &Region| {
        let op = ReadOp::BlobSample {
            origin: region.number,
            seed: rand::random(),
        };
        let Ok(Ok(ReadAnswer::BlobSample(sample))) = client.query(group, op).await else {
            return None;
        };
        Some((region.number, sample))
    };
    let origins = cluster.regions.iter().chain(&cluster.removed_regions);
    let samples = timeout(GROUP_TIMEOUT, join_all(origins.map(of_origin))).await.ok()?;
    samples.into_iter().collect()
}

/// Checks up to `count` blobs that the groups have recorded in the bucket, and returns whether any is missing.
pub(super) async fn lacks_any(
    client: &Client,
    cluster: &Cluster,
    (region, bucket): (&Region, &Bucket),
    count: usize,
) -> Result<bool> {
    let drawn = join_all(cluster.groups.iter().map(|group| draw(client, cluster, group.id))).await;
    let blobs = drawn
        .into_iter()
        .flatten()
        .flatten()
        .flat_map(|(_, sample)| sample.blobs);
    let expected = Vec::from_iter(
        blobs
            .filter(|(_, places)| places.stored.contains(&region.number))
            .map(|(blob, _)| blob),
    );

    let exists = async |blob: BlobId| bucket.has_object(&blob.object_path()).await;
    Ok(try_join_all(choose(expected, count).into_iter().map(exists))
        .await?
        .contains(&false))
}

/// Picks up to `count` blobs. Up to half are the newest of their writers, which a bucket loses first when it is rolled
/// back to an earlier state. The others are random.
fn choose(mut blobs: Vec<BlobId>, count: usize) -> BTreeSet<BlobId> {
    blobs.sort_unstable();
    // After the sort, each writer's newest blob comes last, and replaces its older ones in the map.
    let by_writer = BTreeMap::from_iter(blobs.iter().map(|blob| (blob.writer, *blob)));
    let mut newest = Vec::from_iter(by_writer.into_values());
    newest.shuffle(&mut rand::rng());
    newest.truncate(count / 2);

    blobs.retain(|blob| !newest.contains(blob));
    blobs.shuffle(&mut rand::rng());
    newest.into_iter().chain(blobs).take(count).collect()
}
