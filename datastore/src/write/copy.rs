//! Copies a blob into another region's bucket.
//!
//! Three rules keep a copy from being counted that does not exist. The target bucket must have the region's *stamp*,
//! the object that names a bucket's owner. An existing object counts as the blob only after its bytes have been read
//! and verified. And a copy is made again if its region has got another bucket meanwhile.

use bytes::Bytes;
use futures::future::BoxFuture;
use object_store::path::Path;
use tokio::time::Instant;

use crate::bucket::backend::Backend;
use crate::bucket::failure::{Failure, FailureKind};
use crate::checksummed::Checksummed;
use crate::store::{StoreInner, bucket_error};
use crate::{BlobId, BlobRef, BlobStore, Error, Region, Result, workers};

impl BlobStore {
    /// Makes sure that the bucket of `target` has the blob durably, replacing a wrong object of that name. With
    /// `may_exist` it looks there before it fetches. Fills no cache and bypasses the fetch budget: the caller bounds
    /// the memory.
    pub fn copy<'a>(&'a self, blob: &'a BlobRef, target: Region, may_exist: bool) -> BoxFuture<'a, Result<()>> {
        let store = self.clone();
        let blob = blob.clone();
        Box::pin(workers::run(blob.len_bytes as usize, async move {
            let shared = &store.shared;
            let blob = &blob;
            store.check_range(blob, &(0..blob.len_bytes))?;
            loop {
                let backend = shared.backends.get(target).ok_or(Error::NoBucket { region: target })?;
                // Repeated if the region has got another bucket meanwhile, which `is_present` detects.
                shared.copy_into(&backend, blob, may_exist).await?;
                if shared.backends.is_present(&backend) {
                    return Ok(());
                }
            }
        }))
    }

    /// Puts a blob into the bucket of `target` before an update names it, and so replaces no object. Without `data`, it
    /// takes the bytes from the cache or another bucket.
    pub fn put_copy<'a>(&'a self, blob: &'a BlobRef, data: Option<Bytes>, target: Region) -> BoxFuture<'a, Result<()>> {
        let store = self.clone();
        let blob = blob.clone();
        Box::pin(workers::run(blob.len_bytes as usize, async move {
            let shared = &store.shared;
            let blob = &blob;
            store.check_range(blob, &(0..blob.len_bytes))?;
            if let Some(relay) = shared.relay() {
                return shared
                    .repeat_relayed(blob, || relay.put_copy(blob, data.clone(), target))
                    .await;
            }
            // Remembered, so that the copy is deleted if the blob is abandoned.
            shared.offers.note(blob.id, target);
            loop {
                let backend = shared.backends.get(target).ok_or(Error::NoBucket { region: target })?;
                shared.confirm(&backend).await?;
                let data = match &data {
                    Some(data) => data.clone().into(),
                    None => shared.bytes_to_copy(blob, target).await?,
                };
                shared.put(&backend, blob, &data, false).await?;
                if shared.backends.is_present(&backend) {
                    return Ok(());
                }
            }
        }))
    }

    /// Copies a blob that this store has uploaded to its origin's former bucket into the present one, where reads look
    /// for it. Does nothing if the region has had no other bucket.
    pub async fn carry_over(&self, blob: &BlobRef) -> Result<()> {
        let shared = &self.shared;
        let origin = Region(blob.id.origin);
        let Some(former) = shared.backends.former(origin) else {
            return Ok(());
        };
        let path = Path::from(blob.id.object_path());
        let read = former
            .bucket
            .read(&path, u64::from(blob.len_bytes), shared.limits.stall_timeout);
        let data = shared.ask_once(&former, "read", blob.len_bytes as usize, read).await?;
        if !blob.matches(&data) {
            return Err(bucket_error(
                &former,
                "read",
                Failure::corrupt(format!("{blob} is damaged")),
            ));
        }
        self.put_copy(blob, Some(data), origin).await
    }

