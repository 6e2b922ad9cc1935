//! Reads from a *source*: a bucket outside the cluster, whose objects were imported as files without being copied. The
//! blobs of such a file are *slices*: ranges of an object, which may later be copied into the cluster's own buckets.
//!
//! The source's owner may replace or delete an object at any time, and a file must never show bytes of two versions. So
//! a read names the imported ETag as its condition, and also compares the reply, because some servers ignore
//! conditions. A source is only ever read: this type has no other requests.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use blob::{BlobRef, Slice, SourceObject};
use bytes::Bytes;
use object_store::GetOptions;
use object_store::path::Path;
use tokio::time::Instant;

use super::backend::Backend;
use super::breaker::{Admission, Permit};
use super::buffers::Buffer;
use super::connect;
use super::failure::{Failure, FailureKind, is_range_ignored};
use super::foreign::bare;
use crate::store::StoreInner;
use crate::{BucketConfig, BucketStatus, Result};

/// While the local bucket lacks a source's slices, it is asked for only one in this many.
const PROBE_EVERY: u32 = 64;

/// A source as one process reads it.
pub(crate) struct Source {
    pub(crate) config: BucketConfig,
    backend: Backend,
    /// The number of further fetches that skip the local bucket, because it has lacked the last slice.
    skips_left: AtomicU32,
}

impl Source {
    /// Sends no request.
    pub(crate) fn open(config: &BucketConfig, store: &StoreInner) -> Result<Arc<Source>> {
        // A source belongs to no region, so it counts as local: no emulated link leads to it.
        let backend = Backend::new(
            store.local,
            connect::source(config)?,
            store.local,
            &store.link,
            &store.limits,
        );
        Ok(Arc::new(Source {
            config: config.clone(),
            backend,
            skips_left: AtomicU32::new(0),
        }))
    }

    /// Whether the next fetch is to ask the source before the local bucket. Asking a bucket that lacks the slice would
    /// waste a round trip. Each call uses up one of `skips_left`.
    pub(crate) fn goes_first(&self) -> bool {
        self.skips_left
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1))
            .is_ok()
    }

    /// Records whether the local bucket had the slice for which it was asked.
    pub(crate) fn note_local_answer(&self, had_slice: bool) {
        self.skips_left
            .store(if had_slice { 0 } else { PROBE_EVERY }, Ordering::Relaxed);
    }

    /// Asks the source's circuit breaker for the permit that a read needs.
    pub(crate) fn admit(&self) -> Admission<'_> {
        self.backend.breaker.admit()
    }

    pub(crate) fn status(&self) -> BucketStatus {
        self.backend.status()
    }

    /// A slice as the cluster stores it: its content from the source, followed by its *trailer*. The import chose the
    /// slice's checksum without reading the content, and the trailer is the four bytes that make that checksum right.
    pub(crate) async fn read_slice(
        &self,
        permit: Permit<'_>,
        (blob, slice): (&BlobRef, &Slice),
        deadline: Instant,
        stall_timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let content = self
            .read(permit, (slice, 0..blob.content_len()), deadline, stall_timeout)
            .await?;
        let mut object = Buffer::with_capacity(blob.len_bytes as usize);
        object.extend_from_slice(&content);
        object.extend_from_slice(&blob::trailer(&content, blob.crc32c));
        Ok(object.freeze())
    }

    /// A range of a slice's content, in one request.
    pub(crate) async fn read(
        &self,
        permit: Permit<'_>,
        (slice, range): (&Slice, Range<u32>),
        deadline: Instant,
        stall_timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let Backend { bucket, traffic, .. } = &self.backend;
        let wanted = slice.offset + u64::from(range.start)..slice.offset + u64::from(range.end);
        let attempt = self.read_version(&slice.object, wanted, stall_timeout);
        let read = self
            .backend
            .request_admitted(permit, deadline, range.len(), attempt)
            .await;

        // A denial after earlier reads have succeeded is reported as revoked access.
        let content = read.map_err(|failure| failure.after(bucket.has_read()))?;
        bucket.note_read();
        traffic.lock().read_bytes += content.len() as u64;
        Ok(content)
    }

    async fn read_version(
        &self,
        object: &SourceObject,
        range: Range<u64>,
        stall_timeout: Duration,
    ) -> Result<Bytes, Failure> {
        let bucket = &self.backend.bucket;
        let unusable = |reason: String| Failure::new(FailureKind::Misconfigured, reason);
        let path = Path::parse(&object.key).map_err(|error| unusable(error.to_string()))?;
        let options = GetOptions {
            if_match: Some(format!("\"{}\"", object.etag)),
            range: (range != (0..object.size)).then(|| range.clone().into()),
            ..GetOptions::default()
        };

        let found = match bucket
            .unless_stalled(stall_timeout, bucket.answer(&path, options))
            .await?
        {
            Ok(found) => found,
            Err(object_store::Error::Precondition { .. }) => return Err(changed()),
            Err(error) if is_range_ignored(&error) => return Err(unusable("the server ignores `Range`".into())),
            Err(error) => return Err(error.into()),
        };
        let has_etag = found
            .meta
            .e_tag
            .as_deref()
            .is_some_and(|etag| bare(etag) == object.etag);
        if !has_etag || found.meta.size != object.size || found.range != range {
            return Err(changed());
        }
        bucket.receive(found, range.end - range.start, stall_timeout).await
    }
}

/// The kind is `Exists` because another object now has the name. Callers treat that as corrupt data.
fn changed() -> Failure {
    Failure::new(
        FailureKind::Exists,
        "the object has changed since its import: repeat `globalfs import`",
    )
}
