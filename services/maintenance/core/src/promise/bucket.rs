//! Decides whether the copies that the groups have recorded for a region's bucket can be trusted.
//!
//! A bucket may be emptied or replaced while the metadata still list copies in it. So a copy counts only in the
//! *incarnation* of the bucket that has received it. An incarnation is identified by the random id in the bucket's
//! *stamp* (the object that names its owner), and by how often the region's bucket was replaced. If a probe finds
//! another incarnation than the recorded one, or misses a blob, the bucket is suspect until a *scrub* has compared it
//! with the metadata.

use metadata::wire::registry::{BucketIncarnation, BucketRecord};

/// Whether the copies that the groups have recorded for a bucket count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketHealth {
    /// The recorded copies count.
    Sound,
    /// Nobody has looked at the bucket, or it was never used.
    Unseen,
    /// The bucket does not work.
    Failing,
    /// The bucket had a stamp, and has none now.
    Unstamped,
    /// The bucket is new or lacks blobs. Its copies count again when a scrub has requested the missing ones.
    Suspect,
}

/// What a probe has seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// The probe has ended with an error.
    Failed,
    /// A bucket without a stamp.
    Unstamped,
    /// A bucket with the region's stamp.
    Stamped {
        /// The incarnation that the probe has found.
        incarnation: BucketIncarnation,
        /// A blob of the sample is missing.
        lacks_blobs: bool,
    },
}

/// Judges a bucket by its record in the registry and by its last probe.
#[must_use]
pub fn health(record: Option<&BucketRecord>, probe: Option<&Probe>) -> BucketHealth {
    match probe {
        Some(Probe::Failed) => BucketHealth::Failing,
        Some(Probe::Unstamped) if record.is_some() => BucketHealth::Unstamped,
        Some(Probe::Unstamped) | None => BucketHealth::Unseen,
        Some(Probe::Stamped {
            incarnation,
            lacks_blobs,
        }) => {
            // Without a record, only the sample can tell whether a region's first bucket is still the same.
            let is_known = record.map_or(incarnation.generation == 0, |record| {
                record.incarnation == *incarnation && !record.needs_scrub
            });
            if is_known && !lacks_blobs {
                BucketHealth::Sound
            } else {
                BucketHealth::Suspect
            }
        }
    }
}

/// The record that the registry should have after a probe. `None` if the probe has found no stamp, or is of a bucket
/// that has since been replaced.
#[must_use]
pub fn revised(region: u16, record: Option<&BucketRecord>, probe: &Probe) -> Option<BucketRecord> {
    let Probe::Stamped { incarnation, .. } = probe else {
        return None;
    };
    if record.is_some_and(|record| record.incarnation.generation > incarnation.generation) {
        return None;
    }
    let needs_scrub = health(record, Some(probe)) == BucketHealth::Suspect;
    Some(BucketRecord {
        region,
        incarnation: incarnation.clone(),
        needs_scrub,
    })
}
