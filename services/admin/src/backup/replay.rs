//! Loads one group's checkpoint and replays its log. Any bucket's object is as good as another's, so each that cannot be
//! read is replaced by the next best.
//!
//! A *checkpoint* holds all rows of a group at one log index, and its *manifest* is the object that completes it. A
//! *segment* holds a range of log entries. Each object is paired with the index of its bucket in `Sources::listed`.

use std::pin::pin;

use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Counter;
use futures::{StreamExt, TryStreamExt, stream};
use maintenance::backup::archive::{Rest, Segment};
use maintenance::backup::names::{self, Lineage, Name};
use metadata::rows::store::stored_digest;
use multicast::ids::GroupId;
use multicast::{OrderState, Record};
use partition_replica::backup::ScratchState;

use super::sources::Sources;

/// Segments that are fetched ahead. Most are tiny.
const SEGMENTS_AT_ONCE: usize = 32;
/// Records that are applied in one write.
const RECORDS_AT_ONCE: usize = 1024;

/// A group, as far as its backup goes.
pub(super) struct Replayed {
    /// Identifies the log that was replayed. A restore or a forced recovery begins a new one.
    pub lineage: Lineage,
    /// The log index of the checkpoint that was loaded.
    pub checkpoint: u64,
    /// The ordering state after the last replayed entry.
    pub order: OrderState,
    /// What the group's last segment says about the cluster being idle.
    pub rest: Option<Rest>,
}

/// Fills `state`. `None` if the group has no checkpoint. Objects that were passed over are added to `damage`.
pub(super) async fn group(
    sources: &Sources,
    group: GroupId,
    state: &mut ScratchState,
    damage: &mut Vec<String>,
    counter: &Counter,
) -> Result<Option<Replayed>> {
    let mut objects = sources.of_group(group);
    let mut manifests: Vec<(Name, usize)> = objects
        .iter()
        .copied()
        .filter(|(name, _)| name.checkpoint().is_some())
        .collect();
    manifests.sort_unstable();
    let mut first_failure = None;

    // Each round loads the newest checkpoint that has not failed.
    'load: while let Some(&(manifest, source)) = manifests.last() {
        let mut order = match load(sources, (manifest, source), state, counter).await {
            Ok(order) => order,
            Err(failure) => {
                first_failure.get_or_insert(note(failure, damage)?);
                manifests.pop();
                continue;
            }
        };
        let (checkpoint, mut rest) = (order.applied().0, None);

        // Each round chooses, among the objects that have not failed, the segments that continue the state.
        'fetch: loop {
            let fetch = async |(name, source): (Name, usize)| {
                ((name, source), sources.listed[source].archive.segment(name).await)
            };
            let cover = names::cover(objects.iter().copied(), order.applied().0);
            let mut segments = pin!(stream::iter(cover).map(fetch).buffered(SEGMENTS_AT_ONCE));
            while let Some((object, segment)) = segments.next().await {
                let is_read = segment.is_ok();
                rest = segment.as_ref().map(|segment| segment.rest).ok().or(rest);
                if let Err(failure) = segment.and_then(|segment| apply(object.0, &segment, state, &mut order, counter))
                {
                    note(failure, damage)?;
                    objects.retain(|other| *other != object);
                    // A segment that was applied in part has spoilt the state.
                    if is_read { continue 'load } else { continue 'fetch }
                }
            }
            // The checkpoint may have been written just after the last segment.
            let covered = objects
                .iter()
                .filter(|(name, _)| name.entries().is_some_and(|(_, last)| last <= checkpoint));
            if let Some(&(name, source)) = covered
                .max_by_key(|(name, _)| name.entries())
                .filter(|_| rest.is_none())
            {
                rest = sources.listed[source]
                    .archive
                    .segment(name)
                    .await
                    .ok()
                    .map(|segment| segment.rest);
            }
            return Ok(Some(Replayed {
                lineage: manifest.lineage,
                checkpoint,
                order,
                rest,
            }));
        }
    }
    first_failure.map_or(Ok(None), Err)
}

/// Adds an object's failure to `damage`. A failure that is not the object's fault, such as a full scratch directory, is
/// returned as `Err`.
fn note(failure: Failure, damage: &mut Vec<String>) -> Result<Failure> {
    if failure.kind == ErrorKind::Other {
        return Err(failure);
    }
    damage.push(failure.message());
    Ok(failure)
}

/// Replaces `state` with a checkpoint, and returns the checkpoint's ordering state.
async fn load(
    sources: &Sources,
    (manifest, source): (Name, usize),
    state: &ScratchState,
    counter: &Counter,
) -> Result<OrderState> {
    let mut import = state.import().map_err(scratch_failure)?;
    let mut parts = pin!(sources.listed[source].archive.checkpoint(manifest).await?);
    while let Some(rows) = parts.try_next().await? {
        import.put(&rows).map_err(scratch_failure)?;
        counter.advance(rows.len() as u64);
    }
    state.install(import).map_err(scratch_failure)
}

/// Applies the entries of a segment that `state` lacks, and compares the result with the segment's digest, if any.
fn apply(name: Name, segment: &Segment, state: &mut ScratchState, order: &mut OrderState, counter: &Counter) -> Result {
    let failure = |why: &dyn std::fmt::Display| {
        let advice = "restore with the version of globalfs that the nodes ran";
        Failure::new(
            ErrorKind::Damaged,
            format!("cannot replay the object {name}: {why}; {advice}"),
        )
    };
    let first = name.entries().map_or(0, |(first, _)| first);
    let new = segment
        .records
        .get((order.applied().0 + 1 - first) as usize..)
        .filter(|new| !new.is_empty());
    for some in new
        .ok_or_else(|| failure(&"it has too few log entries"))?
        .chunks(RECORDS_AT_ONCE)
    {
        let records: std::result::Result<Vec<Record>, _> = some.iter().map(|bytes| Record::decode(bytes)).collect();
        let records = records.map_err(|error| failure(&error))?;
        metadata::execute::restore::replay(state, order, &records).map_err(|error| match error {
            metadata::Error::StoreFailed(_) => scratch_failure(error),
            error => failure(&error),
        })?;
        state.store_order(order).map_err(scratch_failure)?;
        counter.advance(records.len() as u64);
    }
    let digest = stored_digest(state).map_err(scratch_failure)?;
    match segment.digest {
        Some(expected) if expected != digest => Err(failure(&"the result differs from the primary's state")),
        _ => Ok(()),
    }
}

pub(super) fn scratch_failure(error: impl std::fmt::Display) -> Failure {
    let problem = format!("cannot build the state in the temporary directory: {error}; choose another with --scratch");
    Failure::new(ErrorKind::Other, problem)
}
