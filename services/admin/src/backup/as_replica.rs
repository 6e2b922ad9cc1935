//! Lets a group's backup count as one more replica, when the group must continue without its quorum.
//!
//! The backup in a surviving bucket may have updates that no surviving node has. So the node from which a group is to
//! continue compares its log with the backup, as it would with a peer's: by the ballot of the last entry, and then by
//! the index. If the backup is ahead it is replayed, and the replica takes that state.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use cluster::config::topology::Topology;
use cluster::config::{self, Cluster, Region, place_of};
use cluster::error::{ErrorKind, Failure, Result};
use cluster::progress::Counter;
use datastore::{Bucket, Keyring};
use futures::future::join_all;
use maintenance::backup::archive::{Archive, Segment};
use maintenance::backup::names::{self, Content, Name};
use maintenance::succession;
use multicast::ids::{GroupId, LogIndex};
use multicast::safeguard::Safeguard;
use multicast::{Entry, TransferHeader};
use partition_replica::backup::{BackupSearch, BackupState, LogEnd, Scratch};
use tokio::time::timeout;

use super::replay::{self, scratch_failure};
use super::sources::{Listing, Sources};

/// A bucket that takes longer to show its stamp is left out. It may have been lost with its region.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for the listing of a bucket that has answered.
const LISTING_TIMEOUT: Duration = Duration::from_mins(2);

/// Replays the group's backup in a temporary directory below `scratch`, if that goes further than `log`. Fails if it
/// does, but cannot be read to its end.
pub async fn state_beyond(cluster: &Cluster, group: GroupId, log: LogEnd, scratch: &Path) -> Result<BackupSearch> {
    // What the buckets have then may be another founding's.
    if cluster.backup_key.is_none() {
        return Ok(BackupSearch::default());
    }
    let keys = config::load_keys(&cluster.key_file())?;
    let mut search = BackupSearch::default();
    let mut listings = list_all(cluster, group, &keys, &mut search.unlisted).await?;

    let Some(last) = last_segment(&listings) else {
        return Ok(search);
    };
    let end = last.entries().map_or(0, |(_, end)| end);
    if (last.lineage.times_forced, end) <= (log.generation, log.committed.0) {
        return Ok(search);
    }
    let mut all_names = listings.iter().flat_map(|listing| &listing.names);
    if all_names.any(|name| name.lineage == last.lineage && matches!(name.content, Content::Fork { .. })) {
        return Err(unusable(end, "a node has found that its log is not this cluster's"));
    }

    // Only a segment has the ballot of its last entry, so the replay must not end with a checkpoint.
    for listing in &mut listings {
        listing
            .names
            .retain(|name| name.lineage == last.lineage && name.checkpoint().is_none_or(|index| index <= end));
    }
    let sources = Sources::from_listings(cluster, keys, listings);
    let mut segment = read_segment(&sources, last).await?;
    let (Some(ballot), Some(record)) = (segment.ballot, segment.records.pop()) else {
        if (last.lineage.times_forced, end) <= (log.generation, log.index.0) {
            return Ok(search);
        }
        return Err(unusable(end, "an earlier release has written it"));
    };
    if (ballot, LogIndex(end)) <= (log.ballot, log.index) {
        return Ok(search);
    }

    let entry = Entry {
        index: LogIndex(end),
        ballot,
        record,
    };
    search.state = Some(replay_to(&sources, group, TransferHeader { ballot, entry }, scratch).await?);
    Ok(search)
}

/// Lists the group's backup in all buckets, and adds the regions of those that do not answer to `unlisted`.
///
/// The node may have been down while a region got another bucket. So, as in a restore, each bucket's *record* leads to
/// those of a later topology.
async fn list_all(
    cluster: &Cluster,
    group: GroupId,
    keys: &Keyring,
    unlisted: &mut Vec<String>,
) -> Result<Vec<Listing>> {
    let mut newest = cluster.clone();
    let mut tried_places = BTreeSet::new();
    let mut listings = Vec::new();
    loop {
        let mut regions = newest.regions.clone();
        regions.retain(|region| tried_places.insert(place_of(&region.bucket)));
        if regions.is_empty() {
            return Ok(listings);
        }

        let attempts = regions
            .iter()
            .map(|region| timeout(ANSWER_TIMEOUT, open_own(&newest, region)));
        let attempts = join_all(attempts).await;
        for (region, attempt) in regions.iter().zip(attempts) {
            let Ok(Ok(bucket)) = attempt else {
                unlisted.push(region.name.clone());
                continue;
            };
            if let Some(topology) = later_topology(&newest, Archive::new(bucket.clone(), keys.clone())).await? {
                newest = Cluster::load(&cluster.file)?.with_topology(&topology);
            }
            listings.push(list(cluster, region, bucket, group).await?);
        }
    }
}

