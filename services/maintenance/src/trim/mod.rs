//! Deletes the copies that no policy wants in a bucket, without moving contents between regions.
//!
//! Such a copy may be the last one, because the bucket that is meant to have the blob may have lost it unnoticed.
//!
//! The rule: a copy is deleted only after the blob was read, with the checksum that the metadata have, in another bucket
//! in which a group counts it as stored. A node of that bucket's region reads it. The copy itself is never read.

pub mod verify;

use std::collections::{BTreeMap, BTreeSet};

use cluster::config::{Cluster, Region};
use cluster::error::{ErrorKind, Failure, OrKind, Result};
use cluster::progress::Progress;
use datastore::BlobStore;
use fs_client::Client;
use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use metadata::wire::copies::TASKS_MAX;
use metadata::wire::types::{BlobId, BlobRef};
use parking_lot::Mutex;

use self::verify::Verifiers;
use crate::{ownership, places};

/// The blobs that one call should get. A call takes about ten round trips, however few it has.
pub const BATCH_BLOBS: usize = 4 * TASKS_MAX;
/// Objects whose existence is checked at once.
const LOOKS_AT_ONCE: usize = 64;

/// The trim of one bucket.
pub struct Trimmer<'a> {
    cluster: &'a Cluster,
    /// Its reads are linearizable.
    client: &'a Client,
    store: &'a BlobStore,
    region: &'a Region,
    is_dry_run: bool,
    verifiers: Verifiers<'a>,
    progress: &'a Progress,
    /// The regions in whose buckets blobs could not be verified. They are not tried again.
    failed_holders: Mutex<BTreeSet<u16>>,
}

/// What a batch has found and done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Trimmed {
    /// The copies that no policy wants.
    pub unwanted: Amount,
    /// Those of them that were deleted.
    pub deleted: Amount,
}

/// A number of blobs, with their size.
#[derive(Clone, Copy, Debug, Default)]
pub struct Amount {
    /// How many there are.
    pub blobs: u64,
    /// Their total size.
    pub bytes: u64,
}

impl Amount {
    fn add(&mut self, blob: &BlobRef) {
        self.blobs += 1;
        self.bytes += u64::from(blob.len_bytes);
    }
}

/// A blob that files refer to, and that no group wants in this bucket.
struct Unwanted {
    blob: BlobRef,
    /// The regions that count as having it.
    holders: BTreeSet<u16>,
}

