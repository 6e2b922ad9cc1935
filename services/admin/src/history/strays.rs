//! The part of a purge that deletes *strays*: blobs that were uploaded, but to which no update has ever referred.
//!
//! The metadata do not know these blobs, so they are found by listing the buckets and asking every group about each
//! blob. A writer uploads before it commits, so a stray may still be on its way into a file. The purge therefore waits
//! for the writers, and fails if a stray may still be committed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::text::plain;
use datastore::{ListedObject, Region};
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::TryStreamExt;
use maintenance::collect::Deleter;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::types::BlobId;
use metadata::wire::validate::BATCH_MAX;
use multicast::ids::SessionId;

use crate::operator::Operator;

/// A running writer commits or deletes its uploads within this time, unless its connection is slow.
const WRITER_TIME: Duration = Duration::from_secs(15);

/// Stray blobs, each with the time at which it was stored.
type Strays = BTreeMap<BlobId, SystemTime>;

/// Deletes the strays that were stored before `began`.
///
/// Fails if a stray belongs to a live session. Also fails if a stray is younger than `timeouts.stray`, so that a silent
/// writer may still commit it, unless `discards` is set.
pub(super) async fn delete(
    operator: &Operator<'_>,
    options: &ClientOptions,
    began: SystemTime,
    discards: bool,
) -> Result {
    let cluster = operator.cluster;
    let mut strays = find(operator, options, began).await?;
    // First give running writers time to commit. If a writer then still seems live, wait one session timeout, after
    // which a dead one no longer does.
    for pause in [WRITER_TIME, cluster.timeouts.session] {
        if !strays.is_empty() && (pause == WRITER_TIME || !writers(operator, &strays).await.is_empty()) {
            operator.progress.step(format!(
                "waiting for the writers of {} blobs that no file names",
                strays.len()
            ));
            tokio::time::sleep(pause).await;
            strays = find(operator, options, began).await?;
        }
    }

    let unfinished = |why: String| {
        Err(Failure::new(
            ErrorKind::Incomplete,
            format!("the buckets still have blobs that no file names: {why}"),
        ))
    };
    let writers = Vec::from_iter(writers(operator, &strays).await).join(", ");
    if !writers.is_empty() {
        return unfinished(format!(
            "let their writers finish or unmount them, and purge again: {writers}"
        ));
    }

    let is_young = |stored: &&SystemTime| stored.elapsed().unwrap_or_default() < cluster.timeouts.stray;
    let young = strays.values().filter(is_young).count();
    if young > 0 && !discards {
        return unfinished(format!(
            "{young} are from writers that were killed, or are only paused or cut off. Purge again with --discard-uploads, after which such a writer gets an error"
        ));
    }

    let deleter = Deleter::tool(cluster, options.clone(), tokio::runtime::Handle::current());
    for batch in Vec::from_iter(strays.into_keys()).chunks(BATCH_MAX) {
        if let (_, Some(problem)) = deleter.delete_strays(batch).await? {
            return unfinished(problem);
        }
    }

    // Replaced buckets and those of removed regions were not searched, so the operator has to delete them.
    let replaced = cluster
        .regions
        .iter()
        .flat_map(|region| &region.history.replaced)
        .chain(cluster.removed_regions.iter().map(|region| &region.bucket));
    for bucket in replaced.filter(|old| {
        cluster
            .regions
            .iter()
            .all(|region| !region.bucket.url.ends_with(&old.url))
    }) {
        operator.progress.warn(format!(
            "the former bucket {} is not purged: delete it, if it still exists",
            bucket.url
        ));
    }
    Ok(())
}

/// Returns the labels of the live sessions that have uploaded any of these blobs.
async fn writers(operator: &Operator<'_>, blobs: &Strays) -> BTreeSet<String> {
    let ids = BTreeSet::from_iter(blobs.keys().map(|blob| SessionId(blob.writer).to_string()));
    let sessions = operator
        .statuses()
        .await
        .into_iter()
        .flat_map(|(_, status)| status.sessions);
    let live =
        sessions.filter(|session| u128::from(session.silence_ms) < operator.cluster.timeouts.session.as_millis());
    live.filter(|session| ids.contains(&session.session))
        .map(|session| plain(&session.label))
        .collect()
}

/// Lists the blobs that were stored before `began`, and that no group knows as used or as garbage.
async fn find(operator: &Operator<'_>, options: &ClientOptions, began: SystemTime) -> Result<Strays> {
    let Operator {
        cluster,
        client,
        progress,
        ..
    } = *operator;
    let store = connect::store_unchecked(cluster, options, None)?;
    let counter = progress.count("blobs");
    let old = async |object| match object {
        ListedObject::Blob { id, modified, .. } if modified <= began => Ok(Some((id, modified))),
        _ => Ok(None),
    };

    let mut strays = Strays::new();
    // Several regions may share a bucket, which is listed only once.
    for region in cluster
        .regions
        .iter()
        .filter(|region| cluster.host_of_bucket(region).number == region.number)
    {
        let unlisted = || {
            format!(
                "the nodes are purged, but the bucket of {} cannot be searched from this machine",
                region.name
            )
        };
        let mut batches = std::pin::pin!(
            store
                .list(Region(region.number), None)
                .try_filter_map(old)
                .try_chunks(BATCH_MAX)
        );
        while let Some(batch) = batches.try_next().await.or_kind_with(ErrorKind::Incomplete, unlisted)? {
            counter.advance(batch.len() as u64);
            let mut unknown = Strays::from_iter(batch);
            for group in &cluster.groups {
                let op = ReadOp::BlobsInUse {
                    blobs: unknown.keys().copied().collect(),
                };
                if let Ok(ReadAnswer::BlobsInUse { used, garbage, .. }) =
                    client.query(group.id, op).await.map_err(client_failure)?
                {
                    used.iter().chain(&garbage).for_each(|blob| _ = unknown.remove(blob));
                }
            }
            strays.extend(unknown);
        }
    }
    Ok(strays)
}
