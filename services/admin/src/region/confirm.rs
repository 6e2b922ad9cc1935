//! Confirms that the copies which the metadata record in other regions are really in their buckets.
//!
//! An assessment of a region's loss calls a blob safe if another region has a copy, but a bucket may have lost that
//! copy. Each such assumption is a *reliance*. The reliances are kept in a temporary file, and compared with listings
//! of the buckets for each of the 256 shards of blob names separately, to bound memory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cluster::error::Result;
use cluster::progress::Counter;
use datastore::{BlobStore, ListedObject};
use futures::{StreamExt, TryStreamExt, stream};
use maintenance::spill::Spill;
use metadata::wire::types::{BlobId, BlobRef, InodeId};
use multicast::Moment;
use serde::{Deserialize, Serialize};

const SHARDS_AT_ONCE: usize = 4;

/// A file's use of a blob of which the metadata record copies in other regions.
#[derive(Serialize, Deserialize)]
pub(super) struct Reliance {
    pub blob: BlobRef,
    pub file: InodeId,
    /// The moments at which this version of the file existed, if it is a past version in history.
    pub span: Option<Range<Moment>>,
    /// The numbers of the regions that should have a copy.
    pub regions: Vec<u16>,
}

/// What the buckets have not confirmed.
#[derive(Default)]
pub(super) struct Doubts {
    /// The reliances whose blob is in none of their regions.
    pub missing: Vec<Reliance>,
    /// The number of reliances whose blob was not found, but may be in a bucket that cannot be listed.
    pub unconfirmed: u64,
    /// The errors of the buckets that cannot be listed, by region number.
    pub errors: BTreeMap<u16, String>,
}

/// All reliances, in a temporary file that is partitioned by shard.
#[derive(Default)]
pub(super) struct Reliances(Spill);

impl Reliances {
    pub fn add(&mut self, reliance: &Reliance) -> std::result::Result<(), metadata::Error> {
        self.0.push(reliance.blob.id.shard().into(), reliance)
    }

    /// Lists the buckets, and returns the reliances for which no copy of the right length was found.
    pub async fn confirm(&self, store: &BlobStore, counter: &Counter) -> Result<Doubts> {
        let doubts = std::cell::RefCell::new(Doubts::default());
        let of_shard = async |shard: u8| {
            let mut pending: Vec<Reliance> = self.0.records(shard.into())?;
            // One copy confirms a reliance, so a bucket is listed only if a pending reliance still names its region.
            for region in BTreeSet::from_iter(pending.iter().flat_map(|one| one.regions.clone())) {
                if pending.iter().all(|one| !one.regions.contains(&region))
                    || doubts.borrow().errors.contains_key(&region)
                {
                    continue;
                }
                match list(store, region, shard).await {
                    Ok(listed) => pending.retain(|one| !listed.contains(&(one.blob.id, one.blob.len_bytes.into()))),
                    Err(error) => _ = doubts.borrow_mut().errors.insert(region, error.to_string()),
                }
            }

            let mut doubts = doubts.borrow_mut();
            let (unknown, missing): (Vec<_>, Vec<_>) = pending
                .into_iter()
                .partition(|one| one.regions.iter().any(|region| doubts.errors.contains_key(region)));
            doubts.unconfirmed += unknown.len() as u64;
            doubts.missing.extend(missing);
            counter.advance(1);
            Result::Ok(())
        };

        counter.set_subject("confirming copies");
        counter.set_total(u64::from(u8::MAX) + 1);
        counter.set_done(0);
        stream::iter(0..=u8::MAX)
            .map(of_shard)
            .buffer_unordered(SHARDS_AT_ONCE)
            .try_collect::<()>()
            .await?;
        Ok(doubts.into_inner())
    }
}

/// The blobs of a shard, with their lengths.
pub(super) async fn list(store: &BlobStore, region: u16, shard: u8) -> datastore::Result<BTreeSet<(BlobId, u64)>> {
    let blob = async |object| match object {
        ListedObject::Blob { id, len_bytes, .. } => Ok(Some((id, len_bytes))),
        ListedObject::Foreign { .. } => Ok(None),
    };
    store
        .list(datastore::Region(region), Some(shard))
        .try_filter_map(blob)
        .try_collect()
        .await
}