impl<'a> Trimmer<'a> {
    /// Prepares the trim of a region's bucket. A dry run only counts.
    pub async fn new(
        cluster: &'a Cluster,
        client: &'a Client,
        store: &'a BlobStore,
        region: &'a Region,
        is_dry_run: bool,
        progress: &'a Progress,
    ) -> Trimmer<'a> {
        Trimmer {
            cluster,
            client,
            store,
            region,
            is_dry_run,
            verifiers: Verifiers::find(client, cluster, store).await,
            progress,
            failed_holders: Mutex::default(),
        }
    }

    /// Trims up to [`BATCH_BLOBS`] blobs that a listing has shown in the bucket.
    pub async fn trim_listed(&self, blobs: &[BlobRef]) -> Result<Trimmed> {
        let unwanted = self.find_unwanted(blobs).await?;
        self.trim(&unwanted).await
    }

    /// The same for blobs that the bucket may or may not have.
    pub async fn trim_if_present(&self, blobs: &[BlobRef]) -> Result<Trimmed> {
        let looks = stream::iter(self.find_unwanted(blobs).await?).map(|unwanted| self.keep_if_present(unwanted));
        let present: Vec<Option<Unwanted>> = looks.buffered(LOOKS_AT_ONCE).try_collect().await?;
        self.trim(&Vec::from_iter(present.into_iter().flatten())).await
    }

    async fn keep_if_present(&self, unwanted: Unwanted) -> Result<Option<Unwanted>> {
        let look = self.store.has_object(unwanted.blob.id, self.bucket()).await;
        if look.or_kind(ErrorKind::Unavailable)? {
            Ok(Some(unwanted))
        } else {
            Ok(None)
        }
    }

    fn bucket(&self) -> datastore::Region {
        datastore::Region(self.region.number)
    }

    async fn find_unwanted(&self, blobs: &[BlobRef]) -> Result<Vec<Unwanted>> {
        let ids = Vec::from_iter(blobs.iter().map(|blob| blob.id));
        let questions = ids
            .chunks(TASKS_MAX)
            .map(|part| places::ask(self.client, self.cluster, part));
        let mut known = BTreeMap::from_iter(try_join_all(questions).await?.into_iter().flatten());

        let mut unwanted = Vec::new();
        for blob in blobs {
            // A blob that no file refers to any more is the collector's.
            let Some(by_group) = known.remove(&blob.id) else {
                continue;
            };
            if !places::is_wanted_in(self.cluster, self.region, by_group.values()) {
                unwanted.push(Unwanted {
                    blob: blob.clone(),
                    holders: by_group.into_values().flat_map(|places| places.stored).collect(),
                });
            }
        }
        Ok(unwanted)
    }

    async fn trim(&self, unwanted: &[Unwanted]) -> Result<Trimmed> {
        let mut trimmed = Trimmed::default();
        for copy in unwanted {
            trimmed.unwanted.add(&copy.blob);
        }
        if unwanted.is_empty() || self.is_dry_run {
            return Ok(trimmed);
        }

        ownership::prove(self.client, self.cluster, self.region).await?;
        // A failure must cancel no other part, which may be between its deletion and its report.
        let parts = unwanted.chunks(TASKS_MAX).map(|part| self.trim_part(part));
        for deleted in join_all(parts).await {
            for blob in &deleted? {
                trimmed.deleted.add(blob);
            }
        }
        Ok(trimmed)
    }

    /// Returns the blobs whose copies it has deleted.
    async fn trim_part(&self, unwanted: &[Unwanted]) -> Result<Vec<BlobRef>> {
        let verified = self.verify_elsewhere(unwanted).await;
        // That may have taken long, and a policy may have changed meanwhile.
        let blobs = Vec::from_iter(unwanted.iter().map(|copy| copy.blob.clone()));
        let mut doomed = Vec::new();
        for copy in self.find_unwanted(&blobs).await? {
            if verified
                .get(&copy.blob.id)
                .is_some_and(|holder| copy.holders.contains(holder))
            {
                doomed.push(copy.blob);
            }
        }

        let ids = Vec::from_iter(doomed.iter().map(|blob| blob.id));
        let mut failures = self
            .store
            .delete_fenced(&ids, Some(self.bucket()), self.cluster.epoch)
            .await;

        // A new policy may just have counted a deleted object as its copy, which is then requested again. That also
        // holds for a deletion that has failed, and may have happened all the same.
        for number in self.cluster.sharing_bucket(self.region) {
            let Some(region) = self.cluster.numbered_region(number) else {
                continue;
            };
            places::report_missing(self.client, self.cluster, region, &doomed, |places| {
                places.wanted().any(|wanted| wanted == number)
            })
            .await?;
        }
        match failures.pop() {
            Some((_, error)) => Err(Failure::new(ErrorKind::Other, error)),
            None => Ok(doomed),
        }
    }

    /// For each blob that is sound in another bucket, that bucket's region.
    async fn verify_elsewhere(&self, unwanted: &[Unwanted]) -> BTreeMap<BlobId, u16> {
        let mut verified = BTreeMap::new();
        for holder in &self.cluster.regions {
            let mut blobs = Vec::new();
            for copy in unwanted {
                if copy.holders.contains(&holder.number) && !verified.contains_key(&copy.blob.id) {
                    blobs.push(copy.blob.clone());
                }
            }
            if blobs.is_empty() || self.failed_holders.lock().contains(&holder.number) {
                continue;
            }

            match self.verify_in(holder, &blobs).await {
                Ok(sound) => verified.extend(sound.into_iter().map(|blob| (blob, holder.number))),
                Err(failure) => self.note_failed_holder(holder, &failure),
            }
        }
        verified
    }

    async fn verify_in(&self, holder: &Region, blobs: &[BlobRef]) -> Result<Vec<BlobId>> {
        let other = datastore::Region(holder.number);
        self.store.confirm(other).await.or_kind(ErrorKind::Unavailable)?;
        // Unless the other bucket has its own stamp (the object that names its owner), it may be this very bucket under
        // another spelling.
        if !self.store.are_separate(other, self.bucket()).await {
            let problem = format!("its stamp does not tell it from the bucket of {}", self.region.name);
            return Err(Failure::new(ErrorKind::Conflict, problem));
        }
        self.verifiers.sound_blobs(holder, blobs, self.progress).await
    }

    fn note_failed_holder(&self, holder: &Region, failure: &Failure) {
        if self.failed_holders.lock().insert(holder.number) {
            self.progress.warn(format!(
                "no copy is trimmed for being in the bucket of {}, which cannot be checked: {}",
                holder.name,
                failure.message()
            ));
        }
    }
}
