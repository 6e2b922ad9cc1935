//! Asks all groups where blobs are kept, and tells a group of copies that are gone. A blob that clones share can be known
//! to several groups, each with a policy of its own files.

use std::collections::BTreeMap;

use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, Result};
use fs_client::Client;
use fs_client::connect::client_failure;
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::copies::Places;
use metadata::wire::op::FsOp;
use metadata::wire::types::{BlobId, BlobRef};
use multicast::ids::GroupId;

/// Groups that are asked at once. Most are far away.
const GROUPS_AT_ONCE: usize = 32;

/// What each group that refers to a blob says about it.
pub(crate) type PlacesByGroup = BTreeMap<GroupId, Places>;

/// For each of the blobs that a file refers to, what its groups say now.
pub(crate) async fn ask(
    client: &Client,
    cluster: &Cluster,
    blobs: &[BlobId],
) -> Result<BTreeMap<BlobId, PlacesByGroup>> {
    let mut known: BTreeMap<BlobId, PlacesByGroup> = BTreeMap::new();
    if blobs.is_empty() {
        return Ok(known);
    }

    let answers = in_all_groups(cluster, |group| async move {
        let places = client.places(group, blobs).await.map_err(client_failure)?;
        Ok((group, places))
    });
    for (group, answer) in answers.await? {
        for (blob, places) in blobs.iter().zip(answer) {
            if let Some(places) = places {
                known.entry(*blob).or_default().insert(group, places);
            }
        }
    }
    Ok(known)
}

/// Whether any group wants the blob in the region's bucket, which other regions may share.
pub(crate) fn is_wanted_in<'p>(cluster: &Cluster, region: &Region, all: impl IntoIterator<Item = &'p Places>) -> bool {
    let sharing = cluster.sharing_bucket(region);
    let mut wanted = all.into_iter().flat_map(Places::wanted);
    wanted.any(|number| sharing.contains(&number))
}

/// Reports blobs that a region's bucket lacks to each group that `expects` them there, which requests new copies.
/// Returns those that any group has expected.
pub(crate) async fn report_missing(
    client: &Client,
    cluster: &Cluster,
    region: &Region,
    missing: &[BlobRef],
    expects: impl Fn(&Places) -> bool,
) -> Result<Vec<BlobId>> {
    let known = ask(client, cluster, &Vec::from_iter(missing.iter().map(|blob| blob.id))).await?;
    let mut by_group: BTreeMap<GroupId, Vec<BlobRef>> = BTreeMap::new();
    let mut expected = Vec::new();
    for blob in missing {
        for (group, places) in known.get(&blob.id).into_iter().flatten() {
            if expects(places) {
                by_group.entry(*group).or_default().push(blob.clone());
                expected.push(blob.id);
            }
        }
    }
    expected.dedup();

    let reports = in_all_groups(cluster, |group| {
        let blobs = by_group.get(&group).cloned().unwrap_or_default();
        report_to_group(client, group, region, blobs)
    });
    reports.await?;
    Ok(expected)
}

async fn report_to_group(client: &Client, home: GroupId, region: &Region, blobs: Vec<BlobRef>) -> Result {
    if blobs.is_empty() {
        return Ok(());
    }
    let report = FsOp::Missing {
        home,
        region: region.number,
        blobs,
    };
    if let Err(error) = client.update(report).await.map_err(client_failure)? {
        let problem = format!("group {home} rejected the report of missing copies: {error:?}");
        return Err(Failure::new(ErrorKind::Other, problem));
    }
    Ok(())
}

/// Runs `work` for all groups concurrently.
async fn in_all_groups<T, F: Future<Output = Result<T>>>(
    cluster: &Cluster,
    work: impl Fn(GroupId) -> F,
) -> Result<Vec<T>> {
    let groups = Vec::from_iter(cluster.groups.iter().map(|group| group.id));
    stream::iter(groups)
        .map(work)
        .buffered(GROUPS_AT_ONCE)
        .try_collect()
        .await
}
