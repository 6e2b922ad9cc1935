//! Compares the blobs that restored states count on with those in the buckets, and queues the copies that are missing.
//!
//! The listings of the buckets and the blob references of the groups become *facts*, which can spill to disk and are
//! joined by blob id.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use datastore::{BlobStore, Bucket, Direct, ListedObject, Region, StoreLimits};
use futures::TryStreamExt;
use maintenance::spill::Spill;
use metadata::Error;
use metadata::check::survey::{Survey, survey};
use metadata::check::{Keyed, Partitions, ScanFact, blob_number};
use metadata::execute::restore::request_copies;
use metadata::wire::copies::{Places, TASKS_MAX};
use metadata::wire::types::{BlobId, BlobRef, TimeNs};
use multicast::Moment;
use multicast::ids::GroupId;
use partition_replica::backup::ScratchState;
use serde::{Deserialize, Serialize};

use crate::source::comparison::Sought;
use crate::source::walk::Held;

#[derive(Serialize, Deserialize)]
enum Fact {
    /// A region's bucket has an object.
    Listed { region: u16, blob: BlobId, len: u64 },
    /// A group counts on these regions to have a blob.
    Expected {
        group: GroupId,
        blob: BlobRef,
        regions: Vec<u16>,
        holder: Holder,
    },
}

/// What refers to a blob.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
enum Holder {
    File,
    /// A past version that a snapshot shows.
    Snapshot,
    /// Any other past version.
    History,
}

/// The times of a restored state.
pub(super) struct Moments {
    pub now: TimeNs,
    pub snapshots: Vec<Moment>,
}

impl Moments {
    /// What holds the blob that a survey names after this fact.
    fn holder_after(&self, fact: &ScanFact) -> Holder {
        let ScanFact::Past { since, until } = fact else {
            return Holder::File;
        };
        if self.snapshots.iter().any(|moment| (since..until).contains(&moment)) {
            Holder::Snapshot
        } else {
            Holder::History
        }
    }
}

impl Keyed for Fact {
    type Key = BlobId;

    fn key(&self) -> BlobId {
        match self {
            Fact::Listed { blob, .. } => *blob,
            Fact::Expected { blob, .. } => blob.id,
        }
    }

    fn number(blob: &BlobId) -> u64 {
        blob_number(blob)
    }
}

/// The facts about one blob.
#[derive(Default)]
struct Joined {
    /// Each region that has an object, with its length.
    objects: Vec<(u16, u64)>,
    /// The length of an object that is as long as expected.
    sound: Option<u64>,
    /// Each region that lacks an object of the expected length, with the group that expects the blob there.
    missing: Vec<(u16, GroupId, BlobRef)>,
    /// Set for a slice of a file or a snapshot that only its source can have.
    uncopied: Option<Held>,
}

impl Joined {
    /// All listings come before the first expectation.
    fn add(&mut self, fact: Fact) {
        match fact {
            Fact::Listed { region, len, .. } => self.objects.push((region, len)),
            Fact::Expected {
                group,
                blob,
                regions,
                holder,
            } => {
                let len = u64::from(blob.len_bytes);
                self.sound = self
                    .objects
                    .iter()
                    .any(|object| object.1 == len)
                    .then_some(len)
                    .or(self.sound);
                let is_past = holder != Holder::File;
                let is_sought = !is_past || (holder == Holder::Snapshot && self.uncopied.is_none());
                if blob.slice().is_some() && is_sought && self.sound.is_none() {
                    self.uncopied = Some(Held {
                        group,
                        blob: blob.clone(),
                        places: Places::default(),
                        is_past,
                    });
                }
                for region in regions {
                    if !self.objects.contains(&(region, len)) && !self.missing.contains(&(region, group, blob.clone()))
                    {
                        self.missing.push((region, group, blob.clone()));
                    }
                }
            }
        }
    }
}

/// The buckets' contents.
#[derive(Default)]
pub(super) struct Inventory(Partitions<Fact, Spill>);

impl Inventory {
    /// Lists the bucket of these regions. The inner error is the bucket's.
    pub async fn list(&mut self, bucket: &Bucket, regions: &[u16]) -> Result<datastore::Result<()>, Error> {
        // The store serves only to list this one bucket, so the region's number is arbitrary.
        let only = Region(0);
        let mut objects = match BlobStore::new(
            only,
            [(only, bucket.clone())],
            None,
            Arc::new(Direct),
            StoreLimits::default(),
        ) {
            Ok(store) => store.list(only, None),
            Err(error) => return Ok(Err(error)),
        };
        loop {
            match objects.try_next().await {
                Ok(Some(ListedObject::Blob {
                    id: blob,
                    len_bytes: len,
                    ..
                })) => {
                    regions
                        .iter()
                        .try_for_each(|&region| self.0.put(&Fact::Listed { region, blob, len }))?;
                }
                Ok(Some(ListedObject::Foreign { .. })) => {}
                ended => return Ok(ended.map(drop)),
            }
        }
    }

    /// Records in `states` a request for each copy that a `wanted` region lacks. Reports each stored blob to `see`,
    /// with the length of a sound object if there is one. Returns for each region the number of copies that another
    /// bucket can supply. Adds the slices of files and snapshots that no bucket has to `uncopied`.
    pub fn compare(
        mut self,
        states: &BTreeMap<GroupId, ScratchState>,
        wanted: &BTreeSet<u16>,
        moments: &Moments,
        uncopied: &mut Sought<'_>,
        see: &mut dyn FnMut(ScanFact) -> Result<(), Error>,
    ) -> Result<BTreeMap<u16, u64>, Error> {
        for (&group, state) in states {
            let mut next_holder = Holder::File;
            survey(
                state,
                Survey {
                    blobs: true,
                    ..Survey::default()
                },
                &mut |fact| {
                    let holder = std::mem::replace(&mut next_holder, moments.holder_after(&fact));
                    match fact {
                        ScanFact::Held { blob, places, .. } => self.0.put(&Fact::Expected {
                            group,
                            blob,
                            regions: places.stored,
                            holder,
                        }),
                        _ => Ok(()),
                    }
                },
            )?;
        }
        let (mut repairs, mut queued) = (BTreeMap::new(), BTreeMap::<(u16, GroupId), Vec<BlobRef>>::new());
        let request = |(region, group), blobs: &[_]| {
            request_copies(&mut states[&group].clone(), group, moments.now, region, blobs)
        };
        self.0.join(&Joined::add, &mut |blob,
                                         Joined {
                                             objects,
                                             sound,
                                             missing,
                                             uncopied: slice,
                                         }| {
            if let Some(slice) = slice {
                uncopied.add(&slice)?;
            }
            if let Some(len) = sound.or(objects.first().map(|(_, len)| *len)) {
                see(ScanFact::Stored {
                    blob,
                    len,
                    is_new: true,
                })?;
            }
            for (region, group, blob) in missing.into_iter().filter(|(region, ..)| wanted.contains(region)) {
                if sound.is_some() {
                    *repairs.entry(region).or_default() += 1;
                }
                let batch = queued.entry((region, group)).or_default();
                if batch.len() == TASKS_MAX {
                    request((region, group), &std::mem::take(batch))?;
                }
                batch.push(blob);
            }
            Ok(())
        })?;
        queued
            .into_iter()
            .try_for_each(|(target, batch)| request(target, &batch))?;
        Ok(repairs)
    }
}