    /// Puts a new blob into the buckets of all these regions. After a failure, some of them may have it.
    pub fn put_everywhere<'a>(
        &'a self,
        blob: &'a BlobRef,
        data: Bytes,
        regions: &'a [Region],
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let shared = &self.shared;
            let data = &Checksummed::from(data);
            let put = |&region: &Region| async move {
                let backend = shared.backends.get(region).ok_or(Error::NoBucket { region })?;
                shared.confirm(&backend).await?;
                shared.put(&backend, blob, data, false).await
            };
            futures::future::join_all(regions.iter().map(put))
                .await
                .into_iter()
                .collect::<Result<()>>()?;
            shared.cache_during(blob, data, std::future::ready(())).await;
            Ok(())
        })
    }

    /// Reads a blob in one region's bucket: true if it is there with the right bytes.
    pub async fn verify(&self, blob: &BlobRef, region: Region) -> Result<bool> {
        self.check_range(blob, &(0..blob.len_bytes))?;
        let backend = self.shared.backends.get(region).ok_or(Error::NoBucket { region })?;
        let shared = self.shared.clone();
        let blob = blob.clone();
        workers::run(
            blob.len_bytes as usize,
            async move { shared.has(&backend, &blob).await },
        )
        .await
    }

    /// True if the stamps of two regions' buckets prove that they are not one bucket under two spellings.
    pub async fn are_separate(&self, one: Region, other: Region) -> bool {
        let stamp = async |region| {
            let backend = self.shared.backends.get(region)?;
            self.shared
                .ask_once(&backend, "verify", 0, backend.bucket.read_stamp())
                .await
                .ok()?
        };
        stamp(one)
            .await
            .zip(stamp(other).await)
            .is_some_and(|(one, other)| one != other)
    }

    /// Fails unless a region's bucket has that region's stamp.
    pub async fn confirm(&self, region: Region) -> Result<()> {
        self.shared
            .confirm(&*self.shared.backends.get(region).ok_or(Error::NoBucket { region })?)
            .await
    }
}

impl StoreInner {
    async fn copy_into(&self, backend: &Backend, blob: &BlobRef, may_exist: bool) -> Result<()> {
        self.confirm(backend).await?;
        if may_exist && self.has(backend, blob).await? {
            return Ok(());
        }
        let data = match self.bytes_to_copy(blob, backend.region).await {
            Ok(data) => data,
            // An earlier attempt may have made the copy before the original was lost.
            Err(_) if !may_exist && self.has(backend, blob).await.unwrap_or(false) => return Ok(()),
            Err(error) => return Err(error),
        };
        // `true`: the metadata refer to the blob already, so a different object of its name is replaced.
        self.put(backend, blob, &data, true).await?;
        // A bucket may damage what it stores. From far away, reading it back would double the traffic.
        if backend.region == self.local && !self.has(backend, blob).await? {
            let failure = Failure::corrupt(format!("the bucket accepted blob {}, but does not return it", blob.id));
            return Err(bucket_error(backend, "copy", failure));
        }
        Ok(())
    }

    pub(crate) async fn confirm(&self, backend: &Backend) -> Result<()> {
        if backend.bucket.is_confirmed() {
            Ok(())
        } else {
            self.ask_once(backend, "verify", 0, backend.bucket.confirm()).await
        }
    }

    /// The verified bytes for a copy in `target`.
    async fn bytes_to_copy(&self, blob: &BlobRef, target: Region) -> Result<Checksummed> {
        if let Some(data) = self.read_cached(blob, 0..blob.len_bytes).await {
            return Ok(data.into());
        }

        let deadline = Instant::now() + self.limits.deadline;
        let fetch = || self.fetch_verified(blob, Some(target), deadline);
        let unknown = self.of_unknown_source(blob);
        let (data, _holder) = match (fetch().await, unknown) {
            // An imported blob (a *slice*) may be only in an outside bucket that this process has yet to learn of.
            (Err(_), Some(slice)) if self.await_new_source(slice, deadline).await => fetch().await?,
            (fetched, _) => fetched?,
        };
        Ok(data)
    }

    async fn has(&self, backend: &Backend, blob: &BlobRef) -> Result<bool> {
        Ok(self.read_stored(backend, blob.id, blob.len_bytes).await? == Some(blob.without_source()))
    }

    async fn read_stored(&self, backend: &Backend, id: BlobId, len_bytes: u32) -> Result<Option<BlobRef>> {
        let path = Path::from(id.object_path());
        let read = async {
            match backend
                .bucket
                .read(&path, u64::from(len_bytes), self.limits.stall_timeout)
                .await
            {
                Ok(data) => Ok(BlobRef::of(id, &data)),
                Err(failure) if [FailureKind::Missing, FailureKind::Corrupt].contains(&failure.kind) => Ok(None),
                Err(failure) => Err(failure),
            }
        };
        self.ask_once(backend, "read", len_bytes as usize, read).await
    }

