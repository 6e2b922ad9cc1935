//! Looks into the buckets for the copies on which an assessment relies, one of their 256 shards at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use cluster::error::Result;
use cluster::progress::Counter;
use datastore::{BlobStore, ListedObject};
use fs_client::blob_ids;
use futures::{StreamExt, TryStreamExt, stream};
use maintenance::spill::Spill;
use metadata::wire::copies::StoredBlob;
use metadata::wire::types::{BlobId, InodeId};
use multicast::Moment;
use serde::{Deserialize, Serialize};

const SHARDS_AT_ONCE: usize = 4;

/// A file's use of a blob that the rows count in other regions.
#[derive(Serialize, Deserialize)]
pub(super) struct Reliance {
    pub blob: StoredBlob,
    pub file: InodeId,
    /// The moments of a past version.
    pub span: Option<Range<Moment>>,
    pub regions: Vec<u16>,
}

/// What the buckets have not confirmed.
#[derive(Default)]
pub(super) struct Doubts {
    /// None of their regions has the blob.
    pub missing: Vec<Reliance>,
    /// The number of those that only a bucket may have which cannot be listed.
    pub unconfirmed: u64,
    /// Those buckets' errors.
    pub errors: BTreeMap<u16, String>,
}

/// All reliances, in a temporary file.
#[derive(Default)]
pub(super) struct Reliances(Spill);

impl Reliances {
    pub fn add(&mut self, reliance: &Reliance) -> std::result::Result<(), metadata::Error> {
        self.0.push(blob_ids::object_id(reliance.blob.id).shard().into(), reliance)
    }

    pub async fn confirm(&self, store: &BlobStore, counter: &Counter) -> Result<Doubts> {
        let doubts = std::cell::RefCell::new(Doubts::default());
        let of_shard = async |shard: u8| {
            let mut open: Vec<Reliance> = self.0.records(shard.into())?;
            for region in BTreeSet::from_iter(open.iter().flat_map(|one| one.regions.clone())) {
                if open.iter().all(|one| !one.regions.contains(&region)) || doubts.borrow().errors.contains_key(&region)
                {
                    continue;
                }
                match list(store, region, shard).await {
                    Ok(listed) => open.retain(|one| !listed.contains(&(one.blob.id, one.blob.len.into()))),
                    Err(error) => _ = doubts.borrow_mut().errors.insert(region, error.to_string()),
                }
            }

            let mut doubts = doubts.borrow_mut();
            let (unknown, missing): (Vec<_>, Vec<_>) =
                open.into_iter().partition(|one| one.regions.iter().any(|region| doubts.errors.contains_key(region)));
            doubts.unconfirmed += unknown.len() as u64;
            doubts.missing.extend(missing);
            counter.advance(1);
            Result::Ok(())
        };

        counter.set_subject("confirming copies");
        counter.set_total(u64::from(u8::MAX) + 1);
        counter.set_done(0);
        stream::iter(0..=u8::MAX).map(of_shard).buffer_unordered(SHARDS_AT_ONCE).try_collect::<()>().await?;
        Ok(doubts.into_inner())
    }
}

/// The blobs of a shard, with their lengths.
async fn list(store: &BlobStore, region: u16, shard: u8) -> datastore::Result<BTreeSet<(BlobId, u64)>> {
    let blob = async |object| match object {
        ListedObject::Blob { id, len_bytes, .. } => Ok(Some((blob_ids::blob_id(id), len_bytes))),
        ListedObject::Foreign { .. } => Ok(None),
    };
    store.list(datastore::Region(region), Some(shard)).try_filter_map(blob).try_collect().await
}
