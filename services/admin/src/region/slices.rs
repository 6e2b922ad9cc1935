//! Finds the imported slices that are in a region's bucket, although no group records them there.
//!
//! A failover or a restore can lose the report of a copy. That copy may be the last one, because the slice's object may
//! have been deleted since. So a slice without a recorded copy is at risk if the bucket has it.

use cluster::error::Result;
use datastore::{BlobStore, Region};
use maintenance::spill::Spill;

use super::confirm::{self, Reliance};

/// The slices without a recorded copy, in a temporary file that is partitioned by shard.
#[derive(Default)]
pub(super) struct Unrecorded(Spill);

impl Unrecorded {
    pub fn add(&mut self, slice: &Reliance) -> std::result::Result<(), metadata::Error> {
        self.0.push(slice.blob.id.shard().into(), slice)
    }

    /// Passes the slices that a bucket has to `found`. Returns the bucket's error if it may have further ones.
    pub async fn find_in(
        &self,
        store: &BlobStore,
        bucket: Region,
        mut found: impl FnMut(Reliance),
    ) -> Result<Option<datastore::Error>> {
        for shard in 0..=u8::MAX {
            let slices: Vec<Reliance> = self.0.records(shard.into())?;
            if slices.is_empty() {
                continue;
            }

            let listed = match confirm::list(store, bucket.0, shard).await {
                Ok(listed) => listed,
                Err(error) => return Ok(Some(error)),
            };
            let is_listed = |slice: &Reliance| listed.contains(&(slice.blob.id, slice.blob.len_bytes.into()));
            slices.into_iter().filter(is_listed).for_each(&mut found);
        }
        Ok(None)
    }
}
