//! Has all slices of a source copied into the cluster's buckets, and waits for that.
//!
//! A *source* is a foreign bucket whose objects were imported as files without being copied. The blobs of such a file
//! are *slices*: byte ranges of the source's object. To *adopt* a slice is to copy it into the bucket of its *origin*
//! region, after which it needs the source no more.
//!
//! The groups request the copies and the replicators make them, so an interrupted command loses nothing, and files stay
//! in use. No extent changes: snapshots, clones and the backup refer to the same slices, and are adopted with them.
//! Past versions whose objects are gone can never be copied, so when the copies stall, the groups are told of those.

use std::time::Duration;

use cluster::config::Cluster;
use cluster::config::topology::Topology;
use cluster::error::{ErrorKind, Failure, Result};
use cluster::text::plain;
use cluster::units::TimeSpan;
use datastore::BlobStore;
use fs_client::GroupId;
use fs_client::connect::{self, ClientOptions, client_failure};
use futures::{StreamExt, stream};
use health::sources::SourceReport;
use metadata::wire::copies::{Claim, CopyReport, CopyTask, Direction, Queue, REASON_BYTES_MAX};
use metadata::wire::op::FsOp;
use metadata::wire::outcome::Done;
use metadata::wire::read::{ReadAnswer, ReadOp};
use metadata::wire::sources::SourceState;
use tokio::time::{Instant, sleep};

use super::check::{Checked, check_source};
use super::readback::{Proof, Purpose};
use super::verify::prove;
use super::{advance, ask_all, change, find, go_back, newest_cluster, refuse_lost_region, tell_groups};
use crate::operator::Operator;

const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// When the copies first stand still for this long, the command looks for objects that are gone.
const STALL: Duration = Duration::from_secs(2);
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
#[derive(Debug)]
pub struct Adopted {
    /// The number of slices.
    pub slices: u64,
    /// Their bytes.
    pub bytes: u64,
    /// What was verified, which includes earlier adoptions.
    pub proof: Proof,
}

/// The state of the groups' copies of one source's slices.
#[derive(Default)]
struct Backlog {
    /// Some group has not yet requested the copies of all its slices.
    is_scanning: bool,
    /// The reason for which one of the copies has failed.
    failure: Option<String>,
}

/// Returns when the source's objects can be deleted. Fails if copies fail, and none succeeds for the operator's
/// timeout. An open source is then open again, so that imports can bring its files up to date.
pub async fn adopt(operator: &Operator<'_>, client_options: &ClientOptions, name: &str) -> Result<Adopted> {
    find(operator.cluster, name)?;
    let first = ask_all(operator, operator.cluster).await?.of(operator.cluster, name);
    let beginning = advance(operator, name, SourceState::Adopting).await?;
    let adopting = &Operator {
        cluster: &beginning.cluster,
        ..*operator
    };

    let source = find(adopting.cluster, name)?;
    // The release that recorded no folders did not record its adoptions either, and such a source may be shut down.
    let may_be_unrecorded = source.folders.is_empty() && beginning.before != SourceState::Open;
    let purpose = Purpose::Adoption {
        follows_adoption: source.is_adopted || may_be_unrecorded,
    };

    match copy_and_prove(adopting, client_options, &first, purpose).await {
        Ok(proof) => Ok(Adopted {
            slices: first.slices + proof.mended_slices,
            bytes: first.bytes + proof.mended_bytes,
            proof,
        }),
        Err(failure) => {
            if beginning.before == SourceState::Open {
                go_back(operator, name, SourceState::Adopting, SourceState::Open).await;
            }
            Err(failure)
        }
    }
}

async fn copy_and_prove(
    operator: &Operator<'_>,
    client_options: &ClientOptions,
    first: &SourceReport,
    purpose: Purpose,
) -> Result<Proof> {
    let name = &first.name;
    let state = find(operator.cluster, name)?.state.min(SourceState::Closed);
    tell_groups(operator.client, operator.cluster, name, state).await?;
    await_copies(operator, client_options, first).await?;
    let proof = prove(operator, client_options, name, purpose).await?;
    change(operator, |next| mark_adopted(next, name)).await?;
    Ok(proof)
}

fn mark_adopted(topology: &mut Topology, name: &str) -> Result {
    match topology.sources.get_mut(name) {
        Some(source) if source.state != SourceState::Open => {
            source.is_adopted = true;
            Ok(())
        }
        Some(_) | None => {
            let problem = format!(
                "another adoption of source {name} has failed meanwhile: keep its objects, and repeat this one"
            );
            Err(Failure::new(ErrorKind::Conflict, problem))
        }
    }
}

/// Returns when no group counts a slice of the source. `first` has the counts from before the adoption.
async fn await_copies(operator: &Operator<'_>, client_options: &ClientOptions, first: &SourceReport) -> Result {
    let cluster = operator.cluster;
    let name = &first.name;
    let store = &connect::store_unchecked(cluster, client_options, None)?;
    let counter = operator.progress.count("bytes");
    counter.set_total(first.bytes);
    counter.set_subject("copying");

    let mut slices_left = first.slices;
    let mut changed_at = Instant::now();
    let mut checked: Option<Checked> = None;
    let mut is_check_outdated = true;
    loop {
        let left = ask_all(operator, cluster).await?.of(cluster, name);
        if !left.is_needed() {
            return Ok(());
        }
        counter.set_done(first.bytes.saturating_sub(left.bytes));

        let backlog = tend_copies(operator, cluster, store, name).await?;
        if left.slices != slices_left || backlog.is_scanning {
            slices_left = left.slices;
            changed_at = Instant::now();
            is_check_outdated = true;
        }

        // A check lists the whole source, so it is made only at the first stall, and before giving up.
        let still_for = changed_at.elapsed();
        let obstacle = obstacle(operator, backlog, checked.as_ref(), still_for);
        if (checked.is_none() && still_for > STALL) || (obstacle.is_some() && is_check_outdated) {
            checked = Some(check_source(operator, client_options, name).await?);
            is_check_outdated = false;
        } else if let Some(obstacle) = obstacle {
            let problem = format!("source {name} is still needed for {}: {obstacle}", left.describe_need());
            return Err(Failure::new(ErrorKind::Incomplete, problem));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Why the command gives up, if the counts have stood still for too long.
fn obstacle(
    operator: &Operator<'_>,
    backlog: Backlog,
    checked: Option<&Checked>,
    still_for: Duration,
) -> Option<String> {
    if still_for <= operator.timeout {
        return None;
    }
    if let Some(lost) = checked.and_then(|checked| checked.named.first()) {
        return Some(format!(
            "{} has changed or is gone. `globalfs fsck --online` names all such files: import them again or remove \
             them, and repeat this command",
            plain(&lost.object.key)
        ));
    }
    if let Some(reason) = backlog.failure {
        return Some(format!(
            "{reason}. `globalfs data status` names the files. Past versions whose objects are gone count until \
             `globalfs upgrade finish`, or while the source cannot be listed"
        ));
    }
    if still_for <= SILENCE_MAX {
        return None;
    }
    let waited = TimeSpan(Duration::from_secs(still_for.as_secs()));
    Some(format!("nothing has changed for {waited}: see `globalfs status`"))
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

    let generation = store.bucket_generation();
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
        .in_bucket_generation(generation)
    };
    let reports = stream::iter(tasks)
        .map(copy)
        .buffer_unordered(COPIES_AT_ONCE)
        .collect()
        .await;
    replicate(reports, None).await.map(drop)
}
