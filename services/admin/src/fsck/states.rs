//! Checks states that belong to no node, such as those that a restore has built.
//!
//! A *state* is all rows of one group. The checks are the same as in `globalfs fsck`: within each group, between
//! groups, and against the blobs that are stored.

use std::collections::BTreeMap;

use cluster::config::Cluster;
use cluster::error::Result;
use cluster::progress::Counter;
use metadata::check::{ScanFact, check_group};
use metadata::{Error, Store};
use multicast::ids::{GroupId, LogIndex, VectorClock};
use partition_replica::inspect::StatePosition;

use super::failed;
use super::scan::Scan;

/// Further problems are only counted.
const LISTED_MAX: usize = 100;
/// Stands for the node in messages.
const SOURCE: &str = "the backup";

type See<'a> = &'a mut dyn FnMut(ScanFact) -> std::result::Result<(), Error>;

/// Describes the inconsistencies of the states of all groups, including references to blobs that are not stored.
/// `stored` must pass each stored blob to the callback that it gets.
pub(crate) fn check_states(
    cluster: &Cluster,
    states: &BTreeMap<GroupId, impl Store>,
    stored: impl FnOnce(See<'_>) -> std::result::Result<(), Error>,
    counter: &Counter,
) -> Result<Vec<String>> {
    let (mut scan, mut problems) = (Scan::new(cluster), Vec::new());
    stored(&mut |blob| scan.add_blob(blob)).map_err(failed)?;
    // The blobs of every region are now known, so any other blob counts as missing.
    cluster
        .regions
        .iter()
        .chain(&cluster.removed_regions)
        .for_each(|region| scan.finish_origin(region.number));
    for (&group, state) in states {
        let mut see = |seen| {
            if let ScanFact::Rows(rows) = seen {
                counter.advance(rows);
            }
            // `true`: this is the group's only state, so it supplies the facts for the checks between groups.
            scan.see(group, SOURCE, true, seen)
        };
        check_group(group, state, &mut see).map_err(failed)?;
        // These states belong to no running replica, so their log position is a placeholder.
        let (index, dependencies) = (LogIndex::ZERO, VectorClock::new());
        scan.finish_group(
            group,
            SOURCE,
            StatePosition {
                index,
                settled: index,
                dependencies,
                digest: 0,
                rows: 0,
            },
        );
    }
    let found = scan.conclude()?.found;
    let more = found.len().saturating_sub(LISTED_MAX);
    problems.extend(
        found
            .into_iter()
            .take(LISTED_MAX)
            .map(|(_, problem)| match problem.path {
                Some(path) => format!("{}: {}", cluster::text::plain(&path), problem.what),
                None => format!("group {}: {}", problem.group.unwrap_or_default(), problem.what),
            }),
    );
    problems.extend((more > 0).then(|| format!("{more} more inconsistencies")));
    Ok(problems)
}
