//! Has all slices of a source copied into the cluster's buckets, and waits for that.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more.
//!
//! The groups request the copies and the replicators make them, so an interrupted command loses nothing, and files stay
//! in use. No extent changes: snapshots, clones and the backup refer to the same slices, and are adopted with them.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::units::TimeSpan;
use datastore::{BlobRef, BlobStore, Region};
use fs_client::GroupId;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::{StreamExt, TryStreamExt, stream};
use health::sources::SourceReport;
use metadata::wire::copies::{Claim, CopyReport, CopyTask, Direction, Queue, REASON_BYTES_MAX};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::sources::SourceState;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::verify::for_missing_slices;
use super::{advance, ask_all, find, newest_cluster, tell_groups};
use crate::operator::Operator;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Without failures, the command waits this long for progress: a replicator of another region stands in after a minute.
const SILENCE_MAX: Duration = Duration::from_secs(150);
/// The *claim* for the copies that this command makes itself: how many bytes of pending copies it takes on at once, and
/// for how long no replicator gets them.
const CLAIM: Claim = Claim {
    bytes_max: 64 << 20,
    lasts_ms: 60_000,
    is_in_target: false,
};
const COPIES_AT_ONCE: usize = 8;

/// What was adopted while the command ran.
#[derive(Debug, Serialize)]
pub struct Adopted {
    /// The number of slices.
    pub slices: u64,
    /// Their bytes.
    pub bytes: u64,
}

/// The state of the groups' copies of one source's slices.
#[derive(Default)]
struct Backlog {
    /// Some group has not yet requested the copies of all its slices.
    is_scanning: bool,
    /// The reason for which one of the copies has failed.
    failure: Option<String>,
}

/// Returns when nothing needs the source. Fails if copies fail, and none succeeds for the operator's timeout.
pub async fn adopt(operator: &Operator<'_>, client_options: &ClientOptions, name: &str) -> Result<Adopted> {
    find(operator.cluster, name)?;
    let store = &connect::store_unchecked(operator.cluster, client_options, None)?;
    let first = ask_all(operator, operator.cluster).await?.of(operator.cluster, name);
    let cluster = &advance(operator, name, SourceState::Adopting).await?;
    tell_groups(
        operator.client,
        cluster,
        name,
        find(cluster, name)?.state.min(SourceState::Closed),
    )
    .await?;

    let counter = operator.progress.count("bytes");
    counter.set_total(first.bytes);
    let mut last_change = ((first.slices, first.departed_slices), Instant::now());
    let mut has_explained_wait = false;
    loop {
        let left = ask_all(operator, cluster).await?.of(cluster, name);
        if !left.is_needed() {
            break;
        }
        counter.set_done(first.bytes.saturating_sub(left.bytes));
        counter.set_subject(if left.slices > 0 {
            "copying"
        } else {
            "waiting for the collector"
        });

        let backlog = tend_copies(operator, cluster, store, name).await?;
        // *Departed* slices belong to files that have moved to another group. Their old group counts them until the
        // collector has dealt with them.
        let counts = (left.slices, left.departed_slices);
        if left.slices == 0 && !std::mem::replace(&mut has_explained_wait, true) {
            let wait = TimeSpan(cluster.timeouts.collect);
            operator.progress.step(format!(
                "files have moved between groups; waiting about {wait} for the collector"
            ));
        }
        if counts != last_change.0 || backlog.is_scanning {
            last_change = (counts, Instant::now());
        }
        check_progress(operator, &left, backlog, last_change.1.elapsed())?;
        sleep(POLL_INTERVAL).await;
    }
    drop(counter);

    let mut adopted = Adopted {
        slices: first.slices,
        bytes: first.bytes,
    };
    let copy_again = async |cluster: &Cluster, store: &BlobStore, missing: Vec<BlobRef>| {
        adopted.slices += missing.len() as u64;
        adopted.bytes += missing.iter().map(|blob| u64::from(blob.content_len())).sum::<u64>();
        let copies = stream::iter(&missing).map(|blob| replace_lost_copy(cluster, store, name, blob));
        copies.buffer_unordered(COPIES_AT_ONCE).try_collect().await
    };
    for_missing_slices(operator, client_options, name, copy_again).await?;
    Ok(adopted)
}

/// Copies a slice that was adopted, and that no bucket has any more.
async fn replace_lost_copy(cluster: &Cluster, store: &BlobStore, name: &str, blob: &BlobRef) -> Result {
    let origin = blob.id.origin;
    let target = if cluster.is_removed(origin) {
        store.local()
    } else {
        Region(origin)
    };
    refuse_lost_region(cluster, target.0, name)?;

    let doing = || format!("source {name} is still needed, because a copy was lost and cannot be made again");
    // `true`: the target may have the blob by now, so look there before fetching it.
    store
        .copy(blob, target, true)
        .await
        .or_kind_with(ErrorKind::Incomplete, doing)
}

