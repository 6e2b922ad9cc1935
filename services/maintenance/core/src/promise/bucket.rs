//! A copy counts only in the incarnation of the bucket that has received it.

use metadata::wire::registry::{BucketIncarnation, BucketRecord};

/// Whether the copies that the groups have recorded for a bucket count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketHealth {
    /// They do.
    Sound,
    /// Nobody has looked at the bucket, or it was never used.
    Unseen,
    /// The bucket does not work.
    Failing,
    /// It had a stamp, and has none now.
    Unstamped,
    /// They count again when a scrub has requested what the bucket lacks.
    Suspect,
}

/// What a probe has seen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Probe {
    /// An error.
    Failed,
    /// A bucket without a stamp.
    Unstamped,
    /// The region's bucket.
    Stamped {
        /// Which one.
        incarnation: BucketIncarnation,
        /// A blob of the sample is missing.
        lacks_blobs: bool,
    },
}

/// Judges a bucket by its record and its last probe.
#[must_use]
pub fn health(record: Option<&BucketRecord>, probe: Option<&Probe>) -> BucketHealth {
    match probe {
        Some(Probe::Failed) => BucketHealth::Failing,
        Some(Probe::Unstamped) if record.is_some() => BucketHealth::Unstamped,
        Some(Probe::Unstamped) | None => BucketHealth::Unseen,
        Some(Probe::Stamped { incarnation, lacks_blobs }) => {
            // Without a record, only the sample can tell whether a region's first bucket is still the same.
            let is_known = record.map_or(incarnation.generation == 0, |record| {
                record.incarnation == *incarnation && !record.needs_scrub
            });
            if is_known && !lacks_blobs { BucketHealth::Sound } else { BucketHealth::Suspect }
        }
    }
}

/// The record that is true after a probe; `None` if the probe has told nothing.
#[must_use]
pub fn revised(region: u16, record: Option<&BucketRecord>, probe: &Probe) -> Option<BucketRecord> {
    let Probe::Stamped { incarnation, .. } = probe else { return None };
    if record.is_some_and(|record| record.incarnation.generation > incarnation.generation) {
        return None;
    }
    let needs_scrub = health(record, Some(probe)) == BucketHealth::Suspect;
    Some(BucketRecord { region, incarnation: incarnation.clone(), needs_scrub })
}
