//! The store's table of sources, and the order in which they and the buckets are asked for a slice.
//!
//! A *source* is a foreign bucket whose objects `globalfs import` has given names in the tree. A *slice* is a blob that
//! is a byte range of such an object. Data policies and `source adopt` copy slices into the cluster's own buckets.
//!
//! A slice may thus be in its source, in buckets of the cluster, or in both, and its descriptor does not say which. The
//! order is: the local bucket, whose bytes cost nothing; the source; and then far buckets, which seldom have a slice.
//! A miss costs a round trip, so after one in the local bucket, the next few fetches ask the source first.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use blob::Slice;
use tokio::time::{Instant, sleep};

use super::fetch::{NEW_REGION_POLL_INTERVAL, NEW_REGION_TIMEOUT};
use crate::bucket::backend::Backend;
use crate::bucket::source::Source;
use crate::store::StoreInner;
use crate::{BlobRef, BlobStore, BucketConfig, Error, Region};

/// The sources that the topology lists, by name.
pub(crate) type Sources = BTreeMap<String, KnownSource>;

/// A source of the topology.
#[derive(Clone)]
pub(crate) enum KnownSource {
    Usable(Arc<Source>),
    /// This process cannot configure it, for example because it lacks the file with its keys.
    Unusable(Error),
    /// The cluster's buckets have all its slices.
    Removed,
}

/// One of the places that may have a blob.
pub(super) enum Holder {
    Bucket(Arc<Backend>),
    Source(Arc<Source>),
}

impl BlobStore {
    /// Sets a source's bucket, or with `None` notes that the source was removed. Call it again from time to time: the
    /// file with a source's keys may arrive late.
    pub fn set_source(&self, name: &str, config: Option<&BucketConfig>) {
        let known = self.shared.source(name);
        let next = match (config, &known) {
            (None, _) => KnownSource::Removed,
            (Some(config), Some(KnownSource::Usable(source))) if source.config == *config => return,
            (Some(config), _) => {
                Source::open(config, &self.shared).map_or_else(KnownSource::Unusable, KnownSource::Usable)
            }
        };
        self.shared.sources.write().insert(name.to_owned(), next);
    }

    /// Notes whether the nodes repeat imports of a source, and so replace the files whose objects have changed.
    pub fn set_followed(&self, name: &str, is_followed: bool) {
        if let Some(KnownSource::Usable(source)) = self.shared.source(name) {
            source.is_followed.store(is_followed, Ordering::Relaxed);
        }
    }

    /// Whether a blob is a slice of such a source.
    #[must_use]
    pub fn is_followed(&self, blob: &BlobRef) -> bool {
        self.shared
            .usable_source(blob)
            .is_some_and(|source| source.is_followed.load(Ordering::Relaxed))
    }

    /// Whether any file may depend on a source.
    #[must_use]
    pub fn has_sources(&self) -> bool {
        self.shared
            .sources
            .read()
            .values()
            .any(|source| !matches!(source, KnownSource::Removed))
    }
}

impl StoreInner {
    pub(super) fn source(&self, name: &str) -> Option<KnownSource> {
        self.sources.read().get(name).cloned()
    }

    /// The source of a blob, if it is a slice and this process can read that source.
    pub(super) fn usable_source(&self, blob: &BlobRef) -> Option<Arc<Source>> {
        match self.source(&blob.slice()?.object.source)? {
            KnownSource::Usable(source) => Some(source),
            KnownSource::Unusable(_) | KnownSource::Removed => None,
        }
    }

    /// Whether a blob would probably come from a source, which may bill each byte wherever it stands.
    pub(super) fn comes_from_source(&self, blob: &BlobRef) -> bool {
        let Some(slice) = blob.slice() else { return false };
        match self.source(&slice.object.source) {
            Some(KnownSource::Usable(source)) => !source.is_copied_here(),
            Some(KnownSource::Removed) => false,
            Some(KnownSource::Unusable(_)) | None => true,
        }
    }

    /// The places that may have a blob, in the order in which they are asked.
    pub(super) fn holders(&self, blob: &BlobRef) -> Vec<Holder> {
        let buckets = self.ranked(Region(blob.id.origin));
        let local_buckets = buckets
            .iter()
            .take_while(|backend| backend.region == self.local)
            .count();
        let mut holders = Vec::from_iter(buckets.into_iter().map(Holder::Bucket));
        if let Some(source) = self.usable_source(blob) {
            let position = if source.goes_first() { 0 } else { local_buckets };
            holders.insert(position, Holder::Source(source));
        }
        holders
    }

    /// Records whether a region's bucket had a blob, which decides the order for the next ones.
    pub(super) fn note_answer(&self, blob: &BlobRef, backend: &Backend, had_blob: bool) {
        match self.usable_source(blob) {
            Some(source) if backend.region == self.local => source.note_local_answer(had_blob),
            // Among buckets, one that has lacked a blob is no longer preferred for other blobs of the same origin.
            None if !had_blob => backend.sightings.note(Region(blob.id.origin), None),
            Some(_) | None => {}
        }
    }

    /// The blob's slice, if this process does not know its source yet. The source's first import may be newer than this
    /// process's topology.
    pub(crate) fn of_unknown_source<'a>(&self, blob: &'a BlobRef) -> Option<&'a Slice> {
        let slice = blob.slice()?;
        if self.source(&slice.object.source).is_some() {
            None
        } else {
            Some(slice)
        }
    }

    /// Waits for a source that was unknown. True if it is known now.
    pub(crate) async fn await_new_source(&self, slice: &Slice, deadline: Instant) -> bool {
        let is_known = || self.source(&slice.object.source).is_some();
        let until = deadline.min(Instant::now() + NEW_REGION_TIMEOUT);
        while !is_known() && Instant::now() < until {
            sleep(NEW_REGION_POLL_INTERVAL).await;
        }
        is_known()
    }
}
