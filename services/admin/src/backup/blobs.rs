//! Compares the blobs that restored states count on with those in the buckets, and queues the copies that are missing.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datastore::{BlobStore, Bucket, Direct, ListedObject, Region, StoreLimits};
use fs_client::blob_ids;
use futures::TryStreamExt;
use maintenance::spill::Spill;
use metadata::Error;
use metadata::check::survey::{Survey, survey};
use metadata::check::{PARTS, ScanFact, SpillStore};
use metadata::execute::restore::request_copies;
use metadata::wire::copies::{StoredBlob, TASKS_MAX};
use metadata::wire::types::{BlobId, TimeNs};
use multicast::ids::GroupId;
use partition_replica::backup::ScratchState;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
enum Fact {
    /// A region's bucket has an object.
    Listed { region: u16, blob: BlobId, len: u64 },
    /// A group counts on these regions to have a blob.
    Expected { group: GroupId, blob: StoredBlob, regions: Vec<u16> },
}

/// The buckets' contents, in parts that fit into memory.
#[derive(Default)]
pub(super) struct Inventory(Spill);

impl Inventory {
    fn put(&mut self, blob: BlobId, fact: &Fact) -> Result<(), Error> {
        let record = postcard::to_allocvec(fact).expect("encoding a fact in memory cannot fail");
        self.0.put(usize::from(blob_ids::object_id(blob).shard()) % PARTS, &record)
    }

    /// Lists the bucket of these regions. The inner error is the bucket's.
    pub async fn list(&mut self, bucket: &Bucket, regions: &[u16]) -> Result<datastore::Result<()>, Error> {
        let only = Region(0);
        let mut objects =
            match BlobStore::new(only, [(only, bucket.clone())], None, Arc::new(Direct), StoreLimits::default()) {
                Ok(store) => store.list(only, None),
                Err(error) => return Ok(Err(error)),
            };
        loop {
            match objects.try_next().await {
                Ok(Some(ListedObject::Blob { id, len_bytes: len, .. })) => {
                    let blob = blob_ids::blob_id(id);
                    regions.iter().try_for_each(|&region| self.put(blob, &Fact::Listed { region, blob, len }))?;
                }
                Ok(Some(ListedObject::Foreign { .. })) => {}
                ended => return Ok(ended.map(drop)),
            }
        }
    }

    /// Queues what the `wanted` regions lack, and passes each blob's best object to `see`. Returns for each region the
    /// number of copies that another bucket can supply.
    pub fn compare(
        mut self,
        states: &BTreeMap<GroupId, ScratchState>,
        wanted: &BTreeSet<u16>,
        now: TimeNs,
        see: &mut dyn FnMut(ScanFact) -> Result<(), Error>,
    ) -> Result<BTreeMap<u16, u64>, Error> {
        for (&group, state) in states {
            survey(state, Survey { blobs: true, ..Survey::default() }, &mut |fact| match fact {
                ScanFact::Held { blob, places, .. } => {
                    self.put(blob.id, &Fact::Expected { group, blob, regions: places.stored })
                }
                _ => Ok(()),
            })?;
        }
        let mut repairs = BTreeMap::new();
        for part in 0..PARTS {
            let bytes = self.0.part(part)?;
            let (mut rest, mut objects) = (&bytes[..], BTreeMap::<BlobId, BTreeMap<u16, u64>>::new());
            let (mut sound, mut missing) = (BTreeMap::new(), BTreeMap::<(u16, GroupId), BTreeSet<StoredBlob>>::new());
            // All listings were put before the first expectation.
            while !rest.is_empty() {
                let taken = postcard::take_from_bytes(rest);
                let (fact, left) = taken.map_err(|_| Error::StoreFailed("a temporary file is corrupt".into()))?;
                rest = left;
                match fact {
                    Fact::Listed { region, blob, len } => _ = objects.entry(blob).or_default().insert(region, len),
                    Fact::Expected { group, blob, regions } => {
                        let (len, found) = (u64::from(blob.len), objects.get(&blob.id));
                        if found.is_some_and(|found| found.values().any(|stored| *stored == len)) {
                            sound.insert(blob.id, len);
                        }
                        let lacks = |region: &u16| found.and_then(|found| found.get(region)) != Some(&len);
                        for region in regions.into_iter().filter(|region| wanted.contains(region) && lacks(region)) {
                            missing.entry((region, group)).or_default().insert(blob);
                        }
                    }
                }
            }
            for (blob, found) in objects {
                if let Some(&len) = sound.get(&blob).or(found.values().next()) {
                    see(ScanFact::Stored { blob, len, is_new: true })?;
                }
            }
            for ((region, group), blobs) in missing {
                let repairable = blobs.iter().filter(|blob| sound.contains_key(&blob.id)).count();
                *repairs.entry(region).or_default() += repairable as u64;
                for some in Vec::from_iter(blobs).chunks(TASKS_MAX) {
                    request_copies(&mut states[&group].clone(), group, now, region, some)?;
                }
            }
        }
        repairs.retain(|_, count| *count > 0);
        Ok(repairs)
    }
}
