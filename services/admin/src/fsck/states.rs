//! Checks states that belong to no node, such as those that a restore has built.

use std::collections::BTreeMap;
use std::sync::Arc;

use cluster::config::{self, Cluster};
use cluster::error::Result;
use cluster::progress::Counter;
use datastore::{BlobStore, Bucket, Direct, Region, StoreLimits};
use metadata::Store;
use metadata::check::{ScanFact, check_group};
use multicast::ids::{GroupId, LogIndex, VectorClock};
use partition_replica::inspect::StatePosition;

use super::buckets::{self, Listed};
use super::scan::Scan;
use super::{BucketSummary, failed};

/// Further problems are only counted.
const LISTED_MAX: usize = 100;
/// Stands for the node in messages.
const SOURCE: &str = "the backup";

/// The inconsistencies of the states of all groups, and the blobs that they refer to but none of these buckets has.
pub(crate) async fn check_states(
    cluster: &Cluster,
    states: &BTreeMap<GroupId, impl Store>,
    buckets: Vec<(&config::Region, Bucket)>,
    counter: &Counter,
) -> Result<Vec<String>> {
    let (mut scan, mut problems) = (Scan::new(cluster), Vec::new());
    for (&group, state) in states {
        let mut see = |seen| {
            if let ScanFact::Rows(rows) = seen {
                counter.advance(rows);
            }
            scan.see(group, SOURCE, true, seen)
        };
        check_group(group, state, &mut see).map_err(failed)?;
        let (index, dependencies) = (LogIndex::ZERO, VectorClock::new());
        scan.finish_group(group, SOURCE, StatePosition { index, settled: index, dependencies, digest: 0, rows: 0 });
    }
    for (region, bucket) in buckets {
        let number = Region(region.number);
        let store = BlobStore::new(number, [(number, bucket)], None, Arc::new(Direct), StoreLimits::default());
        let listed =
            buckets::list_one(&store.map_err(failed)?, region, Listed::All, cluster.timeouts.stray, &mut scan).await;
        problems.extend(listed.err().map(|why| format!("the bucket of region {}: {why}", region.name)));
    }
    // Blobs from a bucket that is gone are lost unless another has a copy.
    for region in cluster.regions.iter().filter(|region| region.is_in_use()) {
        scan.finish_bucket(region.number, BucketSummary::default());
    }
    let found = scan.conclude()?.found;
    let more = found.len().saturating_sub(LISTED_MAX);
    problems.extend(found.into_iter().take(LISTED_MAX).map(|(_, problem)| match problem.path {
        Some(path) => format!("{}: {}", cluster::text::plain(&path), problem.what),
        None => format!("group {}: {}", problem.group.unwrap_or_default(), problem.what),
    }));
    problems.extend((more > 0).then(|| format!("{more} more inconsistencies")));
    Ok(problems)
}