/// Fails if the region whose bucket is to get slices was given up.
fn refuse_lost_region(cluster: &Cluster, region: u16, name: &str) -> Result {
    let Some(lost) = cluster.numbered_region(region).filter(|region| region.lost.is_some()) else {
        return Ok(());
    };
    let problem = format!(
        "imported files belong in the bucket of region {0}, which was given up: keep source {name}, and repeat this \
         after `globalfs region return {0}` or `globalfs region remove {0}`",
        lost.name
    );
    Err(Failure::new(ErrorKind::Incomplete, problem))
}

/// Fails if the counts have stood still for too long.
fn check_progress(operator: &Operator<'_>, left: &SourceReport, backlog: Backlog, still_for: Duration) -> Result {
    let collection_time = SILENCE_MAX + 2 * operator.cluster.timeouts.collect;
    let cause = match backlog.failure {
        Some(reason) if still_for > operator.timeout => format!(
            "{reason}. `globalfs data status` names the files: import or remove them, and delete the snapshots that \
             have them. Their past versions count until they leave the window of history: repeat this command then"
        ),
        None if still_for > if left.slices > 0 { SILENCE_MAX } else { collection_time } => {
            let waited = TimeSpan(Duration::from_secs(still_for.as_secs()));
            format!("nothing has changed for {waited}: see `globalfs status`")
        }
        Some(_) | None => return Ok(()),
    };
    let problem = format!(
        "source {} is still needed for {}: {cause}",
        left.name,
        left.describe_need()
    );
    Err(Failure::new(ErrorKind::Incomplete, problem))
}

/// Reads the state of all groups' adoptions, and makes the copies that no replicator would: those whose origin was
/// removed.
async fn tend_copies(operator: &Operator<'_>, cluster: &Cluster, store: &BlobStore, name: &str) -> Result<Backlog> {
    let mut backlog = Backlog::default();
    for group in &cluster.groups {
        let status = operator.client.copies(group.id).await.map_err(client_failure)?;
        backlog.is_scanning |= status.policy.is_some_and(|policy| policy.unscanned.is_some());

        // An adoption is a copy to the slice's own origin.
        for (direction, queues) in status.backlogs.into_iter().filter(|(one, _)| one.target == one.origin) {
            if cluster.is_removed(direction.origin) && queues.pending() > 0 {
                adopt_for_removed_region(operator, store, group.id, direction).await?;
            } else if queues.pending() > 0 {
                refuse_lost_region(cluster, direction.origin, name)?;
            }
            if backlog.failure.is_none() && queues.queue(Queue::Failed).count > 0 {
                backlog.failure = first_failure(operator, group.id, direction, name).await?;
            }
        }
    }
    Ok(backlog)
}

async fn first_failure(
    operator: &Operator<'_>,
    home: GroupId,
    direction: Direction,
    name: &str,
) -> Result<Option<String>> {
    let question = ReadOp::PendingCopies {
        direction,
        queue: Queue::Failed,
    };
    let answer = operator.client.query(home, question).await.map_err(client_failure)?;
    let Ok(ReadAnswer::PendingCopies(failed)) = answer else {
        return Ok(None);
    };

    let is_of_source = |task: &CopyTask| task.blob.slice().is_some_and(|slice| slice.object.source == name);
    Ok(failed
        .into_iter()
        .find(|copy| is_of_source(&copy.task))
        .map(|copy| copy.reason))
}

/// Adopts some slices whose origin was removed. They go to this process's region, as the removal has done with that
/// region's other blobs. Readers look for those in all buckets.
async fn adopt_for_removed_region(
    operator: &Operator<'_>,
    store: &BlobStore,
    home: GroupId,
    direction: Direction,
) -> Result {
    let replicate = async |reports, claim| {
        operator
            .client
            .update(FsOp::Replicate {
                home,
                direction,
                reports,
                claim,
            })
            .await
            .map_err(client_failure)
    };
    // An adoption may take days, in which the region may get another bucket.
    connect::learn_regions(&newest_cluster(operator).await?, store);
    let Ok(Done::Claimed(tasks)) = replicate(Vec::new(), Some(CLAIM)).await? else {
        return Ok(());
    };

    let copy = async |task: CopyTask| {
        // `true`: an earlier attempt may have made the copy, so look for it before fetching.
        let mut failure = store
            .copy(&task.blob, store.local(), true)
            .await
            .err()
            .map(|error| error.to_string());
        if let Some(reason) = &mut failure {
            reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
        }
        CopyReport {
            blob: task.blob.id,
            number: task.number,
            failure,
        }
    };
    let reports = stream::iter(tasks)
        .map(copy)
        .buffer_unordered(COPIES_AT_ONCE)
        .collect()
        .await;
    replicate(reports, None).await.map(drop)
}
