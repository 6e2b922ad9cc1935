//! Copies a blob into another region's bucket. A copy counts only if its bucket is provably that region's, and no object
//! is taken for the blob without a look at its bytes.

use object_store::path::Path;
use tokio::time::Instant;

use crate::failure::{Failure, FailureKind};
use crate::store::{Backend, StoreInner, bucket_error};
use crate::{BlobRef, BlobStore, Error, Region, Result};

impl BlobStore {
    /// Makes sure that the bucket of `target` has the blob durably, replacing a wrong object of that name. With
    /// `may_exist` it looks there before it fetches. Bypasses the caches and the fetch budget: the caller bounds the
    /// memory.
    pub async fn copy(&self, blob: &BlobRef, target: Region, may_exist: bool) -> Result<()> {
        let shared = &self.shared;
        self.check_range(blob, &(0..blob.len_bytes))?;
        let backend = &*shared.backends.get(target).ok_or(Error::NoBucket { region: target })?;
        if !backend.bucket.is_confirmed() {
            shared.ask_once(backend, "verify", 0, backend.bucket.confirm()).await?;
        }
        if may_exist && shared.has(backend, blob).await? {
            return Ok(());
        }
        let data = shared.fetch_verified(blob, Some(target), Instant::now() + shared.limits.deadline).await?;
        shared.put(backend, blob, data, true).await?;
        // A bucket may damage what it stores. From far away, reading it back would double the traffic.
        if target == shared.local && !shared.has(backend, blob).await? {
            let failure = Failure::corrupt(format!("it has accepted blob {} and does not return it", blob.id));
            return Err(bucket_error(backend, "copy", failure));
        }
        Ok(())
    }
}

impl StoreInner {
    async fn has(&self, backend: &Backend, blob: &BlobRef) -> Result<bool> {
        let path = Path::from(blob.id.object_path());
        let read = async {
            match backend.bucket.read(&path, u64::from(blob.len_bytes), self.limits.stall_timeout).await {
                Ok(data) => Ok(blob.matches(&data)),
                Err(failure) if [FailureKind::Missing, FailureKind::Corrupt].contains(&failure.kind) => Ok(false),
                Err(failure) => Err(failure),
            }
        };
        self.ask_once(backend, "read", blob.len_bytes as usize, read).await
    }

    /// A failed copy is tried again later, so these requests are not.
    async fn ask_once<T>(
        &self,
        backend: &Backend,
        doing: &'static str,
        bytes: usize,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T> {
        let answer = self.request(backend, Instant::now() + self.limits.deadline, bytes, request).await;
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
    use crate::{BlobId, Bucket, Direct, Owner, StoreLimits};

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
            let blob = BlobRef::of(BlobId::new(ORIGIN, 1, 1), DATA).unwrap();
            let world = World { buckets: ["origin", "target", "third"].map(memory_bucket), blob };
            world.plant(ORIGIN, DATA).await;
            world
        }

        fn store(&self, local: Region) -> BlobStore {
            let buckets = (0..).map(Region).zip(self.buckets.iter().map(|(bucket, _)| bucket.clone()));
            let limits = StoreLimits { deadline: Duration::from_millis(500), ..StoreLimits::default() };
            BlobStore::new(local, buckets, None, Arc::new(Direct), limits).unwrap()
        }

        fn faults(&self, region: Region) -> &Faults {
            &self.buckets[usize::from(region.0)].1
        }

        async fn plant(&self, region: Region, data: &'static [u8]) {
            let path = Path::from(self.blob.id.object_path());
            self.buckets[usize::from(region.0)].0.put_over(&path, Bytes::from_static(data)).await.unwrap();
        }

        async fn target_has_it(&self) -> bool {
            let store = self.store(TARGET);
            store.shared.has(&store.shared.backends.get(TARGET).unwrap(), &self.blob).await.unwrap()
        }
    }

    #[tokio::test]
    async fn a_seed_is_accepted_without_a_fetch_and_a_wrong_one_is_replaced() {
        let world = World::new().await;
        world.plant(TARGET, DATA).await;
        world.store(TARGET).copy(&world.blob, TARGET, true).await.unwrap();
        assert_eq!(world.faults(ORIGIN).requests(Operation::Get), 0);
        for (seed, may_exist) in [(&b"the content of a blot"[..], true), (b"the con", true), (b"the con", false)] {
            world.plant(TARGET, seed).await;
            world.store(THIRD).copy(&world.blob, TARGET, may_exist).await.unwrap();
            assert!(world.target_has_it().await, "{seed:?}");
        }
    }

    #[tokio::test]
    async fn a_copy_comes_from_any_bucket_that_has_the_right_bytes() {
        let world = World::new().await;
        world.plant(ORIGIN, b"the content of a blot").await;
        let error = world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap_err();
        assert!(error.to_string().contains("checksum") && !world.target_has_it().await, "{error}");
        world.plant(THIRD, DATA).await;
        world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap();
        assert!(world.target_has_it().await);
    }

    #[tokio::test]
    async fn a_target_that_refuses_or_lies_has_no_copy_until_it_is_mended() {
        for fault in [Fault::Full, Fault::Deny, Fault::Hang, Fault::Claim, Fault::Flip, Fault::Truncate] {
            let world = World::new().await;
            world.faults(TARGET).always(Operation::Put, Some(fault));
            assert!(world.store(TARGET).copy(&world.blob, TARGET, false).await.is_err(), "{fault:?}");
            world.faults(TARGET).heal();
            world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap();
            assert!(world.target_has_it().await, "{fault:?}");
        }
    }

    #[tokio::test]
    async fn a_bucket_without_the_regions_stamp_gets_no_copy() {
        let mut world = World::new().await;
        let (cluster, authority, region_name) = ("c".into(), "a".into(), "target".into());
        let owner = Owner { cluster, authority, region: TARGET, region_name, shared_with: Vec::new() };
        world.buckets[1].0 = world.buckets[1].0.clone().owned_by(owner);
        let error = world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap_err();
        assert!(error.to_string().contains("no stamp") && !world.target_has_it().await, "{error}");
        world.buckets[1].0.check().await.unwrap();
        world.store(TARGET).copy(&world.blob, TARGET, false).await.unwrap();
    }
}
