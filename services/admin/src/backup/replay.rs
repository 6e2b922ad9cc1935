//! Loads one group's checkpoint and replays its log. Any bucket's object is as good as another's, so each that cannot be
//! read is replaced by the next best.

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
    pub lineage: Lineage,
    pub checkpoint: u64,
    pub order: OrderState,
    /// From its last segment.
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
    let mut manifests: Vec<(Name, usize)> =
        objects.iter().copied().filter(|(name, _)| name.checkpoint().is_some()).collect();
    manifests.sort_unstable();
    let mut first_failure = None;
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
            let covered = objects.iter().filter(|(name, _)| name.entries().is_some_and(|(_, last)| last <= checkpoint));
            if let Some(&(name, source)) = covered.max_by_key(|(name, _)| name.entries()).filter(|_| rest.is_none()) {
                rest = sources.listed[source].archive.segment(name).await.ok().map(|segment| segment.rest);
            }
            return Ok(Some(Replayed { lineage: manifest.lineage, checkpoint, order, rest }));
        }
    }
    first_failure.map_or(Ok(None), Err)
}

/// Records an object's failure. One that is not its fault, such as a full scratch directory, is an error.
fn note(failure: Failure, damage: &mut Vec<String>) -> Result<Failure> {
    if failure.kind == ErrorKind::Other {
        return Err(failure);
    }
    damage.push(failure.message());
    Ok(failure)
}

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

fn apply(name: Name, segment: &Segment, state: &mut ScratchState, order: &mut OrderState, counter: &Counter) -> Result {
    let failure = |why: &dyn std::fmt::Display| {
        let advice = "restore with the version of globalfs that the nodes ran";
        Failure::new(ErrorKind::Damaged, format!("cannot replay the object {name}: {why}; {advice}"))
    };
    let first = name.entries().map_or(0, |(first, _)| first);
    let new = segment.records.get((order.applied().0 + 1 - first) as usize..).filter(|new| !new.is_empty());
    for some in new.ok_or_else(|| failure(&"it has too few log entries"))?.chunks(RECORDS_AT_ONCE) {
        let records: std::result::Result<Vec<Record>, _> = some.iter().map(|bytes| Record::decode(bytes)).collect();
        let records = records.map_err(|error| failure(&error))?;
        metadata::execute::restore::replay(state, order, &records).map_err(|error| match error {
            metadata::Error::StoreFailed(_) => scratch_failure(error),
            error => failure(&error),
        })?;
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
