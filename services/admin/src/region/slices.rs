//! Finds the imported slices that would be lost with a region's bucket, although no group records them there.
//!
//! A group does not learn of the copies that were made before a file moved to it. Such a copy may be the last one,
//! because the slice's object may have been deleted since. So a slice without a recorded copy is at risk if the bucket
//! has it. If the bucket cannot be listed, then it may have had any slice, and those whose objects are gone are at
//! risk.

use std::time::Duration;

use cluster::config::Region;
use cluster::error::Result;
use datastore::BlobStore;
use maintenance::spill::Spill;
use tokio::time::timeout;

use super::confirm::{self, Reliance};
use crate::operator::Operator;
use crate::source::Needed;

/// How long the assessment of a loss lists the sources of imported files.
const SOURCES_TIMEOUT: Duration = Duration::from_secs(10);

/// The slices without a recorded copy, in a temporary file that is partitioned by shard.
#[derive(Default)]
pub(super) struct Unrecorded(Spill);

/// The result of [`Unrecorded::assess`].
#[derive(Default)]
pub(super) struct Assessed {
    pub at_risk: Vec<Reliance>,
    /// Why `at_risk` may be too long or too short.
    pub problem: Option<String>,
}

impl Unrecorded {
    pub fn add(&mut self, slice: &Reliance) -> std::result::Result<(), metadata::Error> {
        self.0.push(slice.blob.id.shard().into(), slice)
    }

    /// Finds the slices that may need one of the region's `buckets`. `departs`: it leaves them on purpose.
    pub async fn assess(
        &self,
        operator: &Operator<'_>,
        region: &Region,
        buckets: &[(&BlobStore, datastore::Region)],
        departs: bool,
    ) -> Result<Assessed> {
        let mut at_risk = Vec::new();
        let mut others = Needed::new();
        let Some(error) = self.divide(buckets, &mut at_risk, &mut others).await? else {
            return Ok(Assessed { at_risk, problem: None });
        };
        let problem = |consequence: &str| {
            format!("a bucket of {} cannot be listed ({error}), and may have had {consequence}", region.name)
        };

        // A failover must not wait for the sources before it has brought the groups back, nor for long afterwards.
        let listed = match (departs, &region.lost) {
            (true, _) => Some(others.list(operator).await),
            (false, Some(_)) => timeout(SOURCES_TIMEOUT, others.list(operator)).await.ok(),
            (false, None) => None,
        };
        let Some(listed) = listed else {
            let files =
                "the last copies of imported files whose objects are gone: `globalfs fsck --online` names those";
            return Ok(Assessed { at_risk, problem: Some(problem(files)) });
        };

        // If a source is down too, the slices that the region was to adopt are not given up with a bucket that may come
        // back. Doubting all would let any imported file block the departure.
        let may_come_back = departs && region.lost.is_none();
        let origins = operator.cluster.buckets_gone_with(region);
        let certain = at_risk.len();
        for part in others.compare(&listed) {
            let part = part?;
            let unknown =
                part.unknown.into_iter().filter(|(blob, _)| may_come_back && origins.contains(&blob.id.origin));
            at_risk.extend(part.gone.into_iter().chain(unknown).map(|(_, slice)| slice));
        }

        let problem = match listed.failures().next() {
            Some(failure) => Some(problem(&format!("the last copies of files from {failure}"))),
            None if at_risk.len() > certain => {
                Some(problem("the last copies of imported files whose objects are gone"))
            }
            None => None,
        };
        Ok(Assessed { at_risk, problem })
    }

    /// Divides the slices into those that the buckets list and the others. Returns the error of a bucket that may have
    /// had some of the others.
    async fn divide(
        &self,
        buckets: &[(&BlobStore, datastore::Region)],
        listed: &mut Vec<Reliance>,
        others: &mut Needed<Reliance>,
    ) -> Result<Option<datastore::Error>> {
        let mut answering = buckets.to_vec();
        let mut failure = None;

        for shard in 0..=u8::MAX {
            let mut slices: Vec<Reliance> = self.0.records(shard.into())?;
            if slices.is_empty() {
                continue;
            }

            for (store, bucket) in std::mem::take(&mut answering) {
                match confirm::list(store, bucket.0, shard).await {
                    Ok(blobs) => {
                        let is_listed = |one: &mut Reliance| blobs.contains(&(one.blob.id, one.blob.len_bytes.into()));
                        listed.extend(slices.extract_if(.., is_listed));
                        answering.push((store, bucket));
                    }
                    Err(error) => failure = Some(error),
                }
            }
            slices.iter().try_for_each(|slice| others.add(&slice.blob, slice))?;
        }
        if others.is_empty() {
            return Ok(None);
        }

        // A bucket that was emptied lists without an error, but lacks its stamp.
        for (store, bucket) in answering {
            failure = failure.or(store.confirm(bucket).await.err());
        }
        Ok(failure)
    }
}
