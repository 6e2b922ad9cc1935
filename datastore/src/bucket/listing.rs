//! Lists a bucket's blobs. They are spread over 256 *shards*, sub-folders that are listed concurrently, because a
//! request returns only a thousand names. After an error, a shard's listing resumes where it stopped.

use backoff::Backoff;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use object_store::path::Path;
use tokio::time::{Instant, sleep_until, timeout};

use super::backend::Backend;
use super::failure::{Failure, FailureKind};
use crate::store::{StoreInner, bucket_error};
use crate::{BlobId, BlobStore, Error, ListedObject, Region, Result};

/// Shards that are listed at once.
const SHARDS_AT_ONCE: usize = 16;

type Objects = BoxStream<'static, Result<ListedObject>>;

impl BlobStore {
    /// The blobs in one region's bucket, or in one shard ([`crate::BlobId::shard`]), in no particular order. Transient
    /// errors are retried until the deadline; the stream ends after the first error that it yields.
    pub fn list(&self, region: Region, shard: Option<u8>) -> Objects {
        if !self.knows(region) {
            return stream::iter([Err(Error::NoBucket { region })]).boxed();
        }
        let shards = shard.map_or(0..=u8::MAX, |shard| shard..=shard);
        let store = self.clone();
        let listings = shards.map(move |shard| store.listing(region, Some(shard), None));
        until_error(stream::iter(listings).flatten_unordered(SHARDS_AT_ONCE).boxed())
    }

    /// As [`BlobStore::list`], for one shard after the other from `first_shard` on, and with as few requests as
    /// possible.
    pub fn list_from(&self, region: Region, first_shard: u8) -> Objects {
        let Some(backend) = self.shared.backends.get(region) else {
            return self.list(region, None);
        };
        if backend.bucket.lists_in_order() {
            // One listing covers all shards. It starts after the bare name of the first shard, which sorts before that
            // shard's objects.
            let before = (first_shard > 0).then(|| Path::from(format!("{}/{first_shard:02x}", BlobId::FOLDER)));
            return self.listing(region, None, before);
        }
        let store = self.clone();
        let listings = (first_shard..=u8::MAX).map(move |shard| store.listing(region, Some(shard), None));
        until_error(stream::iter(listings).flatten().boxed())
    }

    fn listing(&self, region: Region, shard: Option<u8>, last: Option<Path>) -> Objects {
        let listing = Listing {
            store: self.clone(),
            region,
            shard,
            last,
            objects: None,
        };
        stream::unfold(Some(listing), async |listing: Option<Listing>| listing?.next().await).boxed()
    }
}

/// Ends the stream after its first error.
fn until_error(all: Objects) -> Objects {
    let until_error = stream::unfold(Some(all), async |all| {
        let mut all = all?;
        let listed = all.next().await?;
        let rest = listed.is_ok().then_some(all);
        Some((listed, rest))
    });
    until_error.boxed()
}

/// The listing of one shard, or of all.
struct Listing {
    store: BlobStore,
    region: Region,
    shard: Option<u8>,
    /// The last path yielded; a retry resumes after it.
    last: Option<Path>,
    objects: Option<BoxStream<'static, Result<(Path, ListedObject), Failure>>>,
}

impl Listing {
    async fn next(mut self) -> Option<(Result<ListedObject>, Option<Listing>)> {
        let shared = self.store.shared.clone();
        let (backend, limits) = (&*shared.backends.get(self.region)?, &shared.limits);
        let deadline = Instant::now() + limits.deadline;
        let mut backoff = Backoff::new(limits.pause_first, limits.pause_max);
        loop {
            let step = timeout(limits.attempt_timeout, self.step(&shared, backend)).await;
            let failure = match step.unwrap_or_else(|_| Err(Failure::slow(limits.attempt_timeout))) {
                Ok(None) => return None,
                Ok(Some((path, listed))) => {
                    self.last = Some(path);
                    return Some((Ok(listed), Some(self)));
                }
                Err(failure) => failure,
            };
            self.objects = None;
            let next = Instant::now() + backoff.next_pause(rand::random());

            // An unsorted listing cannot resume, and a restart would yield objects twice.
            let can_go_on = self.last.is_none() || backend.bucket.lists_in_order();
            if failure.kind != FailureKind::Transient || !can_go_on || next >= deadline {
                return Some((Err(bucket_error(backend, "list", failure)), None));
            }
            tracing::debug!(
                bucket = backend.bucket.url(),
                shard = self.shard,
                reason = failure.reason,
                "listing failed, retrying"
            );
            sleep_until(next).await;
        }
    }

    async fn step(&mut self, shared: &StoreInner, backend: &Backend) -> Result<Option<(Path, ListedObject)>, Failure> {
        if self.objects.is_none() {
            if self.region != shared.local
                && let Err(cut) = shared.link.cross(shared.local, self.region, 0).await
            {
                return Err(Failure::new(FailureKind::Unreachable, cut.to_string()));
            }
            backend.bucket.verify().await?;
            self.objects = Some(backend.bucket.list_behind(self.shard, self.last.clone()));
        }
        match &mut self.objects {
            Some(objects) => objects.next().await.transpose(),
            None => Ok(None),
        }
    }
}