    /// A request without retries, for work that is repeated later anyway. `doing` names it in the error. `bytes` is the
    /// length of a read, and zero for other requests.
    pub(crate) async fn ask_once<T>(
        &self,
        backend: &Backend,
        doing: &'static str,
        bytes: usize,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T> {
        let answer = backend
            .request(Instant::now() + self.limits.deadline, bytes, request)
            .await;
        let answer = answer.unwrap_or_else(|| Err(Failure::new(FailureKind::Transient, backend.last_reason())));
        answer.map_err(|failure| bucket_error(backend, doing, failure))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::faulty::{Fault, Faults, Operation, memory_bucket};
    use crate::{Bucket, Direct, Fallback, Owner, StoreLimits, Uploader, UploaderConfig};

    const ORIGIN: Region = Region(0);
    const TARGET: Region = Region(1);
    const THIRD: Region = Region(2);
    const DATA: &[u8] = b"the content of a blob";

    struct World {
        buckets: [(Bucket, Faults); 3],
        blob: BlobRef,
    }

    impl World {
        /// Only the origin has the blob.
        async fn new() -> World {
            let blob = BlobRef::of(BlobId::new(ORIGIN.0, 1, 1), DATA).unwrap();
            let world = World {
                buckets: ["origin", "target", "third"].map(memory_bucket),
                blob,
            };
            world.plant(ORIGIN, DATA).await;
            world
        }

        fn store(&self, local: Region) -> BlobStore {
            let buckets = (0..)
                .map(Region)
                .zip(self.buckets.iter().map(|(bucket, _)| bucket.clone()));
            let limits = StoreLimits {
                deadline: Duration::from_millis(500),
                ..StoreLimits::default()
            };
            BlobStore::new(local, buckets, None, Arc::new(Direct), limits).unwrap()
        }

        fn faults(&self, region: Region) -> &Faults {
            &self.buckets[usize::from(region.0)].1
        }

        async fn plant(&self, region: Region, data: &'static [u8]) {
            let path = Path::from(self.blob.id.object_path());
            self.buckets[usize::from(region.0)]
                .0
                .put_over(&path, Bytes::from_static(data))
                .await
                .unwrap();
        }

        async fn target_has_it(&self) -> bool {
            let store = self.store(TARGET);
            store
                .shared
                .has(&store.shared.backends.get(TARGET).unwrap(), &self.blob)
                .await
                .unwrap()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn seeded_blob_is_kept_if_correct_and_replaced_if_wrong() {
        let world = World::new().await;
        world.plant(TARGET, DATA).await;
        world.store(TARGET).copy(&world.blob, TARGET, true).await.unwrap();
        assert_eq!(world.faults(ORIGIN).requests(Operation::Get), 0);
        for (seed, may_exist) in [
            (&b"the content of a blot"[..], true),
            (b"the con", true),
            (b"the con", false),
        ] {
            world.plant(TARGET, seed).await;
            world.store(THIRD).copy(&world.blob, TARGET, may_exist).await.unwrap();
            assert!(world.target_has_it().await, "{seed:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_copy_comes_from_any_bucket_that_has_the_right_bytes() {
        let world = World::new().await;
        world.plant(ORIGIN, b"the content of a blot").await;
        let error = world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap_err();
        assert!(
            error.to_string().contains("checksum") && !world.target_has_it().await,
            "{error}"
        );
        world.plant(THIRD, DATA).await;
        world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap();
        assert!(world.target_has_it().await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_target_that_refuses_or_lies_has_no_copy_until_it_is_mended() {
        for fault in [
            Fault::Full,
            Fault::Deny,
            Fault::Hang,
            Fault::Claim,
            Fault::Flip,
            Fault::Truncate,
        ] {
            let world = World::new().await;
            world.faults(TARGET).always(Operation::Put, Some(fault));
            assert!(
                world.store(TARGET).copy(&world.blob, TARGET, false).await.is_err(),
                "{fault:?}"
            );
            world.faults(TARGET).heal();
            world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap();
            assert!(world.target_has_it().await, "{fault:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn copy_that_outlasts_its_bucket_is_made_in_the_new_one() {
        let world = World::new().await;
        let store = world.store(TARGET);
        world.faults(ORIGIN).always(Operation::Get, Some(Fault::Throttle));
        let replace = async {
            tokio::time::sleep(Duration::from_millis(10)).await;
            store.replace(TARGET, 1, || Some(memory_bucket("new").0));
            world.faults(ORIGIN).heal();
        };

        let (copied, ()) = tokio::join!(store.copy(&world.blob, TARGET, false), replace);
        copied.unwrap();
        assert!(store.verify(&world.blob, TARGET).await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn unreported_copy_counts_when_its_source_is_gone() {
        let world = World::new().await;
        world.plant(TARGET, DATA).await;
        world.faults(ORIGIN).always_all(Some(Fault::Deny));
        world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn reader_learns_to_use_only_the_nearest_copy() {
        for has_copies in [true, false] {
            let world = World::new().await;
            world
                .faults(ORIGIN)
                .always(Operation::Get, Some(Fault::Delay(Duration::from_millis(50))));
            if has_copies {
                world.plant(THIRD, DATA).await;
            }
            let store = world.store(TARGET);
            store.get(&world.blob, 0..1).await.unwrap();
            tokio::time::sleep(Duration::from_secs(1)).await;
            let first = store.shared.ranked(ORIGIN)[1].region;
            assert_eq!(first, if has_copies { THIRD } else { ORIGIN });
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_blob_goes_to_a_fallback_while_its_bucket_fails() {
        for fault in [Fault::Fail, Fault::Deny, Fault::Full] {
            let world = World::new().await;
            world.faults(ORIGIN).always(Operation::Put, Some(fault));
            let uploader = Uploader::new(world.store(ORIGIN), UploaderConfig::default());
            for (sequence, regions) in [(2, vec![ORIGIN, THIRD]), (3, vec![ORIGIN])] {
                let id = BlobId::new(ORIGIN.0, 1, sequence);
                let is_diverted = regions.len() > 1;
                let fallback: Fallback = Arc::new(move || Box::pin(std::future::ready(regions.clone())));
                let blob = uploader
                    .submit_with(id, Bytes::from_static(DATA), Some(fallback))
                    .await
                    .unwrap();
                assert_eq!(uploader.flush(&[id]).await.is_ok(), is_diverted, "{fault:?}");
                let stored = BlobRef {
                    id: uploader.stored_as(id),
                    ..blob
                };
                assert_eq!(stored.id.origin == THIRD.0, is_diverted);
                assert_eq!(world.store(THIRD).verify(&stored, THIRD).await.unwrap(), is_diverted);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn diverted_blob_leaves_no_stray_objects() {
        let world = World::new().await;
        // The put arrives, and its answers say otherwise.
        world.faults(ORIGIN).next(Operation::Put, [Some(Fault::LoseAnswer)]);
        world.faults(ORIGIN).always(Operation::Put, Some(Fault::Deny));
        let uploader = Uploader::new(world.store(ORIGIN), UploaderConfig::default());
        let fallback: Fallback = Arc::new(|| Box::pin(std::future::ready(vec![THIRD])));
        let id = BlobId::new(ORIGIN.0, 1, 2);
        let blob = uploader
            .submit_with(id, Bytes::from_static(DATA), Some(fallback))
            .await
            .unwrap();
        uploader.flush(&[id]).await.unwrap();
        let stored = async || {
            let has = async |origin: Region| {
                world
                    .store(origin)
                    .verify(
                        &BlobRef {
                            id: BlobId { origin: origin.0, ..id },
                            ..blob.clone()
                        },
                        origin,
                    )
                    .await
                    .unwrap()
            };
            [has(ORIGIN).await, has(THIRD).await]
        };
        assert_eq!(stored().await, [true, true]);
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(stored().await, [false, true]);
        // As by a thread that serves the kernel.
        std::thread::scope(|scope| _ = scope.spawn(|| uploader.abandon(&[id])));
        tokio::time::sleep(Duration::from_secs(60)).await;
        assert_eq!(stored().await, [false, false]);
    }

    #[tokio::test(start_paused = true)]
    async fn deleter_with_an_old_epoch_deletes_nothing() {
        let world = World::new().await;
        let store = world.store(ORIGIN);
        for epoch in [2, 1] {
            store.raise_epoch(THIRD, epoch).await.unwrap();
        }
        let refused = store.delete_fenced(&[world.blob.id], None, 1).await;
        assert!(refused[0].1.to_string().contains("failover") && store.verify(&world.blob, ORIGIN).await.unwrap());
        assert!(store.delete_fenced(&[world.blob.id], None, 2).await.is_empty());
        assert!(!store.verify(&world.blob, ORIGIN).await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn unreadable_epoch_prevents_deletion_in_that_bucket() {
        let world = World::new().await;
        let store = world.store(ORIGIN);
        store.raise_epoch(ORIGIN, 2).await.unwrap();
        world.faults(ORIGIN).always(Operation::Get, Some(Fault::Deny));
        let refused = store.delete_fenced(&[world.blob.id], None, 1).await;
        assert!(refused[0].1.to_string().contains("kms:Decrypt"), "{refused:?}");
        assert!(store.raise_epoch(ORIGIN, 1).await.is_err(), "the epoch would go back");
        world.faults(ORIGIN).heal();
        assert!(store.verify(&world.blob, ORIGIN).await.unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn a_bucket_without_the_regions_stamp_gets_no_copy() {
        let mut world = World::new().await;
        let (cluster, authority, region_name) = ("c".into(), "a".into(), "target".into());
        let owner = Owner {
            cluster,
            authority,
            region: TARGET,
            region_name,
            shared_with: Vec::new(),
            perhaps_shared_with: Vec::new(),
        };
        world.buckets[1].0 = world.buckets[1].0.clone().owned_by(owner);
        let error = world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap_err();
        assert!(
            error.to_string().contains("no readable owner stamp") && !world.target_has_it().await,
            "{error}"
        );
        world.buckets[1].0.check().await.unwrap();
        world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap();
    }
}