/// The topology in a bucket's record, if that is later than the cluster's.
async fn later_topology(cluster: &Cluster, archive: Archive) -> Result<Option<Topology>> {
    let Some(record) = archive.record().await? else {
        return Ok(None);
    };
    let is_own = record.topology.restored == cluster.volume.restored;
    let is_later = record.topology.rank() > (cluster.epoch, cluster.topology_version);
    if is_own && is_later && Safeguard::BucketRecords.is_on() {
        Ok(Some(record.topology))
    } else {
        Ok(None)
    }
}

/// Fails for another cluster's bucket.
async fn open_own(cluster: &Cluster, region: &Region) -> Result<Bucket> {
    let bucket = succession::open(region).await?;
    bucket.stamp_id(&cluster.owner_of_bucket(region)?).await?;
    Ok(bucket)
}

/// The group's objects since the cluster's restore.
async fn list(cluster: &Cluster, region: &Region, bucket: Bucket, group: GroupId) -> Result<Listing> {
    let listed = timeout(LISTING_TIMEOUT, bucket.list_named(&names::folder_of(group))).await;
    let Ok(objects) = listed else {
        let problem = format!("the listing of the bucket of {} takes too long", region.name);
        return Err(Failure::new(ErrorKind::Unavailable, problem));
    };
    let objects = objects?;

    let mut names = BTreeSet::from_iter(objects.iter().filter_map(|(name, _)| Name::parse(name)));
    names.retain(|name| name.lineage.restore == cluster.volume.restored.unwrap_or_default());
    Ok(Listing {
        region: region.clone(),
        bucket,
        names,
    })
}

/// The segment with the last entry of the latest lineage that has a checkpoint up to there.
fn last_segment(listings: &[Listing]) -> Option<Name> {
    let all_names = BTreeSet::from_iter(listings.iter().flat_map(|listing| &listing.names));
    let checkpoints = Vec::from_iter(
        all_names
            .iter()
            .filter_map(|name| Some((name.lineage, name.checkpoint()?))),
    );

    let mut segments = Vec::new();
    for name in all_names {
        if let Some((_, end)) = name.entries()
            && checkpoints
                .iter()
                .any(|(lineage, index)| *lineage == name.lineage && *index <= end)
        {
            segments.push((name.lineage, end, *name));
        }
    }
    segments.into_iter().max().map(|(_, _, name)| name)
}

/// Reads a segment from the first bucket that has it intact.
async fn read_segment(sources: &Sources, name: Name) -> Result<Segment> {
    let mut result = Err(Failure::new(ErrorKind::Damaged, format!("the object {name} is gone")));
    for (_, source) in sources
        .of_group(name.group)
        .into_iter()
        .filter(|(other, _)| *other == name)
    {
        result = sources.listed[source].archive.segment(name).await;
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn replay_to(sources: &Sources, group: GroupId, end: TransferHeader, parent: &Path) -> Result<BackupState> {
    let folder = tempfile::Builder::new()
        .prefix("globalfs-backup-")
        .tempdir_in(parent)
        .map_err(scratch_failure)?;
    let scratch = Scratch::create(folder.path(), Default::default()).map_err(scratch_failure)?;
    let mut rows = scratch.state(group).map_err(scratch_failure)?;

    let mut damage = Vec::new();
    let replayed = replay::group(sources, group, &mut rows, &mut damage, &Counter::default()).await?;
    let reached = replayed.map_or(LogIndex::ZERO, |replayed| replayed.order.applied());
    if reached != end.entry.index {
        damage.push(format!("it can be replayed only up to entry {}", reached.0));
        return Err(unusable(end.entry.index.0, &damage.join("; ")));
    }
    Ok(BackupState {
        rows,
        end,
        storage: Box::new((scratch, folder)),
    })
}

fn unusable(end: u64, why: &str) -> Failure {
    Failure::new(
        ErrorKind::Damaged,
        format!("the backup goes up to entry {end}, but {why}"),
    )
}
